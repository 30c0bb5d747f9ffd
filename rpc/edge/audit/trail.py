"""This node's audit trail of reads and refusals: counted in memory, and written by a thread.

A request never waits for the disk, and never fails because of it.
"""

import asyncio
import collections
import functools
import logging
from collections.abc import Awaitable, Callable
from pathlib import Path

from msgspec.structs import replace

from quorepo.rpc.edge.audit.audit_entries import Entry, Kind
from quorepo.rpc.edge.audit.trail_files import FileSet
from quorepo.rpc.edge.background import BackgroundJob, NeedsOperator
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.tasks import shielded

log = logging.getLogger(__name__)

_WRITE_INTERVAL_S = 5.0
_ENTRIES_MAX = 50_000  # of one counter in one batch
_LEFT_OUT = "left out"
_FULL = "the disk is full"

_Batch = dict[Entry, list[int]]  # the time of the first request, and the count


class AuditCounter:
    """Counts one class of audited requests, such as reads, until the next write to disk.

    Each class has its own buffer and files, so a flood in one class cannot displace the records of
    another.
    """

    def __init__(
        self, kind: Kind, files: FileSet, each_max: int, clock_ms: Callable[[], int]
    ) -> None:
        """`each_max` limits the distinct entries of one user in one batch."""
        self.kind, self.files = kind, files
        self._each_max = each_max
        self._clock_ms = clock_ms
        self._batch: _Batch = {}
        self._of_user: collections.Counter[str] = collections.Counter()
        self._taken_ms = 0
        self.forward: Callable[[Entry, str, int], None] | None = None  # in a front

    def count(self, entry: Entry, share_of: str = "", front_ms: int | None = None) -> None:
        """Adds one request to the next batch of audit records, where equal entries share a count.

        The entry's texts must be valid Unicode. `share_of` is the user whose limit of entries it
        uses, and `front_ms` the time at which a front has counted it.
        """
        if self.forward is not None:
            self.forward(entry, share_of, self._clock_ms())
            return
        counted = self._batch.get(entry)
        if counted is None:
            if len(self._batch) >= _ENTRIES_MAX:
                entry = Entry(action=_LEFT_OUT, detail="too many requests")
            elif self._of_user[share_of] >= self._each_max:
                entry = Entry(user=share_of, action=_LEFT_OUT, detail="too many requests")
            else:
                self._of_user[share_of] += 1
            counted = self._batch.setdefault(entry, [self._clock_ms(), 0])
        counted[1] += 1
        if front_ms is not None:  # not before the last batch, which keeps the files in order
            counted[0] = min(counted[0], max(front_ms, self._taken_ms))

    def take(self) -> _Batch:
        """Removes and returns the buffered audit records with their counts, oldest first."""
        batch = dict(sorted(self._batch.items(), key=lambda item: item[1][0]))
        self._batch = {}
        self._taken_ms = self._clock_ms()
        self._of_user.clear()
        return batch

    def lost(self, batch: _Batch) -> None:
        """Records in the audit how many requests are missing from it because `batch` could not be
        written to disk.
        """
        times, counts = zip(*batch.values(), strict=True)
        gap = Entry(action=_LEFT_OUT, detail="the node could not write its files")
        self._batch = {gap: [times[0], sum(counts)], **self._batch}


class AuditTrail:
    """This node's audit trail, which writes reads and refusals to files in batches.

    Lives in the edge's event loop.
    """

    def __init__(
        self,
        folder: Path,
        bytes_max: int,
        disk: DiskReserve,
        clock_ms: Callable[[], int],
        collect: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """`collect` brings the records of the fronts' requests."""
        self.counters: dict[str, AuditCounter] = {}

        def counter(name: str, kind: Kind, eighths: int, each_max: int) -> AuditCounter:
            files = FileSet(folder, name, bytes_max * eighths // 8)
            return self.counters.setdefault(name, AuditCounter(kind, files, each_max, clock_ms))

        self.refusals = counter("refusals", "refusal", 2, 200)
        self.logins = counter("logins", "refusal", 1, 200)
        self.reads = counter("reads", "read", 4, 20_000)
        self.public_reads = counter("public-reads", "read", 1, 2000)
        self.problem = "" if bytes_max else "audit.bytes_max is 0"
        self._is_on = bytes_max > 0
        self._disk = disk
        self._writing = asyncio.Lock()
        self._collect = collect

    def divert(self, forward: Callable[[str, Entry, str, int], None]) -> None:
        """Makes a front pass its audit records to `forward` instead of buffering them, because only
        the edge writes the audit files.
        """
        for name, counter in self.counters.items():
            counter.forward = functools.partial(forward, name)

    def job(self) -> BackgroundJob:
        """Returns the job that writes pending audit records to disk, also when it stops."""

        async def step() -> None:
            await self.write()
            if self._is_on and self.problem not in ("", _FULL):  # health names a full disk itself
                raise NeedsOperator(f"cannot write the audit trail: {self.problem}")

        return BackgroundJob("audit", step, _WRITE_INTERVAL_S, is_vital=True, close=self.write)

    async def write(self) -> None:
        """Writes the audit records that were counted in memory so far to this node's audit
        files.
        """
        await shielded(self._write())  # the lock must be held as long as the thread runs

    async def _write(self) -> None:
        async with self._writing:
            if self._collect is not None:
                await self._collect()
            problems = []
            for counter in self.counters.values():
                if (batch := counter.take()) and self._is_on:
                    problems.append(await asyncio.to_thread(self._append, counter.files, batch))
                    if problems[-1]:
                        counter.lost(batch)
            problem = max(problems, default=self.problem)
            if problem and problem != self.problem:
                log.warning("cannot write the audit trail", extra=fields(why=problem))
            self.problem = problem

    def _append(self, files: FileSet, batch: _Batch) -> str:
        """Writes a batch to the trail's files; returns why that failed, or ""."""
        try:
            if self._disk.low():  # the reserve is for the log
                return _FULL
            files.append(
                replace(entry, time_ms=time_ms, count=count)
                for entry, (time_ms, count) in batch.items()
            )
        except OSError as error:
            return error.strerror or type(error).__name__
        except UnicodeEncodeError:
            return "a record is not valid Unicode"
        return ""
