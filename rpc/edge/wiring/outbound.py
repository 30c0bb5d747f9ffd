"""Builds the components that contact other servers: imports, mirrors, caches and webhooks."""

from __future__ import annotations

from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.callbacks.callback_sender import Sender
from quorepo.rpc.edge.grpc.services.repositories.folder_moves import FolderMoves
from quorepo.rpc.edge.grpc.services.repositories.folder_review import FolderReviews
from quorepo.rpc.edge.imports.lfs_import import LfsImports
from quorepo.rpc.edge.imports.running import Imports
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
from quorepo.rpc.edge.webhooks.deliverer import Deliverer
from quorepo.rpc.edge.webhooks.dispatch import Dispatch
from quorepo.rpc.edge.webhooks.github_events import GithubEvents
from quorepo.rpc.edge.webhooks.pages import AllPaths, Pages
from quorepo.rpc.edge.wiring.write_path import WritePath


class Outbound(WritePath):
    """Adds the parts that contact other servers."""

    def wire(self, front_count: int) -> None:
        super().wire(front_count)
        self._wire_imports(self.config)
        self._wire_mirrors(self.config)
        self._wire_caches(self.config)
        self._wire_mirror_runner(self.config)
        self._wire_webhooks(self.config)

    def _wire_imports(self, config: NodeConfig) -> None:
        self.lfs_imports = LfsImports(
            disk=self.disk,
            files=self.lfs_files,
            states=self.states,
            workers=self.workers,
            config=config.imports,
            limits=config.limits,
            node=config.node,
        )
        self.imports = Imports(
            disk=self.disk,
            guard=self.guard,
            lfs_imports=self.lfs_imports,
            new_repositories=self.new_repositories,
            states=self.states,
            retries=self.retries,
            visible_repositories=self.visible_repositories,
            origins=self.origins,
            clock=self.clock,
            failures=self.failures,
            metrics=self.metrics,
            imports_config=config.imports,
            limits=config.limits,
            node=config.node,
        )

    def _wire_mirrors(self, config: NodeConfig) -> None:
        self.mirror_sender = MirrorSender(
            disk=self.disk,
            files=self.lfs_files,
            reads=self.reads,
            workers=self.workers,
            config=config.imports,
            node=config.node,
            git=config.git,
        )
        self.permits = Permits(
            self.auditor, self.directory, self.owners, self.states, self.outbound_policy
        )
        self.pulls = PullRuns(
            core=self.core,
            disk=self.disk,
            lfs_imports=self.lfs_imports,
            new_repositories=self.new_repositories,
            permits=self.permits,
            push_slots=self.push_slots,
            reads=self.reads,
            repository_rules=self.repository_rules,
            entry_limit=self.entry_limit,
            rule_checker=self.rule_checker,
            transactions=self.transactions,
            verifier=self.verifier,
            origins=self.origins,
            config=config.imports,
            limits=config.limits,
            node=config.node,
        )
        self.folders = FolderRepositories(
            access_changes=self.access_changes,
            directory=self.directory,
            permits=self.permits,
            pulls=self.pulls,
            reads=self.reads,
            repositories=self.repositories,
            repository_rules=self.repository_rules,
            clock=self.clock,
        )

    def _wire_caches(self, config: NodeConfig) -> None:
        sessions = ForgeSessions(
            permits=self.permits,
            is_visible=self.new_repositories.is_visible,
            metrics=self.metrics,
            config=config.imports,
            node=config.node,
        )
        eviction = Eviction(self.folders, sessions, self.clock, self.metrics)
        self.cache_space = CacheSpace(
            eviction, self.quotas, self.guard.contexts, self.clock, config.git
        )
        self.logins.ask_forge = ForgeLogins(self.folders, sessions, self.cache_space).identify
        fills = CacheFills(self.folders, self.pulls, self.cache_space, self.clock, self.failures)
        self.caches = Caches(fills, self.folders, self.reads, sessions, self.clock, self.metrics)
        self.reads.sources = Freshness(
            access_changes=self.access_changes,
            caches=self.caches,
            directory=self.directory,
            folders=self.folders,
            permits=self.permits,
            reads=self.reads,
            clock=self.clock,
            stopping=self.stopping,
            metrics=self.metrics,
            config=config.imports,
            node=config.node,
        )

    def _wire_mirror_runner(self, config: NodeConfig) -> None:
        self.mirror_runner = MirrorRunner(
            access_changes=self.access_changes,
            caches=self.caches,
            core=self.core,
            folders=self.folders,
            permits=self.permits,
            pulls=self.pulls,
            reads=self.reads,
            sender=self.mirror_sender,
            clock=self.clock,
            failures=self.failures,
            metrics=self.metrics,
            node=config.node,
        )

    def _wire_webhooks(self, config: NodeConfig) -> None:
        # A sender of their own, so that a receiver's slow name server delays no push's callback.
        self.webhook_sender = Sender(
            self.owners.why_stopped, self.clock, self.metrics, config.callbacks, config.node
        )
        self.webhook_pages = Pages(
            paths=AllPaths(self.directory, self.guard, self.visible_repositories),
            reads=self.reads,
            visible_refs=self.visible_refs,
            visible_repositories=self.visible_repositories,
            git=config.git,
        )
        self.folder_moves = FolderMoves(
            access_changes=self.access_changes,
            core=self.core,
            directory=self.directory,
            guard=self.guard,
            pages=self.webhook_pages,
            quotas=self.quotas,
            reads=self.reads,
            repositories=self.repositories,
            repository_rules=self.repository_rules,
            reviews=FolderReviews(self.directory, self.guard, self.owners),
        )
        self.deliverer = Deliverer(
            bodies=GithubEvents(self.history, config.advertise, config.api, config.git),
            directory=self.directory,
            guard=self.guard,
            owners=self.owners,
            pages=self.webhook_pages,
            reads=self.reads,
            sender=self.webhook_sender,
            outbound_policy=self.outbound_policy,
            clock=self.clock,
            metrics=self.metrics,
        )
        self.dispatch = Dispatch(
            access_changes=self.access_changes,
            core=self.core,
            deliverer=self.deliverer,
            directory=self.directory,
            pages=self.webhook_pages,
            states=self.states,
            outbound_policy=self.outbound_policy,
            origins=self.origins,
            users_file=self.users_file,
            metrics=self.metrics,
            node=config.node,
        )
