"""A commit or a tag made in memory is the one that a worker makes, and no less checked."""

from pathlib import Path
from unittest import mock

import pytest
from msgspec.structs import replace
from support.jobs import run_job
from support.repositories import packing
from support.repositories.stored_histories import StoredHistory

from quorepo.storage.errors import CorruptPack
from quorepo.storage.limits import StorageLimits
from quorepo.storage.operations import operation_jobs as jobs
from quorepo.storage.packs.open_packs import open_packs
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE
from quorepo.storage.packs.read_budget import ReadBudget, TooMuchWork, run_with_budget
from quorepo.storage.verify.fsck_policy import FsckPolicy

PERSON = b"A <a@example.com> 1700000000 +0000"
MAIN = b"refs/heads/main"


def write(path: bytes, start: int, end: int) -> jobs.FileAction:
    return jobs.FileAction("write", path, mode=0o100644, content=(start, end))


def commit(history: StoredHistory, content: bytes, *actions: jobs.FileAction) -> jobs.CommitFiles:
    base = bytes.fromhex(history.lines("rev-parse", "HEAD")[0])
    return jobs.CommitFiles(base, list(actions), None, content, PERSON, PERSON, b"m\n", False)


def tag(history: StoredHistory) -> jobs.MakeTag:
    target = bytes.fromhex(history.lines("rev-parse", "HEAD")[0])
    return jobs.MakeTag(target, b"v1", PERSON, b"m\n")


@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
@pytest.mark.parametrize("kind", ["files", "tag"])
def test_inline_and_worker_operations_produce_the_same_pack(
    tmp_path: Path, object_format: str, kind: str
) -> None:
    history = StoredHistory(tmp_path / "history", 1, 8, object_format)
    store, limits = history.store, StorageLimits()
    ref, spec = b"refs/tags/v1", tag(history)
    if kind == "files":
        ref, spec = MAIN, commit(history, b"abcde", write(b"new/a", 0, 3), write(b"b", 3, 5))
    job = jobs.RunOperation(spec, ref, store.layout.new_upload(), tmp_path / "merge")
    done = run_job(job, store.description())
    open_packs(store.packs)
    made = run_with_budget(
        lambda: jobs.run_small_operation(store.packs, ref, spec, limits, FsckPolicy()), ReadBudget()
    )
    assert made == done
    assert made.pack is not None
    assert made.pack.pack


def test_inline_operation_runs_fsck_and_obeys_size_and_read_limits(tmp_path: Path) -> None:
    history = StoredHistory(tmp_path / "history", 1, 8, "sha1")
    packs, limits = history.store.packs, StorageLimits()
    open_packs(packs)
    modules = b'[submodule "../x"]\n\tpath = a\n\turl = ./a\n'
    bad = commit(history, modules, write(b".gitmodules", 0, len(modules)))
    with pytest.raises(CorruptPack, match="gitmodules"):
        jobs.run_small_operation(packs, MAIN, bad, limits, FsckPolicy())
    small = StorageLimits(inline_pack_bytes_max=1200)
    good = commit(history, b"abc", write(b"a", 0, 3))
    with pytest.raises(TooMuchWork):
        jobs.run_small_operation(packs, MAIN, good, small, FsckPolicy())
    with pytest.raises(TooMuchWork):
        run_with_budget(
            lambda: jobs.run_small_operation(packs, MAIN, good, limits, FsckPolicy()),
            ReadBudget(1, 1 << 20),
        )


def test_intermediate_trees_count_against_the_work_budget(tmp_path: Path) -> None:
    """A hundred actions that moved a large folder to and fro took the event loop for seconds."""
    history = StoredHistory(tmp_path / "history", 1, 8, "sha1")
    store, limits = history.store, StorageLimits()
    spec = commit(history, b"abc", *(write(b"big/%03d" % n, 0, 3) for n in range(1000)))
    made = jobs.run_small_operation(store.packs, MAIN, spec, limits, FsckPolicy())
    assert made.pack is not None
    store.add(made.pack.pack)
    packs = store.packs
    open_packs(packs)

    def make(*actions: jobs.FileAction) -> None:
        spec = replace(commit(history, b"abc", *actions), base=made.oid)
        run_with_budget(
            lambda: jobs.run_small_operation(packs, MAIN, spec, limits, FsckPolicy()), ReadBudget()
        )

    def move(source: bytes, target: bytes) -> jobs.FileAction:
        return jobs.FileAction("move", target, source)

    make(write(b"big/new", 0, 3))
    there = [write(b"big/new", 0, 3), move(b"big", b"dir")]
    back = [write(b"dir/new", 0, 2), move(b"dir", b"big")]
    with pytest.raises(TooMuchWork):
        make(*(there + back) * 10)


def stored_folder(store: packing.PackStore, *odd: tuple[str, bytes, bytes | None]) -> bytes:
    """Stores a commit of 200 files and the `odd` entries, whose id is a file's if it is None."""
    writer = packing.PackWriter()

    def add(kind: int, content: bytes) -> bytes:
        writer.whole(kind, content)
        return packing.object_id(kind, content)

    entries = [("100644", b"f%03d" % n, add(BLOB, b"%d" % n)) for n in range(200)]
    entries[:0] = [(mode, name, oid or entries[0][2]) for mode, name, oid in odd]
    tip = add(COMMIT, packing.commit(add(TREE, packing.tree(*entries))))
    store.add(writer.finish(), fsck=FsckPolicy({"nullSha1": "ignore", "hasDotgit": "ignore"}))
    open_packs(store.packs)
    return tip


def add_file(store: packing.PackStore, base: bytes, place: str) -> jobs.OperationResult:
    spec = jobs.CommitFiles(base, [write(b"new", 0, 3)], None, b"abc", PERSON, PERSON, b"m", False)
    if place == "edge":
        return jobs.run_small_operation(store.packs, MAIN, spec, StorageLimits(), FsckPolicy())
    job = jobs.RunOperation(spec, MAIN, store.layout.new_upload(), store.path / "merge")
    return run_job(job, store.description())


@pytest.mark.parametrize("place", ["edge", "worker"])
def test_a_folders_unchanged_files_are_not_looked_up(tmp_path: Path, place: str) -> None:
    store = packing.PackStore(tmp_path)
    base = stored_folder(store)

    with mock.patch.object(PackSet, "locate", autospec=True, side_effect=PackSet.locate) as locate:
        made = add_file(store, base, place)

    assert locate.call_count < 50
    store.add(made.pack.pack)
    store.fsck(made.oid)


@pytest.mark.parametrize("place", ["edge", "worker"])
@pytest.mark.parametrize(
    ("entry", "problem"),
    [(("160000", b"a", bytes(20)), "nullSha1"), (("100644", b".git", None), "hasDotgit")],
)
def test_invalid_existing_entries_of_an_edited_folder_fail_fsck(
    tmp_path: Path, place, entry, problem
) -> None:
    store = packing.PackStore(tmp_path)
    base = stored_folder(store, entry)

    with pytest.raises(CorruptPack, match=problem):
        add_file(store, base, place)
