"""No new ref breaks clones, and the API makes none that `git branch` or `git tag` refuses."""

import pytest
from support.cli import runner
from support.git import clone, git, refs_of
from support.http_backend import backend, bare_clone
from support.load.operators import ADA
from support.ref_names import BREAKING, accepting_all_names

from quorepo.errors import InvalidArgument
from quorepo.types import FileAction, RefUpdate


def commit(client, path, branch):
    actions = [FileAction("write", "file", b"text")]
    return client.operations.commit_files(path, branch, actions, message="m", author=ADA)


@pytest.mark.parametrize("name", ["HEAD", "-x"])
def test_api_refuses_branch_and_tag_names_that_git_refuses(api, admin, team, app, work, name):
    before, head = refs_of(api.under_test.url(app)), work.head()
    for call in (
        lambda: commit(admin, app, name),
        lambda: admin.operations.create_branch(app, f"refs/heads/{name}", "main"),
        lambda: admin.operations.create_tag(app, name, "main"),
        lambda: admin.refs.update(app, [RefUpdate(f"refs/tags/{name}", head, None)]),
        lambda: admin.refs.set_default_branch(app, name),
        lambda: admin.refs.set_head(app, branch=name),
        lambda: admin.repositories.create(f"{team}new", default_branch=name),
    ):
        with pytest.raises(InvalidArgument, match="git allows no"):
            call()
    assert refs_of(api.under_test.url(app)) == before
    assert not admin.repositories.exists(f"{team}new")
    admin.operations.create_branch(app, f"a/{name}", "main")


@pytest.mark.parametrize("name", ["HEAD/x", "x" * 251, "é" * 130 + "/a"])
def test_api_refuses_to_create_a_branch_whose_name_would_break_git_clone(
    api, admin, app, tmp_path, name
):
    with pytest.raises(InvalidArgument, match="git allows no"):
        commit(admin, app, name)
    for longest in ("x" * 250, "HEADS/x"):
        admin.operations.create_branch(app, longest, "main")
    clone(api.under_test.url(app), tmp_path / "copy")


def test_pushed_branch_with_a_leading_dash_can_be_changed_deleted_and_restored(admin, app, push):
    assert push("main:refs/heads/-x") == {}
    commit(admin, app, "-x")
    deleted = admin.operations.delete_branch(app, "-x").revision
    admin.refs.restore(app, before=deleted)
    admin.refs.set_default_branch(app, "-x")


@pytest.mark.parametrize("name", BREAKING.values(), ids=BREAKING)
def test_new_ref_name_that_breaks_clones_is_refused_but_an_existing_one_stays_usable(
    api, admin, app, work, push, name
):
    url = api.under_test.url(app)
    [reason] = push(f"main:{name}", "main:refs/heads/good").values()
    assert reason.startswith("git allows no")
    assert refs_of(url).keys() & {name, "refs/heads/good"} == {"refs/heads/good"}
    with pytest.raises(InvalidArgument, match="git allows no"):
        admin.refs.update(app, [RefUpdate(name, work.head(), None)])

    with accepting_all_names():
        assert push(f"v1:{name}") == {}
    assert push(f"+main:{name}") == {}
    admin.repositories.fork(app, f"{app}2", separate=True)
    assert name in refs_of(api.under_test.url(f"{app}2"))

    assert push(f":{name}") == {}
    assert push(f"main:{name}")
    admin.refs.restore(app, before=admin.repositories.get(app).revision)
    assert refs_of(url)[name] == work.head()

    # A released `quorepo restore` does this if the repository still has the objects.
    admin.refs.delete(app, [name])
    admin.refs.update(app, [RefUpdate(name, work.head(), None)])
    assert refs_of(url)[name] == work.head()


def test_a_push_may_create_unusual_names_that_clones_can_hold(api, app, push, tmp_path):
    copy = clone(api.under_test.url(app), tmp_path / "copy")
    names = ["heads/-x", "heads/a/HEAD", "remotes/origin/HEAD", "tags/" + "x" * 250]
    names.append("heads/" + "x" * 255 + "/a")
    assert push(*(f"main:refs/{name}" for name in names)) == {}
    git("pull", cwd=copy)


def test_origin_head_does_not_become_the_default_branch(api, admin, team, work, push):
    refspecs = "main:refs/heads/HEAD", "main:refs/heads/dev"
    assert list(push(*refspecs, url=api.under_test.url(f"{team}new"))) == ["HEAD"]
    assert admin.repositories.get(f"{team}new").head == b"refs/heads/dev"


def test_imports_skip_and_name_the_refs_that_break_clones(api, app, work, tmp_path):
    bare_clone(work.path, bare := tmp_path / "served/app.git")
    for name in ("refs/heads/HEAD/x", "refs/heads/-x"):
        git("update-ref", name, "main", cwd=bare)
    git("bundle", "create", bundle := str(tmp_path / "bundle"), "--all", cwd=bare)
    run = runner(tmp_path, api.under_test.edge.config.listen.grpc)

    with backend(bare.parent) as source:
        for command, origin in (("import", source.url("app.git")), ("unbundle", bundle)):
            done = run("repo", command, path := f"{app}-{command}", origin)
            assert done.exit_code == 0, done.stderr
            assert "would break clones: refs/heads/HEAD/x;" in done.stderr
            refs = refs_of(api.under_test.url(path))
            assert refs.keys() == {*refs_of(api.under_test.url(app)), "refs/heads/-x"}
