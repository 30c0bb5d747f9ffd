"""The read path: resolves a path to a repository, and returns one consistent view of it.

By default a view has every write that was acknowledged before the read began, because the node
first waits for a read index (cluster/raft/read_index.py). A view belongs to one revision and never
changes, so requests share views through a cache, which also has the peeled values of tags.
"""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from typing import Literal

from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.lookups.paths import counter_at_rename
from quorepo.cluster.state.machine.schema.paths import is_temporary
from quorepo.cluster.state.reader import StateReader
from quorepo.cluster.state.rows import PackRow, PathRow, RepositoryRow, RepositorySnapshot
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.memory_caches import MemoryCaches
from quorepo.rpc.edge.reads.confirmations import READ_INDEX_TIMEOUT_S, lacks
from quorepo.rpc.edge.reads.forks import Forks
from quorepo.rpc.edge.reads.loads import Loads
from quorepo.rpc.edge.reads.ref_tables import PeeledCache, RefTables, StoredTable, to_peel
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.sources import Sources
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.reads.stored_results import StoredResults
from quorepo.rpc.edge.reads.used_files import UsedFiles
from quorepo.rpc.edge.reads.view_cache import ViewCache
from quorepo.rpc.edge.request.request_context import authorize_repository
from quorepo.rpc.edge.request.tasks import Tasks
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import (
    AbsentPack,
    InvalidArgument,
    NotFound,
    QuorepoError,
    RepositoryNotFound,
)
from quorepo.storage.git.builder.small_fetch import try_load_graphs
from quorepo.storage.moments import Moment, split_address
from quorepo.storage.names import AT, describe_invisible
from quorepo.storage.packs.open_packs import open_newest
from quorepo.storage.packs.pack_set import REMOVED_PACKS_S, PackCache
from quorepo.storage.packs.read_budget import (
    ThreadBudget,
    TooMuchWork,
    require_long_read,
    run_with_budget,
)
from quorepo.storage.processes.tasks import shielded

Consistency = Literal["linearizable", "local"]

_PEELED_MAX = 262_144  # entries, about 100 bytes each
_VIEW_COST_MAX = 1_000_000  # refs and packs of all cached views together
_SYNTHETIC_CACHE_BYTES_MAX = 8 * 1024 * 1024
# What the event loop reads to renew a view: mostly a fifth of a millisecond. Only after packs
# were replaced does it read all their rows.
_RENEWED_AT_ONCE_MAX = 500  # refs, and revisions
_PATCHED_AT_ONCE_MAX = 64  # changes of refs
_SHORT_REFS_MAX = 20_000  # reading more is a long read
_PACKS_AT_ONCE_MAX = 2000
_NEW_PACKS_AT_ONCE_MAX = 64  # that the event loop adds to an open set


class Reads:
    """Resolves a path to a consistent view of its repository, linearizable by default."""

    def __init__(
        self,
        loads: Loads,
        memory: MemoryCaches,
        states: States,
        tasks: Tasks,
        pack_cache: PackCache,
    ) -> None:
        self.loads = loads
        self.states = states
        self.results = StoredResults(states)
        self._tasks = tasks
        self._readers = states.readers
        self._nonblocking = states.nonblocking
        self.forks = Forks(memory, states.readers)
        self._pack_cache = pack_cache
        self._settings = states.member_settings
        self._peeled = PeeledCache(memory.limit(_PEELED_MAX))
        self._tables = {
            group: RefTables(reader, states.layout(group), pack_cache, self._peeled)
            for group, reader in states.readers.items()
        }
        self._views = ViewCache(memory.limit(_VIEW_COST_MAX), pack_cache)
        self.used_files = UsedFiles(self._views.take_used)
        self._finding: dict[str, asyncio.Task[RepositoryView | None]] = {}  # by path
        # A reader thread calls this with every new view.
        self.on_new_view: Callable[[RepositoryView], None] = lambda view: None
        # Set by the wiring, because `Past` needs the guard, and the guard needs this object.
        self.at_moment: Callable[[RepositoryView, Moment], Awaitable[RepositoryView]]
        self.sources: Sources  # likewise: mirrors write, and writes need this object

    @property
    def _hidden(self) -> tuple[bytes, ...]:
        return self._settings.hidden_prefixes

    def job(self) -> BackgroundJob:
        """Returns the background job that closes open pack files that were deleted, because their
        disk space is freed only then.
        """
        step = functools.partial(self.states.in_thread, self.close_removed_packs)
        return BackgroundJob("removed packs", step, REMOVED_PACKS_S)

    def close_removed_packs(self) -> None:
        """Closes the packs whose files were deleted or evicted. Blocks."""
        if removed := self._pack_cache.drop_deleted_packs():
            self._views.close_packs(removed)

    async def evict(
        self, group: int, repository_id: str, timeout_s: float
    ) -> core_pb2.CoreEvictResponse:
        """Evicts a repository's files from this node, and closes its packs. Workers close theirs
        within `REMOVED_PACKS_S`."""
        response = await self.loads.evict(group, repository_id, timeout_s)
        await self.states.in_thread(self.close_removed_packs)
        return response

    @contextlib.asynccontextmanager
    async def held(self, path: str) -> AsyncIterator[None]:
        """Loads the packs of the repository at a path, if any, from cold storage, and protects them
        from eviction during a `with` block.
        """
        view = await self.find(path) if self.loads.is_on else None
        async with self.loads.held(view.describe()) if view else contextlib.nullcontext():
            yield

    def are_open(self, view: RepositoryView, *, with_graph: bool) -> bool:
        """Returns whether a repository view's packs, and with `with_graph` its commit graph, are
        open, so that reading them does not block. If not, a thread opens them for the next request.

        Raises DamagedPack.
        """
        parts = (view.foreign.own, view.foreign.source) if view.foreign else (view,)
        if self.loads.is_on and not all(self.loads.is_pinned(part.describe()) for part in parts):
            return False
        if len(view.pack_rows) - view.held_packs <= _NEW_PACKS_AT_ONCE_MAX:
            sizes = [row.pack_bytes + row.index_bytes for row in view.pack_rows]
            open_packs = try_load_graphs if with_graph else open_newest
            try:
                # A thread's budget, because the loop's would not let it open anything.
                if run_with_budget(lambda: open_packs(view.packs, sizes), ThreadBudget()):
                    return True
            except TooMuchWork:
                return False  # a small pack has large commits, which are for the workers
            except AbsentPack as error:
                if not self.loads.is_on:
                    raise
                self.loads.evicted(error)  # the thread loads it
        if not view.is_being_opened:
            view.is_being_opened = True
            self._tasks.spawn(self._open_packs(view), "open packs")
        return False

    async def _open_packs(self, view: RepositoryView) -> None:
        # A reader of a damaged pack gets the error, and a worker reads what is too large.
        with contextlib.suppress(QuorepoError):
            await self.states.in_thread(lambda: try_load_graphs(view.packs))

    def stored_locally(self, view: RepositoryView, oids: Collection[bytes]) -> list[bytes]:
        """Returns those `oids` that the repository has on this disk; none if its packs are evicted.

        Blocks.
        """
        repository = view.describe()
        if not self.loads.is_on_disk(repository):
            return []
        packs = repository.open(self._pack_cache)
        return [oid for oid in oids if oid in packs]

    def lookup(self, path: str) -> RepositoryView | None:
        """Returns a view of the repository at a normalized path that has its metadata and packs,
        but not its refs; None if there is none. Blocks.

        A ref update needs only its row and objects; refs may be many and change with every call. It
        reads this node's state, so `confirm` first.
        """
        path_row = self._directory.path(path)
        reader = None if path_row is None else self._readers.get(path_row.group)
        if path_row is None or reader is None:
            return None
        # In this order: packs that were removed since leave a prune epoch that apply refuses.
        row = reader.repository(path_row.repository_id)
        if row is None or row.deleted:
            return None
        cached = self._views.get(row.repository_id)
        packs = reader.packs(row.repository_id, None if cached is None else cached.known_packs)
        return RepositoryView(
            path_row,
            RepositorySnapshot(row, [], packs, generation=0, applied_index=0),
            self.states.layout(path_row.group),
            self._pack_cache,
            self.loads,
            self._tables[path_row.group],
            self._hidden,
        )

    def snapshot(self, group: int, repository_id: str) -> RepositorySnapshot:
        """Reads a repository's row, refs and packs from this node's state.

        Blocks. Raises NotFound.
        """
        return self._readers[group].snapshot(repository_id)

    def synthetic_view(
        self, path: PathRow, snapshot: RepositorySnapshot, layout: GroupLayout
    ) -> RepositoryView:
        """Builds a view of a repository that is not in the state, such as the preview of a pending
        push, from the given refs and packs, without using the shared caches.
        """
        packs = PackCache(cache_bytes_max=_SYNTHETIC_CACHE_BYTES_MAX, needs_budget=True)
        peeled = PeeledCache(_PEELED_MAX)
        tables = RefTables(self._readers[path.group], layout, packs, peeled)
        view = RepositoryView(path, snapshot, layout, packs, self.loads, tables, self._hidden)
        view.is_synthetic = True
        return view

    async def open(self, path: str, *, consistency: Consistency = "linearizable") -> RepositoryView:
        """Returns a view of the repository at a normalized path, which may also name a past time or
        revision, as in `find`.

        Raises:
            NotFound: there is none.
            Unavailable: not linearizable now; see `States.confirm`.
        """
        view = await self.find(path, consistency=consistency)
        if view is None:
            raise RepositoryNotFound(path.partition(AT)[0])
        return view

    async def find(
        self, path: str, *, consistency: Consistency = "linearizable"
    ) -> RepositoryView | None:
        """Returns a view of the repository at a path; None if it does not exist or is deleted.

        If the path names a moment (`storage/moments.py`), it raises what `Past` raises.
        A rename can reach this node before the pushes that preceded it. Even a local read then
        waits for those, or raises Unavailable, because the path never had the older state.
        """
        if AT in path:
            path, moment = split_address(path)
            assert moment is not None
            present = await self.find(path, consistency=consistency)
            return present and await self.at_moment(present, moment)
        if consistency == "linearizable":
            await self.states.confirm()
        confirmations, caught_up = self.states.confirmations, ""
        while (view := await self._find_here(path)) and not view.fits_path:
            if (renamed_at := self._nonblocking.renamed_at(path, view.repository_id)) is None:
                renamed = functools.partial(counter_at_rename, repository_id=view.repository_id)
                renamed_at = await self.states.lookup(GROUP_DIRECTORY, renamed)
            # After catching up it fits in any case: a recovery may have lost those pushes.
            view.fits_path = view.row.counter >= renamed_at or view.repository_id == caught_up
            if view.fits_path:
                break
            position, caught_up = await confirmations.ask(READ_INDEX_TIMEOUT_S), view.repository_id
            await confirmations.catch_up(position, caught_up, READ_INDEX_TIMEOUT_S)
        return view

    async def _find_here(self, path: str) -> RepositoryView | None:
        if not self._settings.are_known:
            await self._settings.wait()
        view, under_way = self.cached(path), self._finding.get(path)
        if view is None and under_way is not None:
            # The shared read may have begun too early for this caller, but it is usually current.
            await asyncio.wait((under_way,))
            view = self.cached(path)
        if view is not None:
            return view
        finding = self._finding.get(path)  # one that began after this call
        if finding is None:
            finding = asyncio.create_task(
                self.states.in_thread(lambda: self._find(path)), name="find"
            )
            self._finding[path] = finding
            finding.add_done_callback(lambda task: self._found(path, task))
        view = await shielded(finding)
        if view is not None:
            authorize_repository(path, view.repository_id, view.row.counter)
        return view

    async def find_decided(self, path: str) -> RepositoryView | None:
        """Finds a repository in this node's state, but only if it is already fixed as SHA-1 or
        SHA-256.

        Returns None for an undecided repository, because this node may lag behind its first push.
        """
        view = await self.find(path, consistency="local")
        return None if view is None or view.row.is_undecided else view

    async def find_alone(
        self, path: str, timeout_s: float = READ_INDEX_TIMEOUT_S
    ) -> RepositoryView | None:
        """Finds a repository linearizably, without waiting for the changes of other repositories.

        So the caller may rely only on this view and on the directory.
        """
        if AT in path:
            path, moment = split_address(path)
            assert moment is not None
            present = await self.find_alone(path, timeout_s)
            return present and await self.at_moment(present, moment)
        confirmations, caught_up = self.states.confirmations, ""
        position = await confirmations.ask(timeout_s)
        while True:  # a rename may put another repository at the path during a wait
            view = await self.find(path, consistency="local")
            found = position.lag and (view or await self.path_row(path))
            if found is None or found.repository_id == caught_up:
                return view
            if caught_up:  # the old position lacks what that repository got during the wait
                position = await confirmations.ask(timeout_s)
            elif not lacks(position, found.repository_id):
                return view
            caught_up = found.repository_id
            await confirmations.catch_up(position, caught_up, timeout_s)

    async def open_alone(
        self, path: str, timeout_s: float = READ_INDEX_TIMEOUT_S
    ) -> RepositoryView:
        """Opens a repository linearizably, without waiting for the changes of other repositories.
        Raises RepositoryNotFound."""
        if (view := await self.find_alone(path, timeout_s)) is None:
            raise RepositoryNotFound(path.partition(AT)[0])
        return view

    def _found(self, path: str, finding: asyncio.Task[RepositoryView | None]) -> None:
        del self._finding[path]
        if not finding.cancelled():
            finding.exception()  # all who waited for it may have left

    def cached(self, path: str) -> RepositoryView | None:
        """Returns an up-to-date view of the repository at a path from the in-memory cache; None if
        that is not possible without blocking.

        After a small change it updates the view here: a thread would take three times as long.
        """
        found = self._nonblocking.lookup(path)
        view = None if found is None else self._views.get(found.row.repository_id)
        if found is None or view is None:
            return None
        authorize_repository(path, found.row.repository_id, found.row.counter)
        if view.is_current(path, found.row, self._hidden):
            view.close_packs_if_repaired()
            return view
        revisions = found.row.counter - view.row.counter
        if revisions > _RENEWED_AT_ONCE_MAX or len(view.pack_rows) > _PACKS_AT_ONCE_MAX:
            return None
        group, known = found.path.group, view.known_packs
        if view.stored is not None:
            changes = self._nonblocking.changes_since(group, known, _PATCHED_AT_ONCE_MAX)
            if changes is not None and not to_peel(changes):
                stored = view.stored.patched(changes, {})
                if not stored.is_due:
                    return self._made(found.path, (changes.repository, changes.packs, stored))
        if len(view.refs) > _RENEWED_AT_ONCE_MAX:
            return None
        snapshot = self._nonblocking.snapshot(group, known, _RENEWED_AT_ONCE_MAX)
        return None if snapshot is None else self._made(found.path, snapshot)

    def changed(
        self, group: int, repository_id: str, counter: int, request_id: bytes, limit: int
    ) -> dict[bytes, bytes | None] | None:
        """Returns the old values, by name, of up to `limit` refs that the request with this id
        changed at the revision `counter`.

        It returns None if it would have to wait for them.
        """
        return self._nonblocking.changed(group, repository_id, counter, request_id, limit)

    def lost_races(self, view: RepositoryView, ref: bytes, age_ms: int, limit: int) -> list[bytes]:
        """Returns the ids of recent requests, through any node, that failed to update `ref` because
        their expected old value was out of date.

        Searches the repository's last `limit` requests within `age_ms`. Empty if that needs
        waiting.
        """
        return self._nonblocking.lost_races(view.group, view.repository_id, ref, age_ms, limit)

    async def path_row(self, path: str) -> PathRow | None:
        """Returns the directory's row for a path, whether or not its repository exists yet."""
        row = await self.states.in_thread(lambda: self._directory.path(path))
        if row is not None:
            authorize_repository(path, row.repository_id)
        return row

    async def creator(self, repository_id: str) -> str:
        """Returns the actor that created a repository; empty if this node does not know it."""

        def read() -> str:
            for row in self._directory.paths_of(repository_id):
                return self._readers[row.group].creator(repository_id)
            return ""

        return await self.states.in_thread(read)

    def check_new_path(self, path: str) -> None:
        """Raises InvalidArgument if a normalized path would create a repository or folder whose
        name has invisible characters.

        Such a name prints like another, but that name's URL, grants and rules miss it. Existing
        repositories and folders stay valid, and so do the names that a restore brings back.
        """
        prefix = ""
        for component in path.split("/"):
            prefix += f"{component}/"
            if not (problem := describe_invisible(component)) or is_temporary(path):
                continue
            if not (self._directory.paths(limit=1, prefix=prefix) or self.lookup(path)):
                raise InvalidArgument(
                    f"repository path {path!r} has {problem}", next_step="type the path without it"
                )

    async def case_variants(self, path: str) -> list[str]:
        """Returns the paths of other repositories that differ from this one in case alone, as far
        as this node knows.
        """

        def read() -> list[str]:
            return [other for other in self._directory.paths_alike(path) if self.lookup(other)]

        return await self.states.in_thread(read)

    @property
    def _directory(self) -> StateReader:
        return self._readers[GROUP_DIRECTORY]

    def _find(self, path: str) -> RepositoryView | None:
        row = self._directory.path(path)
        return None if row is None else self._view(row)

    def _view(self, path_row: PathRow) -> RepositoryView | None:
        reader = self._readers.get(path_row.group)
        if reader is None:
            return None
        row = reader.repository(path_row.repository_id)
        if row is None or row.deleted:
            return None
        cached = self._views.get(row.repository_id)
        if cached is not None and cached.is_current(path_row.path, row, self._hidden):
            cached.close_packs_if_repaired()
            return cached
        tables = self._tables[path_row.group]
        known, packs = (None, None) if cached is None else (cached.stored, cached.known_packs)
        found: RepositorySnapshot | tuple[RepositoryRow, list[PackRow], StoredTable] | None
        found = tables.updated_table(row.repository_id, known, packs)
        if found is None:
            found = reader.snapshot_within(row.repository_id, _SHORT_REFS_MAX, packs)
        if found is None:
            require_long_read()
            try:
                found = reader.snapshot(row.repository_id, packs)
            except NotFound:
                return None  # deleted since the row was read
            # A table takes a third of the memory, and other requests may come before its first use.
            found = tables.built(found) or found
        return self._made(path_row, found)

    def _made(
        self,
        path_row: PathRow,
        found: RepositorySnapshot | tuple[RepositoryRow, list[PackRow], StoredTable],
    ) -> RepositoryView:
        view = RepositoryView(
            path_row,
            found,
            self.states.layout(path_row.group),
            self._pack_cache,
            self.loads,
            self._tables[path_row.group],
            self._hidden,
            self._views.get(path_row.repository_id),
            self._views.opened,
        )
        self._views.put(view)
        self.on_new_view(view)
        return view
