"""Finds which log entry makes the state machine raise an exception because of a bug.

Apply works in batches and defers writes to a batch's end, so an exception does not show its entry.
The search applies the failed batch again, one entry at a time. It runs only the state machine,
which needs no thread and no file, so what it finds fails on every replica with the same program. A
lack of memory or disk space, a damaged state, and the need for a newer release are never blamed on
the entry.
"""

import contextlib
import sqlite3
import traceback
from collections.abc import Iterator, Sequence
from pathlib import PurePath

from google.protobuf.message import DecodeError

from quorepo.cluster.raft.interface import Entry
from quorepo.cluster.state.machine.apply import apply_entries, load_position
from quorepo.internal.v1 import log_pb2
from quorepo.storage.errors import DamagedState, FatalError

REMEDY = 'run a release without this bug; see "An entry cannot be applied" in docs/recovery.md'

# What a wrong statement or value causes. SQLite's other codes are about the machine or the file.
_SQLITE_BUGS = (
    sqlite3.SQLITE_ERROR,
    sqlite3.SQLITE_CONSTRAINT,
    sqlite3.SQLITE_MISMATCH,
    sqlite3.SQLITE_MISUSE,
    sqlite3.SQLITE_RANGE,
    sqlite3.SQLITE_TOOBIG,
)


class FailingEntry(FatalError):
    """Raised when the state machine raises for one log entry. The state is before that entry.

    The fields and the message have no user's content. `__cause__`, the original error, may have.
    """

    def __init__(self, group: int, index: int, term: int, kind: str, cause: str) -> None:
        """`kind` is the command's, such as "update repository". `cause` is the type of the original
        error and where it was raised, such as "KeyError at settings.py:42"."""
        super().__init__(f"entry {index} of group {group} ({kind}) cannot be applied: {cause}")
        self.group = group
        self.index = index
        self.term = term
        self.kind = kind
        self.cause = cause

    @staticmethod
    def find_in(error: BaseException | None) -> FailingEntry | None:
        """Returns the FailingEntry that `error` is, or was raised from. A store that has failed
        refuses other threads with a plain FatalError, and one of those may end the process."""
        while error is not None and not isinstance(error, FailingEntry):
            error = error.__cause__
        return error


def may_be_a_bug(error: BaseException) -> bool:
    """Returns whether `error` may be a bug triggered by a log entry, as opposed to an I/O error or
    a damaged state.
    """
    if isinstance(error, FatalError):
        return error.exit_code == FatalError.EXIT_BUG
    if isinstance(error, sqlite3.Error):
        return getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR) & 0xFF in _SQLITE_BUGS
    return isinstance(error, Exception) and not isinstance(
        error, DamagedState | MemoryError | OSError
    )


@contextlib.contextmanager
def attributing_bugs_to(state: sqlite3.Connection, entry: Entry) -> Iterator[None]:
    """Converts a bug's exception into FailingEntry; the `with` block must apply only `entry` to
    `state`.
    """
    at = load_position(state)
    is_next = (entry.group, entry.index) == (at.group, at.applied_index + 1)
    try:
        yield
    except (Exception, FatalError) as error:
        # A gap, or a term that goes back, is a fault of this log.
        if not is_next or entry.term < at.applied_term or not may_be_a_bug(error):
            raise
        where = entry.group, entry.index, entry.term
        raise FailingEntry(*where, _kind_of(entry), cause_of(error)) from error


def replay_entries(state: sqlite3.Connection, entries: Sequence[Entry]) -> None:
    """Applies entries to a scratch state, in the caller's transaction or else in one of its own.

    Raises FailingEntry, with all entries before that one applied. Only a caller that has checked
    the state may conclude that it is a bug. Raises the other errors of `apply_entries` as they are.
    """
    try:
        _apply_all_or_none(state, entries)
        return
    except (Exception, FatalError) as error:
        if not may_be_a_bug(error):
            raise

    for entry in entries:
        with attributing_bugs_to(state, entry):
            _apply_all_or_none(state, [entry])


def _apply_all_or_none(state: sqlite3.Connection, entries: Sequence[Entry]) -> None:
    state.execute("SAVEPOINT replay")
    try:
        apply_entries(state, entries)
    except BaseException:
        if state.in_transaction:  # after a full disk, SQLite has rolled back by itself
            state.execute("ROLLBACK TO replay")
            state.execute("RELEASE replay")
        raise
    state.execute("RELEASE replay")


def _kind_of(entry: Entry) -> str:
    if entry.kind != "command":
        return entry.kind
    try:
        kind = log_pb2.Command.FromString(entry.data).WhichOneof("kind")
    except DecodeError:
        kind = None
    return (kind or "unknown command").replace("_", " ")


def cause_of(error: BaseException) -> str:
    """Returns an exception's type, file and line.

    Its text is left out, because it may quote the entry.
    """
    if error.__traceback__ is None:  # it was reported without being raised
        return type(error).__name__
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return f"{type(error).__name__} at {PurePath(frame.filename).name}:{frame.lineno}"
