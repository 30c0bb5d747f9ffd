"""The last commit of every entry of a folder, found in one walk that can be continued.

Each name takes the way of `git log -1 -- NAME`: on to the first parent that has the same entry.
Names that stand at the same commit share the comparison of its trees. With a table of changes, they
skip the commits that change none of them, and most need no comparison at all.
"""

import heapq
import time
from collections.abc import Sequence

from msgspec import Struct

from quorepo.storage.git.objects.tree_entries import TreeEntries
from quorepo.storage.git.objects.tree_modes import FOLDER, GITLINK
from quorepo.storage.git.tables.pack_changes import path_hash
from quorepo.storage.history.history_jobs import Query
from quorepo.storage.history.history_source import History
from quorepo.storage.history.log.first_parents import (
    FirstParents,
    first_parent_walkers,
    walker_with,
)

_NAMES_PER_STEP = 200  # of a budget


class FolderProgress(Struct):
    """The progress of a search from `tip` for the last commit of each entry of a folder.

    `found` pairs an entry's name with its last commit. `pending` pairs each remaining name with the
    commit at which its search continues.
    """

    tip: bytes
    found: list[tuple[bytes, bytes]]
    pending: list[tuple[bytes, bytes]]  # the commit at which the search continues


class FolderCommits(Query[FolderProgress]):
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
    earlier: FolderProgress | None = None

    def answer(self, history: History) -> FolderProgress:
        """Searches for the last commit of each entry of a folder until the time limit, and returns
        what is found and what is pending.
        """
        history.require_commit_graph()
        walk = _Walk(history, self.tip, self.folder, self.names, self.earlier)
        end = time.monotonic() + self.seconds
        while walk.waiting and time.monotonic() < end:
            walk.step()
        pending = [(name, oid) for oid, names in walk.waiting.items() for name in names]
        return FolderProgress(self.tip, walk.found, pending)


class LastCommitsOfEntries(Query[list[bytes]]):
    """The query for the last commit that changed each of these paths, which `tip` must have."""

    label = "last_commits"
    starts_in = "loop"
    tip: bytes
    paths: list[bytes]

    def answer(self, history: History) -> list[bytes]:
        """Returns the last commit that changed each requested path, with one walk per folder."""
        history.require_commit_graph()
        places = [path.rpartition(b"/")[::2] for path in self.paths]
        folders: dict[bytes, list[bytes]] = {}
        for folder, name in places:
            folders.setdefault(folder, []).append(name)

        found: dict[bytes, dict[bytes, bytes]] = {}
        for folder, names in folders.items():
            walk = _Walk(history, self.tip, folder, names, None)
            while walk.waiting:
                walk.step()
            found[folder] = dict(walk.found)
        return [found[folder][name] for folder, name in places]


class _Walk:
    def __init__(
        self,
        history: History,
        tip: bytes,
        folder: bytes,
        names: Sequence[bytes],
        earlier: FolderProgress | None,
    ) -> None:
        self.found: list[tuple[bytes, bytes]] = []
        self.waiting: dict[bytes, set[bytes]] = {}
        self._history = history
        self._components = folder.split(b"/") if folder else []
        self._earlier = earlier
        self._entries = TreeEntries(history.objects)
        self._queue: list[tuple[int, bytes]] = []  # the newest first, so that names meet again
        self._trees: dict[bytes, bytes | None] = {}
        self._lines = first_parent_walkers(history)
        self._tip = tip
        self._tip_tree: bytes | None = None

        prefix = folder + b"/" if folder else b""
        history.charge_memory(len(names) * len(prefix))
        self._hashes = {name: path_hash(prefix + name) for name in names}
        self._by_hash: dict[int, list[bytes]] = {}
        for name, value in self._hashes.items():
            self._by_hash.setdefault(value, []).append(name)
        self.move(set(names), tip)

    def move(self, names: set[bytes], commit: bytes) -> None:
        """Queues `names` to be examined at `commit`. May keep and change the set."""
        if commit in self.waiting:
            self.waiting[commit] |= names
        else:
            heapq.heappush(self._queue, (-self._history.commit(commit).date, commit))
            self.waiting[commit] = names

    def step(self) -> None:
        """Examines the newest queued commit, and passes the entries that it did not change on to
        its ancestors.
        """
        commit = heapq.heappop(self._queue)[1]
        names = self.waiting.pop(commit)
        if self._earlier is not None and commit == self._earlier.tip:
            self._take_over(self._earlier, names)

        if names and (found := walker_with(self._lines, commit)):
            reached = self._skip(*found, names)
            if names and reached != commit:
                self.move(names, reached)
                return
        if names:
            self._compare(commit, names)

    def _skip(self, line: FirstParents, rank: int, names: set[bytes]) -> bytes:
        """Follows first parents for as long as the table of changes suffices, and returns the first
        commit whose trees must be compared. Removes the names that it has found from `names`.
        """
        self._history.spend(len(names) / _NAMES_PER_STEP)
        hashes = set(map(self._hashes.__getitem__, names))

        # The walk must not pass the tip of the earlier search, whose results it can reuse.
        table = line.table
        floor = table.rank(self._earlier.tip) if self._earlier else None
        if floor is None or floor > rank:
            floor = -1

        while True:
            self._history.spend()
            rank = line.skip(rank, hashes, floor=floor)
            commit = line.oid(rank)
            changing = list(table.changing(rank, hashes))
            if not changing or rank <= floor:
                return commit

            for value in changing:
                matching = names.intersection(self._by_hash[value])
                if not all(self._is_first(line, rank, name) for name in matching):
                    return commit
                self.found += [(name, commit) for name in matching]
                names -= matching
                hashes.remove(value)
            if not names:
                return commit

    def _is_first(self, line: FirstParents, rank: int, name: bytes) -> bool:
        """Whether the table shows that no commit before `rank` has the entry's object.

        An entry is the same all along its way, so it is the one that the tip has.
        """
        if not line.table.is_closed:
            return False
        if self._tip_tree is None:
            self._tip_tree = self._tree(self._tip)
        entry = self._history.child(self._tip_tree, name) if self._tip_tree else None
        number = line.number(entry[1]) if entry and entry[0] != GITLINK else None
        return number is not None and line.table.first(number) == rank

    def _compare(self, commit: bytes, names: set[bytes]) -> None:
        """Passes each entry on to the first parent in which it is equal. The other entries were
        last changed by this commit.
        """
        self._history.spend(5)  # a comparison takes as long as several steps of a log
        tree = self._tree(commit)
        del self._trees[commit]
        for parent in self._history.commit(commit).parents:
            if not names or tree is None or (base := self._tree(parent)) is None:
                continue
            # In this order, because the last step has found where the entries of `tree` end.
            entries = () if base == tree else self._entries.changes(base, tree)[1]
            changed = names.intersection(entry[1] for entry in entries)
            names -= changed
            if names:
                self.move(names, parent)
            names = changed
        self.found += [(name, commit) for name in names]

    def _take_over(self, earlier: FolderProgress, names: set[bytes]) -> None:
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
                tree = entry[1] if entry and entry[0] == FOLDER else None
            self._trees[commit] = tree
        return self._trees[commit]
