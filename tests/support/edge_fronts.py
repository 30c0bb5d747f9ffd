"""Fronts in the event loop of an edge under test, so that `--fronts` covers tests/edge too.

They use the real sockets and messages.
"""

import asyncio
import contextlib
import dataclasses
import tempfile
from pathlib import Path

from quorepo.rpc.edge.background import JobRunner
from quorepo.rpc.edge.fronts import messages
from quorepo.rpc.edge.fronts.handover import HTTP, Endpoint, join_edge
from quorepo.rpc.edge.fronts.servers import FrontServers
from quorepo.rpc.edge.http.http_server import start_server
from quorepo.rpc.edge.memory_caches import MemoryCaches
from quorepo.rpc.edge.reads.member_settings import MemberSettings
from quorepo.rpc.edge.request.tasks import Tasks
from quorepo.rpc.edge.ssh.credentials import load_ssh_credentials
from quorepo.rpc.node.front_wiring import CACHE_FRACTION, wire_front


def _front_of(edge, joined):
    """Builds a front that shares the edge's clock, users and metrics, which tests set and read."""
    base = edge.base
    base = dataclasses.replace(
        base,
        changes=None,
        member_settings=MemberSettings(edge.config),
        tasks=Tasks(),
        shedding=asyncio.Event(),
        memory=MemoryCaches(CACHE_FRACTION),
        job_runner=JobRunner(base.core, base.metrics, base.failures.on_fatal, None),
    )
    front = wire_front(base, joined, edge.fronts.count)
    # A test may patch the edge's method later.
    front.parts.replica.directory.now_ms = lambda: edge.replica.directory.now_ms()
    return front


async def _no_figures(_asked, _call):
    return []


async def _run_front(edge, runtime_dir):
    joined = await join_edge(runtime_dir)
    front = _front_of(edge, joined)
    base = front.parts.base
    async with contextlib.AsyncExitStack() as stack:
        channel = stack.enter_context(joined.handover.channel)
        stack.callback(asyncio.get_running_loop().remove_reader, channel.fileno())
        stack.callback(front.parts.replica.states.close)
        stack.callback(front.parts.replica.directory.close)
        if front.parts.access.traces is not None:
            stack.push_async_callback(front.parts.access.traces.close)
        await stack.enter_async_context(base.job_runner.running(front.vital_jobs()))
        http = await start_server(front.git_application(runtime_dir), None)
        stack.push_async_callback(http.cleanup)
        ssh = None
        if address := edge.config.listen.ssh:
            host_keys, _ = load_ssh_credentials(edge.config)
            ssh = front.ssh_server(address, host_keys)
            stack.push_async_callback(ssh.stop, 10.0)
        FrontServers(joined.handover, http, None, ssh, base.stopping, base.tasks, None).start()
        await joined.link.serve(front.handlers | {messages.GetMetrics: _no_figures}, base.failures)


@contextlib.asynccontextmanager
async def serving_fronts(edge, http):
    """Gives the connections of the HTTP port to fronts, which relay to the server `http`."""
    with tempfile.TemporaryDirectory(prefix="qr") as name:  # short, for the sockets
        folder = Path(name)
        fronts = [asyncio.create_task(_run_front(edge, folder)) for _ in range(edge.fronts.count)]
        async with edge.fronts.connected(folder, "", edge.front_handlers, http.server):
            assert edge.fronts.least_busy() is not None
            await edge.fronts.listen(edge.config.listen.http, HTTP, Endpoint(http.server))
            yield
        await asyncio.gather(*fronts)
