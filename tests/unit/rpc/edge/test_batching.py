"""Callers that wait together are served together, and none holds up or harms another."""

import asyncio

from quorepo.rpc.edge.writes import batching


class Work:
    """Records its groups, and answers once `may_end` is set."""

    def __init__(self):
        self.groups = asyncio.Queue()
        self.may_end = asyncio.Event()
        self._batches = batching.Batches(lambda items: [range(len(items))], self._do)

    async def _do(self, items):
        self.groups.put_nowait(items)
        await self.may_end.wait()
        return items

    def start(self, item):
        async def alone():
            return (await self._do([item]))[0]

        return asyncio.create_task(self._batches.join("key", item, alone))


async def test_calls_that_arrive_during_a_batch_form_the_next_batch(monkeypatch):
    monkeypatch.setattr(batching, "PATIENCE_S", 3600)
    work = Work()
    tasks = [work.start("a")]
    assert await work.groups.get() == ["a"]
    for item in "bcd":
        tasks.append(work.start(item))
        await asyncio.sleep(0)
    tasks.pop(2).cancel()
    work.may_end.set()
    assert await asyncio.gather(*tasks) == ["a", "b", "d"]
    assert await work.groups.get() == ["b", "d"]
    assert not work._batches._waiting


async def test_cancelled_caller_does_not_cancel_its_batch():
    work = Work()
    first, second = work.start("a"), work.start("b")
    assert await work.groups.get() == ["a", "b"]
    first.cancel()
    await asyncio.wait([first])
    work.may_end.set()
    assert await second == "b"


async def test_next_batch_starts_while_a_slow_batch_still_runs():
    work = Work()
    slow = work.start("a")
    await work.groups.get()
    later = work.start("b")
    assert await work.groups.get() == ["b"]
    work.may_end.set()
    assert await asyncio.gather(slow, later) == ["a", "b"]
    assert not work._batches._waiting
