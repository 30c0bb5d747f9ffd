"""The API makes no branch or tag with a name that `git branch` or `git tag` refuses."""

import pytest
from support.git import clone, refs_of
from support.load.operators import ADA

from quorepo.errors import InvalidArgument
from quorepo.types import FileAction, RefUpdate


def commit(client, path, branch):
    actions = [FileAction("write", "file", b"text")]
    return client.operations.commit_files(path, branch, actions, message="m", author=ADA)


@pytest.mark.parametrize("name", ["HEAD", "-x"])
def test_no_call_makes_such_a_name(api, admin, team, app, work, tmp_path, name):
    before, head = refs_of(api.under_test.url(app)), work.head()
    work.git("update-ref", f"refs/heads/{name}", head)
    work.git("bundle", "create", str(tmp_path / "bundle"), "refs/heads/main", f"refs/heads/{name}")
    for call in (
        lambda: commit(admin, app, name),
        lambda: admin.operations.create_branch(app, f"refs/heads/{name}", "main"),
        lambda: admin.operations.create_tag(app, name, "main"),
        lambda: admin.refs.update(app, [RefUpdate(f"refs/tags/{name}", head, None)]),
        lambda: admin.refs.set_default_branch(app, name),
        lambda: admin.refs.set_head(app, branch=name),
        lambda: admin.repositories.create(f"{team}new", default_branch=name),
        lambda: admin.imports.from_bundle(f"{team}new", tmp_path / "bundle"),
    ):
        with pytest.raises(InvalidArgument, match="git allows no"):
            call()
    assert refs_of(api.under_test.url(app)) == before
    assert not admin.repositories.exists(f"{team}new")
    admin.operations.create_branch(app, f"a/{name}", "main")


@pytest.mark.parametrize("name", ["HEAD/x", "x" * 251, "é" * 130 + "/a"])
def test_no_branch_gets_a_name_that_a_clone_cannot_hold(api, admin, app, tmp_path, name):
    with pytest.raises(InvalidArgument, match="git allows no"):
        commit(admin, app, name)
    for longest in ("x" * 250, "HEADS/x"):
        admin.operations.create_branch(app, longest, "main")
    clone(api.under_test.url(app), tmp_path / "copy")


def test_such_a_ref_that_a_push_made_can_be_changed_deleted_and_restored(admin, app, push):
    assert push("main:refs/heads/-x") == {}
    commit(admin, app, "-x")
    deleted = admin.operations.delete_branch(app, "-x").revision
    admin.refs.restore(app, before=deleted)
    admin.refs.set_default_branch(app, "-x")
