"""Merges of moved files: an edit lands in the file that was edited, or there is a conflict.

Compared with git's own merges. Among equal files git itself may take the wrong one; what it does
not find for certain is a conflict here.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from support.git import git
from support.jobs import merge_operation
from support.repositories.moved_files import commit_of, dated_commit, moved_files
from support.repositories.packing import PackStore, git_bytes

from quorepo.storage.errors import InvalidArgument, Rejected
from quorepo.storage.history.diff import changed_paths
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.operations import merging, moves, replays
from quorepo.storage.operations.conflicts import Resolution, Resolved
from quorepo.storage.operations.new_objects import NewObjects

PERSON = b"A <a@example.com> 1700000000 +0000"
CONFLICT = "conflict"
TEXT = b"".join(b"line %d\n" % number for number in range(50))
MAKE = b"".join(b"target %03d\n" % number for number in range(100))
EDITED = TEXT.replace(b"line 3\n", b"edited\n")


class Merging:
    """Commits in a repository of git's and in a store of ours."""

    def __init__(self, folder: Path, commits: bytes, object_format: str = "sha1") -> None:
        self._folder = folder
        self.git_dir = folder / "git"
        form = f"--object-format={object_format}"
        git("init", "--bare", "--quiet", form, str(self.git_dir))
        git_bytes("fast-import", "--quiet", cwd=self.git_dir, stdin=commits)
        self._store = PackStore(folder / "data", ObjectFormat.from_name(object_format))
        self._store.add(git_bytes("pack-objects", "--all", "--stdout", "-q", cwd=self.git_dir))

    def oid(self, name: str) -> str:
        return git("rev-parse", name, cwd=self.git_dir).stdout.strip()

    def run(self, kind: str, **spec: Any) -> tuple[str, NewObjects]:
        """The new tip, or CONFLICT."""
        store = self._store
        objects = NewObjects(store.packs)
        operation = merge_operation(kind, PERSON, b"", **spec)
        place = self._folder / "tmp" / "merge"
        made = merging.combine(objects, operation, place)
        is_clean = isinstance(made, tuple)
        self.warnings = "\n".join(made[1].get("warnings", ()) if is_clean else made.warnings)
        return CONFLICT if isinstance(made, merging.Conflicts) else made[0].hex(), objects

    def merge(self, ours: str = "ours", theirs: str = "theirs") -> str:
        """The tree."""
        spec = {"ours": self.oid(ours), "theirs": self.oid(theirs), "mode": "commit"}
        tip, objects = self.run("merge", **spec)
        return tip if tip == CONFLICT else objects.tree_of(bytes.fromhex(tip)).hex()

    def rebase(self, target: str = "target", topic: str = "topic") -> str:
        """The tree."""
        onto = self.oid(target)
        spec = {"ours": self.oid(topic), "onto": onto, "upstream": onto, "commits_max": 99}
        tip, objects = self.run("rebase", **spec)
        return tip if tip == CONFLICT else objects.tree_of(bytes.fromhex(tip)).hex()

    def merge_of_git(self, ours: str = "ours", theirs: str = "theirs") -> str:
        words = ("-c", "merge.directoryRenames=false", "merge-tree", "--write-tree")
        done = git(*words, ours, theirs, cwd=self.git_dir, check=False)
        return CONFLICT if done.returncode else done.stdout.split("\n")[0]


def three(
    base: Mapping[str, bytes], ours: Mapping[str, bytes], theirs: Mapping[str, bytes]
) -> bytes:
    lines = commit_of("base", 1, 0, base)
    lines += commit_of("ours", 2, 1, ours) + commit_of("theirs", 3, 1, theirs)
    return b"\n".join(lines) + b"\n"


@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
def test_edit_follows_its_own_file_when_equal_files_move(
    tmp_path: Path, object_format: str
) -> None:
    """It went into apps/api/options.py, and the merge reported success."""
    base = {"client/settings.py": TEXT, "server/options.py": TEXT}
    moved = {"apps/web/settings.py": TEXT, "apps/api/options.py": TEXT}
    commits = three(base, moved, base | {"client/settings.py": EDITED})
    made = Merging(tmp_path, commits, object_format)
    ours, theirs = made.oid("ours"), made.oid("theirs")
    wanted = made.merge_of_git()
    assert made.merge() == wanted != CONFLICT
    pick = {"ours": ours, "commit": theirs, "mainline": 0, "allow_empty": False, "revert": False}
    rebase = {"ours": theirs, "onto": ours, "upstream": ours, "commits_max": 9}
    for kind, spec in (("pick", pick), ("rebase", rebase)):
        tip, objects = made.run(kind, **spec)
        assert objects.tree_of(bytes.fromhex(tip)).hex() == wanted


def test_edit_of_a_deleted_file_conflicts_although_an_identical_file_moved(tmp_path: Path) -> None:
    """Its edit went into the twin, and the merge reported success."""
    base = {"a1": TEXT, "z1": TEXT}
    made = Merging(tmp_path, three(base, {"n/z1": TEXT}, base | {"a1": EDITED}))
    assert made.merge() == made.merge_of_git() == CONFLICT


def test_edit_of_one_of_many_identical_moved_files_conflicts(tmp_path: Path) -> None:
    """git 2.39 puts the edit into the package's neighbour."""
    names = [f"{package}/__init__.py" for package in ("one", "two", "three")]
    base = {f"src/{name}": TEXT for name in names}
    moved = {f"lib/{name}": TEXT for name in names}
    made = Merging(tmp_path, three(base, moved, base | {"src/two/__init__.py": EDITED}))
    assert made.merge() == CONFLICT


def test_folder_of_identical_files_moved_by_both_sides_is_no_conflict(tmp_path: Path) -> None:
    base = {f"src/{number}/__init__.py": TEXT for number in range(5)}
    moved = {f"lib/{number}/__init__.py": TEXT for number in range(5)}
    made = Merging(tmp_path, three(base, moved | {"ours": b"1\n"}, moved | {"theirs": b"2\n"}))
    assert made.merge() == made.merge_of_git() != CONFLICT


def like(percent: int) -> bytes:
    """A text that has so much of MAKE."""
    lines = MAKE.splitlines(keepends=True)
    return b"".join(
        [*lines[:percent], *(b"other %d %03d\n" % (percent, n) for n in range(100))][:100]
    )


@pytest.mark.parametrize(
    ("base", "ours", "theirs"),
    [
        pytest.param(
            {"src/Makefile": MAKE, "src/a/x.c": TEXT},
            {"lib/a/x.c": TEXT, "lib/Makefile": like(80), "lib/a/Makefile": like(90)},
            {"src/Makefile": b"new\n" + MAKE, "src/a/x.c": TEXT, "src/new.c": b"new\n"},
            id="the other side adds a file to a moved folder",
        ),
        pytest.param(
            {"c/b": TEXT, "c/k": b"k\n", "d/a": TEXT, "d/Makefile": MAKE},
            {"c/k": b"k\n", "x/c": TEXT, "x/Makefile": like(80), "y/Makefile": like(95)},
            {"c/b": TEXT, "c/k": b"K\n", "d/a": TEXT, "d/Makefile": b"new\n" + MAKE},
            id="one of two equal files shows where a folder may be",
        ),
    ],
)
def test_merge_of_an_edit_and_a_move_matches_git_or_conflicts(
    tmp_path: Path, base: dict[str, bytes], ours: dict[str, bytes], theirs: dict[str, bytes]
) -> None:
    made = Merging(tmp_path, three(base, ours, theirs))
    assert made.merge() in (made.merge_of_git(), CONFLICT)


def test_large_file_that_one_side_moved_and_the_other_deleted_is_a_conflict(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(moves, "_BLOB_BYTES_MAX", 100)  # none is compared
    made = Merging(tmp_path, three({"a": MAKE, "b": b"b\n"}, {"z": like(95)}, {"b": b"b\n"}))
    assert made.merge() == made.merge_of_git() == CONFLICT


def test_too_many_merge_bases_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without an ancestor, files that one side had deleted came back."""
    monkeypatch.setattr(merging, "_BASE_MERGES_MAX", 1)
    lines = commit_of("base", 1, 0, {"a": b"1\n"})
    for number, name in enumerate(("one", "two"), 2):
        lines += commit_of(name, number, 1, {"a": b"1\n", name: b"1\n"})
    both = {"a": b"1\n", "one": b"1\n", "two": b"1\n"}
    for number, name, first, second in ((4, "ours", 2, 3), (5, "theirs", 3, 2)):
        head, *files = commit_of(name, number, first, both)
        start = files.index(b"deleteall")
        lines += [head, *files[:start], b"merge :%d" % second, *files[start:]]
    made = Merging(tmp_path, b"\n".join(lines) + b"\n")
    with pytest.raises(Rejected, match="merge bases"):
        made.merge()


def test_moved_file_is_found_among_thousands_of_changes(tmp_path: Path) -> None:
    """libgit2 looked for no moved and edited file where more than some 1,000 paths changed."""
    base = {f"f/{number}": b"x%d\n" % number for number in range(1100)}
    ours = {path: b"y" + text for path, text in base.items()}
    ours["new"] = TEXT.replace(b"line 40\n", b"line forty\n")
    made = Merging(tmp_path, three(base | {"old": TEXT}, ours, base | {"old": EDITED}))
    assert made.merge() == made.merge_of_git() != CONFLICT


def test_rename_search_over_its_limit_gives_a_conflict(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And then a file that may have moved is a conflict."""
    base = {f"{number}": TEXT + b"%d\n" % number for number in range(20)}
    ours = {f"n{number}": TEXT + b"%d\nmore\n" % number for number in range(20)}
    made = Merging(tmp_path, three(base, ours, {name: b"new\n" + base[name] for name in base}))
    monkeypatch.setattr(moves, "COMPARED_BYTES_MAX", 10_000)
    assert made.merge() == CONFLICT


def test_ambiguous_rename_is_resolved_at_the_new_path(tmp_path):
    base, moved = ({f"{top}/{part}/f": TEXT for part in "ab"} for top in ("old", "new"))
    right = b"\n".join(commit_of("right", 4, 0, moved | {"new/a/f": EDITED}))
    made = Merging(tmp_path, three(base, moved, base | {"old/a/f": EDITED}) + right)
    assert made.merge() == CONFLICT
    assert "'old/a/f' may have moved to 'new/a/f', 'new/b/f'" in made.warnings

    def resolve(*choice):
        resolved = Resolved([Resolution(b"old/a/f", "delete"), Resolution(*choice)])
        sides = {side: made.oid(side) for side in ("ours", "theirs")}
        tip, objects = made.run("merge", **sides, mode="commit", resolved=resolved)
        return objects.tree_of(bytes.fromhex(tip)).hex()

    assert resolve(b"new/a/f", "content", EDITED) == made.oid("right^{tree}")
    with pytest.raises(InvalidArgument, match="only content"):
        resolve(b"new/a/f", "theirs")
    with pytest.raises(InvalidArgument, match="no conflict"):
        resolve(b"elsewhere", "content", EDITED)


def test_edit_merges_as_in_git_if_one_of_two_same_named_moved_files_clearly_matches_best(tmp_path):
    base = {"old/a/f": MAKE, "old/b/f": like(85)}
    moved = {path.replace("old", "new"): b"new\n" + text for path, text in base.items()}
    made = Merging(tmp_path, three(base, moved, base | {"old/a/f": MAKE + b"end\n"}))
    assert made.merge() == made.merge_of_git() != CONFLICT


@pytest.mark.parametrize("stays", [{}, {"db/2": MAKE}])
def test_a_new_file_in_a_moved_folder_gets_a_warning(tmp_path, stays):
    base = {"db/1": TEXT} | stays
    made = Merging(tmp_path, three(base, {"app/1": TEXT} | stays, base | {"db/new/3": b"3"}))
    for sides in (("ours", "theirs"), ("theirs", "ours")):
        assert made.merge(*sides) == made.merge_of_git() != CONFLICT
        assert ("db/new/3" in made.warnings) == (not stays)


@pytest.mark.parametrize("kept", [{"c/site": MAKE, "c.old": TEXT}, {"c/site": MAKE}, {"c": TEXT}])
def test_criss_cross_merge_drops_no_folder(tmp_path, kept):
    lines = [three({}, {"c": TEXT}, {"c/site": MAKE})]
    for name, mark, files in (("ours", 2, {"c": TEXT}), ("theirs", 3, kept)):
        merge = commit_of(name, mark + 2, mark, files)
        merge.insert(merge.index(b"deleteall"), b"merge :%d" % (5 - mark))
        lines += merge
    made = Merging(tmp_path, b"\n".join(lines))
    assert made.merge() == made.merge_of_git()
    assert (made.merge() == CONFLICT) == ("c" not in kept)


@pytest.mark.parametrize("modes", [(644, 755), (755, 644)])
def test_criss_cross_merge_resolves_a_mode_as_git_does(tmp_path, modes):
    lines = commit_of("base", 1, 0, {})
    for mark in range(2, 6):
        name, mode = ("ours", "theirs")[mark % 2], b"M %d" % modes[mark % 2]
        head, _, *rest = commit_of(name, mark, max(1, mark - 2), {"f": TEXT})
        rest = [line.replace(b"M 644", mode) for line in rest]
        if mark > 3:
            rest.insert(rest.index(b"deleteall"), b"merge :%d" % (7 - mark))
        lines += [head, b"committer A <a@b> %d +0000" % mark, *rest]
    made = Merging(tmp_path, b"\n".join(lines))
    assert made.merge() == made.merge_of_git() != CONFLICT


def test_cherry_pick_of_a_non_merge_commit_accepts_mainline_1_and_refuses_mainline_2(tmp_path):
    made = Merging(tmp_path, three({}, {"a": TEXT}, {"b": MAKE}))
    pick = {"ours": made.oid("ours"), "commit": made.oid("theirs"), "allow_empty": 0, "revert": 0}
    assert made.run("pick", **pick, mainline=1)[0] == made.run("pick", **pick, mainline=0)[0]
    with pytest.raises(InvalidArgument, match="no parent number 2"):
        made.run("pick", **pick, mainline=2)


@pytest.mark.parametrize(
    ("target", "topic", "replayed", "warning"),
    [
        ("2 3", "2 3 3a", "3a", "skipped"),
        ("3", "2 3 4", "4", "skipped"),
        ("3", "1a 2a 3a", "3a", "skipped"),
        ("2", "2a 2 2b", "2b", "skipped"),
        ("2 3 4", "2 3 3a", "4a", "the target took it"),
        ("3 4", "2", CONFLICT, ""),
        ("2 3 1", "2 3", "2 3", "undoes a revert"),
        ("3 1", "2 3", "2 3", "undoes a revert"),
        ("2", "2 1 2", "1 2", ""),
        ("1", "1a 1", "1a 1", ""),
        ("3a", "2a 3", CONFLICT, ""),  # a skip would lose the removal of `a`
    ],
)
def test_rebase_skips_only_commits_whose_changes_the_target_still_has(
    tmp_path, target, topic, replayed, warning
):
    """A word is a commit: the content of the file `v`, and the names of further files."""
    lines = commit_of("base", 1, 0, {"v": b"1"})
    for name, words, more in (("target", "1 " + target, "z"), ("topic", topic, "")):
        for mark, word in enumerate(words.split(), 2):
            files = {"v": word[0].encode()} | {one: one.encode() for one in word[1:] + more}
            lines += commit_of(name, mark, mark - 1, files)
    made = Merging(tmp_path, b"\n".join(lines) + b"\n")
    onto = made.oid("target")
    tip, objects = made.run(
        "rebase", ours=made.oid("topic"), onto=onto, upstream=onto, commits_max=9
    )
    found = []
    while tip not in (onto, CONFLICT):
        files = objects.entries(objects.tree_of(bytes.fromhex(tip)))
        found.insert(0, (objects.get(files[b"v"][1])[1] + b"".join(files)[:-2]).decode())
        tip = objects.parents_of(bytes.fromhex(tip))[0].hex()
    assert (" ".join(found) or tip) == replayed
    assert warning in made.warnings if warning else not made.warnings


def branches(folder, base, **trees):
    """Each branch starts at `base`, and has a commit for each of its trees."""
    lines = commit_of("base", 1, 0, base)
    for name, steps in trees.items():
        for mark, files in enumerate(steps, 2):
            lines += commit_of(
                name, mark, mark - 1, files | ({} if name == "topic" else {"z": b"z"})
            )
    return Merging(folder, b"\n".join(lines) + b"\n")


def under(folder, **files):
    files = {f"{number}": b"%d" % number for number in range(100)} | {"f": TEXT} | files
    return {f"{folder}/{name}": text for name, text in files.items()}


SRC, LIB, ADDED = under("src"), under("lib"), under("src", n=MAKE)
MOVED, GROWN = under("lib", n=MAKE), MAKE + b"more\n"
LEFT = {"src/new": b"n", "src/sub/new": b"m"}
REPLAYS = {  # the target, the topic, the result if it is not the target's tree, the warning
    "file": ([ADDED, under("src", m=MAKE)], [ADDED], None, "moved it to 'src/m'"),
    "twice": ([ADDED, under("src", m=MAKE), MOVED], [ADDED], None, "moved it to 'lib/n'"),
    "edit": ([ADDED, MOVED], [ADDED, under("src", n=GROWN)], under("lib", n=GROWN), "'lib/n'"),
    "empty": (
        [ADDED | {"src/e": b""}, MOVED | {"lib/e": b""}],
        [ADDED | {"src/e": b""}],
        None,
        "'lib/e'",
    ),
    "squash": (
        [under("src", n=GROWN), under("lib", n=GROWN)],
        [ADDED, under("src", n=GROWN)],
        None,
        "skipped",
    ),
    "namesake": (
        [under("src", n=GROWN), under("lib", n=GROWN)],
        [ADDED],
        under("lib", n=GROWN) | {"src/n": MAKE},
        "stays there",
    ),
    "removed": ([ADDED, under("src", m=MAKE), SRC], [ADDED], ADDED, "undoes a revert"),
    "twin": ([ADDED, SRC, SRC | {"m": MAKE}], [ADDED], ADDED | {"m": MAKE}, "undoes a revert"),
    "line": (
        [under("src", f=TEXT + b"e\n"), under("src", f=b"e\n" + TEXT)],
        [under("src", f=TEXT + b"e\n")],
        under("src", f=b"e\n" + TEXT + b"e\n"),
        "revert, or repeats what has moved",
    ),
    "revert": (
        [LIB, under("lib", f=EDITED), LIB],
        [under("src", f=EDITED)],
        under("lib", f=EDITED),
        "undoes a revert",
    ),
    "left": ([LIB], [under("src", new=b"n"), SRC | LEFT], LIB | LEFT, "'src/sub/new'"),
}


@pytest.mark.parametrize("case", REPLAYS)
def test_rebase_follows_renames_made_by_the_target(tmp_path, monkeypatch, case):
    monkeypatch.setattr(replays, "_SEARCH_STEPS_MAX", 150)  # less than the folder's move takes
    target, topic, result, warning = REPLAYS[case]
    made = branches(tmp_path, SRC, target=[SRC, *target], topic=topic, right=[result or target[-1]])
    assert made.rebase() == made.oid("right^{tree}")
    assert warning in made.warnings
    assert ("revert" in made.warnings) == ("revert" in warning)


def test_a_rebase_does_not_compare_a_moved_folder_for_each_commit(tmp_path, monkeypatch):
    edits = [
        {f"{new}{n}": b"e" for n in range(count + 1) for new in ("", "n")} for count in range(20)
    ]
    made = branches(tmp_path, SRC, target=[LIB], topic=[under("src", **one) for one in edits])
    monkeypatch.setattr(changed_paths, "Change", compared := mock.Mock(wraps=changed_paths.Change))
    assert made.rebase() == made.merge_of_git("target", "topic") != CONFLICT
    assert 0 < compared.call_count < 4 * len(SRC | LIB)


def compare(folder: Path, seed: int, count: int) -> None:
    """Ours is git's tree; a conflict that git does not have is rare, and the reverse is none."""
    made = Merging(folder, moved_files(seed, count))
    needless = 0
    for number in range(count):
        sides = (f"ours{number}", f"theirs{number}")
        ours, gits = made.merge(*sides), made.merge_of_git(*sides)
        assert ours in (gits, CONFLICT), (seed, sides)
        needless += ours != gits
        assert made.rebase(*sides) in (gits, ours), (seed, sides)
    assert needless <= 2 + count // 20


def test_merges_of_moved_files_match_git(tmp_path: Path) -> None:
    compare(tmp_path, 1, 60)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2, 12))
def test_many_merges_of_moved_files_match_git(tmp_path: Path, seed: int) -> None:
    compare(tmp_path, seed, 300)


@pytest.mark.parametrize("kind", ["pick", "rebase"])
@pytest.mark.parametrize("encoding", ["ISO-8859-1", "x-unknown"])
def test_replayed_non_utf8_commit_is_converted_or_keeps_its_encoding_header(
    tmp_path: Path, kind: str, encoding: str
) -> None:
    """The new commit had the old bytes, and nothing that said what they were."""
    author = b"J\xf6rg <j@example.com> 1700000000 +0000"
    lines = commit_of("theirs", 3, 1, {"a": b"1\n", "b": b"2\n"})
    words = b"data 6\nGr\xfc\xdfe\n"
    lines[1:3] = [b"author " + author, lines[1], b"encoding " + encoding.encode(), words]
    before = commit_of("base", 1, 0, {"a": b"1\n"}) + commit_of(
        "ours", 2, 1, {"a": b"1\n", "c": b"3\n"}
    )
    made = Merging(tmp_path, b"\n".join(before + lines) + b"\n")
    ours, theirs = made.oid("ours"), made.oid("theirs")
    specs = {
        "pick": {"ours": ours, "commit": theirs, "mainline": 0, "allow_empty": 0, "revert": 0},
        "rebase": {"ours": theirs, "onto": ours, "upstream": ours, "commits_max": 9},
    }
    tip, objects = made.run(kind, **specs[kind])
    head, _, message = objects.get(bytes.fromhex(tip))[1].partition(b"\n\n")
    if encoding == "x-unknown":
        assert (author in head, message) == (True, b"Gr\xfc\xdfe\n")
        assert head.endswith(b"\nencoding x-unknown")
    else:
        assert ("J\u00f6rg <".encode() in head, message.decode()) == (True, "Gr\u00fc\u00dfe\n")
        assert b"\nencoding " not in head


def test_move_onto_a_path_that_the_other_side_added_conflicts_as_in_git(tmp_path: Path) -> None:
    made = Merging(tmp_path, three({"a": TEXT}, {"b": TEXT}, {"a": EDITED, "b": MAKE}))
    assert made.merge() == made.merge_of_git() == CONFLICT


def test_merge_with_three_merge_bases_matches_git_if_one_base_undid_an_edit_of_another(
    tmp_path: Path,
) -> None:
    """Only the second base shares the edit with the third, and it has undone that edit."""
    others = {"one": MAKE, "three": b"3"}
    history = (
        ("base", [], {"f": TEXT}),
        ("edit", [1], {"f": EDITED}),
        ("first", [1], {"f": TEXT, "one": MAKE}),
        ("second", [2], {"f": TEXT}),
        ("third", [2], {"f": EDITED, "three": b"3"}),
        ("ours", [3, 4, 5], {"f": TEXT} | others),
        ("theirs", [3, 4, 5], {"f": EDITED} | others),
    )
    lines = []
    for mark, (name, parents, files) in enumerate(history, 1):
        lines += dated_commit(name, mark, parents, files)

    made = Merging(tmp_path, b"\n".join(lines))
    assert made.merge() == made.merge_of_git() != CONFLICT
