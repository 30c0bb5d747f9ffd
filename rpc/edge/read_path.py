"""Builds the components that serve fetches and LFS downloads, for the edge and for each front."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING

from aiohttp import web

from quorepo.cluster.state.changes import Changes
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.access_changes import AccessChanges
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.access.refused_logins import RefusedLogins
from quorepo.rpc.edge.access.users_file import FileUsers, UsersFile
from quorepo.rpc.edge.access.visible_repositories import VisibleRepositories
from quorepo.rpc.edge.audit.auditor import Auditor
from quorepo.rpc.edge.audit.trail import Trail
from quorepo.rpc.edge.background import BackgroundJob, JobRunner
from quorepo.rpc.edge.callbacks.previews import Previews
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.fetch.builds import Builds
from quorepo.rpc.edge.fetch.bundle_urls import BundleUrls
from quorepo.rpc.edge.fetch.bundles import Bundles
from quorepo.rpc.edge.fetch.fetch import Fetches
from quorepo.rpc.edge.fetch.fetch_cache import FetchCache, FetchFiles
from quorepo.rpc.edge.fetch.small_replies import SmallReplies
from quorepo.rpc.edge.health.readiness import Readiness
from quorepo.rpc.edge.http.go_import import GoImports
from quorepo.rpc.edge.http.http_server import git_application
from quorepo.rpc.edge.http.lfs_endpoint import LfsEndpoint
from quorepo.rpc.edge.http.lfs_transfers import LfsTransfers
from quorepo.rpc.edge.http.smart_http import Pages, SmartHttp
from quorepo.rpc.edge.lfs.files import LfsFiles
from quorepo.rpc.edge.lfs.locks import LfsLocks
from quorepo.rpc.edge.lfs.tokens import TransferTokens
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.fork_walks import ForkWalks
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.loads import Loads
from quorepo.rpc.edge.reads.past import Past
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.stale_reads import StaleReads
from quorepo.rpc.edge.reads.states import GROUP_DIRECTORY, GROUP_STORAGE, States
from quorepo.rpc.edge.request.client_address import TrustedProxies
from quorepo.rpc.edge.request.failures import Failures
from quorepo.rpc.edge.request.origin import Clock, Origins
from quorepo.rpc.edge.request.tasks import Tasks
from quorepo.rpc.edge.request.timings import Timings
from quorepo.rpc.edge.request.traces import open_traces
from quorepo.rpc.edge.ssh.algorithms import offered_algorithms
from quorepo.rpc.edge.ssh.commands import Serve, SshCommands
from quorepo.rpc.edge.ssh.lfs_session import LfsCommands
from quorepo.rpc.edge.ssh.ssh_session import GitCommands
from quorepo.rpc.edge.writes.push import Pushes
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import FatalError
from quorepo.storage.packs.pack_set import PackCache

if TYPE_CHECKING:  # `ssh_server` loads it
    from quorepo.rpc.edge.ssh.ssh_server import SshServer


GROUPS = (GROUP_DIRECTORY, GROUP_STORAGE)


# fmt: off
class ReadPath:
    """The parts of which each serving process has its own. A subclass adds the others."""

    history: HistoryReads
    lfs_files: LfsFiles
    lfs_locks: LfsLocks
    pushes: Pushes
    readiness: Readiness
    refused_logins: RefusedLogins

    def __init__(
        self,
        config: NodeConfig,
        core: Core,
        file_users: FileUsers,
        on_fatal: Callable[[FatalError], None],
        changes: Changes | None,
    ) -> None:
        self.config = config
        self.core = core
        self.users_file = UsersFile(config.auth.tokens_file, file_users)
        self.metrics = EdgeMetrics()
        self.clock = Clock()
        self.origins = Origins(self.clock)
        self.tasks = Tasks()
        self.failures = Failures(self.metrics, config.node, on_fatal)
        self.disk = DiskReserve(
            config.node.data_dir, config.storage.reserve_bytes, config.storage.reserve_inodes
        )
        self.loads = Loads(self.core, config.node.data_dir, expects_tier=bool(config.tier.url))
        self.disk.evict = self.loads.make_room
        self.job_runner = JobRunner(core, self.metrics, on_fatal, changes)
        layouts = {group: GroupLayout(config.node.data_dir, group) for group in GROUPS}
        self.pack_cache = PackCache(config.limits.open_packs_max)
        self.states = States(self.core, self.loads, layouts, changes)
        self.reads = Reads(
            self.loads, self.states, self.tasks, self.pack_cache, config.git.hidden_prefixes
        )
        self.directory = Directory(self.core, self.states, self.clock, config.auth, config.node)
        self.stale_reads = StaleReads(
            self.core, self.reads, self.clock, self.metrics, config.git, config.node
        )
        self.previews = Previews(self.reads, self.tasks, self.clock, config.node)
        self.fetch_files = FetchFiles(config.node.data_dir)
        self.fetch_cache = FetchCache(self.fetch_files, config.limits.fetch_cache_bytes_max)

    def _wire_guard(self, config: NodeConfig, logins: Logins) -> None:
        self.logins = logins
        self.guard = Guard(self.directory, self.logins, self.reads, self.metrics)
        self.past = Past(self.guard.authorize_past, self.core, self.reads, self.clock)
        self.reads.at_moment = self.past.view
        self.visible_repositories = VisibleRepositories(self.directory, self.guard, self.reads)
        self.access_changes = AccessChanges(
            self.core, self.directory, self.guard, self.logins, self.reads, self.clock, config.node
        )
        self.lfs_tokens = TransferTokens(self.access_changes, self.directory, self.logins)
        self.trail = Trail(
            config.node.data_dir / "audit", config.audit.bytes_max, self.disk, self.clock.now_ms
        )
        self.traces = open_traces(config.node.name, self.metrics.trace_problems.inc)
        self.timings = Timings(config.log.slow_s, self.traces)
        self.auditor = Auditor(self.directory, self.guard, self.timings, self.trail)

    def _wire_fetches(
        self, config: NodeConfig, builds: Builds, fork_walks: ForkWalks, front_count: int
    ) -> None:
        replies_bytes = config.limits.fetch_replies_bytes_max // (front_count + 1)
        self.small_replies = SmallReplies(replies_bytes)
        self.bundle_urls = BundleUrls(
            self.access_changes, self.directory, self.users_file, self.visible_repositories,
            self.clock, config.limits,
        )
        self.bundles = Bundles(
            self.auditor, builds, self.bundle_urls, self.directory, self.guard, self.logins,
            self.reads, self.users_file,
        )
        self.fetches = Fetches(
            builds, self.bundles, self.fetch_cache, fork_walks, self.guard, self.reads,
            self.small_replies, self.stale_reads, self.failures, self.metrics, config.git,
            config.limits, config.storage,
        )

    def jobs(self) -> list[BackgroundJob]:
        """Returns the background jobs that are not vital."""
        return [self.reads.job(), self.fetches.job(), self.users_file.job(), self.stale_reads.job()]

    def vital_jobs(self) -> list[BackgroundJob]:
        """Returns the jobs without which no request may be served."""
        return [self.guard.job(), self.directory.job(), self.loads.job(self._has_tier)]

    async def _has_tier(self) -> bool:
        return await self.states.has_tier()

    def _smart_http(self, pages: Pages | None) -> SmartHttp:
        public_url = self.config.advertise.public_url
        go_imports = GoImports(self.directory, self.guard, self.logins, self.reads, public_url)
        return SmartHttp(
            self.auditor, self.bundles, self.fetches, go_imports, self.guard, self.logins, pages,
            self.pushes, self.readiness, self.refused_logins, self.stale_reads, self.metrics,
            self.config.limits,
        )

    def _lfs_transfers(self) -> LfsTransfers:
        endpoint = LfsEndpoint(
            self.auditor, self.guard, self.logins, self.refused_logins, self.lfs_tokens,
            self.metrics, self.config.limits,
        )
        return LfsTransfers(
            endpoint, self.lfs_files, self.lfs_tokens, self.metrics, self.config.advertise
        )

    def _application(self, routes: list[web.RouteDef]) -> web.Application:
        limits, proxies = self.config.limits, TrustedProxies(self.config.listen.trusted_proxies)
        return git_application(routes, self.failures, self.metrics, limits, proxies)

    @functools.cached_property
    def ssh_commands(self) -> SshCommands:
        """The handlers of SSH commands."""
        config = self.config
        commands = GitCommands(
            self.fetches, self.guard, self.history, self.pushes, self.reads, self.stale_reads,
            self.metrics, config.api, config.limits,
        )
        lfs_commands = LfsCommands(
            self.auditor, self.lfs_files, self.lfs_locks, self.logins, self.lfs_tokens,
            self.metrics, config.advertise, config.limits,
        )
        return SshCommands(
            self.auditor, commands, lfs_commands, self.logins, self.refused_logins, self.failures,
            self.metrics,
        )

    def ssh_server(self, serve: Serve, address: str, host_keys: list[bytes]) -> SshServer:
        """Creates an SSH server that does not listen yet. Raises ConfigError."""
        from quorepo.rpc.edge.ssh.ssh_server import SshServer  # its library takes a while to load

        config = self.config
        return SshServer(
            serve, self.guard, self.logins, self.refused_logins, self.metrics, config.ssh, address,
            host_keys, offered_algorithms(config.ssh, config.cluster.tls),
        )
# fmt: on
