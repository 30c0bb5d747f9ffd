"""Commits from a patch, with given parents, and with a submodule's new commit."""

import functools
import random
from datetime import UTC, datetime

import pytest
from support.access import unique
from support.callbacks import NO, SECRET, YES, serving_hook
from support.edge import TOKEN
from support.git import WorkTree, clone
from support.grpc_api import serving_api
from support.lfs_http import Lfs
from support.lfs_pointers import pointer

import quorepo
from quorepo import errors
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.types import FileAction, Signature

ANN = Signature("Ann", "ann@example.org", datetime(2030, 1, 1, tzinfo=UTC))
AS_ANN = {
    "GIT_COMMITTER_NAME": "Ann",
    "GIT_COMMITTER_EMAIL": "ann@example.org",
    "GIT_COMMITTER_DATE": "2030-01-01T00:00:00Z",
}
BY_ANN = {"message": "change", "author": ANN}


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    near = {"allow_http": True, "allow_private": True}
    with serving_api(tmp_path_factory.mktemp("node") / "data", callbacks=near) as api:
        yield api


@pytest.fixture
def client(api):
    with quorepo.Client(api.under_test.edge.config.listen.grpc, token=TOKEN) as client:
        yield client


@pytest.fixture
def app():
    return unique("app")


@pytest.fixture
def work(api, app, tmp_path):
    work = WorkTree(tmp_path / "work")
    work.commit("first", {"README": "hello\n"})
    work.git("push", api.under_test.url(app), "main")
    return work


def test_mailbox_gives_the_commits_of_git_am_in_one_idempotent_ref_update(client, app, work):
    base, request_id = work.head(), str(new_request_uuid())
    work.commit("second", {"README": "hello\nworld\n"})
    work.commit("third", {"large": random.Random(1).randbytes(300_000)})
    mails = work.git("format-patch", "--stdout", "-2").stdout.encode()
    work.git("reset", "--hard", base)
    (work.path / ".git/mails").write_bytes(mails)
    work.git("am", ".git/mails", environment=AS_ANN)
    for _ in range(2):
        made = client.operations.apply_patch(
            app, "main", mails, committer=ANN, request_id=request_id
        )
        assert made.commit_oid == client.commits.get(app).oid == work.head()
    assert len(list(client.refs.log(app, "main"))) == 2


def test_a_mail_that_does_not_apply_refuses_all_mails(client, app, work):
    base = work.head()
    work.commit("second", {"other": "fine\n"})
    work.commit("third", {"README": "hello\nworld\n"})
    mails = work.git("format-patch", "--stdout", "-2").stdout.replace("\n hello\n", "\n bye\n")
    with pytest.raises(errors.ApiError, match="mail 2 of 2: hunk 1 of 'README'") as refused:
        client.operations.apply_patch(app, "main", mails, committer=ANN)
    assert (refused.value.code, client.commits.get(app).oid) == ("FAILED_PRECONDITION", base)


def test_diff_can_be_applied_to_any_ref_and_is_checked_against_the_rules(client, app, work):
    base, ref = work.head(), "refs/merge-requests/1/head"
    work.commit("second", {"README": "bye\n"})
    diff = work.git("diff", base).stdout
    made = client.operations.apply_patch(app, "main", diff, to_ref=ref, **BY_ANN)
    assert made.tree_oid == work.git("rev-parse", "HEAD^{tree}").stdout.strip()
    assert (client.commits.get(app, ref).message, client.commits.get(app).oid) == (
        b"change\n",
        base,
    )
    with pytest.raises(errors.InvalidArgument, match="give a diff an author"):
        client.operations.apply_patch(app, "main", diff, committer=ANN)
    client.rules.set(app, "main", max_file_bytes=2)
    with pytest.raises(errors.PermissionDenied, match="file 'README'"):
        client.operations.apply_patch(app, "main", diff, **BY_ANN)


@pytest.mark.parametrize("branch", ["", "main"])
def test_a_notes_ref_is_started_and_continued(client, app, work, branch):
    ref, noted = "refs/notes/ci", work.head()
    commit = functools.partial(client.operations.commit_files, app, to_ref=ref, **BY_ANN)
    first = commit(branch, [FileAction("write", noted, b"passed\n")], parents=[])
    with pytest.raises(errors.ApiError, match="not one of the parents"):
        commit(branch, [FileAction("write", noted, b"failed\n")], parents=[])

    diff = "diff --git a/b b/b\nnew file mode 100644\n--- /dev/null\n+++ b/b\n@@ -0,0 +1 @@\n+b\n"
    client.operations.apply_patch(app, branch, diff, to_ref=ref, parents=[ref], **BY_ANN)
    commit("", [FileAction("write", "c", b"c\n")])

    assert client.commits.get(app, f"{ref}~2").oid == first.commit_oid
    assert {one.path for one in client.commits.tree(app, ref)} == {noted.encode(), b"b", b"c"}
    assert client.commits.get(app).oid == noted


def test_patch_needs_its_lfs_files_and_the_callbacks_approval(api, client, app, work):
    base, lfs = work.head(), Lfs(api.under_test.address, app)
    work.commit("second", {"art.bin": pointer(b"art")})
    diff = work.git("diff", base).stdout

    def apply():
        return client.operations.apply_patch(app, "main", diff, **BY_ANN).commit_oid

    lfs.upload(b"another file")
    with pytest.raises(errors.ApiError, match=r"LFS.*art\.bin|art\.bin.*LFS"):
        apply()
    lfs.upload(b"art")
    with serving_hook() as hook:
        client.callbacks.set(app, hook.url, secret=SECRET)
        hook.answer = lambda _asked: {**NO, "message": "not today"}
        with pytest.raises(errors.ApiError, match="not today"):
            apply()
        assert client.commits.get(app).oid == base
        hook.answer = lambda _asked: YES
        assert apply() in str(hook.asked[-1])


def test_commit_gets_the_given_parents_and_invalid_parents_are_refused(client, app, work):
    def commit(branch, parents, *names, **options):
        actions = [FileAction("create", name, b"") for name in names]
        client.operations.commit_files(app, branch, actions, parents=parents, **BY_ANN, **options)
        files = [entry.path.decode() for entry in client.commits.tree(app, branch)]
        return list(client.commits.get(app, branch).parent_oids), files

    base = work.head()
    assert commit("pages", [], "index") == ([], ["index"])
    pages = client.commits.get(app, "pages").oid
    assert commit("main", ["main", "pages"]) == ([base, pages], ["README"])
    with pytest.raises(errors.ApiError, match="not one of the parents"):
        commit("main", [base], "amended")
    merged = client.commits.get(app).oid
    assert commit("main", [base], "a", expected_oid=merged) == ([base], ["README", "a"])
    with pytest.raises(errors.InvalidArgument, match="twice"):
        commit("new", [base, "main~"], "b")
    with pytest.raises(errors.InvalidArgument, match="place of start"):
        commit("new", [base], "b", start="main")
    with pytest.raises(errors.NotFound):
        commit("new", ["1" * 40], "b")


def test_commit_files_updates_a_submodule_and_refuses_an_invalid_commit_id(
    api, client, app, work, tmp_path
):
    def commit(kind, oid):
        action = FileAction(kind, "lib", oid.encode(), 0o160000)
        client.operations.commit_files(app, "main", [action], **BY_ANN)

    commit("create", "1" * 40)
    commit("update", "2" * 40)
    for wrong in ("main", "2" * 39, "0" * 40, "2" * 64):
        with pytest.raises(errors.InvalidArgument, match="needs a commit id of 40"):
            commit("update", wrong)
    cloned = clone(api.under_test.url(app), tmp_path / "clone")
    assert f"160000 commit {'2' * 40}\tlib" in work.git("-C", str(cloned), "ls-tree", "HEAD").stdout
