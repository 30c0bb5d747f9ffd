"""A fork takes only the chosen refs, and a separate fork holds only what these refs reach.

test_fork_secrets.py shows that no call finds the other commits in a fork that shares packs.
"""

import hashlib
import types
import uuid

import pytest
from support.access import add_user, grant
from support.edge import TOKEN
from support.git import WorkTree, clone, git, refs_of
from support.grpc_api import serving_api
from support.lfs_pointers import oid, pointer
from support.pages import Browser

import quorepo
from quorepo import errors
from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.machine import chosen_refs
from quorepo.rpc.edge.writes.ref_parts import EntryLimit
from quorepo.types import RefUpdate

SOURCE = "vendor/app"
OPEN, OLD, SECRET, UNUSED = b"open file", b"old file", b"secret file", b"unused file"
TEXT = "".join(hashlib.sha1(b"%d" % number).hexdigest() + "\n" for number in range(200))
both = pytest.mark.parametrize("separate", [False, True], ids=["shared", "separate"])


def connect(api, token=TOKEN):
    return quorepo.Client(api.under_test.edge.config.listen.grpc, token=token)


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    with serving_api(tmp_path_factory.mktemp("data"), git={"hidden_refs": ["refs/keep"]}) as api:
        yield api


@pytest.fixture(scope="module")
def client(api):
    with connect(api) as client:
        yield client


@pytest.fixture(scope="module")
def source(api, client, tmp_path_factory):
    """In its one pack, a file of `main` is a delta of a file that only `secret` has."""
    folder = tmp_path_factory.mktemp("source")
    work = WorkTree(folder / "work")
    work.commit("first", {"text": TEXT, "large": pointer(OLD)})
    work.commit("second", {"large": pointer(OPEN)})
    work.git("tag", "--annotate", "--message=release", "v1")
    for branch in ("release/1", "release/2", "released"):
        work.git("branch", branch)
    work.git("checkout", "--quiet", "-b", "secret")
    secret = work.commit("secret", {"text": TEXT + "SECRET\n" * 9, "large": pointer(SECRET)})
    client.repositories.create(SOURCE, default_branch="main")
    for content in (OPEN, OLD, SECRET, UNUSED):
        (folder / "file").write_bytes(content)
        client.lfs.upload(SOURCE, folder / "file", oid_sha256=oid(content).hex())
    work.git("push", "--quiet", "--mirror", api.under_test.url(SOURCE))
    client.refs.update(SOURCE, [RefUpdate("refs/keep/one", secret, "")])
    return types.SimpleNamespace(work=work, secret=secret)


def names(client, path):
    return [ref.name.decode().removeprefix("refs/") for ref in client.refs.list(path)]


def stored(api, repository_id):
    """git's list of the objects in the repository's folder."""
    folder = api.under_test.edge.replica.states.layout(GROUP_STORAGE).repository(repository_id)
    indexes = folder.glob("objects/pack/*.idx")
    listed = "".join(git("verify-pack", "--verbose", str(index)).stdout for index in indexes)
    return {line[:40]: line.split()[6:] for line in listed.splitlines() if line[40:41] == " "}


@both
@pytest.mark.parametrize(
    ("only", "taken", "head"),
    [
        ("HEAD", ["heads/main"], "main"),
        (
            ["release/*", "v?", "no/*"],
            ["heads/release/1", "heads/release/2", "tags/v1"],
            "release/1",
        ),
        (
            ["rel*d", "release/[2-9]", "released"],
            ["heads/release/2", "heads/released"],
            "release/2",
        ),
        (["*e", "*n", "heads/secret"], ["heads/main", "heads/secret"], "main"),
        ("refs/tags/*", ["tags/v1"], "main"),
    ],
)
def test_fork_copies_only_refs_matching_its_patterns_and_prefers_a_copied_branch_as_head(
    client, source, path, monkeypatch, separate, only, taken, head
):
    monkeypatch.setattr(chosen_refs, "_BATCH_REFS", 2)
    made = client.repositories.fork(SOURCE, path, only=only, separate=separate)
    assert names(client, path) == taken
    assert client.repositories.get(path).head == f"refs/heads/{head}".encode()
    assert made.source_revision == client.repositories.get(SOURCE).revision


@both
@pytest.mark.parametrize("only", ["mian", "no/*", ["main", "mian"], "refs/keep/one", "refs/keep/*"])
def test_fork_is_refused_if_no_ref_matches_its_patterns(client, source, path, separate, only):
    with pytest.raises(errors.NotFound, match=f"no ref of '{SOURCE}' matches"):
        client.repositories.fork(SOURCE, path, only=only, separate=separate)
    assert not client.repositories.exists(path)


@both
def test_git_and_web_pages_do_not_expose_refs_left_out_of_a_fork(
    api, client, source, team, tmp_path, separate
):
    path, node = f"{team}/app", api.under_test
    _, minted = client.repositories.fork_with_token(
        SOURCE, path, only="main", separate=separate, write=True, refs="agent/*"
    )
    assert list(refs_of(node.url(path, minted.token))) == ["HEAD", "refs/heads/main"]
    copy = clone(node.url(path, minted.token), tmp_path / "copy", "--bare")
    assert git("cat-file", "-e", source.secret, cwd=copy, check=False).returncode
    assert git("fetch", "origin", source.secret, cwd=copy, check=False).returncode
    assert "limit to" in git("push", "origin", "main:other", cwd=copy, check=False).stderr
    git("push", "origin", "main:agent/one", cwd=copy)
    browser = Browser(node.address).sign_in(TOKEN)
    assert browser.get(f"/{SOURCE}.git/commit/{source.secret}").status == 200
    assert browser.get(f"/{path}.git/commit/{source.secret}").status == 404


def test_a_fork_of_some_refs_shares_the_packs(api, client, source, path):
    made = client.repositories.fork(SOURCE, path, only="main")
    source_id = client.repositories.get(SOURCE).repository_id
    assert stored(api, made.repository_id) == stored(api, source_id)
    assert client.repositories.get(path).forked_from_id == source_id


@pytest.mark.parametrize("only", [["main", "v1"], None])
def test_separate_fork_stores_only_objects_reachable_from_its_refs(api, client, source, path, only):
    text, base = source.work.git("rev-parse", "main:text", "secret:text").stdout.split()
    source_id = client.repositories.get(SOURCE).repository_id
    assert stored(api, source_id)[text] == [base]
    made = client.repositories.fork(SOURCE, path, only=only, separate=True)
    reached = source.work.git("rev-list", "--objects", "--no-object-names", *only or ["--all"])
    assert set(stored(api, made.repository_id)) == set(reached.stdout.split())
    files = {OPEN, OLD} if only else {OPEN, OLD, SECRET}
    assert {file.oid_sha256 for file in client.lfs.files(path)} == {oid(f).hex() for f in files}
    assert "keep/one" not in names(client, path)
    assert not client.repositories.get(path).forked_from_id
    assert not api.under_test.uploads()


@both
@pytest.mark.parametrize("has_end", [False, True])
def test_retried_fork_gets_its_result_after_the_source_ref_is_deleted(
    api, client, work, team, separate, has_end
):
    work.commit("first")
    work.git("push", "--quiet", api.under_test.url(f"{team}/app"), "main", "main:topic")
    options = {"only": "topic", "separate": separate, "request_id": str(uuid.uuid4())}
    options["expires_in_s"] = 3600 if has_end else None
    first = client.repositories.fork(f"{team}/app", f"{team}/fork", **options)
    client.operations.delete_branch(f"{team}/app", "topic")
    assert client.repositories.fork(f"{team}/app", f"{team}/fork", **options) == first
    assert (client.repositories.get(f"{team}/fork").expire_time is not None) == has_end
    with pytest.raises(errors.AlreadyExists):
        client.repositories.fork(f"{team}/app", f"{team}/fork", only="main", separate=separate)


@both
def test_rules_and_limited_tokens_check_only_the_chosen_refs(api, client, source, team, separate):
    user = add_user(api, "read", SOURCE)
    grant(api, user.user, "write", f"{team}/")
    client.rules.set(f"{team}/", "secret", pushers=["admin"])
    token = client.access.mint_token("/", write=True, refs="main").token
    for number, caller in enumerate((user.token, token)):
        with connect(api, caller) as own:
            path = f"{team}/fork{number}"
            with pytest.raises(errors.PermissionDenied, match="refs/heads/secret"):
                own.repositories.fork(SOURCE, path, only=["main", "secret"], separate=separate)
            own.repositories.fork(SOURCE, path, only="main", separate=separate)


def test_separate_fork_can_span_several_log_entries(api, client, source, path, monkeypatch):
    monkeypatch.setattr(
        EntryLimit, "parts", lambda _room, changes: [[change] for change in changes]
    )
    options = {"only": ["release/*", "v1"], "separate": True, "request_id": str(uuid.uuid4())}
    made = client.repositories.fork(SOURCE, path, **options)
    assert names(client, path) == ["heads/release/1", "heads/release/2", "tags/v1"]
    assert made.revision.counter == 3
    assert client.repositories.fork(SOURCE, path, **options) == made
    with pytest.raises(errors.ApiError, match="belongs to another request"):
        client.repositories.fork(SOURCE, f"{path}-other", **options)


@both
def test_forking_a_private_repository_into_a_publicly_readable_folder_is_refused(
    api, client, source, team, separate
):
    user = add_user(api, "read", SOURCE)
    grant(api, user.user, "write", f"{team}/")
    grant(api, "@anyone", "read", f"{team}/")
    with connect(api, user.token) as own, pytest.raises(errors.PermissionDenied, match="@anyone"):
        own.repositories.fork(SOURCE, f"{team}/fork", only="main", separate=separate)


def test_a_separate_fork_keeps_the_object_format_and_gets_a_branch_as_head(
    api, client, team, tmp_path
):
    work = WorkTree(tmp_path / "work", object_format="sha256")
    tip = work.commit("first")
    client.repositories.create(f"{team}/app", object_format="sha256")
    work.git("push", "--quiet", api.under_test.url(f"{team}/app"), "main")
    client.refs.set_head(f"{team}/app", oid=tip)
    client.repositories.fork(f"{team}/app", f"{team}/fork", separate=True)
    assert refs_of(api.under_test.url(f"{team}/fork")) == {"HEAD": tip, "refs/heads/main": tip}


@pytest.mark.parametrize("limit", ["max_repository_bytes", "max_total_bytes"])
def test_a_separate_fork_that_fails_late_leaves_nothing(client, source, team, limit):
    """The pack fits, and one of the two LFS files."""
    before = client.repositories.fork(SOURCE, f"{team}-fits", only="main", separate=True)
    size = client.repositories.size(before.path).pack_bytes
    client.rules.set(f"{team}/", "*", **{limit: size + len(OPEN)})
    with pytest.raises(errors.ApiError, match=r"LFS file.* prohibited|^. more bytes"):
        client.repositories.fork(SOURCE, f"{team}/fork", only="main", separate=True)
    assert not client.repositories.exists(f"{team}/fork")
    assert not list(client.repositories.list(".importing/"))
