"""Rename detection carries no edit into a protected file, whoever asks for the merge."""

import asyncio

import pytest
from support.access import mint
from support.git import refs_of
from support.lfs_http import Lfs
from support.load.operators import ADA

import quorepo
from quorepo import errors
from quorepo.rpc.edge.writes import server_commits
from quorepo.types import FileAction, Resolution, Resolved

CI, NOTES = ".github/ci.yml", "notes.txt"
TEXT = "".join(f"step {number}\n" for number in range(20))
EDITED = TEXT + "by the agent\n"
NEWER = "by an editor\n" + TEXT
REFUSAL = f"an edit of '{NOTES}' into '{CI}'.* prohibited by rule '\\*'"


def build(work):
    """`main` has moved the notes to CI, and `agent` has edited them at the old path."""

    def branch(name, start, files, *removed):
        work.git("switch", "--quiet", "--force-create", name, start)
        for path in removed:
            (work.path / path).unlink()
        work.commit(name, files)

    work.commit("root", {"README": "text\n"})
    work.git("tag", "root")
    branch("notes", "root", {NOTES: TEXT})
    branch("agent", "notes", {NOTES: EDITED})
    branch("undone", "agent", {NOTES: TEXT})
    branch("moved", "notes", {CI: TEXT}, NOTES)
    branch("main", "moved", {CI: NEWER})
    branch("clash", "notes", {NOTES: "by the agent\n" + TEXT})
    branch("other-editor", "moved", {CI: TEXT + "by another editor\n"})
    branch("renamed", "main", {".github/new.yml": NEWER}, CI)
    branch("opened", "main", {NOTES: NEWER}, CI)

    # The merge of these two bases has CI's newer text, so the older one would win.
    branch("alike", "notes", {NOTES: NEWER})
    for name, start in {"crossed-main": "main", "crossed": "moved"}.items():
        work.git("switch", "--quiet", "--create", name, start)
        work.git("merge", "--quiet", "--strategy=ours", "alike")

    # A rebase moves an added file to where the target has moved its copy. A union of the two
    # would bring the replaced step back.
    safer = TEXT.replace("step 5", "a safer step")
    branch("union", "main", {CI: safer, ".gitattributes": "* merge=union\n"})
    branch("adds", "root", {NOTES: TEXT})


@pytest.fixture
def app(api, admin, team, work):
    work.fill(build)
    work.git("push", api.under_test.url(f"{team}app"), "refs/heads/*:refs/heads/*")
    admin.rules.set(team, "*", protected_files="/.github/", file_editors="admin")
    return f"{team}app"


@pytest.fixture
def text(admin, app):
    return lambda branch="main", path=CI: admin.blobs.file(app, path, branch).data.decode()


@pytest.fixture
def resolved(work):
    def resolved(theirs, *resolutions):
        return Resolved(*work.git("rev-parse", "main", theirs).stdout.split(), resolutions)

    return resolved


def refused():
    return pytest.raises(errors.PermissionDenied, match=REFUSAL)


def test_api_merge_cannot_carry_an_edit_into_a_protected_file_by_rename(api, admin, app):
    do, before = admin.operations, refs_of(api.under_test.url(app))
    ways = (
        lambda: do.merge(app, "main", "agent", author=ADA),
        lambda: do.merge(app, "main", "agent", author=ADA, mode="squash"),
        lambda: do.merge(app, "main", "agent", author=ADA, to_ref="refs/merges/1"),
        lambda: do.merge(app, "agent", "main", author=ADA),
        lambda: do.merge(app, "crossed-main", "crossed", author=ADA),
        lambda: do.cherry_pick(app, "main", "agent", committer=ADA),
        lambda: do.revert(app, "main", "undone", author=ADA),
        lambda: do.rebase(app, "agent", "main", committer=ADA),
        lambda: do.rebase(app, "main", "agent", committer=ADA),
        lambda: do.rebase(app, "adds", "union", committer=ADA),
    )
    for way in ways:
        with refused():
            way()

    patch = f"--- a/{NOTES}\n+++ b/{NOTES}\n@@ -20 +20,2 @@\n step 19\n+by the agent\n"
    with pytest.raises(errors.ApiError, match=NOTES):
        do.apply_patch(app, "main", patch, message="m", author=ADA)
    assert refs_of(api.under_test.url(app)) == before


def test_merge_by_push_cannot_carry_an_edit_into_a_protected_file_by_rename(push):
    why = f"carrying an edit of '{NOTES}' into '{CI}', which looks like its new name, is prohibited"
    way_out = f"have a file editor review it and commit it to '{CI}' first"
    for arguments in (
        ["agent:refs/land/main"],
        ["-o", "land=merge", "agent:refs/land/main"],
        ["-o", "land=merge", "crossed:refs/land/crossed-main"],
    ):
        [reason] = push(*arguments).values()
        assert reason.startswith(why)
        assert reason.endswith(way_out)


def test_authorized_change_to_a_protected_file_merges_across_renames(admin, app, text):
    both = NEWER + "by another editor\n"
    for branch, path in {"renamed": ".github/new.yml", "opened": NOTES, "main": CI}.items():
        admin.operations.merge(app, branch, "other-editor", author=ADA)
        assert text(branch, path) == both

    admin.operations.merge(app, "notes", "main", author=ADA, mode="squash")
    assert text("notes") == both


def test_merge_passes_if_an_edit_that_follows_a_rename_leaves_the_protected_file_unchanged(
    admin, app, text
):
    admin.operations.merge(app, "main", "alike", author=ADA)
    assert text() == NEWER


@pytest.mark.parametrize(
    ("theirs", "choice", "wanted"),
    [("agent", "ours", NEWER), ("agent", "content", "reviewed\n"), ("clash", "content", "mine\n")],
    ids=["dropped", "reviewed", "conflict"],
)
def test_resolving_a_protected_file_in_a_merge_needs_the_right_to_edit_that_file(
    api, admin, app, text, resolved, theirs, choice, wanted
):
    chosen = resolved(theirs, Resolution(CI, choice, wanted if choice == "content" else ""))
    own = resolved(theirs, Resolution(CI, "content", "by a minted token\n"))
    endpoint = api.under_test.edge.config.listen.grpc
    with (
        quorepo.Client(endpoint, token=mint(api, app, write=True)) as minted,
        pytest.raises(errors.PermissionDenied, match="can change it"),
    ):
        minted.operations.merge(app, "main", theirs, author=ADA, resolved=own)

    admin.operations.merge(app, "main", theirs, author=ADA, resolved=chosen)
    assert text() == wanted


def test_empty_resolutions_do_not_let_a_merge_carry_an_edit_into_a_protected_file(
    admin, app, resolved
):
    with refused():
        admin.operations.merge(app, "main", "agent", author=ADA, resolved=resolved("agent"))


def test_merge_passes_once_an_authorized_user_made_the_same_edit_to_the_protected_file(
    admin, app, text
):
    edit = FileAction("update", CI, (NEWER + "by the agent\n").encode())
    admin.operations.commit_files(app, "main", [edit], message="Take the edit", author=ADA)
    admin.operations.merge(app, "main", "agent", author=ADA)
    assert text() == NEWER + "by the agent\n"


def test_cherry_pick_passes_if_a_resolution_drops_the_carried_edit(admin, app, text, resolved):
    dropped = resolved("agent", Resolution(CI, "ours"))
    do = admin.operations
    do.cherry_pick(app, "main", "agent", committer=ADA, resolved=dropped, allow_empty=True)
    assert text() == NEWER


def test_merge_carrying_an_edit_into_a_protected_file_is_refused_on_unprotected_refs_too(
    admin, team, app
):
    """An editor's fast-forward would publish it unchecked."""
    admin.rules.remove(team, "*")
    admin.rules.set(team, "main", protected_files="/.github/", file_editors="admin")
    for trial in ("refs/merge-requests/1/merge", "refs/heads/trial"):
        with pytest.raises(errors.PermissionDenied, match="prohibited by rule 'main'"):
            admin.operations.merge(app, "main", "agent", author=ADA, to_ref=trial)


def test_second_rules_editors_do_not_override_the_first_rules_protected_files(
    admin, team, app, text
):
    admin.rules.set(app, "main", protected_files=NOTES, file_editors="admin")
    with refused():
        admin.operations.merge(app, "main", "agent", author=ADA, accept_protected_files=True)

    admin.rules.remove(team, "*")
    admin.operations.merge(app, "main", "agent", author=ADA, accept_protected_files=True)
    assert text() == NEWER + "by the agent\n"


def test_rule_set_during_a_merge_refuses_the_merge(admin, team, app, monkeypatch):
    begin = server_commits.Operations._begin

    async def begin_and_protect(*arguments):
        early = await begin(*arguments)
        await asyncio.to_thread(admin.rules.set, team, "*", **rule)
        return early

    rule = {"protected_files": "/.github/", "file_editors": "admin"}
    admin.rules.remove(team, "*")
    monkeypatch.setattr(server_commits.Operations, "_begin", begin_and_protect)
    with refused():
        admin.operations.merge(app, "main", "agent", author=ADA)


def test_edit_carried_by_rename_still_obeys_lfs_locks_size_limits_and_signatures(
    api, admin, user, team, app
):
    def check_refused(words):
        for mode in ("merge-commit", "squash"):
            with pytest.raises(errors.PermissionDenied, match=words):
                admin.operations.merge(app, "main", "agent", author=ADA, mode=mode)

    admin.rules.remove(team, "*")
    admin.rules.set(app, "main", max_file_bytes=len(NEWER))
    check_refused(f"file '{CI}'")

    admin.rules.set(app, "main", require_signatures=True, pushers="admin", replace=True)
    check_refused("no signature")

    admin.rules.remove(app, "main")
    Lfs(api.under_test.address, app, user.token).lock(CI)
    check_refused(f"locked files: '{CI}'")
