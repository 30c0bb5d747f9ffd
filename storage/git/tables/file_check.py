"""Compares a stored file with its checksum, in steps, and starts the repair if they differ.

It reads through the page cache, as clients' requests do.
"""

import hashlib
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO, NamedTuple

from quorepo.storage.disk.layout import CHANGES_KIND, COMMITS_KIND, ENTRIES_KIND, GroupLayout
from quorepo.storage.disk.mapped_files import discard_derived
from quorepo.storage.disk.unreadable_packs import note_unreadable
from quorepo.storage.errors import BAD_BLOCK
from quorepo.storage.git.tables.commit_graph import graph_checksum
from quorepo.storage.git.tables.pack_changes import changes_checksum
from quorepo.storage.packs.entry_table import entries_checksum
from quorepo.storage.packs.fast_zlib import zlib
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

# The derived files that stay mapped after the check at their opening.
MAPPED_KINDS: dict[str, Callable[[bytes], tuple[int, bytes | int]]] = {
    COMMITS_KIND: graph_checksum,
    CHANGES_KIND: changes_checksum,
    ENTRIES_KIND: entries_checksum,
}
_HEAD_BYTES = 256  # more than any of their headers
_READ_BYTES = 1024 * 1024


class StoredFile(NamedTuple):
    """The path, size and expected checksum of a file to verify: a pack, index, LFS file, derived
    file or cached response.
    """

    path: Path
    size: int
    checksum: bytes | int | None  # SHA-256 or CRC-32; None: a derived file's header has it
    name: bytes = b""  # under which the scrub replaces it; empty: it can be deleted and rebuilt


class FileCheck:
    """Verifies one file's checksum incrementally. It keeps no descriptor between its steps."""

    def __init__(self, layout: GroupLayout, file: StoredFile) -> None:
        self.is_done = False
        self._layout = layout
        self._file = file
        self._expected = file.checksum
        self._inode = 0
        self._offset = 0
        self._sha256 = hashlib.sha256()
        self._crc32 = 0

    def advance(self, bytes_max: float) -> int:
        """Reads and hashes about `bytes_max` more bytes of the file that is being verified, and
        returns how many it read. Blocks; raises OSError.
        """
        before = self._offset
        try:
            with self._file.path.open("rb", buffering=0) as file:
                is_damaged = self._finds_damage(file, before + bytes_max)
        except FileNotFoundError:  # merged, evicted or dropped; a reader reports a real loss
            self.is_done = True
            return 0
        except OSError as error:
            self.is_done = True
            if error.errno not in BAD_BLOCK:
                raise
            is_damaged = True

        if is_damaged:
            self._start_repair()
        return self._offset - before

    def _finds_damage(self, file: BinaryIO, stop: float) -> bool:
        inode = os.fstat(file.fileno()).st_ino
        if self._offset and inode != self._inode:
            self.is_done = True  # it was replaced since the last step
            return False
        self._inode = inode

        if self._expected is None:
            head = file.read(_HEAD_BYTES).ljust(_HEAD_BYTES)
            self._offset, self._expected = MAPPED_KINDS[self._file.path.suffix[1:]](head)

        file.seek(self._offset)
        while block := file.read(_READ_BYTES):
            if isinstance(self._expected, int):
                self._crc32 = zlib.crc32(block, self._crc32)
            else:
                self._sha256.update(block)
            self._offset += len(block)
            if stop <= self._offset < self._file.size:
                return False

        self.is_done = True
        return self._expected not in (self._crc32, self._sha256.digest())

    def _start_repair(self) -> None:
        file = self._file
        log.error("a file in use is damaged; check the disk", extra=fields(path=file.path))
        if file.name:
            note_unreadable(self._layout, file.name)
        elif file.checksum is None:
            discard_derived(file.path)
        else:
            file.path.unlink(missing_ok=True)  # the next request builds the response again
