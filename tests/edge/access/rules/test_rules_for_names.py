"""A ref of another name cannot hide a protected ref, or change what it shows."""

import functools

import pytest
from support.git import refs_of
from support.issuers import Platform

from quorepo.errors import PermissionDenied
from quorepo.types import RefUpdate

RIVALS_OF_MAIN = """tags/main tags/heads/main tags/refs/heads/main heads/heads/main
    heads/refs/heads/main refs/heads/main remotes/main remotes/main/HEAD remotes/heads/main
    remotes/refs/heads/main tags/origin/main tags/remotes/origin/main tags/origin
    tags/refs/remotes/origin/main heads/HEAD tags/HEAD remotes/HEAD""".split()  # noqa: SIM905
RIVALS_OF_V1 = ["heads/v1", "heads/tags/v1", "heads/refs/tags/v1", "tags/tags/v1", "remotes/v1"]
HARMLESS = ["heads/x/main", "heads/v2", "tags/v3", "remotes/origin/main", "notes/main"]
OTHER = "refs/heads/other"


@pytest.fixture
def create(api, app, work, user):
    """Pushes HEAD to names below refs/, and gives the names that were made."""

    def create(*names, token=user.token, path=app):
        url = api.under_test.url(path, token)
        work.git("push", url, *(f"{work.head()}:refs/{name}" for name in names), check=False)
        refs = refs_of(url)
        return [name for name in names if f"refs/{name}" in refs]

    return create


def ambiguous_with(name):
    return pytest.raises(PermissionDenied, match=f"ambiguous with '{name}' prohibited by rule")


def test_no_new_ref_shares_a_name_with_a_protected_ref(admin, writer, team, app, work, create):
    admin.rules.set(team, "heads/main", pushers="admin")
    admin.rules.set(team, "tags/v*", no_force=True)
    for name in RIVALS_OF_MAIN + RIVALS_OF_V1:  # one by one: some are each other's rivals
        assert create(name) == []
    assert create(*HARMLESS) == HARMLESS
    with ambiguous_with("refs/heads/main"):
        admin.operations.create_tag(app, "main", "other")
    with ambiguous_with("refs/tags/v1"):
        writer.refs.update(app, [RefUpdate("refs/heads/v1", work.head(), None)])


def test_rule_for_all_refs_allows_unambiguous_new_ref_names(admin, app, create):
    admin.rules.set(app, "*", no_force=True)
    assert create(*HARMLESS, "tags/other") == HARMLESS


@pytest.fixture
def protect_files(api, admin):
    options = {"protected_files": "/ci/", "file_editors": "admin", "replace": True}
    return functools.partial(admin.rules.set, **options)


def test_protected_files_rule_allows_a_branch_and_a_tag_of_the_same_name(
    admin, team, app, create, protect_files
):
    protect_files(f"{team}tasks/", "*")
    assert create("heads/v1") == ["heads/v1"]
    admin.repositories.fork(app, f"{team}tasks/1")

    for names in (["heads/2.0.0"], ["tags/2.0.0"], ["heads/3", "tags/3"]):
        assert create(*names, path=f"{team}tasks/1") == names


def test_protected_files_rule_refuses_refs_that_shadow_the_default_branch(
    admin, team, app, create, protect_files
):
    protect_files(team, "*")
    for name in RIVALS_OF_MAIN:
        assert create(name) == []

    for options in ({"no_delete": True}, {"pushers": "admin"}, {"require_signatures": True}):
        protect_files(team, "*", **options)
        with ambiguous_with("refs/heads/other"):
            admin.operations.create_tag(app, "other", "main")

    protect_files(team, "*")
    protect_files(app, "heads/*")
    assert create("tags/other", "heads/v1") == []


@pytest.mark.parametrize("branches", [0, 25], ids=["at once", "in parts"])
def test_protected_files_rule_refuses_a_tag_that_shadows_a_new_default_branch(
    admin, team, work, create, protect_files, tmp_path, branches
):
    protect_files(team, "*")
    more = [f"heads/b{n}" for n in range(branches)]
    names = ["heads/master", "heads/v1", "tags/v1", *more]
    assert create("tags/master", *names, path=f"{team}pushed") != ["tags/master", *names]
    assert create(*names, path=f"{team}plain") == names

    work.git("switch", "--quiet", "--create", "trunk")
    work.commit("only on trunk")
    work.git("push", ".", *(f"refs/heads/other:refs/{name}" for name in ["tags/trunk", *more]))
    work.git("bundle", "create", str(tmp_path / "bundle"), "--all")
    with pytest.raises(PermissionDenied, match="ambiguous"):
        admin.imports.from_bundle(f"{team}imported", tmp_path / "bundle")


def test_tag_cannot_shadow_a_protected_branch_that_does_not_exist_yet(admin, app, create):
    admin.rules.set(app, "heads/develop", no_force=True)
    admin.rules.set(app, "heads/release/*", no_force=True)
    admin.rules.set(app, "stable", no_force=True)
    free = ["tags/release/1", "tags/stable"]
    assert create("tags/develop", "tags/refs/heads/release/2", *free) == free
    with ambiguous_with("refs/tags/release/1"):
        admin.operations.create_branch(app, "release/1", "main")
    both = ("tags/release/3", "heads/release/3", "heads/develop")
    assert create(*both) == ["heads/release/3", "heads/develop"]


def test_ambiguous_refs_stay_usable_if_unprotected_or_older_than_the_rule(admin, app, create):
    admin.rules.set(app, "*", max_file_bytes=1000)
    assert create("tags/main", "heads/v1") == ["tags/main", "heads/v1"]
    admin.rules.set(app, "heads/main", no_force=True)
    admin.refs.update(app, [RefUpdate("refs/tags/main", admin.refs.get(app, OTHER).oid, None)])
    admin.operations.delete_tag(app, "main")


def test_no_new_ref_escapes_a_rule_by_its_letter_case(admin, writer, app, work, create):
    assert create("heads/release/1", "heads/Other") == ["heads/release/1", "heads/Other"]
    admin.rules.set(app, "heads/main", pushers="admin")
    for pattern in ("heads/develop", "heads/other", "heads/release/*", "tags/v*"):
        admin.rules.set(app, pattern, no_force=True)

    twins = ["heads/Main", "heads/MAIN/x", "tags/V1", "heads/Develop", "heads/Release/2"]
    assert create(*twins, "heads/RELEASE") == []
    assert create("tags/Main", "tags/Origin/MAIN", "heads/head", "heads/V1") == []
    assert create("tags/v2", "tags/V2") == ["tags/v2"]
    harmless = ["heads/Mainline", "tags/V3", "heads/x", "heads/X", "notes/Main"]
    assert create(*harmless) == harmless
    with pytest.raises(PermissionDenied, match="Windows confuses with 'refs/heads/main' prohib"):
        writer.operations.create_branch(app, "mAin", "other")

    writer.refs.update(app, [RefUpdate("refs/heads/Other", admin.refs.get(app, OTHER).oid, None)])


def test_names_that_overlap_in_the_same_letter_case_are_no_case_collision(admin, app, create):
    for pattern in ("heads/stable", "tags/stable", "heads/next/1"):
        admin.rules.set(app, pattern, no_force=True)
    assert create("tags/stable", "heads/next") == ["tags/stable", "heads/next"]


def test_fork_and_bundle_import_keep_refs_that_differ_only_in_case(
    admin, team, app, work, create, tmp_path
):
    admin.rules.set(f"{team}strict/", "main", no_force=True)
    create("heads/Main")
    work.git("branch", "Main")
    work.git("bundle", "create", str(tmp_path / "bundle"), "--all")

    admin.imports.from_bundle(f"{team}strict/bundle", tmp_path / "bundle")
    admin.repositories.fork(app, f"{team}strict/fork")
    for name in ("bundle", "fork"):
        assert admin.refs.get(f"{team}strict/{name}", "refs/heads/Main")


def test_token_cannot_create_a_tag_that_shadows_a_branch_it_may_not_change(api, team, create):
    refs = [{"pattern": "refs/tags/*"}]
    token = Platform(api, team.rstrip("/")).token(operations=["write"], refs=refs)
    assert create("tags/other", "tags/refs/heads/main", "tags/v2", token=token) == ["tags/v2"]


@pytest.mark.parametrize("branches", [0, 25], ids=["at once", "in parts"])
def test_import_fork_or_move_with_a_tag_that_shadows_a_protected_branch_is_refused(
    admin, team, app, work, create, tmp_path, branches
):
    admin.rules.set(f"{team}strict/", "main", no_force=True)
    names = ["refs/tags/main", *(f"refs/heads/b{n}" for n in range(branches))]
    work.git("push", ".", *(f"refs/heads/other:{name}" for name in names))
    work.git("bundle", "create", str(tmp_path / "bundle"), "--all")
    create("tags/main")
    for arrive in (
        lambda path: admin.imports.from_bundle(path, tmp_path / "bundle"),
        lambda path: admin.repositories.fork(app, path),
        lambda path: admin.repositories.rename(app, path),
    ):
        with pytest.raises(PermissionDenied, match="ambiguous"):
            arrive(f"{team}strict/app")


@pytest.mark.parametrize("kind", ["", "^{tree}", ":other"], ids=["commit", "tree", "blob"])
def test_only_allowed_pushers_may_create_replace_refs(
    admin, writer, team, app, work, push, user, kind
):
    oid = work.git("rev-parse", f"other{kind}").stdout.strip()  # main may gain it later
    name, why = f"refs/replace/{oid}", f"replacing objects prohibited by rule 'main' on {team!r}"
    why += ": only admin can push"
    admin.rules.set(team, "main", no_force=True, pushers="admin")
    admin.rules.set(team, "tags/*", no_force=True)
    assert push(f"main:{name}", token=user.token) == {oid: why}
    assert push(f"main:{name}") == {}
    assert push(f"+v1:{name}", token=user.token) == push(f":{name}", token=user.token) == {oid: why}
    with pytest.raises(PermissionDenied, match="replacing objects"):
        writer.refs.delete(app, [name])
    assert push(f":{name}") == {}


def test_no_force_rule_refuses_replace_refs(admin, writer, team, app, work, user, create):
    name = f"replace/{'1' * 40}"
    admin.rules.set(team, "main", no_force=True)
    admin.rules.set(app, "refs/replace/*", pushers=user.user)  # as the creator could
    assert create(name) == []
    with pytest.raises(PermissionDenied, match="replacing objects"):
        writer.refs.update(app, [RefUpdate(f"refs/{name}", work.head(), "")])
    assert create("heads/main", name, path=f"{team}new") == ["heads/main", name]
    admin.rules.set(team, "refs/replace/*", pushers=user.user)
    assert create(name) == [name]


def test_push_that_loses_the_race_to_create_gets_no_first_push_exemption(
    api, admin, team, work, push, after_job
):
    admin.rules.set(team, "main", no_force=True)
    url, oid = api.under_test.url(f"{team}new"), work.head()
    after_job("ingest", lambda: work.git("push", url, "main"))
    assert "replacing objects" in push(f"other:refs/replace/{oid}", url=url).get(oid, "")


@pytest.mark.parametrize("other_push", ["none", "earlier", "meanwhile"])
def test_multi_part_push_may_create_a_replace_ref_only_if_it_is_the_repositorys_first_push(
    api, admin, team, work, push, after_job, other_push
):
    admin.rules.set(team, "main", no_force=True)
    url, oid = api.under_test.url(f"{team}new"), work.head()
    if other_push == "earlier":
        work.git("push", url, "main")
    if other_push == "meanwhile":
        after_job("ingest", lambda: work.git("push", url, "main"))

    first_part = [f"other:refs/heads/b{number}" for number in range(20)]
    refused = push(*first_part, f"other:refs/replace/{oid}", url=url)

    assert list(refused) == ([] if other_push == "none" else [oid])


def test_unrelated_rules_do_not_block_replace_refs(admin, team, create):
    admin.rules.set(team, "*", no_delete=True, max_file_bytes=1000)
    admin.rules.set(team, "refs/notes/*", no_force=True, pushers="admin")
    assert create(f"replace/{'1' * 40}")
