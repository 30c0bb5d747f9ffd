"""What a merge makes of modes, links, submodules, attributes, renames and crossed histories."""

import pytest
from support.lfs_pointers import pointer
from support.repositories.packing import object_id, tree
from support.repositories.small_histories import (
    EXECUTABLE,
    FOLDER,
    LINK,
    SUBMODULE,
    SmallHistory,
    merge,
    rebase,
    text,
)

from quorepo.storage.errors import InvalidArgument, Rejected
from quorepo.storage.operations import threeway
from quorepo.storage.operations.conflicts import NoText, Resolution, Resolved, Texts
from quorepo.storage.operations.merging import Conflicts
from quorepo.storage.packs.packfile import BLOB, TREE

TEXT, EARLY, LATE, BOTH = text(), text(n2="a"), text(n17="b"), text(n2="a", n17="b")
RIVAL = text(n2="rival")
ALL_TEXTS = Texts(frozenset(), (b"ours", b"theirs"))
MODULES = [(SUBMODULE, bytes([number]) * 20) for number in (1, 2, 3)]
LINKS = [(LINK, name) for name in (b"old", b"ours", b"theirs")]


@pytest.fixture
def history(tmp_path):
    return SmallHistory(tmp_path)


def outcome(history, ours, theirs):
    """The merged files, or each conflict's kind. git must have the same tree, or a conflict too."""
    made = history.combine(merge(ours, theirs))
    if isinstance(made, Conflicts):
        assert history.merge_of_git(ours, theirs) is None
        return {conflict.path.decode(): conflict.kind for conflict in made.first}
    assert history.merge_of_git(ours, theirs) == history.objects.tree_of(made[0])
    return history.files(made[0])


def versions(*files, attributes=b""):
    """A tree with the file `f` for each version; None stands for no file."""
    others = {".gitattributes": attributes} if attributes else {}
    return [others | ({} if file is None else {"f": file}) for file in files]


def resolve(history, sides, *resolution, **options):
    resolved = Resolved([Resolution(*resolution)], **options)
    return history.files(history.combine(merge(*sides, resolved=resolved))[0])


ONE_FILE = {  # the base, one side, the other side, and the result or the kind of conflict
    "two edits": (TEXT, EARLY, LATE, BOTH),
    "two edits of one line": (TEXT, EARLY, RIVAL, "content"),
    "an edit and a deletion": (TEXT, EARLY, None, "modify_delete"),
    "an edit and a mode": (TEXT, EARLY, (EXECUTABLE, TEXT), (EXECUTABLE, EARLY)),
    "a binary edit and a mode": (b"\0", b"\0a", (EXECUTABLE, b"\0"), (EXECUTABLE, b"\0a")),
    "binary edits": (b"\0" + TEXT, b"\0" + EARLY, b"\0" + LATE, "content"),
    "added with two modes": (None, TEXT, (EXECUTABLE, TEXT), "add_add"),
    "a link with one new target": (LINKS[0], LINKS[1], LINKS[1], LINKS[1]),
    "a link with two new targets": ((LINK, TEXT), (LINK, EARLY), (LINK, LATE), "special"),
    "an edit and a link": (TEXT, EARLY, (LINK, TEXT), "special"),
    "a link's target is no base for lines": ((LINK, TEXT), EARLY, LATE, "content"),
    "a submodule with two new commits": (*MODULES, "special"),
    "two files in place of a submodule": (MODULES[0], EARLY, LATE, "content"),
}


@pytest.mark.parametrize("case", ONE_FILE)
def test_changes_of_one_file_merge_as_in_git(history, case):
    *files, wanted = ONE_FILE[case]
    one, other = history.forked(*versions(*files))
    assert outcome(history, one, other) == outcome(history, other, one) == {"f": wanted}


RENAMES = {  # one side, the other side, and the files or conflicts; the base has TEXT in `old`
    "an edit": ({"new": TEXT}, {"old": EARLY}, {"new": EARLY}),
    "the same rename": ({"new": EARLY}, {"new": LATE}, {"new": BOTH}),
    "a deletion": ({"new": TEXT}, {}, {"new": "rename"}),
    "another rename": ({"a": TEXT}, {"b": TEXT}, dict.fromkeys(("a", "b", "old"), "rename")),
    "a link in its place": ({"new": TEXT}, {"old": LINKS[0]}, {"old": "modify_delete"}),
}


@pytest.mark.parametrize("case", RENAMES)
def test_a_rename_merges_as_in_git(history, case):
    *sides, wanted = RENAMES[case]
    one, other = history.forked({"old": TEXT}, *sides)
    assert outcome(history, one, other) == outcome(history, other, one) == wanted


def test_file_deleted_by_both_sides_merges_cleanly_when_each_side_also_adds_a_file(history):
    sides = history.forked({"old": TEXT}, {"a": b"a\n"}, {"b": b"b\n"})
    assert outcome(history, *sides) == {"a": b"a\n", "b": b"b\n"}


def test_a_file_that_may_have_moved_to_either_of_two_copies_conflicts_at_its_old_path(history):
    sides = history.forked({"old": TEXT}, {"a": TEXT, "b": TEXT}, {})
    assert outcome(history, *sides) == {"old": "rename"}


def test_rename_conflicts_if_the_other_side_may_have_moved_an_identical_file(history):
    """git guesses here."""
    base = {"a/f": TEXT, "b/f": TEXT}
    sides = history.forked(base, {"a/f": TEXT, "new/f": TEXT}, {"new/f": TEXT})
    [conflict] = history.combine(merge(*sides)).first
    assert (conflict.path, conflict.kind) == (b"b/f", "rename")


def test_unambiguous_rename_gives_no_warning_and_accepts_no_resolution(history):
    sides = history.forked({"old": TEXT}, {"new": TEXT}, {"old": EARLY})
    assert "warnings" not in history.combine(merge(*sides))[1]
    with pytest.raises(InvalidArgument, match="no conflict for 'new'"):
        resolve(history, sides, b"new", "content", LATE)


def test_a_rebase_remembers_a_rename_after_the_two_files_have_ceased_to_be_alike(history):
    added = b"".join(b"added %d\n" % number for number in range(8))
    short = TEXT[TEXT.index(b"line 16") :]
    onto, first = history.forked({"old": TEXT}, {"new": TEXT + added}, {"old": short})
    edited = short.replace(b"line 17", b"edited")
    tip, _ = history.combine(rebase(history.commit({"old": edited}, first), onto))
    assert history.files(tip) == {"new": edited + added}


def test_rebase_treats_a_folder_as_moved_once_its_last_file_is_removed(history):
    stays = {"src/stays": b"s\n"}
    onto, first = history.forked({"src/f": TEXT} | stays, {"lib/f": TEXT} | stays, {"src/f": TEXT})
    second = history.commit({"src/f": EARLY, "src/new": b"n\n"}, first)
    tip, answer = history.combine(rebase(second, onto))
    assert history.files(tip) == {"lib/f": EARLY, "src/new": b"n\n"}
    assert "stays there: 'src/new'" in answer["warnings"][0]


def test_ambiguous_renames_to_the_same_candidate_paths_share_one_merge_warning(history):
    def files(top, content):
        return {f"{top}/{part}/f": content for part in "ab"}

    sides = history.forked(files("old", TEXT), files("new", TEXT), files("old", EARLY))
    [warning] = history.combine(merge(*sides)).warnings
    assert warning.startswith("'old/a/f', 'old/b/f' may have moved to 'new/a/f', 'new/b/f';")


def test_file_renamed_differently_by_both_sides_gets_no_ambiguous_rename_warning(history):
    sides = history.forked({"old": TEXT}, {"a": TEXT}, {"b": TEXT})
    assert history.combine(merge(*sides)).warnings == []


@pytest.mark.parametrize("attribute", [b"-merge", b"merge=binary", b"binary"])
def test_lines_of_a_file_that_is_marked_as_binary_are_not_merged(history, attribute):
    sides = history.forked(*versions(TEXT, EARLY, LATE, attributes=b"f " + attribute))
    [conflict] = history.check(merge(*sides), ALL_TEXTS).first
    assert conflict.no_text == NoText.BINARY


def test_merge_union_attribute_keeps_the_conflicting_lines_of_both_sides(history):
    sides = history.forked(*versions(TEXT, EARLY, RIVAL, attributes=b"f merge=union"))
    assert history.files(history.combine(merge(*sides))[0])["f"] == text(n2="a\nrival")


@pytest.mark.parametrize(("value", "size"), [(b"=9", 9), (b"=wide", 7), (b"", 7)])
def test_conflict_marker_size_attribute_takes_effect_only_with_a_numeric_value(
    history, value, size
):
    attributes = b"f conflict-marker-size" + value
    sides = history.forked(*versions(TEXT, EARLY, RIVAL, attributes=attributes))
    [conflict] = history.check(merge(*sides), ALL_TEXTS).first
    assert b"=" * size in conflict.text.splitlines()


def test_conflict_text_that_exceeds_the_limit_with_its_markers_is_omitted(history, monkeypatch):
    monkeypatch.setattr(threeway, "TEXT_BYTES_MAX", len(TEXT))
    sides = history.forked(*versions(TEXT, EARLY, RIVAL))
    [conflict] = history.check(merge(*sides), ALL_TEXTS).first
    assert (conflict.text, conflict.no_text) == (b"", NoText.TOO_LARGE)


def test_large_files_are_not_split_into_lines_in_python(history, monkeypatch):
    """That takes many times their size in memory."""
    monkeypatch.setattr(threeway, "TEXT_BYTES_MAX", 10)
    monkeypatch.delattr(threeway, "merge_lines")
    assert outcome(history, *history.forked(*versions(TEXT, EARLY, LATE))) == {"f": BOTH}


def test_a_conflict_names_the_blob_of_each_side_that_has_the_file(history):
    sides = history.forked(*versions(TEXT, None, EARLY))
    [conflict] = history.combine(merge(*sides)).first
    assert [oid and history.objects.get(oid)[1] for oid in conflict.sides] == [TEXT, None, EARLY]


CROSSED = {  # the root, the two merge bases, ours, theirs, and the files or conflicts
    "one side returns to the root's text": (
        *versions(TEXT, EARLY, RIVAL, TEXT, RIVAL),
        {"f": "content"},
    ),
    "each side keeps its own binary file": (
        *versions(b"\0", b"\0a", b"\0b", b"\0a", b"\0b"),
        {"f": "content"},
    ),
    "one side adds a file where both bases had moved one away": (
        {"old": TEXT},
        {"a": TEXT},
        {"b": TEXT},
        {"a": TEXT, "old": b"new\n"},
        {"a": TEXT},
        {"a": TEXT, "old": b"new\n"},
    ),
    "one side keeps and edits a file that one base moved and the other deleted": (
        {"old": TEXT},
        {"new": TEXT},
        {},
        {"new": EARLY},
        {},
        {"new": "modify_delete"},
    ),
}


@pytest.mark.parametrize("case", CROSSED)
def test_conflicting_merge_bases_give_the_same_result_as_git(history, case):
    root, one, other, ours, theirs, wanted = CROSSED[case]
    assert outcome(history, *history.crossed(root, (one, other), ours, theirs)) == wanted


@pytest.mark.parametrize(
    ("files", "wanted"),
    [
        ((TEXT, EARLY, (EXECUTABLE, RIVAL)), (EXECUTABLE, b"new")),
        (((EXECUTABLE, TEXT), (EXECUTABLE, EARLY), RIVAL), b"new"),
        ((None, (EXECUTABLE, EARLY), RIVAL), (EXECUTABLE, b"new")),
        ((TEXT, None, (EXECUTABLE, RIVAL)), (EXECUTABLE, b"new")),
        ((TEXT, LINKS[1], RIVAL), b"new"),
        ((TEXT, MODULES[1], LINKS[1]), (LINK, b"new")),
        (LINKS, (LINK, b"new")),
    ],
)
def test_resolved_content_gets_the_merged_mode_and_is_a_symlink_only_if_no_side_is_a_file(
    history, files, wanted
):
    sides = history.forked(*versions(*files))
    assert resolve(history, sides, b"f", "content", b"new") == {"f": wanted}


def test_resolution_puts_raw_bytes_at_an_lfs_path_only_by_taking_a_side_if_none_has_a_pointer(
    history,
):
    def resolve(ours, *choice):
        sides = history.forked({"a": b"base"}, tracked | ours, {"a": b"raw"})
        resolved = Resolved([Resolution(b"a", *choice)])
        return history.files(history.combine(merge(*sides, resolved=resolved))[0])

    tracked = {".gitattributes": b"a filter=lfs\n"}
    assert resolve({}, "theirs") == tracked | {"a": b"raw"}
    with pytest.raises(Rejected, match="take a side that has a pointer"):
        resolve({}, "content", b"written")
    with pytest.raises(Rejected, match="take a side that has a pointer"):
        resolve({"a": pointer(b"large")}, "theirs")


def test_submodule_conflict_is_resolved_by_side_but_not_by_content(history):
    sides = history.forked(*versions(*MODULES))
    assert resolve(history, sides, b"f", "theirs") == {"f": MODULES[2]}
    with pytest.raises(InvalidArgument, match="is a submodule"):
        resolve(history, sides, b"f", "content", b"new")


def test_content_resolution_can_restore_a_path_that_both_sides_renamed(history):
    sides = history.forked({"old": TEXT}, {"a": TEXT}, {"b": TEXT})
    resolutions = [Resolution(path, "delete") for path in (b"a", b"b")]
    resolved = Resolved([*resolutions, Resolution(b"old", "content", EARLY)])
    assert history.files(history.combine(merge(*sides, resolved=resolved))[0]) == {"old": EARLY}


def test_deleting_the_file_in_a_file_folder_conflict_leaves_only_the_folder(history):
    sides = history.forked({}, {"f": TEXT}, {"f/inner": EARLY})
    assert resolve(history, sides, b"f", "delete") == {"f/inner": EARLY}


def test_marker_like_lines_in_a_large_resolution_need_allow_markers(history, monkeypatch):
    heading = b"Heading\n=======\n"
    sides = history.forked(*versions(*(heading + one for one in (TEXT, EARLY, RIVAL))))
    assert resolve(history, sides, b"f", "content", heading) == {"f": heading}

    monkeypatch.setattr(threeway, "TEXT_BYTES_MAX", len(TEXT))
    with pytest.raises(InvalidArgument) as refusal:
        resolve(history, sides, b"f", "content", heading)
    assert refusal.value.metadata["needs_field"] == "allow_markers"
    assert resolve(history, sides, b"f", "content", heading, allow_markers=True) == {"f": heading}


def test_a_folder_that_only_our_side_changed_is_not_written_again(history):
    """That would drop the leading zero of an old tool's mode, and so give another id than git."""
    inner = tree(("100644", b"f", object_id(BLOB, TEXT)))
    padded = tree(("040000", b"inner", object_id(TREE, inner)))
    base = {"plain/f": TEXT}
    sides = history.forked(base, base | {"ours": (FOLDER, padded)}, base | {"theirs": b"t\n"})
    assert outcome(history, *sides).keys() == {"plain/f", "ours/inner/f", "theirs"}
