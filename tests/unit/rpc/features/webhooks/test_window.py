"""A receiver gets as many requests at once as it can answer. All times here are virtual."""

import asyncio
import functools
import itertools
import logging

import pytest
from support.modelled_receivers import Server, now, sending_to
from support.virtual_time import run_in_virtual_time

from quorepo.rpc.features.webhooks.outbox import _PAUSE_MAX_S
from quorepo.rpc.features.webhooks.receivers import ResizableSemaphore
from quorepo.rpc.features.webhooks.slots import _OF_A_WEBHOOK_MAX
from quorepo.rpc.features.webhooks.window import Outcome, Window


def in_virtual_time(test):
    @functools.wraps(test)
    def run(**arguments):
        run_in_virtual_time(test(**arguments))

    return run


@pytest.fixture(autouse=True)
def _no_line_for_each_failure(caplog):
    caplog.set_level(logging.ERROR, "quorepo.rpc.features.webhooks.outbox")


def always(_):
    return True


def never(_):
    return False


def is_odd(due):
    return due.event.path.startswith("team/odd")


def test_concurrency_window_stays_within_its_bounds_for_every_outcome():
    sizes, flags = (1, 1.5, 2, 3, 8, 64), (False, True)
    windows = itertools.starmap(Window, itertools.product([64], sizes, sizes, (0.1, 12)))
    outcomes = itertools.product(flags, flags, (0, 7, 15), (0, 1, 63), (0, 3, 1000))
    for window, outcome in itertools.product(windows, itertools.starmap(Outcome, outcomes)):
        after = window.after(outcome)
        assert 1 <= after.retry_slots <= after.slots <= 64
        assert after.retry_slots < after.slots or after.slots == 1
        if outcome.is_delivered:
            assert window.size <= after.size <= window.size + 1
        elif outcome.is_retry:
            assert (after.size, after.retry_size <= window.retry_size) == (window.size, True)
        else:
            assert after.size <= window.size


def test_low_traffic_does_not_grow_the_concurrency_window():
    window = Window(64)
    assert window.after(Outcome(True, False, 0.1, 0, 0)).size == window.size


@pytest.mark.parametrize(
    ("work_s", "workers", "repositories"), [(1, 1, 80), (4, 1, 80), (10, 1, 80), (4, 4, 200)]
)
@in_virtual_time
async def test_slow_receiver_gets_few_duplicate_deliveries(work_s, workers, repositories):
    server = Server(work_s, workers)
    async with sending_to(server) as sender:
        took_s = await sender.delivered(sender.backlog(repositories, events=2))
    assert server.handled < 1.4 * 2 * repositories
    assert took_s < 1.4 * 2 * repositories * work_s / workers


@pytest.mark.parametrize(("outage", "repositories"), [("refuses", 800), ("hangs", 80)])
@in_virtual_time
async def test_slow_receiver_gets_its_backlog_promptly_with_few_duplicates_after_an_outage(
    outage, repositories
):
    server = Server(1, workers=1)
    async with sending_to(server) as sender:
        setattr(server, outage, always)
        events = sender.backlog(repositories) + sender.backlog(repositories // 8)
        await asyncio.sleep(30)
        setattr(server, outage, never)
        took_s = await sender.delivered(events) - 30
    assert server.handled < 1.15 * len(events)
    assert took_s < 1.15 * len(events) + 15


@in_virtual_time
async def test_concurrency_is_reduced_when_a_fast_receiver_turns_slow(caplog):
    caplog.set_level(logging.INFO, "quorepo.rpc.features.webhooks.receivers")
    server = Server(0.01, workers=1)
    async with sending_to(server) as sender:
        await sender.delivered(sender.backlog(100))
        server.work_s = 2
        assert await sender.delivered(sender.backlog(200)) < 1.4 * 400
    assert sender.metrics.registry.get_sample_value("quorepo_webhook_slowdowns_total")
    assert 0 < caplog.messages.count("webhook concurrency reduced") <= 10


@in_virtual_time
async def test_the_webhooks_of_one_receiver_share_its_window():
    server = Server(1, workers=1)
    async with sending_to(server) as sender:
        urls = [f"https://ci.example/notify?job={number}" for number in range(100)]
        await sender.delivered([sender.add(f"team{n}/app", url) for n, url in enumerate(urls)])
    assert server.handled < 1.2 * len(urls)


@pytest.mark.parametrize("work_s", [0.05, 12])
@in_virtual_time
async def test_deliveries_to_a_parallel_receiver_reach_full_concurrency_within_two_round_trips(
    work_s,
):
    server = Server(work_s)
    async with sending_to(server) as sender:
        took_s = await sender.delivered(sender.backlog(800))
    rounds = 800 / _OF_A_WEBHOOK_MAX
    assert rounds * work_s < took_s < (rounds + 2) * (work_s + 0.002)
    assert server.requests == 800


@pytest.mark.parametrize(
    ("outage", "work_s", "delay_s_max"),
    [("refuses", 0.05, _PAUSE_MAX_S), ("hangs", 0.05, 20), ("refuses", 8, 40), ("hangs", 8, 240)],
)
@in_virtual_time
async def test_deliveries_to_a_parallel_receiver_regain_full_concurrency_after_an_outage(
    outage, work_s, delay_s_max
):
    server = Server(work_s)
    async with sending_to(server) as sender:
        setattr(server, outage, always)
        events = sender.backlog(50, events=8)
        await asyncio.sleep(100)
        setattr(server, outage, never)
        took_s = await sender.delivered(events) - 100
    assert took_s < len(events) / _OF_A_WEBHOOK_MAX * work_s + delay_s_max


@pytest.mark.parametrize("allowed", [1, 4])
@in_virtual_time
async def test_rate_limiting_receiver_is_kept_busy_with_few_retries(allowed):
    server = Server(1)
    server.refuses = lambda _: server.load >= allowed
    async with sending_to(server) as sender:
        took_s = await sender.delivered(sender.backlog(200))
    assert server.requests < 4 * 200
    assert took_s < 200 / allowed + _PAUSE_MAX_S


@pytest.mark.parametrize("fault", ["hangs", "refuses"])
@in_virtual_time
async def test_an_event_that_always_fails_delays_no_other_repository(fault):
    server = Server(0.05)
    setattr(server, fault, is_odd)
    async with sending_to(server) as sender:
        sender.add("team/odd")
        trickle = []
        for _ in range(8):
            await asyncio.sleep(17)
            trickle.append(sender.add("team/app"))
        assert await sender.delivered(trickle) < 0.1
        assert await sender.delivered(sender.backlog(320)) < 1


@in_virtual_time
async def test_many_events_that_hang_hold_back_neither_new_ones_nor_a_first_retry():
    server = Server(0.05)
    server.hangs = is_odd
    async with sending_to(server) as sender:
        sender.backlog(20, name="team/odd")
        await asyncio.sleep(1000)
        await sender.delivered([sender.add("team/app")])
        assert await sender.delivered(sender.backlog(320)) < 1

        refused_until = now() + 0.1
        server.refuses = lambda _: now() < refused_until
        assert await sender.delivered([sender.add("team/app")]) < 50


@in_virtual_time
async def test_tenants_take_turns_at_a_slow_receiver():
    async with sending_to(Server(4, workers=1)) as sender:
        sender.backlog(20, name="busy/r")
        await asyncio.sleep(5)
        calm = sender.add("calm/app", "https://ci.example/hook?calm")
        await sender.delivered([calm])
        assert sum(key.startswith("busy") for key in sender.waited_s) < 15


@in_virtual_time
async def test_skipped_delivery_does_not_wait_for_a_slot():
    server = Server(0.05)
    server.hangs = is_odd
    async with sending_to(server) as sender:
        skipped = sender.backlog(20, name="team/odd")
        await asyncio.sleep(300)
        [box] = sender.boxes.values()
        sender.skips.update(skipped)
        box.apply_skips()
        box.apply_skips()
        await asyncio.sleep(0.01)
        assert [entry.delivery.state for entry in box.state(()).finished] == ["skipped"] * 20

        server.hangs = never
        assert await sender.delivered(sender.backlog(20, name="team/odd")) < 1


@pytest.mark.parametrize("build_s", [0.001, 3])
@in_virtual_time
async def test_webhook_deliveries_pause_while_the_senders_lease_is_unconfirmed_and_none_repeats(
    build_s,
):
    server = Server(4)
    async with sending_to(server) as sender:
        sender.build_s = build_s
        events = sender.backlog(50, events=3)
        await asyncio.sleep(7.5)
        sender.is_confirmed = False
        await asyncio.sleep(1.5)
        before = server.requests
        await asyncio.sleep(100)
        assert 0 < before == server.requests == len(sender.waited_s) < len(events)

        sender.is_confirmed = True
        await sender.delivered(events)
    assert server.requests == len(events)


async def test_cancelled_semaphore_waiter_does_not_release_the_holders_slot():
    slots = ResizableSemaphore(1)
    async with slots.slot("holder"):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0), slots.slot("waiter"):
                pass
        assert slots.taken == 1
