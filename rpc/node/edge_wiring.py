"""Assembles the edge from its own components and the optional features, and opens and closes it."""

import contextlib
import dataclasses
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import TYPE_CHECKING

import grpc
from aiohttp import web

from quorepo.cluster.groups import GROUPS
from quorepo.cluster.state.changes import Changes
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.users_file import FileUsers
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.fronts.api_calls import CallForwarder
from quorepo.rpc.edge.fronts.edge_calls import EdgeCalls
from quorepo.rpc.edge.fronts.handover import SSH, Endpoint
from quorepo.rpc.edge.fronts.link import Handlers, Link
from quorepo.rpc.edge.grpc.transport.connect import connect_routes
from quorepo.rpc.edge.grpc.transport.grpc_server import GrpcServer
from quorepo.rpc.edge.health.feature_checks import FeatureChecks
from quorepo.rpc.edge.http.http_server import metrics_application
from quorepo.rpc.edge.http.lfs_locking import LfsLocking
from quorepo.rpc.edge.http.login_route import login_route
from quorepo.rpc.edge.request.client_address import TrustedProxies
from quorepo.rpc.edge.request.failures import exit_immediately
from quorepo.rpc.edge.request.uploads import remove_abandoned_uploads
from quorepo.rpc.edge.ssh.commands import SshCommands
from quorepo.rpc.edge.ssh.credentials import load_ssh_credentials
from quorepo.rpc.edge.wiring.base import wire_base
from quorepo.rpc.edge.wiring.edge import EdgeParts, wire_edge
from quorepo.rpc.edge.wiring.edge_api import ApiParts, wire_api
from quorepo.rpc.edge.wiring.health import HealthParts, wire_health
from quorepo.rpc.edge.wiring.http_handlers import (
    http_application,
    lfs_handlers,
    smart_http_handlers,
)
from quorepo.rpc.edge.wiring.ssh_handlers import new_ssh_server, ssh_handlers
from quorepo.rpc.features.imports.wiring import ImportParts, wire_imports
from quorepo.rpc.features.mirrors.wiring import MirrorParts, wire_mirrors
from quorepo.rpc.features.web.cluster_page import ClusterPage
from quorepo.rpc.features.web.wiring import wire_site
from quorepo.rpc.features.webhooks.wiring import WebhookParts, wire_webhooks
from quorepo.storage.errors import FatalError

if TYPE_CHECKING:  # `start_ssh` loads it
    from quorepo.rpc.edge.ssh.ssh_server import SshServer


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Edge(EdgeParts):
    """Holds all components of an edge, the process that serves clients, and creates its servers.

    Only `rpc/node/` and tests may hold this record.
    """

    imports: ImportParts
    mirrors: MirrorParts
    webhooks: WebhookParts
    health: HealthParts
    api: ApiParts
    ssh_commands: SshCommands

    def jobs(self) -> list[BackgroundJob]:
        """Returns the edge's background jobs, except those without which no request may be served.

        The caller runs these; `open_edge` runs the others.
        """
        features = [self.webhooks.dispatch.job(), *self.mirrors.jobs()]
        return [*self.own_jobs(), *self.health.jobs(), *features]

    def front_handlers(self, link: Link) -> Handlers:
        """Creates the edge's handlers for the internal calls that one front makes over `link`."""
        return EdgeCalls(
            link=link,
            builds=self.pools.builds,
            logins=self.access.logins,
            queries=self.pools.queries,
            read_slots=self.pools.read_slots,
            reads=self.replica.reads,
            refused_logins=self.access.refused_logins,
            ssh_commands=self.ssh_commands,
            trail=self.access.trail,
            transfer_slots=self.pools.transfer_slots,
        ).handlers

    # ---- the servers, which the caller starts and stops

    def git_application(self) -> web.Application:
        """Creates the HTTP application that serves git, /healthz and /readyz."""
        access, health = self.access, self.health
        cluster_page = ClusterPage(
            health.activity, access.cookies, access.guard, health.health_watch
        )
        site = wire_site(self, cluster_page.routes(), relay=None)
        calls = connect_routes(self.api.methods if self.config.api.over_http else None)
        login = login_route(access.auditor, self.replica.directory, self.config)
        git = smart_http_handlers(self, site, self.writes.pushes)

        routes = git.routes(health.readiness, [*self._lfs_routes(), *calls, login])
        application = http_application(self, routes)
        if site is not None:
            application.on_response_prepare.append(site.on_prepare)
        return application

    def _lfs_routes(self) -> list[web.RouteDef]:
        transfers = lfs_handlers(self)
        return [*transfers.routes(), *LfsLocking(transfers.endpoint, self.lfs.locks).routes()]

    def metrics_application(self) -> web.Application:
        """Creates the HTTP application that serves /metrics."""
        return metrics_application(
            metrics=self.base.metrics,
            of_fronts=self.fronts.figures,
            core=self.base.core,
            readiness=self.health.readiness,
            logins=self.access.logins,
            guard=self.access.guard,
            refused_logins=self.access.refused_logins,
            config=self.config.metrics,
            proxies=TrustedProxies(self.config.listen.trusted_proxies),
        )

    def grpc_server(
        self, address: str, tls: Callable[[], grpc.ServerCredentials] | None = None
    ) -> GrpcServer:
        """Creates the gRPC server of the public API."""
        if self.fronts.count:
            spreader = CallForwarder(
                self.fronts, self.api.methods, self.base.stopping, self.base.metrics, self.config
            )
            self.api.methods.passed_on = spreader.handlers()
        return GrpcServer(
            methods=self.api.methods,
            services=self.api.services,
            transfers=self.api.transfers,
            readiness=self.health.readiness,
            jobs=self.base.job_runner,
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
        server = new_ssh_server(self, self.ssh_commands.serve, address, host_keys)
        if self.fronts.count:
            server.logins_elsewhere = self.fronts.logins
            await self.fronts.listen(
                address, SSH, Endpoint(server.protocol), server.is_full, server.logging_in
            )
        else:
            await server.listen()
        server.log_start(len(user_keys))
        self.health.node_reports.add_ssh(*server.offer())
        return server


def with_features(edge: EdgeParts) -> Edge:
    """Builds the features, and then health and the API, which include them. Nothing runs yet."""
    imports = wire_imports(edge)
    mirrors = wire_mirrors(edge, imports)
    webhooks = wire_webhooks(edge)

    feature_checks = FeatureChecks(
        running_imports=imports.running.unfinished,
        troubled_mirrors=lambda: mirrors.runner.troubled_paths,
        stuck_webhooks=lambda: webhooks.dispatch.stuck,
    )
    health = wire_health(edge, feature_checks)
    api = wire_api(edge, health, [imports.service, mirrors.service, webhooks.service])
    ssh_commands = ssh_handlers(edge, edge.writes.pushes)
    return Edge(
        edge.config, edge.base, edge.replica, edge.access, edge.content, edge.fetch, edge.lfs,
        edge.fronts, edge.pools, edge.external, edge.policy, edge.checks, edge.writes,
        edge.creation, edge.maintenance, imports, mirrors, webhooks, health, api, ssh_commands,
    )  # fmt: skip


@contextlib.asynccontextmanager
async def open_edge(
    config: NodeConfig,
    core: Core | Path,
    file_users: FileUsers,
    *,
    on_fatal: Callable[[FatalError], None] = exit_immediately,
    changes: Changes | None = None,
    front_count: int = 0,
) -> AsyncIterator[Edge]:
    """Builds an edge, starts its workers and the background jobs that requests depend on, and
    closes it when the `with` body ends.

    Args:
        core: the path of the core's socket, or a core object (in tests).
        on_fatal: called when this process must exit.
        changes: the core's shared counters of state changes, if it has them.
    """
    async with contextlib.AsyncExitStack() as stack:
        if isinstance(core, Path):
            core = Core(core, config.node.data_dir)
            stack.push_async_callback(core.close)
        base = wire_base(config, core, file_users, on_fatal, changes)
        edge = with_features(wire_edge(base, front_count))

        # Only now, because the constructors must read this node's own values.
        await edge.base.member_settings.refresh()
        if edge.access.traces is not None:
            stack.push_async_callback(edge.access.traces.close)
        edge.replica.fetch_files.clear()
        for group in GROUPS:
            remove_abandoned_uploads(edge.replica.states.layout(group))

        stack.callback(edge.replica.states.close)
        stack.callback(edge.external.sender.close)
        stack.callback(edge.webhooks.sender.close)
        stack.push_async_callback(edge.external.peers.close)
        stack.push_async_callback(edge.pools.workers.close)
        stack.push_async_callback(edge.maintenance.pack_switch.close)
        stack.callback(edge.replica.directory.close)

        await edge.pools.workers.start()
        await stack.enter_async_context(edge.base.job_runner.running(edge.vital_jobs()))
        stack.push_async_callback(edge.imports.running.close)
        stack.push_async_callback(edge.mirrors.caches.fills.close)
        yield edge
