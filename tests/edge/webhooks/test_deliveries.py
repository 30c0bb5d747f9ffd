"""A webhook gets every event after its creation, in order, whatever its receiver does meanwhile."""

import asyncio
import contextlib
import logging
import math
import operator
import re
import socket
import subprocess
import sys
import threading
import time
import uuid
from pathlib import Path

import pytest
import standardwebhooks
from click.testing import CliRunner
from support.access import add_user, create, delete, grant, rename, revoke
from support.edge import TOKEN
from support.git import ENVIRONMENT, git, use_ref_files
from support.grpc_api import serving_api
from support.http_backend import backend, bare_clone
from support.importing import answer, imported
from support.nodes.manual_pages import chapter
from support.waiting import PATIENCE_S
from support.webhook_receiver import ANSWER, LISTENING, SECRET, receiving

import quorepo
from quorepo import errors
from quorepo.internal.v1.core_pb2 import CoreCondition, CoreStatus
from quorepo.internal.v1.webhook_pb2 import WebhookState
from quorepo.rpc.cli import mirror, webhook
from quorepo.rpc.cli.access.callback import read_secret
from quorepo.rpc.cli.repo import import_export
from quorepo.rpc.edge.events import webhook_records as records
from quorepo.rpc.edge.health.assessment import assess
from quorepo.rpc.features.webhooks import deliverer, dispatch, outbox, slots
from quorepo.rpc.features.webhooks.service import WebhookService
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.storage.errors import OutcomeUnknown, Unavailable
from quorepo.types import RefUpdate
from quorepo.v1.cluster_pb2 import GetStatusRequest, GetStatusResponse
from quorepo.v1.cluster_pb2_grpc import ClusterServiceStub

OPEN = {"allow_http": True, "allow_private": True}
DAY_MS = 86_400_000


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    with serving_api(
        tmp_path_factory.mktemp("node") / "data",
        callbacks=OPEN,
        imports=OPEN,
        git={"hidden_refs": ["refs/heads/hidden"]},
        storage={"history_retention_s": 200 * 86_400, "sweep_interval_s": 0.05},
    ) as api:
        yield api


@contextlib.contextmanager
def delivering(api):
    with api.under_test.running(api.under_test.edge.webhooks.dispatch.job()):
        yield
    for each in LISTENING:
        each.settle()


@pytest.fixture
def receiver(api, client, monkeypatch):
    # A timeout makes the node send again, and the tests expect each delivery once.
    monkeypatch.setattr(deliverer, "_TIMEOUT_S", PATIENCE_S)
    for name in ("_SAVE_S", "_LEAD_S", "_HEALTH_S"):
        monkeypatch.setattr(dispatch, name, 0.1)
    monkeypatch.setattr(outbox, "_PAUSE_S", 0.05)
    monkeypatch.setattr(outbox, "_PAUSE_MAX_S", 0.1)
    for each in list(client.webhooks.list()):
        client.webhooks.remove("/", each.id)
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


def rows(api, table):
    query, directory = f"SELECT * FROM {table}", api.under_test.edge.replica.directory
    return api.under_test.do(directory.many_rows(lambda state: state.execute(query).fetchall()))


def until(question):
    ends = time.monotonic() + PATIENCE_S
    while not (answer := question()):
        assert time.monotonic() < ends
        time.sleep(0.02)
    return answer


def test_backlog_survives_a_dispatcher_restart_and_delays_no_other_webhook(
    api, client, team, receiver, push, monkeypatch
):
    monkeypatch.setattr(outbox, "_WAITING_MAX", 2)
    push(f"{team}/app", "b-before")
    receiver.status = lambda _: 307
    with receiving() as healthy:
        client.webhooks.add(f"{team}/", receiver.url, secret=SECRET, ref_patterns="b*")
        client.webhooks.add(f"{team}/app", healthy.url, secret=SECRET)
        with delivering(api):
            for name in ("b1", "b2", "other", "b3", "b4"):
                push(f"{team}/app", name)
            assert names(healthy.wait(5)) == ["b1", "b2", "other", "b3", "b4"]
            [failing] = until(lambda: client.webhooks.deliveries(f"{team}/"))
        assert "307, not 2xx; redirects are not followed" in failing.error
        assert ANSWER.decode() not in failing.error
        receiver.status = lambda _: 202
        with delivering(api):
            taken = receiver.wait(4)
    assert names(taken) == ["b1", "b2", "b3", "b4"]
    assert {each.id for each in receiver.wait(1, 307)} == {taken[0].id} == {failing.id}


def test_event_refused_by_the_receiver_blocks_its_repositorys_later_events_until_skipped(
    api, client, team, receiver, push, monkeypatch
):
    folder = f"{team}/"
    monkeypatch.setattr(outbox, "_PAUSE_S", 600)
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
        [done, *_] = until(lambda: [d for d in client.webhooks.deliveries(folder) if not d.error])
    with pytest.raises(errors.InvalidArgument, match="already delivered"):
        client.webhooks.skip(folder, delivery=done.id)


@pytest.fixture
def add(endpoint):
    environment = {"QUOREPO_ENDPOINT": endpoint, "QUOREPO_TOKEN": TOKEN}
    return lambda *words, secret=SECRET: CliRunner().invoke(
        webhook.add, words, input=secret.encode(), env=environment
    )


@pytest.mark.parametrize(
    ("part", "call", "error"),
    [
        ("replica.states", "confirm", Unavailable),
        ("base.core", "status", Unavailable),
        ("access.access_changes", "propose", OutcomeUnknown),
        ("webhooks.pages", "erased", Unavailable),
    ],
)
def test_transient_fault_does_not_resend_acknowledged_events(
    api, client, team, receiver, push, monkeypatch, part, call, error
):
    folder, faults = f"{team}/", []

    async def fail(*_, **__):
        faults.append(call)
        raise error("the disk is slow")

    def saved():
        return [each.ref.removeprefix("refs/heads/") for each in client.webhooks.deliveries(folder)]

    client.webhooks.add(folder, receiver.url, secret=SECRET)
    receiver.status = lambda body: 422 if body["ref"] == "refs/heads/refused" else 202
    push(f"{team}/odd", "refused")
    for name in ("b1", "b2"):
        push(f"{team}/app", name)
    with delivering(api):
        until(lambda: len(saved()) == 3)
        with monkeypatch.context() as patch:
            patch.setattr(operator.attrgetter(part)(api.under_test.edge), call, fail)
            if call == "erased":
                push(f"{team}/app", "b3")
            until(lambda: len(faults) >= 3)
        if call != "erased":
            push(f"{team}/app", "b3")
        until(lambda: "b3" in saved())
    assert names(receiver.wait(3)) == ["b1", "b2", "b3"]


def test_progress_that_could_not_be_saved_is_saved_later(
    api, client, team, receiver, push, monkeypatch
):
    changes, failed = api.under_test.edge.access.access_changes, []
    propose = changes.propose

    async def fail_once(change, *more):
        [note] = change.note_deliveries.notes
        if not failed and WebhookState.FromString(note.state).finished:
            failed.append(note)
            raise Unavailable("the disk is slow")
        return await propose(change, *more)

    client.webhooks.add(f"{team}/", receiver.url, secret=SECRET)
    push(f"{team}/app", "main")
    monkeypatch.setattr(changes, "propose", fail_once)
    monkeypatch.setattr(dispatch, "_IDLE_SAVE_S", math.inf)
    with delivering(api):
        until(lambda: client.webhooks.deliveries(f"{team}/"))
    assert (len(failed), len(receiver.requests)) == (1, 1)


def test_a_leader_that_is_cut_off_stops_sending(api, client, team, receiver, push, monkeypatch):
    edge, core, checks = api.under_test.edge, api.under_test.core, []
    status, is_cut_off = core.status, threading.Event()

    async def hang():
        is_cut_off.set()
        await asyncio.Event().wait()

    async def counted(*arguments, **options):
        checks.append(None)
        return await status(*arguments, **options)

    def is_paused():
        return edge.base.metrics.registry.get_sample_value("quorepo_webhooks_paused")

    client.webhooks.add(f"{team}/", receiver.url, secret=SECRET)
    receiver.status = lambda _: 503
    push(f"{team}/app", "main")
    posts, post = [], edge.webhooks.sender.post
    monkeypatch.setattr(edge.webhooks.sender, "post", lambda *it: posts.append(it) or post(*it))
    monkeypatch.setattr(core, "status", counted)
    with delivering(api):
        receiver.wait(1, 503)
        monkeypatch.setattr(edge.replica.states, "confirm", hang)
        until(lambda: is_cut_off.is_set() and is_paused())
        before = len(posts)
        checks.clear()
        until(lambda: len(checks) >= 5)  # longer than the pause between retries
        assert len(posts) == before

        monkeypatch.setattr(core, "has_leader", False)  # it steps down, with no answer yet
        until(lambda: not is_paused())


def test_webhook_add_applies_every_ref_option_and_its_replace_option_keeps_other_settings(
    api, client, team, receiver, push, work, add
):
    folder, options = f"{team}/", "--ref main --ref heads/d* --event push --event repository"
    add(folder, f"{receiver.url}?a=1", "--secret-file", "-", *options.split())
    [before] = client.webhooks.list()
    assert add(folder, "--replace", before.id).exit_code == 0
    assert client.webhooks.test(folder).state == "delivered"
    assert receiver.requests.pop().is_signed_with(SECRET)
    rotation = folder, "--replace", before.id, "--secret-file", "-"
    assert "is empty" in add(*rotation, secret="\n").output
    assert add(*rotation, secret=f"\ufeff{SECRET.upper()}\r\n").exit_code == 0
    assert list(client.webhooks.list()) == [before]
    push(f"{team}/app", "main")
    work.git("push", "--quiet", api.under_test.url(f"{team}/app"), "HEAD:refs/tags/d1")
    for name in ("other", "dev"):
        push(f"{team}/app", name)
    with delivering(api):
        _created, *taken = receiver.wait(3)
    assert names(taken) == ["main", "dev"]
    assert (taken[0].target, taken[0].is_signed_with(SECRET.upper())) == ("/hook?a=1", True)
    assert client.webhooks.add(folder, replaces=before.id, ref_patterns="*").ref_patterns == ("*",)
    assert "needs URL and --secret-file" in add(folder, receiver.url).output


def test_likely_misconfigurations_get_a_warning(client, team, receiver, push, add):
    push(path := f"{team}/app", "main")
    expected = {
        "main,dev": "use 'main' and 'dev'",
        "{main,next}": "use 'main' and 'next'",
        "origin/main": "'origin/main' matches no ref",
        "HEAD": "no push changes 'HEAD'",
        "heads/hidden/*": "only hidden refs",
    }
    told = add(path, receiver.url, "--secret-file", "-", *(f"--ref={each}" for each in expected))
    assert [words for words in expected.values() if words not in told.output] == []
    [first] = client.webhooks.list()
    second = client.webhooks.add(path, receiver.url, secret=SECRET, events="repository")
    assert f"webhook {first.id} sends to this URL too" in second.warnings[0]
    with pytest.raises(errors.InvalidArgument, match="secret is not kept"):
        client.webhooks.add(path, f"{receiver.url}2", replaces=second.id)
    changed = client.webhooks.add(path, f"{receiver.url}?2", replaces=second.id, ref_patterns="m*")
    [no_push, no_url] = changed.warnings
    assert "only the event push" in no_push
    assert "advertise.public_url" in no_url


@pytest.mark.parametrize("read", [read_secret, mirror._authorization, import_export._read])
def test_byte_order_mark_is_stripped_from_a_secret_file(tmp_path, read):
    (file := tmp_path / "secret").write_bytes(b"\xef\xbb\xbfBearer abc\r\n")
    assert read(str(file)) == "Bearer abc"


def test_ping_to_a_closed_port_reports_connection_refused(client, team):
    with socket.socket() as unheard:
        unheard.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{unheard.getsockname()[1]}/"
        client.webhooks.add(f"{team}/", url, secret=SECRET)
        assert "the connection was refused" in client.webhooks.test(f"{team}/").error


@pytest.mark.parametrize("others_wait", [False, True])
def test_new_leader_redelivers_acknowledged_events_only_if_an_earlier_push_is_undelivered(
    api, client, team, receiver, push, work, others_wait
):
    folder, refused = f"{team}/", {"refs/heads/waits", "refs/heads/b3"}
    client.webhooks.add(folder, receiver.url, secret=SECRET)
    receiver.status = lambda body: 503 if body["ref"] in refused else 202
    if others_wait:
        push(f"{team}/other", "waits")
    push(f"{team}/app", "early")
    specs = [f"HEAD:refs/heads/b{number}" for number in (1, 2, 3, 4)]
    work.git("push", "--quiet", api.under_test.url(f"{team}/app"), *specs)
    with delivering(api):
        until(lambda: "refs/heads/b3" in [each.ref for each in client.webhooks.deliveries(folder)])
    refused.remove("refs/heads/b3")
    expected = ["early", "b1", "b2", "b3", "b4"] if others_wait else ["b3", "b4"]
    with delivering(api):
        assert names(receiver.wait(3 + len(expected))[3:]) == expected


def test_events_are_still_delivered_after_a_rename_and_a_deletion(
    api, client, team, receiver, push
):
    client.webhooks.add(f"{team}/in/", receiver.url, secret=SECRET, events=["push", "repository"])
    push(f"{team}/in/app", "inside")
    key = client.repositories.get(f"{team}/in/app").repository_id
    rename(api, f"{team}/in/app", f"{team}/out")
    push(f"{team}/out", "outside")
    rename(api, f"{team}/out", f"{team}/in/back")
    delete(api, f"{team}/in/back")
    with delivering(api):
        told = [each.body.get("action") or each.body["ref"] for each in receiver.wait(5)]
    assert told == ["created", "refs/heads/inside", "renamed", "renamed", "deleted"]
    repositories = [each.body["repository"] for each in receiver.requests]
    assert {(each["id"], each["node_id"]) for each in repositories} == {(int(key[-13:], 16), key)}


def test_no_webhooks_rule_on_a_subfolder_suppresses_its_events(
    api, client, endpoint, team, receiver, push
):
    with quorepo.Client(endpoint, token=add_user(api, "admin", f"{team}/").token) as own:
        own.webhooks.add(f"{team}/", receiver.url, secret=SECRET)
    client.rules.set(f"{team}/in/", "*", no_webhooks=True)
    push(f"{team}/in/app", "banned")
    push(f"{team}/other", "allowed")
    with delivering(api):
        assert names(receiver.wait(1)) == ["allowed"]
        until(lambda: "allowed" in repr(client.webhooks.deliveries(f"{team}/")))
    assert names(receiver.requests) == ["allowed"]


def test_webhook_gets_no_push_made_after_its_repository_moved_to_another_tenant(
    api, endpoint, team, receiver, push
):
    create(api, old := f"{team}/own/app")
    with quorepo.Client(endpoint, token=add_user(api, "admin", f"{team}/own/").token) as own:
        own.webhooks.add(f"{team}/own/", receiver.url, secret=SECRET, events=["push", "repository"])
        push(old, "before")
        rename(api, old, f"{team}/unseen/app")
        push(f"{team}/unseen/app", "unseen")
        with delivering(api):
            pushed, moved = (each.body for each in receiver.wait(2))
            until(lambda: "refs/heads/before" in repr(own.webhooks.deliveries(f"{team}/own/")))
        assert "unseen" not in repr((receiver.requests, own.webhooks.deliveries(f"{team}/own/")))
    assert (pushed["ref"], pushed["head_commit"]) == ("refs/heads/before", None)
    assert (moved["action"], "changes" in moved) == ("transferred", False)
    assert pushed["repository"]["full_name"] == moved["repository"]["full_name"] == old


@pytest.mark.parametrize(
    "bound",
    ["_OF_A_SERVER_MAX", "_OF_AN_OWNER_MAX", "_OF_A_FOLDER_MAX", "_OF_A_FOLDER_AT_A_SERVER_MAX"],
)
def test_a_tenants_slow_deliveries_are_bounded_and_delay_no_other_tenant(
    api, client, endpoint, team, receiver, push, monkeypatch, bound
):
    monkeypatch.setattr(slots, bound, 2)
    held, released = [], threading.Event()

    def status(body):
        if body["ref"] == "refs/heads/slow":
            held.append(body)
            released.wait(PATIENCE_S)
        return 202

    receiver.status = status
    with quorepo.Client(endpoint, token=add_user(api, "admin", f"{team}/").token) as busy:
        for number in range(6):
            busy.webhooks.add(f"{team}/busy/", f"{receiver.url}/{number}", secret=SECRET)
        calm = busy if "FOLDER" in bound else client  # a platform owns its tenants' webhooks
        calm.webhooks.add(f"{team}/calm/", receiver.url, secret=SECRET)
    with delivering(api):
        push(f"{team}/busy/app", "slow")
        until(lambda: len(held) >= 2)
        push(f"{team}/calm/app", "quick")
        seen = names(receiver.wait(1)), len(held)
        released.set()
        receiver.wait(7)
    assert seen == (["quick"], 2)


def test_webhook_stops_when_its_owners_grant_is_revoked(
    api, client, endpoint, team, receiver, push
):
    create(api, f"{team}/app")
    owner = add_user(api, "admin", f"{team}/")
    with quorepo.Client(endpoint, token=owner.token) as own:
        added = own.webhooks.add(f"{team}/", receiver.url, secret=SECRET)
        with pytest.raises(errors.PermissionDenied):
            own.webhooks.add("/", receiver.url, secret=SECRET)
    revoke(api, added.owner, f"{team}/")
    push(f"{team}/app", "late")
    with delivering(api):
        [finding] = until(lambda: api.under_test.edge.webhooks.dispatch.stuck)
    edge, status = api.under_test.edge, GetStatusResponse()
    status.nodes.add(name=edge.config.node.name, reachable=True, member="voter")
    edge.health.node_reports.add_reports(status.nodes, CoreStatus())
    assert "webhook_stuck" in {problem.kind for problem in assess(status).problems}
    assert team not in str(status)  # the cluster page shows this one
    assert added.id in finding
    assert "is no longer an admin" in finding
    for token, is_told in ((TOKEN, True), (add_user(api, "read", "/").token, False)):
        status = api.call(ClusterServiceStub(api.channel).GetStatus, GetStatusRequest(), token)
        [told] = [one.what for one in assess(status).problems if one.kind == "webhook_stuck"]
        assert [word in told for word in (added.id, added.owner, team)] == [is_told] * 3
    assert not receiver.requests
    taken_over = client.webhooks.add(f"{team}/", receiver.url, secret=SECRET, replaces=added.id)
    assert (taken_over.id, taken_over.owner) == (added.id, "admin")
    with delivering(api):
        assert names(receiver.wait(1)) == ["late"]
        until(lambda: not edge.webhooks.dispatch.stuck)


def test_deleting_a_repository_does_not_expose_its_events_to_a_denied_webhook_owner(
    api, client, endpoint, team, receiver, push
):
    folder, owner = f"{team}/", add_user(api, "admin", f"{team}/")
    create(api, shut := f"{team}/shut")
    grant(api, owner.user, "none", shut)
    client.webhooks.add(folder, receiver.url, secret=SECRET, ref_patterns=["unseen"])
    with quorepo.Client(endpoint, token=owner.token) as own, receiving() as theirs:
        added = own.webhooks.add(folder, theirs.url, secret=SECRET)
        [roots] = [each.id for each in own.webhooks.list(folder) if each.id != added.id]
        for path, name in ((shut, "unseen"), (f"{team}/open", "seen")):
            push(path, name)
            delete(api, path)
        with delivering(api):
            until(lambda: all(client.webhooks.deliveries(folder, one) for one in (roots, added.id)))
        assert names(theirs.requests) == ["seen"]
        assert not own.webhooks.deliveries(folder, roots)


def test_retried_skip_of_a_delivery_does_not_affect_another_webhook_with_the_same_id(
    api, client, endpoint, team, receiver, push, monkeypatch
):
    """The id follows from the request id, which is free again once the log has forgotten it."""
    monkeypatch.setattr(WebhookService, "_new_id", lambda *_: "0" * 12)
    create(api, path := f"{team}/app")
    client.webhooks.add(f"{team}/", receiver.url, secret=SECRET)
    receiver.status = lambda _: 503
    with quorepo.Client(endpoint, token=add_user(api, "admin", path).token) as own:
        own.webhooks.add(path, receiver.url, secret=SECRET)
        push(path, "main")
        with delivering(api):
            [failing] = until(lambda: own.webhooks.deliveries(path))
        skip = {"delivery": failing.id, "request_id": new_request_uuid()}
        own.webhooks.skip(path, **skip)
        rename(api, path, f"{path}-moved")
        with pytest.raises(errors.AppliedBefore):
            own.webhooks.skip(path, **skip)
        rename(api, f"{path}-moved", path)
    receiver.status = lambda _: 202
    with delivering(api):
        assert names(receiver.wait(1)) == ["main"]


def test_new_url_and_secret_keep_the_backlog_and_the_query_string_is_never_shown(
    api, client, team, receiver, push, caplog
):
    caplog.set_level(logging.DEBUG)
    folder, query = f"{team}/", "?token=a%2Bb%26c-unsaid&url=https%3A%2F%2Fgit%2fapp&odd=%7e[+]|%"
    receiver.status = lambda _: 401
    added = client.webhooks.add(folder, receiver.url + query, secret=SECRET)
    with delivering(api), receiving() as other:
        push(f"{team}/app", "b1")
        push(f"{team}/app", "b2")
        [refused, *_] = receiver.wait(1, 401)
        shown = [added, until(lambda: client.webhooks.deliveries(folder))]
        shown += [client.webhooks.test(folder), *client.webhooks.list()]
        with pytest.raises(errors.InvalidArgument, match="query that listings show"):
            client.webhooks.add(folder, added.url, secret=SECRET, replaces=added.id)
        with pytest.raises(errors.NotFound):
            client.webhooks.add(folder, other.url, secret=SECRET, replaces="absent")
        client.webhooks.add(folder, other.url, secret=SECRET.upper(), replaces=added.id)
        taken = other.wait(2)
    assert (names(taken), taken[0].id) == (["b1", "b2"], refused.id)
    assert taken[0].is_signed_with(SECRET.upper())
    assert refused.target == f"/hook{query}"
    shown += [rows(api, "access_history"), [vars(record) for record in caplog.records]]
    assert "unsaid" not in repr(shown)


def test_by_default_only_public_https_is_called(tmp_path, receiver):
    with (
        serving_api(tmp_path / "data") as api,
        quorepo.Client(api.under_test.edge.config.listen.grpc, token=TOKEN) as client,
    ):
        with pytest.raises(errors.InvalidArgument, match="https only"):
            client.webhooks.add("/", receiver.url, secret=SECRET)
        for host in ("127.0.0.1", "localhost"):
            url = f"https://{host}:{receiver.server_port}/hook?x=1"
            added = client.webhooks.add("/", url, secret=SECRET)
            assert "is not public" in client.webhooks.test("/", added.id).error
    assert not receiver.requests


def test_hidden_refs_appear_in_no_event(api, client, team, receiver, push, work):
    path = f"{team}/app"
    client.webhooks.add(f"{team}/", receiver.url, secret=SECRET, events=["push", "repository"])
    push(path, "main")
    unseen = work.commit("unseen", {"unseen.txt": "1"})
    client.webhooks.add(path, receiver.url, secret=SECRET, ref_patterns="hidden/*")
    work.git("push", "--quiet", api.under_test.url(f"{team}-source"), "HEAD:refs/heads/main")
    client.operations.fetch_ref(
        path, "refs/heads/hidden/x", "main", source_repository=f"{team}-source"
    )
    assert client.refs.get(path, "refs/heads/hidden/x").oid == unseen
    client.refs.set_default_branch(path, "hidden/x")
    work.git("reset", "--quiet", "--hard", "HEAD~")
    work.commit("seen")
    push(path, "main")
    with delivering(api):
        told = [each.body for each in receiver.wait(4)]
    kinds = [each.get("action") or each["ref"] for each in told]
    assert kinds == ["created", "refs/heads/main", "edited", "refs/heads/main"]
    assert [word for word in ("hidden/", "unseen", unseen) if word in repr(told)] == []


def test_cluster_superseded_by_a_failover_sends_no_webhooks(
    api, client, team, receiver, push, monkeypatch
):
    edge = api.under_test.edge
    client.webhooks.add(f"{team}/", receiver.url, secret=SECRET)
    push(f"{team}/app", "late")
    asked, reason = [], edge.external.outbound_policy.reason

    async def counted():
        asked.append(await reason())
        return asked[-1]

    monkeypatch.setattr(edge.external.outbound_policy, "reason", counted)
    monkeypatch.setattr(api.under_test.core, "condition", CoreCondition(superseded_by=2))
    until(lambda: api.under_test.do(reason()))
    with delivering(api):
        until(lambda: len(asked) >= 3)
        assert not receiver.requests
        monkeypatch.setattr(api.under_test.core, "condition", CoreCondition())
        assert names(receiver.wait(1)) == ["late"]


@pytest.mark.parametrize("count", [5, pytest.param(10_000, marks=pytest.mark.slow)])
def test_each_ref_of_an_import_or_a_transaction_arrives_once(
    api, client, team, receiver, work, tmp_path, count
):
    client.webhooks.add(f"{team}/", receiver.url, secret=SECRET)
    head, bare = work.commit("first"), tmp_path / "served" / "app.git"
    bare_clone(work.path, bare)
    branches = [f"b{number:05}" for number in range(count - 1)]
    use_ref_files(bare)
    (bare / "packed-refs").write_text(
        "".join(f"{head} refs/heads/{name}\n" for name in [*branches, "main"])
    )
    with backend(bare.parent) as source:
        imported(api, f"{team}/imported", source.url("app.git"))
    git("push", "--quiet", api.under_test.url(f"{team}/pushed"), "main", cwd=bare)
    # The time of `git push` over HTTP grows with the square of its refs, in git itself.
    client.refs.update(f"{team}/pushed", [RefUpdate(f"refs/heads/{b}", head, "") for b in branches])
    with delivering(api):
        for step in range(0, 2 * count, 100):
            taken = receiver.wait(min(step + 100, 2 * count))
    assert len({each.id for each in taken}) == len(taken)
    for name in ("imported", "pushed"):
        own = [each for each in taken if each.body["repository"]["name"] == name]
        assert sorted(names(own)) == [*branches, "main"]
        assert {each.body["head_commit"]["id"] for each in own} == {head}


def test_mirror_updates_and_forks_produce_events(api, client, team, receiver, work, tmp_path):
    head = work.commit("first")
    bare_clone(work.path, tmp_path / "served" / "app.git")
    client.webhooks.add(f"{team}/", receiver.url, secret=SECRET, events=["push", "repository"])
    with (
        backend(tmp_path / "served") as source,
        api.under_test.running(api.under_test.edge.mirrors.runner.job()),
        delivering(api),
    ):
        client.mirrors.add(f"{team}/app", source.url("app.git"), "pull")
        client.mirrors.sync(f"{team}/app")
        client.mirrors.remove(f"{team}/app")
        client.repositories.fork(f"{team}/app", f"{team}/fork")

        def told(name):
            bodies = [each.body for each in receiver.requests]
            own = [body for body in bodies if body["repository"]["name"] == name]
            return [body.get("action") or body["after"] for body in own]

        until(lambda: head in told("app") and told("fork"))
    assert (told("app")[0], told("fork")) == ("created", ["created"])


def test_full_name_of_a_top_level_repository_has_a_leading_slash_for_tekton(
    api, client, team, receiver, push
):
    create(api, team)
    client.webhooks.add(team, receiver.url, secret=SECRET)
    push(team, "main")
    with delivering(api):
        assert receiver.wait(1)[0].body["repository"]["full_name"].split("/") == ["", team]


def test_global_admin_lists_and_removes_all_webhooks(api, client, endpoint, team, receiver, push):
    key = create(api, f"{team}/gone")
    create(api, f"{team}/app")
    paths = [f"{team}/gone", "/", f"{team}/", f"{team}/app"]
    added = [client.webhooks.add(path, receiver.url, secret=SECRET) for path in paths]
    push(f"{team}/gone", "waits")
    delete(api, f"{team}/gone")
    listed = list(client.webhooks.list(page_size=1))
    assert [each.id for each in listed] == [each.id for each in added]
    assert (listed[0].path, listed[0].repository_id) == ("", key)
    with quorepo.Client(endpoint, token=add_user(api, "admin", f"{team}/").token) as own:
        assert [each.path for each in own.webhooks.list(f"{team}/")] == paths[2:]
        with pytest.raises(errors.NotFound):
            own.webhooks.remove(f"{team}/", added[1].id)
    receiver.status = lambda _: 400
    with delivering(api):
        [failing] = until(lambda: client.webhooks.deliveries("/", added[0].id))
    client.webhooks.skip("/", added[0].id, delivery=failing.id)
    request_id = str(uuid.uuid4())
    for _ in range(2):
        client.webhooks.remove("/", added[0].id, request_id=request_id)
    assert key not in repr([row[1] for row in rows(api, "policies")])


def test_webhook_status_shows_no_problem_if_repository_deletion_removes_its_owners_grant(
    api, client, endpoint, team, receiver, monkeypatch
):
    create(api, path := f"{team}/app")
    with quorepo.Client(endpoint, token=add_user(api, "admin", path).token) as own:
        added = own.webhooks.add(path, receiver.url, secret=SECRET, events=["repository"])
    delete(api, path)
    monkeypatch.setattr(dispatch, "_IDLE_SAVE_S", 0)
    with delivering(api):
        until(lambda: "webhook cursor" in [row[0] for row in rows(api, "policies")])
    assert [(each.id, each.problem) for each in client.webhooks.list()] == [(added.id, "")]
    assert not api.under_test.do(
        api.under_test.edge.replica.directory.many_rows(records.waiting_since)
    )


def test_purge_erases_the_repositorys_webhook_and_its_past_and_pending_deliveries(
    api, client, team, receiver, push
):
    folder, key = f"{team}/", create(api, path := f"{team}/app")
    client.webhooks.add(folder, receiver.url, secret=SECRET)
    client.webhooks.add(path, receiver.url, secret="erased with its repository")
    receiver.status = lambda body: 202 if body["ref"].endswith("sent") else 503
    with delivering(api):
        for name in ("erased-sent", "erased-failing", "erased-waiting"):
            push(path, name)
        until(lambda: len(client.webhooks.deliveries(folder)) == 2)
        receiver.wait(2)
        delete(api, path)
        client.repositories.purge(key)
        until(lambda: "erased" not in repr(rows(api, "policies")))
        receiver.settle()
        receiver.status = lambda _: 202
        until(lambda: [each.state for each in client.webhooks.deliveries(folder)] == ["lost"])
    assert set(names(receiver.wait(2))) == {"erased-sent"}


def test_commands_in_the_webhook_documentation_work(
    api, client, endpoint, receiver, push, tmp_path
):
    environment = ENVIRONMENT | {"QUOREPO_ENDPOINT": endpoint, "QUOREPO_TOKEN": TOKEN}
    environment["PATH"] += f":{Path(sys.executable).parent}"
    steps = chapter("mirrors.md", "Webhooks")
    adding, mending, replacing, removing = re.findall(r"(?s)```sh\n(.*?)```", steps)

    def run(block, **values):
        command = ["bash", "-ec", block.replace("https://ci.example/hook", receiver.url)]
        done = subprocess.run(
            command, cwd=tmp_path, env=environment | values, capture_output=True, check=False
        )
        assert done.returncode == 0, done.stderr

    with delivering(api):
        run(adding)
        receiver.status = lambda _: 400
        push("team/app", "main")
        [failing] = until(lambda: client.webhooks.deliveries("team/"))
    receiver.status = lambda _: 202
    run(mending, DELIVERY=failing.id)
    assert receiver.wait(2)[1].id == failing.id
    run(replacing, ID=next(iter(client.webhooks.list())).id)
    ping, secret = receiver.wait(3)[2], (tmp_path / "hook.secret").read_text()
    assert ping.is_signed_with(secret)
    standardwebhooks.Webhook(secret).verify(ping.content, ping.headers)
    run(removing)
    assert not list(client.webhooks.list())


def test_purge_of_undelivered_events_is_reported_as_lost(api, client, team, receiver, push):
    client.webhooks.add(f"{team}/", receiver.url, secret=SECRET)
    key = create(api, f"{team}/app")
    push(f"{team}/app", "erased")
    delete(api, f"{team}/app")
    client.repositories.purge(key)
    with delivering(api):
        [lost] = until(lambda: client.webhooks.deliveries(f"{team}/"))
    assert [(lost.state, "purge" in each.problem) for each in client.webhooks.list()] == [
        ("lost", True)
    ]
    client.webhooks.skip(f"{team}/", delivery=lost.id)
    assert [each.problem for each in client.webhooks.list()] == [""]


def test_every_timestamp_is_rfc_3339(api, client, team, receiver, work, tmp_path):
    stamps = {
        "1700000000 -0330": "2023-11-14T18:43:20-03:30",
        "1700000000 +9900": "2023-11-14T22:13:20+00:00",
        "1700000000000 +0000": "1970-01-01T00:00:00+00:00",
        "253402300799 +0100": "9999-12-31T23:59:59+00:00",
    }
    client.webhooks.add(f"{team}/", receiver.url, secret=SECRET)
    tree, file = work.git("write-tree").stdout.strip(), tmp_path / "commit"
    for number, date in enumerate(stamps):
        file.write_text(f"tree {tree}\nauthor a <a@b> {date}\ncommitter a <a@b> {date}\n\nm\n")
        oid = work.git("hash-object", "-t", "commit", "-w", str(file)).stdout.strip()
        work.git("push", api.under_test.url(f"{team}/app"), f"{oid}:refs/heads/b{number}")
    with delivering(api):
        told = [each.body["head_commit"]["timestamp"] for each in receiver.wait(len(stamps))]
    assert told == list(stamps.values())


@pytest.mark.usefixtures("receiver")
def test_receivers_retry_after_is_honored(api, client, team, push, tmp_path):
    times = []
    with backend(tmp_path) as busy, delivering(api):
        busy.instead = lambda it: (
            times.append(time.monotonic()) or not answer(it, 429, Retry_After="1")
        )
        client.webhooks.add(f"{team}/", busy.url("hook"), secret=SECRET)
        push(f"{team}/app", "main")
        until(lambda: len(times) > 1)
    assert times[1] - times[0] > 0.9


# This test stays last: it moves the log's clock of the file's edge ahead.
def test_scheduled_history_truncation_keeps_pending_events_and_a_forced_one_loses_them(
    api, client, team, receiver, push, monkeypatch
):
    """Keep it last: the time of the log never goes back."""
    edge, folder, path, cuts = api.under_test.edge, f"{team}/", f"{team}/app", []
    push(path, "cut")
    with receiving() as dead:
        receiver.status = dead.status = lambda _: 503
        client.webhooks.add(folder, receiver.url, secret=SECRET)
        client.webhooks.add(path, dead.url, secret=SECRET)
        push(path, "kept")
        with delivering(api):
            until(lambda: client.webhooks.deliveries(folder) and client.webhooks.deliveries(path))
        api.under_test.core.ahead_ms = ahead_ms = 400 * DAY_MS
        edge.base.clock.now_ms = lambda: time.time_ns() // 1_000_000 + ahead_ms
        cut = edge.maintenance.history_cuts.cut
        # Cuts nothing, but moves the time.
        api.under_test.do(cut(edge.base.origins.new("admin"), 0))

        async def noted(*arguments):
            cuts.append(await cut(*arguments))
            return cuts[-1]

        monkeypatch.setattr(edge.maintenance.history_cuts, "cut", noted)
        with api.under_test.running(*edge.maintenance.history_cuts.jobs()):
            assert until(lambda: cuts)[0][0] > 0
        receiver.status = lambda _: 202
        with delivering(api):
            assert names(receiver.wait(1)) == ["kept"]
            until(lambda: [d.state for d in client.webhooks.deliveries(folder)] == ["delivered"])
        api.under_test.do(cut(edge.base.origins.new("admin"), 2**50))
        with delivering(api):
            until(lambda: [d.state for d in client.webhooks.deliveries(path)] == ["lost"])
    assert ["a cut" in each.problem for each in client.webhooks.list(folder)] == [False, True]
