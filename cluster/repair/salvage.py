"""Copies the readable rows of a damaged state into a new file, and finds out what is lost.

No index is read, and the sums only guide and verify the copy, so damage to either loses no row.
All functions block.
"""

import contextlib
import sqlite3
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from quorepo.cluster.state.database import initialize
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.machine.schema.formats import format_of
from quorepo.cluster.state.machine.schema.migrations import NEWEST_FORMAT, later_tables, migrate
from quorepo.cluster.state.machine.schema.row_checks import Key
from quorepo.cluster.state.sums.checks import key_condition, read_rows, total_of_rows
from quorepo.cluster.state.sums.head import Head, read_head, schema_crc
from quorepo.cluster.state.sums.tables import (
    STORED_SUM,
    Row,
    Sum,
    SummedTable,
    encode_row,
    tables_in,
)
from quorepo.storage.errors import DamagedState

# ruff: noqa: S608 - only names from the schema are put into the queries

ANY_TABLE = "*"
# Python raises MemoryError if SQLite believes a damaged length.
UNREADABLE = (sqlite3.DatabaseError, MemoryError)


class Loss(NamedTuple):
    """A key range of a table in which rows may be corrupt or missing."""

    table: str  # or ANY_TABLE
    first: Key = ()  # empty: from the table's start
    last: Key = ()  # empty: to its end
    expected_bytes: int = 0  # of its rows, by the sums; 0 if they do not tell
    copied_bytes: int = 0

    @property
    def missing_percent(self) -> int:
        """The percentage of the damaged key range's rows that could not be salvaged, by size and
        rounded down.
        """
        missing = self.expected_bytes - self.copied_bytes
        return 100 * missing // self.expected_bytes if missing > 0 else 0

    def is_in(self, table: str) -> bool:
        """Returns whether this range of corrupt or missing rows may be in the SQLite
        table `table`.
        """
        return self.table in (table, ANY_TABLE)

    def touches(self, *prefix: str | bytes) -> bool:
        """Returns whether this range of corrupt or missing rows may include a primary key that
        starts with `prefix`.
        """
        try:
            return self.first[: len(prefix)] <= prefix and prefix[: len(self.last)] <= self.last
        except TypeError:  # the damage has hit the key itself
            return True

    def __str__(self) -> str:
        if self.table == ANY_TABLE:
            return "any table, because the checksums cannot tell in which"
        first = _key_text(self.first) or "its start"
        last = _key_text(self.last) or "its end"
        return f"table {self.table}, from {first} to {last}"


class _Range(NamedTuple):
    start: Key
    stop: Key | None
    stored_sum: bytes


class Salvage:
    """Fills an empty database with the rows of a damaged state, in the caller's transaction."""

    def __init__(self, damaged: sqlite3.Connection, target: sqlite3.Connection) -> None:
        self._damaged = damaged
        self._target = target
        self._gaps: list[Loss] = []  # what could not be read or stored
        self._ranges: dict[str, list[_Range] | None] = {}  # None: the sums are unreadable

        # With this, SQLite reads a file that is too short, or has a malformed index in its schema.
        damaged.execute("PRAGMA writable_schema=ON")
        damaged.text_factory = lambda text: text.decode(errors="replace")
        self.head: Head | None = None
        with contextlib.suppress(DamagedState, *UNREADABLE):  # then the ranges verify the rows
            self.head = read_head(damaged)

    def copy(self, group: int) -> None:
        """Copies the damaged state's readable rows into the new database, and leaves a transaction
        open there.

        Raises DamagedState, sqlite3.Error.
        """
        initialize(self._target, group)
        self._target.execute("BEGIN")
        migrate(self._target, format_of(self._damaged))
        self._require_right_format()
        self._require_same_tables()

        # The tier's triggers do nothing until it has its row.
        for table in sorted(self._tables(), key=lambda table: table.name == "tier"):
            self._ranges[table.name] = self._read_ranges(table)
            try:
                self._fill(table, self._select(table))
            except _Unreadable:
                self._fill(table, self._rows_around_damage(table))

    def losses(self) -> list[Loss]:
        """Returns the key ranges in which the rows copied from the damaged state may be wrong or
        missing.
        """
        if self.head is not None and self.head.total == total_of_rows(self._target):
            return []

        losses = []
        for table in self._tables():
            if ranges := self._ranges[table.name]:
                losses += self._failing_ranges(table, ranges)
            elif ranges is None:
                losses.append(Loss(table.name))
            else:  # the state has no sums
                losses += [gap for gap in self._gaps if gap.table == table.name]
        if losses or self.head is None:
            return losses

        # Unless the total is merely older, a lost write has hit both some rows and their sum.
        is_older = self.head.applied_index < load_position(self._target).applied_index
        return [] if is_older else [Loss(ANY_TABLE)]

    def _tables(self) -> list[SummedTable]:
        """Returns the tables of the state's format. The others are empty, if the file has them."""
        later = later_tables(format_of(self._target))
        tables = tables_in(self._target)
        return [one for one in tables if one.name == one.owner and one.name not in later]

    def _require_right_format(self) -> None:
        """Raises DamagedState if the format's number is wrong. It could lose whole tables although
        their rows are intact, or let apply skip a migration."""
        found, summed = format_of(self._damaged), self._summed_format()
        has_later_rows = any(map(self._has_rows, later_tables(found)))
        if summed != found and (summed is not None or has_later_rows):
            raise DamagedState("its schema does not match its format")

    def _summed_format(self) -> int | None:
        """Returns the format with which the schema matches its checksum, if there is one."""
        with contextlib.suppress(*UNREADABLE):
            for number in range(1, NEWEST_FORMAT + 1):
                if self.head and self.head.schema_crc == schema_crc(self._damaged, number):
                    return number
        return None

    def _has_rows(self, table: str) -> bool:
        with contextlib.suppress(*UNREADABLE):  # also if the file lacks the table
            return bool(self._damaged.execute(f"SELECT 1 FROM {table} LIMIT 1").fetchall())
        return False

    def _require_same_tables(self) -> None:
        """Raises DamagedState if the schema lacks a table or a column of the state's format."""
        for table in self._tables():
            columns = self._damaged.execute(f"PRAGMA table_info({table.name})")
            if {column[1] for column in columns} != set(table.types):
                raise DamagedState(f"the schema of table {table.name} is malformed")

    def _read_ranges(self, table: SummedTable) -> list[_Range] | None:
        """Returns a table's ranges: none if the state has no sums, None if they are unreadable."""
        query = "SELECT 1 FROM sqlite_schema WHERE name = 'local_sums'"
        if self.head is None and not self._damaged.execute(query).fetchall():
            return []

        query = "SELECT key1, key2, key3, sum FROM local_sums WHERE name = ? ORDER BY 1, 2, 3"
        try:
            rows = self._damaged.execute(query, (table.name,)).fetchall()
        except UNREADABLE:
            return None
        if not rows and self.head is None:
            return []

        starts = [row[: len(table.key)] for row in rows]
        is_ordered = all(map(table.is_key, starts)) and starts == sorted(set(starts))
        if not is_ordered or starts[:1] != [table.lowest_key]:
            return None
        ends = [*starts[1:], None]
        return list(map(_Range, starts, ends, (row[-1] for row in rows), strict=True))

    def _fill(self, table: SummedTable, rows: Iterable[Row]) -> None:
        """Replaces a table's rows. Skips those with a wrong type, or the key of another."""
        marks = ", ".join("?" * len(table.types))
        insert = f"INSERT INTO {table.name} ({', '.join(table.types)}) VALUES ({marks})"
        self._target.execute(f"DELETE FROM {table.name}")
        for row in rows:
            try:
                self._target.execute(insert, row)
            except sqlite3.IntegrityError:
                key = row[: len(table.key)]
                self._gaps.append(Loss(table.name, key, key))

    def _select(
        self,
        table: SummedTable,
        where: str = "1",
        values: Key = (),
        order: str = "",
        limit: int = -1,
    ) -> Iterator[Row]:
        """Yields rows in the order of their keys. Raises _Unreadable."""
        keys = ", ".join(f"{column} {order}" for column in table.key)
        query = (
            f"SELECT {', '.join(table.types)} FROM {table.name}"
            f" WHERE {where} ORDER BY {keys} LIMIT {limit}"
        )
        try:
            yield from self._damaged.execute(query, values)
        except UNREADABLE as error:
            raise _Unreadable from error

    def _rows_around_damage(self, table: SummedTable) -> Iterator[Row]:
        """Yields the rows that a search reaches from either end of each range."""
        for start, stop, _ in self._ranges[table.name] or [_Range(table.lowest_key, None, b"")]:
            where = key_condition(table, has_stop=stop is not None)
            values = start + (stop or ())
            try:
                rows = list(self._select(table, where, values))
            except _Unreadable:
                front = self._walk(table, where, values, "ASC")
                back = self._walk(table, where, values, "DESC")
                self._gaps.append(Loss(table.name, max(front, default=()), min(back, default=())))
                rows = list((front | back).values())
            yield from rows

    def _walk(self, table: SummedTable, where: str, values: Key, order: str) -> dict[Key, Row]:
        """Returns rows by key, up to the first error. Reads them singly, because a cursor reads
        one row ahead, and would lose the last good one."""
        key_columns, marks = ", ".join(table.key), ", ".join("?" * len(table.key))
        beyond = f"({key_columns}) {'>' if order == 'ASC' else '<'} ({marks})"
        rows: dict[Key, Row] = {}
        with contextlib.suppress(_Unreadable):
            found = list(self._select(table, where, values, order, 1))
            while found and table.is_key(key := found[0][: len(table.key)]) and key not in rows:
                rows[key] = found[0]
                # The first of two bounds is the one that SQLite searches for.
                found = list(self._select(table, f"{beyond} AND {where}", key + values, order, 1))
        return rows

    def _failing_ranges(self, table: SummedTable, ranges: Iterable[_Range]) -> list[Loss]:
        """Returns the ranges whose copied rows do not match their sum; neighbours as one."""
        losses: list[Loss] = []
        for start, stop, stored_sum in ranges:
            rows = read_rows(self._target, table, start, stop)
            copied = table.sum_of(list(map(encode_row, rows)))
            if STORED_SUM.pack(*copied) == stored_sum:
                continue

            loss = Loss(table.name, () if start == table.lowest_key else start)
            if losses and losses[-1].last == start:
                loss = losses.pop()
            expected_bytes = loss.expected_bytes + _size_in(stored_sum)
            copied_bytes = loss.copied_bytes + copied.row_bytes
            losses.append(Loss(table.name, loss.first, stop or (), expected_bytes, copied_bytes))
        return losses


class _Unreadable(Exception):
    """A read of the damaged file has failed. An error of the new file must not look like that."""


def _size_in(stored_sum: object) -> int:
    """Returns the size of the rows that a stored sum covers; 0 if the sum is malformed."""
    if not isinstance(stored_sum, bytes) or len(stored_sum) != STORED_SUM.size:
        return 0
    return max(Sum(*STORED_SUM.unpack(stored_sum)).row_bytes, 0)


def _key_text(key: Key) -> str:
    return " ".join(map(_value_text, key))


def _value_text(value: object) -> str:
    if not isinstance(value, bytes):
        return repr(value)
    return repr(value.decode(errors="replace")) if value.startswith(b"refs/") else value.hex()
