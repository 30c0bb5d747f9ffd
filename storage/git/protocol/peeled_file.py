"""Saves a repository's peeled tags in a file, for use while its packs are evicted.

Eviction writes the file `peeled`, so that a listing of refs loads nothing. An object's id decides
its peeled value, so the file is never out of date, and a fork may read its source's file. The file
may be deleted at any time; that costs one load.
"""

import contextlib
import hashlib
from collections.abc import Iterable
from pathlib import Path

from quorepo.storage.disk.layout import write_unsynced
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import DamagedPack, NotFound
from quorepo.storage.packs.pack_set import PackCache, PackSet, PackSetDescription
from quorepo.storage.packs.packfile import TAG
from quorepo.storage.packs.read_budget import TooMuchWork, spend
from quorepo.storage.workers.excerpts import start_of

BRANCHES = b"refs/heads/"  # verification lets a branch point only to a commit

# By object id: what an annotated tag leads to, or None for another object.
Peeled = dict[bytes, bytes | None]

_DEPTH_MAX = 64
_DIGEST_BYTES = 32
_TAG_START_BYTES = 128  # the lines `object` and `type`
_CACHE_BYTES_MAX = 1024 * 1024


def peel(packs: PackSet, oid: bytes) -> bytes | None:
    """Follows a chain of annotated tags to the object at its end, as git does. Returns None if
    `oid` is not a tag. Raises NotFound.
    """
    spend()
    if packs.object_type(oid) != TAG:
        return None
    for _depth in range(_DEPTH_MAX - 1):
        target, kind, _rest = start_of(packs, oid, _TAG_START_BYTES)[1].split(b"\n", 2)
        oid = bytes.fromhex(target.removeprefix(b"object ").decode("ascii"))
        if kind != b"type tag":  # verification has compared this with the object
            return oid
    return None


def peel_without_load(
    repository: PackSetDescription, oids: set[bytes], cache: PackCache, source_id: str = ""
) -> Peeled:
    """Finds the objects that the annotated tags among `oids` point to, without loading evicted
    packs from the tier. Reads the local packs, then the peeled files of the repository and of a
    fork's source. Ids that none of these knows are left out, and so are those that exceed the read
    budget.
    """
    layout, repository_id = repository.layout, repository.repository_id
    here = [
        each
        for each in repository.packs
        if exists(layout.pack_paths(repository_id, each)[0], on_error=False)
    ]
    if len(here) < len(repository.packs):  # the shared cache knows only whole lists of packs
        cache = _own_cache()
    packs = cache.open(layout, repository_id, here, repository.object_format)
    found: Peeled = {}
    with contextlib.suppress(DamagedPack):  # evicted just now; a reader of real damage reports it
        for oid in oids:
            with contextlib.suppress(NotFound, TooMuchWork):
                found[oid] = peel(packs, oid)
    for owner in filter(None, (repository_id, source_id)):
        if len(found) < len(oids):
            kept = _read(_path(repository, owner), repository.object_format.hash_bytes)
            found |= {oid: kept[oid] for oid in oids & kept.keys()}
    return found


def save_peeled_tags(repository: PackSetDescription, refs: Iterable[tuple[bytes, bytes]]) -> None:
    """Saves the targets of a repository's annotated tags in a file before its packs are evicted;
    `refs` are (name, id). Raises OSError.
    """
    oids = {oid for name, oid in refs if not name.startswith(BRANCHES)}
    found = peel_without_load(repository, oids, _own_cache())
    if not found:
        return
    body = b"".join(oid + (peeled or oid) for oid, peeled in found.items())
    path = _path(repository, repository.repository_id)
    write_unsynced(path, hashlib.sha256(body).digest() + body)  # the digest reveals damage


def _own_cache() -> PackCache:
    return PackCache(cache_bytes_max=_CACHE_BYTES_MAX, needs_budget=True)


def _path(repository: PackSetDescription, repository_id: str) -> Path:
    return repository.layout.repository(repository_id) / "peeled"


def _read(path: Path, hash_bytes: int) -> Peeled:
    try:
        content = path.read_bytes()
    except OSError:  # missing or unreadable; a load of the packs gives the same values
        return {}
    body = content[_DIGEST_BYTES:]
    if hashlib.sha256(body).digest() != content[:_DIGEST_BYTES]:
        return {}
    if len(body) % (2 * hash_bytes):  # an empty fork and its source took different formats
        return {}
    ids = [body[start : start + hash_bytes] for start in range(0, len(body), hash_bytes)]
    pairs = zip(ids[::2], ids[1::2], strict=True)
    return {oid: None if peeled == oid else peeled for oid, peeled in pairs}
