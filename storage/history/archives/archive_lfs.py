"""Reads the LFS files of a tar or zip download in pieces, and checks them against their ids."""

import hashlib
from pathlib import Path

from msgspec import Struct

from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.lfs_files import lfs_name
from quorepo.storage.disk.unreadable_packs import note_unreadable
from quorepo.storage.errors import DamagedPack, NotFound
from quorepo.storage.lfs_pointer import Pointer


class LfsContents(Struct):
    """The LFS files that a tar or zip download may include.

    `sizes` lists the permitted files, because the LFS folder on disk also holds the files of other
    repositories.
    """

    data_dir: Path
    group: int
    sizes: dict[str, int]  # by id in hex

    def of(self, pointer: Pointer, path: bytes) -> bytes | LfsContent:
        """Returns the content of a pointer's LFS file. Raises NotFound, which names `path`."""
        if not pointer.size:  # git-lfs uploads no empty file
            return b""
        if self.sizes.get(pointer.oid.hex()) != pointer.size:
            shown = path[-200:].decode("utf-8", "backslashreplace")
            raise NotFound(
                f"the repository lacks the LFS file of {shown!r}",
                next_step="run `git lfs push --all REMOTE` in a clone that has the file, or take "
                "the archive with the pointers (--no-lfs; in a URL, ?lfs=false)",
            )
        return LfsContent(GroupLayout(self.data_dir, self.group), pointer)


class LfsContent:
    """Reads and verifies one LFS file, inside a `with` block.

    Raises DamagedPack if the file is missing, too short or has the wrong hash.
    """

    def __init__(self, layout: GroupLayout, pointer: Pointer) -> None:
        self.size = self._left = pointer.size
        self._layout, self._oid = layout, pointer.oid
        self._hash = hashlib.sha256()

    def __enter__(self) -> None:
        try:
            self._file = self._layout.lfs_path(self._oid).open("rb")
        except FileNotFoundError:
            raise damaged_lfs_file(self._layout, self._oid) from None

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def read(self, count: int = -1, /) -> bytes:
        """Reads up to `count` bytes of the LFS file, or all the rest. The last read raises if the
        file's hash is wrong.
        """
        count = self._left if count < 0 else min(count, self._left)
        piece = self._file.read(count)
        self._hash.update(piece)
        self._left -= count
        if len(piece) < count or (not self._left and self._hash.digest() != self._oid):
            raise damaged_lfs_file(self._layout, self._oid)
        return piece


def damaged_lfs_file(layout: GroupLayout, oid: bytes) -> DamagedPack:
    """Reports a damaged LFS file to the scrub for repair, and returns the error for the reader."""
    note_unreadable(layout, lfs_name(oid))
    return DamagedPack(
        f"this node's copy of LFS file {oid.hex()} is lost or damaged",
        next_step="try again in a minute, or use another node",
    )
