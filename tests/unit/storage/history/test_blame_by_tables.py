"""Blame by the table of changes of a pack, and in parts: the answer is git's all the same."""

import random
import re
import tempfile
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from support.jobs import sent
from support.repositories.stored_histories import StoredHistory

from quorepo.storage.git.tables import pack_changes
from quorepo.storage.git.tables.pack_changes_build import write_pack_changes
from quorepo.storage.history.blame.blame import BlamedLines, BlameInterrupted, blame, count_lines
from quorepo.storage.history.history_source import History
from quorepo.storage.packs.read_budget import TooMuchWork

FEW = settings(max_examples=8, deadline=None, suppress_health_check=list(HealthCheck))


def with_table(folder: Path, seed: int, commits: int, object_format: str) -> StoredHistory:
    stored = StoredHistory(folder, seed, commits, object_format)
    (pack,) = stored.store.packs.packs
    write_pack_changes(stored.store.packs, pack)
    changes = pack_changes.pack_changes(stored.store.packs, pack)
    assert changes is not None
    assert changes.is_closed
    return stored


def files_of(stored: StoredHistory, commit: str) -> list[tuple[bytes, int]]:
    """Paths and how many lines they have."""
    history = stored.history
    found = []
    for line in stored.git("ls-tree", "-r", "-z", commit).split(b"\0")[:-1]:
        about, _, path = line.partition(b"\t")
        mode, kind, oid = about.split()
        if kind == b"blob" and mode != b"120000":
            found.append((path, count_lines(history.blob(bytes.fromhex(oid.decode())))))
    return found


def git_lines(stored: StoredHistory, commit: str, path: bytes) -> list[tuple[str, int]]:
    text = stored.git("blame", "-s", "-l", "-n", "--root", commit, "--", path.decode())
    found = [line.split(b")")[0].split() for line in text.split(b"\n")[:-1]]
    return [(words[0].decode(), int(words[-2])) for words in found]


def git_previous(stored: StoredHistory, commit: str, path: bytes) -> list[tuple[bytes, bytes]]:
    """Each line's `previous` commit and path; both are empty if it has none."""
    text = stored.git("blame", "--line-porcelain", commit, "--", path.decode())
    return re.findall(rb"(?m)^(?:previous (\w+) (.*)\n)?filename ", text)


def previous_of(parts: list[BlamedLines]) -> list[tuple[bytes, bytes]]:
    found = [part.previous or (b"", b"") for part in parts for _ in range(part.line_count)]
    return [(commit.hex().encode(), path) for commit, path in found]


def lines_of(parts: list[BlamedLines]) -> list[tuple[str, int]]:
    return [
        (part.commit.hex(), part.original_first_line + number)
        for part in parts
        for number in range(part.line_count)
    ]


@FEW
@given(seed=st.integers(0, 10_000), object_format=st.sampled_from(["sha1", "sha1", "sha256"]))
def test_random_files_are_blamed_as_git_blames_them(seed: int, object_format: str) -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        mock.patch.object(pack_changes, "CHANGES_OBJECTS_MIN", 0),
    ):
        stored = with_table(Path(folder) / "r", seed, 120, object_format)
        chance = random.Random(seed)
        for commit in chance.sample(stored.commits, 5):
            files = files_of(stored, commit)
            for path, count in chance.sample(files, min(4, len(files))):
                oid = bytes.fromhex(commit)
                found = blame(stored.history, oid, path, 1, count, 1 << 20)
                assert lines_of(found) == git_lines(stored, commit, path)
                assert previous_of(found) == git_previous(stored, commit, path)


class Budget:
    """Gives up after so many versions, each time."""

    def __init__(self, versions: int) -> None:
        self.versions = versions
        self.examined = 0

    def __call__(self) -> None:
        self.examined += 1
        if self.examined % self.versions == 0:
            raise TooMuchWork


@pytest.mark.parametrize("versions", [1, 2])
def test_interrupted_blame_resumes_in_another_process(tmp_path: Path, versions: int) -> None:
    stored = StoredHistory(tmp_path / "r", 11, 120)
    tip = stored.oid("b0")
    most = 0
    for path, count in files_of(stored, "b0"):
        unlimited, limited = Budget(1_000_000), Budget(versions)
        whole = blame(stored.history, tip, path, 1, count, 1 << 20, unlimited)
        begun, found, parts = None, None, 0
        while found is None:
            parts += 1
            try:
                found = blame(stored.history, tip, path, 1, count, 1 << 20, limited, begun)
            except BlameInterrupted as error:
                begun = sent(error.state)
        assert found == whole
        assert limited.examined == unlimited.examined
        most = max(most, parts)
    assert most > 2


def test_ignored_commits_pass_lines_to_ancestors_even_in_a_resumed_blame(tmp_path: Path) -> None:
    stored = StoredHistory(tmp_path / "r", 11, 120)
    tip, moved = stored.oid("b0"), 0
    ignored = {bytes.fromhex(commit) for commit in stored.commits[1::2]}
    for path, count in files_of(stored, "b0"):
        asked = stored.history, tip, path, 1, count, 1 << 20
        whole = blame(*asked, ignored=ignored)
        for plain, own in zip(lines_of(blame(*asked)), lines_of(whole), strict=True):
            assert own == plain or bytes.fromhex(plain[0]) in ignored
            moved += own != plain

        begun, found = None, None
        while found is None:
            try:
                found = blame(*asked, Budget(1), begun, ignored)
            except BlameInterrupted as error:
                begun = sent(error.state)
        assert found == whole
    assert moved


def test_blame_interrupted_inside_a_file_version_resumes_correctly(tmp_path: Path) -> None:
    stored = StoredHistory(tmp_path / "r", 11, 120)
    tip, interruptions = stored.oid("b0"), 0
    for path, count in files_of(stored, "b0"):
        whole = blame(stored.history, tip, path, 1, count, 1 << 20)
        for blobs in (0, 2, 4, 6):
            history, begun = stored.history, None
            results = [*[mock.DEFAULT] * blobs, TooMuchWork]
            try:
                with mock.patch.object(history, "blob", wraps=history.blob, side_effect=results):
                    blame(history, tip, path, 1, count, 1 << 20)
            except BlameInterrupted as error:
                interruptions += 1
                begun = error.state
            assert blame(history, tip, path, 1, count, 1 << 20, begun=begun) == whole
    assert interruptions > 10


def test_blame_of_commits_newer_than_the_precomputed_table_matches_git(tmp_path: Path) -> None:
    with mock.patch.object(pack_changes, "CHANGES_OBJECTS_MIN", 0):
        stored = with_table(tmp_path / "r", 3, 80, "sha1")
        old_tip = stored.oid("b0")
        path, _ = files_of(stored, "b0")[0]
        text = stored.git("cat-file", "blob", f"b0:{path.decode()}") + b"new\n"
        commands = []
        for number in range(5):
            commands.append(b"commit refs/heads/b0")
            commands.append(b"committer C <c@example.org> %d +0000" % (1_800_000_000 + number))
            commands.append(b"data 0")
            if number == 0:
                commands.append(b"from refs/heads/b0^0")
            changed = path if number == 2 else b"else"
            commands.append(b"M 644 inline %s\ndata %d\n%s" % (changed, len(text), text))
        stored.git("fast-import", "--quiet", stdin=b"\n".join(commands) + b"\n")
        revisions = b"b0\n^%s\n" % old_tip.hex().encode()
        stored.store.add(stored.git("pack-objects", "--revs", "--stdout", "-q", stdin=revisions))
        tip = stored.oid("b0")
        found = blame(History(stored.store.packs), tip, path, 1, count_lines(text), 1 << 20)
        assert lines_of(found) == git_lines(stored, tip.hex(), path)
