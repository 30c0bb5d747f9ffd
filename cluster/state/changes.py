"""Tells whether this node's states may have changed, without reading them.

Most reads find everything as the previous read left it, and asking SQLite and the folders for that
was a tenth of a small read. So the core, the only writer, counts in a page of memory that it shares
with the edge. It counts before it reports a change, so a reader that knows of the change finds a
new number.

The page is a file without a name that the supervisor keeps and hands to both, so it stays the same
page when either is started again, and no process can remove it. Owns that page; must not know what
changed.
"""

from __future__ import annotations

import mmap
import os
import threading

_BYTES = 8


class Changes:
    """A counter in shared memory that tells other processes that the state may have changed.

    It has 64 bits and is backed by a file. One process increments it, and any may read it.
    """

    def __init__(self, descriptor: int) -> None:
        """Maps the counter's file, which may be empty. It must be open for reading and writing."""
        os.ftruncate(descriptor, _BYTES)
        # Read and written in one piece.
        self._number = memoryview(mmap.mmap(descriptor, _BYTES)).cast("Q")
        self._lock = threading.Lock()

    @property
    def number(self) -> int:
        """The counter's value. While it stays the same, so does everything that can be read."""
        return self._number[0]

    def count(self) -> None:
        """Increments the counter.

        Call it after a change and before reporting the change. Thread-safe.
        """
        with self._lock:
            self._number[0] = (self._number[0] + 1) % (1 << 64)
