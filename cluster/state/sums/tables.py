"""Describes the tables that have checksums, and how their rows are hashed.

A row is encoded as MessagePack, which keeps the types of its values. That is faster than SQLite's
`quote`, which also ends a text at a NUL.
"""

import contextlib
import dataclasses
import functools
import importlib.resources
import itertools
import operator
import sqlite3
import struct
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

from quorepo.cluster.state.machine import schema
from quorepo.cluster.state.machine.schema.formats import format_of
from quorepo.cluster.state.machine.schema.migrations import NEWEST_FORMAT, migrate, missing_tables
from quorepo.cluster.state.machine.schema.row_checks import CHECKED_INDEXES, Key
from quorepo.storage.packs.fast_zlib import zlib

# Raise it with any change to the hash or to the summed tables and indexes of an existing format.
# Sums of another version are rebuilt, and their totals are not compared.
SUMS_VERSION = 1

KEY_COLUMNS = ("key1", "key2", "key3")  # of `local_sums`; a shorter key leaves the rest 0
HASH_MODULUS = 1 << 64

# Apply, authorization or deletion takes a missing entry of these for a missing row.
_SUMMED_INDEXES = tuple(CHECKED_INDEXES)
# A small range is cheaper to check, and a large one is split less often.
_RANGE_BYTES_MAX = 2048
_RANGE_BYTES_MAX_BY_TABLE = {
    # Every push and clone looks up a single row of these.
    "repositories": 1024,
    "paths": 1024,
    # Every push adds a row to these.
    "packs": 4096,
    "packs_by_digest": 4096,
    "ref_changes": 4096,
    "requests": 4096,
    "transactions": 4096,
}
_LOWEST: dict[str, str | bytes | int] = {"TEXT": "", "BLOB": b"", "INTEGER": -(1 << 63)}

STORED_SUM = struct.Struct("<Qq")

Row = tuple[Any, ...]
encode_row = msgspec.msgpack.Encoder().encode


class Sum(NamedTuple):
    """The sum of the hashes of some rows, and their encoded size."""

    hash: int = 0
    row_bytes: int = 0

    def plus(self, other: Sum) -> Sum:
        """Returns the combined checksum and size of two sets of rows."""
        return Sum((self.hash + other.hash) % HASH_MODULUS, self.row_bytes + other.row_bytes)


@dataclasses.dataclass(frozen=True, eq=False)
class SummedTable:
    """Describes a table or index whose rows are covered by checksums.

    A migration may add columns to a table, so each format has its own description.
    """

    name: str
    owner: str  # the table whose changes also change it; for a table, itself
    key: tuple[str, ...]
    types: dict[str, str]  # of all columns, by name; those of the key come first

    @functools.cached_property
    def source(self) -> str:
        """The text for an SQL FROM clause: the table's name or, if this describes an index,
        `<table> INDEXED BY <index>`.
        """
        return self.name if self.name == self.owner else f"{self.owner} INDEXED BY {self.name}"

    @functools.cached_property
    def lowest_key(self) -> Key:
        """The lowest possible key, at which the table's first checksummed range starts."""
        return tuple(_LOWEST[self.types[column]] for column in self.key)

    @functools.cached_property
    def range_bytes_max(self) -> int:
        """The size of encoded rows above which a key range with one checksum is split."""
        return _RANGE_BYTES_MAX_BY_TABLE.get(self.name, _RANGE_BYTES_MAX)

    @functools.cached_property
    def text_columns(self) -> list[int]:
        """The positions of the TEXT columns among those that go into a row's checksum."""
        return [number for number, kind in enumerate(self.types.values()) if kind == "TEXT"]

    @functools.cached_property
    def _key_types(self) -> tuple[type, ...]:
        return tuple(map(type, self.lowest_key))

    @functools.cached_property
    def _crc_start(self) -> int:
        """Gives equal rows of two tables different hashes."""
        return zlib.crc32(self.name.encode())

    def is_key(self, prefix: Row) -> bool:
        """Returns whether the values in `prefix` have the types of the first columns of the table's
        key.
        """
        return all(map(isinstance, prefix, self._key_types, strict=False))

    def first_key(self, prefix: Key) -> Key:
        """Returns the lowest key that begins with `prefix`."""
        return prefix + self.lowest_key[len(prefix) :]

    def values(self, row: str = "") -> list[str]:
        """Returns an SQL expression for each column that goes into a row's hash.

        In a trigger, `row` is `NEW.` or `OLD.`.
        """
        return [
            # Such a total of sizes may be a float, and versions of SQLite round sums differently.
            f"CAST({row}{column} AS INTEGER)" if kind == "ANY" else row + column
            for column, kind in self.types.items()
        ]

    def hash_of(self, encoded: bytes) -> int:
        """Returns a row's hash, which is the square of its CRC-32. The same change to two rows
        flips the same bits of both CRCs, which could cancel out in a plain sum."""
        crc = zlib.crc32(encoded, self._crc_start)
        return crc * crc

    def sum_of(self, encoded: Sequence[bytes]) -> Sum:
        """Returns the sum of the encoded rows' hashes, and their total size.

        It equals the sum of `hash_of`, without a Python call for each row.
        """
        crcs = list(map(zlib.crc32, encoded, itertools.repeat(self._crc_start)))
        return Sum(
            sum(map(operator.mul, crcs, crcs, strict=True)) % HASH_MODULUS, sum(map(len, encoded))
        )


def summed_tables(state_format: int | None = None) -> dict[str, SummedTable]:
    """Describes all checksummed tables by name, with the columns that they have in `state_format`,
    or else in the newest format.

    They come from this program's schema, because that of a state file may be damaged. A table's
    key is the same in all formats.
    """
    return _tables_of(NEWEST_FORMAT if state_format is None else min(state_format, NEWEST_FORMAT))


def table_in(connection: sqlite3.Connection, name: str) -> SummedTable:
    """Describes the checksummed table `name`, with the columns that it has in this state's
    format.
    """
    return summed_tables(format_of(connection))[name]


def tables_in(connection: sqlite3.Connection) -> list[SummedTable]:
    """Returns the checksummed tables and indexes that a state's file has."""
    names = {name for (name,) in connection.execute("SELECT name FROM sqlite_schema")}
    return [one for name, one in summed_tables(format_of(connection)).items() if name in names]


@functools.cache
def _tables_of(state_format: int) -> dict[str, SummedTable]:
    script = importlib.resources.files(schema).joinpath("schema.sql").read_text("utf-8")
    with contextlib.closing(sqlite3.connect(":memory:")) as model:
        model.executescript(f"BEGIN; {script}")
        migrate(model, state_format)
        for statement in missing_tables(model):
            model.execute(statement)
        objects = model.execute("SELECT type, name, tbl_name FROM sqlite_schema ORDER BY name")
        tables = {
            name: _describe(model, name, owner)
            for kind, name, owner in objects.fetchall()
            if (kind == "table" and name != "local") or name in _SUMMED_INDEXES
        }
    if state_format == NEWEST_FORMAT:
        return tables

    # A lookup may name an index that the format lacks.
    return summed_tables() | tables


def _describe(model: sqlite3.Connection, name: str, owner: str) -> SummedTable:
    types = dict(model.execute("SELECT name, type FROM pragma_table_info(?)", (owner,)))
    if name == owner:
        query = "SELECT name FROM pragma_table_info(?) WHERE pk ORDER BY pk"
    else:
        query = "SELECT name FROM pragma_index_xinfo(?) ORDER BY seqno"
    key = tuple(column for (column,) in model.execute(query, (name,)))

    columns = (*key, *types) if name == owner else key
    return SummedTable(name, owner, key, {column: types[column] for column in columns})
