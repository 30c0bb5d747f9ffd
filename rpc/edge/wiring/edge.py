"""Completes an edge with its jobs and servers, and starts and stops it. Tests use it too."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import TYPE_CHECKING

import grpc
from aiohttp import web

from quorepo.cluster.groups import GROUPS
from quorepo.cluster.state.changes import Changes
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.credential_expiry import expiring_credentials_job
from quorepo.rpc.edge.access.users_file import FileUsers
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.core_client.client import Core, CoreClient
from quorepo.rpc.edge.fronts.api_calls import CallSpreader
from quorepo.rpc.edge.fronts.edge_calls import EdgeCalls
from quorepo.rpc.edge.fronts.handover import SSH, Endpoint
from quorepo.rpc.edge.fronts.link import Handlers, Link
from quorepo.rpc.edge.grpc.services.content.transfer_service import TransferService
from quorepo.rpc.edge.grpc.transport.connect import connect_routes
from quorepo.rpc.edge.grpc.transport.grpc_server import GrpcServer
from quorepo.rpc.edge.http.http_server import metrics_application
from quorepo.rpc.edge.http.lfs_locking import LfsLocking
from quorepo.rpc.edge.http.login_route import login_route
from quorepo.rpc.edge.reads.pack_readers import readers_job
from quorepo.rpc.edge.request.client_address import TrustedProxies
from quorepo.rpc.edge.request.failures import exit_at_once
from quorepo.rpc.edge.request.uploads import remove_abandoned_uploads
from quorepo.rpc.edge.ssh.credentials import load_ssh_credentials
from quorepo.rpc.edge.web.cluster_page import ClusterPage
from quorepo.rpc.edge.wiring.api import read_services, wrapped_methods
from quorepo.rpc.edge.wiring.edge_api import edge_services
from quorepo.rpc.edge.wiring.maintenance import MaintenanceParts
from quorepo.rpc.edge.wiring.pages import web_site
from quorepo.storage.errors import FatalError

if TYPE_CHECKING:  # `start_ssh` loads it
    from quorepo.rpc.edge.ssh.ssh_server import SshServer


class Edge(MaintenanceParts):
    """Builds and holds all components of an edge, the process that serves clients.

    Only `rpc/node/edge_main.py` and tests may hold this record.
    """

    def wire(self, front_count: int) -> None:
        super().wire(front_count)
        self.wire_api()

    def wire_api(self) -> None:
        """Makes the servicers of quorepo.v1."""
        self.transfers = TransferService(
            self.fetches, self.guard, self.pushes, self.metrics, self.config.limits
        )
        self.services = [*read_services(self), *edge_services(self), self.transfers]
        self.methods = wrapped_methods(self, self.services)

    def jobs(self) -> list[BackgroundJob]:
        """Returns the background jobs that the caller runs. `open_edge` runs the vital ones."""
        return [
            *super().jobs(),
            *self.fronts.jobs(),
            self.health_watch.job(),
            self.readiness.job(),
            self.readiness.slow_reads_job(),
            self.access_changes.job(),
            self.issuer_keys.job(),
            *self.maintenance.jobs(),
            self.derivation.job(),
            *self.history_cuts.jobs(),
            self.dispatch.job(),
            self.mirror_runner.job(),
            self.expiry.job(),
            self.quotas.job(),
            self.retentions.job(),
            self.purge_entries.job(),
            self.node_reports.job(),
            *self.url_probe.jobs(),
            self.owners.job(),
            self.cache_space.job(lambda: self.mirror_runner.troubled_paths),
            expiring_credentials_job(self.directory, self.metrics),
            readers_job(self.core, self.states, self.guard.contexts, self.fronts.readers),
        ]

    def vital_jobs(self) -> list[BackgroundJob]:
        """Returns the jobs without which no request may be served."""
        return [self.trail.job(), *super().vital_jobs()]

    def front_handlers(self, link: Link) -> Handlers:
        """Creates the handlers of one front's calls."""
        return EdgeCalls(
            link=link,
            builds=self.builds,
            logins=self.logins,
            queries=self.queries,
            read_slots=self.read_slots,
            reads=self.reads,
            refused_logins=self.refused_logins,
            ssh_commands=self.ssh_commands,
            trail=self.trail,
            transfer_slots=self.transfer_slots,
        ).handlers

    # ---- the servers, which the caller starts and stops

    def git_application(self) -> web.Application:
        """Creates the HTTP application that serves git, /healthz and /readyz."""
        cluster_page = ClusterPage(self.activity, self.cookies, self.guard, self.health_watch)
        site = web_site(self, cluster_page.routes())
        calls = connect_routes(self.methods if self.config.api.over_http else None)
        login = login_route(self.auditor, self.directory, self.config)
        routes = self._smart_http(site).routes(self.readiness, [*self._lfs_routes(), *calls, login])
        application = self._application(routes)
        if site is not None:
            application.on_response_prepare.append(site.on_prepare)
        return application

    def _lfs_routes(self) -> list[web.RouteDef]:
        transfers = self._lfs_transfers()
        return [*transfers.routes(), *LfsLocking(transfers.endpoint, self.lfs_locks).routes()]

    def metrics_application(self) -> web.Application:
        """Creates the HTTP application that serves /metrics."""
        return metrics_application(
            metrics=self.metrics,
            of_fronts=self.fronts.figures,
            core=self.core,
            readiness=self.readiness,
            logins=self.logins,
            guard=self.guard,
            refused_logins=self.refused_logins,
            config=self.config.metrics,
            proxies=TrustedProxies(self.config.listen.trusted_proxies),
        )

    def grpc_server(
        self, address: str, tls: Callable[[], grpc.ServerCredentials] | None = None
    ) -> GrpcServer:
        """Creates the gRPC server of the public API."""
        if self.fronts.count:
            spreader = CallSpreader(
                self.fronts, self.methods, self.stopping, self.metrics, self.config
            )
            self.methods.passed_on = spreader.handlers()
        return GrpcServer(
            methods=self.methods,
            services=self.services,
            transfers=self.transfers,
            readiness=self.readiness,
            jobs=self.job_runner,
            api=self.config.api,
            address=address,
            tls=tls,
        )

    async def start_ssh(self, address: str) -> SshServer:
        """Serves git over SSH.

        Raises:
            ConfigError: the host keys or the users' keys can't be used.
            OSError: the address is in use.
        """
        host_keys, user_keys = load_ssh_credentials(self.config)
        server = self.ssh_server(self.ssh_commands.serve, address, host_keys)
        if self.fronts.count:
            server.logins_elsewhere = self.fronts.logins
            await self.fronts.listen(
                address, SSH, Endpoint(server.protocol), server.is_full, server.logging_in
            )
        else:
            await server.listen()
        server.log_start(len(user_keys))
        self.node_reports.add_ssh(*server.offer())
        return server


@contextlib.asynccontextmanager
async def open_edge(
    config: NodeConfig,
    core: Core | Path,
    file_users: FileUsers,
    *,
    on_fatal: Callable[[FatalError], None] = exit_at_once,
    changes: Changes | None = None,
    front_count: int = 0,
) -> AsyncIterator[Edge]:
    """Wires an edge, starts its workers, and takes it apart when the block ends.

    Args:
        core: the path of the core's socket, or something that is a core (in tests).
        on_fatal: told when this process must end.
        changes: where the core counts the changes of its states, if it does.
    """
    async with contextlib.AsyncExitStack() as stack:
        if isinstance(core, Path):
            core = CoreClient(core, config.proposals, config.node.data_dir)
            stack.push_async_callback(core.close)
        edge = Edge(config, core, file_users, on_fatal, changes)
        edge.wire(front_count)
        await edge.member_settings.refresh()  # after the parts have read this node's own values
        if edge.traces is not None:
            stack.push_async_callback(edge.traces.close)
        edge.fetch_files.clear()
        for group in GROUPS:
            remove_abandoned_uploads(edge.states.layout(group))
        stack.callback(edge.states.close)
        stack.callback(edge.sender.close)
        stack.callback(edge.webhook_sender.close)
        stack.push_async_callback(edge.peers.close)
        stack.push_async_callback(edge.workers.close)
        stack.push_async_callback(edge.pack_switch.close)
        stack.callback(edge.directory.close)
        await edge.workers.start()
        await stack.enter_async_context(edge.job_runner.running(edge.vital_jobs()))
        stack.push_async_callback(edge.imports.close)
        stack.push_async_callback(edge.caches.fills.close)
        yield edge
