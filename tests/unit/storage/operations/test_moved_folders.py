"""A new file in a folder that the other side of a merge has moved. git says which ones conflict."""

import pytest
from support.lfs_pointers import pointer
from support.repositories.small_histories import EXECUTABLE, SmallHistory, merge, pick, rebase, text

from quorepo.storage.errors import InvalidArgument
from quorepo.storage.operations import moves
from quorepo.storage.operations.conflicts import Resolution, Resolved
from quorepo.storage.operations.merging import Conflicts

A, B, C, NEW = (b"%b\n" % (name * 30) for name in (b"a", b"b", b"c", b"n"))
CASES = {  # the base, the side that moves, the new file, and its conflict's two paths
    "moved": ({"old/a": A}, {"new/a": A}, "old/n", ("new/n", "old/n")),
    "moved and edited": ({"old/a": text()}, {"new/b": text(n2="x")}, "old/n", ("new/n", "old/n")),
    "moved up": ({"t/unit/a": A}, {"t/a": A}, "t/unit/n", ("t/n", "t/unit/n")),
    "moved to the root": ({"old/a": A}, {"a": A}, "old/n", ("n", "old/n")),
    "moved with its subfolder": ({"old/x/a": A}, {"new/x/a": A}, "old/n", ("new/n", "old/n")),
    "most files decide": (
        {"old/a": A, "old/b": B, "old/c": C},
        {"few/a": A, "new/b": B, "new/c": C},
        "old/n",
        ("new/n", "old/n"),
    ),
    "split": ({"old/a": A, "old/b": B}, {"x/a": A, "y/b": B}, "old/n", ("old/n", "x/n")),
    "equal files": (
        {"old/a": A, "old/b": A},
        {"new/c": A, "new/d": A},
        "old/n",
        ("old/n", "new/n"),
    ),
    "new path taken": ({"old/a": A}, {"new/a": A, "new/n": B}, "old/n", ("old/n", "new/n")),
    "unrelated files of one name": ({"old/index": A}, {"new/index": B}, "old/n", None),
    "only an empty file reappears": ({"old/a": A, "old/e": b""}, {"new/e": b""}, "old/n", None),
    "only its subfolder moved": ({"old/x/a": A}, {"new/a": A}, "old/n", None),
    "a file stays": ({"old/a": A, "old/b": B}, {"new/a": A, "old/b": B}, "old/n", None),
    "only a new subfolder": ({"old/a": A}, {"new/a": A}, "old/x/n", None),
}


@pytest.fixture
def history(tmp_path):
    return SmallHistory(tmp_path)


def combine(history, operation):
    operation.checks_folders = True
    return history.combine(operation)


def resolve(history, sides, *resolutions):
    resolved = Resolved([Resolution(*one) for one in resolutions])
    return history.files(combine(history, merge(*sides, resolved=resolved))[0])


@pytest.mark.parametrize("case", CASES)
def test_file_added_to_a_folder_that_the_other_side_moved_conflicts_as_in_git(history, case):
    base, moved, path, places = CASES[case]
    sides = history.forked(base, moved, base | {path: NEW})
    for ours, theirs in sides, sides[::-1]:
        for operation in merge(ours, theirs), pick(ours, theirs), rebase(theirs, ours):
            made = combine(history, operation)
            if places:
                [one] = made.first
                assert (one.kind, one.path.decode(), one.other_path.decode()) == ("rename", *places)
            else:
                assert history.files(made[0]) == moved | {path: NEW}
                assert ("warnings" in made[1]) == (case == "only a new subfolder")
        assert (history.merge_of_git(ours, theirs) is None) == isinstance(made, Conflicts)


def test_file_added_to_a_moved_folder_can_be_resolved_by_moving_keeping_or_deleting_it(history):
    script, moved = (EXECUTABLE, NEW), {"new/a": A}
    forked = history.forked({"old/a": A}, moved, {"old/a": A, "old/n": script})
    for sides, adder in (forked, "theirs"), (forked[::-1], "ours"):
        move, keep = (b"new/n", adder), (b"old/n", adder)
        drop = b"new/n", "delete"
        assert resolve(history, sides, move) == moved | {"new/n": script}
        assert resolve(history, sides, move, (b"old/n", "delete")) == moved | {"new/n": script}
        assert resolve(history, sides, drop, keep) == moved | {"old/n": script}
        assert resolve(history, sides, drop) == moved
        edit = b"new/n", "content", B
        assert resolve(history, sides, edit) == moved | {"new/n": (EXECUTABLE, B)}
        with pytest.raises(InvalidArgument, match="missing for 'new/n'"):
            resolve(history, sides, keep)


def test_new_file_whose_name_is_taken_in_the_moved_folder_needs_explicit_content_to_go_there(
    history,
):
    base, moved = {"old/a": A, "new/n": B}, {"new/a": A, "new/n": B}
    sides = history.forked(base, moved, base | {"old/n": NEW})
    drop = b"old/n", "delete"
    assert resolve(history, sides, (b"old/n", "theirs")) == moved | {"old/n": NEW}
    assert resolve(history, sides, drop, (b"new/n", "content", C)) == moved | {"new/n": C}
    with pytest.raises(InvalidArgument, match="only content"):
        resolve(history, sides, drop, (b"new/n", "theirs"))


def test_two_new_files_moved_to_one_path_conflict_at_their_original_paths(history):
    base = {"x/a": A, "y/b": B}
    sides = history.forked(base, {"new/a": A, "new/b": B}, base | {"x/n": NEW, "y/n": C})
    found = [(one.path, one.other_path) for one in combine(history, merge(*sides)).first]
    assert found == [(b"x/n", b"new/n"), (b"y/n", b"new/n")]


@pytest.mark.parametrize("side", ["ours", "theirs"])
def test_a_file_that_was_renamed_into_the_folder_keeps_both_edits(history, side):
    ours, theirs = {"new/a": A, "f": text(n2="x")}, {"old/a": A, "old/f": text(n17="y")}
    sides = history.forked({"old/a": A, "f": text()}, ours, theirs)
    assert resolve(history, sides, (b"new/f", side)) == {"new/a": A, "new/f": text(n2="x", n17="y")}


def test_file_renamed_into_the_folder_with_conflicting_edits_conflicts_only_where_it_is(history):
    ours, theirs = {"new/a": A, "f": text(n2="x")}, {"old/a": A, "old/f": text(n2="y")}
    sides = history.forked({"old/a": A, "f": text()}, ours, theirs)
    [one] = combine(history, merge(*sides)).first
    assert (one.kind, one.path, one.other_path) == ("content", b"old/f", b"new/f")


def test_conflict_of_a_file_added_to_a_moved_folder_is_listed_with_the_other_conflicts(history):
    sides = history.forked({"old/a": A}, {"new/a": A, "f": B}, {"old/a": A, "old/n": NEW, "f": C})
    assert [one.path for one in combine(history, merge(*sides)).first] == [b"f", b"new/n"]


def test_edited_file_of_a_moved_folder_is_not_left_behind(history):
    sides = history.forked({"old/a": text()}, {"new/a": text()}, {"old/a": text(n2="x")})
    tip, answer = combine(history, merge(*sides))
    assert (history.files(tip), answer.get("warnings")) == ({"new/a": text(n2="x")}, None)


def test_new_file_beside_a_moved_folder_gets_no_warning(history):
    base = {"old/x/a": A, "old/b": B}
    sides = history.forked(base, {"new/x/a": A, "old/b": B}, base | {"old/x/n": NEW, "old/c": C})
    made = combine(history, merge(*sides))
    assert ([one.path for one in made.first], made.warnings) == ([b"new/x/n"], [])


def test_search_for_a_folders_new_path_spends_no_work_on_files_outside_it(history, monkeypatch):
    monkeypatch.setattr(moves, "COMPARED_BYTES_MAX", 10_000)
    base = {"large": text() * 500, "old/a": text()}
    moved = {"else/large": text() * 499, "new/a": text(n2="x")}
    sides = history.forked(base, moved, base | {"old/n": NEW})
    assert [one.path for one in combine(history, merge(*sides)).first] == [b"new/n"]


def rebase_warnings(history, target, *topic):
    """The warnings of a rebase whose branches start with the file `old/a`."""
    tip = root = history.commit({"old/a": A})
    for files in topic:
        tip = history.commit(files, tip)
    return combine(history, rebase(tip, history.commit(target, root)))[1]["warnings"]


def test_rebase_warns_once_of_each_new_file_in_a_moved_folder_and_of_no_other(history):
    first = {"old/a": A, "old/x/n": NEW, "else/b": B}
    told = rebase_warnings(history, {"new/a": A}, first, first | {"old/x/n": B, "old/x/c": C})
    assert [one.rpartition(": ")[2] for one in told] == ["'old/x/n'", "'old/x/c'"]


def test_rebase_does_not_warn_of_a_folder_that_both_sides_moved_and_the_topic_creates_anew(history):
    moved = {"new/a": A, "new/n": NEW}
    [told] = rebase_warnings(
        history, moved, {"old/a": A, "old/n": NEW}, moved, moved | {"old/c": C}
    )
    assert told.startswith("skipped the commits")


def test_resolution_warns_only_of_a_pointer_that_it_moves_out_of_lfs(history):
    rules = {".gitattributes": b"* filter=lfs\n.* -filter\nnew/* -filter\nf -filter\n"}
    a, n, f = pointer(A), pointer(NEW), pointer(C)
    ours, theirs = {"new/a": a, "f": pointer(B)}, {"old/a": a, "old/n": n, "f": f}
    sides = history.forked(rules | {"old/a": a}, rules | ours, rules | theirs)
    resolved = Resolved([Resolution(b"new/n", "theirs"), Resolution(b"f", "theirs")])
    [told] = combine(history, merge(*sides, resolved=resolved))[1]["warnings"]
    assert "the pointer's text for 'new/n':" in told


def test_content_for_an_empty_path_is_no_resolution(history):
    sides = history.forked({}, {"f": A}, {"f": B})
    with pytest.raises(InvalidArgument, match="no conflict"):
        resolve(history, sides, (b"f", "ours"), (b"", "content", C))
