"""Which histories change a protected file."""

import random

import pytest
from support.repositories.packing import PackStore, commit, tag, tree
from support.repositories.whole_commits import Commits

from quorepo.storage.errors import Rejected
from quorepo.storage.operations import protected_files
from quorepo.storage.operations.line_merges import merge_lines
from quorepo.storage.operations.protected_files import FindProtectedChanges, RefMove
from quorepo.storage.packs.packfile import COMMIT, TAG, TREE
from quorepo.storage.verify.fsck_policy import FsckPolicy

CI = "ci/jobs/run"
TEXT = b"".join(b"line %d\n" % number for number in range(9))
FIRST = {CI: TEXT, "code": b"1"}
TOP, END = b"top\n" + TEXT, TEXT + b"end\n"
WITH_MARKERS = merge_lines([TEXT, TOP, b"other\n" + TEXT], (b"", b""), 7, is_union=False)[0]
LINK, SUBMODULE = ("120000", b"elsewhere"), ("160000", b"")


@pytest.fixture
def commits(tmp_path):
    return Commits(PackStore(tmp_path))


def found(commits, accepted, *moves, is_default=False):
    """The path and the commit of each move's fault. A move is (old, new), or only the new tip."""
    moves = [RefMove(*(m if isinstance(m, tuple) else (b"", m)), is_default) for m in moves]
    faults = commits.run(FindProtectedChanges([], moves, accepted, ["/ci/jobs/"]))
    return [fault and (fault.path.decode(), fault.commit) for fault in faults]


@pytest.mark.parametrize(
    ("files", "path"),
    [
        (FIRST | {CI: TOP}, CI),
        (FIRST | {CI: ("100755", TEXT)}, CI),
        (FIRST | {CI: ("120000", TEXT)}, CI),
        (FIRST | {"ci/jobs/a/new": b""}, "ci/jobs/a/new"),
        (FIRST | {"CI/Jobs/run": TEXT}, "CI/Jobs/run"),
        (FIRST | {"CI": LINK}, "CI"),
        ({"code": b"1"}, CI),
        ({"code": b"1", "moved": TEXT}, CI),
        ({"code": b"1", "ci": b"a file"}, CI),
        ({"code": b"1", "ci": LINK}, "ci"),
        ({"code": b"1", "ci/jobs": SUBMODULE}, "ci/jobs"),
        ({"code": b"1", f"{CI}/below": TEXT}, CI),
    ],
)
def test_each_kind_of_change_is_found_also_if_a_later_commit_undoes_it(commits, files, path):
    base = commits.add(FIRST)
    change = commits.add(files, base)
    tips = change, commits.add(FIRST, change), commits.add(FIRST | {"ci/other": LINK}, base)
    assert found(commits, [base], *tips) == [(path, change), (path, change), None]


def test_mode_100664_versus_100644_does_not_count_as_a_change_of_a_protected_file(commits):
    base = commits.add(FIRST | {CI: ("100664", TEXT)})
    usual = commits.add(FIRST | {"code": b"2"}, base)
    edited, other = commits.add(FIRST | {CI: TOP}, base), commits.add(FIRST | {CI: END}, base)
    merge = commits.add(FIRST | {CI: ("100664", TOP + b"end\n")}, edited, other)
    moves = usual, (base, usual), merge
    assert found(commits, [edited, other], *moves, is_default=True) == [None] * 3


def test_symlink_at_a_parent_of_protected_paths_cannot_become_a_file(commits):
    base = commits.add({"ci": LINK})
    change = commits.add({"ci": b"a file"}, base)
    assert found(commits, [base], change) == [("ci", change)]


def test_new_root_history_with_protected_files_is_refused(commits):
    with_files, without = commits.add(FIRST), commits.add({"code": b""})
    assert found(commits, [], with_files, without) == [(CI, with_files), None]


def test_protected_file_changes_are_found_in_pushed_tags_and_in_refs_to_trees(commits):
    base = commits.add(FIRST)
    change = commits.add(FIRST | {CI: TOP}, base)
    tags = [commits.keep(TAG, tag(oid)) for oid in (base, change)]
    trees = commits.tree(FIRST), commits.tree({"code": b""}), (base, commits.tree({"code": b""}))
    assert found(commits, [base], *tags, *trees) == [None, (CI, change), (CI, b""), None, (CI, b"")]


def test_merge_is_refused_unless_it_keeps_the_newer_version_of_a_protected_file(commits):
    base = commits.add(FIRST)
    main = commits.add(FIRST | {CI: TOP}, base)
    topic = commits.add(FIRST | {"code": b"2"}, base)
    third = commits.add(FIRST | {"code": b"3"}, base)
    orphan = commits.add({"code": b""})
    for parents in (topic, main), (main, topic), (main, base), (topic, third, main), (orphan, main):
        good, *bad = (
            commits.add(f, *parents) for f in ({CI: TOP}, {CI: TEXT}, {CI: END}, {"a": b""})
        )
        assert found(commits, [main], good, *bad) == [None, *((CI, oid) for oid in bad)]


@pytest.mark.parametrize(
    ("ours", "theirs", "merged"),
    [
        (TOP, END, b"top\n" + END),
        (("100755", TEXT), END, ("100755", END)),
        (END, ("100755", TEXT), ("100755", END)),
        (("100755", TEXT), b"\0", ("100755", b"\0")),
        (TOP, ("100755", END), ("100755", b"top\n" + END)),
        (TOP, b"other\n" + TEXT, None),
        (TOP, END + b"\0", None),
        (TOP, ("120000", END), None),
    ],
)
def test_merge_of_two_approved_edits_of_a_protected_file_must_equal_their_clean_merge(
    commits, ours, theirs, merged
):
    attributes = {".gitattributes": b"* merge=union\n"}
    base = commits.add(FIRST | attributes)
    sides = [commits.add({CI: version} | attributes, base) for version in (ours, theirs)]
    wrong = ours, theirs, TEXT, b"top\nother\n" + TEXT, b"top\n" + END + b"\0"
    wrong += ("120000", b"top\n" + END), WITH_MARKERS
    bad = [commits.add({CI: version} | attributes, *sides) for version in wrong]
    assert found(commits, sides, *bad) == [(CI, oid) for oid in bad]
    if merged:
        assert found(commits, sides, commits.add({CI: merged} | attributes, *sides)) == [None]


def test_octopus_merge_of_approved_edits_of_a_protected_file_must_equal_their_clean_merge(commits):
    base = commits.add(FIRST)
    middle = TEXT.replace(b"line 4", b"middle")
    sides = [commits.add({CI: text}, base) for text in (TOP, END, middle)]
    good, bad = (commits.add({CI: b"top\n" + text + b"end\n"}, *sides) for text in (middle, TOP))
    assert found(commits, sides, good, bad) == [None, (CI, bad)]


def test_merge_of_a_protected_file_too_large_to_verify_is_refused(commits, monkeypatch):
    monkeypatch.setattr(protected_files, "_MERGED_BYTES_MAX", len(TEXT))
    base = commits.add(FIRST)
    sides = [commits.add({CI: text}, base) for text in (TOP, END)]
    merges = [commits.add({CI: text}, *sides) for text in (b"top\n" + END, b"")]
    assert found(commits, sides, *merges) == [(CI, oid) for oid in merges]


def test_commit_to_or_from_the_empty_tree_is_reported_as_changing_a_protected_file(commits):
    base = commits.add(FIRST)
    emptied = commits.add({}, base)
    filled = commits.add(FIRST, emptied)

    assert found(commits, [base], emptied) == [(CI, emptied)]
    assert found(commits, [emptied], filled) == [(CI, filled)]


def test_gaining_protected_files_by_moving_a_ref_to_or_from_a_tree_object_is_refused(commits):
    base = commits.add({"code": b""})
    main = commits.add(FIRST, base)
    moves = (base, commits.tree(FIRST)), (commits.tree({"code": b""}), main)

    job = FindProtectedChanges([], [RefMove(*move, False) for move in moves], [main], ["/ci/"])
    assert [fault.is_outside_history for fault in commits.run(job)] == [True, False]


@pytest.mark.parametrize("seed", range(5))
def test_random_merges_are_refused_unless_they_keep_the_newest_version_of_a_protected_file(
    commits, seed
):
    """An editor switches between two versions on main, so their content says nothing of age."""
    chance, versions = random.Random(seed), (TEXT, TOP)
    main = commits.add(FIRST)
    ages, good, bad = {main: 0}, [], []
    for number in range(60):
        own = {"code": b"%d" % number}
        if number % 10 == 0:
            age = ages[main] + 1
            main = commits.add(own | {CI: versions[age % 2]}, main)
            ages[main] = age
            continue
        recent = list(ages)[-12:]
        parents = chance.sample(recent, min(len(recent), chance.choice((1, 2, 2, 3))))
        age = max(map(ages.get, parents))
        good.append(commits.add(own | {CI: versions[age % 2]}, *parents))
        bad.append(commits.add(own | {CI: versions[1 - age % 2]}, *parents))
        ages[good[-1]] = age
    assert found(commits, [main], *good, *bad) == [None] * len(good) + [(CI, oid) for oid in bad]


def test_non_default_branch_may_gain_an_approved_protected_file_edit_but_not_lose_one(commits):
    base = commits.add(FIRST)
    main = commits.add(FIRST | {CI: TOP}, base)
    topic = commits.add(FIRST | {"code": b"2"}, base)
    rebased = commits.add({CI: TOP, "code": b"2"}, main)
    orphan = commits.add({"code": b""})
    gains = (base, main), (topic, rebased), (orphan, main)
    losses = (main, base), (main, topic), (rebased, topic), (main, orphan)
    moved = CI, b""
    assert found(commits, [main], base, *gains, *losses) == [None] * 4 + [moved] * 4
    assert found(commits, [main], *gains, (main, rebased), is_default=True) == [moved] * 3 + [None]


def test_force_push_dropping_a_protected_edit_is_refused_unless_the_files_then_match_main(commits):
    base = commits.add(FIRST)
    main = commits.add(FIRST | {CI: TOP}, base)
    editors = commits.add(FIRST | {CI: END, "ci/jobs/extra": b""}, base)
    rebased = commits.add({CI: TOP, "code": b"2"}, main)
    tips = rebased, base, commits.add({"code": b""}), commits.tree({CI: TOP})

    moves = [RefMove(editors, tip, False, may_follow=main) for tip in tips]
    faults = commits.run(FindProtectedChanges([], moves, [main, editors], ["/ci/jobs/"]))
    assert [bool(fault) for fault in faults] == [False, True, True, True]


def test_duplicate_tree_entry_cannot_hide_a_protected_change_in_a_merge(commits):
    base = commits.add(FIRST)
    sides = [commits.add({CI: TEXT, "code": code}, base) for code in (b"2", b"3")]
    folders = [commits.tree({"jobs/run": text}) for text in (TOP, TEXT)]
    root = commits.keep(TREE, tree(*(("40000", b"ci", folder) for folder in folders)))
    merge = commits.keep(COMMIT, commit(root, sides))
    job = FindProtectedChanges([], [RefMove(b"", merge, False)], sides, ["/ci/"])
    [fault] = commits.run(job, FsckPolicy({"duplicateEntries": "ignore"}))
    assert (fault.path.decode(), fault.commit) == (CI, merge)


def test_a_change_to_either_of_two_entries_of_the_same_name_is_found(commits):
    def with_folders(folders, *parents):
        root = commits.keep(TREE, tree(*(("40000", b"ci", commits.tree(one)) for one in folders)))
        return commits.keep(COMMIT, commit(root, parents))

    top, text = {"jobs/run": TOP}, {"jobs/run": TEXT}
    base = with_folders([top, text])
    changes = [with_folders([one, one | {"other": b""}], base) for one in (top, text)]

    moves = [RefMove(b"", oid, False) for oid in changes]
    job = FindProtectedChanges([], moves, [base], ["/ci/jobs/"])
    assert all(commits.run(job, FsckPolicy({"duplicateEntries": "ignore"})))


def test_a_commit_with_too_many_paths_is_refused_only_where_a_pattern_can_match(
    commits, monkeypatch
):
    monkeypatch.setattr(protected_files, "_ENTRIES_MAX", 1000)
    folder = commits.tree({"file": b""})
    for _ in range(40):
        folder = commits.keep(TREE, tree(("40000", b"a", folder), ("40000", b"b", folder)))
    moves = [RefMove(b"", commits.keep(COMMIT, commit(folder)), False)]

    for patterns in ["/ci/"], ["/a/a/ci", "!example"], ["/*", "!/a/", "!/b/"]:
        assert commits.run(FindProtectedChanges([], moves, [], patterns)) == [None]
    for patterns in ["ci/"], ["/a/**/ci"]:
        with pytest.raises(Rejected, match="cannot be checked"):
            commits.run(FindProtectedChanges([], moves, [], patterns))
