"""Ahead and behind are exact with and without a table of changes, and cheap with one."""

import random

import pytest
from support.repositories.packing import PackStore, PackWriter, commit, object_id
from support.repositories.thresholds import set_thresholds

from quorepo.storage.git.tables.pack_changes_build import write_pack_changes
from quorepo.storage.history.history_source import History
from quorepo.storage.history.log import diverging, ranked_walks
from quorepo.storage.history.log.diverging import count_diverging
from quorepo.storage.packs.packfile import COMMIT, TREE
from quorepo.storage.packs.read_budget import TooMuchWork


@pytest.fixture(autouse=True)
def _small_packs_have_tables(monkeypatch):
    set_thresholds(monkeypatch, table_objects_min=0)


def stored(folder, *packs):
    """Returns objects and commit ids. Each pack lists its commits by their parents' numbers."""
    store, oids = PackStore(folder), []
    for commits in packs:
        writer = PackWriter()
        writer.whole(TREE, b"")
        for parents in commits:
            content = commit(object_id(TREE, b""), [oids[n] for n in parents]) + b"%d" % len(oids)
            writer.whole(COMMIT, content)
            oids.append(object_id(COMMIT, content))
        store.add(writer.finish())

    objects = store.packs
    for pack in objects.packs:
        write_pack_changes(objects, pack)
    return objects, oids


@pytest.mark.parametrize("closed_commits", [20, 100])
def test_ahead_and_behind_counts_match_the_ancestor_sets(tmp_path, monkeypatch, closed_commits):
    monkeypatch.setattr(ranked_walks, "_COMMITS_PER_TABLE_CHECK", 2)
    monkeypatch.setattr(diverging, "_RANKS_PER_STEP", 3)
    chance, graph, reached = random.Random(1), [], []
    for number in range(120):
        count = chance.choices(range(4), [1, 30, 6, 1])[0] if number else 0
        graph.append({max(0, number - chance.choice([1, 1, 1, 2, 9])) for _ in range(count)})
        reached.append({number}.union(*(reached[parent] for parent in graph[-1])))
    objects, oids = stored(tmp_path, graph[:closed_commits], graph[closed_commits:])

    history = History(objects)
    for _ in range(500):
        left, right = chance.choices(range(120), k=2)
        expected = len(reached[left] - reached[right]), len(reached[right] - reached[left])
        assert count_diverging(history, oids[left], oids[right]) == expected


def test_a_branch_that_is_far_behind_takes_few_steps(tmp_path):
    objects, oids = stored(tmp_path, [[], [0], *([n] for n in range(1, 1001)), [1]])
    main, branch = oids[-2:]
    assert count_diverging(History(objects, budget=200), main, branch) == (1000, 1)
    assert count_diverging(History(objects), main, branch, at_most=10) == (10, 0)
    assert count_diverging(History(objects), branch, main, at_most=10) == (1, 9)
    with pytest.raises(TooMuchWork):
        count_diverging(History(objects, budget=135), main, branch)
