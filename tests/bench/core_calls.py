"""One question of an edge to its core and the answer, by the short way and by gRPC.

    PYTHONPATH=tests python -m bench.core_calls [--calls N]

The same servicer in a process of its own, which answers at once; calls of both kinds in turns, one
after the other with a millisecond between them, as one client's requests have. Latency, and CPU of
both processes together, per call.
"""

import argparse
import asyncio
import contextlib
import resource
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import grpc.aio
import uvloop

from quorepo.cluster.core_calls import CoreCalls
from quorepo.cluster.core_service import serve_edge
from quorepo.internal.v1 import core_pb2, core_pb2_grpc

_REQUEST = core_pb2.CoreReadIndexRequest(groups=[0, 1], timeout_ms=1000)
_WARM_UP_CALLS = 50


class _Core(core_pb2_grpc.CoreServicer):
    async def ReadIndex(self, request: core_pb2.CoreReadIndexRequest, context: Any) -> Any:
        return core_pb2.CoreReadIndexResponse(
            positions=[core_pb2.GroupPosition(group=g, index=7) for g in request.groups]
        )


def _cpu_ms() -> float:
    used = resource.getrusage(resource.RUSAGE_SELF)
    return (used.ru_utime + used.ru_stime) * 1000


async def _serve(socket_path: Path) -> None:
    """Tells its CPU time for every line it reads, until there is none."""
    async with contextlib.AsyncExitStack() as stack:
        await serve_edge(_Core(), socket_path, stack)  # type: ignore[abstract]
        print("ready", flush=True)
        while await asyncio.to_thread(sys.stdin.readline):
            print(_cpu_ms(), flush=True)


async def _measure(calls: int) -> None:
    with tempfile.TemporaryDirectory(prefix="qr") as folder:
        socket_path = Path(folder) / "core.sock"
        server = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "bench.core_calls", "--serve", str(socket_path),
            stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
        )  # fmt: skip
        assert server.stdin is not None
        assert server.stdout is not None
        await server.stdout.readline()

        async def cpu_ms() -> float:
            assert server.stdin is not None
            assert server.stdout is not None
            server.stdin.write(b"\n")
            return _cpu_ms() + float(await server.stdout.readline())

        short = CoreCalls(socket_path)
        await short.connected()
        async with grpc.aio.insecure_channel(f"unix:{socket_path}") as channel:
            stub: Any = core_pb2_grpc.CoreStub(channel)
            ways: dict[str, Callable[[], Awaitable[Any]]] = {
                "gRPC": lambda: stub.ReadIndex(_REQUEST, timeout=5),
                "short": lambda: short.call(_REQUEST, 5),
            }
            for name, ask in (*ways.items(), *ways.items()):
                for _ in range(_WARM_UP_CALLS):
                    await ask()
                before, took_ms = await cpu_ms(), []
                for _ in range(calls):
                    await asyncio.sleep(0.001)
                    started = time.perf_counter()
                    await ask()
                    took_ms.append((time.perf_counter() - started) * 1000)
                cpu = (await cpu_ms() - before) / calls
                print(f"{name:6} p50 {statistics.median(took_ms):.2f} ms  CPU {cpu:.2f} ms")
        await short.close()
        server.stdin.close()
        await server.wait()


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--calls", type=int, default=1000)
    parser.add_argument("--serve", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    uvloop.run(_serve(arguments.serve) if arguments.serve else _measure(arguments.calls))


if __name__ == "__main__":
    main()
