"""Callbacks decide who an unknown token or key is; the example forge does."""

import hashlib
import json
import subprocess
import sys
from pathlib import Path

import pytest
import urllib3
from support.access import add_user, grant, mint, outcome, reading, unique
from support.callbacks import NO, SECRET, YES, raw
from support.git import clone
from support.ssh import make_key, needs_openssh, with_key

from quorepo import errors
from quorepo.rpc.common.tokens import new_token
from quorepo.rpc.edge.access import guests
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.storage.errors import Unavailable
from quorepo.types import FileAction, Signature

EXAMPLE = Path(__file__).parents[3] / "deploy/examples/forge.py"
READER = {"allow": True, "user": "ann"}
WRITER = {**READER, "operations": ["write", "create"]}


@pytest.fixture
def forge(hook, push):
    push("main")
    hook.set(authenticates=True, remember_s=60)
    hook.asked.clear()
    hook.answer = lambda asked: WRITER
    return hook


@pytest.fixture
def status(api, app):
    def status(token, path=app):
        url = f"http://{api.under_test.address}/{path}/info/refs?service=git-upload-pack"
        with urllib3.PoolManager(retries=False) as pool:
            return pool.request("GET", url, headers={"Authorization": f"Bearer {token}"}).status

    return status


def test_callback_user_gets_only_the_callbacks_rights_not_a_local_namesakes(
    api, forge, client_of, push, team, app
):
    namesake = add_user(api, "admin").user
    forge.answer = lambda asked: {**(WRITER if asked["token"] == "w" else READER), "user": namesake}
    assert "403" in push("main:next", token="r", check=False).stderr
    push("main:next", token="w")
    assert forge.asked[-1]["user"] == f"{team}:{namesake}"
    assert outcome(mint, api, app, "w") == "PERMISSION_DENIED"
    assert outcome(grant, api, namesake, "read", app, "w") == "PERMISSION_DENIED"
    with client_of("w") as guest:
        files, author = [FileAction("create", "a", b"a" * 600_000)], Signature("A", "a@example.org")
        guest.operations.commit_files(app, "main", files, message="streamed", author=author)
        with pytest.raises(errors.PermissionDenied):
            guest.repositories.fork(app, unique("elsewhere"))
        with pytest.raises(errors.Unauthenticated):
            guest.users.add("mallory")


def test_http_api_call_with_a_callback_login_is_refused_if_its_body_exceeds_256_kib(
    api, forge, app
):
    def post(name, body):
        headers = {"Authorization": "Bearer w", "Quorepo-Bytes": "text"}
        url = f"http://{api.under_test.address}/quorepo.v1.{name}"
        with urllib3.PoolManager(retries=False) as pool:
            return pool.request("POST", url, json=body, headers=headers)

    def commit(content):
        actions = [{"kind": "write", "path": "a", "content": content}]
        header = {"repository": app, "branch": "main", "message": "m", "actions": actions}
        author = {"name": "A", "email": "a@example.org"}
        return post("OperationService/CommitFiles", {"header": header | {"author": author}})

    assert "256 KiB" in commit("YWFh" * 70_000).json()["message"]
    assert not forge.asked
    oid = commit("YWFh").json()["commit_oid"]
    found = post("RefService/GetRef", {"repository": app, "name": "refs/heads/main"})
    assert found.json()["ref"]["oid"] == oid


def test_a_token_goes_only_to_a_callback_that_may_see_it(api, forge, status, team):
    for path in (f"{team[:-1]}2/app", f"{team.upper()}app", team[:-1]):
        assert status("foreign", path) == 401
    for token in (new_token(), mint(api, team)[:-8] + "A" * 8):
        assert status(token) == 401
    forge.set(authenticates=False)
    assert status("foreign") == 401
    assert not forge.asked


def test_callback_login_cache_is_bounded_in_size_and_time(forge, status, monkeypatch):
    forge.answer = lambda asked: READER if asked["token"] == "good" else NO
    assert [status(token) for token in ("good", "bad") * 2] == [200, 401] * 2
    assert len(forge.asked) == 2
    monkeypatch.setattr(guests, "_REMEMBERED_MAX", 2)
    assert (status("worse"), status("good"), len(forge.asked)) == (401, 200, 4)
    forge.answer, clock = lambda asked: NO, guests.monotonic
    monkeypatch.setattr(guests, "monotonic", lambda: clock() + 61)
    assert status("good") == 401


@pytest.mark.parametrize("cause", ["no majority", "no answer"])
def test_callback_login_fails_revalidation_when_it_cannot_be_confirmed(
    api, forge, app, monkeypatch, cause
):
    logins = api.under_test.edge.access.logins

    async def check_again():
        identity = await logins.by_header("Bearer w", app)
        assert logins.revalidate(identity).user == identity.user
        with monkeypatch.context() as patch:
            if cause == "no majority":
                patch.setattr(Directory, "is_stale", True)
            else:
                later = guests.monotonic() + 3600
                patch.setattr(guests, "monotonic", lambda: later)
            with pytest.raises(Unavailable):
                logins.revalidate(identity)
        await logins.by_header("Bearer w", app)  # waits for the question that has begun

    api.under_test.do(check_again())


def test_invalid_or_failed_callback_response_authenticates_nobody(api, forge, status, team, app):
    forge.set(authenticates=True, fail_open=True)
    answers = [
        {**READER, "repositories": ["/"]},
        {**READER, "repositories": [app, f"{team[:-1]}2/"]},
        {**READER, "repositories": [f"{team}../other"]},
        {**READER, "repository_ids": ["0" * 32]},
        {**READER, "operations": ["admin"]},
        {**READER, "ref": [{"pattern": "misspelt"}]},
        {**READER, "user": "two\nlines"},
        {**READER, "refs": None},
        {**READER, "repositories": None},
        YES,
        raw(b"", 500),
        {**READER, "operations": []},
        {**READER, "repositories": []},
        {**READER, "repositories": [team]},
        {"allow": False, "user": "", "refs": None, "operations": None},
    ]
    forge.answer = lambda asked: answers[int(asked["token"])]
    assert [status(n) for n in range(len(answers))] == [503] * 11 + [404, 404, 200, 401]
    assert reading(api, app, "0") == "UNAVAILABLE"


def test_callback_user_can_change_only_the_refs_that_the_callback_names(forge, push):
    forge.answer = lambda asked: {**WRITER, "refs": [{"pattern": "refs/heads/ann/*"}]}
    push("main:ann/idea", token="w")
    assert "remote rejected" in push("main:next", token="w", check=False).stderr


@pytest.mark.parametrize("how", ["no", "switched off"])
def test_watch_ends_when_the_callback_stops_approving_the_login(forge, client_of, app, how):
    forge.set(authenticates=True, remember_s=0.1)
    with client_of("w") as guest:
        events = guest.events.watch(app, from_beginning=True)
        next(event for event in events if event.kind == "refs_changed")
        if how == "no":
            forge.answer = lambda asked: NO
        else:
            forge.set(authenticates=False)
        with pytest.raises(errors.Unauthenticated):
            list(events)


@needs_openssh
def test_ssh_key_login_covers_only_the_callbacks_path_and_no_disabled_user(
    api, edge, forge, admin, work, app, tmp_path
):
    line, elsewhere = make_key(tmp_path / "key"), unique("elsewhere")
    admin.repositories.create(elsewhere)

    def lists(path):
        url, ssh = f"ssh://git@{edge.config.listen.ssh}/{path}", with_key(tmp_path / "key")
        return work.git("ls-remote", url, environment=ssh, check=False).returncode == 0

    assert lists(app)
    assert not lists(elsewhere)
    assert {asked["repository"] for asked in forge.asked} == {None, app}
    user = add_user(api).user
    admin.users.add_key(user, line)
    admin.users.disable(user)
    assert not lists(app)


@needs_openssh
def test_callback_user_can_read_public_repositories(
    api, edge, forge, admin, status, work, app, tmp_path
):
    make_key(tmp_path / "key")
    admin.repositories.create(elsewhere := unique("elsewhere"))
    forge.answer = lambda asked: NO if asked["token"] == "bad" else {**READER, "operations": []}
    for path, refusal in ((app, 404), (elsewhere, 401)):
        url, ssh = f"ssh://git@{edge.config.listen.ssh}/{path}", with_key(tmp_path / "key")
        assert status("good", path) == refusal
        grant(api, "@anyone", "write", path)
        assert status("good", path) == 200
        work.git("ls-remote", url, environment=ssh)
        assert (
            "may not write" in work.git("push", url, "main:x", environment=ssh, check=False).stderr
        )
    assert (reading(api, app, "good"), status("bad")) == ("OK", 401)
    for path in (app, elsewhere):
        admin.access.revoke("@anyone", path)


@pytest.fixture
def example(admin, team, tmp_path):
    users = {n: {"token_sha256": hashlib.sha256(n.encode()).hexdigest()} for n in ("ann", "bob")}
    users["ann"]["keys"] = [make_key(tmp_path / "key").rpartition(" ")[0]]
    (tmp_path / "users.json").write_text(json.dumps(users))
    (tmp_path / "secret").write_text(SECRET + "\n")
    command = [sys.executable, EXAMPLE, "users.json", "secret", "0"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as process:
        try:
            url = process.stdout.readline().strip()
            admin.callbacks.set(team, url, secret=SECRET, authenticates=True, timeout_s=60)
            yield url
            admin.callbacks.remove(team)
        finally:
            process.kill()


@needs_openssh
def test_example_forge_authenticates_users_and_checks_their_pushes(
    api, edge, example, admin, status, work, team, tmp_path
):
    path = f"{team}ann/app"
    ann, bob = (api.under_test.url(path, token) for token in ("ann", "bob"))
    assert f"remote: See https://forge.example/{path}" in work.git("push", ann, "main").stderr
    assert (clone(bob, tmp_path / "bob") / "README").exists()
    assert "403" in work.git("push", bob, "main:bob", check=False).stderr
    assert status("eve", path) == 401
    oid = work.commit("WIP: half of it")
    assert f"remote: commit {oid[:8]} is work" in work.git("push", ann, "main", check=False).stderr
    over_ssh = f"ssh://git@{edge.config.listen.ssh}/{path}"
    work.git("push", over_ssh, "main:draft", environment=with_key(tmp_path / "key"))
    work.git("commit", "--amend", "--allow-empty", "--allow-empty-message", "-m", "")
    assert "has no message" in work.git("push", ann, "main:other", check=False).stderr
    work.git("checkout", "--orphan", "anew")
    work.commit("anew")
    assert "keeps its history" in work.git("push", ann, "+anew:main", check=False).stderr
    admin.callbacks.set(team, example, secret=SECRET[::-1], authenticates=True)
    assert status("ann", path) == 503
