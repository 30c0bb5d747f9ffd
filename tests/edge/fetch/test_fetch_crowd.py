"""Many who ask for the same at once cost one node the work of one."""

import asyncio
import hashlib
import random
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from support.edge import EdgeUnderTest
from support.git import WorkTree
from support.raw_http import FETCH_TYPE, packet, request
from support.waiting import eventually

from quorepo.storage.workers.jobs import Job

CLIENTS = 100


def test_a_hundred_identical_clones_at_once_are_built_once(
    server: EdgeUnderTest, work: WorkTree, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Far more than the node has workers or places in their queue: who shares needs neither."""
    head = work.commit("first", {"noise": random.Random(1).randbytes(300_000)})
    work.git("push", "--quiet", server.url(path), "main")
    server.settle()
    run = server.edge.pools.workers.run
    jobs: list[str] = []
    all_are_here = asyncio.Event()

    async def held(job: Job[Any], *arguments: Any) -> Any:
        jobs.append(job.name)
        await all_are_here.wait()
        return await run(job, *arguments)

    monkeypatch.setattr(server.edge.pools.workers, "run", held)
    body = packet(f"want {head}\n".encode()) + b"0000" + packet(b"done\n")
    ask = ("POST", f"/{path}/git-upload-pack", body, {"Content-Type": FETCH_TYPE})
    served = server.edge.base.metrics.in_flight.labels("git-upload-pack")
    with ThreadPoolExecutor(CLIENTS) as pool:
        asked = [pool.submit(request, server, *ask) for _ in range(CLIENTS)]
        eventually(lambda: served._value.get() == CLIENTS, timeout_s=15, what="all are here")
        server.loop.call_soon_threadsafe(all_are_here.set)
        answers = [future.result().body for future in asked]
    assert jobs == ["build_pack"]
    [answer] = set(answers)
    pack = answer.removeprefix(packet(b"NAK\n"))
    assert pack.startswith(b"PACK")
    assert hashlib.sha1(pack[:-20]).digest() == pack[-20:]


def test_more_distinct_clones_than_worker_slots_queue_instead_of_failing(
    server, work, path, monkeypatch
) -> None:
    """Five times as many as the node has slots, and as its workers have room in their queue."""
    head = work.commit("first", {"a": "a\n"})
    work.git("push", "--quiet", server.url(path), "main")
    slots, run = server.edge.config.workers.queue_max, server.edge.pools.workers.run
    all_are_here = asyncio.Event()

    async def held(*arguments: Any) -> Any:
        await all_are_here.wait()
        return await run(*arguments)

    def clone(number: int) -> bytes:
        lines = (f"want {head} filter\n", f"filter blob:limit={number + 1}\n")
        body = b"".join(packet(line.encode()) for line in lines) + b"0000" + packet(b"done\n")
        headers = {"Content-Type": FETCH_TYPE}
        return request(server, "POST", f"/{path}/git-upload-pack", body, headers).body

    monkeypatch.setattr(server.edge.pools.workers, "run", held)
    with ThreadPoolExecutor(5 * slots) as pool:
        answers = pool.map(clone, range(5 * slots))
        try:
            eventually(lambda: server.edge.pools.fetch_slots.waiting == 4 * slots)
        finally:
            server.loop.call_soon_threadsafe(all_are_here.set)
        assert all(answer.startswith(packet(b"NAK\n") + b"PACK") for answer in answers)
