"""Builds the basic components of a serving process, and its read access to the node's replica."""

import asyncio
import dataclasses
from collections.abc import Callable

from quorepo.cluster.groups import GROUPS
from quorepo.cluster.state.changes import Changes
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.users_file import FileUsers, UsersFile
from quorepo.rpc.edge.background import JobRunner
from quorepo.rpc.edge.callbacks.previews import Previews
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.fetch.fetch_cache import FetchCache, FetchFiles
from quorepo.rpc.edge.http.checked_files import CheckedFiles
from quorepo.rpc.edge.memory_caches import MemoryCaches
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.loads import Loads
from quorepo.rpc.edge.reads.member_settings import MemberSettings
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.stale_reads import StaleReads
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.failures import Failures
from quorepo.rpc.edge.request.origin import Clock, Origins
from quorepo.rpc.edge.request.tasks import Tasks
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import FatalError
from quorepo.storage.packs.object_cache import CACHE_BYTES_MAX
from quorepo.storage.packs.pack_set import PackCache

_IDLE_PACKS_BYTES_MAX = 24 * 1024 * 1024  # the packs of cached views may keep four times as much


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class BaseParts:
    """The components that all others in an edge or a front use, such as the connection to the core,
    the clock and the metrics.
    """

    core: Core
    changes: Changes | None
    member_settings: MemberSettings
    users_file: UsersFile
    metrics: EdgeMetrics
    clock: Clock
    origins: Origins
    tasks: Tasks
    stopping: asyncio.Event
    shedding: asyncio.Event
    memory: MemoryCaches
    failures: Failures
    job_runner: JobRunner


def wire_base(
    config: NodeConfig,
    core: Core,
    file_users: FileUsers,
    on_fatal: Callable[[FatalError], None],
    changes: Changes | None,
    cache_fraction: float = 1.0,
) -> BaseParts:
    """Builds what all other components of an edge or a front use, such as the clock, the metrics
    and the runner of background jobs.

    `cache_fraction` scales the sizes of the memory caches. All later steps must get
    `member_settings.config`, which follows the cluster's settings.
    """
    member_settings = MemberSettings(config)
    config = member_settings.config
    users_file = UsersFile(config.auth.tokens_file, file_users)
    metrics = EdgeMetrics()
    clock = Clock()
    origins = Origins(clock)
    tasks = Tasks()
    stopping = asyncio.Event()  # once set, new work is refused and running work continues
    shedding = asyncio.Event()  # while set, clients should reconnect to another node
    memory = MemoryCaches(cache_fraction)
    failures = Failures(metrics, config.node, on_fatal)
    job_runner = JobRunner(core, metrics, on_fatal, changes)
    return BaseParts(
        core=core,
        changes=changes,
        member_settings=member_settings,
        users_file=users_file,
        metrics=metrics,
        clock=clock,
        origins=origins,
        tasks=tasks,
        stopping=stopping,
        shedding=shedding,
        memory=memory,
        failures=failures,
        job_runner=job_runner,
    )


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class ReplicaParts:
    """The components that read this node's replicated state and packs, without checking rights."""

    checked_files: CheckedFiles
    disk: DiskReserve
    loads: Loads
    pack_cache: PackCache
    states: States
    reads: Reads
    directory: Directory
    stale_reads: StaleReads
    previews: Previews
    fetch_files: FetchFiles
    fetch_cache: FetchCache


def wire_replica(config: NodeConfig, base: BaseParts) -> ReplicaParts:
    """Builds the components that read this node's replicated state and packs, and their caches."""
    disk = DiskReserve(
        config.node.data_dir, config.storage.reserve_bytes, config.storage.reserve_inodes
    )
    loads = Loads(base.core, config.node.data_dir, expects_tier=bool(config.tier.url))
    disk.evict = loads.reclaim_space

    layouts = {group: GroupLayout(config.node.data_dir, group) for group in GROUPS}
    pack_cache = PackCache(
        config.limits.open_packs_max,
        base.memory.limit(CACHE_BYTES_MAX),
        kept_bytes_max=base.memory.limit(_IDLE_PACKS_BYTES_MAX),
        needs_budget=True,
    )
    states = States(base.core, loads, base.member_settings, base.metrics, layouts, base.changes)
    reads = Reads(
        loads=loads,
        memory=base.memory,
        states=states,
        tasks=base.tasks,
        pack_cache=pack_cache,
    )
    directory = Directory(base.core, base.memory, states, base.clock, config.auth, config.node)
    stale_reads = StaleReads(base.core, reads, base.clock, base.metrics, config.git, config.node)
    previews = Previews(reads, base.tasks, base.clock, config.node)

    checked_files = CheckedFiles(base.memory)
    fetch_files = FetchFiles(config.node.data_dir)
    fetch_cache = FetchCache(fetch_files, config.limits.fetch_cache_bytes_max)
    return ReplicaParts(
        checked_files=checked_files,
        disk=disk,
        loads=loads,
        pack_cache=pack_cache,
        states=states,
        reads=reads,
        directory=directory,
        stale_reads=stale_reads,
        previews=previews,
        fetch_files=fetch_files,
        fetch_cache=fetch_cache,
    )
