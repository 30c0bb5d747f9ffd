"""A merge request's needs: results in any ref, the text of conflicts, and resolutions."""

import dataclasses
import uuid

import pytest
from support.cli import runner
from support.git import clone, git, refs_of

from quorepo import errors
from quorepo.types import FileAction, Resolution, Resolved, Signature
from quorepo.v1 import operation_pb2

ADA, BOT = Signature("Ada", "ada@example.org"), Signature("Bot", "bot@example.org")
REF = "refs/merge-requests/1/merge"


@pytest.fixture
def write(client, path):
    """Commits files. `main` and `topic` begin at one commit, and each has one more."""

    def write(branch, **files):
        actions = [FileAction("write", name, content) for name, content in files.items()]
        made = client.operations.commit_files(path, branch, actions, message="edit", author=ADA)
        return made.commit_oid

    client.repositories.create(path)
    write("main", file=b"one\ntwo\n")
    write("topic", theirs=b"t\n")
    write("main", ours=b"o\n")
    return write


@pytest.fixture
def refs(api, path):
    return lambda: refs_of(api.under_test.url(path))


def test_each_operation_with_to_ref_writes_that_ref_and_moves_no_branch(client, path, write, refs):
    before, calls = refs(), client.operations
    main, topic = before["refs/heads/main"], before["refs/heads/topic"]
    new = [FileAction("write", "new", b"n\n")]
    for call, arguments, options, parents in (
        (calls.merge, ("main", "topic"), {"author": ADA, "committer": BOT}, (main, topic)),
        (calls.cherry_pick, ("main", "topic"), {"committer": BOT}, (main,)),
        (calls.rebase, ("topic", "main"), {"committer": BOT}, (main,)),
        (calls.revert, (topic, "topic"), {"author": BOT}, (topic,)),
        (calls.commit_files, ("topic", new), {"author": BOT, "message": "m"}, (topic,)),
    ):
        options |= {"to_ref": REF, "request_id": str(uuid.uuid4())}
        options |= {"expected_oid": refs().get(REF, "")}
        first = call(path, *arguments, **options)
        commit = client.commits.get(path, REF)
        assert (commit.parent_oids, commit.committer.name) == (parents, b"Bot")
        assert call(path, *arguments, **options) == first
        assert refs() == {**before, REF: commit.oid}


def test_up_to_date_or_fast_forward_merge_still_updates_to_ref(client, path, write, refs):
    base, main = client.commits.get(path, "main~1").oid, refs()["refs/heads/main"]
    first = client.operations.merge(path, "main", base, to_ref=REF)
    assert (first.outcome, refs()[REF]) == ("up_to_date", main)
    assert client.operations.merge(path, "main", base, to_ref=REF) == first
    assert client.operations.merge(path, base, "topic", to_ref=REF).outcome == "fast_forward"
    assert refs()[REF] == refs()["refs/heads/topic"]


def test_to_ref_is_checked_for_expected_value_name_conflicts_and_validity(
    client, path, write, refs
):
    def merge(**options):
        return client.operations.merge(path, "main", "topic", author=ADA, **options)

    client.operations.revert(path, "topic", "topic", author=ADA, to_ref=REF)
    before = refs()
    for expected in ("", before["HEAD"]):
        with pytest.raises(errors.ReferenceMismatch):
            merge(to_ref=REF, expected_oid=expected)
    with pytest.raises(errors.NameConflict):
        merge(to_ref="refs/merge-requests/1")
    for name in ("merge", "refs/a..b", "refs/heads/HEAD"):
        with pytest.raises(errors.InvalidArgument):
            merge(to_ref=name)
    both = operation_pb2.MergeRequest(
        repository=path, branch=b"main", source=b"topic", destination={"ref": REF.encode()}
    )
    with pytest.raises(errors.InvalidArgument, match="only one"):
        client.call(both)
    assert refs() == before


def test_ref_to_a_tag_object_can_be_overwritten_but_not_merged_into(client, path, write, refs):
    client.operations.create_tag(path, "v1", "main", message="one", tagger=ADA)
    on_tag = operation_pb2.MergeRequest(
        repository=path, source=b"topic", destination={"ref": b"refs/tags/v1"}
    )
    with pytest.raises(errors.InvalidArgument, match="not a commit"):
        client.call(on_tag)
    tag = {"to_ref": "refs/tags/v1", "expected_oid": refs()["refs/tags/v1"]}
    made = client.operations.merge(path, "v1", "topic", author=ADA, **tag)
    assert refs()["refs/tags/v1"] == made.commit_oid


@pytest.mark.parametrize("ref", ["refs/heads/kept", "refs/tags/kept"])
def test_rewinding_a_branch_or_moving_a_tag_needs_the_expected_old_value(
    client, path, write, refs, ref
):
    calls, new = client.operations, [FileAction("write", "new", b"n\n")]
    diff = b"--- /dev/null\n+++ b/new\n@@ -0,0 +1 @@\n+n\n"
    by = {"author": ADA, "message": "m"}
    own = calls.commit_files(path, "main", [FileAction("write", "own", b"o")], to_ref=ref, **by)
    old = own.commit_oid

    for call, arguments, options in (
        (calls.merge, ("main", "topic"), by),
        (calls.merge, ("main~1", "topic"), {}),  # a fast-forward, which makes no commit
        (calls.cherry_pick, ("main", "topic"), {"committer": BOT}),
        (calls.revert, ("topic", "topic"), {"author": BOT}),
        (calls.rebase, ("topic", "main"), {"committer": BOT}),
        (calls.commit_files, ("main", new), by),
        (calls.apply_patch, ("topic", diff), by),
    ):
        with pytest.raises(errors.ApiError, match=f"{old}.*expected_oid"):
            call(path, *arguments, to_ref=ref, **options)
        call(path, *arguments, to_ref=ref, expected_oid=old, **options)
        old = refs()[ref]


def test_to_ref_advances_an_existing_branch_but_not_a_tag(client, path, write, refs):
    calls, by = client.operations, {"author": ADA, "message": "m"}
    calls.create_tag(path, "v1", "main")
    tagged, new = refs()["refs/tags/v1"], [FileAction("write", "new", b"n\n")]

    for start in "main", "":
        with pytest.raises(errors.ApiError, match="tag 'refs/tags/v1' exists"):
            calls.commit_files(path, start, new, to_ref="refs/tags/v1", **by)
    assert calls.merge(path, "main", "main~1", to_ref="refs/tags/v1").commit_oid == tagged

    merged = calls.merge(path, "topic", "main", to_ref="refs/heads/main", **by).commit_oid
    assert refs()["refs/heads/main"] == merged
    made = calls.commit_files(path, "main", new, to_ref="refs/heads/topic", **by).commit_oid
    assert refs()["refs/heads/topic"] == made


def test_merge_from_a_fork_with_resolved_conflicts_is_written_only_to_to_ref(
    api, client, path, write, refs, tmp_path
):
    fork, calls = f"{path}-fork", client.operations
    client.repositories.fork(path, fork)
    actions = [FileAction("write", name, b"fork\n") for name in ("file", "ours", "new")]
    theirs = calls.commit_files(fork, "topic", actions, message="edit", author=ADA).commit_oid
    ours = write("main", file=b"ours\n")
    before = refs()
    check = calls.merge_check(path, "main", "topic", source_repository=fork, with_text=["ours"])
    assert [(one.path, one.kind, one.no_text) for one in check.conflicts] == [
        (b"file", "content", "left_out"),
        (b"ours", "add_add", ""),
    ]
    assert b"\no\n=======\nfork\n" in check.conflicts[1].text
    resolutions = [Resolution("file", "theirs"), Resolution("ours", "content", "both\n")]
    given = Resolved(ours, theirs, resolutions)
    made = calls.merge(
        path, "main", "topic", author=ADA, source_repository=fork, to_ref=REF, resolved=given
    )
    assert refs() == {**before, REF: made.commit_oid}
    mirror = clone(api.under_test.url(path), tmp_path / "mirror", "--mirror")
    files = (f"{REF}:{name}" for name in ("file", "ours", "new"))
    assert git("show", *files, cwd=mirror).stdout == "fork\nboth\nfork\n"


@pytest.mark.parametrize("operation", ["merge", "cherry-pick", "revert"])
def test_resolutions_complete_only_the_conflict_that_the_caller_saw(
    client, path, write, refs, operation
):
    def run(resolved=None, **options):
        person = {"committer" if operation == "cherry-pick" else "author": ADA}
        call = getattr(client.operations, operation.replace("-", "_"))
        return call(path, "main", "topic", resolved=resolved, **person, **options)

    def resolved(check, content=b"both\ntwo\n"):
        resolutions = [Resolution("file", "content", content)]
        return Resolved(check.our_commit_oid, check.their_commit_oid, resolutions)

    def checked():
        calls = client.operations
        return calls.merge_check(path, "main", "topic", operation=operation, with_text=True)

    ours, theirs = write("main", file=b"ours\ntwo\n"), write("topic", file=b"theirs\ntwo\n")
    with pytest.raises(errors.MergeConflict) as conflict:
        run()
    assert (conflict.value.our_commit_oid, conflict.value.commit_oid) == (ours, theirs)
    (found,), line = checked().conflicts, "one" if operation == "revert" else "theirs"
    assert dataclasses.replace(found, text=b"") == conflict.value.conflicts[0]
    assert found.text.decode() == f"<<<<<<< {ours}\nours\n=======\n{line}\n>>>>>>> {theirs}\ntwo\n"
    for branch, side in (("main", "our"), ("topic", "their")):
        seen = checked()
        write(branch, file=f"{side} again\ntwo\n".encode())
        with pytest.raises(errors.ReferenceMismatch, match=f"^{side} side"):
            run(resolved(seen))
    seen, before = checked(), refs()
    with pytest.raises(errors.InvalidArgument, match="conflict marker"):
        run(resolved(seen, seen.conflicts[0].text))
    assert refs() == before
    request_id = str(uuid.uuid4())
    made = run(resolved(seen), request_id=request_id)
    assert run(resolved(seen), request_id=request_id) == made
    assert refs()["refs/heads/main"] == made.commit_oid
    assert client.blobs.file(path, "file", "main").data == b"both\ntwo\n"


def test_resolutions_of_a_merge_without_conflicts_are_refused(client, path, write, refs):
    for source in ("topic", "main~1"):
        check = client.operations.merge_check(path, "main", source)
        given = Resolved(check.our_commit_oid, check.their_commit_oid, [Resolution("file", "ours")])
        with pytest.raises(errors.InvalidArgument, match="no conflict for 'file'"):
            client.operations.merge(path, "main", source, author=ADA, resolved=given)


def commit(client, path, branch, *actions):
    return client.operations.commit_files(path, branch, actions, message="m", author=ADA).commit_oid


def move_a_folder(client, path):
    """`main` moves the folder `old`, to which `topic` adds a file."""
    client.repositories.create(path)
    commit(client, path, "main", FileAction("write", "old/1.sql", b"one\n"))
    commit(client, path, "topic", FileAction("write", "old/2.sql", b"two\n"))
    moved = FileAction("delete", "old/1.sql"), FileAction("write", "new/1.sql", b"one\n")
    commit(client, path, "main", *moved)


def revert_a_copy(client, path):
    """`main` takes the commit of `topic`, and reverts it."""
    client.repositories.create(path)
    commit(client, path, "main", FileAction("write", "file", b"one\n"))
    commit(client, path, "topic", FileAction("write", "file", b"bug\n"))
    client.operations.cherry_pick(path, "main", "topic", committer=BOT)
    client.operations.revert(path, "main", "main", author=BOT)


def test_merging_a_new_file_into_a_renamed_folder_conflicts_unless_ignore_folder_moves(
    client, path, refs
):
    move_a_folder(client, path)
    before, calls = refs(), client.operations
    assert calls.merge_check(path, "main", "topic", ignore_folder_moves=True).clean
    for call, arguments, options in (
        (calls.merge, ("main", "topic"), {"author": ADA}),
        (calls.cherry_pick, ("main", "topic"), {"committer": BOT}),
        (calls.rebase, ("topic", "main"), {"committer": BOT}),
    ):
        with pytest.raises(errors.MergeConflict) as refused:
            call(path, *arguments, **options)
        assert refused.value.metadata["needs_field"] == "ignore_folder_moves"
        assert refused.value.conflicts == calls.merge_check(path, "main", "topic").conflicts
        call(path, *arguments, **options, to_ref=REF, ignore_folder_moves=True)
        assert client.blobs.file(path, "old/2.sql", REF).data == b"two\n"
    assert refs().items() >= before.items()


@pytest.mark.parametrize("operation", ["merge", "cherry-pick", "revert"])
def test_new_file_in_a_moved_folder_is_a_conflict_resolved_by_choosing_its_side(
    client, path, operation
):
    move_a_folder(client, path)
    calls, source, side, places = client.operations, "topic", "theirs", ("new/2.sql", "old/2.sql")
    if operation == "revert":  # moves the folder back
        source, side, places = client.commits.get(path, "main").oid, "ours", places[::-1]
        commit(client, path, "main", FileAction("write", "new/2.sql", b"two\n"))

    check = calls.merge_check(path, "main", source, operation=operation)

    [one] = check.conflicts
    assert (one.kind, one.path.decode(), one.other_path.decode()) == ("rename", *places)
    resolved = Resolved(check.our_commit_oid, check.their_commit_oid, [Resolution(one.path, side)])
    who = {"committer": BOT} if operation == "cherry-pick" else {"author": BOT}
    getattr(calls, operation.replace("-", "_"))(path, "main", source, resolved=resolved, **who)
    assert client.blobs.file(path, places[0], "main").data == b"two\n"
    with pytest.raises(errors.NotFound):
        client.blobs.file(path, places[1], "main")


def test_merge_command_names_both_paths_of_a_folder_move_conflict_and_the_flag(
    client, endpoint, path, tmp_path
):
    move_a_folder(client, path)
    run, merge = runner(tmp_path, endpoint), ("merge", path, "main", "--from", "topic")
    told = run(*merge, "--author", "Ada <a@b.c>").stderr
    assert "conflict: new/2.sql (a folder has moved; or old/2.sql)" in told
    assert "--ignore-folder-moves" in told
    assert run(*merge, "--author", "Ada <a@b.c>", "--ignore-folder-moves").exit_code == 0


def test_reverting_a_rename_of_a_folder_with_newer_files_needs_ignore_folder_moves(client, path):
    move_a_folder(client, path)
    move = client.commits.get(path, "main").oid
    commit(client, path, "main", FileAction("write", "new/3.sql", b"three\n"))
    with pytest.raises(errors.ApiError) as refused:
        client.operations.revert(path, "main", move, author=BOT)
    assert refused.value.metadata["needs_field"] == "ignore_folder_moves"
    client.operations.revert(path, "main", move, author=BOT, ignore_folder_moves=True)


def test_rebase_of_a_commit_picked_and_reverted_upstream_needs_reapply_cherry_picks(client, path):
    revert_a_copy(client, path)
    with pytest.raises(errors.ApiError) as refused:
        client.operations.rebase(path, "topic", "main", committer=BOT)
    assert refused.value.metadata["needs_field"] == "reapply_cherry_picks"
    made = client.operations.rebase(path, "topic", "main", committer=BOT, reapply_cherry_picks=True)
    assert made.commits_replayed == 1
