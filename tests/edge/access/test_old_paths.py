"""git reads a renamed repository at its former paths, by the rights on its present one. Nobody
else learns that path, and only admins can put another repository there."""

import asyncio
import hashlib
import json
import subprocess
from urllib.parse import quote

import pytest
from support import access
from support.access import add_user, create, delete, grant, listed, mint, outcome, rename
from support.access_model import unbundle
from support.callbacks import NO, SECRET, serving_hook
from support.edge import TOKEN
from support.git import WorkTree, git
from support.grpc_api import serving_api
from support.issuers import Platform
from support.lfs_http import Lfs, message, named
from support.ssh import make_key, needs_openssh, ssh_command, with_key
from support.waiting import eventually

from quorepo import errors
from quorepo.rpc.edge.access import guard
from quorepo.rpc.edge.access.users_file import load_users
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.writes.repository_paths import Repositories
from quorepo.rpc.edge.writes.reservations import Reservation
from quorepo.storage.git.protocol.pktline import FLUSH, encode
from quorepo.v1 import ref_pb2, repository_pb2

FILE = b"the content"
WRITER = "a-token-of-the-users-file"


@pytest.fixture(scope="module")
def key(tmp_path_factory):
    return tmp_path_factory.mktemp("node") / "key"


@pytest.fixture(scope="module")
def api(key):
    folder = key.parent
    make_key(folder / "host")
    digest = hashlib.sha256(WRITER.encode()).hexdigest()
    user = f'writer = {{ role = "write", sha256 = "{digest}", ssh_keys = ["{make_key(key)}"] }}'
    (folder / "tokens.toml").touch(mode=0o600)
    (folder / "tokens.toml").write_text(f'token = "{TOKEN}"\n{user}')
    with serving_api(
        folder / "data",
        ssh={"host_key_files": [folder / "host"]},
        callbacks={"allow_http": True, "allow_private": True},
    ) as api:
        api.under_test.edge.base.users_file.users = load_users(folder / "tokens.toml")
        yield api


@pytest.fixture
def old(team):
    return f"{team}/a/old"


@pytest.fixture
def new(api, work, team, old):
    """The present path of the repository that was at `old`, two renames ago."""
    work.commit("first")
    work.git("push", api.under_test.url(old), "main")
    Lfs(api.under_test.address, old).upload(FILE)
    rename(api, old, f"{team}/between")
    rename(api, f"{team}/between", f"{team}/b/new")
    return f"{team}/b/new"


def paste(work, output):
    """Runs the command with which a line of git's output ends."""
    [line] = [line for line in output.splitlines() if "git remote set-url" in line]
    command = line[line.index("git remote") + len("git") :]
    return work.git("-c", f"alias.pasted=!git{command}", "pasted", check=False)


def refusals(api, work, path, token):
    """Returns the answers to a push, an LFS upload, a lock, and a read and a write of the API."""
    head = work.commit("one more")
    pushed = work.git("push", api.under_test.url(path, token), "main", check=False)
    assert pushed.returncode

    lfs = Lfs(api.under_test.address, path, token)
    of_lfs = [message(lfs.batch("upload", b"more")), message(lfs.lock("a.bin"))]
    assert [status for status, _ in of_lfs] == [404, 404]

    get = repository_pb2.GetRepositoryRequest(path=path)
    read = api.refused(api.repositories.GetRepository, get, token)
    assert read.code == "NOT_FOUND"

    update = {"name": b"refs/heads/x", "new_oid": head, "any_old": True}
    batch = ref_pb2.BatchUpdateRefsRequest(requests=[{"repository": path, "updates": [update]}])
    written = str(api.call(api.refs.BatchUpdateRefs, batch, token))
    return [pushed.stderr, *(why for _, why in of_lfs), f"{read.text} {read.info}", written]


def reads(api, path, token):
    """Returns the status and text of the first request of a fetch, and of an LFS download."""
    listing = access.git_request(api, token, f"/{path}.git/info/refs?service=git-upload-pack")
    batch = Lfs(api.under_test.address, path, token).batch("download", FILE)
    return [(each.status, each.body.replace(path.encode(), b"PATH")) for each in (listing, batch)]


def can_read(api, path, token):
    return [status for status, _ in reads(api, path, token)] == [200, 200]


# ---- reading


@pytest.mark.parametrize("version", [0, 2])
def test_clone_from_a_former_path_works_and_prints_a_rename_notice(
    api, work, tmp_path, old, new, version
):
    url = api.under_test.url(old, add_user(api, "read", new).token)
    cloned = git("-c", f"protocol.version={version}", "clone", url, str(tmp_path / "clone"))
    assert f"was renamed to {new!r}" in cloned.stderr
    assert git("ls-remote", url).stdout == git("ls-remote", api.under_test.url(new)).stdout

    # The notice must not reach others through a cached reply.
    again = ("clone", api.under_test.url(new), str(tmp_path / "other"))
    assert "renamed" not in git("-c", f"protocol.version={version}", *again).stderr


def test_former_path_is_authorized_by_the_rights_on_the_current_path(api, team, old, new):
    platform = Platform(api, f"{team}/")

    def signed(path):
        return platform.token(repositories=[path], operations=["read"])

    users = [add_user(api, "read", path).token for path in (new, f"{team}/b/")]
    for token in (TOKEN, *users, mint(api, new), signed(new)):
        assert can_read(api, f"{team}/between", token)
        assert Lfs(api.under_test.address, old, token).download(FILE) == FILE

    excluded = add_user(api, "read", f"{team}/")
    grant(api, excluded.user, "none", new)
    others = [add_user(api, "admin", f"{team}/a/").token, add_user(api).token, excluded.token]
    for token in (*others, signed(f"{team}/a/"), ""):
        assert reads(api, old, token) == reads(api, f"{team}/a/free", token)
    assert not can_read(api, old, signed(old))


def test_a_public_repository_is_served_without_a_credential(api, team, old, new):
    grant(api, "@anyone", "read", f"{team}/a/")
    assert [status for status, _ in reads(api, old, "")] == [401, 401]

    grant(api, "@anyone", "read", f"{team}/b/")
    assert can_read(api, old, "")
    assert Lfs(api.under_test.address, old, "").download(FILE) == FILE
    page = access.git_request(api, "", f"/{old}/package?go-get=1")
    assert f"/{old}.git".encode() in page.body


def test_reading_a_past_revision_at_a_former_path_needs_more_than_read_access(
    api, client, old, new
):
    revision = client.repositories.get(new).revision
    at = f".git/at/{revision.incarnation}.{revision.counter}"
    assert git("ls-remote", api.under_test.url(old) + at).stdout

    reader = add_user(api, "read", new).token
    assert "403" in git("ls-remote", api.under_test.url(old, reader) + at, check=False).stderr


def test_lfs_download_link_survives_a_rename_until_the_path_is_reused(api, team, new):
    lfs = Lfs(api.under_test.address, new)
    download, upload = lfs.link("download", FILE), lfs.link("upload", b"more")
    rename(api, new, f"{team}/last")
    assert lfs.follow(download).body == FILE
    assert lfs.follow(upload, b"more").status == 404
    assert lfs.follow(lfs.link("download", FILE, headers=download["header"])).body == FILE

    create(api, new)
    assert lfs.follow(download).status == 403


@pytest.mark.parametrize("is_admin", [True, False])
@pytest.mark.parametrize("target", ["info/refs?service=git-upload-pack", "archive/main.tar"])
def test_node_that_learns_of_the_rename_late_still_serves_the_former_path(
    api, monkeypatch, old, new, is_admin, target
):
    token = TOKEN if is_admin else add_user(api, "read", new).token
    served_at, late = guard.served_at, [None]
    monkeypatch.setattr(guard, "served_at", lambda *at: late.pop() if late else served_at(*at))
    assert access.git_request(api, token, f"/{old}.git/{target}").status == 200
    assert not late


def test_an_undeletion_brings_the_former_paths_back(api, client, work, team, old, new):
    key = client.repositories.delete(new).repository_id
    assert not can_read(api, old, TOKEN)
    assert outcome(create, api, old, WRITER) == "PERMISSION_DENIED"
    assert work.git("push", api.under_test.url(old), "main", check=False).returncode
    with pytest.raises(errors.NotFound) as refused:
        client.repositories.create(old, keep_former_path=True)
    assert "renamed_to" not in refused.value.metadata

    create(api, new)
    assert not can_read(api, old, TOKEN)
    access.undelete(api, key, f"{team}/b/back")
    assert Lfs(api.under_test.address, old).download(FILE) == FILE


@pytest.mark.parametrize("end", ["purge", "retention"])
def test_a_purge_frees_the_former_paths(api, client, monkeypatch, work, old, new, end):
    if end == "retention":
        monkeypatch.setattr(Repositories, "_retention_ms", 0)
    key = client.repositories.delete(new).repository_id
    if end == "purge":
        client.repositories.purge(key)

    assert "former path" not in work.git("push", api.under_test.url(old, WRITER), "main").stderr


def test_former_path_reused_by_an_admin_is_not_restored_by_an_undeletion(api, client, old, new):
    key = client.repositories.delete(new).repository_id
    create(api, old)
    delete(api, old)

    access.undelete(api, key)
    assert not can_read(api, old, TOKEN)


def test_rename_hint_stops_once_an_unreadable_repository_takes_the_former_path(api, old, new):
    reader = add_user(api, "read", new).token
    create(api, old)

    request = repository_pb2.GetRepositoryRequest(path=old)
    assert new not in api.refused(api.repositories.GetRepository, request, reader).text


def test_the_audit_shows_who_still_uses_a_former_path(api, client, old, new):
    reader, outsider = add_user(api, "read", new), add_user(api)
    assert access.can_fetch(api, old, reader.token)
    assert not access.can_fetch(api, old, outsider.token)

    def records():
        pages = client.audit.pages(new, kinds=["read", "refusal"])
        return {(each.user, each.detail) for page in pages for each in page.records}

    wanted = {(reader.user, f"at the former path {old}"), (outsider.user, "lacks the right 'read'")}
    eventually(lambda: wanted <= records())


def test_callback_login_at_a_former_path_is_checked_against_the_current_path(
    api, client, team, old, new
):
    with serving_hook() as there, serving_hook() as here:
        there.answer = lambda asked: {"allow": True, "user": "ann"} if asked["token"] == "a" else NO
        client.callbacks.set(f"{team}/b/", there.url, secret=SECRET, authenticates=True)
        assert Lfs(api.under_test.address, old, "a").download(FILE) == FILE
        assert {asked["repository"] for asked in there.asked} == {new}
        assert reads(api, old, "b") == reads(api, f"{team}/a/free", "b")

        # The former folder's tokens stay with its own callback, whose yes does not open the path.
        here.answer = lambda _asked: {"allow": True, "user": "bob"}
        client.callbacks.set(f"{team}/a/", here.url, secret=SECRET, authenticates=True)
        assert not can_read(api, old, "c")
        assert "c" not in {asked["token"] for asked in there.asked}

        for folder in "ab":
            client.callbacks.remove(f"{team}/{folder}/")


@needs_openssh
def test_ssh_at_a_former_path_serves_reads_and_refuses_writes_with_the_new_url(
    api, work, key, old, new
):
    address = api.under_test.edge.config.listen.ssh
    work.git("remote", "add", "origin", f"ssh://git@{address}/{old}")

    def run(command, sent=b""):
        argv = [*ssh_command(key), f"ssh://git@{address}", command]
        return subprocess.run(argv, input=sent, capture_output=True, timeout=240, check=False)

    for command in (["fetch", "origin"], ["archive", "--remote=origin", "-o", "a.tar", "main"]):
        assert f"was renamed to {new!r}" in work.git(*command, environment=with_key(key)).stderr

    get = encode(f"get-object {named(FILE)['oid']}\n".encode()) + FLUSH
    assert FILE in run(f"git-lfs-transfer {old} download", get).stdout
    login = json.loads(run(f"git-lfs-authenticate {old} download").stdout)
    assert login["href"].endswith(f"/{new}.git/info/lfs")
    refusal = run(f"git-lfs-authenticate {old} upload").stderr
    assert b"git remote set-url" in refusal
    assert b".lfsconfig" in refusal  # its URL overrides the remote's

    refused = work.git("push", "origin", "main:more", environment=with_key(key), check=False)
    assert refused.returncode
    paste(work, refused.stderr)
    work.git("push", "origin", "main:more", environment=with_key(key))


# ---- writing


def test_writers_are_refused_and_told_the_new_path(api, work, team, old, new):
    single = add_user(api, "write", new)
    for token in (TOKEN, add_user(api, "write", f"{team}/").token, single.token):
        for answer in refusals(api, work, old, token):
            assert new in answer
            assert "repo create" not in answer  # that would take the path from all clones
    assert listed(api, TOKEN, path_prefix=team) == [new]


def test_push_by_a_non_reader_to_a_former_path_reveals_and_creates_nothing(
    api, work, team, old, new
):
    for folder in ("a/", "c/"):
        for answer in refusals(api, work, old, add_user(api, "write", f"{team}/{folder}").token):
            assert "renamed" not in answer
            assert new not in answer
    assert listed(api, TOKEN, path_prefix=team) == [new]


@pytest.mark.parametrize("name", ["app", "it's $(a)+é"])
def test_suggested_set_url_command_changes_a_remote_only_if_it_uses_the_former_path(
    api, tmp_path, team, name
):
    old, new, work = f"{team}/{name}", f"{team}/b/{name}", WorkTree(tmp_path / "own")
    create(api, old)
    rename(api, old, new)
    base, quoted = f"http://{api.under_test.address}", quote(name)
    work.commit("first")
    advice = work.git("push", api.under_test.url(quote(old)), "main", check=False).stderr

    work.git("remote", "add", "origin", base)
    for url, changes in [
        (f"{base}/{team}/{quoted}.git", True),
        (f"git@host:{old}", True),
        (f"{base}/{team}/{quoted}2.git", False),
    ]:
        work.git("remote", "set-url", "origin", url)
        paste(work, advice)
        now = work.git("remote", "get-url", "origin").stdout.strip()
        assert now == (f"{base}/{team}/b/{quoted}.git" if changes else url)


# ---- taking the path


@pytest.fixture(params=["create", "bundle", "fork", "separate fork", "rename", "undelete"])
def take(request, api, work, team):
    """Returns a function that puts a new repository of the user's at a path."""

    def take(path, token):
        if request.param in ("create", "bundle"):
            return outcome(create if request.param == "create" else unbundle, api, path, token)

        own = access.unique(f"{team}/own/app")
        own_id = create(api, own, token)
        work.git("push", api.under_test.url(own), "main")
        if request.param == "rename":
            return outcome(rename, api, own, path, token)
        if request.param == "undelete":
            delete(api, own)
            return outcome(access.undelete, api, own_id, path, token)
        return outcome(access.fork, api, own, path, request.param != "fork", token)

    return take


def test_taking_a_former_path_needs_an_admin_of_the_repository(api, take, team, old, new):
    user = add_user(api, "write", f"{team}/")
    grant(api, user.user, "admin", f"{team}/own/")
    assert take(f"{team}/a/free", user.token) == "OK"
    assert take(old, user.token) == "PERMISSION_DENIED"
    assert can_read(api, old, user.token)

    grant(api, user.user, "admin", new)
    assert take(old, user.token) == "OK"
    assert Lfs(api.under_test.address, old).codes("download", FILE) == [404]


def test_a_dry_run_warns_that_it_would_take_a_former_path(api, client, team, old, new):
    client.repositories.create(f"{team}/other")
    request = repository_pb2.RenameRepositoryRequest(
        path=f"{team}/other", new_path=old, dry_run=True
    )
    metadata = [("authorization", f"Bearer {TOKEN}")]
    _, call = api.repositories.RenameRepository.with_call(request, metadata=metadata)
    assert "former path" in str(call.trailing_metadata())


def test_folder_admin_may_reuse_a_former_path_and_is_warned(api, work, team, old, new):
    request = repository_pb2.CreateRepositoryRequest(path=old)
    for token, is_told in [(add_user(api, "write", f"{team}/a/").token, False), (WRITER, True)]:
        refused = api.refused(api.repositories.CreateRepository, request, token)
        assert (refused.code, new in refused.text) == ("PERMISSION_DENIED", is_told)

    token = add_user(api, "admin", f"{team}/a/").token
    metadata = [("authorization", f"Bearer {token}")]
    _, call = api.repositories.CreateRepository.with_call(request, metadata=metadata)
    assert "former path" in str(call.trailing_metadata())
    work.git("push", api.under_test.url(old, token), "main")


def test_push_fails_if_its_new_path_becomes_a_former_path_meanwhile(api, monkeypatch, work, team):
    edge, old = api.under_test.edge, f"{team}/old"
    reserve = edge.writes.reservations.reserve

    async def rename_first(*arguments, **named):
        monkeypatch.undo()
        await asyncio.to_thread(create, api, old)
        await asyncio.to_thread(rename, api, old, f"{team}/new")
        return await reserve(*arguments, **named)

    monkeypatch.setattr(edge.writes.reservations, "reserve", rename_first)
    work.commit("first")
    assert work.git("push", api.under_test.url(old), "main", check=False).returncode
    assert listed(api, TOKEN, path_prefix=team) == [f"{team}/new"]


def rename_before(api, monkeypatch, kind, old, new):
    """Creates the repository `old`, and renames it just before the next command of a kind."""
    moved_id = create(api, old)
    edge, core = api.under_test.edge, api.under_test.core
    propose = core.propose

    async def rename_first(group, command, *arguments):
        if command.HasField(kind):
            monkeypatch.undo()
            place = Reservation(old, moved_id, 1)
            await edge.writes.reservations.rename(place, new, 1, Origin.of_node("admin"))
        return await propose(group, command, *arguments)

    monkeypatch.setattr(core, "propose", rename_first)


def test_create_with_keep_former_path_fails_if_a_rename_races_its_check(
    api, client, monkeypatch, team
):
    rename_before(api, monkeypatch, "reserve_path", f"{team}/old", f"{team}/new")
    with pytest.raises(errors.NotFound) as refused:
        client.repositories.create(f"{team}/old", keep_former_path=True)
    assert refused.value.metadata["renamed_to"] == f"{team}/new"


@pytest.mark.parametrize("kind", ["reserve_path", "rename_path"])
def test_writer_cannot_take_a_former_path_by_racing_the_rename(api, monkeypatch, team, kind):
    old, own, token = f"{team}/old", f"{team}/own", add_user(api, "write", f"{team}/").token
    create(api, own, token)
    rename_before(api, monkeypatch, kind, old, f"{team}/new")
    taking = (create, api, old) if kind == "reserve_path" else (rename, api, own, old)
    assert outcome(*taking, token) == "PERMISSION_DENIED"
    assert listed(api, TOKEN, path_prefix=team) == [f"{team}/new", own]
