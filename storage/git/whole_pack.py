"""Which stored pack answers a clone as it lies on disk.

When a pack is closed and the client may see all its roots (`pack_roots.py`), it may see the whole
pack, without a look at the objects. Roots never change; they are kept in a derived file,
`objects/info/quorepo-<digest of the pack>.roots` (`derived.py`). The push that brought the pack
made it; where it is missing or not exactly as expected it is made anew.

Must not know how a pack is written or sent.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Sequence
from weakref import WeakKeyDictionary

from quorepo.storage.disk.layout import ROOTS_KIND
from quorepo.storage.git.commit_graph import commit_graph_of, parse_commit
from quorepo.storage.git.commit_reader import CommitReader, Roots, tree_entry_pattern
from quorepo.storage.git.derived import has_derived, read_derived, write_derived
from quorepo.storage.git.entry_types import entry_types
from quorepo.storage.git.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.tree_modes import KIND_OF
from quorepo.storage.git.walk import commits_between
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
# The pack holds at least this part of all entries of the repository's packs, and the wants reach at
# least that part of its commits: what is sent in excess costs the client time.
_SHARE_MIN = 0.5
_WANTED_MIN = 0.9


def whole_pack_for(
    reader: CommitReader, request: FetchRequest, negotiation: Negotiation, tips: Sequence[bytes]
) -> tuple[PackFile, PackRoots] | None:
    """The pack to send whole to a client that may see what `tips` reach, or None. To a client that
    wants no files (blob:none) or no folders (tree:0) all the rest of it.
    """
    if not request.ofs_delta or negotiation.common:
        return None
    if request.filter and request.filter.types_kept() is None:
        return None
    if request.client_shallow or negotiation.shallow or negotiation.unshallow:
        return None
    wants = reader.roots(request.wants)
    if wants.trees or wants.blobs:
        return None
    if not _reads_trees(request) and not _are_known(reader.objects):
        return None  # to look for them would take longer than all the rest
    found = complete_pack(reader, tips)
    if found is None:
        return None
    pack, roots = found
    return found if _wanted_enough(reader, wants, roots, pack) else None


def complete_pack(reader: CommitReader, tips: Sequence[bytes]) -> tuple[PackFile, PackRoots] | None:
    """The pack that holds most of the repository, if it is closed and a client that may see what
    `tips` reach may see all of it; else None."""
    packs = reader.objects.packs
    pack = max(packs, key=lambda pack: pack.object_count, default=None)
    if pack is None or pack.object_count < _OBJECTS_MIN:
        return None
    if pack.object_count < _SHARE_MIN * sum(other.object_count for other in packs):
        return None
    roots = pack_roots(reader.objects, pack)
    if not roots.is_usable or not _may_see(reader, roots, reader.roots(tips)):
        return None
    return pack, roots


def _may_see(reader: CommitReader, roots: PackRoots, visible: Roots) -> bool:
    return set(visible.tags).issuperset(roots.tags) and reaches_all(
        reader, visible.commits, roots.commits
    )


def _reads_trees(request: FetchRequest) -> bool:
    """Whether the answer costs a look at all trees, if no stored pack is one."""
    kinds = request.filter and request.filter.types_kept()
    return not kinds or TREE in kinds


def _are_known(objects: PackSet) -> bool:
    """Whether the roots of the largest pack are at hand."""
    pack = max(objects.packs, key=lambda pack: pack.object_count, default=None)
    return pack is not None and (pack in _roots or has_derived(pack, ROOTS_KIND))


class _TooManyError(Exception):
    """More commits of the pack are not wanted than may be sent in excess."""


def _wanted_enough(reader: CommitReader, wants: Roots, roots: PackRoots, pack: PackFile) -> bool:
    if reaches_all(reader, wants.commits, roots.commits):
        return True
    excess_max = (1 - _WANTED_MIN) * commit_graph_of(reader.objects, pack).count

    def tick(unwanted: int) -> None:
        if unwanted > excess_max:
            raise _TooManyError

    try:
        commits_between(reader, roots.commits, wants.commits, tick=tick)
    except _TooManyError:
        return False
    return True


def reaches_all(reader: CommitReader, tips: Iterable[bytes], targets: Iterable[bytes]) -> bool:
    """Whether every one of the commits `targets` is one of `tips` or an ancestor of one."""
    missing = set(targets)
    seen = set(tips)
    missing -= seen
    if not missing:
        return True
    lowest = min(reader.get(oid).generation for oid in missing)
    queue = [(-reader.get(oid).generation, oid) for oid in seen]
    heapq.heapify(queue)
    while queue:
        generation, oid = heapq.heappop(queue)
        if -generation < lowest:
            return False
        for parent in reader.get(oid).parents:
            if parent not in seen:
                seen.add(parent)
                missing.discard(parent)
                if not missing:
                    return True
                heapq.heappush(queue, (-reader.get(parent).generation, parent))
    return False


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
        roots.update((oid, kinds.get(oid, 0)) for oid in new)
    roots = {oid: kind for oid, kind in roots.items() if oid not in referred}
    for pack in packs.packs:  # not `oid in packs`, which searches pack after pack for each id
        referred.difference_update(pack.iter_oids())
    return PackRoots(False) if referred else roots_of(roots)


def find_roots(objects: PackSet, pack: PackFile) -> PackRoots:
    """Reads all trees and commits of a pack whose objects are among `objects`."""
    referred, kinds = _references(objects, pack)
    held = set(pack.iter_oids())
    if not referred <= held:
        return PackRoots(False)
    return roots_of({oid: kinds.get(oid, 0) for oid in held - referred})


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
