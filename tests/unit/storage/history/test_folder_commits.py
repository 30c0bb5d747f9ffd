"""The last commits of a folder are git's, also when a search is continued or reused."""

import itertools
from types import SimpleNamespace

import pytest
from support.repositories.stored_histories import StoredHistory

from quorepo.storage.git.objects.tree_modes import FOLDER
from quorepo.storage.history.log import folder_commits
from quorepo.storage.history.log.folder_commits import FolderCommits
from quorepo.storage.history.log.log_walk import last_commit_for_path


@pytest.mark.parametrize("seed", [1, 2])
def test_each_entry_gets_the_last_commit_that_changed_it(tmp_path, monkeypatch, seed):
    stored = StoredHistory(tmp_path / "history", seed, 80)
    history, earlier, continued = stored.history, {}, 0
    # Each step takes a second, so a search makes only two steps.
    monkeypatch.setattr(
        folder_commits, "time", SimpleNamespace(monotonic=itertools.count().__next__)
    )
    for tip in map(bytes.fromhex, stored.commits[::-7]):
        root = history.commit(tip).tree
        folders = {name: oid for name, (mode, oid) in history.tree(root).items() if mode == FOLDER}
        for folder, tree in {b"": root, **folders}.items():
            names = list(history.tree(tree))
            traced = FolderCommits(tip, folder, names, 1000, earlier.get(folder)).answer(history)
            slowly = FolderCommits(tip, folder, names, 3).answer(history)
            while slowly.pending:
                continued += 1
                slowly = FolderCommits(tip, folder, names, 3, slowly).answer(history)
            paths = {name: (folder + b"/" + name).lstrip(b"/") for name in names}
            wanted = [(n, last_commit_for_path(history, tip, path)) for n, path in paths.items()]
            assert sorted(traced.found) == sorted(slowly.found) == sorted(wanted)
            earlier[folder] = traced
    assert continued
