"""Checks that new packs may replace old ones. Every replica makes this check for itself.

Owns the comparison: the new packs are what their digests say, each object in them hashes to its
id, their indexes are the ones that their bytes have, and they hold exactly the objects of the packs
that they replace (for a prune: exactly those of them that are retained). Runs in a worker. It
trusts nothing that the proposer computed.

Packs are looked for wherever a pack may be on this node: a replacement may wait for a place in the
log before the pushes that it consolidates are applied, or after another one removed them.
"""

import contextlib
import dataclasses
import functools
import hashlib
import mmap
import os
import struct
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import dataclass
from io import BufferedReader
from pathlib import Path
from typing import Final

from quorepo.storage.disk.layout import GroupLayout, pack_copies
from quorepo.storage.errors import CorruptPack, NotFound
from quorepo.storage.git.objects.deltas import DELTA_OBJECT_BYTES_MAX
from quorepo.storage.limits import StorageLimits
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.pack_set import PackCache, PackSet, PackSetDescription
from quorepo.storage.packs.packfile import PackFile
from quorepo.storage.packs.packindex import write_index
from quorepo.storage.verify.resolve import PACK_HEADER_BYTES, PackResolver

_READ_BYTES: Final = 1 << 20
_HEADER: Final = struct.Struct(">4sLL")
_UNLIMITED: Final = 1 << 62


@dataclass(frozen=True, slots=True)
class NewPack:
    """A pack that replaces others, identified by the digests of its pack file and its index."""

    digest: bytes
    index_digest: bytes


def check_replacement(
    layout: GroupLayout,
    repository_id: str,
    object_format: ObjectFormat,
    removed: Sequence[bytes],
    added: Sequence[NewPack],
    limits: StorageLimits,
    progress: Callable[[str], None],
    *,
    complete: bool = True,
    retained: Callable[[], Container[bytes]] | None = None,
) -> int:
    """Verifies that the new packs `added` hold the right objects to replace the packs `removed`;
    returns the number of their objects.

    Without `complete`, `removed` names only some of the replaced packs, and `added` may hold more
    than they do. With `retained`, objects that its answer does not contain must be missing; it is
    asked once the new packs are known to be what their digests say, and may read them.

    Raises CorruptPack: the replacement is wrong. NotFound: a pack is not on this node. DamagedPack:
    a stored pack cannot be read.
    """
    objects: set[bytes] = set()
    for pack in added:
        objects.update(
            _checked_objects(layout, repository_id, object_format, pack, limits, progress)
        )
    count, wanted_ids = len(objects), None if retained is None else retained()
    old = PackCache().open(layout, repository_id, removed, object_format)
    for pack_file in old.packs:
        for oid in pack_file.iter_oids():
            wanted = wanted_ids is None or oid in wanted_ids
            if wanted != (oid in objects):
                fault = "lacks" if wanted else "keeps"
                raise CorruptPack(f"the replacement {fault} object {oid.hex()}")
    objects.difference_update(*(pack_file.iter_oids() for pack_file in old.packs))
    if objects and complete:
        raise CorruptPack(f"the replacement holds {len(objects)} objects that it does not replace")
    return count


def _checked_objects(
    layout: GroupLayout,
    repository_id: str,
    object_format: ObjectFormat,
    pack: NewPack,
    limits: StorageLimits,
    progress: Callable[[str], None],
) -> Sequence[bytes]:
    """Verifies a new pack's digests, objects and index, and returns its object ids."""
    name = pack.digest.hex()
    hash_bytes = object_format.hash_bytes
    with _opened(layout, repository_id, pack.digest, 0) as file:
        if hashlib.file_digest(file, "sha256").digest() != pack.digest:
            raise CorruptPack(f"pack {name} has another SHA-256")
        with _opened(layout, repository_id, pack.digest, 1) as index:
            if hashlib.file_digest(index, "sha256").digest() != pack.index_digest:
                raise CorruptPack(f"the index of pack {name} has another SHA-256")

        size = file.tell()  # the digest has read to the end
        header = os.pread(file.fileno(), PACK_HEADER_BYTES, 0)
        if len(header) < PACK_HEADER_BYTES or size < PACK_HEADER_BYTES + hash_bytes:
            raise CorruptPack(f"pack {name} is shorter than a header and a trailer")
        magic, version, count = _HEADER.unpack(header)
        if magic != b"PACK" or version != 2:
            raise CorruptPack(f"pack {name} is no pack of version 2")

        with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as contents:
            trailer = contents[-hash_bytes:]
            hasher = object_format.new_hash()
            for start in range(0, size - hash_bytes, _READ_BYTES):
                hasher.update(contents[start : min(start + _READ_BYTES, size - hash_bytes)])
            if hasher.digest() != trailer:
                raise CorruptPack(f"pack {name} has a wrong trailer")

            # The resolver gets no other packs, so every delta's base must be in this one.
            resolver = PackResolver(
                PackSet((), object_format),
                object_format,
                _without_push_limits(limits),
                _ignore,
                _ignore,
                progress,
                is_stored=True,
            )
            resolver.run(contents, count)

    # The index has to be the one that these bytes have, crc by crc.
    with open(os.devnull, "wb") as nowhere:
        _, written = write_index(
            nowhere, resolver.objects, resolver.offsets, resolver.crc32s, trailer, object_format
        )
    if written != pack.index_digest:
        raise CorruptPack(f"the index of pack {name} does not match the pack")
    return list(resolver.objects)


def new_pack_file(repository: PackSetDescription, digest: bytes) -> PackFile:
    """Returns a reader for a replacement pack that the repository does not list yet, normally in
    quarantine.

    Its first read searches for the files.
    """
    layout = repository.layout
    places = functools.partial(_places, layout, repository.repository_id, digest)
    return PackFile(*layout.quarantine_paths(digest), digest, repository.object_format, places)


def _places(layout: GroupLayout, repository_id: str, digest: bytes) -> Iterator[tuple[Path, Path]]:
    """Yields the possible paths of a new pack.

    Another repository, such as a fork, may have the same bytes.
    """
    yield layout.quarantine_paths(digest)
    yield layout.pack_paths(repository_id, digest)
    yield layout.retired_pack_paths(digest)
    yield from pack_copies(layout, digest)


def _opened(layout: GroupLayout, repository_id: str, digest: bytes, part: int) -> BufferedReader:
    """Opens the new pack (part 0) or its index (1).

    It searches twice, because apply may move the file during a search.
    """
    for _ in range(2):
        for paths in _places(layout, repository_id, digest):
            with contextlib.suppress(FileNotFoundError):
                return paths[part].open("rb")
    raise NotFound(f"pack {digest.hex()} is not on this node", pack=digest.hex())


def _without_push_limits(limits: StorageLimits) -> StorageLimits:
    """Lifts the limits on a whole push, which a repository may exceed. Objects stay bounded."""
    return dataclasses.replace(
        StorageLimits(**dataclasses.asdict(limits)),  # a LimitsSection would refuse these values
        push_bytes_max=_UNLIMITED,
        push_objects_max=_UNLIMITED,
        push_inflated_bytes_max=_UNLIMITED,
        delta_depth_max=65_535,
        # A merge makes deltas of objects that were pushed whole.
        delta_result_bytes_max=max(limits.delta_result_bytes_max, DELTA_OBJECT_BYTES_MAX),
    )


def _ignore(_oid: bytes, _type_num: int, _content: bytes, _origin: object = None) -> None:
    """Discards a resolved object, because the check needs only the ids."""
