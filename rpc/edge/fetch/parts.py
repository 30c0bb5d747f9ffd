"""Defines `FetchDependencies`, the caches, services and settings that all fetch requests share."""

import dataclasses

from quorepo.rpc.config.git_settings import GitSection
from quorepo.rpc.config.sections import StorageSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.fetch.builds import Builds
from quorepo.rpc.edge.fetch.bundles import Bundles
from quorepo.rpc.edge.fetch.fetch_cache import FetchCache
from quorepo.rpc.edge.fetch.small_replies import SmallReplies
from quorepo.rpc.edge.memory_caches import MemoryCaches
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.fork_walks import ForkWalks
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.stale_reads import StaleReads
from quorepo.rpc.edge.request.failures import Failures
from quorepo.storage.limits import StorageLimits


@dataclasses.dataclass(eq=False, repr=False)
class FetchDependencies:
    """The caches, services and settings that all fetch requests of a process share."""

    builds: Builds
    bundles: Bundles
    fetch_cache: FetchCache  # a front's holds only negotiations
    fork_walks: ForkWalks
    guard: Guard
    memory: MemoryCaches
    reads: Reads
    small_replies: SmallReplies
    stale_reads: StaleReads
    visible_refs: VisibleRefs
    failures: Failures
    metrics: EdgeMetrics
    git: GitSection
    limits: StorageLimits
    storage_config: StorageSection
