"""A push, a consolidation and a prune write down what readers would derive from the new pack."""

import contextlib
import os
from itertools import repeat
from unittest import mock

import pytest
from support.repositories.histories import random_repository
from support.repositories.merging import ids, merge, nothing, pushed_in_steps, switch
from support.repositories.packing import PackStore, PackWriter, commit, git_bytes, object_id, tree

from quorepo.storage.disk.layout import CHANGES_KIND, ENTRIES_KIND, derived_path
from quorepo.storage.disk.unreadable_packs import take_unreadable
from quorepo.storage.errors import DamagedPack
from quorepo.storage.git.tables import commit_graph, entry_types, pack_changes
from quorepo.storage.git.tables.pack_changes_build import write_pack_changes
from quorepo.storage.git.tables.roots import pack_roots
from quorepo.storage.history.history_jobs import cached_history
from quorepo.storage.maintenance import consolidate
from quorepo.storage.maintenance.maintenance_jobs import Consolidate
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs import packfile
from quorepo.storage.packs.index_tables import PackIndex
from quorepo.storage.packs.pack_set import PackCache, PackSet
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE
from quorepo.storage.verify import ingest
from quorepo.storage.workers.jobs import JobContext


@pytest.fixture(autouse=True)
def small_packs_have_files(monkeypatch):
    for module in (ingest, consolidate, commit_graph):
        monkeypatch.setattr(module, "GRAPH_OBJECTS_MIN", 1)
    for module in (ingest, consolidate):
        monkeypatch.setattr(module, "ROOTS_OBJECTS_MIN", 1)
    monkeypatch.setattr(pack_changes, "CHANGES_OBJECTS_MIN", 1)


def reopened(store):
    return PackCache().open(store.layout, store.repository_id, store.digests, store.object_format)


def checked_kinds(store):
    """The kinds of the files that are there, once each was compared with what a reader derives."""
    folder = store.layout.repository(store.repository_id) / "objects/info"
    written = {path: path.read_bytes() for path in folder.iterdir()}
    for path in written:
        path.unlink()
    objects = reopened(store)
    commit_graph.commit_graphs(objects)
    for pack in objects.packs:
        pack_roots(objects, pack)
        write_pack_changes(objects, pack)
    assert written == {path: path.read_bytes() for path in written}
    return sorted(path.suffix for path in written)


def pushed_whole(folder, object_format=ObjectFormat.SHA1):
    source = random_repository(folder / "source", 1, 40, object_format.value)
    store = PackStore(folder / "data", object_format)
    store.add(git_bytes("pack-objects", "--revs", "--all", "--stdout", cwd=source, stdin=b""))
    return store, source


@pytest.mark.parametrize("object_format", list(ObjectFormat))
def test_first_push_writes_roots_and_commit_graph_files(tmp_path, object_format):
    store, _ = pushed_whole(tmp_path, object_format)
    assert checked_kinds(store) == [".commits", ".roots"]


def test_push_of_very_many_commits_defers_the_commit_graph(tmp_path, monkeypatch):
    monkeypatch.setattr(ingest, "_GRAPH_COMMITS_MAX", 5)
    store, _ = pushed_whole(tmp_path)
    assert checked_kinds(store) == [".roots"]


def test_merged_pack_gets_roots_and_commit_graph_files(tmp_path):
    store, _ = pushed_in_steps(tmp_path, 1, 4)
    switch(store, merge(store), list(store.digests))
    assert checked_kinds(store) == [".commits", ".roots"]


def test_pruned_pack_gets_roots_and_commit_graph_files(tmp_path):
    store, source = pushed_whole(tmp_path)
    listed = git_bytes("rev-list", "--objects", "--no-object-names", "b0~1", cwd=source)
    keep = {bytes.fromhex(oid) for oid in listed.decode().split()}
    assert keep < ids(store.packs)
    upload = store.layout.new_upload()
    result = consolidate.merge_packs(store.packs, upload, store.layout, nothing, keep)
    switch(store, result, list(store.digests))
    assert checked_kinds(store) == [".commits", ".roots"]


def test_merge_of_only_the_newer_packs_stores_no_commit_graph(tmp_path):
    """Their generations depend on the older packs, and walks rely on generations."""
    store, _ = pushed_in_steps(tmp_path, 1, 4)
    before = set(store.layout.state_dir.rglob("*.commits"))
    merge(store, store.digests[1:])
    assert set(store.layout.state_dir.rglob("*.commits")) == before


def merge_with_tables(store, digests):
    job = Consolidate(frozenset(digests), store.layout.new_upload(), with_tables=True)
    switch(store, job.run(JobContext(store.description())), digests)
    return sorted(
        path.suffix for path in derived_files(store) if store.digests[-1].hex() in path.name
    )


@pytest.mark.parametrize("kept", [0, 1])
def test_pack_merge_in_a_large_repository_writes_the_same_derived_files_as_a_rebuild(
    tmp_path, kept
):
    store, _ = pushed_in_steps(tmp_path, 1, 4)
    assert merge_with_tables(store, store.digests[kept:]) == [".changes4", ".commits", ".roots"]
    checked_kinds(store)


def test_small_merged_pack_gets_a_changed_path_table_without_loading_commit_graphs(
    tmp_path, monkeypatch
):
    store, _ = pushed_in_steps(tmp_path, 1, 4)
    monkeypatch.setattr(commit_graph, "GRAPH_OBJECTS_MIN", 10_000)
    monkeypatch.setattr(commit_graph, "commit_graphs", mock.Mock(side_effect=AssertionError))
    assert merge_with_tables(store, store.digests[1:]) == [".changes4", ".roots"]


def test_pack_merge_skips_the_changed_path_table_if_it_takes_too_long_to_build(
    tmp_path, monkeypatch
):
    store, _ = pushed_in_steps(tmp_path, 1, 4)
    monkeypatch.setattr(consolidate, "build_pack_changes", lambda *_: all(1 for _ in repeat(1)))
    monkeypatch.setattr(consolidate, "_TABLES_S_FREE", 0.01)
    assert ".changes4" not in merge_with_tables(store, store.digests[1:])


def test_pack_merge_skips_the_changed_path_table_if_another_pack_is_damaged(tmp_path, monkeypatch):
    monkeypatch.setattr(consolidate, "SMALL_CHANGES_OBJECTS_MIN", 1)
    store, oids = two_pushes(tmp_path)
    with damaged(store, oids[4], oids[1]):
        assert ".changes4" not in merge_with_tables(store, store.digests[1:])


@pytest.mark.parametrize("kept_bytes", [0, 200])
def test_truncated_changed_path_table_is_deleted_so_that_it_can_be_rebuilt(tmp_path, kept_bytes):
    """The node derives a table only where it finds no file."""
    store, _ = pushed_whole(tmp_path)
    [pack] = store.packs.packs
    write_pack_changes(store.packs, pack, nothing)
    path = derived_path(pack.path, pack.digest, CHANGES_KIND)
    path.write_bytes(path.read_bytes()[:kept_bytes])
    objects = reopened(store)
    assert pack_changes.pack_changes(objects, objects.packs[0]) is None
    assert not path.exists()


@pytest.mark.parametrize("kept_bytes", [0, 100, -1])
@pytest.mark.parametrize("maker", ["push", "merge"])
def test_large_pack_gets_an_entry_table_that_is_rebuilt_if_damaged(
    tmp_path, monkeypatch, maker, kept_bytes
):
    """A reader of a damaged file sorts the index, and the file is made again."""
    for module in (entry_types, packfile):
        monkeypatch.setattr(module, "TABLE_OBJECTS_MIN", 1)
    if maker == "push":
        store, _ = pushed_whole(tmp_path)
    else:
        store, _ = pushed_in_steps(tmp_path, 1, 4)
        switch(store, merge(store), list(store.digests))
    [stored] = reopened(store).packs
    assert stored.entry_table().types is not None
    path = derived_path(stored.path, stored.digest, ENTRIES_KIND)
    sound = path.read_bytes()
    path.unlink()
    path.write_bytes(sound[:kept_bytes] + b"\xff")
    objects = reopened(store)
    assert list(objects.packs[0].iter_entries()) == list(stored.iter_entries())
    assert not path.exists()
    entry_types.write_entry_table(objects, objects.packs[0])
    assert path.read_bytes() == sound


def two_pushes(folder):
    """A history without derived files, and the ids of its first pack: twice blob, tree, commit."""
    store, oids = PackStore(folder), []
    for contents in ([b"a", b"b"], [b"c"]):
        writer = PackWriter()
        for blob in contents:
            root = tree(("100644", b"file", object_id(BLOB, blob)))
            head = commit(object_id(TREE, root), oids[-1:])
            for kind, content in ((BLOB, blob), (TREE, root), (COMMIT, head)):
                writer.whole(kind, content)
                oids.append(object_id(kind, content))
        store.add(writer.finish())
    for path in derived_files(store):
        path.unlink()
    return store, oids[:6]


def derived_files(store):
    return list(store.path.glob("objects/info/*"))


@contextlib.contextmanager
def damaged(store, oid, mistaken_for=None):
    """The first pack calls the object a tree, or its index points to another object. No read fails
    from that. The end of the block heals the file as a scrub does."""
    pack = reopened(store).packs[0]
    path = pack.path.with_suffix(".idx") if mistaken_for else pack.path
    sound = path.read_bytes()
    wrong = bytearray(sound)
    if mistaken_for:
        for one, other in ((oid, mistaken_for), (mistaken_for, oid)):
            at = 1032 + 24 * pack.object_count + 4 * list(pack.iter_oids()).index(one)
            wrong[at : at + 4] = pack.find(other).to_bytes(4)
    else:
        wrong[pack.find(oid)] = wrong[pack.find(oid)] & 0x8F | TREE << 4
    path.write_bytes(wrong)
    # As if the index had gone bad after the check at its opening.
    with mock.patch.object(PackIndex, "is_sound", return_value=True):
        yield
    path.write_bytes(sound)
    store.layout.damaged.mkdir(exist_ok=True)
    os.utime(store.layout.damaged, (1, 1))


@pytest.mark.parametrize("part", ["pack", "index"])
@pytest.mark.parametrize(
    "derive",
    [entry_types.write_entry_table, pack_roots, commit_graph.commit_graph_of, write_pack_changes],
)
def test_no_derived_file_is_stored_from_a_damaged_pack(tmp_path, monkeypatch, part, derive):
    """Not even by a job that opened the files before they were healed."""
    store, oids = two_pushes(tmp_path)
    monkeypatch.setattr(entry_types, "TABLE_OBJECTS_MIN", 1)
    with damaged(store, oids[0], oids[3] if part == "index" else None):
        before = reopened(store)
        before.get(oids[0])
    derive(before, before.packs[0])
    assert derived_files(store) == []
    assert take_unreadable(store.layout) == {store.digests[0]}
    healed = reopened(store)
    derive(healed, healed.packs[0])
    assert derived_files(store)


def test_table_build_fails_on_a_corrupt_tree_in_another_pack(tmp_path):
    store, oids = two_pushes(tmp_path)
    commit_graph.commit_graphs(reopened(store))
    objects = reopened(store)
    with damaged(store, oids[4], oids[1]), pytest.raises(DamagedPack, match="is not object"):
        write_pack_changes(objects, objects.packs[1])


def test_no_graph_is_stored_while_damage_in_a_small_pack_hides_a_parent(tmp_path, monkeypatch):
    store, oids = two_pushes(tmp_path)
    with damaged(store, oids[5]):
        with monkeypatch.context() as patch:
            patch.setattr(commit_graph, "GRAPH_OBJECTS_MIN", 100)
            objects = reopened(store)
            commit_graph.commit_graphs(PackSet(objects.packs[:1], store.object_format))
        commit_graph.commit_graphs(objects)
    assert derived_files(store) == []


def test_worker_drops_cached_reads_after_a_pack_is_repaired(tmp_path):
    store, oids = two_pushes(tmp_path)
    with damaged(store, oids[4], oids[1]):
        assert cached_history(store.description()).tree(oids[4])[b"file"][1] == oids[0]
    assert cached_history(store.description()).tree(oids[4])[b"file"][1] == oids[3]
