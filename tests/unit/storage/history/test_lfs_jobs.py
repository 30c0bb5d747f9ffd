"""What new history means for Git LFS: its pointers, and the locked files that it changes."""

import pytest
from support.lfs_pointers import oid, pointer
from support.repositories.packing import PackStore
from support.repositories.whole_commits import Commits

from quorepo.storage.history.lfs.lfs_jobs import FindChanges, FindDiscarded, FindPointers, FindUses
from quorepo.storage.lfs_pointer import Pointer


@pytest.fixture
def commits(tmp_path) -> Commits:
    return Commits(PackStore(tmp_path))


def test_pointers_of_new_commits_are_found_also_if_a_later_commit_removes_them(commits):
    old = {"old.bin": pointer(b"old"), "text": b"x" * 200}
    first = commits.add(old)
    second = commits.add(old | {"a/b/new.bin": pointer(b"newer")}, first)
    third = commits.add(old, second)
    found = commits.run(FindPointers([], [third], [first]))
    assert [(p.oid, p.size, p.path) for p in found] == [(oid(b"newer"), 5, b"a/b/new.bin")]
    everything = commits.run(FindPointers([], [third], []))
    assert {p.path for p in everything} == {b"old.bin", b"a/b/new.bin"}


def test_each_tip_reports_the_lfs_paths_of_its_own_commits(commits):
    old = {"old.bin": pointer(b"0")}
    base = commits.add(old)
    many = {f"{number:02}.bin": pointer(b"%d" % number) for number in range(1, 13)}
    tips = [
        commits.add(old | {"text": b"later"}, commits.add(old | many, base)),
        commits.add(old | {"a/twin.bin": pointer(b"1")}, base),
        commits.add({"moved.bin": pointer(b"0")}, base),
    ]
    wanted = [Pointer(oid(b"%d" % number), len(str(number))) for number in range(13)]
    found = commits.run(FindUses([], tips, [base], wanted, ["https://here", "http://n2:7420"]))
    assert [(one.count, one.first) for one in found] == [
        (12, [name.encode() for name in many][:10]),
        (1, [b"a/twin.bin"]),
        (1, [b"moved.bin"]),
    ]


@pytest.mark.parametrize(
    ("config", "is_elsewhere"),
    [
        (b"[lfs]\nurl = https://other/lfs\n", True),
        (b'[remote "origin"]\nlfsUrl = https://here.too/lfs\n', True),
        (b"[lfs]\nurl = https://other/lfs\npushurl = https://here/app.git/info/lfs\n", False),
        (b"[lfs]\nurl = http://n2:7420/app.git/info/lfs\n", False),
        (b"[lfs]\nurl = https://ada@HERE:443/app.git/info/lfs\n", False),
        (b"[lfs]\nurl = http://n2:74201/app.git/info/lfs\n", True),
        (b'[remote "upstream"]\nlfsUrl = https://other/lfs\n', False),
        (b"[lfs]\npushurl = ssh://git@SSH.here:7422/app.git\n", False),
        (b"[lfs]\nurl = git@ssh.here:team/app.git\n", False),
        (b"[lfs]\nurl = git+ssh://[::1]/app.git\n", False),
        (b"[lfs]\nurl = git@ssh.here.too:app.git\n", True),
        (b"[lfs]\nurl = https://ssh.here/app.git/info/lfs\n", True),
        (b"[lfs]\nfetchexclude = *\n", False),
        (b"[lfs\nurl = https://other/lfs\n", False),
    ],
)
def test_lfs_pointers_are_marked_as_external_if_lfsconfig_names_another_server(
    commits, config, is_elsewhere
):
    tip = commits.add({".lfsconfig": config, "a.bin": pointer(b"a")})
    own = ["https://here", "http://n2:7420", "ssh://ssh.here:7422", "ssh://[::1]:7422"]
    [found] = commits.run(FindUses([], [tip], [], [Pointer(oid(b"a"), 1)], own))
    assert (found.count, found.is_elsewhere) == (1, is_elsewhere)


def test_a_file_counts_as_changed_where_a_new_commit_differs_from_all_its_parents(commits):
    old = {"art/a": b"1", "art/b": b"1"}
    base = commits.add(old)
    owners = commits.add(old | {"art/a": b"2"}, base)
    other = commits.add(old | {"art/b": b"2"}, base)
    changed = commits.add(old | {"art/a": b"3"}, base)
    cases = {
        changed: [b"art/a"],
        commits.add(old, changed): [b"art/a"],  # and changed back
        commits.add({"art/b": b"1"}, base): [b"art/a"],
        commits.add({"moved/a": b"1", "moved/b": b"1"}, base): [b"art/a"],
        commits.add({"art": b"a file now"}, base): [b"art/a"],
        commits.add({"art/a/x": b"a folder now"}, base): [b"art/a"],
        commits.add(old | {"new": b""}, base): [b"new"],
        commits.add(old): [b"art/a"],  # a history of its own
        commits.add({"art/a": b"4", "art/b": b"2"}, other, owners): [b"art/a"],
        commits.add({"art/a": b"2", "art/b": b"2"}, other, owners): [],
        commits.add({"art/a": b"2", "art/b": b"2"}, owners, other): [],
        commits.add(old | {"new/x": b"", "copy": b"1"}, base): [],
        owners: [],
        base: [],
    }
    found = commits.run(FindChanges([], [*cases], [owners], [b"art/a", b"new"]))
    assert [one.first for one in found] == [*cases.values()]


def test_merge_is_reported_as_changing_a_file_unless_it_matches_the_clean_merge_result(commits):
    old, owners = {"art/a": b"1"}, {"art/a": b"2"}
    base, unrelated = commits.add(old), commits.add({"text": b""})
    main = commits.add(owners, base)
    later = commits.add(owners | {"text": b"later"}, main)
    rival, free = commits.add({"art/a": b"3"}, base), commits.add(old | {"text": b""}, base)
    refused = [
        commits.add({"art/a": b"3"}, rival, main),  # "keep mine"
        commits.add({"art/a": b"3"}, main, rival),
        commits.add(owners, rival, main),  # nothing tells which side is the owner's
        commits.add(old, free, main),  # -s ours
        commits.add(old, main, base),
        commits.add(old, main, later, free),  # two losers must not excuse each other
        commits.add({"text": b""}, unrelated, main),
    ]
    clean = [
        commits.add(owners, free, main),
        commits.add(owners, main, free, later),
        commits.add(owners, unrelated, main),
    ]
    job = FindChanges([], refused + clean, [later, rival, free, unrelated], [b"art/a"])
    assert [one.count for one in commits.run(job)] == [1] * len(refused) + [0] * len(clean)


def test_forced_update_reports_files_whose_changes_it_discards(commits):
    base = commits.add({"a": b"1"})
    main, gone = commits.add({"a": b"2"}, base), commits.add({}, base)
    free = commits.add({"a": b"1", "text": b""}, base)
    discards = [(main, base), (main, free), (main, gone), (gone, base), (main, commits.add({}))]
    keeps = [(base, main), (free, main), (free, base), (main, main)]
    found = commits.run(FindDiscarded([], discards + keeps, [b"a"]))
    assert [one.first for one in found] == [[b"a"]] * len(discards) + [[]] * len(keeps)


def test_criss_cross_merge_that_undoes_the_latest_edit_of_a_file_is_reported_as_a_change(commits):
    base = commits.add({"a": b"1"})
    owners = commits.add({"a": b"2"}, base)
    side = commits.add({"a": b"1", "b": b""}, base)
    one = commits.add({"a": b"2", "b": b""}, owners, side)
    newer = commits.add({"a": b"1", "b": b""}, one)  # the owner reverts it
    other = commits.add({"a": b"2", "b": b""}, side, owners)
    tips = [commits.add({"a": version, "b": b""}, newer, other) for version in (b"1", b"2")]
    found = commits.run(FindChanges([], tips, [newer, other], [b"a"]))
    assert [one.first for one in found] == [[], [b"a"]]


def test_mode_change_from_100664_to_100644_does_not_count_as_changing_a_locked_file(commits):
    first = commits.add({"art/a": ("100664", b"a")})
    usual = commits.add({"art/a": b"a"}, first)
    program = commits.add({"art/a": ("100775", b"a")}, first)
    changed = commits.run(FindChanges([], [usual, program], [first], [b"art/a"]))
    discarded = commits.run(FindDiscarded([], [(usual, first), (program, first)], [b"art/a"]))
    assert [one.count for one in changed] == [one.count for one in discarded] == [0, 1]
