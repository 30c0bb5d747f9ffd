"""Finds a stored pack that can be sent for a clone as it is on disk.

When a pack is closed and the client wants all its roots (`pack_roots.py`), it wants the whole pack,
without a look at the objects. Otherwise the table of changes (`pack_changes.py`) tells which
entries to leave out. Roots never change; they are kept in a derived file,
`objects/info/quorepo-<digest of the pack>.roots` (`derived.py`). The push that brought the pack
made it; where it is missing or not exactly as expected it is made anew.

Must not know how a pack is written or sent.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Set
from dataclasses import dataclass, replace
from weakref import WeakKeyDictionary

from quorepo.storage.disk.layout import ROOTS_KIND
from quorepo.storage.git.objects.tree_modes import KIND_OF
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.tables.commit_graph import commit_graph_of, parse_commit
from quorepo.storage.git.tables.commit_reader import CommitReader, Roots, tree_entry_pattern
from quorepo.storage.git.tables.derived import has_derived, read_derived, write_derived
from quorepo.storage.git.tables.entry_types import entry_types
from quorepo.storage.git.tables.pack_changes import PackChanges, pack_changes
from quorepo.storage.git.tables.walk import commits_between
from quorepo.storage.packs.pack_roots import (
    ROOTS_OBJECTS_MIN,
    PackRoots,
    decode_roots,
    encode_roots,
    roots_of,
)
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import COMMIT, TAG, TREE, PackFile

_OBJECTS_MIN = ROOTS_OBJECTS_MIN
# The pack holds at least this part of all entries of the repository's packs, and the wants reach
# that part of its commits.
_SHARE_MIN = 0.5
_WANTED_MIN = 0.9  # of its commits, while the others cannot be left out


@dataclass(frozen=True)
class WholePack:
    """A stored pack to send, without the entries whose numbers are `left_out`.

    Every commit that is sent from the pack is reachable from `commits`. `exceeds_wants` is set if
    some sent objects are reachable from visible refs but not from the client's wants.
    """

    pack: PackFile
    commits: Sequence[bytes] = ()
    left_out: Set[int] = frozenset()
    changes: PackChanges | None = None  # if entries are left out
    exceeds_wants: bool = False

    def __contains__(self, oid: bytes) -> bool:
        return self.offset_of(oid) is not None

    def offset_of(self, oid: bytes) -> int | None:
        """Where the pack has an object that is sent; None for all others."""
        offset = self.pack.find(oid)
        if offset is not None and self.changes and self.changes.number_at(offset) in self.left_out:
            return None
        return offset


def whole_pack_for(
    reader: CommitReader, request: FetchRequest, negotiation: Negotiation, tips: Sequence[bytes]
) -> WholePack | None:
    """Returns a stored pack to reuse for a clone that may see what `tips` reach, or None. With
    blob:none or tree:0, the client gets the pack's objects of the other types."""
    if not request.ofs_delta or negotiation.common:
        return None
    if request.filter and request.filter.types_kept() is None:
        return None
    if request.client_shallow or negotiation.shallow or negotiation.unshallow:
        return None
    wants = reader.roots(request.wants)
    if not wants.commits:
        return None
    if not _reads_trees(request) and not _are_known(reader.objects):
        return None  # to look for them would take longer than all the rest
    pack = closed_pack(reader.objects)
    if pack is None:
        return None
    found = reached_of(reader, pack, wants)
    if found is not None or pack_changes(reader.objects, pack) is not None:
        return found
    # Until the table of changes is built, a few commits too many cost less than reading all trees.
    visible = reached_of(reader, pack, reader.roots(tips))
    if visible is None or not _wanted_enough(reader, wants, visible):
        return None
    return replace(visible, exceeds_wants=True)


def closed_pack(objects: PackSet) -> PackFile | None:
    """The pack that holds most of the repository, if it is closed."""
    pack = max(objects.packs, key=lambda pack: pack.object_count, default=None)
    if pack is None or pack.object_count < _OBJECTS_MIN:
        return None
    if pack.object_count < _SHARE_MIN * sum(other.object_count for other in objects.packs):
        return None
    return pack if pack_roots(objects, pack).is_usable else None


def reached_of(reader: CommitReader, pack: PackFile, wants: Roots) -> WholePack | None:
    """Returns the part of a closed pack that `wants` reach. Returns None if that part is small, or
    if it takes the table of changes to find it and that is not built yet."""
    roots, commits = pack_roots(reader.objects, pack), first_inside(reader, pack, wants.commits)
    if set(commits).issuperset(roots.commits) and set(wants.tags).issuperset(roots.tags):
        return WholePack(pack, commits)
    changes = pack_changes(reader.objects, pack)
    if changes is None or not changes.is_closed:
        return None
    ranks = {rank: oid for oid in commits if (rank := changes.rank(oid)) is not None}
    marks = changes.ancestors([parent for rank in ranks for parent in changes.parents(rank)])
    newest = sorted(oid for rank, oid in ranks.items() if not marks[rank])
    for rank in ranks:
        marks[rank] = 1
    if marks.count(1) < _SHARE_MIN * len(marks):
        return None
    tags = (pack.find(tag) for tag in _tags_of_commits(reader, wants))
    kept = {changes.number_at(offset) for offset in tags if offset is not None}
    return WholePack(pack, newest, changes.unreached(marks) - kept, changes)


def first_inside(reader: CommitReader, pack: PackFile, tips: Sequence[bytes]) -> list[bytes]:
    """Walks back from `tips`, and returns the first commits that it meets in a closed pack.

    A root of the pack is among them exactly if the tips reach it.
    """
    inside, pending, seen = [], list(tips), set(tips)
    while pending:
        oid = pending.pop()
        if pack.find(oid) is not None:
            inside.append(oid)
            continue
        parents = [parent for parent in reader.get(oid).parents if parent not in seen]
        seen.update(parents)
        pending += parents
    return inside


def _tags_of_commits(reader: CommitReader, wants: Roots) -> Iterator[bytes]:
    """Leaves out the tags of trees and files, which the table of changes does not follow."""
    tags, commits = set(wants.tags), set(wants.commits)
    for tag in wants.tags:
        target = tag
        while target in tags:
            target = reader.tag_target(target)
        if target in commits:
            yield tag


def _reads_trees(request: FetchRequest) -> bool:
    """Whether the request needs a walk of all trees, unless a stored pack can be reused."""
    kinds = request.filter and request.filter.types_kept()
    return not kinds or TREE in kinds


def _are_known(objects: PackSet) -> bool:
    """Returns whether the largest pack's roots are cached or stored, and need no computing."""
    pack = max(objects.packs, key=lambda pack: pack.object_count, default=None)
    return pack is not None and (pack in _roots or has_derived(pack, ROOTS_KIND))


class _TooManyError(Exception):
    """Raised when the pack has too many unwanted commits to be sent whole."""


def _wanted_enough(reader: CommitReader, wants: Roots, whole: WholePack) -> bool:
    excess_max = (1 - _WANTED_MIN) * commit_graph_of(reader.objects, whole.pack).count

    def tick(unwanted: int) -> None:
        if unwanted > excess_max:
            raise _TooManyError

    try:
        commits_between(reader, whole.commits, wants.commits, tick=tick)
    except _TooManyError:
        return False
    return True


_roots: WeakKeyDictionary[PackFile, PackRoots] = WeakKeyDictionary()


def pack_roots(objects: PackSet, pack: PackFile) -> PackRoots:
    """The roots of a pack of `objects`, read from its file or computed from all its trees."""
    roots = _roots.get(pack)
    if roots is None:
        content = read_derived(pack, ROOTS_KIND)
        if content is not None:
            roots = decode_roots(content[:], pack.digest, pack.object_format.hash_bytes)
        if roots is None:
            roots = find_roots(objects, pack)
            if pack.is_sound():
                write_derived(pack, ROOTS_KIND, encode_roots(pack.digest, roots))
        _roots[pack] = roots
    return roots


def merged_roots(packs: PackSet) -> PackRoots:
    """The roots of the pack that merges these packs. A large closed pack is not read again."""
    largest = max(packs.packs, key=lambda pack: pack.object_count)
    known = pack_roots(packs, largest)
    roots = dict.fromkeys(known.commits, COMMIT) | dict.fromkeys(known.tags, TAG)
    referred: set[bytes] = set()
    for pack in packs.packs:
        if pack is largest and known.is_usable:
            continue
        more, kinds = _references(packs, pack)
        referred |= more
        new = (oid for oid in pack.iter_oids() if not known.is_usable or largest.find(oid) is None)
        roots.update((oid, kinds.get(oid, 0)) for oid in new if oid not in referred)
    roots = {oid: kind for oid, kind in roots.items() if oid not in referred}
    for pack in packs.packs:  # not `oid in packs`, which searches pack after pack for each id
        referred.difference_update(pack.iter_oids())
    return PackRoots(False) if referred else roots_of(roots)


def find_roots(objects: PackSet, pack: PackFile) -> PackRoots:
    """Finds the objects of a pack that none of its others refers to. Reads all its trees and
    commits, which must be among `objects`."""
    referred, kinds = _references(objects, pack)
    roots = {oid: kinds.get(oid, 0) for oid in pack.iter_oids() if oid not in referred}
    is_closed = len(referred) + len(roots) == pack.object_count
    return roots_of(roots) if is_closed else PackRoots(False)


def _references(objects: PackSet, pack: PackFile) -> tuple[set[bytes], dict[bytes, int]]:
    """All that the objects of a pack refer to, and which of them are commits and tags."""
    referred: set[bytes] = set()
    width = objects.object_format.hash_bytes
    entries = tree_entry_pattern(width).findall
    tags = CommitReader(PackSet([pack], objects.object_format))  # searches no other pack
    kinds: dict[bytes, int] = {}
    for offset, kind in zip(pack.iter_offsets(), entry_types(objects, pack), strict=True):
        if kind == TREE:
            content = objects.get_at(pack, offset)[1]
            referred.update(oid for mode, oid in entries(content) if KIND_OF[mode] != COMMIT)
        elif kind == TAG:
            oid = pack.oid_at(offset)
            kinds[oid] = kind
            referred.add(tags.tag_target(oid))
        elif kind == COMMIT:
            oid = pack.oid_at(offset)
            kinds[oid] = kind
            # Not by the graph: `objects` may be a part of the repository, and generations that
            # were counted without the other packs would be stored wrong.
            commit = parse_commit(objects.get_at(pack, offset)[1], oid, width)
            referred.add(commit.tree)
            referred.update(commit.parents)
    return referred, kinds
