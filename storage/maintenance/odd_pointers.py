"""The job that finds non-canonical LFS pointers, whose blob ids can't be computed from the LFS
file's id and size.
"""

import dataclasses
import time

from cachetools import LRUCache
from msgspec import Struct

from quorepo.storage.caches import trim
from quorepo.storage.lfs_pointer import Pointer
from quorepo.storage.maintenance.retention import pointer_at
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import PackFile
from quorepo.storage.workers.jobs import Job, JobContext

_PACKS_CACHED_MAX = 4096
_POINTERS_CACHED_MAX = 100_000


@dataclasses.dataclass(slots=True)
class _Search:
    """The search of one pack, which the worker's next job resumes."""

    entries_read: int = 0
    found: dict[bytes, Pointer] = dataclasses.field(default_factory=dict)


_by_pack: LRUCache[bytes, _Search] = LRUCache(_PACKS_CACHED_MAX)


class OddPointers(Struct):
    """The result of `FindOddPointers`: the non-canonical LFS pointers in the packs that it has
    searched completely.
    """

    pointers: dict[bytes, bytes]  # LFS ids by blob ids
    searched: set[bytes]  # digests
    is_complete: bool = False


class FindOddPointers(Job[OddPointers]):
    """The job that finds the stored pointers to some LFS files (`files`) that differ from the form
    that git-lfs writes. A worker reads a pack's small blobs once. The job pauses after `search_s`.
    """

    name = "pointers"
    files: list[bytes]
    search_s: float
    skipped: frozenset[bytes] = frozenset()  # digests of the packs that earlier jobs have searched

    def run(self, context: JobContext) -> OddPointers:
        """Searches pack after pack for non-canonical LFS pointers, until the time limit."""
        packs, files = context.repository.open(), set(self.files)
        ends_at = time.monotonic() + self.search_s
        result = OddPointers({}, set())
        for pack in packs.packs:
            if pack.digest in self.skipped:
                continue
            found = _odd_pointers(packs, pack, ends_at)
            if found is None:
                return result
            result.pointers |= {blob: one.oid for blob, one in found.items() if one.oid in files}
            result.searched.add(pack.digest)

        result.is_complete = True
        return result


def _odd_pointers(packs: PackSet, pack: PackFile, ends_at: float) -> dict[bytes, Pointer] | None:
    """Returns a pack's odd pointers by blob id; None if the time ends first."""
    if (search := _by_pack.get(pack.digest)) is None:
        trim(_by_pack, _POINTERS_CACHED_MAX, lambda one: len(one.found))
        search = _by_pack[pack.digest] = _Search()

    offsets = pack.entry_table().offsets
    while search.entries_read < len(offsets):
        offset = offsets[search.entries_read]
        if (pointer := pointer_at(packs, pack, offset)) is not None:
            content = packs.get_at(pack, offset)[1]
            if content != pointer.blob():
                search.found[packs.object_format.object_id(b"blob", content)] = pointer
        search.entries_read += 1
        if time.monotonic() > ends_at and search.entries_read < len(offsets):
            return None
    return search.found
