"""Idle watchers and webhooks cost no work, miss no event, and stop when their rights end."""

import asyncio
import contextlib
import itertools

import grpc
import pytest
from support.access import add_user, create, delete, grant, mint, rename, revoke, revoke_token
from support.edge import TOKEN
from support.grpc_api import serving_api
from support.waiting import PATIENCE_S, eventually
from support.webhook_receiver import SECRET, receiving

from quorepo.cluster.state.lookups import history
from quorepo.rpc.edge.access import guard
from quorepo.rpc.edge.access.users_file import FileUsers
from quorepo.rpc.edge.events import webhook_records as records
from quorepo.rpc.edge.events.event_cursors import parsed
from quorepo.rpc.edge.events.event_stream import EventStream
from quorepo.rpc.edge.events.watch_admission import WatchAdmission
from quorepo.rpc.features.webhooks import checkpoints, dispatch, outbox, routing
from quorepo.storage.errors import Unavailable
from quorepo.v1.audit_pb2 import ListAuditRecordsRequest
from quorepo.v1.audit_pb2_grpc import AuditServiceStub
from quorepo.v1.event_pb2 import WatchRequest


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(guard, "_REVIEW_INTERVAL_S", 0.02)
        patch.setattr(routing, "_UNRELATED_POLL_S", 0.02)
        patch.setattr(outbox, "_PAUSE_S", 0.05)
        patch.setattr(dispatch, "_SAVE_S", 0.02)
        with serving_api(
            tmp_path_factory.mktemp("node") / "data",
            callbacks={"allow_http": True, "allow_private": True},
            api={"watch_heartbeat_s": 0.1},
        ) as api:
            states = api.under_test.edge.replica.states
            confirm = api.under_test.edge.replica.states.confirm
            patch.setattr(states, "confirm", lambda *_: confirm(PATIENCE_S))
            yield api


@pytest.fixture
def watch(api):
    with contextlib.ExitStack() as stack:

        def start(token=TOKEN, **fields):
            login = [("authorization", f"Bearer {token}")]
            call = api.events.Watch(WatchRequest(**fields), timeout=PATIENCE_S, metadata=login)
            stack.callback(call.cancel)
            next(call)
            return call

        yield start
    eventually(lambda: not api.under_test.edge.access.guard.contexts)


@pytest.fixture
def spy(monkeypatch):
    def start(owner, name):
        calls, real = [], getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *given: calls.append(given) or real(*given))
        return calls

    return start


@pytest.fixture
def hooks(client):
    with receiving() as receiver:
        receiver.add = lambda path: client.webhooks.add(
            path, receiver.url, secret=SECRET, events=["repository"]
        )
        yield receiver
    for each in list(client.webhooks.list()):
        client.webhooks.remove("/", each.id)


def events(call, count=1):
    return list(itertools.islice((each.event for each in call if each.HasField("event")), count))


def head(api):
    return api.under_test.do(api.under_test.edge.webhooks.pages.stream()).cursor


def pass_others(api, calls):
    """Makes unrelated changes, and waits until the watchers' heartbeats have passed them."""
    name = add_user(api, "read").user
    create(api, name)
    rename(api, name, f"{name}/moved")
    end = head(api)
    for call in calls:
        while parsed((message := next(call)).cursor) != end:
            assert not message.HasField("event")
    eventually(lambda: len(api.under_test.edge.access.guard._rechecks.held.keys_of) == len(calls))


def test_idle_watchers_do_no_work_for_unrelated_changes_and_get_their_own_events(
    api, team, watch, spy
):
    create(api, path := f"{team}/app")
    user = add_user(api, "read", f"{team}/")
    calls = [watch(user.token, repository=path), watch(user.token), watch(mint(api, f"{team}/"))]
    pass_others(api, calls)
    reads, reviews = spy(EventStream, "next_page"), spy(guard.Guard, "_review")
    grant(api, user.user, "read", "elsewhere/")
    pass_others(api, calls)
    assert not reads
    assert not [ctx for _, ctx in reviews if ctx in api.under_test.edge.access.guard.contexts]
    rename(api, path, f"{team}/new")
    assert [events(call)[0].new_path for call in calls] == [f"{team}/new"] * 3
    delete(api, f"{team}/new")
    assert all((got := events(call)[0]).kind == got.KIND_REPOSITORY_DELETED for call in calls)


def test_idle_watcher_gets_events_that_its_user_may_read_after_joining_a_group(
    api, client, team, watch
):
    user = add_user(api)
    grant(api, f"@{team}", "read", f"{team}/")
    pass_others(api, [call := watch(user.token)])
    client.users.add_to_group(group=f"@{team}", user=user.user)
    create(api, f"{team}/app")
    assert events(call)[0].path == f"{team}/app"


@pytest.mark.parametrize("error", [Unavailable("no leader"), ValueError("a bug")])
def test_watchers_miss_no_event_while_the_shared_event_feed_fails(
    api, team, watch, monkeypatch, caplog, error
):
    async def fail(stream, *arguments, **options):
        await skim(stream, *arguments, **options)
        raise error

    skim = EventStream.skim
    pass_others(api, [call := watch(mint(api, f"{team}/"))])
    monkeypatch.setattr(EventStream, "skim", fail)
    create(api, f"{team}/during")
    assert events(call)[0].path == f"{team}/during"
    assert ("could not follow" in caplog.text) == isinstance(error, ValueError)
    monkeypatch.undo()
    pass_others(api, [call])
    create(api, f"{team}/after")
    assert events(call)[0].path == f"{team}/after"


async def test_burst_of_watches_from_one_user_is_throttled_without_blocking_others():
    admission, crowd = WatchAdmission(), []
    for _ in range(120):
        crowd.append(asyncio.create_task(admission.wait("ada")))
        await asyncio.sleep(0.001)
    assert crowd[0].done()
    await admission.wait("bob")
    assert sum(task.done() for task in crowd) < 5
    await crowd[5]
    for task in crowd:
        task.cancel()
    await admission.wait("ada")


def test_reconnected_watch_stays_with_its_repository_when_the_path_is_reused(api, client, team):
    async def disconnect():
        for ctx in list(api.under_test.edge.access.guard.contexts):
            ctx.end(Unavailable("this node is stopping", next_step="resume"))

    create(api, path := f"{team}/app")
    stream = client.events.watch(path, from_beginning=True, timeout_s=PATIENCE_S)
    with contextlib.closing(stream):
        next(stream)
        api.under_test.do(disconnect())
        rename(api, path, f"{team}/new")
        create(api, path)
        assert next(stream).new_path == f"{team}/new"


def test_a_resumed_watch_does_not_learn_a_path_that_it_may_not_read(api, client, team, watch):
    key = client.repositories.create(path := f"{team}/app").repository_id
    rename(api, path, f"hidden-{path}")
    with pytest.raises(grpc.RpcError) as caught:
        watch(mint(api, f"{team}/"), repository=path, repository_id=key)
    assert caught.value.code().name == "NOT_FOUND"
    assert "hidden" not in f"{caught.value.details()} {caught.value.trailing_metadata()}"


def test_idle_watch_ends_when_its_access_is_revoked_or_expires(
    api, client, team, watch, monkeypatch
):
    create(api, path := f"{team}/app")
    users = [add_user(api, "read", f"{team}/") for _ in range(4)]
    tokens = [
        users[0].token,
        mint(api, path, users[1].token),
        users[2].token,
        mint(api, path),
        users[3].token,
    ]
    pass_others(api, calls := [watch(token, repository=path) for token in tokens])
    directory = api.under_test.edge.replica.directory
    tomorrow_ms = directory.now_ms() + 86_400_000  # only the minted tokens have expired by then
    ends = [
        lambda: revoke(api, users[0].user, f"{team}/"),
        lambda: revoke_token(api, users[1]),
        lambda: client.users.disable(users[2].user),
        lambda: monkeypatch.setattr(directory, "now_ms", lambda: tomorrow_ms),
        lambda: rename(api, path, f"not-{path}"),
    ]
    for call, end in zip(calls, ends, strict=True):
        assert call.is_active()
        end()
        with pytest.raises(grpc.RpcError) as caught:
            list(call)
        assert caught.value.code().name in ("NOT_FOUND", "UNAUTHENTICATED")
        monkeypatch.undo()


@pytest.mark.parametrize("source", ["file", "group"])
def test_idle_watch_ends_when_its_user_leaves_the_users_file_or_a_group_grant_is_revoked(
    api, client, team, watch, source
):
    create(api, path := f"{team}/app")
    file = api.under_test.edge.base.users_file
    before = file.users
    if source == "file":
        token = "the-token-of-a-leaver"
        file.users = FileUsers({"admin": TOKEN, "leaver": token})
    else:
        user = add_user(api)
        token = user.token
        client.users.add_to_group(group=f"@{team}", user=user.user)
        grant(api, f"@{team}", "read", f"{team}/")
    pass_others(api, [call := watch(token, repository=path)])
    if source == "file":
        file.users = before
    else:
        revoke(api, f"@{team}", f"{team}/")
    with pytest.raises(grpc.RpcError) as caught:
        list(call)
    assert caught.value.code().name in ("NOT_FOUND", "UNAUTHENTICATED")


def test_path_filter_limits_the_log_entries_read_by_audit_and_watch(
    api, team, watch, spy, monkeypatch
):
    for name in ("app", "left", "gone"):
        create(api, f"{team}/{name}")
        create(api, f"{team}-other/{name}")
    rename(api, f"{team}/left", f"{team}-other/came")
    delete(api, f"{team}/gone")

    def audits():
        paths = [f"{team}/", f"{team}/left", f"{team}/gone", f"{team}-other/came"]
        method = AuditServiceStub(api.channel).ListAuditRecords
        return [
            api.call(method, ListAuditRecordsRequest(path=path, kinds=["KIND_CHANGE"])).records
            for path in paths
        ]

    reads = spy(history, "whole_entries")
    narrowed = audits()
    assert {count for *_, count in reads} == {1}
    monkeypatch.setattr(history, "_REPOSITORIES_MAX", 0)
    monkeypatch.setattr(history, "_ACCESS_ROWS_MAX", 0)
    assert all(narrowed)
    assert narrowed == audits()
    reads.clear()
    created, renamed = events(watch(repository=f"{team}-other/came", from_beginning=True), 2)
    assert renamed.old_path == f"{team}/left"
    end = head(api).transactions.log_index
    assert [read[2:] for read in reads if read[2] <= end] == [(created.index, 1)]


def test_idle_webhooks_are_neither_reloaded_nor_checked(api, client, team, hooks, spy):
    edge = api.under_test.edge
    idle = {hooks.add(f"{team}/{number}/").id for number in range(3)}
    checks = spy(dispatch.Dispatch, "_check_owner")
    with api.under_test.running(edge.webhooks.dispatch.job()):
        eventually(lambda: len(checks) >= 2 * len(idle))  # the first round knows no index
        checks.clear()
        loads = spy(records, "saved")
        add_user(api, "read", f"{team}/")
        mint(api, f"{team}/")
        hooks.add(f"{team}/task/")
        create(api, f"{team}/task/app")
        eventually(lambda: client.webhooks.deliveries(f"{team}/task/"))
        assert idle.isdisjoint(name for _, keys in loads for _, name in keys)
        assert idle.isdisjoint(box.webhook.id for _, box, _ in checks)
        assert not api.under_test.do(edge.replica.directory.many_rows(records.notable_states))


def test_saving_delivery_progress_rewrites_no_idle_webhooks_cursor_and_skips_no_event(
    api, client, team, hooks, monkeypatch
):
    edge = api.under_test.edge
    keys = [(path, hooks.add(path).id) for path in (f"{team}/{number}/" for number in range(6))]
    monkeypatch.setattr(dispatch, "_IDLE_SAVED_MIN", 1)
    plan = edge.webhooks.dispatch._plan_idle_save

    def plan_once(routing):
        monkeypatch.setattr(dispatch, "_IDLE_SAVE_S", 1e6)
        return plan(routing)

    def read(function):
        return api.under_test.do(edge.replica.states.in_group(0, function))

    monkeypatch.setattr(edge.webhooks.dispatch, "_plan_idle_save", plan_once)
    hooks.status, early = lambda _: 503, api.under_test.do(edge.webhooks.pages.stream())
    create(api, f"{team}/late/late")
    create(api, f"{team}/5/waits")
    with api.under_test.running(edge.webhooks.dispatch.job()):
        eventually(lambda: client.webhooks.deliveries(f"{team}/5/"))
        monkeypatch.setattr(dispatch, "_IDLE_SAVE_S", 0)
        eventually(lambda: read(checkpoints.newest).cursor)
    point, end = read(checkpoints.newest), head(api)
    idle = api.under_test.do(early.read(lambda *both: checkpoints.resumed(keys[:5], point, *both)))
    assert 1 <= [saved for _, _, saved, _, _ in idle].count(end) <= 2
    assert {cursor for *_, cursor, _ in idle} == {end}

    async def slow_start():
        return early

    with monkeypatch.context() as patch:  # a call that began before the checkpoint, and ends now
        patch.setattr(edge.webhooks.pages, "stream", slow_start)
        hooks.add(f"{team}/late/")
    create(api, f"{team}/3/meanwhile")
    hooks.settle()
    hooks.status = lambda _: 202
    with api.under_test.running(edge.webhooks.dispatch.job()):
        names = {each.body["repository"]["name"] for each in hooks.wait(3)}
    assert names == {"late", "waits", "meanwhile"}
