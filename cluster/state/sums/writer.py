"""Updates a state's checksums on the writer's connection, in the same transactions that change the
rows.
"""

import contextlib
import sqlite3
from collections.abc import Callable, Iterator
from typing import Any

from quorepo.cluster.state.machine.schema.formats import format_of
from quorepo.cluster.state.machine.schema.row_checks import Key
from quorepo.cluster.state.sums.checks import check_table
from quorepo.cluster.state.sums.connection import StateConnection
from quorepo.cluster.state.sums.head import (
    Head,
    Trust,
    create_sums,
    drop_sums,
    encode_total,
    read_head,
    schema_crc,
)
from quorepo.cluster.state.sums.ranges import SAVE_SUM, Range, TableRanges
from quorepo.cluster.state.sums.tables import SummedTable, encode_row, summed_tables, tables_in
from quorepo.storage.errors import DamagedState

# Each push changes these tables. It checks the rows that it reads, and merely adds the others.
# In any other table, all changed ranges are checked before the commit.
_PUSH_TABLES = frozenset((
    "position", "repositories", "refs", "packs", "packs_by_digest", "transactions", "ref_changes",
    "requests", "backlog", "tier",
))  # fmt: skip
_FEW_REFS = 50


class SumsWriter:
    """Keeps a state's checksums up to date, through triggers.

    Its methods run in the caller's write transaction.
    """

    def __init__(self, connection: StateConnection) -> None:
        self._connection = connection
        self._tables: dict[str, TableRanges] = {}
        self.format = 0
        self._total = 0
        self._unsaved: dict[Range, TableRanges] = {}
        self._unchecked: set[tuple[str, Key]] = set()
        self._error: Exception | None = None  # of this batch
        self.head: Head | None = None  # None: the state has no sums

        connection.is_checking = True
        connection.writer = self
        for table in summed_tables().values():
            connection.create_function(f"sum_{table.name}", -1, self._row_counter(table))
        connection.execute("CREATE TEMP TABLE sums_paused (singleton)")  # see `copying_refs`
        # Without this, the row that an INSERT OR REPLACE deletes fires no trigger.
        connection.execute("PRAGMA recursive_triggers=ON")

    def reload(self) -> None:
        """Discards all cached checksums, at startup and after a rollback."""
        connection = self._connection
        self._use_format(format_of(connection))
        self._unsaved.clear()
        self._unchecked.clear()
        self._error = None

        self.head = read_head(connection)
        self._total = int.from_bytes(self.head.total) if self.head else 0

    def _use_format(self, state_format: int) -> None:
        self.format = state_format
        tables = summed_tables(state_format)
        self._tables = {name: TableRanges(self._connection, one) for name, one in tables.items()}

    def attach(self) -> None:
        """Creates the triggers that update the existing checksums."""
        self._connection.execute(
            "CREATE TEMP TRIGGER IF NOT EXISTS advance_sums BEFORE UPDATE ON position"
            " BEGIN UPDATE local_sums_head SET applied_index = NEW.applied_index; END"
        )
        for table in tables_in(self._connection):
            for statement in _triggers(table):
                self._connection.execute(statement)

    def detach(self) -> None:
        """Drops the triggers that update the checksums."""
        query = "SELECT name FROM temp.sqlite_master WHERE type = 'trigger'"
        for (name,) in self._connection.execute(query).fetchall():
            self._connection.execute(f"DROP TRIGGER temp.{name}")

    def rebuild(self, trust: Trust) -> None:
        """Recomputes all checksums from the current rows."""
        self.drop()
        create_sums(self._connection, trust)
        self._sum_new_tables()

    def drop(self) -> None:
        """Drops the checksums and their triggers."""
        self.detach()
        drop_sums(self._connection)
        self.reload()

    def set_trust(self, trust: Trust) -> None:
        """Records the result of comparing the state's checksum with those of the peers."""
        self._connection.execute("UPDATE local_sums_head SET trust = ?", (trust,))
        self.head = read_head(self._connection)

    def finish_batch(self, applied_index: int) -> None:
        """Saves the changed checksums and their total, at the end of a batch of entries.

        Raises DamagedState.
        """
        if self.head is None:
            return

        self.save()
        self._raise_error()
        while self._unchecked:
            name, start = self._unchecked.pop()
            self._connection.check_span(name, start, start)

        if format_of(self._connection) != self.format:
            self._follow_migration()
        total = encode_total(self._total)
        self._connection.execute("UPDATE local_sums_head SET total = ?", (total,))
        self.head = Head(applied_index, total, self.head.schema_crc, self.head.trust)

    @contextlib.contextmanager
    def copying_refs(self, source_id: str, fork_id: str) -> Iterator[None]:
        """Checksums the refs that the `with` block copies to a fork in one scan, if that is faster
        than the triggers.
        """
        connection, ranges, prefix = self._connection, self._tables["refs"], (fork_id,)
        query = "SELECT 1 FROM refs WHERE repository_id = ? LIMIT 1 OFFSET ?"
        is_large = connection.execute(query, (source_id, _FEW_REFS)).fetchone()
        is_checked = self.head and self.head.trust != Trust.SUSPENDED and connection.is_checking
        if not is_large or not is_checked or connection.execute(query, (fork_id, 0)).fetchone():
            yield
            return

        # The new refs all fall into one range. Its new sums must not hide damage of its old rows.
        self.save()
        check_table(connection, ranges.table, prefix, prefix)

        connection.execute("INSERT INTO sums_paused VALUES (1)")
        yield  # after a failure, the rollback ends the pause
        connection.execute("DELETE FROM sums_paused")
        self._total += ranges.rebuild(ranges.find(ranges.table.first_key(prefix)))

    def save(self) -> None:
        """Writes the changed checksums, and splits or merges their key ranges so that each stays
        cheap to verify.
        """
        if not self._unsaved:
            return

        rows = []
        to_resize: dict[TableRanges, list[Range]] = {}
        for one, ranges in self._unsaved.items():
            rows.append(ranges.row_of(one.start, one.hash, one.row_bytes))
            if ranges.needs_resize(one):
                to_resize.setdefault(ranges, []).append(one)
            if ranges.table.name not in _PUSH_TABLES:
                self._unchecked.add((ranges.table.name, one.start))
        self._unsaved.clear()
        self._connection.executemany(SAVE_SUM, rows)

        try:
            for ranges, changed in to_resize.items():
                ranges.resize(changed)
        except sqlite3.Error:
            raise  # it may have ended the transaction
        except Exception as error:  # noqa: BLE001 - see `_raise_error`
            self._error = error

    def _row_counter(self, table: SummedTable) -> Callable[..., None]:
        """Returns the function with which a table's triggers add a row to its range and to the
        total, or subtract it."""
        key_length = len(table.key)

        def count(sign: int, *values: Any) -> None:
            ranges = self._tables[table.name]
            row = list(values)
            for number in ranges.table.text_columns:
                if row[number] is not None:
                    row[number] = row[number].decode("utf-8", "replace")

            encoded = encode_row(row)
            change = sign * table.hash_of(encoded)
            self._total += change

            key = tuple(row[:key_length])
            try:
                found = ranges.find(key)
            except Exception as error:  # noqa: BLE001 - SQLite would hide it; see `_raise_error`
                self._error = error
                return

            found.hash += change
            found.row_bytes += sign * len(encoded)
            if key == found.start:
                found.has_first_row = sign > 0
            self._unsaved[found] = ranges

        return count

    def _raise_error(self) -> None:
        """Raises a failure of this batch's sums as damage. A malformed sum is damage, and a bug
        must not end every replica's process at the same entry."""
        error, self._error = self._error, None
        if isinstance(error, sqlite3.Error):
            raise error
        if error is not None and self.head is not None and self.head.trust != Trust.SUSPENDED:
            raise DamagedState(f"its checksums are malformed ({type(error).__name__})") from error

    def _follow_migration(self) -> None:
        """Sums the tables that a migration has created, or given a column. Raises DamagedState."""
        for table in tables_in(self._connection):
            former = self._tables[table.name]
            if former.table.types != table.types:
                self._connection.check_span(table.name, (), ())  # new sums would hide damage
                self._total -= former.drop()

        self.detach()
        self._use_format(format_of(self._connection))
        self._sum_new_tables()

    def _sum_new_tables(self) -> None:
        """Builds the ranges of the tables that have none."""
        execute = self._connection.execute
        for table in tables_in(self._connection):
            if not execute("SELECT 1 FROM local_sums WHERE name = ?", (table.name,)).fetchone():
                self._total += self._tables[table.name].build()

        values = encode_total(self._total), schema_crc(self._connection)
        execute("UPDATE local_sums_head SET total = ?, schema_crc = ?", values)
        self.attach()
        self.reload()


@contextlib.contextmanager
def summing_new_tables(connection: StateConnection) -> Iterator[None]:
    """Extends the sums, if the state has any, to the empty tables that the `with` block creates.

    The total stays the same. A schema that failed its checksum before still fails it.
    """
    head, former = read_head(connection), tables_in(connection)
    was_sound = head is not None and head.schema_crc == schema_crc(connection)
    yield
    if not was_sound:
        return

    for table in tables_in(connection):
        if table not in former:
            TableRanges(connection, table).build()
    connection.execute("UPDATE local_sums_head SET schema_crc = ?", (schema_crc(connection),))


def _triggers(table: SummedTable) -> Iterator[str]:
    """Yields the statements that create a table's triggers."""

    def call(sign: int, row: str) -> str:
        values = [
            # Python's sqlite3 would end a function's text argument at a NUL.
            f"CAST({value} AS BLOB)" if kind == "TEXT" else value
            for value, kind in zip(table.values(row), table.types.values(), strict=True)
        ]
        return f"SELECT sum_{table.name}({sign}, {', '.join(values)});"

    add, subtract = call(1, "NEW."), call(-1, "OLD.")
    for event, body in (("INSERT", add), ("DELETE", subtract), ("UPDATE", subtract + add)):
        may_pause = (table.name, event) == ("refs", "INSERT")
        condition = "WHEN NOT EXISTS (SELECT 1 FROM sums_paused)" if may_pause else ""
        yield (
            f"CREATE TEMP TRIGGER IF NOT EXISTS sum_{table.name}_{event.lower()}"
            f" AFTER {event} ON {table.owner} {condition} BEGIN {body} END"
        )
