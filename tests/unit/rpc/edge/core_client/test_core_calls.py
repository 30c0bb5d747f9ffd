"""The short way between edge and core: what is no frame, no message, or too much for it."""

import asyncio
import contextlib
import gc
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
import uvloop

from quorepo.cluster.core_calls import MESSAGE_BYTES_MAX, CoreCalls, serve_calls
from quorepo.internal.v1 import core_pb2, log_pb2

ASKED = core_pb2.CoreReadIndexRequest(groups=[1], timeout_ms=100)


class Servicer:
    def __init__(self) -> None:
        self.leader_known = asyncio.Event()

    async def ReadIndex(self, request: core_pb2.CoreReadIndexRequest, context: Any) -> Any:
        if request.groups == [9]:
            raise RuntimeError("a bug")
        if request.groups == [7]:
            await self.leader_known.wait()
        if request.groups == [8]:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "no leader")
        return core_pb2.CoreReadIndexResponse(positions=[core_pb2.GroupPosition(group=1, index=5)])


@contextlib.asynccontextmanager
async def calls(servicer: Servicer | None = None) -> AsyncIterator[tuple[CoreCalls, Path]]:
    with tempfile.TemporaryDirectory(prefix="qr") as folder:
        path = Path(folder) / "core.sock"
        async with contextlib.AsyncExitStack() as stack:
            await serve_calls(servicer or Servicer(), path, stack, 1.0)
            client = CoreCalls(path)
            stack.push_async_callback(client.close)
            await client.connected()
            yield client, path


async def test_concurrent_calls_all_get_a_response() -> None:
    async with calls() as (client, _):
        answers = await asyncio.gather(*(client.call(ASKED, 5.0) for _ in range(100)))
        assert {answer.positions[0].index for answer in answers} == {5}


@pytest.mark.parametrize(
    ("group", "code"), [(8, grpc.StatusCode.UNAVAILABLE), (9, grpc.StatusCode.UNKNOWN)]
)
async def test_errors_carry_grpc_status_codes(group: int, code: grpc.StatusCode) -> None:
    async with calls() as (client, _):
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await client.call(core_pb2.CoreReadIndexRequest(groups=[group]), 5.0)
        assert raised.value.code() is code
        assert (await client.call(ASKED, 5.0)).positions  # the connection stands


async def test_oversized_request_is_refused_before_it_is_sent() -> None:
    async with calls() as (client, _):
        command = log_pb2.Command(actor="x" * MESSAGE_BYTES_MAX).SerializeToString()
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await client.call(core_pb2.ProposeRequest(encoded_command=command), 5.0)
        assert raised.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED


@pytest.mark.parametrize("garbage", [b"\xff" * 64, b"GET / HTTP/1.1\r\n\r\n" * 4])
async def test_invalid_frame_closes_only_its_own_connection(garbage: bytes) -> None:
    async with calls() as (client, path):
        reader, writer = await asyncio.open_unix_connection(str(path.with_suffix(".calls")))
        writer.write(garbage)
        async with asyncio.timeout(5):
            with contextlib.suppress(ConnectionResetError):
                assert await reader.read() == b""
        writer.close()
        assert (await client.call(ASKED, 5.0)).positions


async def test_an_unknown_method_or_message_is_an_error() -> None:
    async with calls() as (_, path):
        reader, writer = await asyncio.open_unix_connection(str(path.with_suffix(".calls")))
        for kind, body in ((99, b""), (0, b"\xff\xff\xff")):
            size = (5 + len(body)).to_bytes(4, "big")
            writer.write(size + (1).to_bytes(4, "big") + bytes([kind]) + body)
            async with asyncio.timeout(5):
                answer = await reader.readexactly(
                    int.from_bytes(await reader.readexactly(4), "big")
                )
            assert answer[4] == grpc.StatusCode.UNIMPLEMENTED.value[0]
        writer.close()


def test_edge_disconnect_causes_no_uncaught_exception_in_the_core() -> None:
    """The core logged an exception that nobody had caught for each answer it could not give. Both
    processes run on uvloop, which does not take what is written to a closed connection."""

    async def scenario() -> None:
        uncaught: list[Any] = []
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: uncaught.append(context)
        )
        servicer = Servicer()
        async with calls(servicer) as (client, _):
            waits = asyncio.create_task(client.call(core_pb2.CoreReadIndexRequest(groups=[7]), 5.0))
            assert (await client.call(ASKED, 5.0)).positions  # the other question is there too
            await client.close()
            with pytest.raises(grpc.aio.AioRpcError):
                await waits
            servicer.leader_known.set()
        gc.collect()
        assert uncaught == []

    uvloop.run(scenario())
