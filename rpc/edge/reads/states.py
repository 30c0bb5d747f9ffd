"""Reads this node's SQLite states in threads, and waits for the read index before a read."""

import asyncio
import functools
from collections.abc import Awaitable, Callable, Mapping
from sqlite3 import Connection

from quorepo.cluster.groups import GROUP_DIRECTORY, GROUP_STORAGE
from quorepo.cluster.state.changes import Changes
from quorepo.cluster.state.machine.lookups.tier import tier_of
from quorepo.cluster.state.nonblocking_reader import NonblockingReader
from quorepo.cluster.state.reader import StateReader
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.confirmations import READ_INDEX_TIMEOUT_S, Confirmations
from quorepo.rpc.edge.reads.loads import Loads, NeedsLoad
from quorepo.rpc.edge.reads.long_reads import LongReads
from quorepo.rpc.edge.reads.member_settings import MemberSettings
from quorepo.rpc.edge.reads.nonblocking_reads import NonblockingReads
from quorepo.rpc.edge.reads.query_workers import Queries
from quorepo.rpc.edge.request.slots import FairThreads
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import AbsentPack, LimitExceeded, Unavailable
from quorepo.storage.packs.read_budget import ThreadBudget, TooMuchWork, run_with_budget
from quorepo.storage.workers.excerpts import NeedsExcerpt, cache_excerpt

_READER_THREADS = 4
_LOADS_MAX = 5  # for one read, which may open two repositories


class ReadTooLarge(LimitExceeded):
    """Raised when a read exceeds the edge's work budget, and cannot be moved to a worker."""

    def __init__(self) -> None:
        super().__init__(
            "this request would read too much of the repository",
            limit="size of a read",
            next_step="ask for less, or use git",
        )


class States:
    """Reads each Raft group's SQLite state in a thread pool, and waits for the read index."""

    queries: Queries  # the workers are made later, because they need the packs to be loaded

    def __init__(
        self,
        core: Core,
        loads: Loads,
        member_settings: MemberSettings,
        metrics: EdgeMetrics,
        layouts: Mapping[int, GroupLayout],
        changes: Changes | None,
    ) -> None:
        """`layouts` is by group id. `changes` is the core's counter of changes, if it has one."""
        self._loads = loads
        self.member_settings = member_settings
        self._metrics = metrics
        self._layouts = layouts
        self.changes = changes
        self.groups = sorted(layouts)
        self.readers = {group: StateReader(one, changes) for group, one in layouts.items()}
        nonblocking = {group: NonblockingReader(one, changes) for group, one in layouts.items()}
        self.nonblocking = NonblockingReads(nonblocking, GROUP_DIRECTORY, changes)
        self.confirmations = Confirmations(core, self.groups)
        self._threads = FairThreads(_READER_THREADS, "reads")
        self._long_reads = LongReads()
        self._without_tier_at: int | None = None  # a `change_number`

    def close(self) -> None:
        """Ends the reader threads, and closes the state files."""
        self.confirmations.close()
        self._threads.close(wait=True)
        self._long_reads.close()
        self.nonblocking.close()
        for reader in self.readers.values():
            reader.close()

    @property
    def change_number(self) -> int | None:
        """A counter that changes whenever one of this node's states does; None if unknown."""
        return None if self.changes is None else self.changes.number

    def layout(self, group: int) -> GroupLayout:
        """Returns the paths of a Raft group's files on this node."""
        return self._layouts[group]

    def reader(self, group: int) -> StateReader:
        """Returns the reader of a group's state. Its calls block."""
        return self.readers[group]

    async def confirm(self, timeout_s: float = READ_INDEX_TIMEOUT_S) -> None:
        """Waits until this node's state is at least as new as every write acknowledged so far.

        Raises:
            Unavailable: no leader that a majority confirms within `timeout_s`, no core, or this
                node does not catch up.
        """
        if (position := await self.confirmations.ask(timeout_s)).lag:
            await self.confirmations.catch_up(position, None, timeout_s)
        await self.member_settings.wait()

    async def confirm_directory(self, timeout_s: float = READ_INDEX_TIMEOUT_S) -> None:
        """Waits until this node's directory has every acknowledged write; unlike `confirm`, it
        never waits for the copy of a pack.
        """
        await self.confirmations.ask(timeout_s)
        await self.member_settings.wait()

    async def in_thread[T](self, function: Callable[[], T]) -> T:
        """Runs a blocking read of SQLite or of packs off the event loop, under a read budget.

        `function` must be safe to run again, because it restarts when it needs packs that have no
        lease or were evicted, an excerpt from a worker, or the budget of a long read. Long reads
        take turns in threads of their own, so they delay no short read, and one may be preempted
        there. A read whose caller has left ends at its next step.

        Raises:
            ReadTooLarge: it exceeds the largest budget, or one of its own.
            Unavailable: its packs cannot be loaded, or too many jobs wait for a worker.
        """
        budget, is_long = ThreadBudget(), False
        run: Callable[[Callable[[], T]], Awaitable[T]] = self._threads.run
        while True:
            try:
                return await self._with_packs(run, lambda: run_with_budget(function, budget))
            except NeedsExcerpt as need:
                job, repository = need.job, need.repository
            except TooMuchWork:
                if not budget.is_spent or is_long:
                    raise ReadTooLarge from None
                budget.extend()
                is_long = True
                run = functools.partial(self._long_reads.run, budget)
                self._metrics.queries.labels("long_read", "edge").inc()
                continue
            except asyncio.CancelledError:
                budget.abandon()
                raise

            self._metrics.queries.labels(job.name, "worker").inc()
            found = await self.queries.run(job, repository, query_on=repository.repository_id)
            if not cache_excerpt(budget, job, found):
                raise ReadTooLarge

    async def _with_packs[T](
        self, run: Callable[[Callable[[], T]], Awaitable[T]], function: Callable[[], T]
    ) -> T:
        """Runs `function` in a thread, and again after loading the packs that it needs."""
        for loads_left in reversed(range(_LOADS_MAX)):
            try:
                return await run(function)
            except NeedsLoad as need:
                repository = need.repository
            except AbsentPack as error:
                if not self._loads.is_on:
                    raise
                evicted = self._loads.evicted(error)  # so the next attempt raises NeedsLoad
                if not loads_left:
                    raise evicted from error
                continue
            await self._loads.need(repository)
        raise Unavailable("the packs were evicted after each load", next_step="try again")

    async def in_group[T](self, group: int, function: Callable[[Connection], T]) -> T:
        """Calls `function` with one Raft group's SQLite connection, in a reader thread."""
        return await self.in_thread(lambda: self.readers[group].read(function))

    async def lookup[T](self, group: int, query: Callable[[Connection], T]) -> T:
        """Runs a lookup of a few rows by key in a group's state; in a thread only if it must."""
        answer = self.lookup_nowait(group, query)
        return await self.in_group(group, query) if answer is None else answer

    def lookup_nowait[T](self, group: int, query: Callable[[Connection], T]) -> T | None:
        """Runs a lookup in a group's state without blocking; None if it would have to wait."""
        return self.nonblocking.ask(group, query)

    async def in_every_group[T](self, lookup: Callable[[Connection], list[T]]) -> list[T]:
        """Returns the rows that a lookup finds in the states of all groups."""
        readers = self.readers.values()
        return await self.in_thread(lambda: [row for each in readers for row in each.read(lookup)])

    async def applied(self) -> dict[int, int]:
        """Index of the last log entry in this node's state, by group."""
        return await self.in_thread(
            lambda: {group: reader.applied_index() for group, reader in self.readers.items()}
        )

    async def has_applied(self, wanted: Mapping[int, int]) -> bool:
        """Returns whether this node has applied the wanted log index of each group."""
        applied = await self.applied()
        return all(applied.get(group, -1) >= index for group, index in wanted.items())

    async def has_tier(self) -> bool:
        """Returns whether the cluster has cold storage, by this node's state.

        Raises Unavailable if there is no state yet.
        """
        seen = self.change_number
        if seen is not None and seen == self._without_tier_at:
            return False
        if await asyncio.to_thread(self.readers[GROUP_STORAGE].read, tier_of):
            return True
        self._without_tier_at = seen
        return False

    def log_time_ms(self) -> int:
        """Returns a time (Unix ms) before which this node has all acknowledged writes. Blocks."""
        return min(reader.log_time_ms() for reader in self.readers.values())

    def newest_log_time_ms(self) -> int:
        """Returns the latest time that a majority's clocks are known to have reached. Blocks."""
        return max(reader.log_time_ms() for reader in self.readers.values())
