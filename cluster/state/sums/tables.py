"""Describes the tables that have sums, and how their rows are hashed.

SQLite turns rows into text, and joins many of them, so that Python does little for each row.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import importlib.resources
import operator
import sqlite3
import struct
import zlib
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from quorepo.cluster.state.machine import schema
from quorepo.cluster.state.machine.schema.migrations import NEWEST_FORMAT, migrate
from quorepo.cluster.state.machine.schema.row_checks import CHECKED_INDEXES, Key

# Raise it with any change to the hash or to the summed tables and indexes of an existing format.
# Sums of another version are rebuilt, and their totals are not compared.
SUMS_VERSION = 1

KEY_COLUMNS = ("key1", "key2", "key3")  # of `local_sums`; a shorter key leaves the rest 0
ROW_SEPARATOR = b"\xff"  # UTF-8 never has it
HASH_MODULUS = 1 << 64

# Apply, authorization or deletion takes a missing entry of these for a missing row.
_SUMMED_INDEXES = tuple(CHECKED_INDEXES)
_RANGE_BYTES_MAX = 4096
# Every push and clone looks up a single row of these.
_SMALL_RANGE_TABLES = ("repositories", "paths", "requests")
_SMALL_RANGE_BYTES_MAX = 2048
_LOWEST: dict[str, str | bytes | int] = {"TEXT": "", "BLOB": b"", "INTEGER": -(1 << 63)}

STORED_SUM = struct.Struct("<Qq")


class Sum(NamedTuple):
    """The sum of the hashes of some rows, and the length of their texts."""

    hash: int = 0
    text_bytes: int = 0

    @classmethod
    def of_rows(cls, texts: Sequence[bytes]) -> Sum:
        """Returns the sum of rows. A row's hash is the square of its CRC-32: the same change to
        two rows flips the same bits of both CRCs, which could cancel out in a plain sum."""
        crcs = list(map(zlib.crc32, texts))
        return cls(sum(map(operator.mul, crcs, crcs)) % HASH_MODULUS, sum(map(len, texts)))

    @classmethod
    def of_stored(cls, stored: Iterable[bytes]) -> Sum:
        """Adds values of `local_sums.sum`. Raises struct.error or TypeError for a damaged one."""
        hashes, sizes = zip(*map(STORED_SUM.unpack, stored), strict=True)
        return cls(sum(hashes) % HASH_MODULUS, sum(sizes))


@dataclasses.dataclass(frozen=True)
class SummedTable:
    """A replicated table, or an index that is summed like one."""

    name: str
    owner: str  # the table whose changes also change it; for a table, itself
    key: tuple[str, ...]
    types: dict[str, str]  # of all columns, by name

    @functools.cached_property
    def source(self) -> str:
        """The FROM clause that reads its own pages."""
        return self.name if self.name == self.owner else f"{self.owner} INDEXED BY {self.name}"

    @functools.cached_property
    def lowest_key(self) -> Key:
        """The key at which the first range starts."""
        return tuple(_LOWEST[self.types[column]] for column in self.key)

    @functools.cached_property
    def range_bytes_max(self) -> int:
        """The length of text above which a range is split."""
        return _SMALL_RANGE_BYTES_MAX if self.name in _SMALL_RANGE_TABLES else _RANGE_BYTES_MAX

    def first_key(self, prefix: Key) -> Key:
        """Returns the lowest key that begins with `prefix`."""
        return prefix + self.lowest_key[len(prefix) :]

    def row_text(self, row: str = "") -> str:
        """Returns the SQL for a row's text. In a trigger, `row` is `NEW.` or `OLD.`."""
        values = [
            # Versions of SQLite print a float differently.
            f"CAST({row}{column} AS INTEGER)" if kind == "ANY" else f"quote({row}{column})"
            for column, kind in self.types.items()
        ]
        return f"printf('{self.name}{' %s' * len(values)}', {', '.join(values)})"


@functools.cache
def summed_tables() -> dict[str, SummedTable]:
    """Returns the tables of the newest format, by name.

    They come from this program's schema, because that of a state file may be damaged.
    """
    script = importlib.resources.files(schema).joinpath("schema.sql").read_text("utf-8")
    with contextlib.closing(sqlite3.connect(":memory:")) as model:
        model.executescript(script)
        migrate(model, NEWEST_FORMAT)
        objects = model.execute("SELECT type, name, tbl_name FROM sqlite_schema ORDER BY name")
        return {
            name: _describe(model, name, owner)
            for kind, name, owner in objects.fetchall()
            if (kind == "table" and name != "local") or name in _SUMMED_INDEXES
        }


def tables_in(connection: sqlite3.Connection) -> list[SummedTable]:
    """Returns the summed tables that a state's format has."""
    names = {name for (name,) in connection.execute("SELECT name FROM sqlite_schema")}
    return [table for name, table in summed_tables().items() if name in names]


def _describe(model: sqlite3.Connection, name: str, owner: str) -> SummedTable:
    types = dict(model.execute("SELECT name, type FROM pragma_table_info(?)", (owner,)))
    if name == owner:
        query = "SELECT name FROM pragma_table_info(?) WHERE pk ORDER BY pk"
    else:
        query = "SELECT name FROM pragma_index_xinfo(?) ORDER BY seqno"
    key = tuple(column for (column,) in model.execute(query, (name,)))

    if name != owner:
        types = {column: types[column] for column in key}
    return SummedTable(name, owner, key, types)
