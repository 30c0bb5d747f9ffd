"""Reads users and permissions from this node's directory, and tracks how fresh they are.

Lookups run on the event loop and are remembered until the directory changes.
"""

import asyncio
import contextlib
import logging
import sys
import time
from collections.abc import Callable, Hashable, Sequence
from sqlite3 import Connection
from typing import Any

from cachetools import LRUCache

from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.levels import FINISH_UPGRADE
from quorepo.cluster.state.lookups.access_changes import AccessChange, changes_after
from quorepo.cluster.state.lookups.by_key import path_in
from quorepo.cluster.state.lookups.members import checked_level
from quorepo.cluster.state.lookups.paths import renamed_from
from quorepo.cluster.state.machine.lookups.access import paths_of
from quorepo.cluster.state.machine.rewind_records import CLOCKS_AGREE_MS, rewinds
from quorepo.cluster.state.machine.schema.recovery import current_timeline, uses_access
from quorepo.cluster.state.nonblocking_reader import NonblockingReader, StateVersion
from quorepo.cluster.state.reader import StateReader
from quorepo.internal.v1.log_pb2 import Rewind
from quorepo.rpc.config.sections import AuthSection, NodeSection
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.core_client.rejections import MembersTooOld
from quorepo.rpc.edge.memory_caches import MemoryCaches
from quorepo.rpc.edge.reads.confirmations import FRESH_S, OVERLAP_AFTER_S
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.reads.timestamp_file import TimestampFile
from quorepo.rpc.edge.request.origin import Clock
from quorepo.rpc.edge.request.rights import Resource
from quorepo.rpc.edge.shared_rounds import Rounds
from quorepo.storage.errors import DamagedState, Unavailable
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)


_PATIENCE_S = 3.0  # longer than an election
_NOTE_INTERVAL_S = 5.0
_RETRY_INTERVAL_S = 0.2
_BUSY_TIMEOUT_S = 0.2  # readers wait only while SQLite recovers its log after a crash
_REMEMBERED_BYTES_MAX = 64 * 1024 * 1024
_ANSWER_BYTES = 400  # about, without the arguments
_CHECKPOINTS_MAX = 10_000


class Directory:
    """A cached reader of this node's replica of users, permissions and repository paths.

    Lives in the edge's event loop. Lookups raise Unavailable when this node has no state.
    """

    def __init__(
        self,
        core: Core,
        memory: MemoryCaches,
        states: States,
        clock: Clock,
        auth: AuthSection,
        node: NodeSection,
    ) -> None:
        self._core = core
        self._memory = memory
        self._states = states
        self._clock = clock
        self._auth = auth
        layout = states.layout(GROUP_DIRECTORY)
        self._nonblocking = NonblockingReader(layout, states.changes)
        self._reader = StateReader(layout, states.changes, busy_timeout_s=_BUSY_TIMEOUT_S)
        self._changes = states.changes
        self._number: int | None = None
        self._watched_number: int | None = None  # of `_changes`, when `_watch` last read the state
        self._version: StateVersion | None = None
        self._remembered: dict[Hashable, Any] = {}
        self._remembered_bytes = 0
        # Results of long searches of the history, with their log indexes. They outlast its changes.
        self.checkpoints: LRUCache[Hashable, tuple[int, int]] = LRUCache(_CHECKPOINTS_MAX)
        self._was_in_use = False
        self._rounds: Rounds[None, None] = Rounds(self._ask_core, overlap_after_s=OVERLAP_AFTER_S)
        self._noted = TimestampFile(node.data_dir / "directory-seen")
        self._noted_at = self._fresh_until = 0.0
        self._seen_ms = 0  # this node has every change from before this time
        self._log_time_ms = 0
        self._timed_number: int | None = None  # of `_changes`, when log time was last read
        self._was_stale = False
        self.is_cut_off = False  # no majority answered the last request
        self.polls_for_use = True  # else only requests find out that `is_in_use`

    def close(self) -> None:
        """Closes the SQLite database of the directory group."""
        self._nonblocking.close()
        self._reader.close()

    def remembered[*Arguments, T](
        self, function: Callable[[*Arguments], T], *arguments: *Arguments
    ) -> T:
        """Calls a function, and caches its result until the directory changes."""
        if self._changes is None or self._changes.number != self._number:
            self._check_for_changes()
        remembered, key = self._remembered, (function, arguments)
        try:
            found: T = remembered[key]
        except KeyError:
            if self._remembered_bytes >= self._memory.limit(_REMEMBERED_BYTES_MAX):
                remembered.clear()
                self._remembered_bytes = 0
            self._remembered_bytes += _ANSWER_BYTES + _text_bytes(arguments)
            # If the directory changes meanwhile, this goes into a table that is already discarded.
            found = remembered[key] = function(*arguments)
        return found

    def rows[*Arguments, T](
        self, lookup: Callable[[Connection, *Arguments], list[T]], *arguments: *Arguments
    ) -> list[T]:
        """Runs a lookup of a few rows by key, and caches the result until the directory changes."""
        return self.remembered(self._rows, lookup, arguments)

    def read_together[T](self, lookup: Callable[[Connection], list[T]]) -> list[T]:
        """Runs short lookups in one transaction, without caching them."""
        rows = None if self._version is None else self._nonblocking.read_together(lookup)
        return self._reader.read(lookup) if rows is None else rows

    async def many_rows[*Arguments, T](
        self, lookup: Callable[[Connection, *Arguments], list[T]], *arguments: *Arguments
    ) -> list[T]:
        """Runs a lookup of many rows in a thread, without caching them."""

        def read(connection: Connection) -> list[T]:
            return lookup(connection, *arguments) if uses_access(connection) else []

        return await self._states.in_thread(lambda: self._reader.read(read))

    def changes_after(self, index: int) -> tuple[int, list[AccessChange] | None]:
        """Returns the changes to users and permissions that were applied after a log index, in the
        form of `access_changes.changes_after`.

        Later lookups see those changes.
        """
        return self.remembered(self._changes_after, index)

    def resource(self, path: str) -> Resource:
        """Returns the repository or folder at a normalized path as a target of permission checks,
        with the repository's id if it has one.
        """
        return self.remembered(self._resource, path)

    def paths_of(self, repository_id: str) -> list[str]:
        """Returns the current paths of the repository with this id, even in a cluster without
        access settings.
        """
        return self.remembered(self._paths_of, repository_id)

    def renamed_from(self, path: str) -> Resource | None:
        """Returns the present location of the repository that was renamed from a normalized
        path that is still free. A deleted one has no path.
        """
        return self.remembered(self._renamed_from, path)

    @property
    def is_in_use(self) -> bool:
        """Whether the cluster has stored any access settings, such as users or grants.

        False also if this node never had state.
        """
        try:
            self._was_in_use = self.remembered(self._uses_access)
        except DamagedState:
            return True  # so the caller looks up the rules, and fails
        except Unavailable:  # a busy file must not switch the rules off
            return self._was_in_use
        return self._was_in_use

    @property
    def level(self) -> int:
        """The cluster's feature level, which all members' releases understand."""
        return self.remembered(self._level)

    async def require_level(self, level: int, refusal: str) -> None:
        """Raises MembersTooOld with this message unless the cluster has reached the level."""
        if self.level < level:
            await self.confirm()  # it may have risen a moment ago
        if self.level < level:
            raise MembersTooOld(refusal, next_step=FINISH_UPGRADE, needs_level=str(level))

    @property
    def timeline(self) -> int:
        """The number of the cluster's timeline, which each restore and recovery increases."""
        return self.remembered(self._timeline)

    @property
    def rewinds(self) -> list[Rewind]:
        """The times when an admin set log time back, oldest first."""
        return self.remembered(self._read, rewinds)

    def session_key(self, secret: bytes) -> bytes:
        """Derives the key that protects session cookies and signed URLs from the cluster's secret.

        It changes when log time is set back, because those issued by a wrong clock would last too
        long.
        """
        return b"%s %d" % (secret, self.rewinds[-1].to_ms) if self.rewinds else secret

    def now_ms(self) -> int:
        """Returns the time (Unix ms) for expiry checks: the later of this node's clock and log
        time, so that a slow clock cannot keep an expired token valid.
        """
        clock_ms = self._clock.now_ms()
        if self._log_time_ms > clock_ms + CLOCKS_AGREE_MS and not self.is_cut_off:
            self._check_for_rewind()
        return max(clock_ms, self._log_time_ms)

    @property
    def age_ms(self) -> int:
        """The milliseconds since this node last reached a majority; 0 while it can reach one.

        If the clock was set back since, the age is unknown, and the distance counts.
        """
        return max(1, abs(self._clock.now_ms() - self._seen_ms)) if self.is_cut_off else 0

    @property
    def is_stale(self) -> bool:
        """Whether this node has had no majority for over `auth.stale_max_s`, so it may miss
        revocations.
        """
        return self.is_cut_off and self.age_ms > self._auth.stale_max_s * 1000

    @property
    def is_due(self) -> bool:
        """Whether this node's last read index is so old that it must get a new one (`confirm`)
        before it checks permissions.
        """
        return time.monotonic() > max(self._fresh_until, self._states.confirmations.fresh_until)

    async def confirm(self) -> None:
        """Waits until this node's directory has every acknowledged change, or until the node finds
        that it cannot reach a majority.
        """
        if not self.is_cut_off:  # else `watch` asks, and requests need not wait
            await self._ask()

    def job(self) -> BackgroundJob:
        """Returns the background job that records when this node last reached a majority, and
        detects when it can reach one again.
        """
        return BackgroundJob("age of the directory", self._watch, _RETRY_INTERVAL_S, is_vital=True)

    async def _watch(self) -> None:
        self._states.confirmations.prefetch()
        if self._was_in_use and not self.is_due:  # requests do not call `confirm` now
            await self._read_log_time()
        if self.is_cut_off:
            await self._ask()
            self._log_staleness()
        elif (
            time.monotonic() > self._noted_at + _NOTE_INTERVAL_S and await self._is_in_use_by_now()
        ):
            self._noted_at = time.monotonic()
            await self._ask()
            await self._noted.write(self._seen_ms)

    async def _is_in_use_by_now(self) -> bool:
        """Returns whether the directory has access settings, or had them at an earlier check.

        Reads in a thread, so that the event loop answers health checks even if the disk hangs.
        """
        number = None if self._changes is None else self._changes.number
        has_changed = number is None or number != self._watched_number
        if self.polls_for_use and has_changed and not self._was_in_use:
            with contextlib.suppress(Unavailable):  # no state yet
                found = await asyncio.to_thread(self._reader.read, uses_access)
                self._was_in_use |= found
                self._watched_number = number
        return self._was_in_use

    def _log_staleness(self) -> None:
        if self.is_stale and not self._was_stale:
            log.error(
                "no majority for longer than auth.stale_max_s: only users of auth.tokens_file are "
                "let in",
                extra=fields(age_s=self.age_ms // 1000),
            )
        elif self._was_stale and not self.is_stale:
            log.info("a majority is there again: all users are let in")
        self._was_stale = self.is_stale

    async def _ask(self) -> None:
        try:
            await self._rounds.ask(None, _PATIENCE_S)
        except Unavailable, TimeoutError:
            if not self._seen_ms:  # this process has never reached a majority
                self._seen_ms = await self._states.in_thread(self._seen_before)
                self._log_time_ms = max(self._log_time_ms, self._seen_ms)
            self.is_cut_off = True

    async def _ask_core(self, waiting: Sequence[None], timeout_s: float) -> Sequence[None]:
        asked_at, asked_ms = time.monotonic(), self._clock.now_ms()
        await self._core.read_index([GROUP_DIRECTORY], timeout_s)
        await self._read_log_time()
        self._fresh_until = max(self._fresh_until, asked_at + FRESH_S)
        self._seen_ms, self.is_cut_off = asked_ms, False
        return waiting

    async def _read_log_time(self) -> None:
        number = self._states.change_number
        if number is None or number != self._timed_number:
            log_time_ms = await asyncio.to_thread(self._states.newest_log_time_ms)
            self._log_time_ms, self._timed_number = log_time_ms, number

    def _check_for_rewind(self) -> None:
        """Reads log time again if the state has changed, because an admin may have set it back.

        Until the next poll, valid tokens would count as expired, and new ones would last too long.
        """
        number = self._states.change_number
        if number is None or number != self._timed_number:
            with contextlib.suppress(Unavailable):  # without a state, the last known time holds
                self._log_time_ms, self._timed_number = self._states.newest_log_time_ms(), number

    def _seen_before(self) -> int:
        try:
            return max(self._noted.read(), self._reader.log_time_ms())
        except Unavailable:  # no state, so nothing to go by
            return 0

    def _check_for_changes(self) -> None:
        number = None if self._changes is None else self._changes.number
        version = self._nonblocking.version()
        if version is None or version != self._version:
            self._remembered, self._remembered_bytes = {}, 0
        self._version, self._number = version, None if version is None else number

    def _changes_after(self, index: int) -> tuple[int, list[AccessChange] | None]:
        [found] = self._read(lambda connection: [changes_after(connection, index)])
        self._check_for_changes()  # the core counts a change only after it has become visible
        return found

    def _uses_access(self) -> bool:
        return self._read(lambda connection: [uses_access(connection)])[0]

    def _level(self) -> int:
        return self._read(lambda connection: [checked_level(connection)])[0]

    def _timeline(self) -> int:
        return self._read(lambda connection: [current_timeline(connection)])[0]

    def _resource(self, path: str) -> Resource:
        if path == "/":
            return Resource(path)  # status and metrics need it even if the paths are unreadable

        [row] = self._read(lambda connection: [path_in(connection, path)])
        return Resource(path, "" if row is None else row.repository_id)

    def _paths_of(self, repository_id: str) -> list[str]:
        return self._read(lambda connection: paths_of(connection, repository_id))

    def _renamed_from(self, path: str) -> Resource | None:
        [found] = self._read(lambda connection: [renamed_from(connection, path)])
        return found and Resource(*found)

    def _rows(self, lookup: Callable[..., list[Any]], arguments: tuple[Any, ...]) -> list[Any]:
        if not self.remembered(self._uses_access):
            return []
        return self._read(lambda connection: lookup(connection, *arguments))

    def _read[T](self, function: Callable[[Connection], list[T]]) -> list[T]:
        rows = None if self._version is None else self._nonblocking.read(function)
        return self._reader.read(function) if rows is None else rows


def _text_bytes(values: tuple[object, ...]) -> int:
    """Returns the memory that the strings in nested tuples take, in bytes.

    Callers choose the texts: the scopes of one deep path take hundreds of kilobytes.
    """
    size = 0
    for value in values:
        if isinstance(value, tuple):
            size += _text_bytes(value)
        elif isinstance(value, (str, bytes)):
            size += sys.getsizeof(value)
    return size
