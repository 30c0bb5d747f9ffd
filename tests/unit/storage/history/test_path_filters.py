"""The history of a path reads trees only where the table of changes names the path."""

import itertools
import random
import re
from unittest import mock

import pytest
from support.git import git
from support.git_http import StoredRepository
from support.repositories import stored_histories
from support.repositories.packing import PackStore

from quorepo.storage.git.tables import pack_changes
from quorepo.storage.git.tables.pack_changes_build import write_pack_changes
from quorepo.storage.history.history_source import History
from quorepo.storage.history.log import first_parents
from quorepo.storage.history.log.log_walk import LogQuery, commits_of
from quorepo.storage.objectformat import ObjectFormat


def put(path, text="x", mode=644):
    return f"M {mode} inline {path}\ndata {len(text)}\n{text}\n"


CHANGES = [
    put("a/f") + put("b/f", "y") + put("turns"),
    put("a/f", "z") + put("b/f", "z"),  # two folders become the same tree
    put("a/f", "z", 755),
    "D turns\n" + put("turns/into/folder"),
    "R a moved/a\n",
    "".join(put(f"many/{number}") for number in range(600)),
    "D turns\n" + put("turns"),
    "D many\n",
    *(put("busy", str(number)) for number in range(100)),
]
PATHS = ["a", "a/f", "b/f", "turns", "turns/into/folder", "moved/a/f", "many/599", "never/there"]


@pytest.fixture(scope="module")
def repository(tmp_path_factory):
    folder = tmp_path_factory.mktemp("paths")
    git("init", "--quiet", "--bare", "--initial-branch=main", str(folder / "source"))
    stream = "".join(
        f"commit refs/heads/main\ncommitter C <c@x> {number} +0000\ndata 1\nc\n{change}"
        for number, change in enumerate(CHANGES)
    )
    git("fast-import", "--quiet", cwd=folder / "source", stdin=stream.encode())
    repository = StoredRepository(folder / "source", folder / "data")
    objects = repository.objects()
    write_pack_changes(objects, *objects.packs)
    with mock.patch.object(pack_changes, "CHANGES_OBJECTS_MIN", 0):
        yield repository


@pytest.mark.parametrize("path", PATHS)
def test_path_filtered_log_matches_git_and_reads_few_trees(repository, path):
    history = History(repository.objects())
    query = LogQuery(tuple(repository.view().tips()), paths=(path.encode(),))
    with mock.patch.object(history, "read", wraps=history.read) as read:
        found = [oid.hex() for oid in commits_of(history, query)]
    assert found == git("rev-list", "main", "--", path, cwd=repository.source).stdout.split()
    assert read.call_count < 20


def test_cached_commits_that_do_not_touch_the_path_cost_no_budget(repository):
    query = LogQuery(tuple(repository.view().tips()), paths=(b"a/f",))
    found = list(commits_of(History(repository.objects()), query))
    assert list(commits_of(History(repository.objects(), budget=40), query)) == found


def stored_with_wrong_clocks(folder, chance):
    """Returns a history's commits, and its objects in three packs that overlap and have tables."""
    commands = stored_histories.moving_history(chance.random(), 150, ObjectFormat.SHA1)
    commands = re.sub(
        rb"(?m)^(committer .*> )(\d+)",
        lambda found: (
            found[1] + b"%d" % (int(found[2]) // 10 * 10 + chance.choice([0, 0, 0, -60, 60]))
        ),
        commands,
    )
    # Then some merges have their first parent in an older pack than their second.
    commands = re.sub(rb"from (:\d+)\nmerge (:\d*[02468])\n", rb"from \2\nmerge \1\n", commands)
    with mock.patch.object(stored_histories, "moving_history", return_value=commands):
        stored = stored_histories.StoredHistory(folder, 0, 0)
    store, commits = PackStore(folder / "parts", ObjectFormat.SHA1), stored.commits
    for revisions in (
        [commits[90]],
        [commits[40], f"^{commits[90]}"],
        [*commits, f"^{commits[90]}"],
    ):
        wanted = "".join(f"{one}\n" for one in revisions).encode()
        store.add(stored.git("pack-objects", "--revs", "--stdout", "-q", stdin=wanted))
    for pack in store.packs.packs:
        write_pack_changes(store.packs, pack)
    return [bytes.fromhex(commit) for commit in commits], store.packs


@pytest.mark.parametrize("seed", [1, 3])
def test_path_filtered_log_is_the_same_with_and_without_changed_path_tables(
    tmp_path, monkeypatch, seed
):
    monkeypatch.setattr(pack_changes, "CHANGES_OBJECTS_MIN", 0)
    monkeypatch.setattr(first_parents, "_RANKS_PER_STEP", 7)
    chance = random.Random(seed)
    commits, objects = stored_with_wrong_clocks(tmp_path / "history", chance)
    history = History(objects)
    names = [b"file1", b"file2", *(b"moved%d" % number for number in range(9))]
    paths = [b"d", *map(b"".join, itertools.product([b"", b"d/", b"d/e/"], names))]
    for _ in range(300):
        query = LogQuery(
            tuple(chance.sample(commits[:60], chance.choice([1, 2, 5]))),
            paths=tuple(chance.sample(paths, chance.choice([1, 1, 4]))),
            since=chance.choice([None, history.commit(chance.choice(commits[60:])).date]),
            first_parent=chance.random() < 0.2,
            follow=chance.random() < 0.5,
        )
        with mock.patch.object(first_parents, "pack_changes", return_value=None):
            expected = list(commits_of(history, query))
        assert list(commits_of(history, query)) == expected, query
