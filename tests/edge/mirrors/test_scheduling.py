"""A tick reads and visits only the mirrors that have changed or are due, and misses none."""

import asyncio
import functools
import math
import time

import pytest
from support.access import add_user, revoke
from support.git import git
from support.http_backend import backend

import quorepo
from quorepo.rpc.features.mirrors import catalog, runner
from quorepo.storage.errors import OutcomeUnknown, Unavailable


@pytest.fixture
def tick(api, client, monkeypatch):
    """Runs one tick without a review. Returns the paths that it has read, and those that ran."""
    mirrors, read, ran = api.under_test.edge.mirrors.runner, set(), set()
    waits = mirrors.authorizer.suspension_reason

    async def run(turn):
        turn.due, turn.answered = time.monotonic() + 1000, turn.mirror.asked
        ran.add(turn.mirror.path)

    def step():
        read.clear()
        ran.clear()
        for _ in range(2):  # the second sees the ends of the runs
            api.under_test.do(mirrors.job().step())
        return {*read}, {*ran}

    monkeypatch.setattr(mirrors, "_reviewed", math.inf)
    monkeypatch.setattr(mirrors, "_take", run)
    monkeypatch.setattr(
        mirrors.authorizer, "suspension_reason", lambda one: read.add(one.path) or waits(one)
    )
    yield step
    for mirror in list(client.mirrors.list()):
        client.mirrors.remove(mirror.path, mirror.url)


def add(api, client, *paths):
    url = "http://" + api.under_test.url("never-called").partition("@")[2]
    for path in paths:
        client.repositories.create(path)
        client.mirrors.add(path, url, "push")


def test_scheduler_tick_reads_only_changed_mirrors(api, client, team, tick):
    idle, old, new = (f"{team}/{name}" for name in ("idle", "old", "new"))
    mirrors = api.under_test.edge.mirrors.runner
    add(api, client, idle, old)
    assert tick() == ({idle, old}, {idle, old})
    client.repositories.create(f"{team}/unrelated")
    assert (*tick(), mirrors._ready) == (set(), set(), set())
    client.repositories.update(old, description="a new revision")
    assert tick() == ({old}, {old})
    client.repositories.rename(old, new)
    assert tick()[0] == {new}
    key = client.repositories.get(new).repository_id
    client.repositories.delete(new)
    assert (*tick(), len(mirrors._turns)) == (set(), set(), 1)
    client.repositories.undelete(key)
    assert tick() == ({new}, {new})
    [mirror] = mirrors._catalog.mirrors[key]
    for result, troubled in ("it failed", [new]), (runner.MirrorOutcome(), []):
        change = functools.partial(mirrors._with_result, mirror, result)
        api.under_test.do(mirrors.folders.note(mirror, change))  # as another node would
        assert (*tick(), mirrors.troubled_paths) == ({new}, set(), troubled)


def test_periodic_owner_permission_check_covers_every_mirror(
    api, endpoint, team, tick, monkeypatch
):
    mirrors, paths = api.under_test.edge.mirrors.runner, [f"{team}/{name}" for name in "abc"]
    owner = add_user(api, "admin", f"{team}/")
    with quorepo.Client(endpoint, token=owner.token) as client:
        add(api, client, *paths)
    tick()
    revoke(api, owner.user, f"{team}/")
    monkeypatch.setattr(catalog, "_BATCH", 1)
    mirrors._reviewed = -math.inf
    assert len(tick()[0]) == 2
    tick()
    assert (mirrors.troubled_paths, mirrors._turns) == (paths, {})


async def unavailable(*_, **__):
    raise Unavailable("the disk is slow")


@pytest.fixture
def running(api, client, team, tick, monkeypatch, tmp_path):
    """Starts a pull and a push that never end, and returns their tasks."""
    mirrors, tasks = api.under_test.edge.mirrors.runner, {}

    async def run(turn):
        turn.due = time.monotonic() + 1000  # as if a change had started it early
        tasks[turn.mirror.direction] = asyncio.current_task()
        await asyncio.Event().wait()

    monkeypatch.setattr(mirrors, "_take", run)
    add(api, client, f"{team}/pushed")
    git("init", "--quiet", "--bare", str(tmp_path / "source.git"))
    with backend(tmp_path) as served:
        client.mirrors.add(f"{team}/pulled", served.url("source.git"), "pull")
    tick()
    yield tasks
    api.under_test.do(mirrors.job().close())


def test_unavailable_raft_core_cancels_no_pull_and_only_postpones_a_push(
    api, tick, running, monkeypatch
):
    edge, pull, push = api.under_test.edge, running[runner.PULL], running[runner.PUSH]
    with monkeypatch.context() as patch:
        patch.setattr(api.under_test.core, "status", unavailable)
        patch.setattr(edge.external.outbound_policy, "_may_send_until", 0)
        with pytest.raises(Unavailable):
            tick()
    assert (pull.cancelling(), push.cancelling()) == (0, 1)

    tick()
    assert (running[runner.PULL], pull.cancelling()) == (pull, 0)
    assert running[runner.PUSH] is not push


def test_slow_state_write_cancels_no_running_sync(api, tick, running, monkeypatch):
    async def sweep():
        raise OutcomeUnknown("the disk is slow")

    monkeypatch.setattr(api.under_test.edge.mirrors.runner, "_sweep", sweep)
    with pytest.raises(OutcomeUnknown):
        tick()
    assert not any(task.cancelling() for task in running.values())


def test_new_raft_term_cancels_all_running_syncs(api, tick, running, monkeypatch):
    async def later_term(*_):
        return 7

    tasks = list(running.values())
    monkeypatch.setattr(runner, "term_led", later_term)
    tick()
    assert [task.cancelling() for task in tasks] == [1, 1]


def test_failed_scheduler_tick_misses_no_change(api, client, team, tick, monkeypatch):
    def fail(*_):
        raise Unavailable("the disk is slow")

    add(api, client, path := f"{team}/app")
    tick()
    client.repositories.update(path, description="a new revision")
    with monkeypatch.context() as patch:
        patch.setattr(runner, "counters", fail)
        with pytest.raises(Unavailable):
            tick()
    assert tick()[1] == {path}
