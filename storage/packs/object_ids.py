"""Computes the ids of objects that enter a repository, and refuses crafted SHA-1 collisions.

Like git, it uses SHA-1DC (Stevens and Shumow, 2017), which recognizes an attack from one of its two
objects. Reads and maintenance use plain SHA-1, so that whatever is already stored stays usable.
"""

import functools
import hashlib
from collections.abc import Callable

from quorepo.storage.errors import CorruptPack
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.packfile import TYPE_NAMES

ObjectHasher = Callable[[int, bytes], bytes]  # from type number and content to the raw id

_HEADERS = {number: name + b" %d\0" for number, name in TYPE_NAMES.items()}


def plain_hasher(object_format: ObjectFormat) -> ObjectHasher:
    """Returns a function that computes object ids without SHA-1 collision detection, for objects
    that are already stored.
    """
    new_hash = getattr(hashlib, object_format.value)

    def object_id(type_num: int, content: bytes) -> bytes:
        hasher = new_hash(_HEADERS[type_num] % len(content))
        hasher.update(content)
        oid: bytes = hasher.digest()
        return oid

    return object_id


@functools.cache
def detecting_hasher(object_format: ObjectFormat) -> ObjectHasher:
    """Returns a function that computes the ids of new objects, with SHA-1 collision detection. It
    raises CorruptPack for a crafted collision.
    """
    if object_format is not ObjectFormat.SHA1:
        return plain_hasher(object_format)
    try:
        return _with_sha1dc()
    except ImportError:
        return _with_libgit2()


def _with_sha1dc() -> ObjectHasher:
    import sha1dc

    def object_id(type_num: int, content: bytes) -> bytes:
        hasher = sha1dc.sha1(_HEADERS[type_num] % len(content))
        hasher.update(content)
        try:
            oid: bytes = hasher.digest()
        except sha1dc.Sha1CollisionError:
            raise _attack(type_num, content) from None
        return oid

    return object_id


def _with_libgit2() -> ObjectHasher:
    from quorepo.storage.packs import libgit2_sha1  # loads pygit2, which is slow

    def object_id(type_num: int, content: bytes) -> bytes:
        if (oid := libgit2_sha1.object_id(type_num, content)) is None:
            raise _attack(type_num, content)
        return oid

    return object_id


def _attack(type_num: int, content: bytes) -> CorruptPack:
    name = TYPE_NAMES[type_num]
    oid = ObjectFormat.SHA1.object_id(name, content)
    return CorruptPack(
        f"{name.decode()} {oid.hex()} appears to be part of a SHA-1 collision attack"
    )
