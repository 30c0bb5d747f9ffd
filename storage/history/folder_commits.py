"""The last commit of every entry of a folder, found in one walk that can be continued.

Each name takes the way of `git log -1 -- NAME`: on to the first parent that has the same entry.
Names that stand at the same commit share the comparison of its trees.
"""

from __future__ import annotations

import heapq
import time

from msgspec import Struct

from quorepo.storage.git.objects.tree_entries import TreeEntries
from quorepo.storage.history.history_jobs import Query
from quorepo.storage.history.history_source import History, is_folder


class Traced(Struct):
    """The progress of a search from `tip` for the last commit of each entry of a folder.

    `found` pairs an entry's name with its last commit. `pending` pairs each remaining name with the
    commit at which its search continues.
    """

    tip: bytes
    found: list[tuple[bytes, bytes]]
    pending: list[tuple[bytes, bytes]]  # the commit at which the search continues


class FolderCommits(Query[Traced]):
    """The query for the last commit that changed each entry of a folder.

    It searches for at most `seconds`. When the walk for an entry reaches the tip of an `earlier`
    search in the same folder, it reuses that search's result. So after a push, only the new commits
    are read.
    """

    label = "folder_commits"
    tip: bytes
    folder: bytes
    names: list[bytes]
    seconds: float
    earlier: Traced | None = None

    def answer(self, history: History) -> Traced:
        history.need_graph()
        walk = _Walk(history, self.folder, self.earlier)
        walk.move(set(self.names), self.tip)
        end = time.monotonic() + self.seconds
        while walk.waiting and time.monotonic() < end:
            walk.step()
        pending = [(name, oid) for oid, names in walk.waiting.items() for name in names]
        return Traced(self.tip, walk.found, pending)


class _Walk:
    def __init__(self, history: History, folder: bytes, earlier: Traced | None) -> None:
        self.found: list[tuple[bytes, bytes]] = []
        self.waiting: dict[bytes, set[bytes]] = {}
        self._history = history
        self._components = folder.split(b"/") if folder else []
        self._earlier = earlier
        self._entries = TreeEntries(history.objects)
        self._queue: list[tuple[int, bytes]] = []  # the newest first, so that names meet again
        self._trees: dict[bytes, bytes | None] = {}

    def move(self, names: set[bytes], commit: bytes) -> None:
        """Queues `names` to be examined at `commit`. May keep and change the set."""
        if commit in self.waiting:
            self.waiting[commit] |= names
        else:
            heapq.heappush(self._queue, (-self._history.commit(commit).date, commit))
            self.waiting[commit] = names

    def step(self) -> None:
        self._history.spend(5)  # a comparison takes as long as several steps of a log
        commit = heapq.heappop(self._queue)[1]
        names = self.waiting.pop(commit)
        if self._earlier is not None and commit == self._earlier.tip:
            self._take_over(self._earlier, names)
        tree = self._tree(commit)
        del self._trees[commit]
        for parent in self._history.commit(commit).parents:
            if not names or tree is None or (base := self._tree(parent)) is None:
                continue
            # In this order, because the last step has found where the entries of `tree` end.
            entries = () if base == tree else self._entries.difference(base, tree)[1]
            changed = names.intersection(entry[1] for entry in entries)
            names -= changed
            if names:
                self.move(names, parent)
            names = changed
        self.found += [(name, commit) for name in names]

    def _take_over(self, earlier: Traced, names: set[bytes]) -> None:
        self._earlier = None
        self.found += [each for each in earlier.found if each[0] in names]
        for name, commit in earlier.pending:
            if name in names:
                self.move({name}, commit)
        names.difference_update(name for name, _ in earlier.found + earlier.pending)

    def _tree(self, commit: bytes) -> bytes | None:
        """The folder in a commit; None if the commit has no such folder."""
        if commit not in self._trees:
            tree: bytes | None = self._history.commit(commit).tree
            for component in self._components:
                entry = self._history.named(tree, component) if tree else None
                tree = entry[1] if entry and is_folder(entry[0]) else None
            self._trees[commit] = tree
        return self._trees[commit]
