"""Counts running calls and buffered bytes for all processes of a node, in shared memory.

Asking the edge for each slot would make it the bottleneck again. Each process writes only its own
row and reads the sum of all rows, so no process that hangs or dies can hold a lock. In return,
processes that check a limit in the same microsecond can each exceed it by one.
"""

import functools
import hashlib
import mmap
import os

from quorepo.storage.workers.shares import Shares, user_of

BODY_BYTES, _CALLS, _FIRST_CALLER = range(3)  # the columns
_COLUMNS = 32_768
_ROW_BYTES = 8 * _COLUMNS
_SALT_BYTES = 16


class NodeCounts:
    """One process's access to the node's counters of running calls and buffered bytes, a table in
    shared memory with a row for each process.
    """

    def __init__(self, descriptor: int = -1, row: int = 0) -> None:
        """Maps the file that `format_counts` has prepared; by default, a private table."""
        memory = mmap.mmap(descriptor, _SALT_BYTES + _ROW_BYTES if descriptor < 0 else 0)
        self.salt = memory[:_SALT_BYTES]
        self._cells = memoryview(memory)[_SALT_BYTES:].cast("q")
        self._start = row * _COLUMNS

    def add(self, column: int, amount: int) -> None:
        """Adds `amount` to one counter in this process's row of the node's shared table."""
        self._cells[self._start + column] += amount

    def total(self, column: int) -> int:
        """Returns the sum of one counter over all processes of the node."""
        return sum(self._cells[column::_COLUMNS])

    def clear(self, row: int) -> None:
        """Resets the counters of a process that has exited."""
        self._cells[row * _COLUMNS : (row + 1) * _COLUMNS] = memoryview(bytes(_ROW_BYTES)).cast("q")


def format_counts(descriptor: int, rows: int) -> None:
    """Initializes an empty file as the table of counters for `NodeCounts`."""
    os.write(descriptor, os.urandom(_SALT_BYTES))
    os.ftruncate(descriptor, _SALT_BYTES + rows * _ROW_BYTES)


class NodeCalls(Shares):
    """Enforces the node's limit on concurrent API calls (`api.calls_max`) across its processes, and
    shares it fairly among callers.

    A caller's column is a hash of its name. Two callers in one column count as one, which matters
    only for the reserve of a full node. The salt keeps anybody from choosing such a name.
    """

    def __init__(self, count_max: int, counts: NodeCounts) -> None:
        super().__init__(count_max)
        self._counts = counts

    def has_capacity(self, caller: str) -> bool:
        """Returns whether the caller may start another call, counting those of all processes."""
        self.taken = self._counts.total(_CALLS)
        return super().has_capacity(caller)

    def add(self, caller: str, count: int) -> None:
        """Adds `count`, which may be negative, to the number of running API calls of the caller, of
        its user and of the node.
        """
        self._counts.add(_CALLS, count)
        for name in {caller, user_of(caller)}:
            self._counts.add(_column(name, self._counts.salt), count)

    def of(self, caller: str) -> int:
        """Returns the number of the caller's running calls in all processes."""
        return self._counts.total(_column(caller, self._counts.salt))


@functools.lru_cache(maxsize=4096)
def _column(caller: str, salt: bytes) -> int:
    digest = hashlib.sha256(salt + caller.encode(errors="replace")).digest()
    return _FIRST_CALLER + int.from_bytes(digest) % (_COLUMNS - _FIRST_CALLER)
