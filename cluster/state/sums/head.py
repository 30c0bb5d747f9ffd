"""Defines the tables that store a state's checksums, and their header row."""

import enum
import sqlite3
import zlib
from typing import NamedTuple

from quorepo.cluster.state.machine.schema.formats import format_of
from quorepo.cluster.state.sums.tables import HASH_MODULUS, SUMS_VERSION
from quorepo.storage.errors import DamagedState

_STATEMENTS = (
    """CREATE TABLE local_sums (
        name  TEXT NOT NULL,  -- of a table or an index
        key1  ANY NOT NULL,   -- the first key of a range, which ends before the next one
        key2  ANY NOT NULL,
        key3  ANY NOT NULL,
        sum   BLOB NOT NULL,
        PRIMARY KEY (name, key1, key2, key3)
    ) STRICT, WITHOUT ROWID""",
    """CREATE TABLE local_sums_head (
        version        INTEGER NOT NULL,
        applied_index  INTEGER NOT NULL,
        total          BLOB NOT NULL,
        schema_crc     INTEGER NOT NULL,
        trust          INTEGER NOT NULL
    ) STRICT""",
    # A writer that maintains the sums advances the head first. Any other, such as an older release,
    # deletes them here. So sums that exist are current, and a mismatch always means damage.
    """CREATE TRIGGER local_sums_expire AFTER UPDATE ON position
        WHEN NEW.applied_index != (SELECT applied_index FROM local_sums_head)
        BEGIN DELETE FROM local_sums; DELETE FROM local_sums_head; END""",
)


class Trust(enum.IntEnum):
    """Whether a comparison with the peers has confirmed a state's checksums."""

    UNCONFIRMED = 0  # they were built from rows that may have been wrong
    CONFIRMED = 1  # since then, a majority of the voters has had the same total
    SUSPENDED = 2  # they fail, but a majority has the same rows; lookups ignore them


class Head(NamedTuple):
    """The header row of the checksums (`local_sums_head`): the totals for the whole state at one
    applied index.
    """

    applied_index: int
    total: bytes  # the sum of the hashes of all rows
    schema_crc: int
    trust: int  # a `Trust`


def read_head(connection: sqlite3.Connection) -> Head | None:
    """Returns the header row of the state's checksums; None if it has none in a version that this
    program knows.
    """
    columns = {row[1] for row in connection.execute("PRAGMA table_info(local_sums_head)")}
    if not columns:
        return None
    if not columns.issuperset(("version", *Head._fields)):  # every later version must keep these
        raise DamagedState("the schema of the sums is malformed")

    row = connection.execute(
        "SELECT applied_index, CAST(total AS BLOB), schema_crc, trust FROM local_sums_head"
        " WHERE version = ?",
        (SUMS_VERSION,),
    ).fetchone()
    return None if row is None else Head._make(row)


def create_sums(connection: sqlite3.Connection, trust: Trust) -> None:
    """Creates the checksum tables, still without key ranges, in the caller's transaction."""
    for statement in _STATEMENTS:
        connection.execute(statement)
    connection.execute(
        "INSERT INTO local_sums_head SELECT ?, applied_index, x'', 0, ? FROM position",
        (SUMS_VERSION, trust),
    )


def drop_sums(connection: sqlite3.Connection) -> None:
    """Drops the checksum tables. The next start rebuilds them from the rows, whatever those are."""
    connection.execute("DROP TRIGGER IF EXISTS local_sums_expire")
    connection.execute("DROP TABLE IF EXISTS local_sums_head")
    connection.execute("DROP TABLE IF EXISTS local_sums")


def schema_crc(connection: sqlite3.Connection, state_format: int | None = None) -> int:
    """Returns a checksum of the state's schema, without the local indexes, and of its format or
    else `state_format`.
    """
    crc = state_format or format_of(connection)
    crc ^= connection.execute("PRAGMA application_id").fetchone()[0]
    for (statement,) in connection.execute(
        "SELECT CAST(quote(sql) AS BLOB) FROM sqlite_schema"
        " WHERE type != 'index' OR name NOT GLOB 'local_*' ORDER BY name"
    ):
        crc = zlib.crc32(statement, crc)
    return crc


def encode_total(total: int) -> bytes:
    """Serializes the checksum of the whole state, a sum of row hashes, as 8 bytes."""
    return (total % HASH_MODULUS).to_bytes(8)
