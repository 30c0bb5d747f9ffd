"""An edge over a fake core, in a thread of its own, so that a test drives it with the real git."""

import asyncio
import contextlib
import contextvars
import dataclasses
import inspect
import socket
import threading
from collections.abc import Coroutine, Iterator
from pathlib import Path
from typing import Any

from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.users_file import FileUsers, load_ssh_keys
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.http.http_server import start_server
from quorepo.rpc.edge.request.callers import as_node
from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.node.edge_wiring import Edge, open_edge
from support import fronts
from support.edge_fronts import serving_fronts
from support.fake_core import FakeCore
from support.fake_tier import EVICTS, evict_after_every_request
from support.waiting import eventually

TOKEN = "a-token-for-tests-only"


@dataclasses.dataclass
class EdgeUnderTest:
    edge: Edge
    core: FakeCore
    loop: asyncio.AbstractEventLoop
    address: str
    metrics_url: str

    def url(self, path: str, token: str = TOKEN) -> str:
        return f"http://admin:{token}@{self.address}/{path}"

    def do[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine in the edge's loop, as the node itself."""
        with as_node():
            return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(timeout=60)

    def start[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine without a caller, as a real node starts its servers and jobs."""
        return _without_caller(coroutine, self.loop)

    @contextlib.contextmanager
    def running(self, *jobs: BackgroundJob) -> Iterator[None]:
        """Runs background jobs within the block. By itself the edge runs only the vital ones."""
        stack = contextlib.AsyncExitStack()
        self.start(stack.enter_async_context(self.edge.base.job_runner.running(jobs)))
        try:
            yield
        finally:
            self.do(stack.aclose())

    def settle(self) -> None:
        """Waits until no git request is being served, and no work goes on without its client."""
        self.settle_requests()
        self.do(self.edge.base.tasks.drain(10.0))

    def settle_requests(self) -> None:
        """Waits until no git request is being served."""

        def idle() -> bool:
            gauge = self.edge.base.metrics.in_flight
            return all(
                gauge.labels(service)._value.get() == 0
                for service in ("git-upload-pack", "git-receive-pack")
            )

        eventually(idle, what="no request in flight")

    @contextlib.contextmanager
    def push_slots_held(self, user: str = "admin") -> Iterator[None]:
        """Within the block the user has all slots but the reserve, so its next push must wait."""
        slots, count = self.edge.pools.push_slots, self.edge.config.workers.queue_max
        ended = asyncio.Event()

        async def hold() -> None:
            async with contextlib.AsyncExitStack() as stack:
                with RequestContext(self.edge.access.guard, Identity(user)):
                    for _ in range(count):
                        await stack.enter_async_context(slots.take())
                await ended.wait()

        holder = asyncio.run_coroutine_threadsafe(hold(), self.loop)
        try:
            eventually(lambda: slots.running >= count, what="the slots are held")
            yield
        finally:
            self.loop.call_soon_threadsafe(ended.set)
            holder.result(timeout=60)

    def uploads(self) -> list[str]:
        """What incoming pushes have left in quarantine."""
        return sorted(
            p.name for p in self.edge.replica.states.layout(1).quarantine.glob("upload-*")
        )

    def fetch_files(self) -> list[str]:
        """What fetches have left behind, finished answers that are kept not counted."""
        kept = self.edge.replica.fetch_cache.paths()
        folder = self.edge.config.node.data_dir / "tmp"
        return sorted(path.name for path in folder.iterdir() if path not in kept)


def _without_caller[T](coroutine: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop) -> T:
    future = contextvars.Context().run(asyncio.run_coroutine_threadsafe, coroutine, loop)
    return future.result(timeout=60)


def wired_again(step, edge):
    """Returns new components of one step of the wiring, as a restart or another node has them."""
    return step(*(getattr(edge, name) for name in inspect.signature(step).parameters))


def edge_config(data_dir: Path, **sections: dict[str, Any]) -> NodeConfig:
    """`sections` replace whole sections, but extend `listen`. A node that is not n1 is named in
    `node`. SSH is served where there is a section for it."""
    ports = free_ports(5)
    name = sections.get("node", {}).get("name", "n1")
    return NodeConfig.model_validate(
        {
            "node": {"name": "n1", "data_dir": data_dir},
            "cluster": {
                "peers": {name: f"127.0.0.1:{ports[3]}"},
                "tls": {  # the core's alone
                    "ca_file": data_dir.parent / "ca.pem",
                    "certificate_file": data_dir.parent / "n1.pem",
                    "key_file": data_dir.parent / "n1.key",
                },
            },
            "listen": {
                "http": f"127.0.0.1:{ports[0]}",
                "grpc": f"127.0.0.1:{ports[1]}",
                "metrics": f"127.0.0.1:{ports[2]}",
                "peer": f"127.0.0.1:{ports[3]}",
                "ssh": f"127.0.0.1:{ports[4]}" if "ssh" in sections else None,
                **sections.pop("listen", {}),
            },
            "auth": {"tokens_file": data_dir.parent / "tokens.toml"},
            "push": {"create_on_push": True},
            "workers": {"count": 2, "queue_max": 8},
            **sections,
        }
    )


@contextlib.contextmanager
def running_edge(config: NodeConfig) -> Iterator[EdgeUnderTest]:
    """Serves HTTP, metrics and, where it is configured, SSH until the block ends."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, name="edge")
    thread.start()

    stack = contextlib.AsyncExitStack()

    async def start() -> EdgeUnderTest:
        core = FakeCore(config.node.data_dir)
        stack.push_async_callback(core.close)
        keys = load_ssh_keys(config.auth.tokens_file) if config.listen.ssh else {}
        edge = await stack.enter_async_context(
            open_edge(config, core, FileUsers({"admin": TOKEN}, keys), front_count=fronts.wanted())
        )
        if EVICTS:
            evict_after_every_request(edge, core.tier)
        address = None if edge.fronts.count else config.listen.http
        http = await start_server(edge.git_application(), address)
        stack.push_async_callback(http.cleanup)
        if edge.fronts.count:
            await stack.enter_async_context(serving_fronts(edge, http))
        if config.listen.ssh:
            ssh = await edge.start_ssh(config.listen.ssh)
            stack.push_async_callback(ssh.stop, 10.0)
        metrics = await start_server(edge.metrics_application(), config.listen.metrics)
        stack.push_async_callback(metrics.cleanup)
        return EdgeUnderTest(
            edge, core, loop, config.listen.http, f"http://{config.listen.metrics}/metrics"
        )

    try:
        yield _without_caller(start(), loop)
    finally:
        _without_caller(stack.aclose(), loop)
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def free_ports(count: int) -> list[int]:
    """A closed connection stays on each port for a minute (TIME_WAIT). So long the kernel offers
    the port to no other test, but a server may listen there."""
    ports = []
    for _ in range(count):
        with (
            socket.create_server(("127.0.0.1", 0)) as server,
            socket.create_connection(server.getsockname()),
        ):
            server.accept()[0].close()
            ports.append(server.getsockname()[1])
    return ports
