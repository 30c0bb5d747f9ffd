"""A tick reads and visits only the mirrors that have changed or are due, and misses none."""

import functools
import math
import time

import pytest
from support.access import add_user, revoke

import quorepo
from quorepo.rpc.edge.mirrors import catalog, runner


@pytest.fixture
def tick(api, client, monkeypatch):
    """Runs one tick without a review. Returns the paths that it has read, and those that ran."""
    mirrors, read, ran = api.under_test.edge.mirror_runner, set(), set()
    waits = mirrors.permits.waits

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
    monkeypatch.setattr(mirrors.permits, "waits", lambda one: read.add(one.path) or waits(one))
    yield step
    for mirror in list(client.mirrors.list()):
        client.mirrors.remove(mirror.path, mirror.url)


def add(api, client, *paths):
    url = "http://" + api.under_test.url("never-called").partition("@")[2]
    for path in paths:
        client.repositories.create(path)
        client.mirrors.add(path, url, "push")


def test_only_a_changed_mirror_is_read(api, client, team, tick):
    idle, old, new = (f"{team}/{name}" for name in ("idle", "old", "new"))
    mirrors = api.under_test.edge.mirror_runner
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


def test_the_review_of_rights_reaches_every_mirror(api, endpoint, team, tick, monkeypatch):
    mirrors, paths = api.under_test.edge.mirror_runner, [f"{team}/{name}" for name in "abc"]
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
