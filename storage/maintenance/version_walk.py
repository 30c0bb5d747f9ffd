"""Finds the versions of each file and folder, the newest first, in the packs that are being merged.

The packs may hold any part of a history, so a missing commit or tree just ends a step.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

from quorepo.storage.git.objects.tree_entries import TreeEntries
from quorepo.storage.git.objects.tree_modes import KIND_OF
from quorepo.storage.git.tables.commit_graph import Commit, scan_commits
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import BLOB, TREE, PackFile

_OBJECTS_MAX: Final = 1_000_000  # about 250 MB; older objects keep their stored form


class Version(NamedTuple):
    """A tree or blob, and the object at the same path in an adjacent commit."""

    oid: bytes
    neighbour: bytes | None


class VersionWalk:
    """Groups trees and blobs into *lineages*, each with the versions of one path across renames, as
    candidates for delta compression.

    `lineages` has them by object type. The first `tip_count` of them begin in the first commit.
    """

    def __init__(self, packs: PackSet, islands: Mapping[bytes, int]) -> None:
        self.lineages: dict[int, list[list[Version]]] = {TREE: [], BLOB: []}
        self.tip_count: dict[int, int] = {}
        self.lineage_of: dict[bytes, list[Version]] = {}
        self._at_path: dict[tuple[int, int], list[Version]] = {}  # by type and the path's hash
        self._packs = packs
        self._islands = islands  # by commit; empty if they are unknown
        self._trees = TreeEntries(packs)

    def run(self, head: bytes | None, done: PackFile | None, must_stop: Callable[[], bool]) -> None:
        """Walks the commits, starting at `head`, and collects the versions of each path.

        Of the pack `done`, which was searched before, it visits only the tips and the parents of
        other packs' commits.
        """
        commits: dict[bytes, Commit] = {}
        for pack in self._packs.packs:
            if pack is not done:
                commits |= scan_commits(self._packs, pack)
        if done is not None:
            commits = _borders(scan_commits(self._packs, done), commits, head) | commits
        for oid, neighbour in _with_neighbours(commits, head, self._islands):
            pending = [(commits[oid].tree, commits[neighbour].tree if neighbour else None, 0)]
            while pending:
                if len(self.lineage_of) >= _OBJECTS_MAX or must_stop():
                    return
                pending += self._visit(*pending.pop())
            if not self.tip_count:
                self.tip_count = {kind: len(found) for kind, found in self.lineages.items()}

    def _visit(
        self, tree: bytes, neighbour: bytes | None, path: int
    ) -> Iterator[tuple[bytes, bytes | None, int]]:
        """Adds a tree and its new files, and yields the folders in which it differs."""
        if (version := self._add(TREE, tree, neighbour, path)) is None:
            return
        if version.neighbour is None:
            changed, replaced = self._trees.read(tree), {}
        else:
            own, others = self._trees.difference(tree, version.neighbour)
            changed = sorted(own)  # so that equal packs merge into equal bytes
            replaced = {(KIND_OF[mode], name): oid for mode, name, oid in others}
        for mode, name, oid in changed:
            kind = KIND_OF[mode]
            entry = oid, replaced.get((kind, name)), hash((path, name))
            if kind == TREE:
                yield entry
            elif kind == BLOB:
                self._add(BLOB, *entry)

    def _add(self, kind: int, oid: bytes, neighbour: bytes | None, path: int) -> Version | None:
        if oid in self.lineage_of or oid not in self._packs:
            return None
        if neighbour is not None and neighbour in self.lineage_of:
            lineage = self.lineage_of[neighbour]
        elif lineage := self._at_path.get((kind, path), []):
            neighbour = lineage[-1].oid
        else:
            neighbour = None
            self.lineages[kind].append(lineage)
        self.lineage_of[oid] = self._at_path[kind, path] = lineage
        lineage.append(Version(oid, neighbour))
        return lineage[-1]


def _parents(commits: Mapping[bytes, Commit]) -> set[bytes]:
    return {parent for commit in commits.values() for parent in commit.parents}


def _borders(
    commits: Mapping[bytes, Commit], others: Mapping[bytes, Commit], head: bytes | None
) -> dict[bytes, Commit]:
    inner = _parents(commits) - _parents(others) - {head}
    return {oid: commit for oid, commit in commits.items() if oid not in inner}


def _with_neighbours(
    commits: Mapping[bytes, Commit], head: bytes | None, islands: Mapping[bytes, int]
) -> Iterator[tuple[bytes, bytes | None]]:
    """Yields each commit once, with a similar commit that was yielded before.

    Each line of first parents comes newest first, and a lower island before a higher one. So an
    object's neighbour is a base that the islands allow.
    """
    parents = {
        parent
        for oid, commit in commits.items()
        for parent in commit.parents
        if islands.get(parent) == islands.get(oid)
    }
    tips = [oid for oid in reversed(list(commits)) if oid not in parents or oid == head]
    seen: set[bytes] = set()
    last = None
    for tip in sorted(tips, key=lambda oid: (islands.get(oid, 0), oid != head, -commits[oid].date)):
        starts: deque[tuple[bytes, bytes | None]] = deque([(tip, None)])
        while starts:
            oid, merge = starts.popleft()
            line = []
            while oid in commits and oid not in seen:
                seen.add(oid)
                line.append(oid)
                first, *merged = commits[oid].parents or [b""]
                starts += [(parent, oid) for parent in merged]
                oid = first
            last = merge or (oid if oid in seen else last)
            for oid in line:
                yield oid, last
                last = oid
