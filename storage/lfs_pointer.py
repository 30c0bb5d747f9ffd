"""Parses and writes Git LFS pointers, the small blobs that stand in for large files.

It accepts what the program git-lfs accepts, which is more than its specification allows: a blob
that git-lfs takes for a pointer makes a checkout ask for the file.
"""

import re
from typing import NamedTuple

POINTER_BYTES = range(100, 1024)  # no pointer is shorter, and git-lfs reads no longer blob

_SIZE_MAX = (1 << 63) - 1
_VERSIONS = (
    "https://git-lfs.github.com/spec/v1",
    "https://hawser.github.com/spec/v1",
    "http://git-media.io/v/2",
)
_KEYS = ("version", "oid", "size")
_OID = re.compile(r"sha256:([0-9a-f]{64})")
_SIZE = re.compile(r"[+-]?[0-9]+")
_EXTENSION = re.compile(r"ext-[0-9]-\w", re.ASCII)
# Unicode's white space. `str.strip` would take four control characters more.
_SPACE = "\t\n\v\f\r \x85\xa0\u1680\u2028\u2029\u202f\u205f\u3000" + "".join(
    map(chr, range(0x2000, 0x200B))
)


class Pointer(NamedTuple):
    """A Git LFS pointer: the SHA-256 and the size of a large file."""

    oid: bytes  # raw SHA-256 of the file
    size: int

    def blob(self) -> bytes:
        """Returns the pointer as git-lfs writes it."""
        return f"version {_VERSIONS[0]}\noid sha256:{self.oid.hex()}\nsize {self.size}\n".encode()


def parse_pointer(blob: bytes) -> Pointer | None:
    """Parses a Git LFS pointer; returns None for any other blob, including an empty one."""
    if len(blob) not in POINTER_BYTES or b"oid sha256:" not in blob:
        return None
    values: list[str] = []
    extensions: dict[str, str] = {}
    for line in blob.decode("utf-8", "replace").strip(_SPACE).split("\n"):
        key, space, value = line.removesuffix("\r").partition(" ")
        if not key and not space:
            continue
        if not space or len(values) == len(_KEYS):
            return None
        if key == _KEYS[len(values)]:
            values.append(value)
        elif _EXTENSION.match(key):
            extensions[key] = value
        else:
            return None
    if len(values) < len(_KEYS) or not _are_valid(extensions):
        return None
    version, oid, size = values[0], _OID.fullmatch(values[1]), values[2]
    if version in _VERSIONS and oid and _SIZE.fullmatch(size) and 0 <= int(size) <= _SIZE_MAX:
        return Pointer(bytes.fromhex(oid[1]), int(size))
    return None


def _are_valid(extensions: dict[str, str]) -> bool:
    priorities = {key.split("-")[1] for key in extensions}
    return len(priorities) == len(extensions) and all(map(_OID.fullmatch, extensions.values()))
