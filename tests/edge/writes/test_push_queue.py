"""A busy node makes pushes wait, in a bounded and fair queue."""

import asyncio
import contextlib
import random
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.access import add_user, create, revoke, revoke_token
from support.edge import TOKEN
from support.git import git, refs_of, through_the_api
from support.grpc_api import serving_api
from support.load.virtual_bursts import QueueClock
from support.raw_http import (
    AUTHORIZATION,
    PUSH_TYPE,
    ZERO,
    blob_entry,
    blob_id,
    commands,
    pack,
    push,
)
from support.ssh import running_ssh, with_key
from support.waiting import eventually

from quorepo.rpc.edge.request import slots
from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.rpc.edge.request.rights import Identity
from quorepo.storage.errors import Unavailable
from quorepo.v1 import cluster_pb2


@pytest.fixture(autouse=True)
def _reviews_soon(monkeypatch):
    monkeypatch.setattr(slots, "_REVIEW_INTERVAL_S", 0.02)


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    """One push runs at a time, and three wait; a reserve of one place lies above both."""
    with serving_api(
        tmp_path_factory.mktemp("node") / "data",
        workers={"count": 1, "queue_max": 1},
        push={"create_on_push": True, "waiting_max": 3, "wait_s": 600},
    ) as api:
        yield api
        assert (api.under_test.edge.pools.push_slots.running, waiting(api.under_test)) == (0, 0)


def waiting(server):
    return server.edge.pools.push_slots.waiting


def tag_push(name):
    content = name.encode()
    return commands(f"{ZERO} {blob_id(content)} refs/tags/{name}") + pack(blob_entry(content))


@contextlib.contextmanager
def behind_a_flood(server, function, *arguments, user="admin", **named):
    """Gives the future of a push that waits until the block ends."""
    with ThreadPoolExecutor(1) as threads, server.push_slots_held(user):
        pushed = threads.submit(function, *arguments, **named)
        eventually(lambda: waiting(server) or pushed.done(), what="the push waits")
        assert not pushed.done(), pushed.result()
        yield pushed


def test_128_concurrent_pushes_of_one_user_all_succeed(tmp_path, path):
    with serving_api(tmp_path / "data", workers={"count": 1}, push={"wait_s": 600}) as api:
        server = api.under_test
        create(api, path)
        with ThreadPoolExecutor(128) as threads, server.push_slots_held():
            answers = [threads.submit(push, server, path, tag_push(f"t{n}")) for n in range(128)]
            eventually(lambda: waiting(server) == 128, what="all wait")
        reports = [answer.result().report() for answer in answers]
        assert reports == [["unpack ok", f"ok refs/tags/t{n}"] for n in range(128)]
        assert len(refs_of(server.url(path))) == 128


def test_queued_push_shows_in_metrics_and_status_and_its_pack_is_not_received_yet(api, path, work):
    server = api.under_test
    oid = work.commit("large", {"noise": random.Random(1).randbytes(3_000_000)})
    received = server.edge.base.metrics.bytes_received.labels("git-receive-pack")._value.get
    before = received()
    with behind_a_flood(server, work.git, "push", server.url(path), "main") as pushed:
        assert server.uploads() == []
        assert received() - before < 1_000_000
        assert b"quorepo_pushes_waiting 1.0" in server.edge.base.metrics.text()
        (node,) = api.call(api.cluster.GetStatus, cluster_pb2.GetStatusRequest()).nodes
        assert (node.serving.pushes_running, node.serving.pushes_waiting) == (1, 1)
    pushed.result()
    assert refs_of(server.url(path))["refs/heads/main"] == oid


def test_push_over_ssh_waits_in_the_queue_and_succeeds(tmp_path, path, work):
    oid = work.commit("first")
    (tmp_path / "node").mkdir()
    with running_ssh(tmp_path / "node") as ssh:
        arguments, key = ("push", ssh.url(path), "main"), with_key(ssh.keys["admin"])
        with behind_a_flood(
            ssh.server, git, *arguments, cwd=work.path, environment=key, user="boss"
        ) as pushed:
            pass
        pushed.result()
        assert refs_of(ssh.server.url(path))["refs/heads/main"] == oid


def test_push_through_the_api_waits_in_the_queue_and_succeeds(api, endpoint, path, work):
    oid, server = work.commit("first"), api.under_test
    arguments, through = ("push", f"quorepo:{path}", "main"), through_the_api(endpoint, TOKEN)
    with behind_a_flood(server, git, *arguments, cwd=work.path, environment=through) as pushed:
        pass
    pushed.result()
    assert refs_of(server.url(path))["refs/heads/main"] == oid


def test_queue_alternates_between_users_and_when_full_still_admits_a_new_user(api):
    edge, served = api.under_test.edge, []

    async def write(name):
        with RequestContext(edge.access.guard, Identity(name[0])):
            async with edge.pools.push_slots.take():
                served.append(name)
                await asyncio.sleep(0)

    async def write_all():
        names = ["a1", "b1", "a2", "a3", "a4", "a5", "c1"]
        return await asyncio.gather(*map(write, names), return_exceptions=True)

    (refusal,) = filter(None, api.under_test.do(write_all()))
    assert isinstance(refusal, Unavailable)
    assert "3 pushes are queued (push.waiting_max); nothing was changed" in str(refusal)
    assert served == ["a1", "b1", "c1", "a2", "a3", "a4"]
    assert b'busy_refusals_total{limit="push.waiting_max"} 1.0' in edge.base.metrics.text()


@contextlib.contextmanager
def pushing(server, path, body, unsent=0):
    """Sends a push but for its last `unsent` bytes, and leaves at the end of the block."""
    host, port = server.address.split(":")
    with socket.create_connection((host, int(port))) as connection:
        connection.sendall(
            f"POST /{path}/git-receive-pack HTTP/1.1\r\nHost: x\r\n"
            f"Content-Type: {PUSH_TYPE}\r\nAuthorization: {AUTHORIZATION}\r\n"
            f"Content-Length: {len(body) + unsent}\r\n\r\n".encode()
            + body
        )
        yield


def test_queue_serves_newest_first_after_a_client_gave_up_on_a_long_wait(api, path, monkeypatch):
    server, clock = api.under_test, QueueClock(monkeypatch)
    create(api, path)
    contents = {"older": b"older", "newer": b"newer"}
    with ThreadPoolExecutor(2) as threads, contextlib.ExitStack() as late:
        with server.push_slots_held():
            late.enter_context(pushing(server, path, tag_push("late")[:-1], unsent=1))
            eventually(lambda: waiting(server) == 1, what="the first push waits")
            clock.now_s = 7
            for count, content in enumerate(contents.values(), 2):
                body = commands(f"{ZERO} {blob_id(content)} refs/tags/first")
                threads.submit(push, server, path, body + pack(blob_entry(content)))
                eventually(lambda count=count: waiting(server) == count, what="the next one waits")

        eventually(lambda: waiting(server) == 2, what="the first push runs")
        clock.now_s = 8

    assert refs_of(server.url(path)) == {"refs/tags/first": blob_id(contents["newer"])}
    assert b'queue_overtakes_total{queue="pushes"} 1.0' in server.edge.base.metrics.text()


def test_disconnected_client_is_removed_from_the_queue(api, path):
    server = api.under_test
    create(api, path)
    with server.push_slots_held():
        with pushing(server, path, tag_push("left")):
            eventually(lambda: waiting(server), what="the push waits")
        eventually(lambda: not waiting(server), what="the push has left")
    server.settle()
    assert refs_of(server.url(path)) == {}


def test_queued_push_is_checked_against_the_refs_as_they_are_after_the_wait(api, path, work):
    server, other = api.under_test, add_user(api, "write")
    first, second = work.commit("first"), work.commit("second")
    create(api, path)
    arguments = ("push", server.url(path), f"{second}:refs/heads/main")
    with behind_a_flood(server, work.git, *arguments, check=False) as pushed:
        work.git("push", server.url(path, other.token), f"{first}:refs/heads/main")
    assert f"expected {ZERO}, is {first}" in pushed.result().stderr


@pytest.mark.parametrize("lost", ["grant", "token"])
def test_queued_push_fails_when_its_access_is_revoked(api, path, work, lost):
    server = api.under_test
    create(api, path)
    user = add_user(api, "write", path)
    work.commit("first")
    arguments = ("push", server.url(path, user.token), "main")
    with behind_a_flood(server, work.git, *arguments, check=False, user=user.user) as pushed:
        if lost == "grant":
            revoke(api, user.user, path)
        else:
            revoke_token(api, user)
        assert pushed.result().returncode
    assert refs_of(server.url(path)) == {}


def test_a_push_that_began_before_a_drain_finishes(tmp_path, path, work):
    head = work.commit("first")
    with serving_api(tmp_path / "data") as api:
        server = api.under_test
        with behind_a_flood(server, work.git, "push", server.url(path), "main") as pushed:
            server.core.draining = True
            eventually(lambda: server.edge.pools.push_slots.drained)
            assert "drained" in work.git("push", server.url(path), "main:new", check=False).stderr
        pushed.result()
        assert refs_of(server.url(path))["refs/heads/main"] == head


def test_shutdown_refuses_queued_pushes(tmp_path, path, work):
    work.commit("first")
    with serving_api(tmp_path / "data") as api:
        server = api.under_test
        arguments = ("push", server.url(path), "main")
        with behind_a_flood(server, work.git, *arguments, check=False) as pushed:
            server.loop.call_soon_threadsafe(server.edge.base.stopping.set)
            assert "[remote rejected] main -> main (this node is shutting" in pushed.result().stderr
