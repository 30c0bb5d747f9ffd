"""Chooses which objects get new deltas when packs are merged, and against which bases.

As in git, the newest version of a file is whole and older ones are deltas, so the newest files are
read fastest. Objects that the search leaves out keep their stored form.
"""

import time
import zlib
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterator, Sequence
from heapq import nsmallest
from typing import Final

from msgspec import Struct

from quorepo.storage.git.objects.deltas import DELTA_OBJECT_BYTES_MAX
from quorepo.storage.git.tables.entry_types import entry_types
from quorepo.storage.maintenance.gain_estimate import may_save
from quorepo.storage.maintenance.islands import OTHERS, Islands
from quorepo.storage.maintenance.merger import (
    CHAIN_DEPTH_MAX,
    STORED_DEPTH_MAX,
    Merger,
    SourcePacks,
    base_of,
)
from quorepo.storage.maintenance.search_marks import searched_bytes
from quorepo.storage.maintenance.version_walk import Version, VersionWalk
from quorepo.storage.packs.packfile import BLOB, COMMIT, PackFile

_OBJECT_BYTES_MIN: Final = 64  # a delta of a smaller object saves nothing
_GOOD_DELTA_BYTES: Final = 512  # and an eighth of the object: no better base is sought
_BULK_COMMITS_MIN: Final = 50
_CARRIER_DEPTH_MAX: Final = 16  # for the base of an object that may carry a stored chain
_SKETCHED_BYTES_MIN, _SKETCHED_BYTES_MAX = 256, 32 * 1024
_SKETCH_KEYS, _SKETCH_KEYS_KEPT = 8, 1_000_000
_SHARED_KEYS_MIN: Final = 0.25  # of a sketch; unrelated files share a licence or an import
_PIECE_ENDS: Final = bytes.maketrans(b";,", b"\n\n")  # minified files have no lines


class SearchOptions(Struct, frozen=True):
    """The parameters of a search for deltas."""

    head: bytes | None = None  # the default branch's commit, whose files are read most
    cpu_s_max: float = 300.0  # afterwards, objects keep their stored form
    gain_min: float = 0.0  # the part of the old packs' bytes that the new pack must save
    # The values of all branches and tags. If given, the merge keeps islands apart, and its job
    # needs all packs of the repository.
    branches: Sequence[bytes] | None = None
    may_estimate: bool = False  # the search is skipped if a sample saves less than `gain_min`


class _Stored(Struct):
    """An object's entry in a source pack, and what the search may do with it."""

    pack: PackFile
    offset: int
    size: int  # of the object
    entry_size: int  # inflated; for a delta, that of its instructions
    base: bytes | None  # None if the object is stored whole
    is_forbidden: bool = False  # the islands do not allow that base
    is_usable_delta: bool = False  # they allow it, and it halves the size or a search chose it
    is_needed_as_base: bool = False  # a clone takes it, and this merge separates tangled islands
    may_wait: bool = False  # its pack has good deltas, so it may be written later, after its base
    may_stay: bool = False  # a usable delta whose base is written, or that may wait for it


class DeltaSearch:
    """Writes the trees and blobs of a merged pack, and searches for deltas among the versions of
    each path.
    """

    def __init__(
        self, merger: Merger, packs: SourcePacks, options: SearchOptions, islands: Islands | None
    ) -> None:
        self.is_out_of_time = False
        self._merger = merger
        self._packs = packs
        self._islands = islands
        marks = {pack: searched_bytes(pack.path, pack.digest) for pack in packs.packs}
        self._searched = {pack for pack, mark in marks.items() if mark}
        unmarked = (pack for pack, mark in marks.items() if mark is None)
        self._bulk = self._searched | set(filter(self._is_bulk, unmarked))
        self._by_sketch: dict[int, bytes] = {}
        self._walk = VersionWalk(packs, islands.of_commit if islands else {})
        largest = packs.largest_first[0]
        if islands and islands.is_tangled:  # an earlier search had other islands, or none
            self._searched.discard(largest)
        done = largest if largest in self._searched else None
        self._share_s = options.cpu_s_max / 3  # each for the walk, the trees and the blobs
        self._deadline_s = time.thread_time() + self._share_s
        self._walk.run(options.head, done, self._must_stop)

    def may_save(self, part: float) -> bool:
        """Returns whether the search may save this part of the packs' bytes, by a sample."""
        return may_save(self._packs, self._walk.lineage_of, self._searched, part)

    def write(self, kind: int) -> None:
        """Writes trees or blobs (`kind`) to the merged pack, as deltas among the versions of each
        path where possible. Those of the first commit come first, and lie together.
        """
        lineages = self._walk.lineages.pop(kind, [])
        if lineages:
            self._deadline_s = max(self._deadline_s, time.thread_time()) + self._share_s
        tip_count = self._walk.tip_count.get(kind, 0)
        for lineage in lineages[:tip_count]:
            if self._must_stop():
                return
            self._write(kind, lineage[0], [])
        for number, lineage in enumerate(lineages):
            by_size: list[tuple[int, bytes]] = []  # its written versions
            for version in self._with_roots(lineage):
                if self._must_stop():
                    return
                self._write(kind, version, by_size)
                if version.oid in self._merger.numbers:
                    insort(by_size, (self._packs.object_size(version.oid), version.oid))
            if kind == BLOB and (len(lineage) > 1 or number >= tip_count):
                # The file may have had another path before.
                self._remember(lineage[-1].oid, self._sketch(lineage[-1].oid))

    def _with_roots(self, lineage: list[Version]) -> Iterator[Version]:
        """Yields the versions, and the whole bases of their stored deltas that the walk missed.

        One example is the base that a thin pack was completed with.
        """
        for version in lineage:
            yield version
            oid = version.oid
            pack, offset = self._packs.delta_of(oid) or self._packs.located(oid)
            for _ in range(STORED_DEPTH_MAX):
                base = base_of(pack, offset, pack.header(offset))
                if base is None or base in self._walk.lineage_of:
                    break
                pack, offset = self._packs.located(base)
                if pack.whole_type(offset):
                    yield Version(base, oid)

    def _write(self, kind: int, version: Version, by_size: list[tuple[int, bytes]]) -> None:
        """Writes an object as its stored delta, as a new delta, or whole. An object that it leaves
        unwritten is copied later, by `Merger.copy_all`.

        `by_size` has the written versions of its lineage, as sorted pairs of size and id.
        """
        merger = self._merger
        oid = version.oid
        if oid in merger.numbers:
            return
        stored = self._examine(oid)
        if stored is None:
            return
        pack, offset = stored.pack, stored.offset

        if stored.may_stay and self._needs_no_search(stored):
            if stored.base in merger.numbers:  # else it is copied when its base has had its turn
                merger.copy(oid, pack, offset, pack.end_of(offset))
            return

        # A file without a written version may resemble a file at another path.
        sketch = self._sketch(oid) if kind == BLOB and not by_size else []
        bases = self._similar(sketch) if sketch else self._nearest(version, stored.size, by_size)
        if self._write_new_delta(oid, stored, bases):
            return

        if stored.is_forbidden and by_size and not stored.is_needed_as_base:
            return  # the merger finds a base in its stored chain, once that is written
        if stored.may_stay or (stored.is_usable_delta and by_size):
            merger.copy(oid, pack, offset, pack.end_of(offset))
        else:
            merger.write_whole(oid)
            self._remember(oid, sketch)

    def _examine(self, oid: bytes) -> _Stored | None:
        """Describes an object's stored entry; None if its size rules out a new delta."""
        pack, offset = self._packs.located(oid)
        header = pack.header(offset)
        size = self._packs.size_at(pack, offset)
        if not _OBJECT_BYTES_MIN <= size <= DELTA_OBJECT_BYTES_MAX:
            return None

        base = base_of(pack, offset, header)
        stored = _Stored(pack, offset, size, header.size, base)
        if base is not None:
            if self._merger.allows(oid, base):
                stored.is_usable_delta = header.size < size / 2 or pack in self._searched
            else:
                stored.is_forbidden = True

        # An object that waits for its base can be no base for the neighbours that lost theirs.
        if self._islands is not None and self._islands.is_tangled:
            stored.is_needed_as_base = self._islands.of(oid) != OTHERS
        stored.may_wait = pack in self._bulk and not stored.is_needed_as_base

        # A delta that may not wait for its unwritten base is usually a push's, against an older
        # version. It is reversed, so that the newest version is the whole one.
        if stored.is_usable_delta:
            stored.may_stay = base in self._merger.numbers or stored.may_wait
        return stored

    def _needs_no_search(self, stored: _Stored) -> bool:
        """Returns whether a stored delta is small, or is the result of an earlier search."""
        is_small = stored.entry_size < _GOOD_DELTA_BYTES + stored.size / 8
        return is_small or stored.pack in self._searched

    def _write_new_delta(self, oid: bytes, stored: _Stored, bases: list[bytes]) -> bool:
        """Writes a delta against one of `bases` if that saves enough. Returns whether it wrote."""
        if stored.pack in self._searched and not stored.is_forbidden:
            # The pairs within that pack were tried before.
            bases = [one for one in bases if stored.pack.find(one) is None]
        if not bases:
            return False

        depth_max = _CARRIER_DEPTH_MAX if stored.may_wait else CHAIN_DEPTH_MAX
        bytes_now = stored.entry_size if stored.may_stay else stored.size
        return self._merger.write_delta(oid, bases, depth_max, bytes_now)

    def _nearest(
        self, version: Version, size: int, by_size: list[tuple[int, bytes]]
    ) -> list[bytes]:
        """Returns the written versions that are nearest in history and in size."""
        place = bisect_left(by_size, (size,))
        found = [
            version.neighbour,
            *(oid for _, oid in by_size[max(0, place - 1) : place + 1][::-1]),
        ]
        return [oid for oid in dict.fromkeys(found) if oid and oid in self._merger.numbers]

    def _sketch(self, oid: bytes) -> list[int]:
        """Returns a few hashes of a file's pieces, which a similar file shares (MinHash)."""
        if not _SKETCHED_BYTES_MIN <= self._packs.object_size(oid) <= DELTA_OBJECT_BYTES_MAX:
            return []
        content = self._packs.get(oid)[1]
        pieces = content[:_SKETCHED_BYTES_MAX].translate(_PIECE_ENDS).split(b"\n")
        hashes = {zlib.crc32(piece) for piece in pieces if len(piece) > 8}
        return [*nsmallest(_SKETCH_KEYS, hashes), *map(zlib.crc32, (content[:64], content[-64:]))]

    def _similar(self, sketch: list[int]) -> list[bytes]:
        found = Counter(self._by_sketch[key] for key in sketch if key in self._by_sketch)
        return [oid for oid, keys in found.most_common(2) if keys >= _SHARED_KEYS_MIN * len(sketch)]

    def _remember(self, oid: bytes, sketch: list[int]) -> None:
        if oid in self._merger.numbers and len(self._by_sketch) < _SKETCH_KEYS_KEPT:
            self._by_sketch |= dict.fromkeys(sketch, oid)

    def _is_bulk(self, pack: PackFile) -> bool:
        """Returns whether a long history was packed in a single run, so that its deltas are good.
        Such a pack begins with all its commits.
        """
        types = entry_types(self._packs, pack)
        return _BULK_COMMITS_MIN <= types.count(COMMIT) == types.rfind(COMMIT) + 1

    def _must_stop(self) -> bool:
        is_late = time.thread_time() > self._deadline_s
        self.is_out_of_time |= is_late
        return is_late
