"""Batches concurrent work of one kind, as in a database's group commit.

Under each key one batch is under way, and all callers that arrive meanwhile form the next batch. No
timer collects them, so a lone caller does not wait.
"""

import asyncio
import contextvars
import dataclasses
from collections.abc import Awaitable, Callable, Hashable, Sequence

from quorepo.rpc.edge.request.phases import current_phases

# The next batch starts in parallel if one takes longer, so slow work delays others only briefly.
PATIENCE_S = 0.25


@dataclasses.dataclass(eq=False, slots=True)
class _Member[Item, Answer]:
    """One caller's item in a batch, with the future for its result."""

    item: Item
    answer: asyncio.Future[Answer | None]  # None: the caller does its work alone
    context: contextvars.Context
    batch: _Batch | None = None


@dataclasses.dataclass(eq=False, slots=True)
class _Batch:
    """A running batch, with the number of its callers that have not finished."""

    key: Hashable
    unanswered: int
    timer: asyncio.TimerHandle | None = None  # None: the next batch may start


class Batches[Item, Answer]:
    """Batches concurrent work by key, as in a database's group commit. Lives in one event loop."""

    def __init__(
        self,
        split: Callable[[Sequence[Item]], Sequence[Sequence[int]]],
        together: Callable[[Sequence[Item]], Awaitable[Sequence[Answer | None]]],
    ) -> None:
        """`split` sorts the positions of a batch's items into groups, which run side by side.

        `together` does the work of a group of two or more, in the context of its first caller. It
        gives each item an answer, or None if the caller must do its work alone.
        """
        self._split = split
        self._together = together
        self._waiting: dict[Hashable, list[_Member[Item, Answer]]] = {}  # has the busy keys
        self._tasks: set[asyncio.Task[None]] = set()

    async def join(
        self, key: Hashable, item: Item, alone: Callable[[], Awaitable[Answer]]
    ) -> Answer:
        """Adds an item to the next batch for `key` and returns its result; calls `alone` instead if
        the batch does not handle the item.

        A caller that is cancelled before its batch starts is left out of it.
        """
        loop = asyncio.get_running_loop()
        if key not in self._waiting:
            self._waiting[key] = []
            loop.call_soon(self._start, key)  # behind all callers that are ready to run now
        member: _Member[Item, Answer]
        member = _Member(item, loop.create_future(), contextvars.copy_context())
        self._waiting[key].append(member)
        try:
            answer = await member.answer
            return await alone() if answer is None else answer
        finally:
            if (batch := member.batch) is not None:
                batch.unanswered -= 1
                if not batch.unanswered:
                    self._end(batch)

    def _start(self, key: Hashable) -> None:
        members = [member for member in self._waiting.pop(key) if not member.answer.done()]
        if not members:
            return
        self._waiting[key] = []
        loop, batch = asyncio.get_running_loop(), _Batch(key, len(members))
        batch.timer = loop.call_later(PATIENCE_S, self._end, batch)
        for member in members:
            member.batch = batch
        groups = self._split([member.item for member in members]) if members[1:] else [[0]]
        for positions in groups:
            first, *others = group = [members[position] for position in positions]
            if others:
                task = loop.create_task(self._run(group), name="batch", context=first.context)
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
            else:
                first.answer.set_result(None)

    async def _run(self, group: Sequence[_Member[Item, Answer]]) -> None:
        # A phase of the shared work, such as the wait for a worker, is a phase of every caller.
        current_phases.set([p for member in group for p in member.context.get(current_phases, ())])
        try:
            answers = await self._together([member.item for member in group])
            for member, answer in zip(group, answers, strict=True):
                if not member.answer.done():
                    member.answer.set_result(answer)
        except Exception as error:  # noqa: BLE001 - it belongs to the callers
            for member in group:
                if not member.answer.done():
                    member.answer.set_exception(error)
        finally:
            for member in group:
                member.answer.cancel()  # of those without an answer: the loop ends

    def _end(self, batch: _Batch) -> None:
        if batch.timer is not None:
            batch.timer.cancel()
            batch.timer = None
            self._start(batch.key)
