"""Listings of a tree and of changed paths: pages add up to what git lists, and repeat no work."""

import io
import random

import pytest
from support.repositories.packing import PackStore, PackWriter, object_id, tree
from support.repositories.stored_histories import StoredHistory

from quorepo.storage.history import queries, streams
from quorepo.storage.history.files.trees import list_tree
from quorepo.storage.history.history_source import Caches, History
from quorepo.storage.lfs_pointer import Pointer
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import BLOB, TREE
from quorepo.storage.packs.read_budget import TooMuchWork
from quorepo.storage.workers.job_frames import decode, encode

POINTER = Pointer(bytes(range(32)), 12)
SHORTEST_POINTER = b"version http://git-media.io/v/2\noid sha256:%s\nsize 0" % (b"a" * 64)


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    return StoredHistory(tmp_path_factory.mktemp("listings") / "r", 3, 120, twins=True)


@pytest.fixture
def comparisons(monkeypatch):
    """Has an item for each time that two trees were compared."""
    calls, real = [], queries.changed_paths
    monkeypatch.setattr(queries, "changed_paths", lambda *ends: calls.append(1) or real(*ends))
    return calls


def comparison_of(stored, *, renames=True, files_max=1000):
    old, new = stored.tree(stored.commits[-10]), stored.tree(stored.commits[0])
    return queries.Comparison(old, new, (), renames, 50, False, files_max, 1 << 20)


def pages_of(stored, caches, size, **options):
    """Lists the changes as the API does: each page is a new query, and keeps what it read ahead."""
    changes = []
    while True:
        history = History(stored.store.packs, caches)
        query = queries.Changes(comparison_of(stored, **options), len(changes), size)
        page = query.answer(history)
        changes += page.items[:size]
        if len(page.items) > size:
            query.keep(history, page)
        elif not page.more:
            return changes, page.truncated_by


@pytest.mark.parametrize("flags", [(), ("-r",), ("-r", "-t")])
def test_listing_resumed_after_any_path_matches_git(stored, flags):
    history, root = stored.history, stored.tree(stored.commits[0])
    options = {"recursive": "-r" in flags, "with_folders": "-t" in flags}
    shown = "--format=%(objectmode) %(objectname) %(path)"
    expected = stored.lines("ls-tree", *flags, shown, root.hex())
    assert len(expected) > 10

    for count, line in enumerate(["  ", *expected]):
        listed = list_tree(history, root, after=line.split(" ", 2)[2].encode(), **options)
        lines = [f"{mode:06o} {oid.hex()} {path.decode()}" for path, mode, oid in listed]
        assert lines == expected[count:]


def test_an_unsorted_tree_is_listed_in_the_order_of_git(tmp_path, monkeypatch):
    file, folder = (0o100644, bytes(20)), (0o40000, b"\1" * 20)
    trees = {b"root": {b"b": file, b"a": folder, b"a0": file, b"a.c": file, b"a-": folder}}
    history = History(PackStore(tmp_path).packs)
    monkeypatch.setattr(history, "tree", lambda oid: trees.get(oid, {b"x": file}))
    paths = [entry.path for entry in list_tree(history, b"root", recursive=True)]
    assert paths == [b"a-/x", b"a.c", b"a/x", b"a0", b"b"]


def test_blobs_have_the_sizes_of_git_and_each_is_measured_once(stored, monkeypatch):
    history, measured, real = stored.history, [], PackSet.object_size
    monkeypatch.setattr(PackSet, "object_size", lambda *it: measured.append(it[1]) or real(*it))
    files = set()
    for commit in stored.commits[:20]:
        page = queries.Blobs(stored.tree(commit), b"", b"", 1000, lfs_only=False).answer(history)
        listed = stored.lines("ls-tree", "-r", "--format=%(objectsize) %(path)", commit)
        expected = [line for line in listed if not line.startswith("- ")]  # without submodules
        assert [f"{blob.size} {blob.entry.path.decode()}" for blob in page.items] == expected
        files.update(blob.entry.oid for blob in page.items if blob.entry.mode != 0o120000)
    assert {measured.count(oid) for oid in files} == {1}


def test_lfs_pointer_is_detected_even_if_an_earlier_symlink_has_the_same_blob(tmp_path):
    oid = object_id(BLOB, SHORTEST_POINTER)
    root = tree(("120000", b"a", oid), ("100644", b"b", oid), ("100644", b"c", oid))
    store, writer = PackStore(tmp_path), PackWriter()
    writer.whole(BLOB, SHORTEST_POINTER)
    writer.whole(TREE, root)
    store.add(writer.finish())

    query = queries.Blobs(object_id(TREE, root), b"", b"", 10, lfs_only=False)
    pointers = [blob.pointer for blob in query.answer(History(store.packs)).items]
    assert pointers == [None, (b"\xaa" * 32, 0), (b"\xaa" * 32, 0)]


@pytest.mark.parametrize(
    ("content", "is_pointer"),
    [
        (POINTER.blob().replace(b"\n", b"\r\n"), True),
        (b"\n" + POINTER.blob(), True),
        (POINTER.blob() + b"some text\n", False),
    ],
)
def test_a_tree_has_the_lfs_files_that_git_lfs_checks_out(tmp_path, content, is_pointer):
    root = tree(("100644", b"a", object_id(BLOB, content)))
    store, writer = PackStore(tmp_path), PackWriter()
    writer.whole(BLOB, content)
    writer.whole(TREE, root)
    store.add(writer.finish())

    files = queries.LfsFilesOfTree(object_id(TREE, root)).answer(History(store.packs))
    assert files == [POINTER] * is_pointer


@pytest.mark.parametrize("size", [1, 4, 1000])
def test_paging_through_all_changed_files_computes_the_diff_only_once(stored, comparisons, size):
    changes, _ = pages_of(stored, Caches(), size)
    assert len(comparisons) == 1
    ends = stored.commits[-10], stored.commits[0]
    expected = stored.lines("diff-tree", "-r", "-M", "--name-only", *ends)
    assert len(expected) > 10
    assert [change.path.decode() for change in changes] == expected


def test_cached_diff_pages_are_not_reused_for_other_options(stored, monkeypatch):
    monkeypatch.setattr(queries, "_READ_AHEAD", 5)
    caches = Caches()
    for options in ({}, {"renames": False}, {"files_max": 7}, {}):
        whole = comparison_of(stored, **options).changes(stored.history)
        assert pages_of(stored, caches, 2, **options) == whole


def test_cached_diff_pages_count_toward_cache_memory(stored):
    caches = Caches()
    comparison_of(stored).changes(History(stored.store.packs, caches))
    before = caches.estimated_bytes()
    changes, _ = pages_of(stored, caches, 1)
    assert caches.estimated_bytes() - before > 350 * len(changes)


def test_diff_over_budget_writes_no_patch_and_resumes_without_comparing_again(stored, comparisons):
    caches = Caches()
    changes, _ = comparison_of(stored, renames=False).changes(History(stored.store.packs, caches))
    count = len(changes)
    diff = streams.Diff(comparison_of(stored, renames=False), "patch", 3, 1 << 20)
    out = streams.PartList(1 << 20)
    with pytest.raises(TooMuchWork):
        diff.write(History(stored.store.packs, caches, budget=count), out)
    assert not out.parts

    comparisons.clear()
    decode(encode(diff), streams.Diff).write(stored.history, out)
    assert not comparisons
    assert out.parts[-1].files == count


def test_streamed_bytes_come_in_full_chunks_however_they_are_written(monkeypatch):
    monkeypatch.setattr(streams, "CHUNK_BYTES", 10)
    chance, file = random.Random(1), io.BytesIO()
    pieces = [chance.randbytes(chance.choice([0, 1, 3, 9, 10, 11, 20, 35])) for _ in range(200)]
    writer = streams.PartWriter(file, lambda _size: None)
    for piece in pieces:
        assert writer.write(piece) == len(piece)
    writer.finish()

    content = b"".join(pieces)
    chunks = [content[start : start + 10] for start in range(0, len(content), 10)]
    parts = [streams.PART_HEADER.pack(b"B", len(chunk)) + chunk for chunk in chunks]
    assert file.getvalue() == b"".join(parts)
