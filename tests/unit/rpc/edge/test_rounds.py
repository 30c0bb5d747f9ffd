"""Questions shared between requests: nobody is answered by a question older than itself."""

import asyncio
from collections.abc import Sequence

import pytest

from quorepo.rpc.edge.shared_rounds import Rounds
from quorepo.storage.errors import Unavailable


class Queries:
    """What was asked, each answered when the test says so."""

    def __init__(self) -> None:
        self.open: list[asyncio.Future[None]] = []
        self.asked = 0

    async def ask(self, items: Sequence[int], _timeout_s: float) -> Sequence[int]:
        answer: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.asked += 1
        self.open.append(answer)
        await answer
        return [-item for item in items]


async def _settle() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


async def test_callers_that_arrive_during_a_query_share_the_next_query() -> None:
    queries = Queries()
    rounds = Rounds(queries.ask)
    first = asyncio.create_task(rounds.ask(1, 30))
    await _settle()
    later = [asyncio.create_task(rounds.ask(number, 30)) for number in range(10)]
    await _settle()
    assert queries.asked == 1
    queries.open.pop().set_result(None)
    await first
    await _settle()
    assert not any(task.done() for task in later)
    assert queries.asked == 2
    queries.open.pop().set_result(None)
    assert await asyncio.gather(*later) == [-number for number in range(10)]
    assert queries.asked == 2


async def test_failed_query_fails_only_the_callers_that_shared_it() -> None:
    queries = Queries()
    rounds = Rounds(queries.ask)
    first = asyncio.create_task(rounds.ask(1, 30))
    await _settle()
    second = asyncio.create_task(rounds.ask(1, 30))
    await _settle()
    queries.open.pop().set_exception(Unavailable("no leader"))
    with pytest.raises(Unavailable, match="no leader"):
        await first
    await _settle()
    queries.open.pop().set_result(None)
    await second


async def test_cancelled_or_timed_out_caller_does_not_block_others() -> None:
    queries = Queries()
    rounds = Rounds(queries.ask)
    with pytest.raises(TimeoutError):
        await rounds.ask(1, 0.01)
    gone = asyncio.create_task(rounds.ask(1, 30))
    patient = asyncio.create_task(rounds.ask(1, 30))
    await _settle()
    gone.cancel()
    queries.open.pop().set_result(None)  # nobody waits for this one any more
    await _settle()
    queries.open.pop().set_result(None)
    await patient
    assert gone.cancelled()


async def test_slow_query_does_not_delay_the_next_query() -> None:
    queries = Queries()
    rounds = Rounds(queries.ask, overlap_after_s=0.01)
    first = asyncio.create_task(rounds.ask(1, 30))
    await _settle()
    second = asyncio.create_task(rounds.ask(2, 30))
    while queries.asked < 2 and not first.done():
        await asyncio.sleep(0)
    queries.open[1].set_result(None)
    assert await second == -2
    queries.open[0].set_result(None)
    assert await first == -1
