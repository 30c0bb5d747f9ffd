"""Reads commits and tags for walks, and peels tags.

Commits come from the commit graph (`commit_graph.py`) and are cached. Objects were
checked strictly when they were stored, so this module trusts them and scans only the fields it
needs.
"""

import re
from binascii import Error as HexError
from binascii import unhexlify
from collections.abc import Container, Iterable
from dataclasses import dataclass, field

from quorepo.storage.errors import CorruptPack
from quorepo.storage.git.objects.tree_deltas import TreeEnds
from quorepo.storage.git.tables.commit_graph import Commit, CommitGraph, commit_graphs
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import BLOB, COMMIT, TAG, TREE
from quorepo.storage.packs.read_budget import spend
from quorepo.storage.workers.excerpts import start_of

# About 400 bytes each.
COMMITS_CACHED_MAX = 250_000
_PARENTS_PER_COMMIT = 5  # this many take as much memory as a commit


class CommitCache(dict[bytes, Commit]):
    """Caches parsed commits by id, for history walks.

    `kinds` caches the types of the objects that walks start from, and `tags` the targets of tags.
    `trees` caches the offsets at which each tree's entries end, which speeds up `TreeEntries`. The
    parents of octopus merges take as much memory as `extra` more commits.
    """

    def __init__(self) -> None:
        super().__init__()
        self.kinds: dict[bytes, int] = {}
        self.tags: dict[bytes, bytes] = {}
        self.trees = TreeEnds()
        self.extra = 0

    def clear(self) -> None:
        """Forgets the cached commits, object types and tag targets."""
        super().clear()
        self.kinds.clear()
        self.tags.clear()
        self.extra = 0

    def estimated_bytes(self) -> int:
        """Returns about how much memory the cache holds."""
        ids = len(self.kinds) + 2 * len(self.tags)
        return 400 * (len(self) + self.extra) + 100 * ids + 4 * self.trees.kept


@dataclass
class WalkRoots:
    """The starting objects of a history walk, sorted by type, with tags peeled.

    `tags` are the tag objects passed on the way. Each list is free of duplicates.
    """

    commits: list[bytes] = field(default_factory=list)
    trees: list[bytes] = field(default_factory=list)
    blobs: list[bytes] = field(default_factory=list)
    tags: list[bytes] = field(default_factory=list)


def tree_entry_pattern(hash_bytes: int) -> re.Pattern[bytes]:
    """Returns a regular expression that matches one tree entry, with the groups (mode, raw id).
    `findall` parses a whole tree at C speed.
    """
    return re.compile(rb"([0-7]+) [^\0]+\0(.{%d})" % hash_bytes, re.DOTALL)


class CommitReader:
    """Reads the commits of one repository.

    Readers of the same repository may share a `cache`. That is safe because an id always names the
    same content, and a walk starts only from objects whose existence was checked.
    """

    def __init__(self, objects: PackSet, cache: CommitCache | None = None) -> None:
        self.objects = objects
        self._cache = CommitCache() if cache is None else cache
        self.trees = self._cache.trees
        self._graphs: list[CommitGraph] | None = None  # read when a commit is asked for
        self._hex_bytes = 2 * objects.object_format.hash_bytes

    def get(self, oid: bytes) -> Commit:
        """Returns a parsed commit. Raises NotFound, or CorruptPack if the object is no commit."""
        commit = self._cache.get(oid)
        if commit is None:
            commit = self._find(oid)
            if len(self._cache) + self._cache.extra >= COMMITS_CACHED_MAX:
                self._cache.clear()
            self._cache[oid] = commit
            self._cache.extra += len(commit.parents) // _PARENTS_PER_COMMIT
        return commit

    def parents(self, oid: bytes, grafts: Container[bytes]) -> tuple[bytes, ...]:
        """Returns the parents of a commit, or none if it is in `grafts`, the boundary commits of a
        shallow history.
        """
        return () if oid in grafts else self.get(oid).parents

    def roots(self, oids: Iterable[bytes]) -> WalkRoots:
        """Peels the tags among `oids`, and returns the objects grouped by type as the starting
        points of a history walk. Raises NotFound for a missing one.
        """
        found = WalkRoots()
        lists = {COMMIT: found.commits, TREE: found.trees, BLOB: found.blobs, TAG: found.tags}
        kinds = self._cache.kinds
        seen: set[bytes] = set()
        pending = list(oids)
        pending.reverse()
        spend(len(pending))
        while pending:
            oid = pending.pop()
            if oid in seen:
                continue
            seen.add(oid)
            kind = kinds.get(oid)
            if kind is None:
                kind = COMMIT if oid in self._cache else self.objects.object_type(oid)
                if len(kinds) >= COMMITS_CACHED_MAX:
                    self._cache.clear()
                kinds[oid] = kind
            lists[kind].append(oid)
            if kind == TAG:
                spend()
                pending.append(self.tag_target(oid))
        return found

    def tag_target(self, oid: bytes) -> bytes:
        """Returns the object that a tag object names; it may be a tag again."""
        target = self._cache.tags.get(oid)
        if target is None:
            target = self._read_tag(oid)
            if len(self._cache.tags) >= COMMITS_CACHED_MAX:
                self._cache.clear()
            self._cache.tags[oid] = target
        return target

    def _read_tag(self, oid: bytes) -> bytes:
        kind, content = start_of(self.objects, oid, 7 + self._hex_bytes)
        if kind != TAG or not content.startswith(b"object "):
            raise CorruptPack(f"object {oid.hex()} is not a tag")
        return self._unhex(content[7:], oid)

    def _find(self, oid: bytes) -> Commit:
        spend()
        if self._graphs is None:
            self._graphs = commit_graphs(self.objects)
        for graph in self._graphs:
            commit = graph.get(oid)
            if commit is not None:
                return commit
        self.objects.object_type(oid)  # NotFound when there is nothing
        raise CorruptPack(f"object {oid.hex()} is not a commit")

    def _unhex(self, text: bytes, oid: bytes) -> bytes:
        try:
            return unhexlify(text)
        except HexError:
            raise CorruptPack(f"object {oid.hex()} refers to a malformed object id") from None


def existing_oids(objects: PackSet, oids: Iterable[bytes]) -> list[bytes]:
    """Returns those of `oids` that the repository holds, in their order, each once."""
    return [oid for oid in dict.fromkeys(oids) if oid in objects]


def commits_and_tags(objects: PackSet, oids: Iterable[bytes]) -> list[bytes]:
    """Returns those of `oids` that are stored commits or tags, in their order, each once."""
    stored = existing_oids(objects, oids)
    return [oid for oid in stored if objects.object_type(oid) in (COMMIT, TAG)]
