"""One caller with much work leaves places for others."""

import asyncio

import pytest

from quorepo.storage.errors import Unavailable
from quorepo.storage.workers.shares import FairSemaphore, Shares, Slots, admitted, named


class Asker:
    """Holds a place, once it has one, until the test ends it."""

    def __init__(self, slots: FairSemaphore, caller: str) -> None:
        self.has_place, self.end = asyncio.Event(), asyncio.Event()
        self.task = asyncio.create_task(self._ask(slots, caller))

    async def _ask(self, slots: FairSemaphore, caller: str) -> None:
        async with slots.slot(caller):
            self.has_place.set()
            await self.end.wait()

    async def finish(self) -> None:
        self.end.set()
        await self.task


async def _askers(slots: FairSemaphore, *callers: str) -> list[Asker]:
    made = []
    for caller in callers:
        made.append(Asker(slots, caller))
        await asyncio.sleep(0)  # in this order
    return made


async def test_other_caller_gets_an_extra_slot_when_one_caller_holds_all() -> None:
    slots = FairSemaphore(1, 100, "jobs wait", extra=2, patience_s=0.01)
    first, second, third = await _askers(slots, "busy", "busy", "busy")
    await first.has_place.wait()
    await second.has_place.wait()  # an extra one
    (other,) = await _askers(slots, "other")
    await other.has_place.wait()
    assert not third.has_place.is_set()
    await first.finish()
    await third.has_place.wait()
    await asyncio.gather(second.finish(), third.finish(), other.finish())
    # All are free again.
    again = await _askers(slots, "busy", "busy", "other")
    for asker in again:
        await asker.has_place.wait()
    await asyncio.gather(*(asker.finish() for asker in again))


async def test_caller_with_the_fewest_slots_is_served_next() -> None:
    slots = FairSemaphore(2, 100, "jobs wait", extra=0, patience_s=1000)
    first, second, third, other = await _askers(slots, "busy", "busy", "busy", "other")
    await first.finish()
    await other.has_place.wait()
    assert not third.has_place.is_set()
    await second.finish()
    await third.has_place.wait()
    await asyncio.gather(third.finish(), other.finish())


async def test_cancelled_caller_releases_its_slot() -> None:
    slots = FairSemaphore(1, 100, "jobs wait", extra=0, patience_s=1000)
    first, second, third, last = await _askers(slots, *"abcd")
    second.task.cancel()
    first.task.cancel()
    await third.has_place.wait()
    third.end.set()
    last.task.cancel()
    await asyncio.gather(third.task, last.task, return_exceptions=True)
    async with slots.slot("e") as is_extra:
        assert not is_extra


async def test_jobs_of_an_already_admitted_request_bypass_the_queue_limit() -> None:
    slots = FairSemaphore(1, 2, "jobs wait", extra=0, patience_s=1000)
    with admitted():
        waiting = await _askers(slots, *["busy"] * 10)
    waiting += await _askers(slots, "busy", "other")
    with pytest.raises(Unavailable, match="2 jobs wait already"):
        await Asker(slots, "third").task
    with admitted():
        waiting += await _askers(slots, "third")
    for asker in waiting:
        asker.end.set()
    await asyncio.gather(*(asker.task for asker in waiting))


async def test_one_user_cannot_fill_the_whole_queue() -> None:
    slots = FairSemaphore(1, 4, "jobs wait", extra=0, patience_s=1000)
    waiting = await _askers(slots, "busy", "busy", "busy", "busy")
    with pytest.raises(Unavailable, match="3 jobs wait for the same user"):
        await Asker(slots, "busy").task
    waiting += await _askers(slots, "other")
    with pytest.raises(Unavailable, match="queue_max"):
        await Asker(slots, "third").task
    for asker in waiting:
        asker.end.set()
    await asyncio.gather(*(asker.task for asker in waiting))


async def test_callers_share_a_single_slot_round_robin() -> None:
    slots, served = FairSemaphore(1, 100, "jobs wait", extra=0, patience_s=1000), []

    async def ask(caller: str) -> None:
        async with slots.slot(caller):
            served.append(caller)
            await asyncio.sleep(0)

    await asyncio.gather(*map(ask, "aaaabbc"))
    assert "".join(served) == "abcabaa"


@pytest.mark.parametrize(
    ("count", "expected"), [(64, [64, 8, 4, 2, 1, 1, 0]), (2, [2, 1, 0]), (1, [1, 1, 0])]
)
def test_lone_caller_gets_all_slots_and_later_callers_get_shrinking_shares(count, expected) -> None:
    shares = Shares(count)
    got = [sum(shares.take(str(caller)) for _ in range(100)) for caller in range(len(expected))]
    assert got == expected
    shares.release("0")
    assert shares.take("newcomer")


@pytest.mark.parametrize(("count", "expected"), [(64, [48, 8, 4, 2, 1, 1, 0]), (2, [1, 1, 0])])
def test_end_users_behind_one_account_share_its_slots_and_none_takes_all(count, expected) -> None:
    shares = Shares(count)
    names = [named("platform", str(number)) for number in range(len(expected))]
    assert [sum(shares.take(name) for _ in range(100)) for name in names] == expected
    assert shares.taken == count
    assert shares.take("other")


async def test_end_users_behind_one_account_alternate_within_that_accounts_turns() -> None:
    slots, served = FairSemaphore(1, 100, "jobs wait", extra=0, patience_s=1000), []

    async def ask(letter: str) -> None:
        async with slots.slot("x" if letter == "x" else named("platform", letter)):
            served.append(letter)
            await asyncio.sleep(0)

    await asyncio.gather(*map(ask, "aaabcxxx"))
    assert "".join(served) == "axbxcxaa"


async def test_busy_end_user_of_a_shared_account_leaves_a_slot_and_queue_space_for_the_others() -> (
    None
):
    slots = FairSemaphore(1, 8, "jobs wait", extra=2, patience_s=0)
    busy = await _askers(slots, *[named("platform", "busy")] * 6)
    with pytest.raises(Unavailable, match="5 jobs wait for the same user"):
        await Asker(slots, named("platform", "busy")).task
    (quiet,) = await _askers(slots, named("platform", "quiet"))
    await quiet.has_place.wait()
    third, other = await _askers(slots, named("platform", "third"), "other")
    await other.has_place.wait()
    assert not any(asker.has_place.is_set() for asker in (third, *busy[1:]))
    await asyncio.gather(*(asker.finish() for asker in (*busy, quiet, third, other)))


async def test_end_user_at_its_slot_limit_does_not_keep_other_callers_from_a_free_slot() -> None:
    slots, name = Slots(4), named("platform", "busy")
    first, *_ = [slots.ask("other") for _ in range(3)]
    assert slots.ask(name).given.done()
    of_name, of_other = slots.ask(name), slots.ask("other")
    slots.end(first)
    assert (of_name.given.done(), of_other.given.done()) == (False, True)
