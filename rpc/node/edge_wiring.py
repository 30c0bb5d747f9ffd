"""Assembles an edge from its components, and starts and stops it."""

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
from quorepo.rpc.edge.access.credential_expiry import expiring_credentials_job
from quorepo.rpc.edge.access.users_file import FileUsers
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.fronts.api_calls import CallForwarder
from quorepo.rpc.edge.fronts.edge_calls import EdgeCalls
from quorepo.rpc.edge.fronts.handover import SSH, Endpoint
from quorepo.rpc.edge.fronts.link import Handlers, Link
from quorepo.rpc.edge.fronts.pool import Fronts
from quorepo.rpc.edge.grpc.transport.connect import connect_routes
from quorepo.rpc.edge.grpc.transport.grpc_server import GrpcServer
from quorepo.rpc.edge.health.feature_checks import FeatureChecks
from quorepo.rpc.edge.http.http_server import metrics_application
from quorepo.rpc.edge.http.lfs_locking import LfsLocking
from quorepo.rpc.edge.http.login_route import login_route
from quorepo.rpc.edge.reads.pack_readers import readers_job
from quorepo.rpc.edge.request.client_address import TrustedProxies
from quorepo.rpc.edge.request.failures import exit_immediately
from quorepo.rpc.edge.request.uploads import remove_abandoned_uploads
from quorepo.rpc.edge.ssh.commands import SshCommands
from quorepo.rpc.edge.ssh.credentials import load_ssh_credentials
from quorepo.rpc.edge.wiring.access import AccessParts, wire_access
from quorepo.rpc.edge.wiring.base import BaseParts, ReplicaParts, wire_base, wire_replica
from quorepo.rpc.edge.wiring.checks import CheckParts, PolicyParts, wire_checks, wire_policy
from quorepo.rpc.edge.wiring.edge_api import ApiParts, wire_api
from quorepo.rpc.edge.wiring.external import ExternalParts, edge_logins, wire_external
from quorepo.rpc.edge.wiring.health import HealthParts, connect_gauges, wire_health
from quorepo.rpc.edge.wiring.http_handlers import (
    http_application,
    lfs_handlers,
    smart_http_handlers,
)
from quorepo.rpc.edge.wiring.maintenance import MaintenanceParts, wire_maintenance
from quorepo.rpc.edge.wiring.outbound import (
    ImportParts,
    MirrorParts,
    WebhookParts,
    wire_importing,
    wire_mirrors,
    wire_webhooks,
)
from quorepo.rpc.edge.wiring.pools import PoolParts, wire_pools
from quorepo.rpc.edge.wiring.read_path import (
    ContentParts,
    FetchParts,
    LfsParts,
    read_jobs,
    vital_read_jobs,
    wire_content,
    wire_fetch,
    wire_lfs,
)
from quorepo.rpc.edge.wiring.ssh_handlers import new_ssh_server, ssh_handlers
from quorepo.rpc.edge.wiring.write_path import (
    CreationParts,
    WriteParts,
    lfs_write_parts,
    wire_creation,
    wire_writes,
)
from quorepo.rpc.features.web.cluster_page import ClusterPage
from quorepo.rpc.features.web.wiring import web_site
from quorepo.storage.errors import FatalError

if TYPE_CHECKING:  # `start_ssh` loads it
    from quorepo.rpc.edge.ssh.ssh_server import SshServer


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Edge:
    """Holds all components of an edge, the process that serves clients, and creates its servers.

    Only `rpc/node/` and tests may hold this record.
    """

    config: NodeConfig
    base: BaseParts
    replica: ReplicaParts
    fronts: Fronts
    pools: PoolParts
    external: ExternalParts
    access: AccessParts
    content: ContentParts
    fetch: FetchParts
    policy: PolicyParts
    checks: CheckParts
    writes: WriteParts
    lfs: LfsParts
    creation: CreationParts
    importing: ImportParts
    mirrors: MirrorParts
    webhooks: WebhookParts
    maintenance: MaintenanceParts
    health: HealthParts
    api: ApiParts
    ssh_commands: SshCommands

    def jobs(self) -> list[BackgroundJob]:
        """Returns the edge's background jobs, except those without which no request may be served.

        The caller runs these; `open_edge` runs the others.
        """
        return [
            *read_jobs(self.base, self.replica, self.fetch),
            *self.fronts.jobs(),
            self.health.health_watch.job(),
            self.health.readiness.job(),
            self.health.readiness.slow_reads_job(),
            self.access.access_changes.job(),
            self.external.issuer_keys.job(),
            *self.maintenance.consolidation.jobs(),
            self.maintenance.derivation.job(),
            *self.maintenance.history_cuts.jobs(),
            self.webhooks.dispatch.job(),
            self.mirrors.runner.job(),
            self.maintenance.expiry.job(),
            self.checks.quotas.job(),
            self.maintenance.retentions.job(),
            self.maintenance.purge_entries.job(),
            self.health.node_reports.job(),
            *self.health.url_probe.jobs(),
            self.external.owners.job(),
            self.mirrors.cache_space.job(lambda: self.mirrors.runner.troubled_paths),
            expiring_credentials_job(self.replica.directory, self.base.metrics),
            readers_job(
                self.base.core, self.replica.states, self.access.guard.contexts, self.fronts.readers
            ),
        ]

    def vital_jobs(self) -> list[BackgroundJob]:
        """Returns the edge's essential background jobs, without which it may serve no request."""
        return [
            self.access.trail.job(),
            *vital_read_jobs(self.replica, self.access, self.replica.states.has_tier),
        ]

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
        config, base, replica, access = self.config, self.base, self.replica, self.access
        cluster_page = ClusterPage(
            self.health.activity, access.cookies, access.guard, self.health.health_watch
        )
        site = web_site(
            config,
            base,
            replica,
            access,
            self.content,
            self.lfs,
            self.pools.read_slots,
            cluster_page.routes(),
        )
        calls = connect_routes(self.api.methods if config.api.over_http else None)
        login = login_route(access.auditor, replica.directory, config)
        git = smart_http_handlers(
            config, base, replica, access, self.fetch, site, self.writes.pushes
        )

        routes = git.routes(self.health.readiness, [*self._lfs_routes(), *calls, login])
        application = http_application(config, base, routes)
        if site is not None:
            application.on_response_prepare.append(site.on_prepare)
        return application

    def _lfs_routes(self) -> list[web.RouteDef]:
        transfers = lfs_handlers(self.config, self.base, self.replica, self.access, self.lfs)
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
        server = new_ssh_server(
            self.config, self.base, self.access, self.ssh_commands.serve, address, host_keys
        )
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


def wire_edge(base: BaseParts, front_count: int) -> Edge:
    """Builds all components of an edge. No job, worker or server runs yet."""
    config = base.member_settings.config
    replica = wire_replica(config, base)
    fronts = _fronts(config, base, replica, front_count)
    pools = wire_pools(config, base, replica)

    external = wire_external(config, base, replica)
    access = wire_access(config, base, replica, edge_logins(base, replica, external))
    access.trail.collect = fronts.collect_records

    content = wire_content(config, base, replica, access, pools.queries, pools.read_slots)
    fetch = wire_fetch(config, base, replica, access, content, pools.builds, front_count)

    policy = wire_policy(config, replica, external, access)
    checks = wire_checks(config, base, replica, pools, external, access, content, policy)
    writes = wire_writes(config, base, replica, pools, access, policy, checks)
    lfs_writes = lfs_write_parts(config, base, replica, pools, checks, writes)
    lfs = wire_lfs(config, base, replica, access, content, pools.transfer_slots, lfs_writes)
    checks.lfs_checker.source_files = lfs.files
    creation = wire_creation(config, base, replica, pools, access, checks, writes, lfs)

    importing = wire_importing(config, base, replica, pools, access, writes, lfs, creation)
    mirrors = wire_mirrors(
        config, base, replica, pools, external, access, checks, writes, lfs, creation, importing
    )
    webhooks = wire_webhooks(config, base, replica, external, access, content)

    maintenance = wire_maintenance(config, base, replica, pools, checks, writes)
    features = FeatureChecks(
        running_imports=importing.imports.unfinished,
        troubled_mirrors=lambda: mirrors.runner.troubled_paths,
        stuck_webhooks=lambda: webhooks.dispatch.stuck,
    )
    health = wire_health(
        config, base, replica, fronts, pools, external, access, checks, maintenance, features
    )
    connect_gauges(base, replica, pools, maintenance)

    api = wire_api(
        config, base, replica, fronts, pools, external, access, content, fetch, policy, checks,
        writes, lfs, creation, importing, mirrors, webhooks, maintenance, health,
    )  # fmt: skip
    ssh_commands = ssh_handlers(config, base, replica, access, content, fetch, lfs, writes.pushes)
    return Edge(
        config, base, replica, fronts, pools, external, access, content, fetch, policy, checks,
        writes, lfs, creation, importing, mirrors, webhooks, maintenance, health, api, ssh_commands,
    )  # fmt: skip


def _fronts(config: NodeConfig, base: BaseParts, replica: ReplicaParts, front_count: int) -> Fronts:
    return Fronts(
        count=front_count,
        shedding=base.shedding,
        loads=replica.loads,
        stale_reads=replica.stale_reads,
        failures=base.failures,
        metrics=base.metrics,
        data_dir=config.node.data_dir,
    )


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
        edge = wire_edge(wire_base(config, core, file_users, on_fatal, changes), front_count)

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
        stack.push_async_callback(edge.health.peers.close)
        stack.push_async_callback(edge.pools.workers.close)
        stack.push_async_callback(edge.maintenance.pack_switch.close)
        stack.callback(edge.replica.directory.close)

        await edge.pools.workers.start()
        await stack.enter_async_context(edge.base.job_runner.running(edge.vital_jobs()))
        stack.push_async_callback(edge.importing.imports.close)
        stack.push_async_callback(edge.mirrors.caches.fills.close)
        yield edge
