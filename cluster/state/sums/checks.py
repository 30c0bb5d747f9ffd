"""Checks a state's rows against their sums, and SQLite's structure. Only reads.

Every check raises DamagedState, and may raise sqlite3.Error. The caller holds a transaction.
"""

from __future__ import annotations

import contextlib
import functools
import sqlite3
import struct
from collections.abc import Iterator
from typing import NamedTuple

from quorepo.cluster.state.machine.schema.row_checks import Key
from quorepo.cluster.state.sums.head import encode_total, read_head, schema_crc
from quorepo.cluster.state.sums.tables import (
    KEY_COLUMNS,
    ROW_SEPARATOR,
    STORED_SUM,
    Sum,
    SummedTable,
    summed_tables,
    tables_in,
)
from quorepo.storage.errors import DamagedState

# ruff: noqa: S608 - only names from the schema are put into the queries

_PIECE_BYTES = 256 * 1024  # of text that is hashed at a time
_ROWS_AT_ONCE = 100


class Piece(NamedTuple):
    """Consecutive ranges that have passed a check."""

    start: Key
    stop: Key | None  # the start of the next range; None at the table's end
    is_complete: bool  # it reaches the last key that was asked for


def check_piece(connection: sqlite3.Connection, table: SummedTable, first: Key, last: Key) -> Piece:
    """Checks the range that holds `first`, and some of those after it, up to the prefix `last`.

    The state must have sums.
    """
    first = table.first_key(first)
    start = stop = None
    is_complete = True
    stored, text_bytes = [], 0

    query = ranges_query(table.name, len(last))
    with contextlib.closing(connection.execute(query, (*last, *first))) as ranges:
        for row in ranges:
            range_sum, is_beyond, key = row[0], row[1], row[2:]
            if stored and (is_beyond or text_bytes >= _PIECE_BYTES):
                stop, is_complete = key, is_beyond
                break
            start = start or key
            stored.append(range_sum)
            text_bytes += _unpack(table.name, range_sum)[1]

    if start is None:
        raise DamagedState(f"table {table.name} has lost its sums")
    if _sum_between(connection, table, start, stop) != Sum.of_stored(stored):
        raise DamagedState(f"rows of table {table.name} do not match their checksum")
    return Piece(start, stop, is_complete)


def check_table(
    connection: sqlite3.Connection, table: SummedTable, first: Key = (), last: Key = ()
) -> Piece:
    """Checks all ranges from `first` up to the prefix `last`. The state must have sums."""
    piece = check_piece(connection, table, first, last)
    while piece.stop and not piece.is_complete:
        piece = check_piece(connection, table, piece.stop, last)._replace(start=piece.start)
    return piece


def check_head(connection: sqlite3.Connection) -> None:
    """Checks the schema and the position, which holds the applied index and the membership."""
    if (head := read_head(connection)) is None:
        return
    if head.schema_crc != schema_crc(connection):
        raise DamagedState("the schema does not match its checksum")

    check_table(connection, summed_tables()["position"])
    if (head.applied_index,) != connection.execute("SELECT applied_index FROM position").fetchone():
        raise DamagedState("the sums and the rows are of different log entries")


def check_total(connection: sqlite3.Connection) -> None:
    """Checks that the total is that of all ranges. It differs if rows and their sums are stale."""
    if (head := read_head(connection)) is None:
        return
    stored = connection.execute("SELECT name, sum FROM local_sums")
    total = sum(_unpack(name, range_sum)[0] for name, range_sum in stored)
    if encode_total(total) != head.total:
        raise DamagedState("the sums do not match their total")


def check_structure(connection: sqlite3.Connection) -> None:
    """Checks SQLite's pages, and that every index matches its table."""
    (verdict,) = connection.execute("PRAGMA integrity_check(1)").fetchone()
    if verdict != "ok":
        raise DamagedState(f"SQLite's integrity check failed: {verdict.splitlines()[-1]}")


def check_everything(connection: sqlite3.Connection) -> None:
    """Checks the structure, and all rows if the state has sums."""
    check_structure(connection)
    if read_head(connection) is None:
        return

    check_head(connection)
    check_total(connection)
    for table in tables_in(connection):
        check_table(connection, table)


def total_of_rows(connection: sqlite3.Connection) -> bytes:
    """Returns the total that the rows have now, without reading any sum."""
    total = sum(Sum.of_rows(texts).hash for texts in _all_texts(connection))
    return encode_total(total)


def key_condition(table: SummedTable, *, has_stop: bool) -> str:
    """Returns the WHERE clause for the keys from one parameter on, and before a second one."""
    key, marks = ", ".join(table.key), ", ".join("?" * len(table.key))
    return f"({key}) >= ({marks})" + (f" AND ({key}) < ({marks})" if has_stop else "")


def _unpack(name: str, stored: bytes) -> tuple[int, ...]:
    try:
        return STORED_SUM.unpack(stored)
    except (struct.error, TypeError) as error:
        raise DamagedState(f"a checksum of table {name} is malformed") from error


def _all_texts(connection: sqlite3.Connection) -> Iterator[list[bytes]]:
    for table in tables_in(connection):
        rows = connection.execute(f"SELECT CAST({table.row_text()} AS BLOB) FROM {table.source}")
        while page := rows.fetchmany(_ROWS_AT_ONCE):
            yield [text for (text,) in page]


def _sum_between(
    connection: sqlite3.Connection, table: SummedTable, start: Key, stop: Key | None
) -> Sum:
    query = _texts_query(table.name, stop is not None)
    (texts,) = connection.execute(query, (*start, *(stop or ()))).fetchone()
    return Sum.of_rows(texts.split(ROW_SEPARATOR)) if texts else Sum()


@functools.cache
def _texts_query(name: str, has_stop: bool) -> str:
    table = summed_tables()[name]
    return (
        f"SELECT CAST(group_concat({table.row_text()}, x'{ROW_SEPARATOR.hex()}') AS BLOB)"
        f" FROM {table.source} WHERE {key_condition(table, has_stop=has_stop)}"
    )


@functools.cache
def ranges_query(name: str, last_length: int) -> str:
    """Returns the query for a table's ranges, from the one that holds a key on.

    Its parameters are a prefix of `last_length` values, and that key. Each row has the sum, whether
    the range begins beyond the prefix, and the values of its first key.
    """
    length = len(summed_tables()[name].key)
    key = ", ".join(KEY_COLUMNS[:length])
    is_beyond = f"({', '.join(KEY_COLUMNS[:last_length])}) > ({', '.join('?' * last_length)})"
    return (
        f"SELECT sum, {is_beyond if last_length else 0}, {key} FROM local_sums"
        f" WHERE name = '{name}' AND (key1, key2, key3) >= ("
        f"  SELECT key1, key2, key3 FROM local_sums WHERE name = '{name}'"
        f"  AND ({key}) <= ({', '.join('?' * length)})"
        "   ORDER BY key1 DESC, key2 DESC, key3 DESC LIMIT 1"
        " ) ORDER BY key1, key2, key3"
    )
