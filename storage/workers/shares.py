"""Shares slots among callers, so that a busy caller leaves some for the others.

A caller is a user, or one of a user's names (`named`). The waiting user that holds the fewest slots
is next, and users that hold equally many take turns. A user's names share its slots in the same
way, so more names bring no more slots. `queue_order.py` has the order in detail.
"""

import asyncio
import collections
import contextlib
import contextvars
import dataclasses
import math
import sys
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from typing import Final, NamedTuple

from quorepo.storage.errors import Unavailable
from quorepo.storage.workers.queue_order import QueueOrder, Scope

_FOR_OTHERS: Final = 4  # one in this many slots is reserved for other users
_BEFORE_NAME: Final = "\n"


_is_admitted = contextvars.ContextVar("is_admitted", default=False)


@contextlib.contextmanager
def admitted() -> Iterator[None]:
    """Exempts the work in a `with` block from the limits on queue length, because another limit has
    already admitted it. No queue refuses such work, and it takes no queue capacity from others.
    """
    token = _is_admitted.set(True)
    try:
        yield
    finally:
        _is_admitted.reset(token)


def named(user: str, name: str) -> str:
    """Returns the key under which slots are counted for a named client of `user`, such as one of
    its tokens; without a name, the user's own key.
    """
    return f"{user}{_BEFORE_NAME}{name}" if name else user


def user_of(caller: str) -> str:
    """Returns the user part of a key under which slots are counted. The key may also have the name
    of one of the user's clients (`named`).
    """
    return caller.partition(_BEFORE_NAME)[0]


def has_capacity(count_max: int, holders: Collection[str], caller: str) -> bool:
    """Returns whether `caller` may take another of `count_max` fairly shared slots. `holders` names
    the holder of each taken slot.
    """
    shares = Shares(count_max)
    for holder, count in collections.Counter(holders).items():
        shares.add(holder, count)
    return shares.has_capacity(caller)


class _SlotCounts:
    """Counts the slots that each caller holds.

    A user may call under several names (see `named`). Their slots also count for the user.
    """

    def __init__(self) -> None:
        self._held: dict[str, int] = {}
        self.taken = 0

    def add(self, caller: str, count: int) -> None:
        """Adds `count`, which may be negative, to the slots that the caller and its user hold."""
        self.taken += count
        for key in (caller, user_of(caller)) if _BEFORE_NAME in caller else (caller,):
            if held := self._held.pop(key, 0) + count:
                self._held[key] = held

    def of(self, caller: str) -> int:
        """The slots of a name, or of a user with all its names."""
        return self._held.get(caller, 0)


class Shares(_SlotCounts):
    """Shares a limited number of slots fairly among callers, and refuses instead of queueing."""

    def __init__(self, count_max: int, *, has_reserve: bool = True) -> None:
        super().__init__()
        self._count_max = count_max
        self.reserve = max(1, count_max // _FOR_OTHERS) if has_reserve else 0

    def has_capacity(self, caller: str) -> bool:
        """Returns whether the caller's fair share allows it another slot.

        Any user may fill `count_max`. A reserve of a quarter lies above that, and a user gets a
        slot there only while it holds fewer than remain free. So a second flood leaves half of the
        reserve (Choudhury and Hahne, "Dynamic queue length thresholds", 1998). The last slots that
        a user can get are such a reserve for its names.
        """
        free = self._count_max - self.taken
        if free > self.reserve:
            return True
        user = user_of(caller)
        left = max(free, (free + self.reserve - self.of(user) + 1) // 2)  # for this user
        return left > (0 if caller == user else self.of(caller))

    def take(self, caller: str) -> bool:
        """Returns whether the caller got a slot."""
        if not self.has_capacity(caller):
            return False
        self.add(caller, 1)
        return True

    def release(self, caller: str) -> None:
        """Frees one of the slots that `caller` holds."""
        self.add(caller, -1)


def is_cancelled() -> bool:
    """Returns whether the running task is being cancelled, as when its client has left."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


class QueueHooks(NamedTuple):
    """The callbacks through which a `FairQueue` interacts with the server that uses it."""

    has_client_left: Callable[[], bool] = is_cancelled  # asked by the task that frees a slot
    on_overtake: Callable[[], None] = lambda: None  # a slot was given to the newest request


NO_HOOKS: Final = QueueHooks()


@dataclasses.dataclass(slots=True, eq=False)
class Waiter[Slot]:
    """A caller's queued request for a slot. Times are by the loop's clock."""

    caller: str
    given: asyncio.Future[Slot]
    scope: Scope
    joined_s: float
    about: str = ""  # helps the owner of the queue to choose a slot
    is_admitted: bool = False
    # These two are set when it gets its slot.
    started_s: float = math.inf
    behind: Scope = ()  # the requests that kept it waiting


class _CallerQueue[Slot]:
    """One caller's waiters in a `FairQueue`, in order of arrival."""

    def __init__(self) -> None:
        self.waiters: collections.OrderedDict[Waiter[Slot], None] = collections.OrderedDict()
        # When the caller, and any name of its user, last freed a slot.
        self.caller_ended_s = self.user_ended_s = -math.inf

    def ends(self, among: Callable[[Waiter[Slot]], bool] | None) -> list[Waiter[Slot]]:
        """Returns the oldest and the newest of the waiters that `among` accepts."""
        found = []
        for waiters in (self.waiters, reversed(self.waiters)):
            for waiter in waiters:
                if not waiter.given.done() and (among is None or among(waiter)):
                    found.append(waiter)
                    break
            if not found or len(self.waiters) == 1:
                break
        return found

    def ahead_of(self, waiter: Waiter[Slot]) -> Scope:
        """Returns the narrowest scope whose requests were served while the waiter waited."""
        if self.caller_ended_s > waiter.joined_s:
            return waiter.scope
        return waiter.scope[:1] if self.user_ended_s > waiter.joined_s else ()


class FairQueue[Slot]:
    """A fair queue for slots: the waiting user that holds the fewest slots is next."""

    def __init__(
        self,
        each_max: int,
        waiting_max: int,
        on_refusal: Callable[[], None] = lambda: None,
        hooks: QueueHooks = NO_HOOKS,
    ) -> None:
        """Creates a queue for slots, of which one user holds at most `each_max` at a time."""
        self._each_max = each_max
        self._waiting_max = waiting_max
        self._on_refusal = on_refusal
        self._hooks = hooks
        self._order = QueueOrder()
        self._queues: dict[str, _CallerQueue[Slot]] = {}  # in the order of their callers' turns
        self.held = _SlotCounts()
        self.length = 0

    @property
    def waiting(self) -> list[Waiter[Slot]]:
        """All requests that wait in the queue for a slot."""
        return [waiter for queue in self._queues.values() for waiter in queue.waiters]

    def join(self, caller: str, about: str = "") -> Waiter[Slot]:
        """Queues a new request of `caller` for a slot, and returns it."""
        given: asyncio.Future[Slot] = asyncio.get_running_loop().create_future()
        scope = user_of(caller), caller
        waiter = Waiter(caller, given, scope, _now_s(), about, _is_admitted.get())
        self.add(waiter)
        return waiter

    def add(self, waiter: Waiter[Slot]) -> None:
        """Appends an existing request for a slot to the queue. It may wait in another queue too."""
        if waiter.caller not in self._queues:
            self._queues[waiter.caller] = _CallerQueue()
        self._queues[waiter.caller].waiters[waiter] = None
        self.length += 1

    def check_capacity(self, waiter: Waiter[Slot], what: str) -> None:
        """Removes the waiter and raises Unavailable if the queue, or its user's share of it, is
        full. `what` names the waiters in the message.
        """
        if waiter.given.done() or waiter.is_admitted:
            return
        callers = [other.caller for other in self.waiting if not other.is_admitted]
        user, why = user_of(waiter.caller), ""
        count, own = len(callers) - 1, sum(user_of(caller) == user for caller in callers) - 1
        of_name = callers.count(waiter.caller) - 1 if waiter.caller != user else 0
        own_max = self._waiting_max - self._waiting_max // _FOR_OTHERS
        if count >= self._waiting_max:
            why = f"busy: {count} {what} already (workers.queue_max)"
        elif own >= own_max or of_name >= own_max - own_max // _FOR_OTHERS:
            why = f"busy: {own} {what} for the same user already, and the rest is for others"
        if why:
            self.leave(waiter)
            self._on_refusal()
            raise Unavailable(why, next_step="try again in a few seconds, or try another node")

    def leave(self, waiter: Waiter[Slot]) -> None:
        """Removes the waiter from the queue, if it is there."""
        queue = self._queues.get(waiter.caller)
        if queue is None or waiter not in queue.waiters:
            return

        del queue.waiters[waiter]
        self.length -= 1
        if not queue.waiters:
            del self._queues[waiter.caller]
        if not self.length:
            self._order.reset()

    def first(
        self,
        has_capacity: Callable[[str], bool] | None = None,
        among: Callable[[Waiter[Slot]], bool] | None = None,
    ) -> Waiter[Slot] | None:
        """Returns the waiter that gets the next slot, or None. Users with fewer slots go first.

        `has_capacity` filters the callers, and `among` the waiters.
        """
        waiters = [
            waiter
            for caller, queue in self._queues.items()
            if has_capacity is None or has_capacity(caller)
            for waiter in queue.ends(among)
        ]
        if not waiters:
            return None

        chosen = waiters[0]
        if len(waiters) > 1:
            chosen = self._order.choose(waiters, self.held.of, _now_s())
        return chosen if self.held.of(user_of(chosen.caller)) < self._each_max else None

    def next(self) -> Waiter[Slot] | None:
        """Gives a slot to the queued request whose turn it is, and returns it; None if no waiter
        may have one.
        """
        if (chosen := self.first()) is not None:
            self.take(chosen)
        return chosen

    def take(self, waiter: Waiter[Slot]) -> None:
        """Removes the waiter from the queue, and counts a slot as held by its caller."""
        waiter.started_s = _now_s()
        waiter.behind = self._queues[waiter.caller].ahead_of(waiter)
        if self._overtakes(waiter):
            self._hooks.on_overtake()

        self._order.note_turn(waiter.scope, waiter.started_s)
        self.leave(waiter)
        self.held.add(waiter.caller, 1)

    def ended(self, waiter: Waiter[Slot], *, has_timed_out: bool = False) -> None:
        """Frees the slot that `waiter` was given, and moves its caller's other requests behind
        those of all other callers.

        The holder's own task should call this, so that the queue notices if the client has left.
        `has_timed_out`: the holder stopped at a time limit that includes its wait.
        """
        self.held.add(waiter.caller, -1)
        if not self.length:
            return

        now_s = _now_s()
        if has_timed_out or self._hooks.has_client_left():
            waited_s = waiter.started_s - waiter.joined_s
            self._order.note_abandoned(waiter.behind, waited_s, now_s - waiter.started_s, now_s)

        user = user_of(waiter.caller)
        names = [caller for caller in self._queues if user_of(caller) == user]
        for name in sorted(names, key=lambda name: name == waiter.caller):
            queue = self._queues[name] = self._queues.pop(name)
            queue.user_ended_s = now_s
            if name == waiter.caller:
                queue.caller_ended_s = now_s

    def _overtakes(self, waiter: Waiter[Slot]) -> bool:
        """Returns whether the waiter, which has just got its slot, was served before older requests
        because it is newer.
        """
        waited_s = waiter.started_s - waiter.joined_s
        if waited_s >= self._order.patient_after_s(waiter.scope, waiter.started_s):
            return False
        return any(next(iter(q.waiters)).joined_s < waiter.joined_s for q in self._queues.values())


def _now_s() -> float:
    return asyncio.get_running_loop().time()


class Slots:
    """A semaphore that shares its slots fairly among callers, as `Shares` does, with no limit on
    the queue or the wait. One event loop owns it."""

    def __init__(
        self, count_max: int, hooks: QueueHooks = NO_HOOKS, *, has_reserve: bool = True
    ) -> None:
        self.shares = Shares(count_max, has_reserve=has_reserve)
        self.line: FairQueue[None] = FairQueue(sys.maxsize, sys.maxsize, hooks=hooks)

    def ask(self, caller: str) -> Waiter[None]:
        """Requests a slot and returns the waiter, which the caller must later pass to `end`."""
        waiter = self.line.join(caller)
        # This overtakes nobody unfairly: every waiter for whom there was capacity has its slot.
        if self.shares.has_capacity(caller):
            self._give(waiter)
        return waiter

    def end(self, waiter: Waiter[None]) -> None:
        """Frees the slot that `waiter` holds, or removes it from the queue if it still waits."""
        if waiter.given.cancelled() or not waiter.given.done():
            self.line.leave(waiter)
            return
        self.shares.release(waiter.caller)
        self.line.ended(waiter)
        while (first := self.line.first(self.shares.has_capacity)) is not None:
            self._give(first)

    @contextlib.asynccontextmanager
    async def slot(self, caller: str) -> AsyncIterator[None]:
        """Waits for a slot and holds it."""
        waiter = self.ask(caller)
        try:
            await waiter.given
            yield
        finally:
            self.end(waiter)

    def _give(self, waiter: Waiter[None]) -> None:
        self.shares.add(waiter.caller, 1)
        self.line.take(waiter)
        waiter.given.set_result(None)


class FairSemaphore:
    """A semaphore that is fair among users, with a bounded queue and extra slots for long waits.

    One event loop owns it.
    """

    def __init__(
        self,
        count: int,
        waiting_max: int,
        what: str,
        extra: int,
        patience_s: float,
        on_refusal: Callable[[], None] = lambda: None,
        hooks: QueueHooks = NO_HOOKS,
    ) -> None:
        """Creates `count` regular slots and `extra` more. `what` names the waiters in errors.

        A caller that waited for `patience_s` may have an extra slot, and no user has two of those.
        A name that has a slot leaves the extra one to its user's other names. A caller that holds
        no slot `about` the same thing may have a further one, but not the last.
        """
        self._free, self._extra_free = count, extra
        self._line: FairQueue[bool] = FairQueue(count + extra, waiting_max, on_refusal, hooks)
        self._what = what
        self._patience_s = patience_s
        self._impatient: set[Waiter[bool]] = set()
        self._extras = _SlotCounts()
        self._holders: set[Waiter[bool]] = set()

    @contextlib.asynccontextmanager
    async def slot(self, caller: str, about: str = "") -> AsyncIterator[bool]:
        """Waits for a slot and holds it during a `with` block; yields whether it is one of the
        extra slots for callers that have waited long. Raises Unavailable when too many wait.
        """
        waiter = self._line.join(caller, about)
        self._serve()
        self._line.check_capacity(waiter, self._what)
        loop = asyncio.get_running_loop()
        timer = loop.call_later(self._patience_s, self._waited, waiter)
        try:
            yield await waiter.given
        finally:
            timer.cancel()
            self._forget(waiter)
            if waiter.given.done() and not waiter.given.cancelled():
                self._ended(waiter, is_extra=waiter.given.result())

    def _waited(self, waiter: Waiter[bool]) -> None:
        if not waiter.given.done():
            self._impatient.add(waiter)
            self._serve()

    def _forget(self, waiter: Waiter[bool]) -> None:
        self._line.leave(waiter)
        self._holders.discard(waiter)
        self._impatient.discard(waiter)

    def _ended(self, waiter: Waiter[bool], *, is_extra: bool) -> None:
        self._line.ended(waiter)
        if is_extra:
            self._extra_free += 1
            self._extras.add(waiter.caller, -1)
        else:
            self._free += 1
        self._serve()

    def _may_have_extra(self, waiter: Waiter[bool]) -> bool:
        if waiter not in self._impatient:
            return False
        caller, user = waiter.caller, user_of(waiter.caller)
        if not self._extras.of(user) and (caller == user or not self._line.held.of(caller)):
            return True
        if (
            not waiter.about
            or self._extra_free == 1
            or (caller != user and self._extras.of(caller))
        ):
            return False
        return all((one.caller, one.about) != (caller, waiter.about) for one in self._holders)

    def _serve(self) -> None:
        while self._free and (waiter := self._line.next()) is not None:
            self._free -= 1
            self._holders.add(waiter)
            waiter.given.set_result(False)

        while self._extra_free and self._impatient:
            if (waiter := self._line.first(among=self._may_have_extra)) is None:
                break
            self._extra_free -= 1
            self._extras.add(waiter.caller, 1)
            self._holders.add(waiter)
            self._line.take(waiter)
            waiter.given.set_result(True)
