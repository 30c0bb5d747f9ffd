"""A user that floods a node gets every configured place, and other users still get in."""

import asyncio
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from support.access import add_user, create, mint, outcome, reading
from support.git import clone
from support.grpc_api import Refused, serving_api
from support.waiting import PATIENCE_S, eventually

from quorepo.rpc.edge.request.request_context import RequestContext, counted_as, user_served
from quorepo.rpc.edge.request.rights import ANONYMOUS, Identity
from quorepo.rpc.edge.request.slots import FairThreads, PerCallerSlots
from quorepo.rpc.edge.writes.branch_queues import BranchQueues
from quorepo.storage.errors import Unavailable
from quorepo.storage.workers import worker_pool
from quorepo.storage.workers.shares import named
from quorepo.v1 import access_pb2, event_pb2, import_pb2


def as_user(api, token, function):
    async def run():
        guard, logins = api.under_test.edge.access.guard, api.under_test.edge.access.logins
        with RequestContext(
            guard, await logins.by_header(f"Bearer {token}") if token else ANONYMOUS
        ):
            return function()

    return api.under_test.do(run())


def test_usage_is_charged_to_a_tokens_minter_or_to_its_issuers_subject(api, team):
    path, key = f"{team}/", Ed25519PrivateKey.generate()
    pem = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    issuer = access_pb2.Issuer(name=team, public_keys=[pem], below=[path], audience="us")
    api.call(api.access.AddIssuer, access_pb2.AddIssuerRequest(issuer=issuer))
    claims = {"iss": team, "aud": "us", "exp": int(time.time()) + 3600}
    claims |= {"repositories": [path], "operations": ["read"]}
    tokens = {
        f"{team}:{sub}": jwt.encode({**claims, "sub": sub}, jwt.Key.load(key, "EdDSA"))
        for sub in "ab"
    }
    user = add_user(api, "read")
    for name, token in {**tokens, user.user: user.token}.items():
        child = mint(api, path, token, as_name="child")
        for each in (token, mint(api, path, token)):
            assert as_user(api, each, user_served) == name
        for each in (child, mint(api, path, child, as_name="grandchild")):
            assert as_user(api, each, user_served) == named(name, "child")
    with_colon = mint(api, path, user.token, as_name="tenant:42")
    assert as_user(api, with_colon, user_served) == named(user.user, "tenant:42")
    assert as_user(api, "", user_served) == "@anyone"


def test_another_user_pushes_while_a_flood_holds_all_slots(api, team, work):
    flood, other, edge = add_user(api, "write"), add_user(api, "write"), api.under_test.edge
    work.commit("first")
    with ThreadPoolExecutor(1) as threads, api.under_test.push_slots_held(flood.user):
        disguised = mint(api, f"{team}/", flood.token, write=True, as_name="other")
        later = threads.submit(work.git, "push", api.under_test.url(f"{team}/a", disguised), "main")
        eventually(lambda: edge.pools.push_slots.waiting, what="the flood's next push waits")
        work.git("push", api.under_test.url(f"{team}/b", other.token), "main")
        assert not later.done()
    later.result()


def test_a_push_and_a_clone_are_served_while_long_jobs_hold_all_workers(
    api, team, work, tmp_path, monkeypatch
):
    # The trials keep their real CPU limit. Only the wall clock is eased, for a busy machine.
    monkeypatch.setattr(worker_pool, "_TRIAL_S_MAX", PATIENCE_S)
    server, pool = api.under_test, api.under_test.edge.pools.workers
    work.commit("first")
    taken = [server.do(pool._acquire("")) for _ in range(server.edge.config.workers.count)]
    try:
        work.git("push", server.url(f"{team}/app"), "main")
        clone(server.url(f"{team}/app"), tmp_path / "clone")
    finally:
        for worker in taken:
            server.loop.call_soon_threadsafe(pool._release, worker)


async def test_another_user_gets_a_thread_while_one_users_calls_block_all_of_theirs():
    threads, began, proceed = FairThreads(2, "test"), threading.Semaphore(0), threading.Event()

    def block():
        began.release()
        proceed.wait()

    with counted_as("flood"):
        calls = [asyncio.create_task(threads.run(block)) for _ in range(6)]
    try:
        for _ in range(2):
            await asyncio.to_thread(began.acquire)
        for call in calls[:3]:
            call.cancel()  # two of them keep their threads
        await asyncio.wait(calls[:3])
        assert await asyncio.wait_for(threads.run(lambda: "other"), 60) == "other"
    finally:
        proceed.set()
    await asyncio.gather(*calls[3:])
    threads.close(wait=True)


def test_each_user_has_a_separate_lock_for_change_checks():
    walks = PerCallerSlots(asyncio.Lock)
    with counted_as("flood"):
        of_flood = walks.for_caller()
        assert walks.for_caller() is of_flood
    assert walks.for_caller() is not of_flood


def test_users_take_turns_at_a_branch_even_when_its_queue_is_full(api):
    turns, served = BranchQueues(1000, 3), []

    async def write(user):
        with RequestContext(api.under_test.edge.access.guard, Identity(user)):
            async with turns.turn("main"):
                served.append(user)
                await asyncio.sleep(0)

    async def write_all():
        return await asyncio.gather(*map(write, "aaaaab"), return_exceptions=True)

    assert isinstance(api.under_test.do(write_all())[4], Unavailable)
    assert "".join(served) == "abaaa"


def test_another_user_is_served_while_a_flood_holds_all_watches(tmp_path):
    with serving_api(tmp_path / "data", api={"calls_max": 1, "watchers_max": 3}) as api:
        flood, other = add_user(api, "read"), add_user(api, "read")
        create(api, "app")

        def watch(user):
            metadata = (("authorization", f"Bearer {user.token}"),)
            call = api.events.Watch(event_pb2.WatchRequest(), timeout=60, metadata=metadata)
            next(call)
            return call

        calls = [watch(flood) for _ in range(3)]
        with pytest.raises(grpc.RpcError) as caught:
            watch(flood)
        refused = Refused(caught.value)
        assert refused.code == "RESOURCE_EXHAUSTED"
        assert refused.info.metadata["limit"] == "api.watchers_max"
        assert reading(api, "app", flood.token) == "OK"
        for call in [*calls, watch(other)]:
            call.cancel()
        eventually(lambda: not api.under_test.edge.access.guard.contexts)
        watch(flood).cancel()


def test_another_user_imports_while_a_flood_runs_all_imports(tmp_path):
    imports = {"concurrent_max": 1, "allow_http": True, "allow_private": True}
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        serving_api(tmp_path / "data", imports=imports) as api,
    ):
        flood, other = add_user(api, "admin"), add_user(api, "admin")
        url = f"http://127.0.0.1:{silent.getsockname()[1]}/app.git"

        def start(user, path):
            request = import_pb2.ImportRepositoryRequest(path=path, url=url)
            return outcome(api.call, api.imports.ImportRepository, request, user.token)

        assert list(map(start, (flood, flood, other), "abc", strict=True)) == [
            "OK",
            "UNAVAILABLE",
            "OK",
        ]
