"""Checks that a visible ref reaches each wanted object, before every fetch.

A want that is no tip of the client's view is looked for behind the tips. Nothing that only a
deleted or hidden ref reaches passes, and a refusal does not tell whether the object exists.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from quorepo.storage.errors import NotFound
from quorepo.storage.git.objects.tree_modes import KIND_OF
from quorepo.storage.git.tables.commit_reader import CommitReader, tree_entry_pattern
from quorepo.storage.git.tables.walk import ancestors
from quorepo.storage.packs.packfile import BLOB, COMMIT, TAG, TREE


class VisibleObjects:
    """The set of objects that `tips` reach, computed lazily from the newest commits backwards.

    A partial clone fetches objects often, and usually from the newest trees, so reusing an instance
    makes later lookups cheap. The set takes about 100 bytes for each object found.
    """

    def __init__(self, reader: CommitReader, tips: Sequence[bytes]) -> None:
        self._reader = reader
        self._entries = tree_entry_pattern(reader.objects.object_format.hash_bytes)
        self._roots = reader.roots(tips)
        roots = self._roots
        self._found = {*roots.tags, *roots.commits, *roots.trees, *roots.blobs}
        self._trees = self._root_trees()
        self._commits = ancestors(reader, roots.commits)

    def __len__(self) -> int:
        return len(self._found)

    def __contains__(self, oid: object) -> bool:
        """Whether a tip reaches the object. It may be newer than this walk's packs."""
        if oid in self._found:
            return True
        if not isinstance(oid, bytes) or oid not in self._reader.objects:
            return False
        kind = self._reader.objects.object_type(oid)
        if kind == TAG:
            return False  # only refs and tags lead to one, and those were followed
        if kind == COMMIT:
            # Walked on their own: no tree is read for them.
            return self._found_in(oid, ((commit,) for commit in self._commits))
        return self._found_in(oid, self._trees)

    def _found_in(self, oid: bytes, steps: Iterator[Sequence[bytes]]) -> bool:
        for step in steps:
            self._found.update(step)
            if oid in self._found:
                return True
        return False

    def _root_trees(self) -> Iterator[list[bytes]]:
        """Yields, for each reachable root tree, the objects that the walk newly finds in it."""
        entered: set[bytes] = set()
        for root in self._roots.trees:
            yield self._tree(root, entered)
        for commit in ancestors(self._reader, self._roots.commits):
            yield self._tree(self._reader.get(commit).tree, entered)

    def _tree(self, root: bytes, entered: set[bytes]) -> list[bytes]:
        found: list[bytes] = []
        pending = [root]
        while pending:
            tree = pending.pop()
            if tree in entered:
                continue
            entered.add(tree)
            found.append(tree)
            for mode, oid in self._entries.findall(self._reader.objects.get(tree)[1]):
                kind = KIND_OF[mode]
                if kind == TREE:
                    pending.append(oid)
                elif kind == BLOB and oid not in self._found:
                    found.append(oid)
        return found


def check_wants(
    reader: CommitReader,
    wants: Sequence[bytes],
    tips: Sequence[bytes],
    visible: VisibleObjects | None = None,
) -> None:
    """Raises NotFound, in git's words, for a want that no tip reaches or that is missing.

    `visible` lets it reuse an earlier walk from the same tips.
    """
    for want in wants:
        if want not in reader.objects:
            raise _not_ours(want)
    tip_set = set(tips)
    others = [want for want in wants if want not in tip_set]
    if not others:
        return
    if visible is None:
        visible = VisibleObjects(reader, tips)
    for want in others:
        if want not in visible:
            raise _not_ours(want)


def _not_ours(oid: bytes) -> NotFound:
    return NotFound(f"upload-pack: not our ref {oid.hex()}")
