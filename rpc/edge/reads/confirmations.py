"""Gets the read index for the edge's requests, and waits while this node catches up.

`rpc/edge/reads/DESIGN.md` says which requests need a confirmation.
"""

import asyncio
import collections
import contextlib
import math
import time
from collections.abc import Sequence

from quorepo.cluster.core_calls import (
    AWAITS_COPY,
    AWAITS_EVICTION,
    BEHIND,
    CATCH_UP_S_MAX,
    NO_MAJORITY_STEP,
)
from quorepo.cluster.raft.interface import EVERY_SCOPE
from quorepo.rpc.edge.core_client.client import CannotCatchUp, Core, Position
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.request_context import current_request
from quorepo.rpc.edge.shared_rounds import Rounds
from quorepo.storage.errors import Unavailable

READ_INDEX_TIMEOUT_S = 10.0  # how long a read waits for a leader before it fails
FRESH_S = 0.5  # half of the second in which a revocation must reach this node
OVERLAP_AFTER_S = 0.02

_FAR_S = 0.01  # a confirmation within one site is quicker
_FAR_AFTER_S = 30.0  # without a quick one; load delays many confirmations, but distance delays all
_KEEPALIVE_S = READ_INDEX_TIMEOUT_S  # no sooner, so that a wait without progress can end in a 503
_CAUSE_S = 0.25  # the core ends a long wait this much sooner, so that its cause arrives in time
_COPYING_KNOWN_S = 3.0  # a learner asks every second
_PAUSE_S_MIN, _PAUSE_S_MAX = 0.005, 0.25


def lacks(position: Position, repository_id: str | None) -> bool:
    """Returns whether this node has yet to apply a committed change to the given repository, or to
    any repository if `repository_id` is None.
    """
    if position.lag is None:
        return False
    behind = position.lag.repository_ids
    return repository_id is None or repository_id in behind or EVERY_SCOPE in behind


class Confirmations:
    """Gets the Raft read index of all groups from the core, for linearizable reads. Lives in the
    edge's event loop.
    """

    def __init__(self, core: Core, groups: Sequence[int]) -> None:
        """The last of `groups` stores the repositories."""
        self._core = core
        self._groups = groups
        self._rounds: Rounds[None, Position] = Rounds(
            self._ask_core, overlap_after_s=OVERLAP_AFTER_S
        )
        self._took_s = collections.deque([0.0], maxlen=3)
        self._near_until = 0.0  # by the monotonic clock; infinite while the last one was quick
        self._ahead: set[asyncio.Task[None]] = set()
        self._read_index = self._applied_index = 0  # the highest that the core has told
        self.fresh_until = 0.0  # by the monotonic clock: the directory may be relied on
        self._copying_until = 0.0

    @property
    def since_last_answer_s(self) -> float:
        """The seconds since a leader last answered this node's request for a read index."""
        return time.monotonic() - (self.fresh_until - FRESH_S)

    @property
    def is_copying(self) -> bool:
        """Whether a leader answers, and this node is behind because packs are still arriving."""
        return time.monotonic() < self._copying_until

    @property
    def is_behind(self) -> bool:
        """Whether this node had not yet applied the log up to the last read index that it got."""
        return self._applied_index < self._read_index

    async def ask(self, timeout_s: float) -> Position:
        """Gets a Raft read index, and returns it with the ids of the repositories whose committed
        changes this node has yet to apply.

        Raises:
            Unavailable: no leader that a majority confirms within `timeout_s`, or no core.
        """
        try:
            with Phase("confirm"):
                return await self._rounds.ask(None, timeout_s)
        except CannotCatchUp:
            raise
        except (Unavailable, TimeoutError) as error:
            why = error.message if isinstance(error, Unavailable) else "no answer"
            if why in (BEHIND, AWAITS_EVICTION):
                raise _behind(awaits_eviction=why == AWAITS_EVICTION) from error
            if why.startswith(AWAITS_COPY):
                raise Unavailable(why, next_step=NO_MAJORITY_STEP) from error
            raise Unavailable(
                f"no leader could confirm this request within {timeout_s:g} s ({why})",
                next_step=NO_MAJORITY_STEP,
            ) from error

    async def catch_up(self, first: Position, repository_id: str | None, timeout_s: float) -> None:
        """Waits until this node has applied a repository's changes up to the read index `first`;
        with None, all changes.

        With the usual `timeout_s`, a client's time restarts while packs or entries arrive.
        Raises Unavailable.
        """
        clock, ctx = asyncio.get_running_loop().time, current_request()
        deadline = limit = clock() + timeout_s
        if ctx is not None and timeout_s >= READ_INDEX_TIMEOUT_S:
            limit = clock() + CATCH_UP_S_MAX
        limit = min(limit, math.inf if ctx is None else ctx.deadline)
        now, applied_index, pause_s = first, 0, _PAUSE_S_MIN
        keepalive_at = clock() + _KEEPALIVE_S
        while now.lag and now.lag.applied_index < first.index and lacks(now, repository_id):
            if ctx is not None:
                ctx.has_waited = True
            if now.lag.is_copying or now.lag.applied_index > applied_index:
                deadline, applied_index = clock() + timeout_s, now.lag.applied_index
                if ctx and ctx.keep_alive and clock() > keepalive_at:
                    keepalive_at = clock() + _KEEPALIVE_S
                    await ctx.keep_alive()
            try:
                async with asyncio.timeout_at(min(deadline, limit)):
                    with Phase("confirm"):
                        await asyncio.sleep(pause_s)
                    now = await self.ask(timeout_s)
            except TimeoutError:
                raise _behind(awaits_eviction=bool(now.lag and now.lag.awaits_eviction)) from None
            pause_s = min(2 * pause_s, _PAUSE_S_MAX)

    def prefetch(self) -> None:
        """Requests a Raft read index in advance if the latency to the other nodes is high, so that
        later requests find a recent one.
        """
        if time.monotonic() >= self._near_until and _FAR_S < min(self._took_s) < FRESH_S:
            task = asyncio.create_task(self._prefetch(), name="confirm ahead")
            self._ahead.add(task)
            task.add_done_callback(self._ahead.discard)

    async def _prefetch(self) -> None:
        with contextlib.suppress(Unavailable):  # a request then asks itself, and gets the error
            await self.ask(FRESH_S)

    def close(self) -> None:
        """Cancels the read index requests that were started in advance."""
        for task in self._ahead:
            task.cancel()

    async def _ask_core(self, waiting: Sequence[None], timeout_s: float) -> Sequence[Position]:
        asked_at = time.monotonic()
        if timeout_s > READ_INDEX_TIMEOUT_S / 2:
            timeout_s -= _CAUSE_S
        position = (await self._core.read_index(self._groups, timeout_s, True))[self._groups[-1]]
        self._note_duration(time.monotonic() - asked_at)
        self.fresh_until = max(self.fresh_until, asked_at + FRESH_S)
        if position.lag and position.lag.is_copying:
            self._copying_until = time.monotonic() + _COPYING_KNOWN_S
        applied_index = position.index if position.lag is None else position.lag.applied_index
        self._read_index = max(self._read_index, position.index)
        self._applied_index = max(self._applied_index, applied_index)
        return [position] * len(waiting)

    def _note_duration(self, took_s: float) -> None:
        self._took_s.append(took_s)
        if took_s <= _FAR_S:
            self._near_until = math.inf
        else:
            self._near_until = min(self._near_until, time.monotonic() + _FAR_AFTER_S)


def _behind(*, awaits_eviction: bool) -> Unavailable:
    step = "use another node, or try again later"
    if awaits_eviction:
        return Unavailable(AWAITS_EVICTION, next_step=step)
    return Unavailable(BEHIND, next_step=f"it may be copying a large push: {step}")
