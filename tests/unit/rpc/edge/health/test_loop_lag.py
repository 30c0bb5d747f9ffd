"""A blocked event loop shows in the metric, and the log names what blocks it."""

import asyncio
import logging
import time

import uvloop
from support.waiting import eventually

from quorepo.rpc.edge.health import loop_lag


def test_a_blocked_loop_is_measured_and_its_stack_is_logged_once(caplog, monkeypatch):
    monkeypatch.setattr(loop_lag, "_INTERVAL_S", 0.02)
    caplog.set_level(logging.INFO, loop_lag.__name__)
    lags = []

    async def culprit():
        with loop_lag.watch_loop_lag(lags.append):
            eventually(lambda: caplog.records)
            end_s = time.monotonic() + 0.2
            eventually(lambda: time.monotonic() > end_s)
            await asyncio.to_thread(eventually, lambda: len(lags) > 1)

    uvloop.run(culprit())
    [line] = caplog.records
    assert "test_loop_lag.culprit:" in line.fields["stack"]
    assert lags[0] > 0.2
