"""Reads the data directory of a stopped node, and changes nothing there.

Opening a state or a journal repairs it, so both are copied into a scratch folder first. All entries
of the journal are applied to the copy, because an acknowledged push may stand only there. A lone
disk cannot know which of its last entries were committed. A group's copy ends before an entry that
cannot be applied.
"""

import contextlib
import fcntl
import itertools
import os
import shutil
import sqlite3
from collections.abc import Iterator, Sequence
from pathlib import Path

from quorepo.cluster.packs.gate import inline_packs_of
from quorepo.cluster.raft.entries import decode_entry
from quorepo.cluster.raft.interface import Entry
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.state.database import (
    add_missing_tables,
    add_stand_ins,
    check_format,
    connect_writer,
    finding_damage,
)
from quorepo.cluster.state.failing_entry import FailingEntry, replay_entries
from quorepo.cluster.state.generations import current_generation, refuse_out_of_service, state_path
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.machine.commands import decode_command
from quorepo.cluster.state.sums.checks import check_everything
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.presence import matching
from quorepo.storage.errors import BAD_BLOCK, NO_SPACE, DamagedState, FatalError, Rejected

_READ_BYTES = 4 * 1024 * 1024
_BLOCK_BYTES = 4096
_STATE_FILES = ("CURRENT", "state.*", "snapshot.tmp/SWITCH")


@contextlib.contextmanager
def locking_data_dir(data_dir: Path) -> Iterator[None]:
    """Locks the data directory so that no node starts on it. Raises Rejected if one runs there."""
    with contextlib.ExitStack() as stack:
        try:
            lock = stack.enter_context((data_dir / "lock").open("rb"))
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except FileNotFoundError:
            pass  # no node has run here since the directory was restored or copied
        except BlockingIOError:
            raise Rejected(
                f"a node runs on {data_dir}; nothing was written", next_step="stop the node first"
            ) from None
        yield


def copy_without_packs(data_dir: Path, groups: Sequence[int], target: Path) -> list[OSError]:
    """Copies the journal and the state files to `target`, which can then be opened like a data
    directory at startup. Returns an error for each file or folder that it could not read whole.

    The journal's copy ends at its first error. A state's copy has zeros for each unreadable block.
    Raises OSError for a full disk or a missing permission.
    """
    unread: list[OSError] = []

    def copy(path: Path, *, skips_bad_blocks: bool) -> None:
        (copied := target / path.relative_to(data_dir)).parent.mkdir(parents=True, exist_ok=True)
        _copy_readable(path, copied, skips_bad_blocks=skips_bad_blocks)

    with noting_unread(unread):
        for path in matching(data_dir / "journal", "*.segment"):
            copy(path, skips_bad_blocks=False)

    for group, pattern in itertools.product(groups, _STATE_FILES):
        with noting_unread(unread):
            for path in matching(GroupLayout(data_dir, group).state_dir, pattern):
                with noting_unread(unread):
                    copy(path, skips_bad_blocks=True)
    return list({str(error): error for error in unread}.values())


@contextlib.contextmanager
def noting_unread(errors: list[OSError]) -> Iterator[None]:
    """Adds the block's OSError to `errors`, but raises a full disk or a missing permission."""
    try:
        yield
    except OSError as error:
        if error.errno in NO_SPACE or isinstance(error, PermissionError):
            raise
        errors.append(error)


def _copy_readable(source: Path, target: Path, *, skips_bad_blocks: bool) -> None:
    """Copies a file. After a read error, copies what it can block by block, and then raises."""
    try:
        shutil.copyfile(source, target)
    except OSError as error:
        if error.errno not in BAD_BLOCK:
            raise
        with source.open("rb") as file, target.open("wb") as copy:
            for offset in range(0, source.stat().st_size, _BLOCK_BYTES):
                try:
                    block = os.pread(file.fileno(), _BLOCK_BYTES, offset)
                except OSError:
                    if not skips_bad_blocks:
                        break
                    block = bytes(_BLOCK_BYTES)
                copy.write(block)
        raise OSError(error.errno, error.strerror, str(source)) from error


class StoppedDisk:
    """Reads a stopped node's data through scratch copies of its state databases and journal.

    `faults` lists what could not be read. The copies stay open until the caller closes `stack`.
    """

    def __init__(
        self, data_dir: Path, groups: Sequence[int], scratch: Path, stack: contextlib.ExitStack
    ) -> None:
        self._data_dir, self._scratch, self._stack = data_dir, scratch, stack
        self._journal: Journal | None = None
        self._inline: dict[bytes, tuple[int, int]] = {}  # a pack's digest: group and index
        self.faults: list[str] = []
        self._failing: dict[int, int] = {}  # by group: the index at which its replay stopped
        for unread in copy_without_packs(data_dir, groups, scratch):
            self._lacks_entries("a file cannot be read", unread)
        try:
            (data_dir / "journal").stat()  # opening a missing journal would create an empty one
            self._journal = stack.enter_context(Journal.open(scratch / "journal"))
        except (FatalError, OSError) as error:
            self._lacks_entries("the journal cannot be read", error)

    def state(self, group: int) -> sqlite3.Connection | None:
        """Opens a scratch copy of a group's state database with its remaining log entries applied;
        None if the disk has no state for the group.

        Raises FatalError, sqlite3.Error, OSError.
        """
        layout = GroupLayout(self._data_dir, group)
        if (generation := self._generation(layout)) is None:
            return None
        source = state_path(layout, generation)
        copy = self._scratch / source.relative_to(self._data_dir)
        source.open("rb").close()  # connecting without a copy would create an empty database
        state = self._stack.enter_context(contextlib.closing(connect_writer(copy)))
        check_format(state, source, group)
        is_sound = self._check(state, layout)
        try:
            add_missing_tables(state)
        except sqlite3.DatabaseError, DamagedState:
            if is_sound:
                raise
            add_stand_ins(state)  # the rest of a file that cannot grow may be intact

        try:
            self._replay(state, group)
        except FailingEntry as error:
            self._failing[group] = error.index
            self.faults.append(f"{error}; it and the later entries of its group are left out")
        except FatalError as error:
            if error.exit_code == FatalError.EXIT_CONFIG:
                raise
            self._lacks_entries(f"the log of group {group} cannot be applied", error)
        except sqlite3.DatabaseError as error:
            if is_sound:
                raise
            self._lacks_entries(f"the log of group {group} cannot be applied", error)
        return state

    def _generation(self, layout: GroupLayout) -> int | None:
        """Returns the generation that CURRENT names; if that is unreadable, the only one."""
        try:
            return current_generation(layout)
        except OSError:  # it is among the faults
            folder = GroupLayout(self._scratch, layout.group).state_dir
            if len(states := matching(folder, "state.*.sqlite3")) != 1:
                raise
            return int(states[0].name.split(".")[1])

    def _check(self, state: sqlite3.Connection, layout: GroupLayout) -> bool:
        """Returns whether a state passes all checks; if not, adds a fault."""
        try:
            refuse_out_of_service(layout)
            with finding_damage():
                check_everything(state)
        except (DamagedState, OSError) as error:
            finding = error.finding if isinstance(error, DamagedState) else error
            self.faults.append(
                f"the state of group {layout.group} is damaged, so repositories, paths or refs may "
                f"be wrong or missing: {finding}"
            )
            return False
        return True

    def inline_pack(self, digest: bytes) -> tuple[bytes, bytes] | None:
        """Returns the bytes of a pack that is embedded in a log entry, and of its pack index; None
        if the journal has no such pack.

        After a power cut, their files may be torn.
        """
        if digest not in self._inline:
            return None
        group, index = self._inline[digest]
        (entry,) = self._read(group, index, index + 1)
        pack = next(p for p in inline_packs_of(decode_command(entry.data)) if p.digest == digest)
        return pack.pack, pack.index

    def _replay(self, state: sqlite3.Connection, group: int) -> None:
        if (journal := self._journal) is None:
            return
        position = load_position(state)
        if journal.term_at(group, position.applied_index) not in (None, position.applied_term):
            return  # the state is a snapshot's, and the node stopped before it dropped its old log
        for entries in self._batches(group, max(1, journal.first_index(group))):
            try:
                replay_entries(state, entries)
            finally:
                self._note_packs(entries, load_position(state).applied_index)

    def _note_packs(self, entries: Sequence[Entry], applied_index: int) -> None:
        for entry in entries:
            if entry.kind == "command" and entry.index <= applied_index:
                for pack in inline_packs_of(decode_command(entry.data)):
                    self._inline[pack.digest] = entry.group, entry.index

    def left_out(self) -> Iterator[Entry]:
        """Yields the log entries missing from the copied states: each one that failed to apply, and
        the later entries of its group.
        """
        for group, index in self._failing.items():
            for entries in self._batches(group, index):
                yield from entries

    def _batches(self, group: int, index: int) -> Iterator[list[Entry]]:
        assert self._journal is not None
        while entries := self._read(group, index, self._journal.last_index(group) + 1):
            yield entries
            index = entries[-1].index + 1

    def _read(self, group: int, start: int, stop: int) -> list[Entry]:
        assert self._journal is not None
        records = self._journal.read(group, start, stop, _READ_BYTES)
        return [decode_entry(group, index, term, data) for data, index, term in records]

    def _lacks_entries(self, what: str, error: BaseException) -> None:
        cause = str(error).partition(";")[0]  # the rest is advice for a node that cannot start
        cause = cause.replace(str(self._scratch), str(self._data_dir))
        self.faults.append(f"{what}, so the latest pushes may be missing: {cause}")
