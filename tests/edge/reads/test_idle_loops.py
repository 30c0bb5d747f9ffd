"""A loop that has nothing to do reads no state until a state changes."""

from __future__ import annotations

import asyncio
import tempfile
import time

import pytest
from support.waiting import eventually

from quorepo.cluster.state.changes import Changes


@pytest.mark.parametrize("loop", ["expiry", "dispatch", "mirror_runner"])
def test_it_rests_until_the_next_change(api, loop, monkeypatch):
    server, reads = api.under_test, api.under_test.edge.reads
    looks, in_thread = [], reads.in_thread

    def noted(read):
        looks.append(time.monotonic())
        return in_thread(read)

    def rests():
        return looks and time.monotonic() > looks[-1] + 1.2  # longer than each loop's pause

    async def start():
        return asyncio.create_task(getattr(server.edge, loop).run())

    async def stop():
        task.cancel()
        await asyncio.wait([task])

    with tempfile.TemporaryFile() as file:
        monkeypatch.setattr(reads, "changes", Changes(file.fileno()))
    monkeypatch.setattr(reads, "in_thread", noted)
    task = server.do(start())
    try:
        eventually(rests, timeout_s=15, what="a rest")
        looks.clear()
        reads.changes.count()
        eventually(lambda: looks, what="a look after the change")
    finally:
        server.do(stop())
