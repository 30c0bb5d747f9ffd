"""Entry point of a front process, which helps the edge to serve (rpc/edge/fronts/DESIGN.md).

A front ends when its edge does, because the next edge would not know what it holds. It stores
nothing, so it needs no cleanup.
"""

import argparse
import asyncio
import logging
import os
import ssl
import sys
from pathlib import Path

from quorepo.storage.errors import FatalError
from quorepo.storage.processes.heartbeat import beat_on_loop
from quorepo.storage.processes.process import EXIT_OK, report_io_error, report_listening, run_child

log = logging.getLogger(__name__)


async def _serve(arguments: argparse.Namespace) -> int:
    # Imported here: a child first ties its life to its parent's, and that must not take long.
    from quorepo.cluster.state.changes import Changes
    from quorepo.rpc.config.node_config import load_config
    from quorepo.rpc.config.sections import start_logging
    from quorepo.rpc.edge.access.tls_context import SwitchingContext
    from quorepo.rpc.edge.access.users_file import load_users
    from quorepo.rpc.edge.core_client.client import Core
    from quorepo.rpc.edge.fronts.handover import join_edge
    from quorepo.rpc.edge.fronts.messages import Stop, UseCredentials
    from quorepo.rpc.edge.fronts.servers import FrontServers
    from quorepo.rpc.edge.health.loop_lag import watch_loop_lag
    from quorepo.rpc.edge.http.http_server import start_server
    from quorepo.rpc.edge.request.failures import exit_immediately
    from quorepo.rpc.edge.ssh.credentials import load_ssh_credentials
    from quorepo.rpc.edge.wiring.base import wire_base
    from quorepo.rpc.node.front_wiring import CACHE_FRACTION, wire_front
    from quorepo.storage.processes.garbage import freeze_imports

    def fail(error: FatalError) -> None:
        report_io_error(error)
        exit_immediately(error)

    if (joined := await join_edge(runtime_dir := arguments.runtime_dir)) is None:
        return EXIT_OK
    beat_on_loop(asyncio.get_running_loop())  # from here on, the edge keeps packs for this front
    config = load_config(arguments.config, text=joined.config_text)
    start_logging(arguments.name, config.node.name, config.log)
    core = Core(runtime_dir / "core.sock", config.node.data_dir)
    users = load_users(config.auth.tokens_file)
    base = wire_base(config, core, users, fail, Changes(arguments.changes_fd), CACHE_FRACTION)
    front = wire_front(base, joined, arguments.fronts)
    jobs, tls, ssh = [*front.vital_jobs(), *front.parts.read_jobs()], None, None
    if config.http.tls is not None:
        tls = SwitchingContext(ssl.PROTOCOL_TLS_SERVER)  # the edge sends the credentials
    if config.listen.ssh is not None:
        host_keys, _ = load_ssh_credentials(config)
        ssh = front.ssh_server(config.listen.ssh, host_keys)
    http = await start_server(front.git_application(runtime_dir), None)
    servers = FrontServers(
        joined.handover, http, tls, ssh, base.stopping, base.tasks, front.parts.access.traces
    )
    async with base.job_runner.running(jobs):
        servers.start()
        report_listening()
        freeze_imports()
        log.info("front is serving")
        with watch_loop_lag(lambda _lag_s: None):  # it logs; the metric is the edge's
            await joined.link.serve(
                {**front.handlers, Stop: servers.stop, UseCredentials: servers.use_credentials},
                base.failures,
            )
        os._exit(EXIT_OK)


def main() -> int:
    """Runs a front process until the node's edge exits; returns the exit code of a failed start."""
    parser = argparse.ArgumentParser(prog="quorepo front")
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument("--runtime-dir", type=Path, required=True)
    parser.add_argument("--changes-fd", type=int, required=True)
    parser.add_argument("--fronts", type=int, required=True)
    parser.add_argument("--name", required=True)
    arguments = parser.parse_args()

    def run() -> int:
        import uvloop

        from quorepo.storage.disk.mapped_files import report_bus_errors

        report_bus_errors()
        return uvloop.run(_serve(arguments))

    return run_child(f"quorepo {arguments.name}", run)


if __name__ == "__main__":
    sys.exit(main())
