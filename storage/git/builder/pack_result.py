"""Describes the finished pack of a fetch."""

from dataclasses import dataclass
from typing import NamedTuple

from quorepo.storage.packs.packfile import PackFile


class ByteRange(NamedTuple):
    """A byte range to send as part of a pack.

    It is in the stored `pack`. If that is None, it is in a file written for this fetch.
    """

    pack: PackFile | None
    start: int
    end: int


@dataclass(frozen=True)
class PackResult:
    """Describes a pack that was built for a fetch.

    The pack is the concatenation of `parts`. Unless `is_sealed`, the sender must append their hash.
    `reused` counts the entries that were copied without compressing them again. `exceeds_wants` is
    set if the pack has objects that visible refs reach but the client's wants do not.
    `file_crc32` is of all that was written to the file. `unchecked` are the stored packs whose
    bytes it has without a check.
    """

    pack_bytes: int
    objects: int
    reused: int
    parts: tuple[ByteRange, ...]
    is_sealed: bool
    exceeds_wants: bool = False
    file_crc32: int = 0
    unchecked: tuple[PackFile, ...] = ()
