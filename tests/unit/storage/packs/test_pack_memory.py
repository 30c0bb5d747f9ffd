"""What open packs keep is counted, and a cache closes packs to stay within its limit."""

import gc
import tracemalloc

import pytest
from support.repositories.packing import PackStore, PackWriter, commit, object_id

from quorepo.storage.git.tables import commit_graph
from quorepo.storage.git.tables.commit_graph import commit_graphs
from quorepo.storage.git.tables.commit_reader import CommitCache, CommitReader
from quorepo.storage.git.tables.roots import pack_roots
from quorepo.storage.packs.pack_set import PackCache
from quorepo.storage.packs.packfile import COMMIT, TREE
from quorepo.storage.packs.read_budget import ThreadBudget, TooMuchWork, run_with_budget

EMPTY_TREE = object_id(TREE, b"")


def history(folder, packs, commits, parents=1):
    """Returns a repository in which each commit's parents are the commits before it."""
    store = PackStore(folder)
    store.commits = []
    for _ in range(packs):
        writer = PackWriter()
        writer.whole(TREE, b"")
        for _ in range(commits):
            content = commit(EMPTY_TREE, store.commits[-parents:], message=folder.name.encode())
            writer.whole(COMMIT, content)
            store.commits.append(object_id(COMMIT, content))
        store.add(writer.finish())
    return store


def read_everything(objects):
    for graph in commit_graphs(objects):
        graph.oid_at(0)
    for pack in objects.packs:
        pack_roots(objects, pack)
    for number in range(64):  # misses make the set index its small packs
        assert bytes([number]) * 20 not in objects


def traced_bytes(function):
    tracemalloc.start()
    try:
        kept = function()
        gc.collect()
        return kept, tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()


def with_long_budget(function):
    budget = ThreadBudget()
    budget.extend()
    return run_with_budget(function, budget)


@pytest.mark.parametrize(
    "shape", [(30, 1, 1), (3, 400, 1), (2, 1000, 2), (1, 3000, 1), (2, 100, 50)], ids=str
)
def test_estimated_memory_is_close_to_measured_memory(tmp_path, shape):
    store = history(tmp_path, *shape)
    read_everything(store.packs)  # writes the derived files

    def opened():
        objects = store.description().open(PackCache(cache_bytes_max=0))
        read_everything(objects)
        return objects

    objects, real = traced_bytes(opened)

    counted = sum(part.kept_bytes for part in objects.counted_parts())
    assert 0.75 * real < counted < 2 * real


@pytest.mark.parametrize("holds_last", [False, True])
def test_cache_closes_packs_when_over_its_memory_limit(tmp_path, holds_last):
    stores = [history(tmp_path / str(number), 1, 200) for number in range(20)]
    cache = PackCache(kept_bytes_max=400_000, holds_last=holds_last)

    for store in stores:
        read_everything(store.description().open(cache))

    assert 2 <= cache.open_packs <= 4


def test_worker_keeps_its_last_repository_open_even_over_the_memory_limit(tmp_path):
    store, cache = history(tmp_path, 3, 200), PackCache(kept_bytes_max=1000, holds_last=True)

    read_everything(store.description().open(cache))
    cache.trim()

    assert cache.open_packs == 3


@pytest.fixture
def octopuses(tmp_path, monkeypatch):
    """Three small packs, of which the edge may hold only one parsed."""
    monkeypatch.setattr(commit_graph, "_HEAVY_BYTES_MIN", 300_000)
    monkeypatch.setattr(commit_graph, "_PARSED_BYTES_MAX", 1_000_000)
    return history(tmp_path, 3, 250, parents=30)


def generations(store):
    reader = CommitReader(store.description().open(PackCache()))
    commits = [reader.get(oid) for oid in store.commits]
    return [one.generation - one.date for one in commits]


def test_each_small_pack_of_octopus_merges_gets_a_commit_graph_file(octopuses, monkeypatch):
    objects = octopuses.description().open(PackCache())

    graphs = with_long_budget(lambda: commit_graphs(objects))

    assert [graph.parsed_bytes for graph in graphs] == [0, 0, 0]
    monkeypatch.setattr(commit_graph, "scan_commits", None)
    assert generations(octopuses) == list(range(750))


def test_generations_are_right_when_packs_are_read_children_first(octopuses):
    octopuses.digests.reverse()
    assert generations(octopuses) == list(range(750))


@pytest.mark.parametrize("graph_objects_min", [1, 2000], ids=["large packs", "small packs"])
def test_parsing_a_long_history_outside_a_worker_raises_too_much_work(
    tmp_path, monkeypatch, graph_objects_min
):
    store = history(tmp_path, 3, 100)
    monkeypatch.setattr(commit_graph, "GRAPH_OBJECTS_MIN", graph_objects_min)
    monkeypatch.setattr(commit_graph, "_PARSED_BYTES_MAX", 100_000)
    objects = store.description().open(PackCache())

    for _ in range(3):
        with pytest.raises(TooMuchWork):
            with_long_budget(lambda: commit_graphs(objects))

    assert generations(store) == list(range(300))


def test_commit_cache_memory_estimate_includes_parents(octopuses):
    cache = CommitCache()
    reader = CommitReader(octopuses.description().open(PackCache()), cache)
    reader.get(octopuses.commits[0])

    _, real = traced_bytes(lambda: [reader.get(oid) for oid in octopuses.commits])

    assert 0.8 * real < cache.estimated_bytes() < 2 * real
