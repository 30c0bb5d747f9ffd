"""Opens and checks the SQLite files of the state, and translates SQLite's errors.

Owns the pragmas, the format version, and the translation of SQLite's errors into the error tree.
Knows the schema only as text and nothing of what the rows mean.

Why these settings. WAL lets readers of other processes see the last committed batch while the next
one is written. `synchronous=NORMAL` leaves the fsync of commits out: the journal already holds
every entry durably, and after a power loss SQLite rolls back to the state after some earlier
batch, from which the journal is replayed. Where something irreversible depends on a commit,
`store.StateStore.sync` makes it durable first. Foreign keys are off: the machine is the only
writer and keeps tombstones and history on purpose.

Nothing but SQLite may open a live state file, not even to hash it: closing any other descriptor of
the file drops the POSIX locks of this process (reproduced: committed rows vanished).
"""

import contextlib
import errno
import importlib.resources
import os
import re
import sqlite3
from collections.abc import Iterator
from pathlib import Path

from quorepo.cluster.state.machine import schema
from quorepo.cluster.state.machine.schema.formats import TIER_FORMAT
from quorepo.cluster.state.machine.schema.migrations import later_tables, missing_tables
from quorepo.cluster.state.sums.checks import check_everything
from quorepo.cluster.state.sums.connection import (
    StateConnection,
    damage_of,
    is_damage,
    quotes_damage,
    report_suspect,
)
from quorepo.cluster.state.sums.writer import summing_new_tables
from quorepo.storage.disk.disk_space import is_caused_by_full_disk
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import DamagedState, FatalError, Unavailable

_FORMAT_MIN = 2  # of schema.sql, and the first format that was released
_LAST_TABLE_QUERY = f"PRAGMA main.table_info({[*later_tables(_FORMAT_MIN)][-1]})"
FORMAT_VERSION = TIER_FORMAT  # the newest; a log entry migrates a group to it
_APPLICATION_ID = 0x71726570  # "qrep", shown by file(1)
SQLITE_VERSION_MIN = (3, 37, 0)  # STRICT tables

STATE_NAME = re.compile(r"state\.([1-9][0-9]{0,17})\.sqlite3")  # with the generation

_WRITER_BUSY_TIMEOUT_S = 5.0
_WAL_BYTES_KEPT = 64 * 1024 * 1024
# A page that many batches write goes into the file once for all of them: 16 MiB of log.
_WAL_PAGES_PER_CHECKPOINT = 4096
_WRITER_CACHE_KIB = 32 * 1024
_FILES_PER_DATABASE = 3  # with its log and its shared memory

_IO_CODES = (
    sqlite3.SQLITE_IOERR,
    sqlite3.SQLITE_CORRUPT,
    sqlite3.SQLITE_NOTADB,
    sqlite3.SQLITE_CANTOPEN,
    sqlite3.SQLITE_READONLY,
)
_BUSY_CODES = (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_PROTOCOL)


def _primary_code(error: sqlite3.Error) -> int:
    """SQLite's primary result code; -1 when the error did not come from SQLite itself."""
    code: int | None = getattr(error, "sqlite_errorcode", None)
    return -1 if code is None else code & 0xFF


def fatal_from_sqlite(error: sqlite3.Error, doing: str, folder: Path | None = None) -> FatalError:
    """Converts an SQLite error of the writer into a FatalError.

    I/O errors and damage carry `EXIT_IO_ERROR`, which no supervisor answers with a restart.
    A caller that has just opened the file gives its `folder`, so that a full disk is recognized.
    """
    code = _primary_code(error)
    exit_code = FatalError.EXIT_IO_ERROR if code in _IO_CODES else FatalError.EXIT_BUG
    if code == sqlite3.SQLITE_FULL:
        exit_code = FatalError.EXIT_NO_SPACE
    hint = "; another process writes this state file" if code in _BUSY_CODES else ""
    if code == sqlite3.SQLITE_CANTOPEN and _lacks_descriptors():
        exit_code = FatalError.EXIT_BUG  # the disk is fine, and a restart helps
        hint = "; too many open files"
    if folder and is_caused_by_full_disk(error, folder):
        exit_code = FatalError.EXIT_NO_SPACE
        hint = "; the disk is full: free space or enlarge the disk"
    name = getattr(error, "sqlite_errorname", type(error).__name__)
    return FatalError(f"{doing}: {error} ({name}){hint}", exit_code=exit_code)


def _lacks_descriptors() -> bool:
    """Returns whether too few file descriptors are left for a database. SQLite reports no errno."""
    try:
        with contextlib.ExitStack() as files:
            for _ in range(_FILES_PER_DATABASE):
                files.callback(os.close, os.open(os.devnull, os.O_RDONLY))
    except OSError as error:
        return error.errno in (errno.EMFILE, errno.ENFILE)
    return False


def fatal_from_os(error: OSError, doing: str) -> FatalError:
    """Converts an OSError of the writer into a FatalError."""
    return FatalError.of_disk(error, f"{doing}: {error}")


def reader_error(
    error: sqlite3.Error, doing: str, folder: Path | None = None
) -> FatalError | Unavailable:
    """Converts an SQLite error of a reader into Unavailable or FatalError.

    Only a busy database is temporary.
    """
    if _primary_code(error) in _BUSY_CODES:
        return Unavailable(f"{doing}: {error}", next_step="try again")
    return fatal_from_sqlite(error, doing, folder)


def _check_library() -> None:
    if sqlite3.sqlite_version_info < SQLITE_VERSION_MIN:
        wanted = ".".join(str(part) for part in SQLITE_VERSION_MIN)
        raise FatalError(
            f"sqlite {sqlite3.sqlite_version} is too old: {wanted} or newer is needed",
            exit_code=FatalError.EXIT_CONFIG,
        )


def connect_writer(path: Path) -> StateConnection:
    """Opens an existing state file for its one writer; transactions are explicit.

    The connection may be used from several threads, one at a time. Unless a `SumsWriter` takes it
    over, its lookups check nothing, and the first entry that it applies deletes the sums.
    """
    _check_library()
    connection = sqlite3.connect(
        _uri(path, "rw"),
        uri=True,
        isolation_level=None,
        check_same_thread=False,
        timeout=_WRITER_BUSY_TIMEOUT_S,
        factory=StateConnection,
    )
    connection.is_checking = False
    try:
        mode = connection.execute("PRAGMA journal_mode=WAL").fetchone()[0]
        if mode != "wal":
            raise FatalError(
                f"{path} can't use a write-ahead log (journal mode {mode!r})",
                exit_code=FatalError.EXIT_IO_ERROR,
            )
        connection.execute("PRAGMA synchronous=NORMAL")
        connection.execute("PRAGMA foreign_keys=OFF")
        connection.execute("PRAGMA temp_store=MEMORY")
        connection.execute(f"PRAGMA cache_size=-{_WRITER_CACHE_KIB}")
        connection.execute(f"PRAGMA wal_autocheckpoint={_WAL_PAGES_PER_CHECKPOINT}")
        connection.execute(f"PRAGMA journal_size_limit={_WAL_BYTES_KEPT}")
    except BaseException:
        connection.close()
        raise
    return connection


def connect_reader(path: Path, busy_timeout_s: float) -> StateConnection:
    """Opens a state file read-only; fails when it does not exist (never creates one)."""
    _check_library()
    connection = sqlite3.connect(
        _uri(path, "ro"),
        uri=True,
        isolation_level=None,
        check_same_thread=False,
        timeout=busy_timeout_s,
        factory=StateConnection,
    )
    if STATE_NAME.fullmatch(path.name):
        connection.state_dir = path.parent
    try:
        connection.execute("PRAGMA query_only=ON")
    except BaseException:
        connection.close()
        raise
    return connection


def connect_untouched(path: Path) -> StateConnection:
    """Opens a stopped node's state read-only, without creating or changing its `-wal` and `-shm`
    files.
    """
    # Immutable, so that SQLite creates no side files; with a write-ahead log they already exist.
    mode = "ro" if exists(path.with_name(f"{path.name}-wal")) else "ro&immutable=1"
    if exists(path.with_name(f"{path.name}-shm")):
        mode += "&readonly_shm=1"  # else even a reader rebuilds that file
    return sqlite3.connect(
        _uri(path, mode), uri=True, isolation_level=None, factory=StateConnection
    )


def add_missing_tables(connection: StateConnection) -> None:
    """Gives a state the empty tables of later formats, and their sums, in one transaction."""
    with connection:  # commits, or rolls back
        connection.execute("BEGIN")
        if statements := missing_tables(connection):
            with summing_new_tables(connection):
                for statement in statements:
                    connection.execute(statement)


def add_stand_ins(connection: StateConnection) -> None:
    """Creates temporary tables in place of those that `add_missing_tables` would add to the file.

    They would hide the real ones, so if the file has a writer, they must end with the transaction.
    """
    # Tables are added in their order, and a search of the schema would slow each new connection.
    if connection.has_all_tables or connection.execute(_LAST_TABLE_QUERY).fetchall():
        connection.has_all_tables = True
        return

    statements = missing_tables(connection)
    (is_query_only,) = connection.execute("PRAGMA query_only").fetchone()
    connection.execute("PRAGMA query_only=OFF")
    for statement in statements:
        connection.execute(statement.replace("CREATE TABLE", "CREATE TEMP TABLE", 1))
    connection.execute(f"PRAGMA query_only={is_query_only}")


def begin_reading(connection: StateConnection) -> None:
    """Begins a transaction in which all tables can be read, also in a file that only an older
    release has written. End it by a rollback, or close the connection.
    """
    connection.execute("BEGIN")
    add_stand_ins(connection)


@contextlib.contextmanager
def finding_damage(state_dir: Path | None = None) -> Iterator[None]:
    """Turns SQLite's errors about a file's content into DamagedState.

    With `state_dir`, any damage is also reported to the core.
    """
    try:
        try:
            yield
        except sqlite3.Error as error:
            if is_damage(error):
                raise damage_of(error) from error
            raise
        except UnicodeDecodeError as error:
            if quotes_damage(error):
                raise DamagedState("SQLite cannot read its schema") from error
            raise
    except DamagedState:
        if state_dir is not None:
            report_suspect(state_dir)
        raise


def check_file(path: Path) -> None:
    """Verifies the structure and all row checksums of a state file that has no writer.

    Raises DamagedState, sqlite3.Error.
    """
    with finding_damage(), contextlib.closing(connect_reader(path, 0)) as connection:
        connection.execute("BEGIN")
        check_everything(connection)


def copy_checked(reader: sqlite3.Connection, target: Path) -> None:
    """Copies a state with VACUUM INTO and verifies the whole copy; call it outside a transaction.

    Raises DamagedState, sqlite3.Error.
    """
    reader.execute("PRAGMA query_only=OFF")  # VACUUM INTO writes, though not to this file
    reader.execute("VACUUM INTO ?", (str(target),))
    check_file(target)


def _uri(path: Path, mode: str) -> str:
    return f"{Path(os.path.abspath(path)).as_uri()}?mode={mode}"


def create_schema(path: Path, group: int) -> None:
    """Makes an empty state file for `group` at `path`, which must not exist, and closes it."""
    _check_library()
    connection = sqlite3.connect(_uri(path, "rwc"), uri=True, isolation_level=None)
    try:
        connection.execute("PRAGMA journal_mode=WAL")
        initialize(connection, group)
    finally:
        connection.close()  # the last connection: checkpoints, removes the write-ahead log


def initialize(connection: sqlite3.Connection, group: int) -> None:
    """Writes the schema and the initial rows, at applied index 0, into an empty database."""
    script = importlib.resources.files(schema).joinpath("schema.sql").read_text("utf-8")
    connection.executescript(f"BEGIN;\n{script}")
    connection.execute("INSERT INTO local (singleton, syncs) VALUES (1, 0)")
    connection.execute(
        "INSERT INTO position (singleton, group_id, applied_index, applied_term, log_time_ms,"
        " configuration, configuration_index) VALUES (1, ?, 0, 0, 0, NULL, 0)",
        (group,),
    )
    connection.execute(f"PRAGMA application_id={_APPLICATION_ID}")
    connection.execute(f"PRAGMA user_version={_FORMAT_MIN}")
    for statement in missing_tables(connection):
        connection.execute(statement)
    connection.execute("COMMIT")


def check_format(connection: sqlite3.Connection, path: Path, group: int) -> None:
    """Refuses a file that is no state file, is of another format, or belongs to another group.

    Raises FatalError with EXIT_CONFIG: a restart of the same program would not help.
    """
    check_version(connection, path)
    found = connection.execute("SELECT group_id FROM position").fetchone()[0]
    if found != group:
        raise _refuse(f"{path} holds the state of group {found}, not of group {group}")


def check_version(connection: sqlite3.Connection, path: Path) -> None:
    """Verifies the application id and format version in the state file's header."""
    application_id = connection.execute("PRAGMA application_id").fetchone()[0]
    if application_id != _APPLICATION_ID:
        raise _refuse(f"{path} is not a quorepo state file (application id {application_id:#x})")
    version = connection.execute("PRAGMA user_version").fetchone()[0]
    if not _FORMAT_MIN <= version <= FORMAT_VERSION:
        age = "newer" if version > FORMAT_VERSION else "unknown"
        raise _refuse(
            f"{path} has the {age} state format {version}; this program knows {FORMAT_VERSION}:"
            " start the version of quorepo that wrote it, or a newer one"
        )


def _refuse(message: str) -> FatalError:
    return FatalError(message, exit_code=FatalError.EXIT_CONFIG)
