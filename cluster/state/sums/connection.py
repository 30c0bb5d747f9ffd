"""A connection to a state that checks the rows of lookups, and reports damage to the core."""

import bisect
import logging
import operator
import sqlite3
import time
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Protocol

from quorepo.cluster.state.machine.schema.formats import format_of
from quorepo.cluster.state.machine.schema.row_checks import CheckingConnection, Key
from quorepo.cluster.state.sums.checks import VerifiedSpan, check_table
from quorepo.cluster.state.sums.head import Trust, read_head, schema_crc
from quorepo.cluster.state.sums.tables import SummedTable, summed_tables
from quorepo.storage.errors import DamagedState
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

SUSPECT_FILE = "state-suspect"

# Pages that were read or written this recently come from memory, so the disk cannot spoil them.
_TRUSTED_S = 1.0
_SPANS_REMEMBERED_MAX = 1000
_START = operator.attrgetter("start")
_DAMAGE_CODES = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
# These have no code of their own. The first is about a byte of the header. The second is about an
# index's condition, because a query's mistake would be "no such function".
_DAMAGE_MESSAGES = ("unsupported file format", "unknown function: ")


def is_damage(error: sqlite3.Error) -> bool:
    """Returns whether SQLite failed because of what the file contains."""
    code: int | None = getattr(error, "sqlite_errorcode", None)
    if code is None:  # Python raises this one itself, and only its message tells it apart
        return str(error).startswith("Could not decode to UTF-8")
    return code & 0xFF in _DAMAGE_CODES or str(error).startswith(_DAMAGE_MESSAGES)


def quotes_damage(error: UnicodeDecodeError) -> bool:
    """Returns whether a UnicodeDecodeError really reports a corrupt database: SQLite's error
    message quoted a corrupt name that is not valid UTF-8.
    """
    message = error.object.decode(errors="replace")
    return message.startswith(("malformed database schema", *_DAMAGE_MESSAGES))


def damage_of(error: sqlite3.Error) -> DamagedState:
    """Converts an SQLite error that a corrupt file caused into DamagedState.

    Python's message would quote the row.
    """
    cause = error if hasattr(error, "sqlite_errorcode") else "a text is not UTF-8"
    return DamagedState(f"SQLite cannot read it: {cause}")


def report_suspect(state_dir: Path) -> None:
    """Asks the core to check the state in this folder. Never raises: the caller has an error."""
    try:
        (state_dir / SUSPECT_FILE).touch()
    except OSError as error:
        log.warning("could not report a damaged state", extra=fields(error=str(error)))


class Writer(Protocol):
    """The interface through which the state's writing connection keeps the row checksums up to
    date; see writer.py.
    """

    format: int  # that the sums describe; a migration changes it only at the end of its batch

    def save(self) -> None:
        """Writes the checksums that have changed in memory."""

    def copying_refs(self, source_id: str, fork_id: str) -> AbstractContextManager[None]:
        """Returns a context manager that speeds up checksum updates while refs are copied to a new
        fork.
        """


class StateConnection(CheckingConnection):
    """A connection whose lookups raise DamagedState instead of returning wrong rows."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.state_dir: Path | None = None  # where damage is reported; None for a copy
        self.writer: Writer | None = None
        self.is_checking = True
        self.has_all_tables = False  # True once it is known that the file needs no stand-ins
        self._trusted: dict[str, list[VerifiedSpan]] = {}  # by table, sorted
        self._trusted_spans: set[tuple[str, Key, Key]] = set()  # a shortcut for repeated lookups
        self._trusted_until = 0.0

    def check_span(self, table: str, first: Key, last: Key) -> None:
        """Verifies the checksums of a table's rows with keys from `first` to `last`, unless they
        were verified recently or checking is off.
        """
        if not self.is_checking:
            return
        if (now := time.monotonic()) >= self._trusted_until:
            self._trusted.clear()
            self._trusted_spans.clear()
            self._trusted_until = now + _TRUSTED_S

        if (span := (table, first, last)) not in self._trusted_spans:
            self._check_unless_trusted(summed_tables()[table], first, last)
            if len(self._trusted_spans) < _SPANS_REMEMBERED_MAX:
                self._trusted_spans.add(span)

    def copying_refs(self, source_id: str, fork_id: str) -> AbstractContextManager[None]:
        """Returns a context manager that speeds up checksum updates while refs are copied to a new
        fork.
        """
        if self.writer is None:
            return super().copying_refs(source_id, fork_id)
        return self.writer.copying_refs(source_id, fork_id)

    def report_damage(self) -> None:
        """Reports suspected corruption, so that the core process verifies this state; does nothing
        on a connection to a temporary copy.
        """
        if self.state_dir is not None:
            report_suspect(self.state_dir)

    def _check_unless_trusted(self, table: SummedTable, first: Key, last: Key) -> None:
        # A key from a damaged row may have a wrong type. Then a wider span is checked.
        while not table.is_key(first):
            first = first[:-1]
        while not table.is_key(last):
            last = last[:-1]

        pieces = self._trusted.setdefault(table.name, [])
        if position := bisect.bisect(pieces, table.first_key(first), key=_START):
            stop = pieces[position - 1].stop
            if stop is None or stop[: len(last)] > last:
                return

        bisect.insort(pieces, self._check(table, first, last), key=_START)

    def _check(self, table: SummedTable, first: Key, last: Key) -> VerifiedSpan:
        if self.writer is not None:
            self.writer.save()

        needs_transaction = not self.in_transaction
        if needs_transaction:
            self.execute("BEGIN")
        try:
            state_format = format_of(self) if self.writer is None else self.writer.format
            return check_table(self, summed_tables(state_format)[table.name], first, last)
        except (DamagedState, sqlite3.OperationalError) as error:
            # Most states have sums, so this is asked only after a failure.
            if not self._has_sums_of(table.name):
                return VerifiedSpan(table.lowest_key, None, is_complete=True)
            if isinstance(error, DamagedState):
                self.report_damage()
            raise
        finally:
            if needs_transaction:
                self.rollback()

    def _has_sums_of(self, table: str) -> bool:
        if (head := read_head(self)) is None or head.trust == Trust.SUSPENDED:
            return False
        if self.execute("SELECT 1 FROM local_sums WHERE name = ?", (table,)).fetchone():
            return True

        # The file may lack the table or index, or the running batch may have just created it.
        exists = self.execute("SELECT 1 FROM sqlite_schema WHERE name = ?", (table,)).fetchone()
        return bool(exists) and head.schema_crc == schema_crc(self)
