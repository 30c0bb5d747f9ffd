"""Forks share what was read from a linked pack, but neither their objects nor past damage."""

import copy
import gc
import os
import shutil
import weakref
from unittest import mock

import pytest
from support.repositories.packing import PackStore, PackWriter, commit, object_id, tree

from quorepo.storage.disk.fork_folders import Fork, make_forks
from quorepo.storage.disk.layout import CHANGES_KIND, COMMITS_KIND, ENTRIES_KIND, derived_path
from quorepo.storage.disk.mapped_files import discard_derived
from quorepo.storage.disk.unreadable_packs import expire_open_files, take_unreadable
from quorepo.storage.errors import AbsentPack, NotFound
from quorepo.storage.git.builder.small_fetch import try_load_graphs
from quorepo.storage.git.tables import commit_graph, entry_types, pack_changes
from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.git.tables.derived import has_derived, write_derived
from quorepo.storage.git.tables.pack_changes_build import write_pack_changes
from quorepo.storage.packs import packfile
from quorepo.storage.packs.open_packs import open_newest
from quorepo.storage.packs.pack_set import PackCache
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE
from quorepo.storage.packs.read_budget import ReadBudget, run_with_budget

FIRST_BLOB = object_id(BLOB, b"0")
FIRST_ENTRY = 12


def push(store, blob, parents):
    """Adds a pack of one commit, and returns the commit's id."""
    root = tree(("100644", b"file", object_id(BLOB, blob)))
    head = commit(object_id(TREE, root), parents)
    writer = PackWriter()
    for kind, content in ((BLOB, blob), (TREE, root), (COMMIT, head)):
        writer.whole(kind, content)
    store.add(writer.finish())
    return object_id(COMMIT, head)


@pytest.fixture
def source(tmp_path):
    """A repository of five packs, none of which is open. `commits` has its history."""
    store = PackStore(tmp_path)
    store.commits = []
    for number in range(5):
        store.commits.append(push(store, b"%d" % number, store.commits[-1:]))
    store.cache = PackCache()
    return store


@pytest.fixture
def with_derived_files(source, monkeypatch):
    monkeypatch.setattr(commit_graph, "GRAPH_OBJECTS_MIN", 1)
    monkeypatch.setattr(pack_changes, "CHANGES_OBJECTS_MIN", 1)
    for module in (packfile, entry_types):
        monkeypatch.setattr(module, "TABLE_OBJECTS_MIN", 1)


def fork_of(source, name):
    """Makes a fork that is read through the same cache."""
    wanted = Fork(name, source.repository_id, source.object_format, tuple(source.digests))
    assert make_forks(source.layout, [wanted], ())

    fork = copy.copy(source)
    fork.repository_id = name
    fork.path = source.layout.repository(name)
    fork.digests = list(source.digests)
    return fork


def first_pack(store):
    return store.layout.pack_paths(store.repository_id, store.digests[0])[0]


def set_first_type(store, kind):
    """Changes the type of the first blob in place. No read fails from that."""
    contents = bytearray(first_pack(store).read_bytes())
    contents[FIRST_ENTRY] = contents[FIRST_ENTRY] & 0x8F | kind << 4
    overwrite(first_pack(store), contents)


def overwrite(path, contents):
    """Changes a file as a bad disk does, without a new timestamp."""
    before = path.stat()
    path.write_bytes(contents)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def derive(objects):
    entry_types.write_entry_table(objects, objects.packs[0])
    write_pack_changes(objects, objects.packs[0])


def test_new_fork_reuses_the_open_packs_and_caches_of_its_source(source):
    assert try_load_graphs(source.packs)
    blob = source.packs.get(FIRST_BLOB)[1]
    tip = CommitReader(source.packs).get(source.commits[-1])
    objects = fork_of(source, "fork").packs

    assert open_newest(objects, [1 << 30] * len(objects.packs))
    with mock.patch.object(packfile, "inflate", side_effect=AssertionError):
        assert run_with_budget(lambda: objects.get(FIRST_BLOB), ReadBudget()) == (BLOB, blob)
    assert CommitReader(objects).get(source.commits[-1]) is tip


def test_a_fork_sees_only_its_own_objects(source):
    stores = [source, fork_of(source, "one"), fork_of(source, "other")]
    blobs = [store.repository_id.encode() for store in stores]
    heads = [push(*pair, source.commits[-1:]) for pair in zip(stores, blobs, strict=True)]

    for _ in range(40):  # also once all is cached, and the small packs are indexed
        for store, own in zip(stores, heads, strict=True):
            objects = store.packs
            graphs = commit_graph.commit_graphs(objects)
            assert {oid for graph in graphs for oid in graph.oids()} == {*source.commits, own}
            for head, blob in zip(heads, blobs, strict=True):
                if head == own:
                    assert objects.get(object_id(BLOB, blob)) == (BLOB, blob)
                    continue
                assert object_id(BLOB, blob) not in objects
                with pytest.raises(NotFound):
                    CommitReader(objects).get(head)


@pytest.mark.parametrize("order", [1, -1])
def test_fork_with_missing_parents_does_not_alter_its_sources_generation_numbers(source, order):
    partial = fork_of(source, "partial")
    del partial.digests[:3]
    for store in [partial, source][::order]:
        commit_graph.commit_graphs(store.packs)

    commits = map(CommitReader(source.packs).get, source.commits)
    assert [one.generation - one.date for one in commits] == [0, 1, 2, 3, 4]


def test_all_forks_read_correct_objects_again_once_their_shared_pack_is_repaired(source):
    stores = [source, fork_of(source, "before")]
    set_first_type(source, TREE)
    running = [store.packs for store in stores]
    for objects in running:
        assert objects.get(FIRST_BLOB)[0] == TREE
        assert entry_types.entry_types(objects, objects.packs[0])[0] == TREE

    set_first_type(source, BLOB)
    expire_open_files(source.layout)

    for store in [*stores, fork_of(source, "after")]:
        objects = store.packs
        assert objects.get(FIRST_BLOB)[0] == BLOB
        assert entry_types.entry_types(objects, objects.packs[0])[0] == BLOB


def test_corrupt_read_affects_neither_derived_files_nor_later_forks(source, with_derived_files):
    source.layout.suspects.mkdir(parents=True)  # or the first report would expire all open files
    set_first_type(source, TREE)
    assert source.packs.get(FIRST_BLOB)[0] == TREE
    set_first_type(source, BLOB)

    fork = fork_of(source, "fork")
    entry_types.write_entry_table(fork.packs, fork.packs.packs[0])

    assert not has_derived(fork.packs.packs[0], ENTRIES_KIND)
    assert take_unreadable(source.layout) == {source.digests[0]}
    assert fork_of(source, "later").packs.get(FIRST_BLOB)[0] == BLOB


def test_packs_with_equal_digests_but_different_files_share_no_cache(source):
    copied, evicted = fork_of(source, "copied"), fork_of(source, "evicted")
    for store in (copied, evicted):
        first_pack(store).unlink()
    shutil.copy2(first_pack(source), first_pack(copied))
    set_first_type(source, TREE)

    assert source.packs.get(FIRST_BLOB)[0] == TREE
    assert copied.packs.get(FIRST_BLOB)[0] == BLOB
    with pytest.raises(AbsentPack):
        evicted.packs.get(FIRST_BLOB)


def test_forks_share_derived_files_until_one_is_found_damaged(source, with_derived_files):
    derive(source.description().open(PackCache()))
    assert pack_changes.pack_changes(source.packs, source.packs.packs[0])
    expected = CommitReader(source.packs).get(source.commits[0])
    fork = fork_of(source, "fork")
    running = fork.packs
    with mock.patch("mmap.mmap", side_effect=AssertionError):
        assert CommitReader(running).get(source.commits[0]) == expected
        assert pack_changes.pack_changes(running, running.packs[0])

    path = derived_path(first_pack(source), source.digests[0], COMMITS_KIND)
    overwrite(path, path.read_bytes().replace(expected.tree, bytes(20)))
    assert CommitReader(running).get(source.commits[0]) != expected
    discard_derived(path)  # the fork keeps its link

    for store in (fork, source):
        assert CommitReader(store.packs).get(source.commits[0]) == expected


def test_fork_created_before_the_derived_files_builds_its_own(source, with_derived_files):
    fork = fork_of(source, "fork")
    derive(source.description().open(PackCache()))
    assert try_load_graphs(source.packs)

    derive(fork.packs)

    for kind in (COMMITS_KIND, ENTRIES_KIND, CHANGES_KIND):
        assert has_derived(fork.packs.packs[0], kind)


def test_a_pack_stays_open_until_its_last_link_is_removed(source):
    fork, unread = fork_of(source, "fork"), fork_of(source, "unread")
    shared = weakref.ref(unread.packs.packs[0].shared)
    assert try_load_graphs(source.packs)

    shutil.rmtree(source.path)
    source.cache.drop_deleted_packs()
    assert fork.packs.packs[0].shared is shared()
    assert fork.packs.get(FIRST_BLOB) == (BLOB, b"0")

    for store in (fork, unread):
        shutil.rmtree(store.path)
    source.cache.drop_deleted_packs()
    gc.collect()
    assert shared() is None


def test_a_derived_file_that_is_not_written_warns_unless_its_pack_is_gone(source, caplog):
    pack = source.packs.packs[0]
    path = derived_path(pack.path, pack.digest, COMMITS_KIND)
    path.mkdir(parents=True)
    write_derived(pack, COMMITS_KIND, b"")
    assert caplog.messages == ["could not write a derived file"]

    shutil.rmtree(os.path.commonpath([path, pack.path]))
    write_derived(pack, COMMITS_KIND, b"")
    assert len(caplog.messages) == 1
