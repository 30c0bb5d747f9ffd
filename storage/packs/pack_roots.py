"""A pack's roots, the objects that no other object in it refers to, and the derived file that
stores them.

A pack is *closed* when it holds every object that its objects refer to. Its *roots* are the objects
that nothing in it refers to; they reach all of a closed pack. Finding them means reading the whole
pack, which `storage/verify/ingest.py` and `storage/git/tables/roots.py` do.
"""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from quorepo.storage.packs.packfile import COMMIT, TAG

# Below that, scanning every object takes less time than the file is worth.
ROOTS_OBJECTS_MIN = 500

_MAGIC = b"QUOROO\0\2"
# A pack with more roots was not made by one push or one consolidation.
_ROOTS_MAX = 100_000
# The state byte of a usable pack, by `has_ref_deltas`; else it is 0. Releases before 0.15.0 write
# only 0 and 1, and read any byte but 0 as usable.
_STATES = {None: 1, False: 2, True: 3}
_HAS_REF_DELTAS = {state: value for value, state in _STATES.items()}


@dataclass(frozen=True)
class PackRoots:
    """The roots of a pack: the objects that no other object in the pack refers to.

    `is_usable` is set if the pack refers to no outside object, and all roots are commits or tags.
    `has_ref_deltas` tells a clone whether it must rewrite such a pack; None if that is unknown.
    """

    is_usable: bool
    commits: tuple[bytes, ...] = ()
    tags: tuple[bytes, ...] = ()
    has_ref_deltas: bool | None = None


def roots_of(roots: Mapping[bytes, int]) -> PackRoots:
    """Builds a `PackRoots` from the ids and types of a self-contained pack's roots, the objects
    that no other object in it refers to.
    """
    if len(roots) > _ROOTS_MAX or not {COMMIT, TAG}.issuperset(roots.values()):
        return PackRoots(False)
    return PackRoots(
        True,
        tuple(sorted(oid for oid, kind in roots.items() if kind == COMMIT)),
        tuple(sorted(oid for oid, kind in roots.items() if kind == TAG)),
    )


def encode_roots(digest: bytes, roots: PackRoots) -> bytes:
    """Encodes the file that lists a pack's roots, the objects that no other object in it refers to.
    It has the magic, pack digest, state (one byte), number of commits (4), ids, and the SHA-256 of
    all that.
    """
    state = _STATES[roots.has_ref_deltas] if roots.is_usable else 0
    counts = bytes([state]) + len(roots.commits).to_bytes(4, "big")
    body = b"".join([_MAGIC, digest, counts, *roots.commits, *roots.tags])
    return body + hashlib.sha256(body).digest()


def decode_roots(content: bytes, digest: bytes, hash_bytes: int) -> PackRoots | None:
    """Parses the file that lists the objects of a pack that no other object in it refers to; None
    if it is damaged or belongs to another pack.
    """
    body, checksum = content[:-32], content[-32:]
    start = len(_MAGIC) + len(digest)
    if hashlib.sha256(body).digest() != checksum or body[:start] != _MAGIC + digest:
        return None
    first = start + 5
    oids: Sequence[bytes] = [
        body[at : at + hash_bytes] for at in range(first, len(body), hash_bytes)
    ]
    count = int.from_bytes(body[start + 1 : first], "big")
    state = body[start]
    commits, tags = tuple(oids[:count]), tuple(oids[count:])
    return PackRoots(bool(state), commits, tags, _HAS_REF_DELTAS.get(state))
