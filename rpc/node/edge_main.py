"""Entry point of the edge process, which serves clients.

`python -m quorepo.rpc.node.edge_main --config F --runtime-dir R` starts the servers in order, and
edge_stop.py stops them. One event loop serves git over HTTP, the public gRPC API and /metrics;
packs are checked and built in worker processes.
"""

import argparse
import asyncio
import contextlib
import gc
import logging
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from quorepo.storage.errors import FatalError
from quorepo.storage.processes.heartbeat import beat_on_loop
from quorepo.storage.processes.process import report_io_error, report_listening, run_child

if TYPE_CHECKING:
    import ssl

    from aiohttp import web

    from quorepo.cluster.state.changes import Changes
    from quorepo.rpc.edge.access.tls import ListenerCertificate
    from quorepo.rpc.edge.config_watch import ConfigWatch
    from quorepo.rpc.edge.ssh.ssh_server import SshServer
    from quorepo.rpc.node.edge_wiring import Edge


log = logging.getLogger(__name__)


async def _serve(config_path: Path, runtime_dir: Path, changes: Changes | None, fronts: int) -> int:
    # Imported here: a child first ties its life to its parent's, and that must not take long.
    from quorepo.rpc.config.node_config import load_config, read_config_text
    from quorepo.rpc.config.sections import start_logging
    from quorepo.rpc.edge.access.tls import listener_certificates
    from quorepo.rpc.edge.access.users_file import load_users
    from quorepo.rpc.edge.config_watch import ConfigWatch
    from quorepo.rpc.edge.health.loop_lag import watch_loop_lag
    from quorepo.rpc.node.edge_stop import EdgeStop
    from quorepo.rpc.node.edge_wiring import open_edge
    from quorepo.storage.processes.garbage import freeze_imports
    from quorepo.storage.processes.logs import fields

    config_text = read_config_text(config_path)
    config = load_config(config_path, text=config_text)
    start_logging("edge", config.node.name, config.log)
    file_users = load_users(config.auth.tokens_file)
    stop, failed = asyncio.Event(), asyncio.Event()
    failures: list[FatalError] = []

    def fail(error: FatalError) -> None:
        report_io_error(error)  # now, not after the running requests
        failures.append(error)
        failed.set()
        stop.set()

    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, stop.set)
    async with contextlib.AsyncExitStack() as stack:
        core = runtime_dir / "core.sock"
        edge = await stack.enter_async_context(
            open_edge(config, core, file_users, on_fatal=fail, changes=changes, front_count=fronts)
        )
        # The first worker has shown that workers can start here; others start on demand.
        await edge.pools.workers.stop_idle_workers()
        tls = listener_certificates(config, edge.base.metrics)
        edge.health.node_reports.certificates += [
            certificate.report for certificate in tls.values()
        ]
        contexts = {name: certificate.ssl_context() for name, certificate in tls.items()}
        if "http" in tls:
            edge.fronts.credentials = tls["http"].credentials
        http, ssh = await _listen(stack, edge, contexts, runtime_dir, config_text)
        grpc_tls = tls["grpc"].grpc_credentials if "grpc" in tls else None
        grpc_server = edge.grpc_server(config.listen.grpc, grpc_tls)
        await grpc_server.start()
        config_watch = ConfigWatch(edge.checks.fsck, edge.base.metrics, config, config_path)
        edge.health.node_reports.config_watch = config_watch
        jobs = [*(each.job() for each in tls.values()), config_watch.job(), *edge.jobs()]
        await stack.enter_async_context(edge.base.job_runner.running(jobs))
        loop.add_signal_handler(signal.SIGHUP, _reload, config_watch, *tls.values())
        report_listening()
        beat_on_loop(loop)
        freeze_imports()
        stack.enter_context(watch_loop_lag(edge.base.metrics.loop_lag.observe))
        log.info(
            "edge is serving",
            extra=fields(
                http=config.listen.http, grpc=config.listen.grpc, metrics=config.listen.metrics
            ),
        )
        await stop.wait()
        log.info("edge is stopping")
        servers = EdgeStop(edge, http, grpc_server, ssh)
        await servers.finish_writes(failed)
        await servers.close()
    if failures:
        raise failures[0]
    return 0


async def _listen(
    stack: contextlib.AsyncExitStack,
    edge: Edge,
    tls: dict[str, ssl.SSLContext],
    runtime_dir: Path,
    config_text: str,
) -> tuple[web.AppRunner, SshServer | None]:
    """Starts the servers of SSH, /metrics and git's HTTP, after the fronts if there are any."""
    from quorepo.rpc.edge.fronts.handover import HTTP, Endpoint
    from quorepo.rpc.edge.http.http_server import start_server

    listen, fronts = edge.config.listen, edge.fronts
    if fronts.count:
        http = await start_server(edge.git_application(), None)
        assert http.server is not None
        own = http.server
        await stack.enter_async_context(
            fronts.connected(runtime_dir, config_text, edge.front_handlers, own)
        )
    # First, because it is slow, and the others would say "ready" before.
    ssh = None if listen.ssh is None else await edge.start_ssh(listen.ssh)
    metrics = await start_server(edge.metrics_application(), listen.metrics, tls.get("metrics"))
    stack.push_async_callback(metrics.cleanup)
    if fronts.count:
        await fronts.listen(listen.http, HTTP, Endpoint(own, tls.get("http")))
    else:
        http = await start_server(edge.git_application(), listen.http, tls.get("http"))
    stack.push_async_callback(http.cleanup)
    return http, ssh


def _reload(*watches: ConfigWatch | ListenerCertificate) -> None:
    """Rereads changed files now. The users file needs no help: it is read within a second."""
    for watch in watches:
        watch.check.start()
    log.info("checking the configuration file and the certificates for changes")


def _run() -> int:
    parser = argparse.ArgumentParser(prog="quorepo edge")
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument("--runtime-dir", type=Path, required=True)
    parser.add_argument("--changes-fd", type=int, help="cluster/state/changes.py")
    parser.add_argument("--fronts", type=int, default=0)
    arguments = parser.parse_args()

    gc.disable()  # until `freeze_imports`: the imports leave almost no garbage
    import uvloop  # here for the same reason

    from quorepo.cluster.state.changes import Changes
    from quorepo.storage.disk.mapped_files import report_bus_errors

    changes = None if arguments.changes_fd is None else Changes(arguments.changes_fd)
    report_bus_errors()
    return uvloop.run(_serve(arguments.config, arguments.runtime_dir, changes, arguments.fronts))


def main() -> int:
    """Runs the edge until it is told to stop; returns the process's exit code."""
    return run_child("quorepo edge", _run)


if __name__ == "__main__":
    sys.exit(main())
