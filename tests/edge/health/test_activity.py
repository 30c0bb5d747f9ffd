"""An admin sees the running requests and who is busiest, and ends requests with certainty."""

import asyncio
import contextlib
import hashlib
import json
import logging
import os
import pty
import random
import select
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from support.access import add_user, create, unique
from support.callbacks import SECRET, YES, serving_hook
from support.cli import runner
from support.edge import TOKEN
from support.git import git, refs_of
from support.grpc_api import Api
from support.http_backend import backend, bare_clone
from support.importing import begin, configure, end_of, exists, hanging
from support.lfs_http import Lfs
from support.raw_http import blob_entry, blob_id, commands, pack, request
from support.ssh import needs_openssh, running_ssh, with_key
from support.waiting import eventually

from quorepo import Client, errors
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.fetch.fetch_cache import FetchCache, ResponsePack
from quorepo.rpc.edge.health.activity import SIGN_IN_SCHEME
from quorepo.rpc.edge.request import request_context
from quorepo.storage.git.protocol.receive_pack import ReceivePackParser
from quorepo.v1 import event_pb2, observation_pb2, observation_pb2_grpc, repository_pb2

TOLD = "the admin 'admin' cancelled this request; nothing was changed"
LARGE = random.Random(1).randbytes(3_000_000)
doors = pytest.mark.parametrize("via", ["http", pytest.param("ssh", marks=needs_openssh)])


@pytest.fixture(scope="module")
def ssh(tmp_path_factory):
    with running_ssh(tmp_path_factory.mktemp("node")) as ssh:
        yield ssh


@pytest.fixture(scope="module")
def api(ssh):
    """All doors of one edge."""
    edge = ssh.server.edge
    for key in ("allow_http", "allow_private"):
        object.__setattr__(edge.config.callbacks, key, True)

    async def start():
        server = edge.grpc_server(edge.config.listen.grpc)
        await server.start()
        return server

    server = ssh.server.do(start())
    with grpc.insecure_channel(edge.config.listen.grpc) as channel:
        yield Api(ssh.server, channel)
    ssh.server.do(server.stop(0))


@pytest.fixture
def quorepo(endpoint, tmp_path):
    run = runner(tmp_path, endpoint)
    return lambda *arguments: run(*arguments, QUOREPO_TOKEN=TOKEN)


@pytest.fixture
def start_git(api, ssh, work, path):
    """Starts git in the background; `URL` among the arguments becomes the repository's."""

    def start(via, *arguments):
        url = ssh.url(path) if via == "ssh" else api.under_test.url(path)
        arguments = [url if each == "URL" else each for each in arguments]
        key = with_key(ssh.keys["write"])
        return threads.submit(git, *arguments, cwd=work.path, check=False, environment=key)

    with ThreadPoolExecutor() as threads:
        yield start


def running(client, path, wanted=lambda request: True):
    def find():
        requests = client.observation.activity().requests
        return next((each for each in requests if each.repository == path and wanted(each)), None)

    return eventually(find)


def is_listed(client, request):
    return request.id in [each.id for each in client.observation.activity().requests]


def usage(api, path):
    """Of one repository, whether or not it is among the busiest."""

    async def sums():
        return api.under_test.edge.access.guard.usage_by_repository.sums()

    return api.under_test.do(sums())[path]


def refusals(client, path):
    pages = client.audit.pages(path, kinds=["refusal"])
    return [(r.action, r.reason, r.detail) for page in pages for r in page.records]


@contextlib.contextmanager
def held(api, monkeypatch, part, name):
    """Calls of the part's method wait until the block ends. Gives the event of the first call."""
    method, called, proceed = getattr(part, name), threading.Event(), asyncio.Event()

    async def wait(*arguments, **named):
        called.set()
        await proceed.wait()
        return await method(*arguments, **named)

    monkeypatch.setattr(part, name, wait)
    try:
        yield called
    finally:
        api.under_test.loop.call_soon_threadsafe(proceed.set)


@doors
def test_a_push_that_waits_for_a_callback_is_listed_and_cancelled(
    api, client, work, path, start_git, quorepo, caplog, via
):
    caplog.set_level(logging.INFO, "quorepo.rpc.record")
    create(api, path)
    work.commit("first", {"large": LARGE})
    proceed = threading.Event()
    with serving_hook() as hook:
        hook.answer = lambda asked: proceed.wait(60) and YES
        client.callbacks.set(path, hook.url, secret=SECRET, timeout_s=60)
        push = start_git(via, "push", "URL", "main")
        try:
            eventually(lambda: hook.asked)
            seen = running(client, path)
            table = quorepo("top").stdout
            assert quorepo("top", "--cancel", seen.id).exit_code == 0
            assert TOLD in push.result().stderr
        finally:
            proceed.set()
        api.under_test.settle()  # the callback's yes comes too late
    user = "writer" if via == "ssh" else "admin"
    assert (seen.user, seen.action, seen.via, seen.phase) == (user, "push", via, "callback")
    assert len(LARGE) < seen.received_bytes < len(LARGE) * 1.01
    assert 0 < seen.cpu_s < seen.age_s
    assert [seen.id, user, path, "push", via, "callback"] in [
        line.split()[:6] for line in table.splitlines()
    ]
    assert push.result().returncode != 0
    assert refs_of(api.under_test.url(path)) == {}
    assert eventually(lambda: refusals(client, path)) == [("push", "CANCELLED_BY_ADMIN", TOLD)]
    lines = [record.fields for record in caplog.records if record.msg == "change"]
    (line,) = [line for line in lines if line["action"] == "CancelRequest"]
    assert (line["outcome"], line["running"], line["subject"]) == ("applied", seen.id, user)
    assert quorepo("top", "--cancel", seen.id).exit_code == 1


def test_push_waiting_for_a_slot_is_told_that_an_admin_cancelled_it(
    api, client, work, path, start_git
):
    work.commit("first")
    with api.under_test.push_slots_held():
        push = start_git("http", "push", "URL", "main")
        eventually(lambda: api.under_test.edge.pools.push_slots.waiting)
        assert client.observation.cancel(running(client, path).id).cancelled
        assert TOLD in push.result().stderr
    assert not exists(api, path)


@pytest.mark.parametrize("command", ["push", "ls-remote"])
def test_git_is_told_of_a_cancel_while_it_waits_for_the_leader(
    api, client, work, path, start_git, monkeypatch, command
):
    create(api, path)
    work.commit("first")
    reads, reached = api.under_test.edge.replica.reads, threading.Event()
    confirm = reads.states.confirmations.ask

    async def no_leader_for_a_post(*arguments, **named):
        if (ctx := request_context.current_request()) and ctx.may_report_cancel:
            reached.set()
            await asyncio.Event().wait()
        return await confirm(*arguments, **named)

    monkeypatch.setattr(reads.states.confirmations, "ask", no_leader_for_a_post)
    monkeypatch.setattr("quorepo.rpc.edge.request.conversation._PUSH_FOLLOWS_S", 0)
    done = start_git("http", command, "URL", "main")
    assert reached.wait(60)
    assert client.observation.cancel(running(client, path).id).cancelled
    assert TOLD in done.result().stderr
    assert eventually(lambda: refusals(client, path))[0][1:] == ("CANCELLED_BY_ADMIN", TOLD)


def test_push_still_sending_its_commands_is_told_that_an_admin_cancelled_it(
    api, client, path, monkeypatch
):
    feed, fed, proceed = ReceivePackParser.feed, threading.Event(), threading.Event()
    monkeypatch.setattr(ReceivePackParser, "feed", lambda *given: fed.set() or feed(*given))

    def body():
        yield commands(f"{'0' * 40} {blob_id(LARGE)} refs/tags/large").removesuffix(b"0000")
        proceed.wait(60)

    with ThreadPoolExecutor() as threads:
        kind = {"Content-Type": "application/x-git-receive-pack-request"}
        target = f"/{path}/git-receive-pack"
        answer = threads.submit(request, api.under_test, "POST", target, body(), kind)
        try:
            assert fed.wait(60)
            assert client.observation.cancel(running(client, path).id).cancelled
        finally:
            proceed.set()
    assert (answer.result().status, TOLD.encode() in answer.result().body) == (200, True)


def test_proposed_push_cannot_be_cancelled_and_the_admin_is_told(
    api, client, work, path, start_git, quorepo, monkeypatch
):
    create(api, path)
    head = work.commit("first")
    with held(api, monkeypatch, api.under_test.core, "propose") as proposed:
        push = start_git("http", "push", "URL", "main")
        assert proposed.wait(60)
        seen = running(client, path)
        result = quorepo("top", "--cancel", seen.id)
    assert (seen.cancellable, result.exit_code) == (False, 5)
    assert "runs to its end; nothing was cancelled" in result.stderr
    assert push.result().returncode == 0
    assert refs_of(api.under_test.url(path))["refs/heads/main"] == head


@doors
@pytest.mark.parametrize(
    "step", [(FetchCache, "build"), (ResponsePack, "trailer")], ids=["build", "send"]
)
def test_running_clone_is_told_that_an_admin_cancelled_it(
    api, client, work, path, start_git, monkeypatch, tmp_path, via, step
):
    work.commit(path, {"large": LARGE})
    work.git("push", api.under_test.url(path), "main")
    with held(api, monkeypatch, *step) as reached:
        clone = start_git(via, "clone", "URL", str(tmp_path / "clone"))
        assert reached.wait(60)
        assert client.observation.cancel(running(client, path).id).cancelled
        assert TOLD in clone.result().stderr
    assert eventually(lambda: refusals(client, path)) == [("fetch", "CANCELLED_BY_ADMIN", TOLD)]


def test_a_cancelled_push_ends_although_its_client_is_silent(api, client, path, monkeypatch):
    monkeypatch.setattr(request_context, "_LAST_WORDS_S", 0.05)
    proceed = threading.Event()

    def body():
        yield commands(f"{'0' * 40} {blob_id(LARGE)} refs/tags/large")
        yield pack(blob_entry(LARGE))[:100_000]
        proceed.wait(60)

    with ThreadPoolExecutor() as threads:
        kind = {"Content-Type": "application/x-git-receive-pack-request"}
        threads.submit(request, api.under_test, "POST", f"/{path}/git-receive-pack", body(), kind)
        try:
            seen = running(client, path, lambda request: request.received_bytes > 100_000)
            assert client.observation.cancel(seen.id).cancelled
            eventually(lambda: not is_listed(client, seen), timeout_s=20)  # before the idle limit
        finally:
            proceed.set()
    assert api.under_test.uploads() == []


def test_a_stream_is_listed_and_cancelled(api, client, path):
    create(api, path)
    metadata = (("authorization", f"Bearer {TOKEN}"),)
    stream = api.events.Watch(event_pb2.WatchRequest(repository=path), metadata=metadata)
    seen = running(client, path)
    assert (seen.action, seen.via) == ("Watch", "grpc")
    assert client.observation.cancel(seen.id).cancelled
    with pytest.raises(grpc.RpcError) as caught:
        list(stream)
    assert caught.value.code() == grpc.StatusCode.FAILED_PRECONDITION
    assert TOLD in caught.value.details()


def test_a_stream_that_is_cancelled_during_its_first_message_ends(api, path, monkeypatch):
    create(api, path)
    activity = api.under_test.edge.health.activity

    def cancel_soon(_size):
        asyncio.get_running_loop().call_soon(
            activity.own.cancel, f"n1/{request_context.current_request().number:x}", "admin"
        )

    monkeypatch.setattr("quorepo.rpc.edge.grpc.calls.interceptor.count_sent", cancel_soon)
    metadata = (("authorization", f"Bearer {TOKEN}"),)
    with pytest.raises(grpc.RpcError, match=TOLD):
        list(api.events.Watch(event_pb2.WatchRequest(repository=path), 10, metadata))


def test_an_lfs_upload_is_listed_and_cancelled(api, client, path):
    create(api, path)
    lfs = Lfs(api.under_test.address, path)
    with contextlib.closing(lfs.begin(lfs.link("upload", LARGE), len(LARGE))) as connection:
        connection.send(LARGE[:1000])
        seen = running(client, path, lambda request: request.received_bytes == 1000)
        assert client.observation.cancel(seen.id).request.action == "lfs_upload"
        assert TOLD in json.load(connection.getresponse())["message"]
    assert lfs.codes("download", LARGE) == [404]


def test_an_import_is_listed_after_its_call_and_cancelled(api, client, work, path, tmp_path):
    work.commit("first")
    bare_clone(work.path, tmp_path / "app.git")
    configure(api, allow_http=True, allow_private=True)
    with backend(tmp_path) as source:
        asked, proceed = hanging(source)
        try:
            operation = begin(api, path, source.url("app.git"))
            assert asked.wait(60)
            seen = running(client, path)
            assert (seen.action, seen.phase) == ("ImportRepository", "receiving")
            assert client.observation.cancel(seen.id).cancelled
            assert TOLD in end_of(api, operation).error_message
        finally:
            proceed.set()
    assert not exists(api, path)
    assert not is_listed(client, seen)


def test_bytes_of_every_protocol_are_counted_for_the_repository(api, client, work, path, start_git):
    work.commit("first", {"large": LARGE})
    (work.path / "other").write_bytes(LARGE[::-1])
    oid = hashlib.sha256(LARGE[::-1]).hexdigest()
    lfs = Lfs(api.under_test.address, path)
    steps = [
        (lambda: start_git("http", "push", "URL", "main").result(), 1, 0),
        (lambda: start_git("http", "clone", "--bare", "URL", "a").result(), 1, 1),
        (lambda: list(client.blobs.read(path, blob_id(LARGE))), 1, 2),
        (lambda: lfs.upload(LARGE), 2, 2),
        (lambda: lfs.download(LARGE), 2, 3),
        (lambda: client.lfs.upload(path, work.path / "other", oid_sha256=oid), 3, 3),
    ]

    def counted():
        used = usage(api, path)
        return round(used.received_bytes / len(LARGE), 1), round(used.sent_bytes / len(LARGE), 1)

    for step, *sizes in steps:
        step()
        eventually(lambda sizes=tuple(sizes): counted() == sizes, timeout_s=10, what=f"{sizes}")
    activity = client.observation.activity()
    (own,) = [each for each in activity.repositories if each.name == path]
    (admin,) = [each for each in activity.users if each.name == "admin"]
    assert 0 < own.cpu_s <= admin.cpu_s


def test_top_escapes_control_characters_in_user_supplied_names(api, client, quorepo):
    hostile = "\x1b[2J\nforged\u202e"
    for _ in range(100):  # makes it the busiest by requests
        api.refused(
            api.repositories.GetRepository, repository_pb2.GetRepositoryRequest(path=hostile)
        )
    out = quorepo("top", "--by", "requests").stdout
    assert repr(hostile) in out
    assert all(line.isprintable() for line in out.splitlines())
    shown = json.loads(quorepo("top", "-o", "json").stdout)
    assert hostile in [each["name"] for each in shown["repositories"]]


def test_only_a_root_admin_may_list_and_cancel_requests(api, endpoint):
    with Client(endpoint, token=add_user(api, "admin", "team/").token) as client:
        for call in (client.observation.activity, lambda: client.observation.cancel("n1/1")):
            with pytest.raises(errors.PermissionDenied):
                call()


def test_web_session_ticket_can_list_activity_but_not_cancel(api):
    edge, stub = api.under_test.edge, observation_pb2_grpc.ObservationServiceStub(api.channel)

    def as_visitor(token):
        identity = api.under_test.do(edge.access.logins.by_header(f"Bearer {token}"))
        ticket = api.under_test.do(edge.access.cookies.ticket(identity))
        return (("authorization", SIGN_IN_SCHEME + ticket),)

    admin, reader = as_visitor(TOKEN), as_visitor(add_user(api, "read").token)
    look, cancel = observation_pb2.GetActivityRequest(), observation_pb2.CancelRequestRequest()
    assert stub.GetActivity(look, metadata=admin).nodes
    with pytest.raises(grpc.RpcError, match="PERMISSION_DENIED"):
        stub.GetActivity(look, metadata=reader)
    with pytest.raises(grpc.RpcError, match="UNAUTHENTICATED"):
        stub.CancelRequest(cancel, metadata=admin)


def test_top_refreshes_the_terminal_until_ctrl_c(api, endpoint, tmp_path):
    ours, theirs = pty.openpty()
    environment = {"QUOREPO_TOKEN": TOKEN, "TERM": "xterm", "COLUMNS": "120", "LINES": "200"}
    arguments = ["env", "--default-signal=INT"]  # a background job inherits an ignored SIGINT
    arguments += [sys.executable, "-m", "quorepo", "--endpoint", endpoint, "top", "--interval=0.1"]
    environment = os.environ | environment | {"XDG_CONFIG_HOME": str(tmp_path)}
    screen = bytearray()

    def shows(text):
        while select.select([ours], [], [], 0)[0]:
            screen.extend(os.read(ours, 65536))
        return text.encode() in screen

    with subprocess.Popen(arguments, stdout=theirs, env=environment) as process:
        try:
            eventually(lambda: shows("Running requests"))
            create(api, path := unique("later"))
            metadata = (("authorization", f"Bearer {TOKEN}"),)
            stream = api.events.Watch(event_pb2.WatchRequest(repository=path), metadata=metadata)
            eventually(lambda: shows("Watch"))
            stream.cancel()
            process.send_signal(signal.SIGINT)
            eventually(lambda: shows("") and process.poll() is not None)
        finally:
            process.kill()
            os.close(ours)
            os.close(theirs)
    assert process.returncode == 0


def test_activity_and_cancel_name_a_node_that_is_too_old_to_support_them(api, client):
    """Comes last, because the node stays registered."""
    with ThreadPoolExecutor(1) as threads:
        older = grpc.server(threads)  # it knows no such call
        address = f"127.0.0.1:{older.add_insecure_port('127.0.0.1:0')}"
        older.start()
        try:
            command = api.under_test.edge.base.origins.new("admin").command()
            row = log_pb2.RegisterNode(name="n2", replica_id="r2", grpc_address=address)
            command.register_node.CopyFrom(row)
            api.under_test.core.apply(0, command)
            problems = {node.name: node.problem for node in client.observation.activity().nodes}
            with pytest.raises(
                errors.ApiError, match="nothing was cancelled, because node n2 runs"
            ):
                client.observation.cancel("n2/1")
        finally:
            older.stop(0).wait()
    assert problems == {"n1": "", "n2": "runs an older release, which lacks this call"}
