"""A webhook gets every event after its creation, in order, whatever its receiver does meanwhile."""

import asyncio
import contextlib
import time

import pytest
from support.access import add_user, create, delete, rename, revoke
from support.grpc_api import serving_api
from support.levels import raise_level
from support.webhook_receiver import ANSWER, SECRET, receiving

import quorepo
from quorepo import errors
from quorepo.internal.v1.core_pb2 import CoreStatus
from quorepo.rpc.edge.health.judgement import judge
from quorepo.rpc.edge.webhooks import dispatch, outbox
from quorepo.v1.cluster_pb2 import GetStatusResponse


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    callbacks = {"allow_http": True, "allow_private": True}
    with serving_api(tmp_path_factory.mktemp("node") / "data", callbacks=callbacks) as api:
        raise_level(api.under_test)
        yield api


@contextlib.contextmanager
def delivering(api):
    async def start():
        return asyncio.create_task(api.under_test.edge.dispatch.run())

    async def stop():
        task.cancel()
        await asyncio.wait([task])

    task = api.under_test.do(start())
    try:
        yield
    finally:
        api.under_test.do(stop())


@pytest.fixture
def receiver(client, monkeypatch):
    for name in ("_SAVE_S", "_LEAD_S", "_HEALTH_S"):
        monkeypatch.setattr(dispatch, name, 0.1)
    monkeypatch.setattr(outbox, "_PAUSE_S", 0.05)
    monkeypatch.setattr(outbox, "_PAUSE_MAX_S", 0.1)
    for each in list(client.webhooks.list()):
        client.webhooks.remove(each.path, each.id)
    with receiving() as receiver:
        yield receiver


@pytest.fixture
def push(api, work):
    work.git("commit", "--quiet", "--allow-empty", "--message", "first")
    return lambda path, name: work.git(
        "push", "--quiet", api.under_test.url(path), f"HEAD:refs/heads/{name}"
    )


def names(requests):
    return [each.body["ref"].removeprefix("refs/heads/") for each in requests]


def until(question):
    ends = time.monotonic() + 10
    while not (answer := question()):
        assert time.monotonic() < ends
        time.sleep(0.02)
    return answer


def test_a_backlog_outlasts_its_node_and_delays_nobody(
    api, client, team, receiver, push, monkeypatch
):
    monkeypatch.setattr(outbox, "_WAITING_MAX", 2)
    push(f"{team}/app", "b-before")
    receiver.status = lambda _: 307
    with receiving() as healthy:
        client.webhooks.add(f"{team}/", receiver.url, secret=SECRET, ref_pattern="b*")
        client.webhooks.add(f"{team}/app", healthy.url, secret=SECRET)
        with delivering(api):
            for name in ("b1", "b2", "other", "b3", "b4"):
                push(f"{team}/app", name)
            assert names(healthy.wait(5)) == ["b1", "b2", "other", "b3", "b4"]
            [failing] = until(lambda: client.webhooks.deliveries(f"{team}/"))
        assert "307" in failing.error
        assert ANSWER.decode() not in failing.error
        receiver.status = lambda _: 202
        with delivering(api):
            taken = receiver.wait(4)
    assert names(taken) == ["b1", "b2", "b3", "b4"]
    assert {each.id for each in receiver.wait(1, 307)} == {taken[0].id} == {failing.id}


def test_a_refused_event_holds_its_repository_until_a_skip(api, client, team, receiver, push):
    folder = f"{team}/"
    client.webhooks.add(folder, receiver.url, secret=SECRET)
    receiver.status = lambda body: 400 if body.get("ref") == "refs/heads/bad" else 202
    with delivering(api):
        for path, name in (("a", "bad"), ("a", "next"), ("b", "free")):
            push(folder + path, name)
        assert names(receiver.wait(1)) == ["free"]
        bad = until(lambda: [d for d in client.webhooks.deliveries(folder) if d.error])[0]
        client.webhooks.skip(folder, delivery=bad.id)
        assert names(receiver.wait(2)) == ["free", "next"]
        receiver.status = lambda _: 202
        assert client.webhooks.redeliver(folder, delivery=bad.id).state == "delivered"
        assert receiver.wait(3)[2].id == bad.id
        assert client.webhooks.test(folder).state == "delivered"


def test_events_outlast_a_rename_and_a_deletion(api, client, team, receiver, push):
    client.webhooks.add(f"{team}/in/", receiver.url, secret=SECRET, events=["push", "repository"])
    push(f"{team}/in/app", "inside")
    rename(api, f"{team}/in/app", f"{team}/out")
    push(f"{team}/out", "outside")
    rename(api, f"{team}/out", f"{team}/in/back")
    delete(api, f"{team}/in/back")
    with delivering(api):
        told = [each.body.get("action") or each.body["ref"] for each in receiver.wait(5)]
    assert told == ["created", "refs/heads/inside", "renamed", "renamed", "deleted"]


def test_a_webhook_stops_with_its_owners_right(api, client, endpoint, team, receiver, push):
    create(api, f"{team}/app")
    owner = add_user(api, "admin", f"{team}/")
    with quorepo.Client(endpoint, token=owner.token) as own:
        added = own.webhooks.add(f"{team}/", receiver.url, secret=SECRET)
        with pytest.raises(errors.PermissionDenied):
            own.webhooks.add("/", receiver.url, secret=SECRET)
    revoke(api, added.owner, f"{team}/")
    push(f"{team}/app", "late")
    with delivering(api):
        [finding] = until(lambda: api.under_test.edge.dispatch.stuck)
    edge, status = api.under_test.edge, GetStatusResponse()
    status.nodes.add(name=edge.config.node.name, reachable=True, member="voter")
    edge.node_reports.add_reports(status.nodes, CoreStatus())
    assert "webhook_stuck" in {problem.kind for problem in judge(status).problems}
    assert added.id in finding
    assert "is no admin" in finding
    assert not receiver.requests


@pytest.mark.parametrize("cause", ["purge", "cut"])
def test_erased_events_are_reported(api, client, team, receiver, push, cause):
    folder, edge = f"{team}/", api.under_test.edge
    client.webhooks.add(folder, receiver.url, secret=SECRET)
    key = create(api, f"{team}/app")
    push(f"{team}/app", "erased")
    if cause == "purge":
        delete(api, f"{team}/app")
        client.repositories.purge(key)
    else:
        api.under_test.core.ahead_ms = ahead_ms = 400 * 86_400_000  # for good: keep this test last
        edge.clock.now_ms = lambda: time.time_ns() // 1_000_000 + ahead_ms
        api.under_test.do(edge.history_cuts.cut(edge.origins.new("admin"), 2**50))
    with delivering(api):
        [lost] = until(lambda: client.webhooks.deliveries(folder))
    assert lost.state == "lost"
    assert [cause in each.problem for each in client.webhooks.list(folder)] == [True]
