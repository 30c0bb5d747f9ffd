"""A folder in which the forge decides: each threat of rpc/features/mirrors/DESIGN.md."""

import base64
import contextlib
import hashlib
import itertools
import json
import logging
import random
import shutil
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.access import add_user, create, grant, listed, mint, reading, revoke_token, unique
from support.callbacks import SECRET, serving_hook
from support.cli import runner as cli_runner
from support.edge import TOKEN
from support.git import WorkTree, git, refs_of
from support.git_lfs import ATTRIBUTES, VERSIONS, with_git_lfs
from support.http_backend import backend, bare_clone
from support.importing import answer
from support.issuers import Platform
from support.lfs_http import Lfs, named
from support.lfs_pointers import pointer
from support.raw_http import packet, request
from support.ssh import make_key, needs_openssh, with_key
from support.waiting import PATIENCE_S, eventually

import quorepo
from quorepo import errors
from quorepo.rpc.edge.access.users_file import FileUsers, TokenDigest
from quorepo.rpc.edge.request.rights import ANONYMOUS, ROLES
from quorepo.rpc.features.mirrors import forge_sessions, refusal_budget
from quorepo.rpc.features.mirrors.cache_filling import CacheFills
from quorepo.storage.errors import Unauthenticated, Unavailable
from quorepo.types import MirrorFolder
from quorepo.v1 import user_pb2

JOB, OTHER = "ghs_the-token-of-one-job", "ghs_the-token-of-another-job"
IN_FILE = {role: f"the-token-of-the-file-to-{role}" for role in ("read", "write")}
REFS, LARGE = "info/refs?service=git-upload-pack", b"a large file"
LFS_FILE = f"info/lfs/objects/{named(LARGE)['oid']}"


def basic(password, name="x-access-token"):
    return "Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()


class Forge:
    """A forge that admits the headers in `valid`, and the requests of its cache's clients."""

    def __init__(self, api, old, team):
        self.node, self.old, self.team = api.under_test, old, team
        self.path, self.seen = f"{team}/sha1", old.served.seen
        self.valid, self.hook = {basic(JOB), basic(OTHER)}, lambda handler: False
        self.has_file, self.link = True, {"href": old.served.url("file")}
        old.served.instead = self._serve

    def _serve(self, handler):
        if self.hook(handler):
            return True
        if handler.headers.get("Authorization", "") not in self.valid:
            answer(handler, 401)
        elif handler.path.endswith("/batch"):
            objects = [named(LARGE) | {"actions": {"download": self.link}}] * self.has_file
            answer(handler, 200, json.dumps({"objects": objects}).encode())
        elif handler.path == "/file":
            answer(handler, 200, LARGE)
        else:
            return False
        return True

    def add(self, below="", client=None, more=(), **options):
        options = {"forge_decides": True, "repositories": ("[sS]*",), **options}
        folder, url = MirrorFolder(wait_s=PATIENCE_S, **options), self.old.served.url("")
        mirrors = (client or self.old.client).mirrors
        mirrors.add(f"{self.team}/{below}", url, "pull", folder=folder, **dict(more))

    def url(self, token=JOB):
        return f"http://x-access-token:{token}@{self.node.address}/{self.path}.git"

    def ask(self, token=JOB, target=REFS, body=None, path="", header=""):
        headers = {"Git-Protocol": "version=2"}
        headers["Content-Type"] = "application/x-git-upload-pack-request"
        if token:
            headers["Authorization"] = header or basic(token)
        method, target = "POST" if body else "GET", f"/{path or self.path}.git/{target}"
        return request(self.node, method, target, body, headers, authorized=False)

    def command(self, token, name, *lines):
        arguments = b"".join(packet(line.encode()) for line in lines)
        body = packet(f"command={name}".encode()) + b"0001" + arguments + b"0000"
        return self.ask(token, "git-upload-pack", body)

    def fetch(self, token=JOB):
        return self.command(token, "fetch", f"want {self.old.first}", "done")

    def lfs(self, token=JOB):
        lfs = Lfs(self.node.address, self.path)
        lfs.headers = {"Authorization": basic(token)}
        return lfs

    def fill(self):
        assert b"PACK" in self.fetch().body
        assert self.lfs().codes("download", LARGE) == ["link"]
        assert self.ask(JOB, LFS_FILE).body == LARGE


@pytest.fixture
def forge(api, old, team, monkeypatch):
    monkeypatch.setattr(forge_sessions, "_PAUSE_S", 0)
    users = {role: TokenDigest.of(token, role) for role, token in IN_FILE.items()}
    users = FileUsers({"admin": TOKEN, **users})
    monkeypatch.setattr(api.under_test.edge.base.users_file, "users", users)
    made = Forge(api, old, team)
    made.add()
    return made


def test_access_listing_matches_the_enforced_permissions(forge, api, client, team):
    assert b"PACK" in forge.fetch().body
    chance, edge, plain = random.Random(1), forge.node.edge, f"{team}/a/plain"
    create(api, plain)
    users, groups = [add_user(api) for _ in range(3)], [f"@{team}-1", f"@{team}-2"]
    names, paths = [user.user for user in users], [f"{team}/", f"{team}/a/", plain, forge.path]
    issuer = Platform(api, team, operations=["write"])
    tokens = {"admin": TOKEN, **IN_FILE, **{user.user: user.token for user in users}}
    tokens[issuer.name] = issuer.token(repositories=paths[:1], operations=["write", "delete"])
    client.rules.set(f"{team}/a/", "*", no_callbacks=True, close_past=True)

    async def decided(path):
        callers, resource = {"@anyone": ANONYMOUS}, edge.replica.directory.resource(path)
        for name, token in tokens.items():
            with contextlib.suppress(Unauthenticated):  # disabled
                callers[name] = await edge.access.logins.by_header(f"Bearer {token}")
        return {
            name: (
                {
                    a
                    for a in ("read", "write", "delete", "admin")
                    if edge.access.guard.may(who, a, resource)
                },
                edge.access.guard.administers(who, resource),
            )
            for name, who in callers.items()
        }

    for step in range(40):
        subject = chance.choice([*names, *groups, "@anyone"])
        roles = ROLES[:2] if subject == "@anyone" else ROLES
        grant(api, subject, chance.choice(roles), chance.choice(paths))
        if step % 10 == 0:
            client.users.add_to_group(chance.choice(groups), chance.choice(names))
        if step == 30:
            client.users.disable(names[0])
        for path in (plain, forge.path) if step % 2 else ():
            entries, expected = list(client.access.who(path)), forge.node.do(decided(path))
            assert any(each.kind == "forge" for each in entries) == (path == forge.path)
            assert {each.name for each in entries} & set(tokens) <= set(expected)
            for name, rights in expected.items():
                shown = {op for e in entries if e.name in (name, "@anyone") for op in e.operations}
                assert (shown - {"grant"}, bool(shown & {"grant", "admin"})) == rights, (step, name)
    assert list(client.access.who(plain, page_size=1)) == list(client.access.who(plain))
    assert "is still open to" in client.mirrors.remove(f"{team}/").warnings[0]
    assert all(each.kind != "forge" for each in client.access.who(forge.path))


def later(monkeypatch, seconds):
    monkeypatch.setattr(forge_sessions, "monotonic", lambda: time.monotonic() + seconds)


@pytest.mark.parametrize("version", [0, 2])
def test_only_credentials_that_the_forge_accepts_can_clone(forge, old, tmp_path, version):
    git("-c", f"protocol.version={version}", "clone", forge.url(), str(tmp_path / "job"))
    assert refs_of(forge.url(OTHER)) == refs_of(str(old.bare))
    assert [forge.fetch(token).status for token in ("wrong", "")] == [401, 401]
    assert forge.ask(header="Bearer caf\xe9").status == 400


@pytest.mark.parametrize("version", [0, 2])
def test_protocol_v0_forge_is_asked_for_refs_once_per_clone(forge, old, tmp_path, version):
    forge.hook = lambda handler: handler.headers.__delitem__("Git-Protocol")
    for count in 1, 2:
        tip, job = old.work.commit("more"), tmp_path / f"job{count}"
        old.push("main")
        git("-c", f"protocol.version={version}", "clone", "--depth=1", forge.url(), str(job))
        assert git("rev-parse", "HEAD", cwd=job).stdout.strip() == tip
        assert forge.seen.count((f"/sha1.git/{REFS}", basic(JOB))) == count


@pytest.mark.parametrize("forge_version", [0, 2])
def test_fetch_into_an_existing_clone_matches_a_direct_fetch_from_the_forge(
    forge, old, tmp_path, forge_version
):
    if forge_version == 0:
        forge.hook = lambda handler: handler.headers.__delitem__("Git-Protocol")
    job, tokens, tips = WorkTree(tmp_path / "job"), map(str, itertools.count(10**9)), []

    def fetch(*arguments):
        forge.valid.add(basic(token := next(tokens)))
        (trace := tmp_path / token).touch()
        more = {"cwd": job.path, "environment": {"GIT_TRACE_PACKFILE": str(trace)}}
        done = git("fetch", "--no-tags", forge.url(token), *arguments, **more)
        return done.stdout.split(), trace.stat().st_size

    old.work.commit("large", {"large": hashlib.shake_128().hexdigest(20_000)})
    for number in range(2):
        old.work.git("checkout", "--detach", "main")
        tips.append(old.work.commit("change", {"a": str(number)}))
        old.push(f"HEAD:refs/pull/{number}")
    sizes = [fetch("--depth=1", f"{tip}:refs/job/{tip}")[1] for tip in tips]
    assert sizes[1] < 1000 < sizes[0]
    assert fetch("--negotiate-only", f"--negotiation-tip={tips[1]}")[0] == tips[1:]
    old.git("update-ref", "-d", "refs/pull/0")  # git deepens only what a ref reaches
    direct = shutil.copytree(job.path, tmp_path / "direct")

    def depths(folder):
        return [int(git("rev-list", "--count", tip, cwd=folder).stdout) for tip in tips]

    for option in ("--deepen=1", "--unshallow"):  # newer servers deepen only what is fetched
        fetch(option, "main")
        git("fetch", "--no-tags", option, old.bare.as_uri(), "main", cwd=direct)
        assert depths(job.path) == depths(direct)
        old.git("prune")
    assert depths(job.path) == [1, 3]


def test_a_public_repository_needs_no_credential(forge):
    forge.valid = {""}
    assert b"PACK" in forge.fetch("").body


@pytest.mark.parametrize("version", VERSIONS)
def test_git_lfs_works_with_the_credential_in_the_url_or_in_a_header(forge, old, tmp_path, version):
    old.work.commit("large", {"a.bin": pointer(LARGE), ".gitattributes": ATTRIBUTES})
    old.push("main")
    root = f"http://{forge.node.address}/"
    in_header = "-c", f"http.{root}.extraheader=AUTHORIZATION: {basic(OTHER)}", root + forge.path
    for name, arguments in ("url", [forge.url()]), ("header", in_header):
        git("clone", *arguments, str(tmp_path / name), environment=with_git_lfs(version))
        assert (tmp_path / name / "a.bin").read_bytes() == LARGE
    assert [path for path, given in forge.seen if given].count("/file") == 1


def test_forge_token_allows_only_git_and_lfs_downloads(api, forge, old, team):
    forge.valid.add(f"Bearer {JOB}")
    forge.fill()
    targets = REFS.replace("upload", "receive"), f"at/1.1/{REFS}", "raw/main/a"
    assert [forge.ask(JOB, target).status for target in targets] == [403, 403, 401]
    assert reading(api, forge.path, JOB) == "UNAUTHENTICATED"
    assert forge.lfs().batch("upload", b"new").status == forge.lfs().lock("a").status == 403
    assert not forge.lfs().link("download", LARGE).get("header")
    bare_clone(old.bare, old.served.root / "second.git")
    old.client.repositories.create(ordinary := f"{team}/second")
    assert forge.ask(path=ordinary).status == 403
    assert reading(api, ordinary, IN_FILE["read"]) == "OK"


def test_local_readers_never_see_a_forge_authorized_repository(api, forge, client, team, endpoint):
    grant(api, "@anyone", "read", f"{team}/")
    tokens = [*IN_FILE.values(), add_user(api, "write").token, mint(api, f"{team}/")]
    tokens.append(Platform(api, team).token(repositories=[f"{team}/"]))
    forge.fill()
    sealed = client.repositories.get(forge.path).repository_id

    def check(path):
        client.repositories.create(last := f"{team}/{unique('open')}")
        assert forge.ask("", path=path).status == 401
        with (
            quorepo.Client(endpoint, token=IN_FILE["write"]) as writer,
            pytest.raises(errors.NotFound),
        ):
            writer.repositories.fork(path, f"{team}/fork")
        for token in tokens:
            assert reading(api, path, token) == "NOT_FOUND"
            assert {path, last} & set(listed(api, token, path_prefix=team)) == {last}
            for target in REFS, LFS_FILE, f"at/1.1/{REFS}", f"raw/{forge.old.first}/a":
                assert forge.ask(token, target, path=path).status == 404, target
            with quorepo.Client(endpoint, token=token) as reader:
                events = reader.events.watch(from_beginning=True, timeout_s=PATIENCE_S)
                first = next(e for e in events if e.repository_id == sealed or e.path == last)
                assert first.path == last

    check(forge.path)
    client.repositories.rename(forge.path, moved := f"{team}/moved")
    client.mirrors.remove(f"{team}/")
    check(moved)
    catalog = forge.node.edge.mirrors.runner._catalog
    eventually(lambda: sealed in catalog.mirrors)
    client.repositories.delete(moved)
    check(moved)
    eventually(lambda: sealed not in catalog.mirrors)
    assert sealed not in catalog.resting
    client.repositories.undelete(sealed)
    assert [reading(api, moved, token) for token in (tokens[0], TOKEN)] == ["NOT_FOUND", "OK"]


@needs_openssh
def test_ssh_access_is_refused_because_the_forge_decides(api, forge, client, tmp_path):
    forge.fetch()
    url = f"ssh://git@{forge.node.edge.config.listen.ssh}/{forge.path}"
    for role in "read", "admin":
        client.users.add_key(add_user(api, role).user, make_key(tmp_path / role))
        done = git("ls-remote", url, environment=with_key(tmp_path / role), check=False)
        assert (done.stdout, "the forge decides" in done.stderr) == ("", True), done.stderr


@pytest.mark.parametrize("step", ["create_repository", "change_access"])
def test_interrupted_mirror_creation_exposes_nothing_to_local_users(
    api, forge, work, monkeypatch, step
):
    propose = forge.node.core.propose

    async def failing(group, command, *more, **options):
        if command.HasField(step):
            raise Unavailable("no leader")
        return await propose(group, command, *more, **options)

    with monkeypatch.context() as patch:
        patch.setattr(forge.node.core, "propose", failing)
        assert forge.ask().status == 503
    assert listed(api, IN_FILE["read"], path_prefix=forge.team) == []
    work.commit("planted")
    assert work.git("push", forge.url(IN_FILE["write"]), "main", check=False).returncode
    assert b"PACK" in forge.fetch().body


def test_nearest_folder_determines_whether_the_forge_authorizes_a_mirror(api, forge, client, team):
    forge.add("in/", forge_decides=False, on_demand=True, more={"authorization": basic(OTHER)})
    forge.path = f"{team}/in/sha1"
    assert b"PACK" in forge.fetch(IN_FILE["read"]).body
    client.mirrors.remove(f"{team}/in/")
    forge.add("in/")
    assert reading(api, forge.path, IN_FILE["read"]) == "NOT_FOUND"
    assert b"PACK" in forge.fetch().body
    for folder in f"{team}/in/", f"{team}/":
        client.mirrors.remove(folder)
    assert reading(api, forge.path, IN_FILE["read"]) == "NOT_FOUND"


def test_removing_a_mirror_warns_that_local_grants_now_apply(api, forge, endpoint, tmp_path):
    forge.fetch()
    grant(api, "@anyone", "read", f"{forge.team}/")
    run, tenant = cli_runner(tmp_path, endpoint), add_user(api, "admin", f"{forge.team}/").token
    assert (
        "only an admin of '/'" in run("mirror", "remove", forge.path, QUOREPO_TOKEN=tenant).stderr
    )
    assert "grants and roles now open" in run("mirror", "remove", forge.path).stderr
    assert [forge.ask(token).status for token in ("", JOB)] == [200, 403]


@pytest.mark.parametrize(("status", "told"), [(401, {401}), (404, {404}), (502, {503, 429})])
def test_cached_forge_authorization_expires_after_a_minute(forge, monkeypatch, status, told):
    monkeypatch.setattr(forge_sessions, "monotonic", itertools.repeat(time.monotonic()).__next__)
    forge.fill()
    forge.hook = lambda handler: answer(handler, status) or True
    assert b"PACK" in forge.fetch().body
    later(monkeypatch, 60)
    answers = forge.fetch(), forge.ask(JOB, LFS_FILE), forge.lfs().batch("download", LARGE)
    assert {each.status for each in answers} == told


@pytest.mark.parametrize("revoked", [JOB, OTHER])
def test_shared_download_refuses_only_the_client_whose_token_was_revoked(
    forge, monkeypatch, revoked
):
    assert forge.ask(JOB).status == forge.ask(OTHER).status == 200
    forge.valid.remove(basic(revoked))
    proceed, share, sharers = threading.Event(), CacheFills.share, []
    monkeypatch.setattr(CacheFills, "share", lambda *given: sharers.append(1) or share(*given))
    forge.hook = lambda handler: b"want " in handler.body and not proceed.wait(PATIENCE_S)
    with ThreadPoolExecutor() as pool:
        jobs = {}
        for token in JOB, OTHER:
            jobs[token] = pool.submit(forge.fetch, token)
            eventually(lambda: len(sharers) == len(jobs))
        proceed.set()
    assert [token for token in jobs if b"PACK" not in jobs[token].result().body] == [revoked]


def test_new_owner_of_a_forge_path_gets_no_objects_of_the_former_repository(forge, old, tmp_path):
    new = WorkTree(tmp_path / "new")
    shared = old.work.commit("public", {f"file{n}": str(n) for n in range(50)})
    new.git("pull", "--no-tags", str(old.work.path), "main")
    secret = old.work.commit("secret", {"secret": "secret"})
    old.push("main")
    hidden = old.git("rev-parse", "main", "main:", "main:secret", "v1").stdout.split()
    git("clone", forge.url(), str(tmp_path / "former"))
    forge.fill()
    for oid in *hidden, shared:  # these answers are cached now
        assert b"PACK" in forge.command(JOB, "fetch", f"want {oid}", "done").body
    shutil.rmtree(old.bare)
    bare_clone(new.path, old.bare)
    forge.has_file = False

    def told(name, *lines):
        """Whether the answers tell a former object from one that never existed."""
        answers = set()
        for oid in *hidden, "1" * 40:
            got = forge.command(OTHER, name, *(line.format(oid) for line in lines))
            got.body = got.body.replace(b"0001000dpackfile", b"000dpackfile")
            answers.add(repr(got.without_progress()).replace(oid, ""))
        return len(answers) > 1

    assert b"not our ref" in forge.command(OTHER, "fetch", f"want {secret}", "done").body
    assert not told("fetch", "want {}", "done")
    assert not told("object-info", "size", "oid {}")
    assert not told("fetch", f"want {shared}", "have {}")
    assert not told("fetch", "wait-for-done", "have {}")
    assert not told("fetch", f"want {shared}", "shallow {}", "deepen 1", "deepen-relative", "done")
    assert not told("fetch", f"want {shared}", "shallow {}", "deepen 2147483647", "done")
    assert (forge.lfs(OTHER).codes("download", LARGE), forge.ask(OTHER, LFS_FILE).status) == (
        [404],
        404,
    )
    git("clone", forge.url(OTHER), str(tmp_path / "present"))
    objects = "cat-file", "--batch-all-objects", "--batch-check"
    assert git(*objects, cwd=tmp_path / "present").stdout == old.git(*objects).stdout


def test_the_credential_goes_only_to_the_forge(forge, old, client, team, caplog):
    caplog.set_level(logging.DEBUG)
    with backend(old.served.root) as elsewhere, serving_hook() as hook:
        client.callbacks.set(f"{team}/", hook.url, secret=SECRET, authenticates=True)
        elsewhere.instead = lambda h: h.path == "/file" and (answer(h, 200, LARGE) or True)
        forge.link = {"href": elsewhere.url("file"), "header": {"Authorization": basic(JOB)}}
        forge.hook = lambda h: (
            REFS in h.path and (answer(h, 302, b"", Location=elsewhere.url(h.path[1:])) or True)
        )
        forge.fill()
        assert forge.ask(JOB, REFS.replace("upload", "receive")).status == 403
        assert forge.ask(path=f"{team}/not-followed").status == 403
        client.callbacks.remove(f"{team}/")
    assert {given for _, given in elsewhere.seen} == {""}
    echo = f"no entry for {JOB} or {basic(JOB)}".encode()
    forge.hook = lambda h: answer(h, 403, echo, Content_Type="text/plain") or True
    said = forge.ask(path=f"{team}/second").body
    assert b"no entry for ***" in said
    assert forge.ask(header=JOB).status == 401
    commands = [each.SerializeToString() for each in forge.node.core.commands]
    everything = list(map(repr, [said, *hook.asked, *commands, *map(vars, caplog.records)]))
    for secret in JOB, basic(JOB).split()[1]:
        assert [text for text in everything if secret in text] == []
        # In another process: closing a state file here would drop SQLite's locks.
        search = ["grep", "-rlsFf", "-", forge.node.edge.config.node.data_dir]
        found = subprocess.run(search, input=secret.encode(), capture_output=True, check=False)
        assert found.stdout == b""


def test_quorepo_tokens_are_never_sent_to_the_forge(api, forge, team):
    revoke_token(api, revoked := add_user(api))
    for chosen in "jenkins", "a-token-that-its-user-chose":
        digest = hashlib.sha256(chosen.encode()).digest()
        api.call(api.users.AddUser, user_pb2.AddUserRequest(user=chosen, token={"sha256": digest}))
    expired = Platform(api, team).token(iat=-900, exp=-600)
    for token in TOKEN, IN_FILE["read"], revoked.token, mint(api, f"{team}/"), expired, chosen:
        for header in f"Bearer {token}", basic(token), basic("", token), basic("x", token):
            assert forge.ask(header=header).status in (401, 403, 404)
    assert forge.seen == []
    forge.valid.add(header := basic(JOB, "jenkins"))
    assert forge.ask(header=header).status == 200


def test_bad_credentials_are_rate_limited_before_they_reach_the_forge(
    api, forge, client, old, team, monkeypatch
):
    monkeypatch.setattr(refusal_budget, "_BURST", 2)
    monkeypatch.setattr(refusal_budget, "_INTERVAL_S", 3600)
    monkeypatch.setattr(forge_sessions, "_REFUSAL_S", PATIENCE_S)
    assert forge.ask().status == 200
    forge.seen.clear()
    assert [forge.ask(token, path=f"{team}/second").status for token in "aa"] == [401, 401]
    assert forge.ask("b", path=f"{team}/sixth").status == 401
    client.mirrors.resume(f"{team}/", wait_s=0.01)
    assert b"too many logins" in forge.ask("c", path=f"{team}/seventh").body
    assert (len(forge.seen), listed(api, TOKEN, path_prefix=team)) == (2, [forge.path])
    client.mirrors.resume(f"{team}/", wait_s=PATIENCE_S)
    assert forge.ask(OTHER).status == 200  # a new token, for a repository without refusals


def test_bad_tokens_for_a_repository_delay_a_valid_token_but_do_not_block_it(forge, monkeypatch):
    monkeypatch.setattr(refusal_budget, "_BURST", 1)
    monkeypatch.setattr(refusal_budget, "_INTERVAL_S", 0.1)
    assert forge.ask().status == 200
    began = time.monotonic()
    assert [forge.ask(token).status for token in (*"abc", OTHER)] == [401, 401, 401, 200]
    assert time.monotonic() - began >= 0.3


def test_one_token_cannot_exhaust_the_shared_budget_of_failed_logins(forge, team, monkeypatch):
    monkeypatch.setattr(refusal_budget, "_OF_ONE_CREDENTIAL_MAX", 2)
    assert [forge.ask(path=f"{team}/s{n}").status for n in range(3)] == [404, 404, 503]
    assert forge.ask(OTHER).status == forge.ask(JOB).status == 200


@pytest.mark.parametrize("is_public", [False, True])
def test_forge_rate_limit_on_anonymous_requests_does_not_delay_authenticated_ones(
    forge, old, client, team, is_public
):
    client.mirrors.resume(f"{team}/", wait_s=3600)
    if is_public:
        forge.valid.add("")
        assert forge.ask("").status == 200
    forge.hook = lambda h: (
        "Authorization" not in h.headers and (answer(h, 429, b"", Retry_After="600") or True)
    )
    assert refs_of(forge.url()) == refs_of(str(old.bare))
    forge.node.edge.mirrors.authorizer.pauses._ends.clear()


def test_only_a_rejected_token_gets_a_401(api, forge, client, team):
    def refusal(name, token=JOB):
        forge.path = f"{team}/{name}"
        of_git, of_lfs = forge.ask(token), forge.lfs(token).batch("download", LARGE)
        assert (of_git.status, of_lfs.status, forge.ask("").status in (400, 401)) == (
            403,
            403,
            True,
        )
        assert json.loads(of_lfs.body)["message"] == of_git.body.decode().strip()
        return of_git.body.decode()

    assert forge.ask().status == 200
    claims = base64.urlsafe_b64encode(b'{"iss":"gitlab.example"}').decode()
    for token in JOB, f"eyJhbGciOiJSUzI1NiJ9.{claims}.c2ln":
        assert "--only" in refusal("other", token)
    revoke_token(api, revoked := add_user(api))
    assert forge.ask(revoked.token).status == forge.ask(path="elsewhere").status == 401
    assert "--only" not in refusal("s%00")
    client.mirrors.remove(f"{team}/")
    assert "no cache follows" in refusal("sha1")


def test_401_from_a_redirect_target_becomes_403_so_git_keeps_its_token(forge, old):
    with backend(old.served.root) as elsewhere:
        elsewhere.instead = lambda h: answer(h, 401) or True
        forge.hook = lambda h: answer(h, 302, b"", Location=elsewhere.url(h.path[1:])) or True
        got = forge.ask()
        assert (got.status, b"redirects to" in got.body, forge.ask("").status) == (403, True, 401)


def test_forge_login_page_gives_503_instead_of_401_but_counts_as_a_failed_login(
    forge, client, team, monkeypatch
):
    monkeypatch.setattr(refusal_budget, "_BURST", 1)
    monkeypatch.setattr(refusal_budget, "_INTERVAL_S", 3600)
    forge.hook = lambda h: answer(h, 200, b"<html>", Content_Type="text/html") or True
    assert [forge.ask(token).status for token in ("", JOB)] == [401, 503]
    client.mirrors.resume(f"{team}/", wait_s=0.01)
    assert b"too many logins" in forge.ask(OTHER).body


def test_folder_options_can_be_changed_in_place(forge, client, team, endpoint, tmp_path):
    run, folder = cli_runner(tmp_path, endpoint), f"{team}/"
    assert "refs/tags/v1" in refs_of(forge.url())
    done = run("mirror", "resume", folder, "--only", "a*", "--ref", "main", "--evict")
    assert ("no longer has '[sS]*'" in done.stderr, forge.ask().status) == (True, 403)
    client.mirrors.resume(folder, repositories="s*")
    assert "refs/tags/v1" not in refs_of(forge.url())
    [options] = {mirror.folder for mirror in client.mirrors.list(folder)}
    assert (options.evict, options.wait_s, options.forge_decides) == (True, PATIENCE_S, True)
    client.mirrors.resume(folder, refs=(), evict=False)
    assert "refs/tags/v1" in refs_of(forge.url())
    assert not next(iter(client.mirrors.list(forge.path))).folder.evict
    for wrong in {"max_age_s": 61}, {"on_demand": False}, {"interval_s": 9}, {"repositories": "/"}:
        with pytest.raises(errors.InvalidArgument):
            client.mirrors.resume(folder, **wrong)
    with pytest.raises(errors.InvalidArgument, match="only for a folder"):
        client.mirrors.resume(forge.path, wait_s=1)
    # A fetch that is under way survives the change.
    forge.hook = lambda h: b"want " in h.body and not client.mirrors.resume(folder, max_age_s=1)
    assert b"PACK" in forge.fetch().body


def test_lfs_link_works_on_other_nodes_but_still_needs_the_credential(forge, monkeypatch):
    link = forge.lfs().link("download", LARGE)["href"].partition(".git/")[2]
    forge.node.edge.mirrors.caches.sessions._sessions.clear()  # as at another node
    forge.has_file = False
    assert forge.ask(JOB, link).body == LARGE
    assert [forge.ask(token, link).status for token in (OTHER, "")] == [404, 401]
    assert forge.ask(JOB, link[:-1]).status == 404
    with monkeypatch.context() as patch:
        directory = forge.node.edge.replica.directory
        patch.setattr(
            directory, "now_ms", itertools.repeat(directory.now_ms() + 1_200_000).__next__
        )
        assert forge.ask(JOB, link).status == 404
    forge.valid.clear()
    later(monkeypatch, 60)
    assert forge.ask(JOB, link).status == 401


def test_only_one_node_downloads_an_lfs_file(forge, monkeypatch):
    assert forge.ask().status == 200
    share, sharers = CacheFills.share, []

    def as_on_two_nodes(fills, mirror, session, _keys, work):
        sharers.append(session)
        return share(fills, mirror, session, (), work)

    monkeypatch.setattr(CacheFills, "share", as_on_two_nodes)
    forge.hook = lambda h: h.path == "/file" and eventually(lambda: len(sharers) == 2) and False
    with ThreadPoolExecutor() as pool:
        codes = list(pool.map(lambda job: forge.lfs(job).codes("download", LARGE), (JOB, OTHER)))
    assert (codes, [path for path, given in forge.seen if given].count("/file")) == (
        [["link"]] * 2,
        1,
    )


def test_path_case_variants_and_quotas_cannot_be_abused_to_fill_the_disk(forge, old, client, team):
    names = "Sha1", "SHa1", "SHA1", "sHA1"
    forge.hook = lambda handler: setattr(handler, "path", handler.path.lower())
    served = [forge.ask(path=f"{team}/{name}").status == 200 for name in (*names, "sha1")]
    assert served == [True, True, True, False, True]
    client.rules.set(f"{team}/", "*", max_repositories=4, max_total_bytes=1)
    bare_clone(old.bare, old.served.root / "second.git")
    assert b"rule '*'" in forge.ask(path=f"{team}/second").body
    assert b"rule '*'" in forge.fetch().body
    assert forge.lfs().codes("download", LARGE) == [503]
    assert len(list(client.mirrors.list(f"{team}/"))) == 5


def test_wrong_options_are_refused(api, forge, client, team, endpoint):
    for words, options in {
        "needs --only": {"repositories": ()},
        "at most 60 s": {"max_age_s": 61},
        "--expire needs": {"expire_s": 86400},
        "stores no credential": {"more": {"authorization": basic(JOB)}},
        "no --every": {"more": {"interval_s": 60}},
    }.items():
        with pytest.raises(errors.InvalidArgument, match=words):
            forge.add("in/", **options)
    with pytest.raises(errors.InvalidArgument, match="stores no credential"):
        client.mirrors.resume(f"{team}/", authorization=basic(JOB))
    with quorepo.Client(endpoint, token=add_user(api, "admin", f"{team}/").token) as tenant:
        for change in lambda: forge.add("in/", tenant), lambda: tenant.mirrors.resume(f"{team}/"):
            with pytest.raises(errors.PermissionDenied):
                change()
    forge.ask()
    with pytest.raises(errors.ApiError, match="no credential for this forge"):
        client.mirrors.sync(forge.path)


def test_user_from_the_users_file_can_log_in_while_the_replicated_state_is_unavailable(
    forge, monkeypatch
):
    edge = forge.node.edge

    def no_state(*_):
        raise Unavailable("no state")

    async def log_in():
        before = await edge.access.logins.by_header(header := basic(IN_FILE["read"]))
        with monkeypatch.context() as patch:
            patch.setattr(edge.replica.directory, "remembered", no_state)
            assert await edge.access.logins.by_header(header) == before

    forge.node.do(log_in())
