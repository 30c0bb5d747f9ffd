"""Crawlers get few workers, and `quorepo top` sees the CPU of every worker."""

import asyncio
from unittest import mock

from quorepo.rpc.edge.reads import query_workers
from quorepo.rpc.edge.request.rights import ANYONE
from quorepo.storage.limits import StorageLimits
from quorepo.storage.workers.worker_pool import WorkerPool


def queries(count):
    return query_workers.QueryWorkers(mock.MagicMock(), count, 64, StorageLimits(), lambda: None)


async def test_anonymous_callers_get_a_quarter_of_the_workers_and_a_user_the_rest(monkeypatch):
    monkeypatch.setattr(query_workers, "_PATIENCE_S", 3600)
    workers, working, end = queries(8), [], asyncio.Event()

    async def ask(user):
        monkeypatch.setattr(query_workers, "user_served", lambda: user)
        async with workers.one():
            working.append(user)
            await end.wait()

    async with asyncio.TaskGroup() as group:
        for user in [ANYONE] * 7 + ["ada"] * 7:
            group.create_task(ask(user))
        while "ada" not in working:
            await asyncio.sleep(0)
        assert working == [ANYONE] * 2 + ["ada"] * 5
        end.set()
    assert len(working) == 14


async def test_cpu_of_a_query_in_a_dedicated_process_is_accounted(monkeypatch):
    monkeypatch.setattr(query_workers, "_PATIENCE_S", 0)
    monkeypatch.setattr(WorkerPool, "start", mock.AsyncMock())
    account = mock.Mock()
    shared = WorkerPool(2, StorageLimits(), 10, account=account)
    workers = query_workers.QueryWorkers(shared, 2, 10, None, None)

    async with workers.one(), workers.one() as own:
        monkeypatch.setattr(own, "charge_running_jobs", mock.Mock())
        workers.charge_running_jobs()
    workers.charge_running_jobs()

    assert own is not shared
    assert own._account is account
    own.charge_running_jobs.assert_called_once()


async def test_slow_queries_on_one_repository_block_no_other_repository_or_user(monkeypatch):
    monkeypatch.setattr(query_workers, "_PATIENCE_S", 0)
    workers, working, end = queries(2), [], asyncio.Event()

    async def ask(user, repository):
        monkeypatch.setattr(query_workers, "user_served", lambda: user)
        async with workers.one(repository):
            working.append(repository)
            await end.wait()

    async with asyncio.timeout(30), asyncio.TaskGroup() as group:
        for repository in ["big"] * 4 + ["tiny", "third"]:
            group.create_task(ask("ada", repository))
        group.create_task(ask("bob", "bobs"))
        while "bobs" not in working:
            await asyncio.sleep(0)
        assert working == ["big", "big", "tiny", "bobs"]
        end.set()
