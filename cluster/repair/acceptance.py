"""Salvages a stopped node's damaged states, with the operator's consent to the losses, as a last
resort.

    draft     copies the readable rows, makes them consistent, and tries the rest of the journal
    (the operator sees what is lost, and confirms)
    accept    keeps the former states and all files, and then installs the drafts

A draft changes nothing. The caller keeps the node stopped. All functions block.
"""

import contextlib
import dataclasses
import errno
import itertools
import os
import shutil
import sqlite3
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.raft.entries import decode_entry
from quorepo.cluster.raft.interface import Entry
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.repair.consistency import Change, make_consistent
from quorepo.cluster.repair.loss_report import report_lines
from quorepo.cluster.repair.lost_packs import recreate_pack_rows
from quorepo.cluster.repair.lost_paths import add_spare_paths
from quorepo.cluster.repair.lost_refs import recreate_refs
from quorepo.cluster.repair.record import read_record, save_record, set_in_service
from quorepo.cluster.repair.salvage import ANY_TABLE, Loss, Salvage
from quorepo.cluster.state.database import check_file, check_version, connect_reader, finding_damage
from quorepo.cluster.state.failing_entry import FailingEntry, replay_entries
from quorepo.cluster.state.generations import Origin, current_generation, install, state_path
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.sums.head import Head, Trust
from quorepo.storage.disk.layout import GroupLayout, write_durably
from quorepo.storage.disk.presence import exists, matching
from quorepo.storage.disk.syncing import sync_file_system
from quorepo.storage.errors import DamagedState

KEPT_FOLDER = "before-accept"  # in the data directory; nothing but the operator deletes there
REPORT_FILE = "losses.txt"  # beside the kept files

_READ_BYTES = 4 * 1024 * 1024
_PAGE_COUNT_OFFSET = 28  # in SQLite's header
# The directory's tables that decide who may do what. A folder's grants and rules apply by path.
_ACCESS_TABLES = frozenset((
    "users", "credentials", "group_members", "grants", "ended_grants", "policies", "issuers",
    "revocations", "signing_key", "access_unused", "join_tokens", "paths", ANY_TABLE,
))  # fmt: skip


class Outcome(NamedTuple):
    """The last index, repositories and paths of a salvaged state, after replaying the rest of its
    journal.
    """

    last_index: int
    living: list[str]  # the ids of a storage group's repositories
    paths: dict[str, str]  # of the directory, by repository id


@dataclasses.dataclass(frozen=True, slots=True)
class SalvagedState:
    """A salvaged copy of a damaged state, with its losses and fixes, for the operator to accept."""

    layout: GroupLayout
    source: Path
    path: Path
    losses: list[Loss]
    fixes: list[Change]
    outcome: Outcome
    is_needed: bool = True  # otherwise the state is healthy and confirmed
    repository_paths: Mapping[str, str] = dataclasses.field(default_factory=dict)  # by id

    def describe(self, names_max: int | None = None) -> list[str]:
        """Returns a line for the operator about each loss and fix in this salvaged state, naming at
        most `names_max` paths or users.
        """
        lines = report_lines(self.losses, self.fixes, self.repository_paths, names_max)
        return [f"group {self.layout.group}: {line}" for line in lines]

    @property
    def loses_access_data(self) -> bool:
        """Whether access settings were lost, so that a revoked permission may be back or a
        restriction gone.
        """
        is_directory = self.layout.group == GROUP_DIRECTORY
        return is_directory and any(loss.table in _ACCESS_TABLES for loss in self.losses)


@contextlib.contextmanager
def salvaged_states(data_dir: Path) -> Iterator[list[SalvagedState]]:
    """Yields a salvaged copy of each of a stopped node's states that is damaged or that no majority
    has confirmed, and deletes the unused copies after the `with` block.

    Raises DamagedState if a state cannot be saved, and FailingEntry if the journal fails on a
    healthy one; also FatalError, OSError, sqlite3.Error.
    """
    drafts = []
    with contextlib.ExitStack() as stack:
        for folder in matching(data_dir / "groups", "[0-9]"):
            layout, path = GroupLayout(data_dir, int(folder.name)), folder / "accepting.sqlite3.tmp"
            stack.callback(path.unlink, missing_ok=True)
            with finding_damage(), Journal.open(data_dir / "journal") as journal:
                if (draft := _draft(layout, path, journal)) is not None:
                    drafts.append(draft)

        drafts = [_with_spare_paths(draft, drafts) for draft in drafts]
        paths = {key: path for draft in drafts for key, path in draft.outcome.paths.items()}
        yield [dataclasses.replace(one, repository_paths=paths) for one in drafts if one.is_needed]


def accept(data_dir: Path, drafts: Sequence[SalvagedState]) -> Path:
    """Installs the salvaged states; the next startup recomputes their checksums.

    Returns the folder with the former files.

    Raises FatalError, OSError.
    """
    kept = _keep_files(data_dir, [draft.layout.state_dir for draft in drafts])
    report = "".join(f"{line}\n" for draft in drafts for line in draft.describe())
    write_durably(kept / REPORT_FILE, report.encode())

    for draft in drafts:
        layout = draft.layout
        record = read_record(layout)
        record.base_after = draft.outcome.last_index
        if not save_record(layout, record):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        # A new generation ends the damage, and outdates the saved ref tables and quota totals.
        install(layout, layout.group, draft.path, Origin.ACCEPTED)
        record.damage = None
        save_record(layout, record)
        set_in_service(layout, True)
    return kept


def _draft(layout: GroupLayout, path: Path, journal: Journal) -> SalvagedState | None:
    """Writes a salvaged copy of a group's state to `path`. Returns None if the group
    has no state.
    """
    if (generation := current_generation(layout)) is None:
        return None
    source = state_path(layout, generation)
    if not exists(source):
        raise DamagedState(f"{source} is missing")

    path.unlink(missing_ok=True)  # of an interrupted run
    path.touch(mode=0o600)
    with (
        _opened_whole(source) as damaged,
        contextlib.closing(sqlite3.connect(path, isolation_level=None)) as state,
    ):
        salvage = Salvage(damaged, state)
        check_version(damaged, source)
        salvage.copy(layout.group)

        losses = salvage.losses()
        if _has_lost_position(state, losses, salvage.head):
            _restore_position(state, layout.group, salvage.head, journal)
            losses = salvage.losses()
        if fixes := recreate_refs(state, losses):
            losses = salvage.losses()  # the sums show which ranges are whole again
        fixes += make_consistent(state, {loss.table for loss in losses})
        unapplied = itertools.chain.from_iterable(_unapplied_batches(state, journal))
        fixes += recreate_pack_rows(state, layout, losses, unapplied)
        state.execute("COMMIT")

        damage = read_record(layout).damage
        is_sound = not fixes and damage is None and _passes(source)
        outcome = _try_journal(state, journal, is_sound=is_sound)

    if is_sound and salvage.head is not None and salvage.head.trust == Trust.CONFIRMED:
        return SalvagedState(layout, source, path, [], [], outcome, is_needed=False)

    # The sums agree with rows that were outvoted, and with any from which they were rebuilt.
    has_new_sums = salvage.head is not None and salvage.head.trust == Trust.UNCONFIRMED
    if damage is not None and (damage.outvoted_by or (has_new_sums and not losses)):
        losses = [*losses, Loss(ANY_TABLE)]
    return SalvagedState(layout, source, path, losses, fixes, outcome)


def _with_spare_paths(draft: SalvagedState, drafts: Sequence[SalvagedState]) -> SalvagedState:
    """Gives each live repository a path, if `draft` is a salvaged directory that has lost paths."""
    has_lost_paths = any(loss.is_in("paths") for loss in draft.losses)
    if draft.layout.group != GROUP_DIRECTORY or not has_lost_paths:
        return draft

    groups = {key: one.layout.group for one in drafts for key in one.outcome.living}
    with (
        finding_damage(),
        Journal.open(draft.layout.data_dir / "journal") as journal,
        _opened_whole(draft.source) as damaged,
        contextlib.closing(sqlite3.connect(draft.path, isolation_level=None)) as state,
    ):
        state.execute("BEGIN")
        fixes = add_spare_paths(state, damaged, groups, draft.outcome.paths)
        state.execute("COMMIT")
        outcome = _try_journal(state, journal, is_sound=False)
    return dataclasses.replace(draft, fixes=draft.fixes + fixes, outcome=outcome)


@contextlib.contextmanager
def _opened_whole(path: Path) -> Iterator[sqlite3.Connection]:
    """Opens a state for reading. After a lost write of its first page, the header hides the pages
    that were added since. Then this opens a copy whose header leaves the size open."""
    with contextlib.closing(connect_reader(path, 0)) as state:
        state.execute("PRAGMA writable_schema=ON")  # or a file that is too short would not open
        (pages,) = state.execute("PRAGMA page_count").fetchone()
        (page_bytes,) = state.execute("PRAGMA page_size").fetchone()
        if pages * page_bytes >= path.stat().st_size:
            yield state
            return

    with tempfile.TemporaryDirectory(suffix=".tmp", dir=path.parent) as folder:
        copy = Path(shutil.copy(path, folder))
        with contextlib.suppress(FileNotFoundError):
            shutil.copy(f"{path}-wal", folder)
        with copy.open("r+b") as file:
            os.pwrite(file.fileno(), bytes(4), _PAGE_COUNT_OFFSET)
        with contextlib.closing(connect_reader(copy, 0)) as state:
            yield state


def _passes(path: Path) -> bool:
    try:
        check_file(path)
    except DamagedState, sqlite3.DatabaseError:
        return False
    return True


def _has_lost_position(
    state: sqlite3.Connection, losses: Sequence[Loss], head: Head | None
) -> bool:
    row = state.execute("SELECT applied_index FROM position").fetchone()
    is_behind = (
        bool(losses) and row is not None and head is not None and row[0] < head.applied_index
    )
    return row is None or is_behind or any(loss.table == "position" for loss in losses)


def _restore_position(
    state: sqlite3.Connection, group: int, head: Head | None, journal: Journal
) -> None:
    """Sets the state's applied position to the log entry that its checksums name. With a wrong one,
    entries would be skipped or applied twice.
    """
    entries = _read(journal, group, head.applied_index, head.applied_index) if head else []
    if not entries:
        raise DamagedState("it does not say which log entries it has applied")

    [entry] = entries
    query = "SELECT configuration, log_index FROM configurations ORDER BY log_index DESC LIMIT 1"
    configuration = state.execute(query).fetchone() or (None, 0)
    state.execute(
        "INSERT OR REPLACE INTO position VALUES (1, ?, ?, ?, ?, ?, ?)",
        (group, entry.index, entry.term, entry.time_ms, *configuration),
    )


def _try_journal(state: sqlite3.Connection, journal: Journal, *, is_sound: bool) -> Outcome:
    """Applies the entries that a start would, and rolls them back.

    Raises DamagedState, FatalError, and for a healthy state FailingEntry.
    """
    position = load_position(state)
    group, index = position.group, position.applied_index
    if journal.first_index(group) > index + 1:
        raise DamagedState("it has lost entries that the journal no longer has")
    if journal.term_at(group, index) not in (None, position.applied_term):
        # The state is a snapshot's, and the node stopped before it dropped its old log.
        return _read_outcome(state)

    state.execute("BEGIN")
    for entries in _unapplied_batches(state, journal):
        try:
            replay_entries(state, entries)
        except FailingEntry as error:
            if is_sound:
                raise
            raise DamagedState(f"the log fails on it: {error}") from error
    outcome = _read_outcome(state)
    state.execute("ROLLBACK")
    return outcome


def _read_outcome(state: sqlite3.Connection) -> Outcome:
    living = state.execute("SELECT repository_id FROM repositories WHERE deleted_ms IS NULL")
    paths = state.execute("SELECT repository_id, path FROM paths")
    return Outcome(load_position(state).applied_index, [key for (key,) in living], dict(paths))


def _unapplied_batches(state: sqlite3.Connection, journal: Journal) -> Iterator[list[Entry]]:
    """Yields the journal's entries after the state's position, in batches of a bounded size."""
    position = load_position(state)
    group, index = position.group, position.applied_index
    while entries := _read(journal, group, index + 1, journal.last_index(group)):
        yield entries
        index = entries[-1].index


def _read(journal: Journal, group: int, first: int, last: int) -> list[Entry]:
    """Returns some entries from `first` on; none if the journal lacks that one."""
    if journal.term_at(group, first) is None:
        return []
    records = journal.read(group, first, last + 1, _READ_BYTES)
    return [decode_entry(group, index, term, data) for data, index, term in records]


def _keep_files(data_dir: Path, replaced: Sequence[Path]) -> Path:
    """Links all packs and LFS files, and the states in the `replaced` folders, into a new folder,
    durably, and returns it.

    Without their rows, the sweep or a prune would delete files that are still needed.
    """
    (data_dir / KEPT_FOLDER).mkdir(mode=0o700, exist_ok=True)
    now = time.strftime("%Y%m%dT%H%M%SZ-", time.gmtime())
    kept = Path(tempfile.mkdtemp(prefix=now, dir=data_dir / KEPT_FOLDER))
    copies: dict[str, str] = {}  # of the packs that forks have given all possible links, by name

    def link(source: str, target: str) -> None:
        try:
            os.link(source, target)
        except OSError as error:
            if error.errno != errno.EMLINK:
                raise
            first = copies.setdefault(os.path.basename(source), target)
            if first == target:
                shutil.copyfile(source, target)
            else:
                os.symlink(os.path.relpath(first, os.path.dirname(target)), target)

    def unneeded(folder: str, names: list[str]) -> set[str]:
        patterns = ["*.tmp", "*-shm", "snapshot.out", "damaged-state", "copies"]
        if Path(folder) not in replaced:
            patterns.append("state.*")  # opening a live state by another name would damage it
        return shutil.ignore_patterns(*patterns)(folder, names)

    try:
        shutil.copytree(data_dir / "groups", kept / "groups", ignore=unneeded, copy_function=link)
    except OSError:
        shutil.rmtree(kept)
        raise
    sync_file_system(kept)
    return kept
