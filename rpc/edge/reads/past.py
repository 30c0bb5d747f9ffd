"""Builds views of a repository as of a past time or revision, for `PATH.git/at/MOMENT`.

A view of the past has the refs of then and the packs of today.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from functools import partial
from sqlite3 import Connection

from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.lookups.moments import path_taken_until
from quorepo.cluster.state.lookups.undo import log_time_ms
from quorepo.cluster.state.machine.rewind_records import last_rewind
from quorepo.cluster.state.machine.schema.recovery import repository_cut
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S, Core
from quorepo.rpc.edge.memory_caches import MemoryCaches
from quorepo.rpc.edge.reads.moment_history import MomentHistory, MomentNotReached
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import PastState, PastView, RepositoryView
from quorepo.rpc.edge.request.origin import Clock, Origin
from quorepo.rpc.edge.request.rights import Resource
from quorepo.rpc.edge.shared_calls import SharedCalls
from quorepo.storage.caches import sized_cache
from quorepo.storage.errors import InvalidArgument, OutcomeUnknown, Unavailable
from quorepo.storage.moments import Moment

_AHEAD_MS_MAX = 1000  # a client's "now" may be ahead of the cluster's; its request waits
_ATTEMPTS = 4
_STAMP_INTERVAL_S = 0.5  # readers must not fill the log
_CACHED_MAX = 1_000_000  # refs of all cached moments together, and `_COST` for each
_COST = 1000


class Past:
    """Builds and caches views of a repository as of a past time or revision.

    Lives in the edge's event loop.
    """

    def __init__(
        self,
        authorize: Callable[[Resource], Awaitable[None]],
        core: Core,
        memory: MemoryCaches,
        reads: Reads,
        clock: Clock,
    ) -> None:
        """`authorize` raises unless the current caller may read a repository's past."""
        self._authorize = authorize
        self._core = core
        self._reads = reads
        self._clock = clock
        self._cached = sized_cache(memory.limit(_CACHED_MAX), _cost)
        self._finding: SharedCalls[PastState] = SharedCalls()
        self._stamping: SharedCalls[None] = SharedCalls()
        self._next_stamp_s = 0.0

    async def view(self, present: RepositoryView, moment: Moment) -> RepositoryView:
        """Returns a repository as of a past time or revision; every node always gives the same
        answer.

        Raises: MomentNotKept, InvalidArgument for the future, Unavailable, and as `authorize`.
        """
        for attempt in range(_ATTEMPTS):
            await self._authorize(Resource(present.path, present.repository_id))
            with contextlib.suppress(MomentNotReached):
                return PastView(present, moment, await self._then(present, moment))
            if attempt and moment.revision is not None:
                now = Moment(revision=present.row.revision)
                raise InvalidArgument(f"{present.path!r} has no revision {moment}; it is at {now}")
            await self._reads.states.confirm()
            if moment.revision is None:
                await self._pass(present, moment)
            present = await self._reads.open(present.path, consistency="local")
        raise Unavailable(f"the cluster's time has not passed {moment}", next_step="try again")

    async def _then(self, present: RepositoryView, moment: Moment) -> PastState:
        """Returns the repository's state as of a moment. It is cached, since pushes change no
        past.
        """
        row = present.row
        rewinds = (await self._reads.states.lookup(present.group, last_rewind)).number
        key = (present.path, row.repository_id, row.incarnation, row.prune_epoch, rewinds, moment)
        if (known := self._cached.get(key)) is not None:

            def is_kept(state: Connection) -> bool:
                cut = repository_cut(state, row.repository_id)
                return cut is None or cut.counter <= known.row.counter

            if await self._reads.states.lookup(present.group, is_kept):
                return known
        find = partial(self._find, present, moment)
        run = self._finding.run
        then = await run(
            (key, row.counter), lambda _: self._reads.states.in_thread(find), _ignore_progress
        )
        self._cached.setdefault(key, then)
        return then

    def _find(self, present: RepositoryView, moment: Moment) -> PastState:
        def taken_until(time_ms: int) -> int:
            return self._reads.states.reader(GROUP_DIRECTORY).read(
                lambda state: path_taken_until(state, present.repository_id, present.path, time_ms)
            )

        return self._reads.states.reader(present.group).read(
            lambda state: MomentHistory(state, present, moment, taken_until).past_state()
        )

    async def _pass(self, present: RepositoryView, moment: Moment) -> None:
        """Advances log time beyond a moment that lies in the past.

        An entry gets its time before it is committed, so no clock and no read index proves that all
        entries of a moment are applied. Only a later entry does, and a quiet group has none.
        """
        log_ms = await self._log_time_ms(present)
        if log_ms > moment.time_ms:
            return
        now_ms = max(log_ms, self._clock.now_ms())
        if moment.time_ms - now_ms > _AHEAD_MS_MAX:
            raise InvalidArgument(
                f"{moment} is in the future; it is {Moment(now_ms)}",
                next_step="check the time zone",
            )
        await asyncio.sleep(max(0, moment.time_ms + 1 - now_ms) / 1000)
        await self._stamping.run(present.group, lambda _: self._stamp(present), _ignore_progress)
        if (behind_ms := moment.time_ms - await self._log_time_ms(present)) >= 0:
            await asyncio.sleep(min(behind_ms + 1, _AHEAD_MS_MAX) / 1000)  # the leader's clock

    async def _log_time_ms(self, present: RepositoryView) -> int:
        return await self._reads.states.in_group(present.group, log_time_ms)

    async def _stamp(self, present: RepositoryView) -> None:
        """Appends a no-op entry that every release understands, to advance log time."""
        await asyncio.sleep(self._next_stamp_s - time.monotonic())
        self._next_stamp_s = time.monotonic() + _STAMP_INTERVAL_S
        command = Origin.of_node("", clock_ms=self._clock.now_ms).command()
        command.update_repository.repository_id = present.repository_id
        try:
            await self._core.propose(present.group, command, PROPOSE_TIMEOUT_S)
        except OutcomeUnknown as error:  # the caller only reads
            raise Unavailable(
                f"no majority confirms that this moment has passed ({error.message})",
                next_step="try again",
            ) from error


def _cost(then: PastState) -> int:
    return _COST + len(then.stored.table)


def _ignore_progress(_text: str) -> None:
    """Discards a progress message."""
