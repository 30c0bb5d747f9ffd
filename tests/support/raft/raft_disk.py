"""The disks of a simulated Raft cluster: what was not synced may be gone after a crash.

Owns the stand-ins for journal and vote file, and what they must never be asked for.
"""

import collections
import random
from pathlib import Path

from quorepo.cluster.raft.interface import Entry
from quorepo.cluster.raft.journal import term_of

Record = tuple[bytes, int, int]


class Violation(AssertionError):
    """A promise of the engine was broken."""


class SimulatedCrash(BaseException):
    """The node lost its power in the middle of a write."""


class Disk:
    """What survives: synced journal, votes, applied state, packs."""

    def __init__(self) -> None:
        self.entries: dict[int, list[Record]] = {}
        self.votes: dict[int, tuple[int, str | None]] = {}
        self.state: dict[int, list[Entry]] = collections.defaultdict(list)
        self.packs: set[bytes] = set()


class MemoryJournal:
    """`journal.Journal` over a Disk: what was not synced may survive a crash in part."""

    is_open = True

    def __init__(self, disk: Disk, rng: random.Random) -> None:
        self._disk = disk
        self._rng = rng
        self._logs = {group: list(log) for group, log in disk.entries.items()}
        self._durable = {group: len(log) for group, log in self._logs.items()}
        self._pending: list[tuple[int, int, Record | None]] = []
        self.crash_in_sync = False

    def extent(self) -> tuple[int, int]:
        return 0, 1  # it has one segment, and no size

    def record_bytes(self, group: int) -> int:
        return 0

    def first_index(self, group: int) -> int:
        return 1 if self._logs.get(group) else 0

    def last_index(self, group: int) -> int:
        return len(self._logs.get(group, ()))

    def durable_index(self, group: int) -> int:
        return self._durable.get(group, 0)

    def term_at(self, group: int, index: int) -> int | None:
        log = self._logs.get(group, [])
        return term_of(log[index - 1]) if 1 <= index <= len(log) else None

    def read(self, group: int, start: int, stop: int, bytes_max: int) -> list[Record]:
        found: list[Record] = []
        total = 0
        for record in self._logs.get(group, [])[start - 1 : stop - 1]:
            data, _, _ = record
            total += len(data)
            if found and total > bytes_max:
                break
            found.append(record)
        return found

    def append(self, group: int, index: int, term: int, data: bytes) -> None:
        log = self._logs.setdefault(group, [])
        if index != len(log) + 1 or (log and term < term_of(log[-1])):
            raise Violation(f"entry {index} of term {term} cannot follow {log[-1:]}")
        log.append((data, index, term))
        self._pending.append((group, index, (data, index, term)))

    def truncate_from(self, group: int, index: int) -> None:
        del self._logs[group][index - 1 :]
        self._durable[group] = min(self._durable.get(group, 0), index - 1)
        self._pending.append((group, index, None))

    def sync(self) -> None:
        if self.crash_in_sync and self._pending:
            self.crash()
            raise SimulatedCrash
        self._write(len(self._pending))
        self._durable = {group: len(log) for group, log in self._logs.items()}

    def crash(self) -> None:
        """Some beginning of what was not synced reached the disk."""
        self._write(self._rng.randint(0, len(self._pending)))

    def _write(self, count: int) -> None:
        for group, index, record in self._pending[:count]:
            log = self._disk.entries.setdefault(group, [])
            del log[index - 1 :]
            if record is not None:
                log.append(record)
        del self._pending[:count]

    def log(self, group: int) -> list[Record]:
        return self._logs.get(group, [])


class MemoryVotes:
    """`votes.VoteFile` over a Disk."""

    path = Path("votes")

    def __init__(self, disk: Disk, group: int) -> None:
        self._disk = disk
        self._group = group

    @property
    def exists(self) -> bool:
        return self._group in self._disk.votes

    @property
    def term(self) -> int:
        return self._disk.votes.get(self._group, (0, None))[0]

    @property
    def voted_for(self) -> str | None:
        return self._disk.votes.get(self._group, (0, None))[1]

    def store(self, term: int, voted_for: str | None) -> None:
        if term < self.term or (term == self.term and self.voted_for not in (None, voted_for)):
            raise Violation(f"vote ({term}, {voted_for}) after ({self.term}, {self.voted_for})")
        self._disk.votes[self._group] = (term, voted_for)
