"""HTTP, SSH and gRPC read a path alike, and a revocation ends only the revoked caller's clone."""

import asyncio
import contextlib
import hashlib
import http.client
import subprocess
from urllib.parse import urlsplit

import grpc
import pytest
from support.access import add_user, create, mint, reading, revoke_token
from support.edge import TOKEN
from support.grpc_api import serving_api
from support.lfs_http import Lfs
from support.raw_http import FETCH_TYPE, PUSH_TYPE, ZERO, commands, pack, packet, request
from support.ssh import make_key, needs_openssh, ssh_command, with_key
from support.waiting import PATIENCE_S, eventually

from quorepo.rpc.edge.http.smart_http import HttpReply
from quorepo.v1 import event_pb2, user_pb2

SAME = ["team/app", "team/app.git", "team/app.git/"]
EXISTING = ["team/app2", "team/App", "Team/app", "team/app/sub", "team2/app"]
ALIKE = [
    *EXISTING,
    *("team/app/../app2", "team/app/%2e%2e/app2", "team/app%2f..%2fapp2", "team/app.git/sub"),
    *("team/../team2/app", "team/%2e%2e/team2/app", "team/%252e%252e/team2/app"),
]


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    make_key(folder / "host")
    (folder / "tokens.toml").touch(mode=0o600)
    (folder / "tokens.toml").write_text(f'token = "{TOKEN}"')
    with serving_api(folder / "data", ssh={"host_key_files": [folder / "host"]}) as api:
        for path in ("team/app", *EXISTING):
            create(api, path)
        yield api


def add_key(api, user, file):
    api.call(api.users.AddKey, user_pb2.AddKeyRequest(user=user.user, public_key=make_key(file)))


def bearer(token):
    return {"Authorization": f"Bearer {token}", "Content-Type": FETCH_TYPE}


def connected(api):
    connection = http.client.HTTPConnection(api.under_test.address, timeout=PATIENCE_S)
    return contextlib.closing(connection)


def ask_for_clone(connection, path, oid, token):
    body = packet(f"want {oid} side-band-64k\n".encode()) + b"0000" + packet(b"done\n")
    connection.request("POST", f"/{path}/git-upload-pack", body, bearer(token))


@pytest.mark.parametrize(
    ("scope", "also"), [("team/app", []), ("team/", ["team/app2", "team/App", "team/app/sub"])]
)
def test_grant_does_not_cover_a_path_that_only_looks_similar(api, scope, also):
    def status(path, token):
        target = f"/{path}/info/refs?service=git-upload-pack"
        return request(api.under_test, "GET", target, headers=bearer(token)).status

    for token in (add_user(api, "read", scope).token, mint(api, scope)):
        assert [p for p in SAME + ALIKE if reading(api, p, token) == "OK"] == SAME + also
        assert [p for p in SAME + ALIKE if status(p, token) == 200] == SAME + also


@needs_openssh
def test_grant_does_not_cover_a_path_that_only_looks_similar_over_ssh(api, work, tmp_path):
    add_key(api, add_user(api, "read", "team/app"), tmp_path / "key")
    url, env = f"ssh://git@{api.under_test.edge.config.listen.ssh}", with_key(tmp_path / "key")
    for path in SAME + ALIKE:
        done = work.git("ls-remote", f"{url}/{path}", environment=env, check=False)
        assert (done.returncode == 0) == (path in SAME), path
    work.commit("first")
    refused = work.git("push", f"{url}/team/app", "main", environment=env, check=False)
    assert "may not write" in refused.stderr
    refused = work.git("archive", f"--remote={url}/team/app2", "main", environment=env, check=False)
    assert "repository 'team/app2' does not exist" in refused.stderr


@needs_openssh
def test_ssh_user_is_chosen_by_the_signing_key_not_by_an_offered_key(api, tmp_path):
    user = add_user(api)
    add_key(api, add_user(api, "admin"), tmp_path / "offered")
    add_key(api, user, tmp_path / "signs")
    (tmp_path / "offered").unlink()  # ssh still offers the public key beside it
    command = ssh_command(tmp_path / "offered.pub", f"IdentityFile={tmp_path / 'signs'}")
    command += ["-T", f"ssh://git@{api.under_test.edge.config.listen.ssh}"]
    done = subprocess.run(
        command, input="", capture_output=True, text=True, check=False, timeout=PATIENCE_S
    )
    assert f"Hello {user.user}:" in done.stderr


def test_go_get_finds_only_a_readable_repository(api):
    def page(scope):
        headers = bearer(add_user(api, "read", scope).token)
        return request(api.under_test, "GET", "/team/app/sub/x?go-get=1", headers=headers).body

    assert b"/team/app/sub.git" in page("team/")
    assert b"/team/app.git" in page("team2/")


def test_token_revocation_aborts_a_running_clone(api, team, work, monkeypatch):
    oid = work.commit("first", {"large": hashlib.shake_256(b"x").digest(2**21)})
    work.git("push", api.under_test.url(team), "main")
    user = add_user(api, "read", team)

    async def to_a_slow_client(reply, *_frames):
        await reply.write(b"begun\n")
        await asyncio.Event().wait()

    with connected(api) as kept_alive, connected(api) as slow:
        ask_for_clone(kept_alive, team, oid, user.token)
        assert len(kept_alive.getresponse().read()) > 2**21
        assert kept_alive.sock is not None
        monkeypatch.setattr(HttpReply, "write_file", to_a_slow_client)
        ask_for_clone(slow, team, oid, user.token)
        begun = slow.getresponse()
        assert b"begun\n" in iter(begun.readline, b"")
        revoke_token(api, user)
        with contextlib.suppress(ConnectionResetError, http.client.IncompleteRead):
            assert begun.read(1) == b""
        ask_for_clone(kept_alive, team, oid, user.token)
        refusal = kept_alive.getresponse()
        assert (refusal.status, refusal.read()[:13]) == (401, b"unknown token")


def test_shared_pack_build_continues_when_its_first_callers_token_is_revoked(
    api, team, work, monkeypatch
):
    oid = work.commit("first")
    work.git("push", api.under_test.url(team), "main")
    users, edge = [add_user(api, "read", team) for _ in range(2)], api.under_test.edge
    builds, proceed, callers = edge.replica.fetch_cache._builds, asyncio.Event(), []
    run = builds.run

    async def slowly(key, build, listener):
        async def held(tell):
            await proceed.wait()
            return await build(tell)

        callers.append(key)
        try:
            return await run(key, held, listener)
        finally:
            proceed.set()  # the first caller has left

    monkeypatch.setattr(builds, "run", slowly)
    with connected(api) as first, connected(api) as second:
        ask_for_clone(first, team, oid, users[0].token)
        eventually(lambda: len(callers) == 1, what="the build has begun")
        ask_for_clone(second, team, oid, users[1].token)
        eventually(lambda: callers == [callers[0]] * 2, what="both wait for it")
        revoke_token(api, users[0])
        assert b"PACK" in second.getresponse().read()


@pytest.mark.parametrize("end", ["finishes", "revoked", "too late"])
def test_running_transfers_get_a_grace_period_after_token_expiry_but_not_revocation(
    api, team, work, monkeypatch, end
):
    node, oid = api.under_test, work.commit("first")
    work.git("push", node.url(team), "main")
    user = add_user(api, "write", team)
    token = mint(api, team, user.token, write=True, ttl_s=300)
    push = commands(f"{ZERO} {oid} refs/heads/late") + pack()
    clone = packet(f"want {oid}\n".encode()) + b"0000" + packet(b"done\n")
    link = Lfs(node.address, team, token).link("upload", b"file")
    transfers = [
        ("POST", f"/{team}/git-upload-pack", bearer(token), clone),
        ("POST", f"/{team}/git-receive-pack", bearer(token) | {"Content-Type": PUSH_TYPE}, push),
        ("PUT", urlsplit(link["href"]).path, link["header"], b"file"),
    ]
    watch = event_pb2.WatchRequest(repository=team, from_beginning=True)
    metadata = [("authorization", f"Bearer {token}")]
    next(events := api.events.Watch(watch, metadata=metadata, timeout=PATIENCE_S))

    def running():
        contexts = list(node.edge.access.guard.contexts)
        return {ctx.action for ctx in contexts if team in ctx.allowed} - {"Watch", "lfs_batch"}

    with contextlib.ExitStack() as stack:
        begun = {}
        for method, target, headers, body in transfers:
            connection = stack.enter_context(connected(api))
            connection.request(method, target, None, headers | {"Content-Length": len(body)})
            begun[connection] = body
        eventually(lambda: running() == {"fetch", "push", "lfs_upload"})
        late_ms = node.edge.replica.directory.now_ms() + (66 if end == "too late" else 30) * 60_000
        monkeypatch.setattr(node.edge.replica.directory, "now_ms", lambda: late_ms)
        with pytest.raises(grpc.RpcError, match="expired"):
            list(events)
        for method, target, headers, body in transfers:
            assert request(node, method, target, body, headers).status == 401
        if end == "revoked":
            revoke_token(api, user)
        if end != "finishes":
            assert [connection.getresponse().status for connection in begun] == [401] * 3
            return
        for (connection, body), part in zip(
            begun.items(), (b"PACK", b"ok refs/", b""), strict=True
        ):
            connection.send(body)
            answer = connection.getresponse()
            assert (answer.status, part in answer.read()) == (200, True)
