"""Limits that several processes count in shared memory act like those of one process."""

import os
import random

import pytest

from quorepo.rpc.edge.request import uploads
from quorepo.rpc.edge.request.node_counts import BODY_BYTES, NodeCalls, NodeCounts, format_counts
from quorepo.storage.errors import Unavailable
from quorepo.storage.processes.process import shared_file
from quorepo.storage.workers.shares import Shares, named

MIB = 1024**2


@pytest.fixture
def rows():
    with shared_file("test") as file:
        format_counts(file.fileno(), 3)
        os.pwrite(file.fileno(), bytes(16), 0)  # a salt with which our callers do not collide
        return [NodeCounts(file.fileno(), row) for row in range(3)]


def test_request_limit_shared_by_processes_admits_like_one_process_even_after_crashes(rows):
    processes = [NodeCalls(12, counts) for counts in rows]
    single = Shares(12)
    noise = random.Random(1)
    held = [[] for _ in rows]
    verdicts = []
    for _ in range(5000):
        row = noise.randrange(3)
        step = noise.random()
        if step < 0.6:
            caller = noise.choice(["a", "a", "b", "c", named("a", "x"), named("a", "y")])
            verdicts.append(single.take(caller))
            assert processes[row].take(caller) == verdicts[-1]
            held[row] += [caller] * verdicts[-1]
        elif step < 0.61:
            rows[0].clear(row)
            while held[row]:
                single.release(held[row].pop())
        elif held[row]:
            single.release(held[row][-1])
            processes[row].release(held[row].pop())
    assert min(verdicts.count(True), verdicts.count(False)) > 500


async def test_body_memory_limit_counts_the_bodies_in_other_processes(rows, monkeypatch):
    async def read():
        async def chunks():
            yield bytes(2 * MIB)

        return await uploads.Incoming(chunks(), 60, int).read_all(32 * MIB, "limit")

    monkeypatch.setattr(uploads.BodyMemory, "counts", rows[0])
    rows[1].add(BODY_BYTES, 254 * MIB)
    assert len(await read()) == 2 * MIB
    rows[2].add(BODY_BYTES, 1)
    with pytest.raises(Unavailable):
        await read()
