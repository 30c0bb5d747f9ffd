"""A rule for `:default` follows each repository's default branch, and no switch evades it."""

import asyncio

import pytest

from quorepo import errors
from quorepo.types import RefUpdate

DEFAULT = ":default"
LARGE = {"large": bytes(2000)}


def denied(words):
    return pytest.raises(errors.PermissionDenied, match=words)


@pytest.fixture
def before_apply(api, monkeypatch):
    """Does something once, after a command of this kind has passed its checks."""
    core, waiting = api.under_test.core, {}
    propose = core.propose

    async def act_and_propose(group, command, *arguments, **named):
        if action := waiting.pop(command.WhichOneof("kind"), None):
            await asyncio.to_thread(action)
        return await propose(group, command, *arguments, **named)

    monkeypatch.setattr(core, "propose", act_and_propose)
    yield waiting.__setitem__
    assert not waiting


def test_folder_rule_protects_each_repositorys_own_default_branch(api, admin, team, app, push):
    admin.rules.set(team, DEFAULT, no_force=True)
    old = api.under_test.url(f"{team}old")
    assert not push("main:refs/heads/master", url=old)
    assert not push("main", url=old)

    assert push("+v1:main", "+v1:other") == {
        "main": f"non-fast-forward prohibited by rule ':default' on {team!r}"
    }
    assert set(push("+v1:main", "+v1:master", url=old)) == {"master"}
    assert set(push("v1:refs/tags/master", "v1^{}:refs/heads/Master", url=old)) == {
        "master",
        "Master",
    }
    with denied("deletion"):
        admin.refs.update(
            f"{team}old",
            [RefUpdate("refs/heads/master", None, admin.refs.get(app, "refs/heads/main").oid)],
        )


def test_only_an_allowed_pusher_may_land_commits_on_the_default_branch(
    admin, team, app, work, push
):
    admin.rules.set(team, DEFAULT, pushers="boss")
    work.commit("third", {"third": "third"})
    assert "by this user" in push("HEAD:refs/land/main")["main"]
    assert not push("HEAD:refs/land/other")


@pytest.mark.parametrize("rule", [{"no_force": True}, {"no_delete": True}, {"max_file_bytes": 99}])
def test_only_an_admin_of_the_rules_folder_may_switch_the_default_branch(
    admin, writer, user, team, app, work, rule
):
    admin.rules.set(team, DEFAULT, **rule)
    admin.access.grant(user.user, "admin", app)
    for branch in ("other", "unborn"):
        with denied("only an admin of .* can switch"):
            writer.refs.set_default_branch(app, branch)
    with denied("prohibited by rule ':default'"):
        writer.refs.set_head(app, oid=work.head())

    writer.refs.set_default_branch(app, "main")
    admin.refs.set_default_branch(app, "other")


def test_protection_moves_to_the_new_default_branch(admin, app, push):
    admin.rules.set(app, DEFAULT, no_force=True)
    admin.refs.set_default_branch(app, "other")
    assert set(push("+v1:main", "+v1:other")) == {"other"}


def test_last_default_branch_stays_protected_while_head_is_detached(admin, app, work, push):
    admin.refs.set_head(app, oid=work.head())
    admin.rules.set(app, DEFAULT, no_force=True)
    assert set(push("+v1:main", "+v1:other")) == {"main"}


def test_writer_may_switch_a_protected_default_branch_that_was_never_created(
    api, admin, writer, team, app, push
):
    admin.rules.set(team, DEFAULT, no_force=True)
    writer.repositories.create(new := f"{team}new", default_branch="main")
    assert not push("main:refs/heads/master", url=api.under_test.url(new))
    writer.refs.set_default_branch(new, "master")
    assert push("+v1:master", url=api.under_test.url(new))


def test_deleting_the_default_branch_does_not_bypass_its_rule(admin, writer, team, app, work, push):
    admin.rules.set(team, DEFAULT, max_file_bytes=1000)
    writer.refs.update(app, [RefUpdate("refs/heads/main", None, work.head())])
    work.commit("large", LARGE)
    assert set(push("main", "main:refs/heads/large")) == {"main"}
    with denied("can switch"):
        writer.refs.set_default_branch(app, "large")


@pytest.mark.parametrize("exists", [False, True])
def test_only_an_allowed_pusher_may_create_the_default_branch_of_a_new_repository(
    api, admin, user, team, app, work, push, exists
):
    admin.rules.set(team, DEFAULT, pushers=user.user)
    url = api.under_test.url(new := f"{team}new")
    if exists:
        admin.repositories.create(new)

    assert set(push("other", url=url)) == {"other"}
    assert set(push("main", "other", url=url)) == {"main", "other"}
    assert set(push("main:refs/heads/a", "main:refs/heads/b", "v1", url=url)) == {"a", "b"}

    work.git("push", api.under_test.url(new, user.token), "main:master")
    assert set(push("+v1:master", "other", url=url)) == {"master"}


@pytest.mark.parametrize("others", [1, 45], ids=["at once", "in parts"])
def test_refused_default_branch_of_a_first_push_is_not_replaced_by_another(
    api, admin, team, work, push, others
):
    admin.rules.set(team, DEFAULT, max_file_bytes=1000)
    work.commit("large", LARGE)
    refspecs = [f"main:refs/heads/b{number}" for number in range(others)]
    url = api.under_test.url(new := f"{team}new")

    assert set(push(*refspecs, "main:refs/heads/master", url=url)) == {"master"}
    assert admin.repositories.get(new).head == b"refs/heads/master"


@pytest.mark.parametrize("branches", [0, 25], ids=["at once", "in parts"])
def test_import_is_checked_against_the_default_branch_rule_using_the_imported_head(
    admin, writer, team, work, tmp_path, branches
):
    admin.rules.set(team, DEFAULT, max_file_bytes=1000)
    work.commit("small")
    work.git("push", ".", *(f"main:b{n}" for n in range(branches)), "main:a")
    work.git("switch", "--quiet", "--create", "z")
    work.commit("large", LARGE)

    work.git("bundle", "create", str(tmp_path / "bundle"), "--all")
    with denied("over 1000"):
        writer.imports.from_bundle(f"{team}app", tmp_path / "bundle")

    work.git("switch", "--quiet", "main")
    work.git("bundle", "create", str(tmp_path / "bundle"), "--all")
    writer.imports.from_bundle(f"{team}app", tmp_path / "bundle")


@pytest.mark.parametrize("separate", [False, True])
def test_fork_is_checked_against_the_default_branch_rule_using_the_forks_head(
    admin, writer, team, app, work, push, separate
):
    admin.rules.set(team, DEFAULT, max_file_bytes=1000)
    work.commit("large", LARGE)
    assert not push("main:refs/heads/large")

    with denied("over 1000"):
        writer.repositories.fork(app, f"{team}fork", only=["large"], separate=separate)
    writer.repositories.fork(app, f"{team}fork", only=["large", "main"], separate=separate)


def test_moved_repository_is_checked_against_the_new_folders_default_branch_rule(
    admin, team, app, work, push
):
    admin.rules.set(f"{team}strict/", DEFAULT, max_file_bytes=1000)
    work.commit("large", LARGE)
    assert not push("main")
    with denied("over 1000"):
        admin.repositories.rename(app, f"{team}strict/app")

    admin.refs.set_default_branch(app, "other")
    admin.repositories.rename(app, f"{team}strict/app")


@pytest.mark.parametrize("ref", ["heads", "land"])
def test_push_that_races_a_default_branch_switch_is_checked_again(
    admin, app, work, push, before_apply, ref
):
    admin.rules.set(app, DEFAULT, max_file_bytes=1000)
    work.git("switch", "--quiet", "other")
    work.commit("large", LARGE)
    before_apply("transaction", lambda: admin.refs.set_default_branch(app, "other"))
    assert "over 1000" in push(f"other:refs/{ref}/other")["other"]


def test_ref_update_that_races_a_default_branch_switch_is_checked_again(
    admin, app, work, before_apply
):
    admin.rules.set(app, DEFAULT, no_force=True)
    old = admin.refs.get(app, "refs/heads/other").oid
    before_apply("transaction", lambda: admin.refs.set_default_branch(app, "other"))
    with denied("non-fast-forward"):
        admin.refs.update(app, [RefUpdate("refs/heads/other", work.head(), old)])


def test_fast_forward_push_succeeds_despite_a_concurrent_default_branch_switch(
    admin, app, work, push, before_apply
):
    admin.rules.set(app, DEFAULT, no_force=True)
    work.commit("third")
    before_apply("transaction", lambda: admin.refs.set_default_branch(app, "other"))
    assert not push("main")


def test_default_branch_switch_that_races_the_first_push_is_checked_again(
    api, admin, writer, team, app, push, before_apply
):
    admin.rules.set(team, DEFAULT, no_force=True)
    admin.repositories.create(new := f"{team}new", default_branch="main")
    before_apply("set_head", lambda: push("main", url=api.under_test.url(new)))
    with denied("can switch"):
        writer.refs.set_default_branch(new, "other")


def test_default_pattern_is_refused_as_a_forks_ref_filter(admin, app):
    with pytest.raises(errors.InvalidArgument):
        admin.repositories.fork(app, f"{app}-fork", only=[DEFAULT])


def test_default_branch_rule_and_pushes_under_it_need_cluster_level_18(api, admin, app, push):
    commands = api.under_test.core.commands
    since = len(commands)
    admin.rules.set(app, DEFAULT, no_force=True)
    assert not push("main:new")
    assert [command.level for command in commands[since:]] == [18, 18]


def test_misspelled_default_pattern_is_refused_with_the_correct_spelling(admin, team):
    with pytest.raises(errors.InvalidArgument, match="write :default"):
        admin.rules.set(team, ":defualt", no_force=True)
