"""Selects a clone's objects from a closed pack, one that contains everything its objects refer to,
without walking that pack's commits.

A client that wants all the pack's roots (`pack_roots.py`) wants the whole pack. For other clones,
the table of changes shows what the wanted commits reach.
"""

from collections.abc import Sequence

from quorepo.storage.git.builder.selection import PackPart
from quorepo.storage.git.tables.commit_graph import commit_graph_of
from quorepo.storage.git.tables.commit_reader import CommitReader, WalkRoots
from quorepo.storage.git.tables.pack_changes import pack_changes
from quorepo.storage.git.tables.roots import has_roots, pack_roots
from quorepo.storage.git.tables.walk import commits_between
from quorepo.storage.packs.pack_roots import (
    ROOTS_OBJECTS_MIN,
)
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import PackFile

_OBJECTS_MIN = ROOTS_OBJECTS_MIN
_SHARE_MIN = 0.5  # of all entries of the repository's packs
_WANTED_MIN = 0.9  # of its commits, while the others cannot be left out


def closed_pack(objects: PackSet, *, may_read_trees: bool = True) -> PackFile | None:
    """Returns the pack that holds most of the repository, if it is closed: it contains everything
    that its objects refer to. Finding that out may require reading all its trees, once.
    """
    pack = max(objects.packs, key=lambda pack: pack.object_count, default=None)
    if pack is None or pack.object_count < _OBJECTS_MIN or not (may_read_trees or has_roots(pack)):
        return None
    if pack.object_count < _SHARE_MIN * sum(other.object_count for other in objects.packs):
        return None
    return pack if pack_roots(objects, pack).is_usable else None


class SplitHistory:
    """The commits that a fetch's wants reach, split into those inside the repository's large
    self-contained pack (`closed_pack`) and those outside it.

    `outside` are its commits in other packs, and `inside` the first ones that it meets in this one.
    """

    def __init__(self, reader: CommitReader, pack: PackFile, wants: WalkRoots) -> None:
        self._reader = reader
        self._pack = pack
        self.inside: list[bytes] = []
        self.outside: list[bytes] = []
        pending, seen = list(wants.commits), set(wants.commits)
        while pending:
            oid = pending.pop()
            if pack.find(oid) is not None:
                self.inside.append(oid)
                continue
            self.outside.append(oid)
            parents = set(reader.get(oid).parents) - seen
            seen |= parents
            pending += parents
        roots = pack_roots(reader.objects, pack)
        self._has_ref_deltas = roots.has_ref_deltas
        self.has_all = seen.issuperset(roots.commits) and set(wants.tags).issuperset(roots.tags)

    def part(self) -> PackPart | None:
        """Selects the objects that a clone needs from the repository's main, self-contained pack:
        those reachable from its wants. Tags, and what only they reach, may be left out. Returns
        None if that needs the table of changes, which is not built yet.
        """
        part = PackPart(self._pack)
        part.is_base = True
        part.has_ref_deltas = self._has_ref_deltas
        if self.has_all:
            part.marks = bytearray([1]) * len(part.marks)
        else:
            changes = pack_changes(self._reader.objects, self._pack)
            if changes is None or not changes.is_closed:
                return None
            marks = part.marks
            for number in changes.entries_of(changes.ancestors([*changes.ranked(self.inside)])):
                marks[number] = 1
        part.count = part.marks.count(1)
        return part

    def whole_pack_if_mostly_wanted(self, tips: Sequence[bytes]) -> PackPart | None:
        """Selects all of the repository's large self-contained pack for a fetch, if the client
        wants most of its commits and the visible `tips` reach all of it; otherwise returns None.
        """
        reader = self._reader
        visible = SplitHistory(reader, self._pack, reader.roots(tips))
        if not visible.has_all:
            return None
        excess_max = (1 - _WANTED_MIN) * commit_graph_of(reader.objects, self._pack).count

        def tick(unwanted: int) -> None:
            if unwanted > excess_max:
                raise _TooManyError

        try:
            commits_between(reader, visible.inside, self.inside, tick=tick)
        except _TooManyError:
            return None
        return visible.part()


class _TooManyError(Exception):
    """Raised when the pack has too many unwanted commits to be sent whole."""
