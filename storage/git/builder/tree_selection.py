"""Selects the trees and blobs of a fetch by reading trees, for commits that no precomputed table
covers.

A commit is compared with its parents, so only the folders that differ are read. By induction over
history, all that a new commit's tree holds is then chosen or at the client.
"""

import os
from collections.abc import Callable, Collection, Container, Iterable, Sequence
from itertools import accumulate

from quorepo.storage.git.objects.tree_deltas import Entry
from quorepo.storage.git.objects.tree_entries import Replaced, TreeEntries, version_kind
from quorepo.storage.git.objects.tree_modes import KIND_OF
from quorepo.storage.git.tables.commit_reader import CommitReader, tree_entry_pattern
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE

# Compressed bytes without a previous version, above which it looks for moved files.
_UNEXPLAINED_BYTES_MAX = 32 * 1024
_SEARCHED_TREES_MAX = 64  # root trees of the client


class TreeSelection:
    """Collects the ids of the trees and blobs that a fetch must send, and of those that the client
    has.

    Attributes:
        chosen: the objects to send.
        known: objects that the client has.
        earlier: maps a chosen object to the one at its path in a parent commit.
        renamed: the same for a new file, as a guess.
    """

    def __init__(
        self, reader: CommitReader, count: Callable[[int], None], *, keeps_blobs: bool
    ) -> None:
        """`count` is called with the number of chosen objects. Without `keeps_blobs`, it chooses no
        files, and assumes that the client has none.
        """
        self.chosen: set[bytes] = set()
        self.known: set[bytes] = set()
        self.earlier: dict[bytes, bytes] = {}
        self.renamed: dict[bytes, bytes] = {}
        self._reader = reader
        self._count = count
        self._keeps_blobs = keeps_blobs
        self._trees = TreeEntries(reader.objects, reader.trees)
        self._entries = tree_entry_pattern(reader.objects.object_format.hash_bytes).findall

    def mark_client_has(self, trees: Iterable[bytes]) -> None:
        """Records that the client has these trees and all below them."""
        self._descend(trees, self.known, self.chosen)

    def select_all(self, trees: Iterable[bytes]) -> None:
        """Adds these trees, and all trees and blobs below them, to the objects that the fetch
        sends.
        """
        self._descend(trees, self.chosen, self.known)

    def select_to_depth(self, roots: Iterable[tuple[bytes, int]], depth_max: int) -> None:
        """Selects the trees and blobs that a `tree:<depth_max>` partial clone filter keeps,
        starting from `roots`, which are (tree id, depth) pairs. It reads a tree again if it finds
        it nearer to a root.
        """
        depths: dict[bytes, int] = {}
        for root in roots:
            pending = [root]
            while pending:
                tree, depth = pending.pop()
                if tree in self.known or depths.get(tree, depth_max) <= depth:
                    continue
                depths[tree] = depth
                self.chosen.add(tree)
                if depth + 1 == depth_max:
                    continue
                for mode, oid in self._entries(self._reader.objects.get(tree)[1]):
                    if KIND_OF[mode] == TREE:
                        pending.append((oid, depth + 1))
                    elif self._may_have(mode) and oid not in self.known:
                        self.chosen.add(oid)
            self._count(len(self.chosen))

    def select_changes(
        self, commits: Sequence[bytes], grafts: Container[bytes], client_trees: Sequence[bytes]
    ) -> None:
        """Selects the trees and blobs that these commits changed; the commits are given newest
        first. One whose parents are not sent is compared with the client's root trees
        `client_trees`, or else with the commit before it.
        """
        reader = self._reader
        last: list[bytes] = []
        for oid in reversed(commits):
            bases = [reader.get(parent).tree for parent in reader.parents(oid, grafts)]
            self._take(tree := reader.get(oid).tree, bases or list(client_trees or last))
            last = [tree]
            self._count(len(self.chosen))

    def deselect_moved(self, client_trees: Sequence[bytes], kept: set[bytes]) -> None:
        """Removes from a fetch the objects that the client already has anywhere in its root trees
        `client_trees`, such as moved files; the objects in `kept` stay. It reads them only if many
        chosen bytes have no previous version.
        """
        located = map(self._reader.objects.located, self.chosen.difference(self.earlier, kept))
        sums = accumulate(pack.end_of(offset) - offset for pack, offset in located)
        if any(total > _UNEXPLAINED_BYTES_MAX for total in sums):
            seen: set[bytes] = set()
            self._descend(client_trees[:_SEARCHED_TREES_MAX], seen, kept)
            self.known |= seen
            self.chosen -= seen

    def _descend(self, trees: Iterable[bytes], found: set[bytes], others: set[bytes]) -> None:
        """Adds the trees and all below them to `found`. Stops at what either set has."""
        get, entries, keeps_blobs = self._reader.objects.get, self._entries, self._keeps_blobs
        for root in trees:
            if root in found or root in others:
                continue
            found.add(root)
            pending = [root]
            while pending:
                for mode, oid in entries(get(pending.pop())[1]):
                    if oid in found or oid in others:
                        continue
                    kind = KIND_OF[mode]
                    if kind == TREE:
                        pending.append(oid)
                    elif kind == COMMIT or not keeps_blobs:
                        continue  # a submodule's commit is no part of it, even if it is stored here
                    found.add(oid)
            self._count(len(self.chosen))

    def _take(self, root: bytes, bases: list[bytes]) -> None:
        """Chooses what differs between the tree `root` and all of the root trees `bases`, and
        records the earlier version at each path."""
        chosen, known = self.chosen, self.known
        earlier = self.earlier

        pending = [(root, bases)]
        while pending:
            tree, bases = pending.pop()
            if tree in chosen or tree in known or tree in bases:
                continue
            if not bases:  # a new folder
                self.select_all([tree])
                continue

            chosen.add(tree)
            earlier[tree] = bases[0]
            changed, replaced = self._compare(tree, bases)

            added = []  # files without an earlier version, which may have been renamed
            for mode, name, oid in changed:
                kind = KIND_OF[mode]
                if kind == COMMIT:
                    continue  # a submodule

                sort = version_kind(mode)
                same_path = [base for was, base in replaced.get(name, ()) if was == sort]
                if kind == TREE:
                    pending.append((oid, same_path))
                elif self._keeps_blobs and oid not in chosen and oid not in known:
                    chosen.add(oid)
                    if same_path:
                        earlier[oid] = same_path[0]
                    elif replaced:
                        added.append((name, oid))

            if added:
                self._guess_renames(added, changed, replaced)

    def _guess_renames(
        self, added: list[tuple[bytes, bytes]], changed: Collection[Entry], replaced: Replaced
    ) -> None:
        """Pairs a folder's new files with its removed ones, by extension and then by name. Build
        tools put a new hash into the name of each version."""
        removed: dict[bytes, list[bytes]] = {}
        for name in sorted(replaced.keys() - {name for _, name, _ in changed}, reverse=True):
            sort, oid = replaced[name][0]
            if sort == BLOB:
                removed.setdefault(os.path.splitext(name)[1], []).append(oid)
        for name, oid in sorted(added):
            if former := removed.get(os.path.splitext(name)[1]):
                self.renamed[oid] = former.pop()

    def _compare(self, tree: bytes, bases: Sequence[bytes]) -> tuple[Collection[Entry], Replaced]:
        """Calls `TreeEntries.compared`, and marks the entries of the client's bases as known."""
        known = self.known
        for base in bases:
            if base in known:
                entries = self._trees.read(base)
                known.update([oid for mode, _, oid in entries if self._may_have(mode)])
        return self._trees.compared(tree, bases)

    def _may_have(self, mode: bytes) -> bool:
        """Returns whether a client that has a tree also has its entries of this mode."""
        kind = KIND_OF[mode]
        return kind == TREE or (self._keeps_blobs and kind == BLOB)
