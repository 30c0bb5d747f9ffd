"""Verifies the checksums of files that requests have used, in the background and at a limited rate.

Packs and LFS files are sent without being read here, so only the client would see their damage.
Indexes and derived files can go bad while they are mapped. A request only notes what it used; no
client can cause more hashing than the budgets allow. Each edge and each front has its own.
"""

import asyncio
import contextlib
import dataclasses
import functools
import time
from collections.abc import Callable, Hashable, Iterable, Iterator

from cachetools import LRUCache

from quorepo.cluster.state.rows import PackRow
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.disk.layout import GroupLayout, derived_path
from quorepo.storage.git.tables.file_check import MAPPED_KINDS, FileCheck, StoredFile
from quorepo.storage.packs.packfile import MAPPED_BYTES_MIN

_MIB = 1024 * 1024
_STEP_INTERVAL_S = 5.0
_STEP_BYTES_MAX = 256 * _MIB
_SAVED_S_MAX = 1024  # an unused budget accumulates for this long
_FILE_COST_BYTES = 64 * 1024  # opening a file takes about as long as hashing this
_AGAIN_S_MIN = 20.0
_WAITING_MAX = 2000
_REMEMBERED_MAX = 10_000

ListFiles = Callable[[], Iterable[StoredFile]]  # may block


@dataclasses.dataclass(slots=True)
class _Waiting:
    """Files that wait for their check, or are partly checked."""

    layout: GroupLayout
    size: int
    files: ListFiles
    due_s: float
    uses: int = 0
    checks: list[FileCheck] | None = None  # the unfinished ones, once they have begun

    def advance(self, bytes_max: float) -> int:
        """Continues the checks, and returns their cost in bytes. Blocks."""
        if self.checks is None:
            self.checks = [FileCheck(self.layout, file) for file in self.files()]
        cost = 0
        while self.checks and cost < bytes_max:
            if not self.checks[-1].is_done:  # else it has raised an error
                cost += _FILE_COST_BYTES + self.checks[-1].advance(bytes_max - cost)
            if self.checks[-1].is_done:
                self.checks.pop()
        return cost


class CheckQueue:
    """A queue of files whose checksums are verified at a limited rate.

    Small and much used ones go first. Lives in the event loop.
    """

    def __init__(
        self, bytes_per_s: int, again_s_per_mib: float, clock: Callable[[], float] = time.monotonic
    ) -> None:
        """`again_s_per_mib` is the pause before the next check of a file that is used again."""
        self._bytes_per_s = bytes_per_s
        self._again_s_per_mib = again_s_per_mib
        self._clock = clock
        self._spent_until_s = clock() - _SAVED_S_MAX
        self._waiting: LRUCache[Hashable, _Waiting] = LRUCache(_WAITING_MAX)
        self._not_before_s: LRUCache[Hashable, float] = LRUCache(_REMEMBERED_MAX)

    def note(self, key: Hashable, layout: GroupLayout, size: int, files: ListFiles) -> None:
        """Queues some files, of about `size` bytes in total, for a background check of their
        checksums. `key` identifies them, so that they are queued only once.
        """
        waiting = self._waiting.get(key)
        if waiting is None:
            waiting = _Waiting(layout, size, files, self._not_before_s.get(key, 0.0))
            self._waiting[key] = waiting
        waiting.uses += 1

    def note_packs(self, view: RepositoryView, packs: Iterable[tuple[bytes, int]]) -> None:
        """Queues a repository's packs for verification, each with its digest and size."""
        for digest, size in packs:
            files = functools.partial(_pack, view.layout, view.repository_id, digest, size)
            self.note((view.repository_id, digest), view.layout, size, files)

    async def step(self) -> None:
        """Verifies the checksums of the queued files that are due, within the rate limit."""
        now_s = self._clock()
        self._spent_until_s = max(self._spent_until_s, now_s - _SAVED_S_MAX)
        budget = min(_STEP_BYTES_MAX, (now_s - self._spent_until_s) * self._bytes_per_s)
        due = {key: one for key, one in self._waiting.items() if one.due_s <= now_s}
        if not due or budget <= 0:
            return

        order = sorted(due.values(), key=lambda one: (one.size + _FILE_COST_BYTES) / one.uses)
        self._spent_until_s += await asyncio.to_thread(_advance, order, budget) / self._bytes_per_s

        for key, one in due.items():
            if one.checks == []:
                self._waiting.pop(key, None)
                pause_s = max(_AGAIN_S_MIN, self._again_s_per_mib * one.size / _MIB)
                self._not_before_s[key] = now_s + pause_s


class UsedFiles:
    """One process's queues of files whose checksums are to be verified: sent files, files of failed
    transfers, and pack indexes.

    Each has its own budget, so that none can starve another.
    """

    def __init__(self, take_views: Callable[[], Iterable[RepositoryView]]) -> None:
        """`take_views` returns the repositories that were used since its last call."""
        self._take_views = take_views
        self.sent = CheckQueue(_MIB, again_s_per_mib=4)
        # git hangs up at the first bad object, so a failed transfer is a hint of damage.
        self.failed = CheckQueue(2 * _MIB, again_s_per_mib=0.1)
        self._tables = CheckQueue(_MIB // 2, again_s_per_mib=16)

    def job(self) -> BackgroundJob:
        """Returns the job that verifies the queued files."""
        return BackgroundJob("used files", self.step, _STEP_INTERVAL_S)

    async def step(self) -> None:
        """Queues the pack indexes and related files of the repositories in use for a checksum
        check, and verifies the queued files that are due.
        """
        for view in self._take_views():
            for row in view.pack_rows:
                if row.index_bytes >= MAPPED_BYTES_MIN:
                    files = functools.partial(_tables, view.layout, view.repository_id, row)
                    key = view.repository_id, row.digest
                    self._tables.note(key, view.layout, row.index_bytes, files)

        for queue in (self.failed, self.sent, self._tables):
            await queue.step()

    @contextlib.contextmanager
    def sending(self, note: Callable[[CheckQueue], None]) -> Iterator[None]:
        """Wraps a download in a `with` block, and afterwards queues the stored files that it read
        for a background check of their checksums.

        `note` adds those files to a queue. A failed download has a queue of its own.
        """
        try:
            yield
        except BaseException:
            note(self.failed)
            raise
        note(self.sent)


def _advance(order: Iterable[_Waiting], budget: float) -> int:
    cost = 0
    for waiting in order:
        cost += waiting.advance(budget - cost)
        if cost >= budget:
            break
    return cost


def _pack(layout: GroupLayout, repository_id: str, digest: bytes, size: int) -> list[StoredFile]:
    return [StoredFile(layout.pack_paths(repository_id, digest)[0], size, digest, digest)]


def _tables(layout: GroupLayout, repository_id: str, row: PackRow) -> Iterator[StoredFile]:
    """Yields a pack's index, and the derived files that processes keep mapped."""
    pack, index = layout.pack_paths(repository_id, row.digest)
    yield StoredFile(index, row.index_bytes, row.index_digest, row.digest)
    for kind in MAPPED_KINDS:
        path = derived_path(pack, row.digest, kind)
        with contextlib.suppress(OSError):  # most packs lack some
            yield StoredFile(path, path.stat().st_size, None)
