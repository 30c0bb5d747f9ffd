"""Builds the components of an edge, and starts and stops them in order. Tests use it too.

`read_path.py` builds the parts that a front has too.

Each part gets the parts that it calls, and the sections of the configuration that it reads, as
arguments of its constructor. So it can call only parts that `Edge` makes before it. The protocols
(`http/`, `ssh/`, `grpc/`, `web/`) call these parts, and no part calls a protocol. A few calls go
the other way: a context asks the guard (`Authorizer` in `request/request_context.py`), `reads` asks
`past` for a moment, `reads` and `loads` tell `derivation` of new packs, `refused_logins` tells
`auditor`, and `sender` asks `owners` whether a callback is stopped.

Each value that changes while the node runs has one owner: `users_file` the users of the file,
`fsck` the rules for new objects, `clock` the time, and `failures` the way to end the process.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import TYPE_CHECKING

import grpc
from aiohttp import web

from quorepo.cluster.state.changes import Changes
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.access.access_list import AccessList
from quorepo.rpc.edge.access.commit_keys import CommitKeys, ServerKeys
from quorepo.rpc.edge.access.cookies import Cookies
from quorepo.rpc.edge.access.credential_expiry import expiring_credentials_job
from quorepo.rpc.edge.access.demo_link import DemoLink
from quorepo.rpc.edge.access.guests import Guests
from quorepo.rpc.edge.access.issuer_keys import IssuerKeys
from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.access.minting import Minter
from quorepo.rpc.edge.access.outbound_policy import OutboundPolicy
from quorepo.rpc.edge.access.owners import Owners
from quorepo.rpc.edge.access.refused_logins import RefusedLogins
from quorepo.rpc.edge.access.retries import Retries
from quorepo.rpc.edge.access.users_file import FileUsers
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.callbacks.callback_sender import Sender
from quorepo.rpc.edge.callbacks.ref_changes import Callbacks
from quorepo.rpc.edge.config_watch import FsckRules
from quorepo.rpc.edge.core_client.client import Core, CoreClient
from quorepo.rpc.edge.events.event_paths import EventPaths
from quorepo.rpc.edge.fetch.builds import EdgeBuilds
from quorepo.rpc.edge.fronts.edge_calls import EdgeCalls
from quorepo.rpc.edge.fronts.handover import SSH, Endpoint
from quorepo.rpc.edge.fronts.link import Handlers, Link
from quorepo.rpc.edge.fronts.pool import Fronts
from quorepo.rpc.edge.grpc.access_service import AccessCalls, AccessService
from quorepo.rpc.edge.grpc.audit_service import AuditService
from quorepo.rpc.edge.grpc.backup_service import BackupService
from quorepo.rpc.edge.grpc.blob_service import BlobService
from quorepo.rpc.edge.grpc.callback_service import CallbackService
from quorepo.rpc.edge.grpc.cluster_service import ClusterService
from quorepo.rpc.edge.grpc.commit_service import CommitService
from quorepo.rpc.edge.grpc.connect import connect_routes
from quorepo.rpc.edge.grpc.diff_service import DiffService
from quorepo.rpc.edge.grpc.event_service import EventService
from quorepo.rpc.edge.grpc.foreign_revisions import ForeignRevisions
from quorepo.rpc.edge.grpc.grpc_server import GrpcServer, add_service
from quorepo.rpc.edge.grpc.import_service import ImportService
from quorepo.rpc.edge.grpc.integrations import Integrations
from quorepo.rpc.edge.grpc.interceptor import Methods
from quorepo.rpc.edge.grpc.lfs_service import LfsService
from quorepo.rpc.edge.grpc.merge_calls import MergeCalls
from quorepo.rpc.edge.grpc.mirror_service import MirrorService
from quorepo.rpc.edge.grpc.observation_service import ObservationService
from quorepo.rpc.edge.grpc.operation_service import OperationService
from quorepo.rpc.edge.grpc.operation_steps import OperationSteps
from quorepo.rpc.edge.grpc.path_usage import PathUsage
from quorepo.rpc.edge.grpc.ref_log import RefLog
from quorepo.rpc.edge.grpc.ref_restore import RefRestores
from quorepo.rpc.edge.grpc.ref_service import RefService
from quorepo.rpc.edge.grpc.ref_updates import RefUpdates
from quorepo.rpc.edge.grpc.removal_warnings import RemovalWarnings
from quorepo.rpc.edge.grpc.repository_erasure import RepositoryErasures
from quorepo.rpc.edge.grpc.repository_purge import RepositoryPurges
from quorepo.rpc.edge.grpc.repository_service import RepositoryService
from quorepo.rpc.edge.grpc.rule_service import RuleService
from quorepo.rpc.edge.grpc.tier_service import TierService
from quorepo.rpc.edge.grpc.transfer_service import TransferService
from quorepo.rpc.edge.grpc.user_service import UserService
from quorepo.rpc.edge.grpc.views import Views
from quorepo.rpc.edge.grpc.webhook_service import WebhookService
from quorepo.rpc.edge.health.activity import Activity
from quorepo.rpc.edge.health.cluster_status import ClusterStatus
from quorepo.rpc.edge.health.health_watch import HealthWatch
from quorepo.rpc.edge.health.node_reports import NodeReports
from quorepo.rpc.edge.health.own_status import OwnStatus
from quorepo.rpc.edge.health.profiler import Profiler
from quorepo.rpc.edge.health.readiness import Readiness
from quorepo.rpc.edge.http.http_server import metrics_application
from quorepo.rpc.edge.http.lfs_locking import LfsLocking
from quorepo.rpc.edge.http.login_route import login_route
from quorepo.rpc.edge.imports.lfs_import import LfsImports
from quorepo.rpc.edge.imports.running import Imports
from quorepo.rpc.edge.imports.separate_forks import SeparateForks
from quorepo.rpc.edge.lfs.committed_files import CommittedFiles
from quorepo.rpc.edge.lfs.files import LfsFiles
from quorepo.rpc.edge.lfs.locks import LfsLocks
from quorepo.rpc.edge.lfs.transfer_slots import TransferSlots
from quorepo.rpc.edge.members.member_changes import Members
from quorepo.rpc.edge.members.peer_channels import PeerChannels
from quorepo.rpc.edge.mirrors.cache_filling import CacheFills
from quorepo.rpc.edge.mirrors.cache_reads import Caches
from quorepo.rpc.edge.mirrors.cache_space import CacheSpace
from quorepo.rpc.edge.mirrors.eviction import Eviction
from quorepo.rpc.edge.mirrors.folders import FolderRepositories
from quorepo.rpc.edge.mirrors.forge_logins import ForgeLogins
from quorepo.rpc.edge.mirrors.forge_sessions import ForgeSessions
from quorepo.rpc.edge.mirrors.freshness import Freshness
from quorepo.rpc.edge.mirrors.permits import Permits
from quorepo.rpc.edge.mirrors.pulling import PullRuns
from quorepo.rpc.edge.mirrors.runner import MirrorRunner
from quorepo.rpc.edge.mirrors.sending import MirrorSender
from quorepo.rpc.edge.read_path import GROUPS, ReadPath
from quorepo.rpc.edge.reads.blob_chunks import BlobChunks
from quorepo.rpc.edge.reads.fork_walks import ForkWalks
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.pack_readers import readers_job
from quorepo.rpc.edge.reads.question_workers import QuestionWorkers
from quorepo.rpc.edge.reads.visible_commits import VisibleCommits
from quorepo.rpc.edge.request.client_address import TrustedProxies
from quorepo.rpc.edge.request.failures import exit_at_once
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.request_context import cpu_account, user_served
from quorepo.rpc.edge.request.slots import PushSlots, RequestSlots
from quorepo.rpc.edge.request.uploads import remove_abandoned_uploads
from quorepo.rpc.edge.ssh.credentials import load_ssh_credentials
from quorepo.rpc.edge.upkeep.consolidation import Maintenance
from quorepo.rpc.edge.upkeep.derivation import Derivation
from quorepo.rpc.edge.upkeep.expiry import Expiry
from quorepo.rpc.edge.upkeep.history_cuts import HistoryCuts
from quorepo.rpc.edge.upkeep.pack_switch import PackSwitch
from quorepo.rpc.edge.upkeep.pruning import Pruning
from quorepo.rpc.edge.upkeep.repacks import Repacks
from quorepo.rpc.edge.upkeep.retentions import Retentions
from quorepo.rpc.edge.upkeep.time_rewind import TimeRewind
from quorepo.rpc.edge.web.cluster_page import ClusterPage
from quorepo.rpc.edge.web.downloads import Downloads
from quorepo.rpc.edge.web.file_pages import FilePages
from quorepo.rpc.edge.web.file_texts import FileTexts
from quorepo.rpc.edge.web.folder_pages import FolderPages
from quorepo.rpc.edge.web.history_pages import HistoryPages
from quorepo.rpc.edge.web.last_commits import LastCommits
from quorepo.rpc.edge.web.lfs_page import LfsPage
from quorepo.rpc.edge.web.page import Route, SiteRoute
from quorepo.rpc.edge.web.ref_lists import RefLists
from quorepo.rpc.edge.web.repository_list import RepositoryList
from quorepo.rpc.edge.web.search_page import SearchPage
from quorepo.rpc.edge.web.sign_in import SignIn
from quorepo.rpc.edge.web.site import Site
from quorepo.rpc.edge.web.spots import Spots
from quorepo.rpc.edge.webhooks.deliverer import Deliverer
from quorepo.rpc.edge.webhooks.dispatch import Dispatch
from quorepo.rpc.edge.webhooks.github_events import GithubEvents
from quorepo.rpc.edge.webhooks.mistakes import WebhookWarnings
from quorepo.rpc.edge.webhooks.pages import AllPaths, Pages
from quorepo.rpc.edge.writes.backlog_limit import BacklogLimit
from quorepo.rpc.edge.writes.entry_sharing import EntrySharing
from quorepo.rpc.edge.writes.fork_space import ForkSpace
from quorepo.rpc.edge.writes.landing import Landings
from quorepo.rpc.edge.writes.lfs_checks import LfsChecker
from quorepo.rpc.edge.writes.lfs_uploads import LfsUploads
from quorepo.rpc.edge.writes.new_repositories import NewRepositories
from quorepo.rpc.edge.writes.push import Pushes
from quorepo.rpc.edge.writes.quotas import Quotas
from quorepo.rpc.edge.writes.ref_parts import EntryLimit
from quorepo.rpc.edge.writes.repository_expiries import RepositoryExpiries
from quorepo.rpc.edge.writes.repository_paths import Repositories
from quorepo.rpc.edge.writes.repository_rules import RepositoryRules
from quorepo.rpc.edge.writes.rule_checks import RuleChecker
from quorepo.rpc.edge.writes.server_commits import Operations
from quorepo.rpc.edge.writes.staged_repositories import StagedRepositories
from quorepo.rpc.edge.writes.transaction_gate import Gate
from quorepo.rpc.edge.writes.transactions import Transactions
from quorepo.rpc.edge.writes.verification import Verifier
from quorepo.storage.errors import FatalError
from quorepo.storage.sampler import FOLDER_VARIABLE
from quorepo.storage.workers.memory import waiting_jobs
from quorepo.storage.workers.worker_pool import WorkerPool

if TYPE_CHECKING:  # `start_ssh` loads it
    from quorepo.rpc.edge.ssh.ssh_server import SshServer


# fmt: off
class Edge(ReadPath):
    """Builds and holds all components of an edge, the process that serves clients.

    Only `rpc/node/edge_main.py` and tests may hold this record.
    """

    def __init__(
        self,
        config: NodeConfig,
        core: Core,
        file_users: FileUsers,
        on_fatal: Callable[[FatalError], None],
        changes: Changes | None,
        front_count: int = 0,
    ) -> None:
        super().__init__(config, core, file_users, on_fatal, changes)
        self.fronts = Fronts(front_count, self.loads, self.stale_reads, self.failures, self.metrics)
        self._wire_resources(config)
        self._wire_reads(config)
        self._wire_access(config)
        self._wire_fetches(config, self.builds, self.fork_walks, front_count)
        self._wire_writes(config)
        self._wire_lfs(config)
        self._wire_imports(config)
        self._wire_webhooks(config)
        self._wire_maintenance(config)
        self._wire_health(config)
        self.wire_api(config)
        self._wire_gauges()

    def _wire_resources(self, config: NodeConfig) -> None:
        count, queue_max = config.workers.count, config.workers.queue_max
        self.stopping = asyncio.Event()  # once set, new work is refused and running work goes on
        self.push_slots = PushSlots(
            queue_max, self.stopping, self.metrics, config.push.waiting_max, config.push.wait_s
        )
        self.fetch_slots = RequestSlots(
            queue_max, self.stopping, self.metrics, config.push.waiting_max,
            config.limits.worker_timeout_s,
        )
        self.fsck = FsckRules(config.git)
        self.entry_limit = EntryLimit.of(config)
        on_refusal = self.metrics.busy_refusals.labels("workers.queue_max").inc
        self.workers = WorkerPool(
            count, config.limits, queue_max, self.metrics.worker_wait_seconds.observe, user_served,
            on_refusal, cpu_account, lambda: Phase("queue"), self.loads.held, has_spares=count > 1,
        )
        self.questions = QuestionWorkers(self.workers, count, queue_max, config.limits, on_refusal)

    def _wire_reads(self, config: NodeConfig) -> None:
        self.builds = EdgeBuilds(
            self.fetch_cache, self.disk, self.loads, self.fetch_slots, self.workers, self.metrics,
            config.limits,
        )
        self.fork_walks = ForkWalks(self.questions, self.reads, self.metrics)
        self.history = HistoryReads(
            self.fork_walks, self.questions, self.reads, self.metrics, config.api, config.node
        )
        self.blob_chunks = BlobChunks(self.states, config.api)

    def _wire_access(self, config: NodeConfig) -> None:
        self.owners = Owners(self.directory, self.users_file)
        self.sender = Sender(
            self.owners.why_stopped, self.clock, self.metrics, config.callbacks, config.node
        )
        self.callbacks = Callbacks(self.sender, config.advertise, config.git)
        self.guests = Guests(self.directory, self.sender, self.tasks)
        self.outbound_policy = OutboundPolicy(self.core, config.node)
        self.issuer_keys = IssuerKeys(
            self.core, self.directory, self.sender, self.outbound_policy, self.clock, self.metrics,
            config.node,
        )
        logins = Logins(
            self.directory, self.guests.identify, self.issuer_keys.after_unknown_key, self.previews,
            self.users_file,
        )
        self._wire_guard(config, logins)
        self.trail.collect = self.fronts.collect_records
        self.visible_refs = VisibleRefs(self.guard, config.git)
        self.retries = Retries(self.core, self.reads, self.visible_repositories)
        self.minter = Minter(
            self.access_changes, self.directory, self.guard, self.logins, config.advertise,
            config.git,
        )
        self.cookies = Cookies(self.access_changes, self.directory, self.logins, self.users_file)
        self.refused_logins = RefusedLogins(on_each=self.auditor.login_refused)

    def _wire_writes(self, config: NodeConfig) -> None:
        self.quotas = Quotas(self.directory, self.guard, self.reads, self.tasks, self.metrics)
        self.repositories = Repositories(
            self.core, self.quotas, self.reads, config.storage.undelete_retention_s
        )
        self.reservations = self.repositories.reservations
        self.verifier = Verifier(
            self.fork_walks, self.fsck, self.reads, self.workers, config.limits
        )
        self.commit_keys = CommitKeys(
            self.directory, ServerKeys(config.git), self.users_file, self.workers, config.limits
        )
        self.commit_keys.server.report_expiry(self.metrics)
        self.rule_checker = RuleChecker(
            self.commit_keys, self.states, self.workers, self.metrics, config.git, config.limits
        )
        self.lfs_checker = LfsChecker(
            self.guard, self.states, self.workers, self.metrics, config.advertise, config.limits
        )
        self.gate = Gate(
            self.callbacks, self.directory, self.lfs_checker, self.previews, self.quotas,
            self.reads, self.rule_checker,
        )
        self.entry_sharing = EntrySharing(self.core, self.directory, self.entry_limit)
        self.backlog = BacklogLimit(self.disk, self.reads, config.tier)
        self.transactions = Transactions(
            self.backlog, self.core, self.entry_sharing, self.gate, self.reads, self.reservations,
            self.entry_limit, config.push,
        )
        self.landings = Landings(
            self.commit_keys,
            self.core, self.entry_sharing, self.fsck, self.gate, self.reads, self.transactions,
            self.workers, self.tasks, self.origins, self.clock, self.metrics, config.api,
            config.limits, config.node,
        )
        self.pushes = Pushes(
            self.access_changes, self.directory, self.disk, self.guard, self.landings,
            self.push_slots, self.reads, self.retries, self.entry_limit, self.rule_checker,
            self.transactions, self.verifier, self.tasks, self.origins, self.clock, self.failures,
            self.metrics, config.git, config.limits, config.push,
        )
        self.repository_rules = RepositoryRules(
            self.callbacks, self.directory, self.guard, self.previews, self.reads,
            self.rule_checker, self.visible_refs, self.visible_repositories, self.metrics,
        )
        self.expiries = RepositoryExpiries(
            self.core, self.guard, self.states, self.repository_rules
        )
        self.fork_space = ForkSpace(self.core, self.reads, config.node, config.storage)
        self.lfs_uploads = LfsUploads(
            self.core, self.disk, self.tasks, self.clock, config.node.data_dir
        )
        self.staged = StagedRepositories(
            self.reads, self.reservations, self.transactions, self.verifier
        )
        self.new_repositories = NewRepositories(
            self.access_changes, self.disk, self.push_slots, self.reads, self.retries,
            self.reservations, self.entry_limit, self.staged, self.transactions, self.verifier,
            self.tasks, self.metrics, config.git, config.limits,
        )

    def _wire_lfs(self, config: NodeConfig) -> None:
        self.transfer_slots = TransferSlots(config.workers.queue_max, self.metrics)
        self.lfs_files = LfsFiles(
            self.access_changes, self.directory, self.disk, self.guard, self.lfs_uploads,
            self.push_slots, self.pushes, self.quotas, self.reads, self.repositories,
            self.rule_checker, self.stale_reads, self.transfer_slots, self.origins, config.limits,
        )
        self.lfs_locks = LfsLocks(self.core, self.lfs_files, self.guard, self.reads, self.origins)

    def _wire_imports(self, config: NodeConfig) -> None:
        lfs_imports = LfsImports(
            self.disk, self.lfs_files, self.states, self.workers, config.imports, config.limits,
            config.node,
        )
        self.mirror_sender = MirrorSender(
            self.disk, self.lfs_files, self.reads, self.workers, config.imports, config.node,
            config.git.hidden_prefixes,
        )
        self.imports = Imports(
            self.disk, self.guard, lfs_imports, self.new_repositories, self.states, self.retries,
            self.visible_repositories, self.origins, self.clock, self.failures, self.metrics,
            config.imports, config.limits, config.node,
        )
        self.permits = Permits(
            self.auditor, self.directory, self.owners, self.states, self.outbound_policy
        )
        self.pulls = PullRuns(
            self.core, self.disk, lfs_imports, self.new_repositories, self.permits, self.push_slots,
            self.reads, self.repository_rules, self.entry_limit, self.rule_checker,
            self.transactions, self.verifier, self.origins, config.imports, config.limits,
            config.node,
        )
        self.folders = FolderRepositories(
            self.access_changes, self.directory, self.permits, self.pulls, self.reads,
            self.repositories, self.repository_rules, self.clock,
        )
        sessions = ForgeSessions(
            self.permits, self.new_repositories.is_visible, self.metrics, config.imports,
            config.node,
        )
        eviction = Eviction(self.folders, sessions, self.clock, self.metrics)
        self.cache_space = CacheSpace(
            eviction, self.quotas, self.guard.contexts, self.clock, config.git
        )
        self.logins.ask_forge = ForgeLogins(self.folders, sessions, self.cache_space).identify
        fills = CacheFills(self.folders, self.pulls, self.cache_space, self.clock, self.failures)
        self.caches = Caches(fills, self.folders, self.reads, sessions, self.clock, self.metrics)
        self.reads.sources = Freshness(
            self.access_changes, self.caches, self.directory, self.folders, self.permits,
            self.reads, self.clock, self.stopping, self.metrics, config.imports, config.node,
        )

    def _wire_webhooks(self, config: NodeConfig) -> None:
        # A sender of their own, so that a receiver's slow name server delays no push's callback.
        self.webhook_sender = Sender(
            self.owners.why_stopped, self.clock, self.metrics, config.callbacks, config.node
        )
        self.webhook_pages = Pages(
            AllPaths(self.directory, self.guard, self.visible_repositories), self.reads,
            self.visible_refs, self.visible_repositories, config.git.hidden_prefixes,
        )
        self.deliverer = Deliverer(
            GithubEvents(self.history, config.advertise, config.git.hidden_prefixes),
            self.directory, self.guard, self.owners, self.webhook_pages, self.reads,
            self.webhook_sender, self.outbound_policy, self.clock, self.metrics,
        )
        self.dispatch = Dispatch(
            self.access_changes, self.core, self.deliverer, self.directory, self.webhook_pages,
            self.states, self.outbound_policy, self.origins, self.users_file, config.node,
        )
        self.mirror_runner = MirrorRunner(
            self.access_changes, self.caches, self.core, self.folders, self.permits,
            self.pulls, self.reads, self.mirror_sender, self.clock, self.failures, self.metrics,
            config.node,
        )

    def _wire_maintenance(self, config: NodeConfig) -> None:
        self.pack_switch = PackSwitch(
            self.core, self.disk, self.reads, self.clock, self.metrics, config.limits, config.tier
        )
        self.pruning = Pruning(
            self.core, self.disk, self.pack_switch, self.reads, self.entry_limit, self.clock,
            self.metrics, config.storage,
        )
        repacks = Repacks(self.pack_switch, self.states, self.disk, config.storage)
        self.maintenance = Maintenance(
            self.core, self.pack_switch, self.pruning, repacks, self.reads, self.origins,
            self.clock, self.stopping, self.metrics, config.node, config.storage,
        )
        self.derivation = Derivation(self.reads, self.metrics, config.limits)
        self.expiry = Expiry(
            self.core, self.directory, self.states, self.repositories, self.clock, self.metrics,
            config.node,
        )
        self.retentions = Retentions(
            self.core, self.directory, self.states, self.clock, config.node, config.storage
        )
        self.time_rewind = TimeRewind(
            self.core, self.directory, self.states, self.clock, config.storage
        )
        self.history_cuts = HistoryCuts(
            self.core, self.states, self.origins, self.clock, config.node, config.storage
        )

    def _wire_health(self, config: NodeConfig) -> None:
        self.peers = PeerChannels(config)
        self.members = Members(self.core, self.reads)
        self.node_reports = NodeReports(
            self.core, self.directory, self.dispatch, self.fsck, self.issuer_keys, self.job_runner,
            self.owners, self.stale_reads, self.users_file, config,
        )
        self.node_reports.add_signing_key(self.commit_keys.server.expires_s)
        self.own_status = OwnStatus(
            self.core, self.derivation, self.directory, self.fetch_cache, self.imports,
            self.pack_switch, self.push_slots, self.stale_reads, self.workers, config,
        )
        self.readiness = Readiness(
            self.core, self.node_reports, self.own_status, self.push_slots, self.stale_reads,
            self.stopping, config.node,
        )
        self.cluster_status = ClusterStatus(
            self.core, self.mirror_runner,
            self.node_reports, self.own_status, self.peers, self.readiness, self.states,
            config.backup, config.cluster, config.node,
        )
        self.activity = Activity(
            self.fronts, self.guard, self.imports, self.peers, self.questions, self.states,
            config.node,
        )
        self.health_watch = HealthWatch(
            self.cluster_status, self.push_slots, self.readiness, self.metrics, config.node
        )

    def wire_api(self, config: NodeConfig) -> None:
        """Makes the servicers of quorepo.v1."""
        self.operations = Operations(
            self.commit_keys,
            self.fsck, self.push_slots, self.questions, self.reads, self.transactions, self.workers,
            self.tasks, self.metrics, config.api, config.limits, config.node, config.workers,
        )
        self.views = Views(self.reads, self.stale_reads, self.visible_refs)
        commits = VisibleCommits(self.history, config.api)
        self.foreign = ForeignRevisions(commits, self.guard, self.views)
        self.transfers = TransferService(
            self.fetches, self.guard, self.pushes, self.metrics, config.limits
        )
        self.services = [
            *self._read_services(config),
            *self._ref_services(config),
            *self._repository_services(config),
            *self._admin_services(config),
            self.transfers,
        ]

    def _read_services(self, config: NodeConfig) -> list[object]:
        event_paths = EventPaths(self.directory, self.guard, self.visible_repositories)
        return [
            CommitService(self.foreign, self.guard, self.history, self.views, config.api),
            BlobService(
                self.blob_chunks, self.guard, self.history, self.lfs_files, self.states, self.views,
                config.api,
            ),
            DiffService(self.foreign, self.guard, self.history, self.views, config.api),
            LfsService(
                self.guard, self.lfs_files, self.lfs_locks, self.states, self.views, self.metrics,
                config.api, config.limits,
            ),
            EventService(
                event_paths, self.guard, self.reads, self.visible_refs, self.visible_repositories,
                self.stopping, self.metrics, config.api,
            ),
        ]

    def _ref_services(self, config: NodeConfig) -> list[object]:
        ref_log = RefLog(
            self.guard, self.history, self.states, self.views, self.visible_refs, config.api,
            config.limits,
        )
        ref_restores = RefRestores(
            self.guard, self.reads, self.entry_limit, self.transactions, self.views,
            self.visible_refs, self.origins, config.limits,
        )
        ref_updates = RefUpdates(
            self.fork_walks, self.guard, self.reads, self.retries, self.entry_limit,
            self.transactions, self.visible_refs, self.origins, self.metrics, config, config.limits,
            config.workers,
        )
        return [
            RefService(
                self.core, self.foreign, self.fork_walks, self.guard, self.history, self.reads,
                ref_log, ref_restores, ref_updates, self.repository_rules, self.entry_limit,
                self.transactions, self.views, self.visible_refs, self.origins, config.api,
                config.limits,
            ),
            self._operation_service(config),
        ]

    def _operation_service(self, config: NodeConfig) -> OperationService:
        files = CommittedFiles(
            self.directory, self.lfs_files, self.states, self.rule_checker, self.workers,
            config.limits,
        )  # fmt: skip
        steps = OperationSteps(
            self.disk, self.foreign, files, self.guard, self.history, self.lfs_checker,
            self.operations, self.visible_refs, self.origins, self.clock, config.limits,
        )  # fmt: skip
        merges = MergeCalls(
            self.foreign, self.guard, self.operations, steps, self.views, self.visible_refs,
            config.api,
        )  # fmt: skip
        return OperationService(
            self.disk, self.guard, self.history, merges, self.operations, self.reads, steps,
            self.views, self.visible_refs, self.metrics, config.api, config.limits,
        )  # fmt: skip

    def _repository_services(self, config: NodeConfig) -> list[object]:
        purges = RepositoryPurges(self.core, self.guard, self.reads, self.origins, config.backup)
        erasures = RepositoryErasures(
            self.core, purges, self.reads, self.retries, self.maintenance, self.workers, self.clock,
            config.limits,
        )
        separate_forks = SeparateForks(
            self.core, self.disk, self.expiries, self.lfs_files, self.new_repositories,
            self.push_slots, self.reads, self.workers, self.clock, config.git, config.limits,
        )
        return [
            RepositoryService(
                self.access_changes, self.core, self.expiries, self.fork_space, self.guard,
                self.history, self.minter, purges, erasures, self.reads, self.retries,
                self.repositories, self.repository_rules, separate_forks, self.maintenance,
                self.views,
                self.visible_refs, self.visible_repositories, self.tasks, self.origins, config.api,
                config.limits,
            ),
            ImportService(
                self.disk, self.guard, self.imports, self.new_repositories, self.peers, self.states,
                self.origins, self.metrics, config.limits, config.node,
            ),
        ]

    def _admin_services(self, config: NodeConfig) -> list[object]:
        integrations = Integrations(self.directory, self.owners)
        access_list = AccessList(self.directory, self.owners, self.users_file)
        access_calls = AccessCalls(
            self.access_changes, self.directory, integrations, self.users_file, self.origins,
            RemovalWarnings(access_list, self.directory, integrations, self.states),
        )  # fmt: skip
        return [
            AccessService(
                access_calls, self.core, self.directory, self.guard, self.issuer_keys, self.minter,
                self.states, self.users_file, self.config.advertise,
            ),
            UserService(
                access_calls, self.access_changes, self.directory, self.guard, integrations,
                self.node_reports, self.states, self.users_file, config.auth,
            ),
            RuleService(
                access_calls, self.directory, self.guard, integrations,
                PathUsage(self.guard, self.quotas, self.states, self.visible_repositories),
                self.reads, self.commit_keys.server, self.visible_refs,
            ),
            CallbackService(
                access_calls, self.directory, self.guard, self.owners, config.callbacks
            ),
            WebhookService(
                access_calls, self.deliverer, self.directory, self.guard,
                WebhookWarnings(self.states, config.advertise, config.git.hidden_prefixes),
                self.owners, self.webhook_pages, config.callbacks,
            ),
            MirrorService(
                access_calls, self.access_changes, self.directory, self.guard, self.owners,
                self.permits, self.pulls, self.retries, self.states, self.origins, self.stopping,
                config.imports,
            ),
            AuditService(
                self.guard, self.peers, self.states, self.trail, self.visible_refs, config.node
            ),
            ObservationService(
                self.activity, self.guard, self.peers,
                Profiler(config.node.name, os.environ.get(FOLDER_VARIABLE)), config.node,
            ),
            TierService(
                self.activity, self.core, self.guard, self.origins, self.peers, self.reads,
                self.fronts.release_packs, self.workers, config,
            ),
            BackupService(self.core, self.guard, config.backup, config),
            ClusterService(
                self.cluster_status, self.core, self.directory, self.guard, self.history_cuts,
                self.members, self.own_status, self.tasks, self.time_rewind, self.origins,
            ),
        ]

    def _wire_gauges(self) -> None:
        metrics = self.metrics
        metrics.cache_answers.set_function(lambda: self.fetch_cache.answers_held)
        metrics.cache_bytes.set_function(lambda: self.fetch_cache.bytes_held)
        metrics.workers_busy.set_function(lambda: self.workers.running)
        metrics.workers_queue.set_function(lambda: self.workers.queued)
        if folder := os.environ.get(FOLDER_VARIABLE):
            metrics.workers_paused.set_function(lambda: waiting_jobs(Path(folder)))
        metrics.pushes_waiting.set_function(lambda: self.push_slots.waiting)
        metrics.fetches_waiting.set_function(lambda: self.fetch_slots.waiting)
        metrics.packs_to_derive.set_function(lambda: self.derivation.waiting)
        metrics.users_file_unusable.set_function(lambda: bool(self.users_file.problem))
        metrics.learner_behind.set_function(lambda: (self.stale_reads.behind_ms or 0) / 1000)
        metrics.access_age.set_function(lambda: self.directory.age_ms / 1000)

    def jobs(self) -> list[BackgroundJob]:
        """Returns the background jobs that the caller runs. `open_edge` runs the vital ones."""
        return [
            *super().jobs(), *self.fronts.jobs(), self.health_watch.job(),
            self.access_changes.job(), self.issuer_keys.job(),
            *self.maintenance.jobs(), self.derivation.job(), *self.history_cuts.jobs(),
            self.dispatch.job(), self.mirror_runner.job(), self.expiry.job(), self.quotas.job(),
            self.retentions.job(), self.node_reports.job(),
            self.owners.job(), self.cache_space.job(lambda: self.mirror_runner.troubled_paths),
            expiring_credentials_job(self.directory, self.metrics),
            readers_job(self.core, self.states, self.guard.contexts, self.fronts.readers),
        ]

    def vital_jobs(self) -> list[BackgroundJob]:
        """Returns the jobs without which no request may be served."""
        return [self.trail.job(), *super().vital_jobs()]

    def front_handlers(self, link: Link) -> Handlers:
        """Creates the handlers of one front's calls."""
        return EdgeCalls(
            link, self.builds, self.logins, self.questions, self.reads, self.refused_logins,
            self.ssh_commands, self.trail, self.transfer_slots,
        ).handlers

    # ---- the servers, which the caller starts and stops

    def git_application(self) -> web.Application:
        """Creates the HTTP application that serves git, /healthz and /readyz."""
        site = self._site(self.config) if self.config.web.enabled else None
        calls = connect_routes(self._methods if self.config.api.over_http else None)
        login = login_route(self.auditor, self.directory, self.config)
        routes = self._smart_http(site).routes([*self._lfs_routes(), *calls, login])
        application = self._application(routes)
        if site is not None:
            application.on_response_prepare.append(site.on_prepare)
        return application

    def _site(self, config: NodeConfig) -> Site:
        listing = RepositoryList(self.directory, self.guard, self.visible_repositories)
        demo_link = DemoLink(self.users_file, config)
        sign_in = SignIn(self.cookies, demo_link, self.logins, self.refused_logins)
        return Site(
            self.auditor, self.cookies, self.directory, self.expiries, self.guard, self.logins,
            self.refused_logins, listing, self._pages(config), sign_in, self.reads.sources,
            self.stale_reads, self.visible_refs, self.failures, self.metrics, config.advertise,
            config.workers,
        )

    def _pages(self, config: NodeConfig) -> list[Route | SiteRoute]:
        return [
            *self._file_pages(config.api),
            *HistoryPages(self.history, self.reads, config.api).routes(),
            *RefLists(self.history, self.states, self.visible_refs, config.api).routes(),
            *SearchPage(self.history, self.reads, config.api).routes(),
            *ClusterPage(self.activity, self.cookies, self.guard, self.health_watch).routes(),
        ]

    def _file_pages(self, api: ApiSection) -> list[Route]:
        history, lfs_files, reads = self.history, self.lfs_files, self.reads
        commits, last_commits = VisibleCommits(history, api), LastCommits(history)
        spots, texts = Spots(commits, history), FileTexts(history, lfs_files, self.states)
        return [
            *FolderPages(history, last_commits, reads, spots, texts).routes(),
            *FilePages(history, last_commits, reads, spots, texts, api).routes(),
            *Downloads(self.blob_chunks, commits, history, lfs_files, reads, spots, api).routes(),
            *LfsPage(history, lfs_files, self.states, spots, api).routes(),
        ]

    def _lfs_routes(self) -> list[web.RouteDef]:
        transfers = self._lfs_transfers()
        return [
            *transfers.routes(),
            *LfsLocking(transfers.endpoint, self.lfs_locks).routes(),
        ]

    def metrics_application(self) -> web.Application:
        """Creates the HTTP application that serves /metrics."""
        return metrics_application(
            self.metrics, self.fronts.figures, self.core, self.readiness, self.logins, self.guard,
            self.refused_logins, self.config.metrics,
            TrustedProxies(self.config.listen.trusted_proxies),
        )

    @functools.cached_property
    def _methods(self) -> Methods:
        """The API's handlers. gRPC and HTTP use the same ones, so they share api.calls_max."""
        methods = Methods(
            self.auditor, self.cookies, self.directory, self.guard, self.logins, self.push_slots,
            self.states, self.refused_logins, self.retries, self.failures, self.stopping,
            self.metrics, self.config.api, self.config,
        )
        for service in self.services:
            add_service(service, methods)
        return methods

    def grpc_server(self, address: str, tls: grpc.ServerCredentials | None = None) -> GrpcServer:
        """Creates the gRPC server of the public API."""
        methods = self._methods
        return GrpcServer(
            methods, self.services, self.transfers, self.readiness, self.job_runner,
            self.config.api, address, tls,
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
            await self.fronts.listen(address, SSH, Endpoint(server.protocol), server.is_full)
        else:
            await server.listen()
        server.log_start(len(user_keys))
        self.node_reports.add_ssh(*server.offer())
        return server
# fmt: on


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
            core = CoreClient(core, config.proposals)
            stack.push_async_callback(core.close)
        edge = Edge(config, core, file_users, on_fatal, changes, front_count)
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
