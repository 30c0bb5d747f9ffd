"""A commit or a tag made in memory is the one that a worker makes, and no less checked."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace
from support.jobs import run_job
from support.repositories.stored_histories import StoredHistory

from quorepo.storage.errors import CorruptPack
from quorepo.storage.limits import StorageLimits
from quorepo.storage.operations import operation_jobs as jobs
from quorepo.storage.packs.open_packs import open_packs
from quorepo.storage.packs.read_budget import ReadBudget, TooMuchWork, at_once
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
def test_both_ways_lead_to_the_same_pack(tmp_path: Path, object_format: str, kind: str) -> None:
    history = StoredHistory(tmp_path / "history", 1, 8, object_format)
    store, limits = history.store, StorageLimits()
    ref, spec = b"refs/tags/v1", tag(history)
    if kind == "files":
        ref, spec = MAIN, commit(history, b"abcde", write(b"new/a", 0, 3), write(b"b", 3, 5))
    job = jobs.Operate(spec, ref, store.layout.new_upload(), tmp_path / "merge")
    done = run_job(job, store.description())
    open_packs(store.packs)
    made = at_once(
        lambda: jobs.make_small(store.packs, ref, spec, limits, FsckPolicy()), ReadBudget()
    )
    assert made == done
    assert made.pack is not None
    assert made.pack.pack


def test_what_is_made_is_checked_and_bounded(tmp_path: Path) -> None:
    history = StoredHistory(tmp_path / "history", 1, 8, "sha1")
    packs, limits = history.store.packs, StorageLimits()
    open_packs(packs)
    modules = b'[submodule "../x"]\n\tpath = a\n\turl = ./a\n'
    bad = commit(history, modules, write(b".gitmodules", 0, len(modules)))
    with pytest.raises(CorruptPack, match="gitmodules"):
        jobs.make_small(packs, MAIN, bad, limits, FsckPolicy())
    small = StorageLimits(inline_pack_bytes_max=1200)
    good = commit(history, b"abc", write(b"a", 0, 3))
    with pytest.raises(TooMuchWork):
        jobs.make_small(packs, MAIN, good, small, FsckPolicy())
    with pytest.raises(TooMuchWork):
        at_once(
            lambda: jobs.make_small(packs, MAIN, good, limits, FsckPolicy()),
            ReadBudget(1, 1 << 20),
        )


def test_folders_made_on_the_way_count_as_work(tmp_path: Path) -> None:
    """A hundred actions that moved a large folder to and fro took the event loop for seconds."""
    history = StoredHistory(tmp_path / "history", 1, 8, "sha1")
    store, limits = history.store, StorageLimits()
    spec = commit(history, b"abc", *(write(b"big/%03d" % n, 0, 3) for n in range(1000)))
    made = jobs.make_small(store.packs, MAIN, spec, limits, FsckPolicy())
    assert made.pack is not None
    store.add(made.pack.pack)
    packs = store.packs
    open_packs(packs)

    def make(*actions: jobs.FileAction) -> None:
        spec = replace(commit(history, b"abc", *actions), base=made.oid)
        at_once(lambda: jobs.make_small(packs, MAIN, spec, limits, FsckPolicy()), ReadBudget())

    def move(source: bytes, target: bytes) -> jobs.FileAction:
        return jobs.FileAction("move", target, source)

    make(write(b"big/new", 0, 3))
    there = [write(b"big/new", 0, 3), move(b"big", b"dir")]
    back = [write(b"dir/new", 0, 2), move(b"dir", b"big")]
    with pytest.raises(TooMuchWork):
        make(*(there + back) * 10)
