"""Tells readers in other processes whether the state may have changed, through a counter in shared
memory.

Most reads find everything as the previous read left it, and asking SQLite and the folders for that
was a tenth of a small read. So the core, the only writer, counts in a page of memory that it shares
with the edge. It counts before it reports a change, so a reader that knows of the change finds a
new number.

The core also notes there how far each state has got. After a lost write in its WAL's index, SQLite
shows an earlier state, whole and with right sums, and only that note reveals it.

The page is a file without a name that the supervisor keeps and hands to both, so it stays the same
page when either is started again, and no process can remove it.
"""

import mmap
import os
import threading

_BYTES = 4096  # the counter, and then one number for each group
_INDEX_BITS = 44  # of such a number; the state's generation is above them


class Changes:
    """A counter in shared memory that tells other processes that the state may have changed.

    It has 64 bits and is backed by a file. One process increments it, and any may read it.
    """

    def __init__(self, descriptor: int) -> None:
        """Maps the counter's file, which may be empty. It must be open for reading and writing."""
        os.ftruncate(descriptor, _BYTES)
        # Each number is read and written in one piece.
        self._numbers = memoryview(mmap.mmap(descriptor, _BYTES)).cast("Q")
        self._lock = threading.Lock()

    @property
    def number(self) -> int:
        """The value of the shared counter that rises whenever the state may have changed.

        While it stays the same, so does everything that can be read.
        """
        return self._numbers[0]

    def increment(self) -> None:
        """Increments the shared counter that tells other processes that the state may have changed.

        Call it after a change and before reporting the change. Thread-safe.
        """
        with self._lock:
            self._numbers[0] = (self._numbers[0] + 1) % (1 << 64)

    def note_applied(self, group: int, generation: int, index: int) -> None:
        """Publishes the index of the last entry that a group's state has committed.

        Call it before `increment`. Thread-safe.
        """
        with self._lock:
            noted = self._numbers[1 + group]
            self._numbers[1 + group] = max(noted, generation << _INDEX_BITS | index)

    def applied_index(self, group: int, generation: int) -> int:
        """Returns the last published applied index, which every later read of this state must
        reach; 0 if unknown.
        """
        noted_generation, index = divmod(self._numbers[1 + group], 1 << _INDEX_BITS)
        return index if noted_generation == generation else 0
