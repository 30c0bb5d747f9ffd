"""The files that record a replica's damage and its repair. All functions block.

groups/<group>/
  damage.json       the present damage, and the last repair
  out-of-service    no process may read the state
  damaged-state/    the state that the last repair replaced
"""

import contextlib
import logging
import os
import shutil
import time
from pathlib import Path

import msgspec

from quorepo.cluster.state.generations import out_of_service_file, state_path
from quorepo.storage.disk.checked_json import decode_checked, encode_checked
from quorepo.storage.disk.layout import GroupLayout, fsync_dir, write_durably
from quorepo.storage.errors import BAD_BLOCK, NO_SPACE
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_REMEMBERED_MS = 7 * 24 * 3600 * 1000


class Damage(msgspec.Struct):
    """Describes the corruption found in a state, and the progress of its repair."""

    generation: int  # of the state file; the damage ends with it
    finding: str
    outvoted_by: list[str] = []  # the majority that has other rows; empty: a check failed
    is_staged: bool = False  # snapshot.tmp has a healthy snapshot, which the next start installs
    applied_index: int = 0  # this and the next field are set just before the switch
    differing_refs: int = 0


class Repair(msgspec.Struct):
    """The record of a finished repair, or of damage that a later check no longer found."""

    time_ms: int
    damage: Damage
    has_stopped_node: bool = False  # damage recurred; once the operator restarts it, it is repaired
    has_passed_again: bool = False  # the damage went away, and the state was not replaced

    @property
    def is_recent(self) -> bool:
        """Whether the state was repaired less than a week ago."""
        return abs(time.time() * 1000 - self.time_ms) < _REMEMBERED_MS


class DamageRecord(msgspec.Struct):
    """The corruption currently known in a group's state, and its last repair, as saved in
    `damage.json`.
    """

    damage: Damage | None = None
    repair: Repair | None = None
    base_after: int = 0  # the state was replaced, so the backup needs a base beyond this index


def read_record(layout: GroupLayout) -> DamageRecord:
    """Reads a group's `damage.json`, which records its state's corruption and last repair.

    A damaged one counts as empty: the checks find damage again.
    """
    try:
        return msgspec.convert(decode_checked(_path(layout).read_bytes()), DamageRecord)
    except FileNotFoundError:
        return DamageRecord()
    except (OSError, ValueError, msgspec.DecodeError) as error:
        if isinstance(error, OSError) and error.errno not in BAD_BLOCK:
            raise
        log.warning("damage.json is unreadable", extra=fields(group=layout.group, error=str(error)))
        return DamageRecord()


def save_record(layout: GroupLayout, record: DamageRecord) -> bool:
    """Durably writes a group's `damage.json`, which records its state's corruption and last repair.

    On a full disk it returns False, so that the node keeps voting.
    """
    try:
        write_durably(_path(layout), encode_checked(msgspec.to_builtins(record)))
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise
        log.warning("no disk space for damage.json", extra=fields(group=layout.group))
        return False
    return True


def set_in_service(layout: GroupLayout, is_in_service: bool) -> None:
    """Allows or forbids all reads of a group's state, by removing or creating a marker file. A
    start sets this again from the record.
    """
    marker = Path(out_of_service_file(layout))
    if is_in_service:
        marker.unlink(missing_ok=True)
        return

    try:
        marker.touch()
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise
        os.link(layout.state_name, marker)  # only its name counts, and a link needs no free inode


def kept_folder(layout: GroupLayout) -> Path:
    """Returns the folder that keeps a group's old, damaged state database after a repair."""
    return layout.state_dir / "damaged-state"


def keep_state(layout: GroupLayout, generation: int) -> None:
    """Hard-links a damaged state file and its write-ahead log into `damaged-state/`, replacing
    earlier ones.
    """
    discard_kept_state(layout)
    folder, source = kept_folder(layout), state_path(layout, generation)
    folder.mkdir(mode=0o700)
    for suffix in ("", "-wal"):
        with contextlib.suppress(FileNotFoundError):
            os.link(f"{source}{suffix}", folder / f"state.sqlite3{suffix}")
    fsync_dir(folder)


def discard_kept_state(layout: GroupLayout) -> None:
    """Deletes the old, damaged state database that was kept after a group's last repair."""
    with contextlib.suppress(FileNotFoundError):
        shutil.rmtree(kept_folder(layout))


def _path(layout: GroupLayout) -> Path:
    return layout.state_dir / "damage.json"
