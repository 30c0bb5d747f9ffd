"""Estimates from a sample whether a search for deltas can make packs smaller.

Compressed or generated files gain nothing, and a search that finds that out costs more than their
pushes did. The sample is spread evenly over the packs' bytes. In doubt, an entry counts as saved.
"""

from collections.abc import Container, Iterator, Mapping, Sequence
from itertools import compress
from typing import Final

from quorepo.storage.git.objects.deltas import DELTA_OBJECT_BYTES_MAX, make_delta, may_be_similar
from quorepo.storage.git.objects.pack_entries import deflate
from quorepo.storage.git.tables.entry_types import entry_types
from quorepo.storage.maintenance.merger import SourcePacks
from quorepo.storage.maintenance.version_walk import Version
from quorepo.storage.packs.packfile import BLOB, TREE, PackFile

_SAMPLES_MIN, _SAMPLES_MAX = 64, 256
_OBJECTS_PER_SAMPLE: Final = 8
_DELTA_HEADER_BYTES: Final = 4


def may_save(
    packs: SourcePacks,
    lineage_of: Mapping[bytes, Sequence[Version]],
    searched: Container[PackFile],
    part: float,
) -> bool:
    """Returns whether a merge with a search may save this `part` of the packs' bytes.

    `lineage_of` is the result of the search's `VersionWalk`, which leaves out most objects of the
    packs that were `searched` before.
    """
    objects = sum(pack.object_count for pack in packs.packs)
    samples = min(objects // _OBJECTS_PER_SAMPLE, _SAMPLES_MAX)
    if samples < _SAMPLES_MIN:
        return True

    step_bytes = sum(pack.pack_bytes for pack in packs.packs) // samples
    saved = 0.0  # in steps
    for pack, offset, hits in _sample(packs, step_bytes):
        oid = pack.oid_at(offset)
        lineage = lineage_of.get(oid, ())
        if packs.located(oid) != (pack, offset):  # a second copy
            saved += hits
        elif len(lineage) > 1:
            entry_bytes = pack.end_of(offset) - offset
            saved += hits * (1 - _smallest_bytes(packs, oid, lineage, entry_bytes) / entry_bytes)
        elif pack not in searched:  # it may resemble a file at another path
            saved += hits

        if saved >= part * samples:
            return True
    return False


def _sample(packs: SourcePacks, step_bytes: int) -> Iterator[tuple[PackFile, int, int]]:
    """Yields the pack and offset of the tree or blob at every `step_bytes`, and how many steps end
    in it. Types save very different parts, so they are sampled one after the other.
    """
    passed_bytes = step_bytes // 2
    for kind in (TREE, BLOB):
        is_kind = bytes(one == kind for one in range(256))
        for pack in packs.packs:
            offsets, ends, _, _ = pack.entry_table()
            chosen = entry_types(packs, pack).translate(is_kind)
            for offset, end in compress(zip(offsets, ends, strict=True), chosen):
                hits, passed_bytes = divmod(passed_bytes + end - offset, step_bytes)
                if hits:
                    yield pack, offset, hits


def _smallest_bytes(
    packs: SourcePacks, oid: bytes, lineage: Sequence[Version], entry_bytes: int
) -> int:
    """Returns the size of an object's entry, as it is stored or as a delta of its neighbour."""
    version = next(one for one in lineage if one.oid == oid)
    base = version.neighbour or lineage[1].oid  # only the first version has no neighbour
    if max(packs.object_size(oid), packs.object_size(base)) > DELTA_OBJECT_BYTES_MAX:
        return entry_bytes

    content, base_content = packs.get(oid)[1], packs.get(base)[1]
    if not may_be_similar(base_content, content):
        return entry_bytes
    return min(entry_bytes, _DELTA_HEADER_BYTES + len(deflate(make_delta(base_content, content))))
