"""Builds the components for imports, mirrors, forge caches and webhooks. Only the edge has them."""

import dataclasses

from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.callbacks.callback_sender import Sender
from quorepo.rpc.edge.wiring.access import AccessParts
from quorepo.rpc.edge.wiring.base import BaseParts, ReplicaParts
from quorepo.rpc.edge.wiring.checks import CheckParts
from quorepo.rpc.edge.wiring.external import ExternalParts
from quorepo.rpc.edge.wiring.pools import PoolParts
from quorepo.rpc.edge.wiring.read_path import ContentParts, LfsParts
from quorepo.rpc.edge.wiring.write_path import CreationParts, WriteParts
from quorepo.rpc.features.imports.lfs_import import LfsImports
from quorepo.rpc.features.imports.running import Imports
from quorepo.rpc.features.mirrors.authorizer import MirrorAuthorizer
from quorepo.rpc.features.mirrors.cache_filling import CacheFills
from quorepo.rpc.features.mirrors.cache_reads import Caches
from quorepo.rpc.features.mirrors.cache_space import CacheSpace
from quorepo.rpc.features.mirrors.eviction import Eviction
from quorepo.rpc.features.mirrors.folders import FolderRepositories
from quorepo.rpc.features.mirrors.forge_logins import ForgeLogins
from quorepo.rpc.features.mirrors.forge_sessions import ForgeSessions
from quorepo.rpc.features.mirrors.freshness import Freshness
from quorepo.rpc.features.mirrors.pulling import PullRuns
from quorepo.rpc.features.mirrors.runner import MirrorRunner
from quorepo.rpc.features.mirrors.sending import MirrorSender
from quorepo.rpc.features.webhooks.deliverer import Deliverer
from quorepo.rpc.features.webhooks.dispatch import Dispatch
from quorepo.rpc.features.webhooks.github_events import GithubEvents
from quorepo.rpc.features.webhooks.pages import AllPaths, Pages


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class ImportParts:
    """The components that import repositories and their LFS files from other servers."""

    lfs_imports: LfsImports
    imports: Imports


def wire_importing(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    pools: PoolParts,
    access: AccessParts,
    writes: WriteParts,
    lfs: LfsParts,
    creation: CreationParts,
) -> ImportParts:
    """Builds the components that import repositories and their LFS files from other git servers."""
    lfs_imports = LfsImports(
        disk=replica.disk,
        files=lfs.files,
        states=replica.states,
        workers=pools.workers,
        config=config.imports,
        limits=config.limits,
        node=config.node,
    )
    imports = Imports(
        disk=replica.disk,
        guard=access.guard,
        lfs_imports=lfs_imports,
        new_repositories=creation.new_repositories,
        states=replica.states,
        retries=writes.retries,
        visible_repositories=access.visible_repositories,
        origins=base.origins,
        clock=base.clock,
        failures=base.failures,
        metrics=base.metrics,
        imports_config=config.imports,
        limits=config.limits,
        node=config.node,
    )
    return ImportParts(lfs_imports, imports)


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class MirrorParts:
    """The components that run pull mirrors, push mirrors and forge caches."""

    sender: MirrorSender
    authorizer: MirrorAuthorizer
    pulls: PullRuns
    folders: FolderRepositories
    cache_space: CacheSpace
    caches: Caches
    runner: MirrorRunner


def wire_mirrors(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    pools: PoolParts,
    external: ExternalParts,
    access: AccessParts,
    checks: CheckParts,
    writes: WriteParts,
    lfs: LfsParts,
    creation: CreationParts,
    importing: ImportParts,
) -> MirrorParts:
    """Builds the components that run mirrors, and lets authentication and reads query the servers
    that are mirrored.
    """
    sender = MirrorSender(
        disk=replica.disk,
        files=lfs.files,
        reads=replica.reads,
        workers=pools.workers,
        config=config.imports,
        node=config.node,
        git=config.git,
    )
    authorizer = MirrorAuthorizer(
        access.auditor, replica.directory, external.owners, replica.states, external.outbound_policy
    )
    pulls = _pulls(config, base, replica, pools, checks, writes, creation, importing, authorizer)
    folders = FolderRepositories(
        access_changes=access.access_changes,
        directory=replica.directory,
        authorizer=authorizer,
        pulls=pulls,
        reads=replica.reads,
        repositories=writes.repositories,
        repository_rules=checks.repository_rules,
        clock=base.clock,
    )
    cache_space, caches = _wire_caches(
        config, base, replica, access, checks, creation, authorizer, pulls, folders
    )
    runner = MirrorRunner(
        access_changes=access.access_changes,
        caches=caches,
        core=base.core,
        folders=folders,
        authorizer=authorizer,
        pulls=pulls,
        reads=replica.reads,
        sender=sender,
        clock=base.clock,
        failures=base.failures,
        metrics=base.metrics,
        node=config.node,
    )
    return MirrorParts(sender, authorizer, pulls, folders, cache_space, caches, runner)


def _pulls(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    pools: PoolParts,
    checks: CheckParts,
    writes: WriteParts,
    creation: CreationParts,
    importing: ImportParts,
    authorizer: MirrorAuthorizer,
) -> PullRuns:
    return PullRuns(
        core=base.core,
        disk=replica.disk,
        lfs_imports=importing.lfs_imports,
        new_repositories=creation.new_repositories,
        authorizer=authorizer,
        push_slots=pools.push_slots,
        reads=replica.reads,
        repository_rules=checks.repository_rules,
        entry_limit=writes.entry_limit,
        rule_checker=checks.rule_checker,
        transactions=writes.transactions,
        verifier=checks.verifier,
        origins=base.origins,
        config=config.imports,
        limits=config.limits,
        node=config.node,
    )


def _wire_caches(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    access: AccessParts,
    checks: CheckParts,
    creation: CreationParts,
    authorizer: MirrorAuthorizer,
    pulls: PullRuns,
    folders: FolderRepositories,
) -> tuple[CacheSpace, Caches]:
    sessions = ForgeSessions(
        authorizer=authorizer,
        is_visible=creation.new_repositories.is_visible,
        metrics=base.metrics,
        config=config.imports,
        node=config.node,
    )
    eviction = Eviction(folders, sessions, base.clock, base.metrics)
    cache_space = CacheSpace(eviction, checks.quotas, access.guard.contexts, base.clock, config.git)
    access.logins.ask_forge = ForgeLogins(folders, sessions, cache_space).identify
    fills = CacheFills(folders, pulls, cache_space, base.clock, base.failures)
    caches = Caches(fills, folders, replica.reads, sessions, base.clock, base.metrics)
    replica.reads.sources = Freshness(
        access_changes=access.access_changes,
        caches=caches,
        directory=replica.directory,
        folders=folders,
        authorizer=authorizer,
        reads=replica.reads,
        clock=base.clock,
        stopping=base.stopping,
        metrics=base.metrics,
        config=config.imports,
        node=config.node,
    )
    return cache_space, caches


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class WebhookParts:
    """The components that deliver events to webhooks."""

    sender: Sender
    pages: Pages
    deliverer: Deliverer
    dispatch: Dispatch


def wire_webhooks(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    external: ExternalParts,
    access: AccessParts,
    content: ContentParts,
) -> WebhookParts:
    """Builds the delivery of webhooks."""
    # A sender of their own, so that a receiver's slow name server delays no push's callback.
    sender = Sender(
        external.owners.why_stopped, base.clock, base.metrics, config.callbacks, config.node
    )
    pages = Pages(
        paths=AllPaths(replica.directory, access.guard, access.visible_repositories),
        reads=replica.reads,
        visible_refs=access.visible_refs,
        visible_repositories=access.visible_repositories,
        git=config.git,
    )
    deliverer = Deliverer(
        bodies=GithubEvents(content.history, config.advertise, config.api, config.git),
        directory=replica.directory,
        guard=access.guard,
        owners=external.owners,
        pages=pages,
        reads=replica.reads,
        sender=sender,
        outbound_policy=external.outbound_policy,
        clock=base.clock,
        metrics=base.metrics,
    )
    dispatch = Dispatch(
        access_changes=access.access_changes,
        core=base.core,
        deliverer=deliverer,
        directory=replica.directory,
        pages=pages,
        states=replica.states,
        outbound_policy=external.outbound_policy,
        origins=base.origins,
        users_file=base.users_file,
        metrics=base.metrics,
        node=config.node,
    )
    return WebhookParts(sender, pages, deliverer, dispatch)
