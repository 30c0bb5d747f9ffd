"""Fronts in the event loop of an edge under test, so that `--fronts` covers tests/edge too.

They use the real sockets and messages.
"""

import asyncio
import contextlib
import tempfile
from pathlib import Path

from quorepo.rpc.edge.fronts import messages
from quorepo.rpc.edge.fronts.handover import HTTP, Endpoint, join_edge
from quorepo.rpc.edge.fronts.servers import FrontServers
from quorepo.rpc.edge.http.http_server import start_server
from quorepo.rpc.edge.ssh.credentials import load_ssh_credentials
from quorepo.rpc.edge.wiring.front import Front


class _Front(Front):
    """Uses those parts of the edge through which tests set the time and the users, and count."""

    def __init__(self, edge):
        self.edge = edge
        super().__init__(
            edge.config, edge.core, edge.users_file.users, edge.failures.on_fatal, None
        )

    def __setattr__(self, name, value):
        is_shared = name in ("clock", "metrics", "stopping", "users_file")
        super().__setattr__(name, getattr(self.edge, name) if is_shared else value)
        if name == "directory":
            value.now_ms = lambda: self.edge.directory.now_ms()  # which a test may patch later


async def _no_figures(_asked, _call):
    return []


async def _run_front(edge, runtime_dir):
    joined = await join_edge(runtime_dir)
    front = _Front(edge)
    front.wire(joined, edge.fronts.count)
    async with contextlib.AsyncExitStack() as stack:
        channel = stack.enter_context(joined.handover.channel)
        stack.callback(asyncio.get_running_loop().remove_reader, channel.fileno())
        stack.callback(front.states.close)
        stack.callback(front.directory.close)
        if front.traces is not None:
            stack.push_async_callback(front.traces.close)
        await stack.enter_async_context(front.job_runner.running(front.vital_jobs()))
        http = await start_server(front.git_application(runtime_dir), None)
        stack.push_async_callback(http.cleanup)
        ssh = None
        if address := edge.config.listen.ssh:
            host_keys, _ = load_ssh_credentials(edge.config)
            ssh = front.ssh_server(front.ssh_routing.serve, address, host_keys)
            stack.push_async_callback(ssh.stop, 10.0)
        FrontServers(joined.handover, http, None, ssh, front.stopping, front.tasks, None).start()
        await joined.link.serve(front.handlers | {messages.GetMetrics: _no_figures}, front.failures)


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
