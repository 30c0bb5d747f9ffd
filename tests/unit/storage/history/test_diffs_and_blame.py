"""Changed paths, renames, patches and blame: as C git tells them, on random histories."""

import random
import re
import tempfile
import time
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from support.repositories.stored_histories import StoredHistory

from quorepo.storage.history.blame.blame import blame, count_lines
from quorepo.storage.history.diff.changed_paths import Change, PathFilter, Side, changed_paths
from quorepo.storage.history.diff.patches import file_patch, quoted
from quorepo.storage.history.diff.renames import RenameOptions, find_renames
from quorepo.storage.history.diff.similarity import SCORE_MAX, Similarity
from quorepo.storage.history.history_source import History
from quorepo.storage.packs.read_budget import TooMuchWork

FEW = settings(max_examples=6, deadline=None, suppress_health_check=list(HealthCheck))
FILE_BYTES_MAX = 1 << 20


def named_status(stored: StoredHistory, *arguments: str) -> list[tuple[str, ...]]:
    fields = stored.git("diff-tree", "-r", "-z", "--raw", *arguments).split(b"\0")
    rows = []
    while len(fields) > 1:
        meta = fields.pop(0).decode().lstrip(":").split()
        paths = [fields.pop(0).decode() for _ in range(2 if meta[4][0] in "RC" else 1)]
        rows.append((*meta[:4], meta[4][0], *paths))
    return rows


def told(change: Change) -> tuple[str, ...]:
    some = change.new or change.old
    assert some is not None
    zero = "0" * 2 * len(some.oid)
    paths = [change.path.decode()]
    if change.status in "RC":
        assert change.old is not None
        paths.insert(0, change.old.path.decode())
    return (
        f"{change.old.mode:06o}" if change.old else "000000",
        f"{change.new.mode:06o}" if change.new else "000000",
        change.old.oid.hex() if change.old else zero,
        change.new.oid.hex() if change.new else zero,
        change.status,
        *paths,
    )


def patch_of(history: History, changes: list[Change], context: int) -> bytes:
    texts = [
        file_patch(history, change, context, FILE_BYTES_MAX, with_text=True).text
        for change in changes
    ]
    return b"".join(text or b"" for text in texts)


@FEW
@given(seed=st.integers(0, 10_000), object_format=st.sampled_from(["sha1", "sha1", "sha256"]))
def test_diffs_of_random_commits_match_git(seed: int, object_format: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        stored = StoredHistory(Path(folder) / "r", seed, 40, object_format)
        chance = random.Random(seed)
        history = stored.history
        for _ in range(12):
            old, new = chance.choice(stored.commits), chance.choice(stored.commits)
            check_diff(stored, history, old, new)


def test_an_empty_file_that_is_deleted_has_an_index_line(tmp_path: Path) -> None:
    """Found by seed 1 of the test above."""
    stored = StoredHistory(tmp_path / "r", 1, 40)
    history = stored.history
    for old in stored.commits[::7]:
        check_diff(stored, history, old, stored.commits[0])


def check_diff(stored: StoredHistory, history: History, old: str, new: str) -> None:
    changes = changed_paths(history, stored.tree(old), stored.tree(new))
    assert [told(change) for change in changes] == named_status(stored, old, new)
    only = changed_paths(history, stored.tree(old), stored.tree(new), PathFilter([b"d", b"file2"]))
    assert [told(change) for change in only] == named_status(stored, old, new, "--", "d", "file2")
    renamed, gave_up = find_renames(history, changes, RenameOptions())
    assert not gave_up
    assert [told(change) for change in renamed] == named_status(stored, "-M", old, new)
    copied, _ = find_renames(history, changes, RenameOptions(copies=True))
    assert [told(change) for change in copied] == named_status(stored, "-C", old, new)
    exact, _ = find_renames(history, changes, RenameOptions(similarity=100))
    assert [told(change) for change in exact] == named_status(stored, "-M100%", old, new)
    for context in (3, 0):
        expected = stored.git(
            *("diff-tree", "-r", "-p", "-M", "--full-index", f"-U{context}", old, new)
        )
        # git's similarity counts chunks whose hashes collide, too.
        similar = re.compile(rb"similarity index \d+%")
        ours = patch_of(history, renamed, context)
        assert similar.sub(b"", ours) == similar.sub(b"", expected)
    numbers = stored.git("diff-tree", "-r", "-z", "--no-renames", "--numstat", old, new)
    assert numstat(history, changes) == numbers


def numstat(history: History, changes: list[Change]) -> bytes:
    rows = []
    for change in changes:
        patch = file_patch(history, change, 3, FILE_BYTES_MAX, with_text=False)
        counts = (b"-", b"-") if patch.is_binary else (patch.additions, patch.deletions)
        added, deleted = (n if isinstance(n, bytes) else b"%d" % n for n in counts)
        rows.append(b"%s\t%s\t%s\0" % (added, deleted, change.path))
    return b"".join(rows)


@FEW
@given(seed=st.integers(0, 10_000), object_format=st.sampled_from(["sha1", "sha1", "sha256"]))
def test_random_files_are_blamed_as_git_blames_them(seed: int, object_format: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        stored = StoredHistory(Path(folder) / "r", seed, 60, object_format)
        chance = random.Random(seed)
        history = stored.history
        for _ in range(4):
            commit = chance.choice(stored.commits)
            names = stored.git("ls-tree", "-r", "-z", commit).split(b"\0")[:-1]
            files = [name.partition(b"\t")[2] for name in names if b" blob " in name]
            for path in chance.sample(files, min(3, len(files))):
                assert our_blame(history, commit, path) == git_blame(stored, commit, path)


def our_blame(history: History, commit: str, path: bytes) -> list[tuple[str, int, bytes]]:
    oid = bytes.fromhex(commit)
    entry = history.entry(history.commit(oid).tree, path.split(b"/"))
    assert entry is not None
    lines = count_lines(history.blob(entry[1]))
    result: list[tuple[str, int, bytes]] = []
    for part in blame(history, oid, path, 1, lines, FILE_BYTES_MAX):
        assert part.first_line == len(result) + 1
        for number in range(part.line_count):
            original = part.original_first_line + number
            result.append((part.commit.hex(), original, part.original_path))
    return result


def git_blame(stored: StoredHistory, commit: str, path: bytes) -> list[tuple[str, int, bytes]]:
    output = stored.git("blame", "--line-porcelain", commit, "--", path.decode())
    result: list[tuple[str, int, bytes]] = []
    for line in output.split(b"\n"):
        header = re.fullmatch(rb"([0-9a-f]{40,64}) (\d+) \d+(?: \d+)?", line)
        if header:
            current = (header[1].decode(), int(header[2]))
        elif line.startswith(b"filename "):
            result.append((*current, line.removeprefix(b"filename ").strip(b'"')))
    return result


@pytest.fixture(scope="module")
def stored(tmp_path_factory: pytest.TempPathFactory) -> StoredHistory:
    return StoredHistory(tmp_path_factory.mktemp("diffs") / "r", 11, 60)


def test_blame_of_a_line_range_matches_the_full_blame(stored: StoredHistory) -> None:
    history = stored.history
    names = stored.git("ls-tree", "-r", "--name-only", "b0").decode().split("\n")
    path = next(name for name in names if "file" in name).encode()
    tip = stored.oid("b0")
    whole = our_blame(history, tip.hex(), path)
    part = blame(history, tip, path, 2, 3, FILE_BYTES_MAX)
    assert [p.commit.hex() for p in part for _ in range(p.line_count)] == [
        commit for commit, _, _ in whole[1:3]
    ]


def test_oversized_file_is_omitted_from_the_patch_and_flagged(stored: StoredHistory) -> None:
    changes = changed_paths(stored.history, None, stored.tree("b0"))
    patches = [file_patch(stored.history, c, 3, 10, with_text=True) for c in changes]
    assert any(patch.is_left_out and patch.text is None for patch in patches)


@pytest.mark.parametrize(
    ("path", "shown"),
    [(b"a b", b"a b"), (b'a"b', b'"a\\"b"'), (b"\xc3\xa4", b'"\\303\\244"'), (b"a\tb", b'"a\\tb"')],
)
def test_unusual_paths_are_quoted_as_git_quotes_them(path: bytes, shown: bytes) -> None:
    assert quoted(path) == shown


@pytest.mark.parametrize("contents", [1, 10_000], ids=["equal files", "distinct files"])
def test_all_renames_of_a_large_moved_folder_are_found_quickly(
    tmp_path: Path, contents: int
) -> None:
    history = StoredHistory(tmp_path / "r", 1, 3).history
    old, new = (
        [Side(b"%s/%05d" % (folder, n), 0o100644, b"%20d" % (n % contents)) for n in range(10_000)]
        for folder in (b"old", b"new")
    )
    changes = [Change(None, side) for side in new] + [Change(side, None) for side in old]
    start_s = time.thread_time()
    found, gave_up = find_renames(history, changes, RenameOptions())
    assert time.thread_time() - start_s < 3  # comparing all pairs takes ten times as long
    assert not gave_up
    assert found == [Change(*pair, 100) for pair in zip(old, new, strict=True)]


def test_oversized_file_that_is_renamed_without_changes_still_gets_its_rename_patch(
    stored: StoredHistory,
) -> None:
    history = stored.history
    files = [one.new for one in changed_paths(history, None, stored.tree(stored.commits[0]))]
    old = next(side for side in files if side.is_regular and history.size(side.oid) > 1)
    change = Change(old, Side(b"moved", old.mode, old.oid), 100)
    assert file_patch(history, change, 3, 1, with_text=True).text.endswith(b"\nrename to moved\n")


def test_comparing_two_long_files_exceeds_a_small_budget(stored, monkeypatch) -> None:
    history = History(stored.history.objects, budget=100)
    monkeypatch.setattr(history, "size", lambda _oid: 1_000_000)
    old, new = (Side(name, 0o100644, name * 20) for name in (b"a", b"b"))
    with pytest.raises(TooMuchWork):
        find_renames(history, [Change(old, None), Change(None, new)], RenameOptions())


@pytest.mark.parametrize("percent", [1, 50, 75, 99])
def test_only_files_whose_sizes_allow_a_rename_are_scored(stored, monkeypatch, percent) -> None:
    history = stored.history
    monkeypatch.setattr(history, "size", int)
    sides = [Side(b"f", 0o100644, b"%d" % size) for size in range(300, 0, -1)]
    found = Similarity(history, 1000).candidates(sides, sides, percent * SCORE_MAX // 100)
    for new, numbers in found:
        pairs = [sorted((int(old.oid), int(new.oid))) for old in sides]
        possible = {n for n, (small, large) in enumerate(pairs) if 100 * small >= percent * large}
        assert numbers == sorted(numbers)
        assert possible <= set(numbers)
        assert len(numbers) <= len(possible) + 1  # the lower bound is rounded down


def test_rename_similarity_of_files_with_long_and_repeated_lines_matches_git(
    tmp_path: Path,
) -> None:
    stored = StoredHistory(tmp_path / "r", 1, 1)
    letters = random.Random(1).randbytes(500).hex().encode()  # git's hashes of these do not collide
    lines = [letters[size : 2 * size] + b"\n" for size in (0, 62, 63, 64, 65, 200)]
    texts = {
        b"old": b"".join(lines * 3),
        b"new": b"".join(lines * 2 + lines[::2] + [letters[-64:] + lines[1], lines[4]]),
    }
    trees = []
    for name, text in texts.items():
        blob = stored.git("hash-object", "-w", "--stdin", stdin=text).strip()
        trees.append(stored.git("mktree", stdin=b"100644 blob %s\t%s\n" % (blob, name)).strip())
    stored.store.add(stored.git("pack-objects", "--revs", "--stdout", stdin=b"\n".join(trees)))

    history, names = stored.history, [oid.decode() for oid in trees]
    changes = changed_paths(history, *map(bytes.fromhex, names))
    [renamed], _ = find_renames(history, changes, RenameOptions())
    expected = stored.lines("diff-tree", "-M", "--name-status", *names)
    assert [f"R{renamed.similarity:03}\told\tnew"] == expected


def test_too_many_rename_candidates_exceed_the_budget_before_any_read(stored, monkeypatch):
    history = History(stored.history.objects, budget=300)
    monkeypatch.setattr(history, "size", lambda _oid: 100)
    sides = [Side(b"%d" % number, 0o100644, b"%20d" % number) for number in range(40)]
    changes = [Change(side, None) for side in sides[:20]]
    changes += [Change(None, side) for side in sides[20:]]
    with pytest.raises(TooMuchWork):  # a read would raise NotFound
        find_renames(history, changes, RenameOptions())
