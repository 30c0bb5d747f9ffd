"""What new commits changed: their trees and blobs, found by comparing trees with the parents' ones.

Owns the comparison, and what each changed object replaced. Must not know filters or packs.

Only directories that differ are read. By induction over history everything a new commit's tree
holds is then either chosen or at the client, in whatever order the commits are looked at. A file
that merely moved is chosen again, unless so much is chosen without anything at its path before
that reading all trees of the boundary is worth it.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Container, Sequence
from dataclasses import dataclass, field
from itertools import filterfalse

from quorepo.storage.git.builder.pack_part import PackPart, RangePart
from quorepo.storage.git.builder.whole_pack import WholePack
from quorepo.storage.git.objects.tree_deltas import Entry
from quorepo.storage.git.objects.tree_entries import Replaced, TreeEntries, sort_of
from quorepo.storage.git.objects.tree_modes import KIND_OF
from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.git.tables.walk import CommitRange
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE

# Compressed bytes without a predecessor above which moved files are looked for.
_UNEXPLAINED_BYTES_MAX = 32 * 1024


@dataclass
class Selection:
    """The objects that a fetch sends, and the objects that the client is known to have.

    Attributes:
        chosen: maps each object to its offset in the outgoing pack, or to 0 until it is written.
            The first `commit_count` keys are the commits, newest first.
        known: the client's objects that the walk happened to see. Thin deltas may use them as
            bases.
        earlier: maps a chosen object to the object at the same path in a parent commit, which is a
            good base for a new delta.
        whole: a stored pack that is sent in one piece. Its objects are not in `chosen`.
        part: entries that are copied from a stored pack. They are not in `chosen` either.
        ranges: entries that tables of changes have selected, in the order of writing. They are
            not in `chosen` either.
        is_clone: the client has nothing yet.
        is_shallow: its history is cut off somewhere, now or after this fetch.
    """

    chosen: dict[bytes, int] = field(default_factory=dict)
    known: set[bytes] = field(default_factory=set)
    earlier: dict[bytes, bytes] = field(default_factory=dict)
    commit_count: int = 0
    whole: WholePack | None = None
    part: PackPart | None = None
    ranges: list[RangePart] = field(default_factory=list)
    is_clone: bool = True
    is_shallow: bool = False
    exceeds_wants: bool = False  # see `WholePack`

    def __contains__(self, oid: object) -> bool:
        """Returns whether an object is selected. The objects of `whole` do not count."""
        if oid in self.chosen or (self.part is not None and oid in self.part):
            return True
        return any(oid in part for part in self.ranges)

    def __len__(self) -> int:
        """Counts the objects to send, apart from `whole`."""
        in_ranges = sum(map(len, self.ranges))
        return len(self.chosen) + (0 if self.part is None else len(self.part)) + in_ranges

    def take(self, ranges: Sequence[RangePart]) -> None:
        """Adds what tables have selected, each object once. Only tags may be selected later."""
        for place, part in enumerate(ranges):
            older = ranges[:place]
            for others in (self.known, *(one.by_id().keys() for one in older)):
                part.update({}, part.among(others))
            self.drop(part.among(self.chosen.keys()).__contains__)
            if older:
                part.take_over(older)
        self.ranges = [part for part in reversed(ranges) if part.goes_first]
        self.ranges += [part for part in ranges if not part.goes_first]
        # An earlier version lies in a parent's tree, so the client has it unless it is sent.
        self.known.update(filterfalse(self.__contains__, self.earlier.values()))

    def earlier_than(self, oid: bytes) -> tuple[bytes | None, int]:
        """Returns an earlier version of a selected object, and how many versions earlier it is."""
        for part in self.ranges:
            if (offset := part.pack.find(oid)) is not None:
                number, steps = part.earlier_than(part.changes.number_at(offset))
                if steps:
                    return part.pack.oid_numbered(number), steps
        return self.earlier.get(oid), 1

    def drop(self, is_sent: Callable[[bytes], bool]) -> None:
        """Deselects the objects that are sent in another way."""
        commit_count = self.commit_count
        for place, oid in enumerate(list(self.chosen)):
            if is_sent(oid):
                del self.chosen[oid]
                self.commit_count -= place < commit_count


class TreeChanges:
    """Selects for a fetch the trees and blobs that new commits changed against their parents."""

    def __init__(
        self,
        reader: CommitReader,
        selection: Selection,
        commits: CommitRange,
        grafts: Container[bytes],
        keeps_blobs: bool = True,
    ) -> None:
        """Prepares to select what `commits` changed. Without `keeps_blobs`, it selects no blobs,
        and assumes that the client has none."""
        self._reader = reader
        self._selection = selection
        self._commits = commits
        self._grafts = grafts
        self._keeps_blobs = keeps_blobs
        # Commits, and what the client named: it may lack that although it has a commit with it.
        self._kept = frozenset(selection.chosen)
        self._trees = TreeEntries(reader.objects, reader.trees)
        self._renamed: dict[bytes, bytes] = {}  # guesses for `Selection.earlier`

    def take_all(self, count: Callable[[int], None], had: Sequence[bytes]) -> None:
        """Selects the trees and blobs that the new commits changed; reports the total to `count`.

        The oldest commit goes first, so that an object's previous version usually precedes it. A
        commit whose parents are not sent is compared with the client's root trees `had`.
        """
        reader, selection = self._reader, self._selection
        chosen = selection.chosen
        selection.known.update(reader.get(oid).tree for oid in self._commits.boundary)
        for oid in reversed(self._commits.new):
            parents = reader.parents(oid, self._grafts)
            bases = [reader.get(parent).tree for parent in parents]
            self._take(reader.get(oid).tree, bases or list(had))
            count(len(chosen))
        if self._unexplained_bytes() > _UNEXPLAINED_BYTES_MAX:
            self._drop_moved()
        selection.earlier |= self._renamed

    def _take(self, root: bytes, bases: list[bytes]) -> None:
        chosen, known = self._selection.chosen, self._selection.known
        earlier = self._selection.earlier
        pending = [(root, bases)]
        while pending:
            tree, bases = pending.pop()
            if tree in chosen or tree in known or tree in bases:
                continue
            chosen[tree] = 0
            if bases:
                earlier[tree] = bases[0]
            changed, replaced = self._compare(tree, bases)
            added = []
            for mode, name, oid in changed:
                kind = KIND_OF[mode]
                if kind == COMMIT:
                    continue
                is_tree = kind == TREE
                sort = sort_of(mode)
                same_path = [base for was, base in replaced.get(name, ()) if was == sort]
                if is_tree:
                    pending.append((oid, same_path))
                elif self._keeps_blobs and oid not in chosen and oid not in known:
                    chosen[oid] = 0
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
                self._renamed[oid] = former.pop()

    def _compare(self, tree: bytes, bases: Sequence[bytes]) -> tuple[Collection[Entry], Replaced]:
        """Calls `TreeEntries.compared`, and marks the entries of the client's bases as known."""
        known = self._selection.known
        for base in bases:
            if base in known:
                entries = self._trees.read(base)
                known.update([oid for mode, _, oid in entries if self._may_have(mode)])
        return self._trees.compared(tree, bases)

    def _may_have(self, mode: bytes) -> bool:
        """Returns whether a client that has a tree also has its entries of this mode."""
        kind = KIND_OF[mode]
        return kind == TREE or (self._keeps_blobs and kind == BLOB)

    def _unexplained_bytes(self) -> int:
        """Sums the compressed bytes of chosen objects with no previous version, up to a limit."""
        selection = self._selection
        total = 0
        for oid in selection.chosen:
            if oid in self._kept or oid in selection.earlier:
                continue
            located = self._reader.objects.locate(oid)
            if located is not None:
                pack, offset = located
                total += pack.end_of(offset) - offset
                if total > _UNEXPLAINED_BYTES_MAX:
                    break
        return total

    def _drop_moved(self) -> None:
        """Deselects the objects that the client's boundary commits have at any path.

        An object that the client asked for by id stays, because the client may lack it.
        """
        selection = self._selection
        seen: set[bytes] = set()
        pending = [self._reader.get(oid).tree for oid in self._commits.boundary]
        while pending:
            tree = pending.pop()
            if tree in seen:
                continue
            seen.add(tree)
            for mode, _, oid in self._trees.read(tree):
                if KIND_OF[mode] == TREE:
                    pending.append(oid)
                elif self._may_have(mode):
                    seen.add(oid)
        selection.known |= seen
        for oid in [oid for oid in selection.chosen if oid in seen and oid not in self._kept]:
            del selection.chosen[oid]
