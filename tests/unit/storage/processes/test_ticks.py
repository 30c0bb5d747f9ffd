"""Periodic tasks come to wake up together, and none gets slower."""

import math

import pytest

from quorepo.storage.processes.ticks import tick_pause_s


@pytest.mark.parametrize("error_s", [-0.001, 0.0, 0.004], ids=["early", "exact", "late"])
def test_periodic_tasks_started_apart_align_their_wakeups(error_s):
    wakeups = set()
    for number, interval_s in enumerate([0.25, 0.5, 0.5, 0.5, 1.0, 1.0, 2.0, 5.0]):
        now_s = 0.137 * number
        while (now_s := now_s + tick_pause_s(now_s, interval_s) + error_s) < 59.9:
            if now_s > 49.9:
                wakeups.add(round(now_s - error_s, 3))

    assert sorted(wakeups) == [50 + number / 4 for number in range(40)]


@pytest.mark.parametrize("interval_s", [0.0, 0.001, 0.2, 0.3, 1.5, 3600.0, math.inf])
def test_periodic_task_sleeps_between_seven_eighths_of_its_interval_and_the_full_interval(
    interval_s,
):
    for now_ms in range(2000):
        assert interval_s * 7 / 8 <= tick_pause_s(now_ms / 1000, interval_s) <= interval_s + 0.0021
