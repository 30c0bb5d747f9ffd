"""Maintains the key ranges into which a table is divided for checksums: finds, splits and merges
them.
"""

import bisect
import contextlib
import dataclasses
from collections.abc import Iterable, Iterator

from quorepo.cluster.state.machine.schema.row_checks import Key
from quorepo.cluster.state.sums.checks import ranges_query, read_rows
from quorepo.cluster.state.sums.connection import StateConnection
from quorepo.cluster.state.sums.tables import (
    HASH_MODULUS,
    KEY_COLUMNS,
    STORED_SUM,
    Row,
    Sum,
    SummedTable,
    encode_row,
)

SAVE_SUM = "INSERT OR REPLACE INTO local_sums VALUES (?, ?, ?, ?, ?)"
_CACHED_MAX = 2000  # ranges of one table, between two batches


@dataclasses.dataclass(slots=True, eq=False)
class Range:
    """A range of a table's keys with the checksum of its rows, held in memory and possibly not
    saved yet.
    """

    start: Key
    stop: Key | None  # the start of the next range; None at the table's end
    hash: int
    row_bytes: int
    has_first_row: bool = True
    is_failing: bool = False  # then it is not split, because new sums would hide the damage


class TableRanges:
    """The checksummed key ranges of one table, with a cache of those that the writer has used."""

    def __init__(self, connection: StateConnection, table: SummedTable) -> None:
        self.table = table
        self._connection = connection
        self._unused_key = (0,) * (len(KEY_COLUMNS) - len(table.key))
        self._starts: list[Key] = []  # sorted, and parallel to `_cached`
        self._cached: list[Range] = []

    def find(self, key: Key) -> Range:
        """Returns the checksummed key range that contains a key."""
        position = bisect.bisect(self._starts, key)
        if position:
            found = self._cached[position - 1]
            if found.stop is None or key < found.stop:
                return found

        query = f"{ranges_query(self.table, 0)} LIMIT 2"
        own, *following = self._connection.execute(query, key)
        found = Range(own[2:], following[0][2:] if following else None, *STORED_SUM.unpack(own[0]))
        self._starts.insert(position, found.start)
        self._cached.insert(position, found)
        return found

    def row_of(self, start: Key, range_hash: int, row_bytes: int) -> Key:
        """Builds the row that stores the checksum and size of the key range that begins at
        `start`.
        """
        stored = STORED_SUM.pack(range_hash % HASH_MODULUS, row_bytes)
        return (self.table.name, *start, *self._unused_key, stored)

    def needs_resize(self, one: Range) -> bool:
        """Returns whether a checksummed key range must be split or merged after a change, or too
        many ranges are cached in memory.
        """
        is_large = one.row_bytes > self.table.range_bytes_max and not one.is_failing
        return is_large or not one.has_first_row or len(self._cached) > _CACHED_MAX

    def resize(self, changed: list[Range]) -> None:
        """Merges each checksummed key range whose first row was deleted into its predecessor, and
        splits those that have grown too large.

        The sums of all ranges must have been saved.
        """
        for one in sorted(changed, key=lambda one: one.start):
            if not one.has_first_row:
                self._join_previous(one)

        for one in {self.find(one.start) for one in changed}:
            if one.row_bytes > self.table.range_bytes_max and not one.is_failing:
                self._split(one)

        if len(self._cached) > _CACHED_MAX:
            self._starts.clear()
            self._cached.clear()

    def build(self) -> int:
        """Computes and saves the checksums of a table that has none; returns their total."""
        return self._save_parts(self._cut(self.table.lowest_key, None))

    def drop(self) -> int:
        """Deletes the saved checksums of the table's ranges, and returns their total."""
        query = "DELETE FROM local_sums WHERE name = ? RETURNING sum"
        dropped = self._connection.execute(query, (self.table.name,))
        return sum(STORED_SUM.unpack(stored)[0] for (stored,) in dropped)

    def rebuild(self, one: Range) -> int:
        """Recomputes the saved checksum of a key range from its current rows, splitting the range
        if needed; returns the change of the total checksum.
        """
        self._forget(one)
        return self._save_parts(self._cut(one.start, one.stop)) - one.hash

    def _save_parts(self, parts: Iterable[tuple[Key, Sum]]) -> int:
        total = 0
        for start, part in parts:
            self._connection.execute(SAVE_SUM, self.row_of(start, *part))
            total += part.hash
        return total

    def _join_previous(self, one: Range) -> None:
        one.has_first_row = True
        own_key = (self.table.name, *one.start, *self._unused_key)
        before = self._connection.execute(
            "SELECT key1, key2, key3 FROM local_sums"
            " WHERE name = ? AND (key1, key2, key3) < (?, ?, ?)"
            " ORDER BY key1 DESC, key2 DESC, key3 DESC LIMIT 1",
            own_key,
        ).fetchone()
        if before is None:
            return  # the first range starts at the lowest key, whether or not a row has it

        joined = self.find(before[: len(one.start)])
        joined.stop = one.stop
        joined.hash += one.hash
        joined.row_bytes += one.row_bytes
        self._forget(one)

        execute = self._connection.execute
        execute("DELETE FROM local_sums WHERE (name, key1, key2, key3) = (?, ?, ?, ?)", own_key)
        execute(SAVE_SUM, self.row_of(joined.start, joined.hash, joined.row_bytes))

    def _split(self, one: Range) -> None:
        parts = list(self._cut(one.start, one.stop))
        if (sum(part.hash for _, part in parts) - one.hash) % HASH_MODULUS:
            one.is_failing = True
            self._connection.report_damage()
            return

        self._forget(one)
        self._save_parts(parts)

    def _forget(self, one: Range) -> None:
        position = bisect.bisect_left(self._starts, one.start)
        del self._starts[position]
        del self._cached[position]

    def _cut(self, start: Key, stop: Key | None) -> Iterator[tuple[Key, Sum]]:
        """Divides the rows between two keys into ranges with space to grow. Yields at least one."""
        table, bytes_max = self.table, self.table.range_bytes_max
        rows: list[Row] = []
        encoded: list[bytes] = []
        row_bytes = 0

        with contextlib.closing(read_rows(self._connection, table, start, stop)) as cursor:
            for row in cursor:
                rows.append(row)
                encoded.append(data := encode_row(row))
                row_bytes += len(data)

                while row_bytes > bytes_max and len(rows) > 1:
                    count = len(rows) * 2 // 3
                    part = table.sum_of(encoded[:count])
                    yield start, part
                    start = rows[count][: len(table.key)]
                    row_bytes -= part.row_bytes
                    del rows[:count], encoded[:count]
        yield start, table.sum_of(encoded)
