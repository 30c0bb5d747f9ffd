"""Verifies a state's rows against their checksums, and runs SQLite's integrity check.

Only reads.

Every check raises DamagedState, and may raise sqlite3.Error. The caller holds a transaction.
"""

import contextlib
import functools
import itertools
import sqlite3
import struct
from typing import NamedTuple

from quorepo.cluster.state.machine.schema.row_checks import Key
from quorepo.cluster.state.sums.head import encode_total, read_head, schema_crc
from quorepo.cluster.state.sums.tables import (
    KEY_COLUMNS,
    STORED_SUM,
    Row,
    Sum,
    SummedTable,
    encode_row,
    table_in,
    tables_in,
)
from quorepo.storage.errors import DamagedState

# ruff: noqa: S608 - only names from the schema are put into the queries

_PIECE_BYTES = 128 * 1024  # of encoded rows
_BATCH_ROWS = 100


class VerifiedSpan(NamedTuple):
    """A run of consecutive key ranges whose checksums were verified."""

    start: Key
    stop: Key | None  # the start of the next range; None at the table's end
    is_complete: bool  # it reaches the last key that was asked for


def check_piece(
    connection: sqlite3.Connection, table: SummedTable, first: Key, last: Key
) -> VerifiedSpan:
    """Verifies the checksums of a table's rows from the key `first` to the key prefix `last`, but
    stops early at a size limit; returns the span that it verified.

    The state must have sums.
    """
    first = table.first_key(first)
    start = stop = None
    is_complete = True
    expected = Sum()
    boundaries: list[tuple[Key, int]] = []  # each range's start, and the bytes of rows before it

    query = ranges_query(table, len(last))
    with contextlib.closing(connection.execute(query, (*last, *first))) as ranges:
        for row in ranges:
            range_sum, is_beyond, key = row[0], row[1], row[2:]
            if start and (is_beyond or expected.row_bytes >= _PIECE_BYTES):
                stop, is_complete = key, bool(is_beyond)
                break
            start = start or key
            boundaries.append((key, expected.row_bytes))
            expected = expected.plus(_unpack(table.name, range_sum))

    if start is None or not _holds_key(table, start, stop, first):
        raise DamagedState(f"table {table.name} has lost its sums")
    if not _rows_match(connection, table, boundaries, stop, expected):
        raise DamagedState(f"rows of table {table.name} do not match their checksum")
    return VerifiedSpan(start, stop, is_complete)


def check_table(
    connection: sqlite3.Connection, table: SummedTable, first: Key = (), last: Key = ()
) -> VerifiedSpan:
    """Verifies the checksums of a table's rows from the key `first` up to the key prefix `last`; by
    default, of all rows.

    The state must have sums.
    """
    piece = check_piece(connection, table, first, last)
    while piece.stop and not piece.is_complete:
        piece = check_piece(connection, table, piece.stop, last)._replace(start=piece.start)
    return piece


def check_head(connection: sqlite3.Connection) -> None:
    """Verifies the checksums of the schema and of the `position` row, which holds the applied index
    and the membership.
    """
    if (head := read_head(connection)) is None:
        return
    if head.schema_crc != schema_crc(connection):
        raise DamagedState("the schema does not match its checksum")

    check_table(connection, table_in(connection, "position"))
    if (head.applied_index,) != connection.execute("SELECT applied_index FROM position").fetchone():
        raise DamagedState("the sums and the rows are of different log entries")


def check_applied(connection: sqlite3.Connection, index_min: int) -> None:
    """Raises DamagedState if the applied index is below `index_min`.

    `index_min` was committed before this read.
    """
    query = "SELECT 1 FROM position WHERE applied_index >= ?"
    if index_min and not connection.execute(query, (index_min,)).fetchall():
        raise DamagedState("it has lost entries that it had applied")


def check_total(connection: sqlite3.Connection) -> None:
    """Verifies that the checksums of all key ranges add up to the stored total.

    It differs if rows and their sums are stale.
    """
    if (head := read_head(connection)) is None:
        return
    stored = connection.execute("SELECT name, sum FROM local_sums")
    total = sum(_unpack(name, range_sum).hash for name, range_sum in stored)
    if encode_total(total) != head.total:
        raise DamagedState("the sums do not match their total")


def check_structure(connection: sqlite3.Connection) -> None:
    """Checks SQLite's pages, and that every index matches its table."""
    (verdict,) = connection.execute("PRAGMA integrity_check(1)").fetchone()
    if verdict != "ok":
        raise DamagedState(f"SQLite's integrity check failed: {verdict.splitlines()[-1]}")


def check_everything(connection: sqlite3.Connection) -> None:
    """Runs SQLite's integrity check, and verifies all rows if the state has checksums."""
    check_structure(connection)
    if read_head(connection) is None:
        return

    check_head(connection)
    check_total(connection)
    for table in tables_in(connection):
        check_table(connection, table)


def total_of_rows(connection: sqlite3.Connection) -> bytes:
    """Computes the checksum of the whole state from its rows, ignoring the stored ones."""
    total = 0
    for table in tables_in(connection):
        rows = read_rows(connection, table, table.lowest_key, None)
        total += sum(map(table.hash_of, map(encode_row, rows)))
    return encode_total(total)


def read_rows(
    connection: sqlite3.Connection, table: SummedTable, start: Key, stop: Key | None
) -> sqlite3.Cursor:
    """Selects the checksummed columns of a table's rows with keys from `start` up to, not
    including, `stop`, in order.
    """
    return connection.execute(_rows_query(table, stop is not None), start + (stop or ()))


def key_condition(table: SummedTable, *, has_stop: bool) -> str:
    """Returns an SQL condition with placeholders: the table's key is at least a start key and, with
    `has_stop`, below a stop key.
    """
    key, marks = ", ".join(table.key), ", ".join("?" * len(table.key))
    return f"({key}) >= ({marks})" + (f" AND ({key}) < ({marks})" if has_stop else "")


def _holds_key(table: SummedTable, start: Key, stop: Key | None, key: Key) -> bool:
    """Returns whether two stored boundaries are well-formed, and enclose a key."""
    if not (table.is_key(start) and start <= key):
        return False
    return stop is None or (table.is_key(stop) and key < stop)


def _unpack(name: str, stored: bytes) -> Sum:
    """Decodes a value of `local_sums.sum`."""
    try:
        return Sum(*STORED_SUM.unpack(stored))
    except (struct.error, TypeError) as error:
        raise DamagedState(f"a checksum of table {name} is malformed") from error


def _rows_match(
    connection: sqlite3.Connection,
    table: SummedTable,
    boundaries: list[tuple[Key, int]],
    stop: Key | None,
    expected: Sum,
) -> bool:
    """Returns whether consecutive ranges have the expected rows, and a search finds each row."""
    found = Sum()
    rows_by_offset: dict[int, Row] = {}
    last_row: Row | None = None
    with contextlib.closing(read_rows(connection, table, boundaries[0][0], stop)) as rows:
        while found.row_bytes <= expected.row_bytes and (page := rows.fetchmany(_BATCH_ROWS)):
            encoded = list(map(encode_row, page))
            offsets = itertools.accumulate(map(len, encoded), initial=found.row_bytes)
            rows_by_offset.update(zip(offsets, page, strict=False))
            found = found.plus(table.sum_of(encoded))
            last_row = page[-1]
    if found != expected:
        return False

    # A damaged boundary does not change the sum of both its ranges, but fails the lookups in each.
    for key, offset in boundaries:
        if key != table.lowest_key and rows_by_offset.get(offset, ())[: len(key)] != key:
            return False

    # A damaged key of a later range can misdirect the B-tree's search for rows of this one. If the
    # searches for both ends arrive at the right rows, so do all searches between them.
    query = _row_before_query(table)
    return stop is None or connection.execute(query, stop).fetchone() == last_row


@functools.cache
def _rows_query(table: SummedTable, has_stop: bool) -> str:
    return (
        f"SELECT {', '.join(table.values())} FROM {table.source}"
        f" WHERE {key_condition(table, has_stop=has_stop)} ORDER BY {', '.join(table.key)}"
    )


@functools.cache
def _row_before_query(table: SummedTable) -> str:
    return (
        f"SELECT {', '.join(table.values())} FROM {table.source}"
        f" WHERE ({', '.join(table.key)}) < ({', '.join('?' * len(table.key))})"
        f" ORDER BY {' DESC, '.join(table.key)} DESC LIMIT 1"
    )


@functools.cache
def ranges_query(table: SummedTable, last_length: int) -> str:
    """Builds the SQL query that reads a table's stored checksums, one per key range, beginning with
    the range that contains a given key.

    Its parameters are a prefix of `last_length` values, and that key. Each row has the sum, whether
    the range begins beyond the prefix, and the values of its first key.
    """
    name = table.name
    length = len(table.key)
    key = ", ".join(KEY_COLUMNS[:length])
    is_beyond = f"({', '.join(KEY_COLUMNS[:last_length])}) > ({', '.join('?' * last_length)})"
    # A range with damage in an unused column counts as missing, since a save would not replace it.
    padding = "".join(f" AND +{column} = 0" for column in KEY_COLUMNS[length:])
    return (
        f"SELECT sum, {is_beyond if last_length else 0}, {key} FROM local_sums"
        f" WHERE name = '{name}'{padding} AND (key1, key2, key3) >= ("
        f"  SELECT key1, key2, key3 FROM local_sums WHERE name = '{name}'"
        f"  AND ({key}) <= ({', '.join('?' * length)})"
        "   ORDER BY key1 DESC, key2 DESC, key3 DESC LIMIT 1"
        " ) ORDER BY key1, key2, key3"
    )
