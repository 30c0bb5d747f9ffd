"""The job that finds LFS pointers whose blob ids can't be computed from their files."""

from __future__ import annotations

from cachetools import LRUCache

from quorepo.storage.caches import trim
from quorepo.storage.lfs_pointer import Pointer
from quorepo.storage.maintenance.retention import pointer_at
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import PackFile
from quorepo.storage.workers.jobs import Job, JobContext

_PACKS_CACHED_MAX = 4096
_POINTERS_CACHED_MAX = 100_000

_by_pack: LRUCache[bytes, dict[bytes, Pointer]] = LRUCache(_PACKS_CACHED_MAX)


class FindOddPointers(Job[dict[bytes, bytes]]):
    """The job that maps blob ids to LFS ids, for the stored pointers to `files` that differ from
    the form that git-lfs writes. A worker reads a pack's small blobs once."""

    name = "pointers"
    files: list[bytes]

    def run(self, context: JobContext) -> dict[bytes, bytes]:
        packs, files = context.repository.open(), set(self.files)
        return {
            blob: pointer.oid
            for pack in packs.packs
            for blob, pointer in _odd_pointers(packs, pack).items()
            if pointer.oid in files
        }


def _odd_pointers(packs: PackSet, pack: PackFile) -> dict[bytes, Pointer]:
    if (found := _by_pack.get(pack.digest)) is None:
        found = {}
        for offset, _, oid in pack.iter_entries():
            pointer = pointer_at(packs, pack, offset)
            if pointer is not None and packs.get_at(pack, offset)[1] != pointer.blob():
                found[oid] = pointer
        trim(_by_pack, _POINTERS_CACHED_MAX, len)
        _by_pack[pack.digest] = found
    return found
