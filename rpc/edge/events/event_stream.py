"""Reads the events after a cursor, a page at a time."""

import asyncio
import contextlib
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from functools import partial
from sqlite3 import Connection
from typing import NamedTuple

from google.protobuf.timestamp_pb2 import Timestamp

from quorepo.cluster.groups import GROUP_DIRECTORY, GROUP_STORAGE
from quorepo.cluster.state.lookups.by_key import applied_index_in
from quorepo.cluster.state.lookups.history import ref_change_page, transaction_page
from quorepo.cluster.state.lookups.paths import PathChange, renames_after, renames_cut
from quorepo.cluster.state.lookups.timelines import timeline_of_entry, timeline_starts
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.machine.schema.recovery import group_cut
from quorepo.cluster.state.rows import TransactionRow
from quorepo.rpc.config.git_settings import is_hidden
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.access.visible_repositories import VisibleRepositories
from quorepo.rpc.edge.events.event_cursors import (
    WHOLE,
    Cursor,
    LogPosition,
    check_kept,
    later,
    positions_of,
    start_of,
)
from quorepo.rpc.edge.events.event_history import PAGE, creates, imported_refs, in_order
from quorepo.rpc.edge.events.event_paths import EventPaths, Paths, current_location, topics_of
from quorepo.rpc.edge.events.shared_reads import SharedReads
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.request.rights import Identity
from quorepo.storage.errors import RepositoryNotFound
from quorepo.storage.names import normalize_path
from quorepo.v1 import event_pb2

_RefChange = tuple[int, bytes, bytes | None, bytes | None]  # position, name, old, new

_CHANGES_PER_MESSAGE = 1000
_FEW_ROWS = 8
_KINDS = {
    "create": event_pb2.Event.KIND_REPOSITORY_CREATED,
    "update": event_pb2.Event.KIND_REFS_CHANGED,
    "delete": event_pb2.Event.KIND_REPOSITORY_DELETED,
    "undelete": event_pb2.Event.KIND_REPOSITORY_UNDELETED,
    "fork": event_pb2.Event.KIND_REPOSITORY_FORKED,
    "head": event_pb2.Event.KIND_HEAD_CHANGED,
    "settings": event_pb2.Event.KIND_REPOSITORY_UPDATED,
    "replace": event_pb2.Event.KIND_PACKS_CHANGED,
    "prune": event_pb2.Event.KIND_PACKS_CHANGED,
}
_WITH_DETAILS = (event_pb2.Event.KIND_REPOSITORY_FORKED, event_pb2.Event.KIND_HEAD_CHANGED)


class Position(NamedTuple):
    """How far an event stream has read: its cursor, the directory group's log index, and the log
    time.
    """

    cursor: Cursor
    directory_index: int
    time_ms: int

    @property
    def entries(self) -> int:
        """The number of Raft log entries that an event stream has read, summed over the storage and
        directory groups.
        """
        return self.cursor.transactions.done + self.directory_index


class SharedWatchResources(NamedTuple):
    """The shared cache, concurrency limit and pacing that let thousands of watchers run at once."""

    reads: SharedReads
    turns: asyncio.Semaphore  # held during each read in a thread
    pace: Callable[[], Awaitable[None]]  # awaited before each event


class _Page(NamedTuple):
    """The changes after a cursor, whoever may see them, and how far the states were read."""

    changes: list[TransactionRow | PathChange]
    reached: int  # the log index up to which `changes` has all transactions
    time_ms: int
    directory_index: int


class EventStream:
    """Reads the repository events for one watcher, page by page, and advances its cursor."""

    def __init__(
        self,
        event_paths: EventPaths,
        reads: Reads,
        visible_refs: VisibleRefs,
        visible_repositories: VisibleRepositories,
        request: event_pb2.WatchRequest,
        only: str,
        who: Callable[[], Identity],
        crowd: SharedWatchResources | None = None,
    ) -> None:
        """`only` is the id of the watched repository; empty for all."""
        self._shared_reads = crowd.reads if crowd else None
        self._turns = crowd.turns if crowd else contextlib.nullcontext()
        self.pace = crowd.pace if crowd else partial(asyncio.sleep, 0)
        self._event_paths = event_paths
        self._reads = reads
        self._visible_refs = visible_refs
        self._visible_repositories = visible_repositories
        self._storage = reads.states.reader(GROUP_STORAGE)
        self._directory = reads.states.reader(GROUP_DIRECTORY)
        self._request, self._only, self._who = request, only, who
        self._timelines: dict[int, dict[int, int]] = {}  # `timeline_starts`, by group
        self._time_ms = 0
        self.cursor = Cursor(LogPosition())
        self.directory_index = 0  # the directory's last entry that was looked at
        self.has_more = False

    async def begin(self) -> None:
        """Sets the stream's cursor to the starting point that its Watch request asks for. Raises as
        `start_of`.
        """

        def start(storage: Connection, directory: Connection) -> Position:
            states = {GROUP_DIRECTORY: directory, GROUP_STORAGE: storage}
            self._timelines = {group: timeline_starts(state) for group, state in states.items()}
            cursor = start_of(self._request, storage, directory)
            return Position(cursor, applied_index_in(directory), load_position(storage).log_time_ms)

        self.cursor, self.directory_index, self._time_ms = await self.read(start)

    @property
    def position(self) -> Position:
        """How far this stream has read in the two Raft logs."""
        return Position(self.cursor, self.directory_index, self._time_ms)

    def skip_to(self, position: Position) -> None:
        """Advances the stream's cursor to `position` without reading events. No event of this
        stream may lie in between.
        """
        if position.cursor.transactions >= self.cursor.transactions:
            self._time_ms = position.time_ms
        self.cursor = later(self.cursor, position.cursor)
        self.directory_index = max(self.directory_index, position.directory_index)

    def topics(self) -> set[str]:
        """Returns the keys (*topics*) that this event stream subscribes to, such as repository ids,
        paths or group names; each of its events has one of them.
        """
        return {self._only} if self._only else self._event_paths.topics(self._who())

    def progress(self) -> event_pb2.WatchResponse:
        """Returns a progress message, which has the stream's cursor but no event."""
        progress = event_pb2.WatchResponse.Progress(
            time=_timestamp(self._time_ms), repository_id=self._only
        )
        return event_pb2.WatchResponse(cursor=self.cursor.packed(), progress=progress)

    async def next_page(self) -> AsyncIterator[event_pb2.WatchResponse]:
        """Yields the next page of events, and advances the stream's cursor past them. Raises
        CursorOutOfRange, Unavailable.
        """
        mark = self.cursor.transactions
        key = "page", self._only, self.cursor
        page = await self._shared(key, self._read_page, lambda page: len(page.changes))
        self._note_read(page)
        for change in page.changes:
            group, end = GROUP_DIRECTORY, WHOLE
            if isinstance(change, TransactionRow):
                group, end = GROUP_STORAGE, positions_of(change).stop
                if (change.log_index, end) <= (mark.log_index, mark.position):
                    continue  # the watch resumed inside this shared entry
            if self._only in ("", change.repository_id):
                await self.pace()  # neither a replay nor a crowd may hold the event loop
                async for response in self._responses_for(change):
                    yield response
            self._advance(group, change.log_index, end)
        self._advance(GROUP_STORAGE, max(mark.log_index, page.reached))

    async def skim(self, with_paths: Callable[[], bool], *, with_readers: bool) -> set[str]:
        """Skips the next page of events, and returns only what changed, so that the right watchers
        can be woken: repository ids and, if `with_paths()`, paths and folders.
        """
        page = await self._read_page(with_paths)
        self._note_read(page)
        topics = {change.repository_id for change in page.changes}
        if topics and with_paths():
            topics = await self.read(partial(topics_of, topics, with_readers=with_readers))
        if renames := [change for change in page.changes if isinstance(change, PathChange)]:
            self._advance(GROUP_DIRECTORY, renames[-1].log_index)
        self._advance(GROUP_STORAGE, max(self.cursor.transactions.log_index, page.reached))
        return topics

    async def _read_page(self, needs_paths: Callable[[], bool] = lambda: True) -> _Page:
        done = self.cursor.transactions.done
        (rows, reached, time_ms), cut_index = await self._history_rows(
            lambda storage, limit: transaction_page(storage, done, limit, self._only),
            PAGE,
            lambda found: len(found[0]),
        )
        check_kept(done, cut_index)

        if rows and needs_paths():
            await self._reads.states.confirm()  # renames, paths and grants must be as new
        found = self._reads.states.lookup_nowait(GROUP_DIRECTORY, self._renames)
        if found is None:
            found = await self._in_thread(lambda: self._directory.read(self._renames))
        assert found is not None
        renames, directory_index = found
        changes, reached = in_order(rows, reached, renames, self.cursor.transactions)
        return _Page(changes, reached, time_ms, directory_index)

    def _note_read(self, page: _Page) -> None:
        self._time_ms = page.time_ms
        self.directory_index = page.directory_index
        self.has_more = len(page.changes) >= PAGE

    def _shared[T](
        self,
        key: Hashable,
        read: Callable[[], Awaitable[T]],
        rows_of: Callable[[T], int] = lambda _: 1,
    ) -> Awaitable[T]:
        """Runs a read once for all watchers. `key` must have all that its result depends on."""
        return self._shared_reads.get(key, read, rows_of) if self._shared_reads else read()

    async def _in_thread[T](self, function: Callable[[], T]) -> T:
        async with self._turns:
            return await self._reads.states.in_thread(function)

    async def _history_rows[T](
        self, query: Callable[[Connection, int], T], limit: int, count_of: Callable[[T], int]
    ) -> tuple[T, int]:
        """Returns `query(storage, limit)`, and the log index up to which history was deleted.

        Deletion can always overtake a slow watcher. Most results have a row or two, which cost
        less than a switch of threads. So it first asks for a few rows on the event loop.
        """

        def read(limit: int, storage: Connection) -> tuple[T, int]:
            return query(storage, limit), group_cut(storage)[0]

        few = min(limit, _FEW_ROWS)
        found = self._reads.states.nonblocking.ask_in_transaction(GROUP_STORAGE, partial(read, few))
        if found is not None and count_of(found[0]) < few:
            return found
        return await self._in_thread(partial(self._storage.read, partial(read, limit)))

    def _renames(self, directory: Connection) -> tuple[list[PathChange], int]:
        done = self.cursor.renames.done
        page = renames_after(directory, done, PAGE, self._only), applied_index_in(directory)
        check_kept(done, renames_cut(directory))
        return page

    async def read[T](self, function: Callable[[Connection, Connection], T]) -> T:
        """Calls `function` with connections to the storage and directory databases in a reader
        thread, and returns its result.
        """
        return await self._in_thread(
            lambda: self._storage.read(lambda s: self._directory.read(partial(function, s)))
        )

    async def _look_up[T](self, function: Callable[[Connection, Connection], T]) -> T:
        """Like `read`, for a few rows by key: a thread would cost more than the lookup."""
        ask = self._reads.states.lookup_nowait
        found = ask(GROUP_STORAGE, lambda s: ask(GROUP_DIRECTORY, partial(function, s)))
        return await self.read(function) if found is None else found

    def _advance(self, group: int, index: int, position: int = WHOLE) -> None:
        mark = LogPosition(index, position, timeline_of_entry(self._timelines[group], index))
        if group == GROUP_STORAGE:
            self.cursor = Cursor(mark, self.cursor.renames)
        else:
            self.cursor = Cursor(self.cursor.transactions, mark)

    def _message(self, event: event_pb2.Event, position: int = WHOLE) -> event_pb2.WatchResponse:
        self._advance(event.group, event.index, position)
        return event_pb2.WatchResponse(cursor=self.cursor.packed(), event=event)

    async def _responses_for(
        self, change: TransactionRow | PathChange
    ) -> AsyncIterator[event_pb2.WatchResponse]:
        look_up = partial(self._look_up, partial(current_location, change))
        now = await self._shared(("location", change), look_up)
        if isinstance(change, TransactionRow) and change.counter < now.shown_from:
            return
        paths = self._event_paths.shown(self._who(), change, now)
        if paths is None:
            if self._only:
                raise RepositoryNotFound(normalize_path(self._request.repository))
            return
        if isinstance(change, TransactionRow):
            responses = self._transaction(change, paths)
        elif now.is_filled_here:
            responses = self._filling(change, paths)
        else:
            yield self._message(self._rename(change, paths))
            return
        async for response in responses:
            yield response

    def _rename(self, change: PathChange, paths: Paths) -> event_pb2.Event:
        event = _event(event_pb2.Event.KIND_REPOSITORY_RENAMED, GROUP_DIRECTORY, change, paths)
        starts = self._timelines[GROUP_STORAGE]
        event.revision.incarnation = timeline_of_entry(starts, change.after_index)
        event.revision.counter = max(change.tombstone - 1, 0)
        return event

    async def _filling(
        self, change: PathChange, paths: Paths
    ) -> AsyncIterator[event_pb2.WatchResponse]:
        """Yields a finished import's or restore's events, as if a push had made the repository."""
        read = partial(self.read, lambda storage, _: imported_refs(change, storage))
        refs, request_id = await self._shared(("filling", change), read, lambda got: len(got[0]))

        async def page(start: int) -> list[_RefChange]:
            part = refs[start : start + _CHANGES_PER_MESSAGE + 1]
            return [(at, name, None, oid) for at, (name, oid) in enumerate(part, start)]

        event = self._rename(change._replace(request_id=request_id), paths)
        event.kind, mark = event_pb2.Event.KIND_REFS_CHANGED, self.cursor.renames
        if mark.log_index != change.log_index:
            yield self._message(_creation(event), 0)
        if refs:
            async for response in self._parts(event, mark, range(WHOLE), page):
                yield response

    async def _transaction(
        self, row: TransactionRow, paths: Paths
    ) -> AsyncIterator[event_pb2.WatchResponse]:
        mark = self.cursor.transactions

        def page(start: int) -> Awaitable[list[_RefChange]]:
            read = partial(self._ref_changes, row, start)
            return self._shared(("ref changes", row, start), read, len)

        event = _event(_KINDS[row.kind], GROUP_STORAGE, row, paths)
        event.revision.incarnation, event.revision.counter = row.incarnation, row.counter
        if event.kind in _WITH_DETAILS:
            await self._add_details(event)
        is_first = row.counter == 1 and mark.log_index != row.log_index
        if is_first and await self._creates(row):
            yield self._message(_creation(event), 0)
        async for response in self._parts(event, mark, positions_of(row), page):
            yield response

    async def _ref_changes(self, row: TransactionRow, start: int) -> list[_RefChange]:
        """Reads the ref changes of one message from position `start`, and the next one if any."""

        def query(storage: Connection, limit: int) -> list[_RefChange]:
            return ref_change_page(storage, row.repository_id, row.counter, start - 1, limit)

        changes, cut_index = await self._history_rows(query, _CHANGES_PER_MESSAGE + 1, len)
        if not changes:  # they may have been deleted since the row was read
            check_kept(row.log_index - 1, cut_index)
        return changes

    async def _creates(self, row: TransactionRow) -> bool:
        read = partial(self.read, lambda storage, _: creates(row, storage))
        return await self._shared(("creates", row), read)

    async def _parts(
        self,
        whole: event_pb2.Event,
        mark: LogPosition,
        positions: range,
        page: Callable[[int], Awaitable[list[_RefChange]]],
    ) -> AsyncIterator[event_pb2.WatchResponse]:
        """The messages of an event, without the ref changes that were handled before `mark`."""
        handled = mark.position - positions.start if mark.log_index == whole.index else 0
        prefix, hidden, more = (
            self._request.ref_prefix,
            self._visible_refs.hidden_from(self._who()),
            True,
        )
        while more:
            changes = await page(handled)
            more = len(changes) > _CHANGES_PER_MESSAGE
            event = event_pb2.Event(continued=more)
            event.MergeFrom(whole)
            for position, name, old, new in changes[:_CHANGES_PER_MESSAGE]:
                handled = position + 1
                if name.startswith(prefix) and not is_hidden(name, hidden):
                    event.ref_changes.add(
                        name=name, old_oid=(old or b"").hex(), new_oid=(new or b"").hex()
                    )
            if event.ref_changes or not changes:
                yield self._message(event, positions.start + handled if more else positions.stop)
            if more:
                await self.pace()

    async def _add_details(self, event: event_pb2.Event) -> None:
        """Adds a fork's source or HEAD's branch to an event, from the repository as it is now."""
        read = partial(self._in_thread, partial(self._storage.repository, event.repository_id))
        row = await self._shared(("repository", event.repository_id), read)
        if row is None:
            return
        hidden = self._visible_refs.hidden_from(self._who())
        if event.kind == event_pb2.Event.KIND_REPOSITORY_FORKED:
            if row.forked_from and self._visible_repositories.may_read(
                self._who(), row.forked_from
            ):
                event.source_repository_id = row.forked_from
        elif row.detached_head is None and not is_hidden(row.head, hidden):
            event.head = row.head


def _event(
    kind: event_pb2.Event.Kind.ValueType,
    group: int,
    change: TransactionRow | PathChange,
    paths: Paths,
) -> event_pb2.Event:
    return event_pb2.Event(
        kind=kind,
        group=group,
        index=change.log_index,
        time=_timestamp(change.time_ms),
        actor=change.actor,
        actor_label=change.actor_label,
        request_id=str(uuid.UUID(bytes=change.request_id)),
        repository_id=change.repository_id,
        **paths._asdict(),
    )


def _creation(first_refs: event_pb2.Event) -> event_pb2.Event:
    """The event that goes before the first refs of a repository that was never seen empty."""
    event = event_pb2.Event()
    event.CopyFrom(first_refs)
    event.kind, event.revision.counter = event_pb2.Event.KIND_REPOSITORY_CREATED, 0
    return event


def _timestamp(time_ms: int) -> Timestamp:
    return Timestamp(seconds=time_ms // 1000, nanos=time_ms % 1000 * 1_000_000)
