"""Manages a group's numbered state files (generations), and the file CURRENT that names the active
one.

A state file is never overwritten. A new one (the first, or one made from a snapshot) is completed
under a temporary name, synced, renamed to `state.<generation>.sqlite3`, and comes into force when
CURRENT names it; both renames are durable before anything depends on them. So at any instant
CURRENT names a complete file. Readers check CURRENT before every transaction, and continue with
the old file, unlinked or not, until then.

Knows nothing of what a state means.
"""

import enum
import os
import re
import sqlite3
from pathlib import Path

from quorepo.cluster.state.database import (
    STATE_NAME,
    check_format,
    connect_reader,
    connect_writer,
    create_schema,
    fatal_from_sqlite,
)
from quorepo.storage.disk.layout import GroupLayout, fsync_dir, fsync_file, write_durably
from quorepo.storage.disk.presence import exists
from quorepo.storage.empty_disk_advice import advice_to_empty
from quorepo.storage.errors import DamagedState, FatalError
from quorepo.storage.failpoints import failpoint

_CURRENT_PATTERN = re.compile(rb"state\.([1-9][0-9]{0,17})\.sqlite3\n")
_CURRENT_BYTES_MAX = 4096  # of a damaged one as much as says so
_SIDE_FILES = ("-wal", "-shm", "-journal")
_BUSY_TIMEOUT_S = 5.0


class Origin(enum.Enum):
    """Marks a state file as copied from a peer or accepted by the operator, until the voters have
    confirmed its checksum.

    The value is the suffix of an empty file beside the state. Inside it, the mark would travel
    with snapshots.
    """

    COPIED = "-copied"  # from another replica
    ACCEPTED = "-accepted"  # by the operator


def state_path(layout: GroupLayout, generation: int) -> Path:
    """Returns the path of a group's SQLite state file with this sequence number (generation)."""
    return layout.state_dir / f"state.{generation}.sqlite3"


def current_generation(layout: GroupLayout) -> int | None:
    """Returns the sequence number (generation) of the group's active state file; None while the
    group has no state on this node.

    Raises FatalError when CURRENT is damaged.
    """
    path = layout.state_name
    try:
        # Before every read of a state: half as long as Path.read_bytes.
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return None
    try:
        content = os.read(descriptor, _CURRENT_BYTES_MAX)
    finally:
        os.close(descriptor)
    match = _CURRENT_PATTERN.fullmatch(content)
    if match is None:
        raise FatalError(
            f"{path} is damaged: {content[:80]!r}; this node's copy of the group can't be trusted:"
            f" {advice_to_empty(is_damaged=True)}, and let it join again",
            exit_code=FatalError.EXIT_IO_ERROR,
        )
    return int(match.group(1))


def read_origin(path: Path) -> Origin | None:
    """Returns whether an unconfirmed state file is marked as copied from a peer or as accepted by
    the operator; None if it has no mark.
    """
    return next((one for one in Origin if exists(f"{path}{one.value}")), None)


def forget_origin(path: Path) -> None:
    """Deletes the file that marks a state file as copied from a peer or accepted by the operator.

    If a crash brings it back, it is removed again.
    """
    for origin in Origin:
        Path(f"{path}{origin.value}").unlink(missing_ok=True)


def out_of_service_file(layout: GroupLayout) -> str:
    """Returns the path of the file that stops all reads of a group's state during its repair."""
    return f"{layout.state_dir}/out-of-service"


def refuse_out_of_service(layout: GroupLayout) -> None:
    """Raises DamagedState if the group's state is marked as unusable until it is repaired."""
    if exists(out_of_service_file(layout)):
        raise DamagedState("it is out of service until it is repaired")


def check_current(layout: GroupLayout) -> None:
    """Raises FatalError if the file CURRENT, which names the active state file, is missing.

    Readers would take that for a state that does not exist yet, and refuse all requests without
    end.
    """
    if not exists(layout.state_name):
        raise FatalError(f"{layout.state_name} is missing", exit_code=FatalError.EXIT_IO_ERROR)


def create_first(layout: GroupLayout, group: int) -> int:
    """Creates the first, empty state file of a group that has no active one, and returns its
    sequence number (generation), 1.

    A crash in between is repaired here: an untouched first file is taken over. A used state file
    without CURRENT holds real data and is refused.
    """
    first = state_path(layout, 1)
    found = _generations(layout)
    if found and not (found == [1] and _is_untouched(first, group)):
        raise FatalError(
            f"{layout.state_dir} has state files of generations {found} but no CURRENT:"
            f" restore CURRENT; or {advice_to_empty(is_damaged=True)}, and let it join again",
            exit_code=FatalError.EXIT_IO_ERROR,
        )
    if not found:
        building = layout.state_dir / "creating.sqlite3.tmp"
        _remove_database(building)
        create_schema(building, group)
        fsync_file(building)
        os.rename(building, first)
        fsync_dir(layout.state_dir)
    failpoint("state.create.before_current")
    _write_current(layout, 1)
    return 1


def _is_untouched(path: Path, group: int) -> bool:
    try:
        connection = connect_reader(path, _BUSY_TIMEOUT_S)
        try:
            check_format(connection, path, group)
            applied: int = connection.execute("SELECT applied_index FROM position").fetchone()[0]
        finally:
            connection.close()
    except sqlite3.Error as error:
        raise fatal_from_sqlite(error, f"reading {path}", path.parent) from error
    return applied == 0


def install(layout: GroupLayout, group: int, database: Path, origin: Origin | None = None) -> int:
    """Makes `database` the group's active state file, under the next generation number.

    It must be a complete, closed state file on the same filesystem.

    The caller has verified its digest. The file is moved; opened stores and readers keep the old
    one until they check again. Returns the new generation. Raises FatalError when the file is not a
    valid state of `group`.
    """
    _check_sound(database, group)
    fsync_file(database)
    generation = max([current_generation(layout) or 0, *_generations(layout)]) + 1
    path = state_path(layout, generation)
    os.rename(database, path)
    forget_origin(path)
    if origin is not None:
        Path(f"{path}{origin.value}").touch()
    fsync_dir(layout.state_dir)
    failpoint("state.install.before_current")
    _write_current(layout, generation)
    return generation


def _check_sound(database: Path, group: int) -> None:
    """Checks a state file's format and integrity. Also leaves it in WAL mode, so that readers may
    open it as soon as CURRENT names it."""
    try:
        connection = connect_writer(database)
        try:
            check_format(connection, database, group)
            verdict = connection.execute("PRAGMA quick_check(1)").fetchone()[0]
        finally:
            connection.close()
    except sqlite3.Error as error:
        raise fatal_from_sqlite(error, f"checking {database}", database.parent) from error
    if verdict != "ok":
        raise FatalError(f"{database} is damaged: {verdict}", exit_code=FatalError.EXIT_IO_ERROR)


def _write_current(layout: GroupLayout, generation: int) -> None:
    content = f"{state_path(layout, generation).name}\n".encode("ascii")
    write_durably(layout.state_name, content)


def _generations(layout: GroupLayout) -> list[int]:
    matches = (STATE_NAME.fullmatch(name) for name in os.listdir(layout.state_dir))
    return sorted(int(match.group(1)) for match in matches if match)


def remove_stale(layout: GroupLayout, generation: int) -> None:
    """Deletes a group's state files except the one numbered `generation`; a switch to a new file,
    or a crash before one, leaves them behind.
    """
    for other in _generations(layout):
        if other != generation:
            _remove_database(state_path(layout, other))


def _remove_database(path: Path) -> None:
    forget_origin(path)
    for suffix in ("", *_SIDE_FILES):
        path.with_name(path.name + suffix).unlink(missing_ok=True)
