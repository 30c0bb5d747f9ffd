"""After a burst, a queue carries its former load again, though clients time out and retry."""

import asyncio
import contextlib
import itertools
import math
import random

import pytest
from support.load.virtual_bursts import Job, arrivals, serve

from quorepo.rpc.edge.request.request_context import counted_as
from quorepo.rpc.edge.writes.branch_queues import BranchQueues
from quorepo.storage.workers.queue_order import QueueOrder
from quorepo.storage.workers.shares import FairSemaphore, QueueHooks, Slots, named

BURST_S = 30.0  # when it begins
OVER_S = BURST_S + 8 + 3 * 8  # its last job has given up


def semaphore(count=1, **more):
    return FairSemaphore(count, 10**6, "jobs wait", extra=0, patience_s=1, **more).slot


def worker():
    """One slot that needs half a second to start again after a cancel, as a killed worker does."""
    slot, ready_s = semaphore(), 0.0

    @contextlib.asynccontextmanager
    async def run(caller):
        nonlocal ready_s
        now = asyncio.get_running_loop().time
        async with slot(caller):
            await asyncio.sleep(ready_s - now())
            try:
                yield
            except asyncio.CancelledError:
                ready_s = now() + 0.5
                raise

    return run


def one_after_another(*queues):
    @contextlib.asynccontextmanager
    async def both(caller):
        async with queues[0](caller), queues[1](caller):
            yield

    return both


def branch():
    queues = BranchQueues(10, 10**6)

    @contextlib.asynccontextmanager
    async def turn(caller):
        with counted_as(caller):
            async with queues.turn("main"):
                yield

    return turn


QUEUES = {
    "worker": worker,
    "branch": branch,
    "slots, then a worker": lambda: one_after_another(Slots(16).slot, worker()),
}
CALLERS = {
    "one user": lambda number: "ci",
    "five users": lambda number: f"team{number % 5}",
    "a user for each job": lambda number: f"job{number}",
    "a name for each job": lambda number: named("ci", f"job{number}"),
}


def burst_and_load(chance, size, caller_of, gap_s=1.4, end_s=OVER_S + 90):
    """Returns the jobs of a burst of 8 s, and those of a steady load of 70 %."""
    numbers = itertools.count()
    burst = [Job(BURST_S + chance.uniform(0, 8), caller_of(next(numbers))) for _ in range(size)]
    steady = [Job(time, caller_of(next(numbers))) for time in arrivals(chance, 0, end_s, gap_s)]
    return burst, steady


@pytest.mark.parametrize(
    ("queue", "callers", "size"),
    [
        *itertools.product(QUEUES, CALLERS, [20, 40]),
        ("slots, then a worker", "one user", 400),
        ("worker", "a name for each job", 400),
    ],
)
def test_steady_load_is_served_again_after_a_burst(queue, callers, size):
    for seed in [size, size + 1] if size < 400 else [0]:
        burst, steady = burst_and_load(random.Random(seed), size, CALLERS[callers])
        serve(QUEUES[queue](), burst + steady)

        assert all(job.took_s < 8 for job in steady if job.begins_s < BURST_S - 8)
        assert all(job.took_s < math.inf for job in steady if job.begins_s > OVER_S + 10), seed
        assert all(job.took_s < 8 for job in steady if job.begins_s > OVER_S + 60), seed


@pytest.mark.parametrize(
    "seed", [*range(4), *(pytest.param(n, marks=pytest.mark.slow) for n in range(4, 50))]
)
def test_steady_load_is_served_again_after_a_burst_for_random_timeouts_and_slot_counts(seed):
    chance = random.Random(seed)
    slots, unit_s = chance.choice([1, 2]), chance.choice([0.02, 1.0, 30.0])
    timeouts = chance.sample([5, 8, 15, 30], chance.randint(1, 3))
    caller_of = chance.choice(list(CALLERS.values()))
    burst, steady = burst_and_load(chance, 100 * slots, caller_of, 1.4 / slots, end_s=330)
    for job in burst + steady:
        job.begins_s *= unit_s
        job.work_s = unit_s * chance.uniform(0.3, 1.7)
        job.timeout_s = unit_s * chance.choice(timeouts)

    serve(semaphore(slots), burst + steady)

    assert all(job.took_s < math.inf for job in steady if job.begins_s > 200 * unit_s)


@pytest.mark.parametrize("callers", CALLERS)
def test_clients_that_never_give_up_are_all_served(callers):
    burst, steady = burst_and_load(random.Random(1), 40, CALLERS[callers], end_s=300)
    for job in burst + steady:
        job.attempts = 100

    serve(worker(), burst + steady)

    assert max(job.done_s for job in burst) < 300, "while the steady load went on"


@pytest.mark.parametrize("callers", CALLERS)
@pytest.mark.parametrize("queue", ["worker", "slots, then a worker"])
def test_an_overload_wastes_little_work_and_starves_no_patient_client(queue, callers):
    chance, caller_of = random.Random(1), CALLERS[callers]
    flood = [Job(time, caller_of(n)) for n, time in enumerate(arrivals(chance, 0, 100, 0.5))]
    patient = [Job(time, caller_of(1000 + time), timeout_s=math.inf) for time in range(7, 70, 13)]

    serve(QUEUES[queue](), flood + patient)

    assert sum(job.done_s < 100 for job in flood + patient) > 80
    assert max(job.took_s for job in patient) < 30


@pytest.mark.parametrize("flooder", ["one user", "a name for each job"])
def test_flooding_user_changes_neither_share_nor_order_of_another_user(flooder):
    times = arrivals(random.Random(1), 0, 150, 0.2)
    flood = [Job(time, CALLERS[flooder](number)) for number, time in enumerate(times)]
    other = [Job(40 + number / 10, "other", timeout_s=math.inf) for number in range(40)]

    serve(semaphore(), flood + other)

    assert other == sorted(other, key=lambda job: job.done_s)
    assert other[-1].done_s <= 40 + 2 * len(other) + 1, "every second turn"


def test_busy_users_do_not_overtake_a_quiet_user_in_lifo_mode():
    chance = random.Random(1)
    burst, _ = burst_and_load(chance, 40, CALLERS["a user for each job"])
    busy = [Job(time, user) for user in "ab" for time in arrivals(chance, 0, 120, 0.3)]
    quiet = [Job(time, f"quiet{time}", attempts=1) for time in range(int(OVER_S), 110, 5)]

    serve(semaphore(), burst + busy + quiet)

    assert max(job.took_s for job in quiet) < 4


def test_queue_turns_lifo_only_after_work_was_wasted_on_a_client_that_waited_too_long():
    overtakes = []
    queue = semaphore(hooks=QueueHooks(on_overtake=lambda: overtakes.append(1)))
    hasty = [
        Job(0.0, work_s=1),
        Job(0.1, work_s=100, timeout_s=10, attempts=1),  # its work is too long anyway
        Job(0.2, timeout_s=5, attempts=1),  # it leaves before its turn
    ]
    first = [Job(1 + number, timeout_s=math.inf) for number in range(30)]
    serve(queue, hasty + first)
    assert first == sorted(first, key=lambda job: job.done_s)
    assert not overtakes

    burst = [Job(number / 10) for number in range(20)]
    later = [Job(30 + number / 10, timeout_s=math.inf) for number in range(20)]
    serve(queue, burst + later)
    assert overtakes
    assert later == sorted(later, key=lambda job: job.done_s), "the backlog was over"


def test_learned_client_timeout_expires_even_during_a_backlog():
    order = QueueOrder()
    order.note_abandoned((), waited_s=7, worked_s=1, now_s=0)
    assert order.patient_after_s(("ada", "ci"), now_s=63) == 10
    assert order.patient_after_s(("ada", "ci"), now_s=64) == 0
