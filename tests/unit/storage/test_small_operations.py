"""A commit or a tag made in memory is the one that a worker makes, and no less checked."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from support.stored_histories import StoredHistory

from quorepo.storage.errors import CorruptPack
from quorepo.storage.limits import StorageLimits
from quorepo.storage.operations import operation_jobs as jobs
from quorepo.storage.packs.open_packs import open_packs
from quorepo.storage.packs.pack_set import describe
from quorepo.storage.packs.patience import Patience, TooMuchWork, at_once
from quorepo.storage.verify.fsck_policy import FsckPolicy
from quorepo.storage.verify.ingest import IngestResult

PERSON = b"A <a@example.com> 1700000000 +0000".hex()
MAIN = b"refs/heads/main"


def write(path: bytes, start: int, end: int) -> dict[str, Any]:
    return {
        "kind": "write",
        "path": path.hex(),
        "previous_path": "",
        "mode": 0o100644,
        "content": [start, end],
        "expected": "",
    }


def commit(history: StoredHistory, content: bytes, *actions: dict[str, Any]) -> dict[str, Any]:
    return {
        "base": history.lines("rev-parse", "HEAD")[0],
        "actions": list(actions),
        "content": "",
        "small_content": content.hex(),
        "author": PERSON,
        "committer": PERSON,
        "message": b"m\n".hex(),
        "allow_empty": False,
    }


def tag(history: StoredHistory) -> dict[str, Any]:
    target = history.lines("rev-parse", "HEAD")[0]
    return {"target": target, "name": b"v1".hex(), "tagger": PERSON, "message": b"m\n".hex()}


@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
@pytest.mark.parametrize("kind", ["files", "tag"])
def test_both_ways_lead_to_the_same_pack(tmp_path: Path, object_format: str, kind: str) -> None:
    history = StoredHistory(tmp_path / "history", 1, 8, object_format)
    store, limits = history.store, StorageLimits()
    ref, spec = b"refs/tags/v1", tag(history)
    if kind == "files":
        ref, spec = MAIN, commit(history, b"abcde", write(b"new/a", 0, 3), write(b"b", 3, 5))
    arguments = {
        "repository": describe(
            store.layout, store.repository_id, store.digests, store.object_format
        ),
        "upload": str(store.layout.new_upload()),
        "folder": str(tmp_path / "merge"),
        "ref": ref.hex(),
        "kind": kind,
        "arguments": spec,
    }
    done = jobs.run(arguments, limits, lambda text: None)
    open_packs(store.packs)
    oid, answer, result = at_once(
        lambda: jobs.make_small(store.packs, ref, kind, spec, limits, FsckPolicy()), Patience()
    )
    assert (oid.hex(), answer) == (done["oid"], done["answer"])
    assert result == IngestResult.from_json(done["result"])
    assert result is not None
    assert result.pack


def test_what_is_made_is_checked_and_bounded(tmp_path: Path) -> None:
    history = StoredHistory(tmp_path / "history", 1, 8, "sha1")
    packs, limits = history.store.packs, StorageLimits()
    open_packs(packs)
    modules = b'[submodule "../x"]\n\tpath = a\n\turl = ./a\n'
    bad = commit(history, modules, write(b".gitmodules", 0, len(modules)))
    with pytest.raises(CorruptPack, match="gitmodules"):
        jobs.make_small(packs, MAIN, "files", bad, limits, FsckPolicy())
    small = StorageLimits(inline_pack_bytes_max=1200)
    good = commit(history, b"abc", write(b"a", 0, 3))
    with pytest.raises(TooMuchWork):
        jobs.make_small(packs, MAIN, "files", good, small, FsckPolicy())
    with pytest.raises(TooMuchWork):
        at_once(
            lambda: jobs.make_small(packs, MAIN, "files", good, limits, FsckPolicy()),
            Patience(1, 1 << 20),
        )


def test_folders_made_on_the_way_count_as_work(tmp_path: Path) -> None:
    """A hundred actions that moved a large folder to and fro took the event loop for seconds."""
    history = StoredHistory(tmp_path / "history", 1, 8, "sha1")
    store, limits = history.store, StorageLimits()
    spec = commit(history, b"abc", *(write(b"big/%03d" % n, 0, 3) for n in range(1000)))
    base, _, result = jobs.make_small(store.packs, MAIN, "files", spec, limits, FsckPolicy())
    assert result is not None
    store.add(result.pack)
    packs = store.packs
    open_packs(packs)

    def make(*actions: dict[str, Any]) -> None:
        spec = commit(history, b"abc", *actions) | {"base": base.hex()}
        at_once(
            lambda: jobs.make_small(packs, MAIN, "files", spec, limits, FsckPolicy()), Patience()
        )

    def move(source: bytes, target: bytes) -> dict[str, Any]:
        fields = {"kind": "move", "previous_path": source.hex(), "mode": 0, "content": None}
        return write(target, 0, 0) | fields

    make(write(b"big/new", 0, 3))
    there = [write(b"big/new", 0, 3), move(b"big", b"dir")]
    back = [write(b"dir/new", 0, 2), move(b"dir", b"big")]
    with pytest.raises(TooMuchWork):
        make(*(there + back) * 10)
