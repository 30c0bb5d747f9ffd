"""Writes a temporary file that arrives in pieces, and makes the disk keep up with it."""

import os
from collections.abc import Iterable
from pathlib import Path

from quorepo.storage.disk.syncing import start_writeback

# One sync of gigabytes would stall the response, and delay the journal's syncs on the same disk.
_UNSYNCED_BYTES_MAX = 32 * 1024 * 1024


class GrowingFile:
    """A new file, which the first write creates.

    Its owner serializes the calls, and does the last sync. OSError passes through.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.descriptor = -1
        self.size_bytes = 0
        self._synced_bytes = 0

    def write(self, chunks: Iterable[bytes | bytearray | memoryview]) -> None:
        """Appends the chunks, and starts their writeback."""
        if self.descriptor < 0:
            flags = os.O_CREAT | os.O_EXCL | os.O_RDWR | os.O_CLOEXEC
            self.descriptor = os.open(self.path, flags, 0o600)
        for chunk in chunks:
            rest = memoryview(chunk)
            while rest:
                rest = rest[os.write(self.descriptor, rest) :]
            self.size_bytes += len(chunk)

        if self.size_bytes - self._synced_bytes < _UNSYNCED_BYTES_MAX:
            start_writeback([self.descriptor])
        else:
            os.fsync(self.descriptor)
            self._synced_bytes = self.size_bytes

    def close(self) -> None:
        """Closes the file; a second call does nothing."""
        if self.descriptor >= 0:
            os.close(self.descriptor)
            self.descriptor = -1

    def discard(self) -> None:
        """Closes the file, and removes it unless it was renamed. The next write starts over."""
        if self.descriptor >= 0:
            self.close()
            self.path.unlink(missing_ok=True)
        self.size_bytes = self._synced_bytes = 0
