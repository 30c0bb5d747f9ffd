"""What an edge is made of, put together and taken apart in order; for the process and for tests.

Must not know sockets that clients connect to.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from quorepo.cluster.state.changes import Changes
from quorepo.cluster.state.reader import StateReader
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.users_file import FileUsers
from quorepo.rpc.edge.context import EdgeContext, Slots
from quorepo.rpc.edge.core_client.client import Core, CoreClient
from quorepo.rpc.edge.fetch.fetch_cache import FetchCache
from quorepo.rpc.edge.fetch.fetch_files import FetchFiles
from quorepo.rpc.edge.fetch.small_replies import SmallReplies
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.reads import GROUP_DIRECTORY, GROUP_STORAGE, Reads
from quorepo.rpc.edge.request.uploads import remove_abandoned_uploads
from quorepo.rpc.edge.request.visits import user_served
from quorepo.rpc.edge.writes.repository_paths import Repositories
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import FatalError
from quorepo.storage.packs.pack_set import PackCache
from quorepo.storage.workers.worker_pool import WorkerPool


@contextlib.asynccontextmanager
async def open_edge(
    config: NodeConfig,
    core: Core | Path,
    file_users: FileUsers,
    *,
    on_fatal: Callable[[FatalError], None] | None = None,
    changes: Changes | None = None,
) -> AsyncIterator[EdgeContext]:
    """The parts of an edge, with its workers running.

    Args:
        core: the path of the core's socket, or something that is a core (in tests).
        on_fatal: told when this process must end; by default it ends at once.
        changes: where the core counts what changes in its states, if it does.
    """
    limits = config.limits
    groups = (GROUP_DIRECTORY, GROUP_STORAGE)
    layouts = {group: GroupLayout(config.node.data_dir, group) for group in groups}
    readers = {group: StateReader(layout) for group, layout in layouts.items()}
    pack_cache = PackCache(limits.open_packs_max)
    metrics = EdgeMetrics()
    workers = WorkerPool(
        config.workers.count,
        limits,
        config.workers.queue_max,
        metrics.worker_wait_seconds.observe,
        user_served,
    )
    fetch_files = FetchFiles(config.node.data_dir)
    fetch_files.clear()
    for layout in layouts.values():
        remove_abandoned_uploads(layout)
    client = CoreClient(core, config.proposals) if isinstance(core, Path) else None
    core = client or core
    assert not isinstance(core, Path)
    reads = Reads(core, readers, layouts, pack_cache, config.git.hidden_prefixes, changes)
    fetch_cache = FetchCache(fetch_files, limits.fetch_cache_bytes_max)
    metrics.cache_answers.set_function(lambda: fetch_cache.answers_held)
    metrics.cache_bytes.set_function(lambda: fetch_cache.bytes_held)
    metrics.workers_busy.set_function(lambda: workers.running)
    metrics.workers_queue.set_function(lambda: workers.queued)
    edge = EdgeContext(
        config=config,
        core=core,
        reads=reads,
        repositories=Repositories(core, reads, config.storage.undelete_retention_s),
        pack_cache=pack_cache,
        workers=workers,
        metrics=metrics,
        file_users=file_users,
        fetch_cache=fetch_cache,
        small_replies=SmallReplies(limits.fetch_replies_bytes_max),
        push_slots=Slots("pushes", config.workers.queue_max),
        fetch_slots=Slots("fetches", config.workers.queue_max),
        disk=DiskReserve(
            config.node.data_dir, config.storage.reserve_bytes, config.storage.reserve_inodes
        ),
    )
    metrics.packs_to_derive.set_function(lambda: edge.packs_to_derive)
    if on_fatal is not None:
        edge.on_fatal = on_fatal
    await workers.start()
    try:
        async with _guarding(edge):
            yield edge
    finally:
        await workers.close()
        await edge.picture.close()
        edge.callbacks.close()
        reads.close()
        for reader in readers.values():
            reader.close()
        if client is not None:
            await client.close()


@contextlib.asynccontextmanager
async def _guarding(edge: EdgeContext) -> AsyncIterator[None]:
    """An edge that no longer notices revocations, or keeps its audit trail, must not serve."""

    def ended(task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            error = task.exception()
            edge.on_fatal(error if isinstance(error, FatalError) else FatalError(f"{task}"))

    guard = edge.guard
    edge.metrics.users_file_unusable.set_function(lambda: bool(edge.users_file_problem))
    edge.metrics.learner_behind.set_function(lambda: (edge.old_reads.behind_ms or 0) / 1000)
    edge.metrics.access_age.set_function(lambda: guard.directory.age_ms / 1000)
    tasks = [asyncio.create_task(watch) for watch in (guard.watch(), guard.directory.watch())]
    tasks.append(asyncio.create_task(edge.trail.keep_writing()))
    for task in tasks:
        task.add_done_callback(ended)
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        guard.directory.close()
