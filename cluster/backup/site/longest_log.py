"""Builds the most complete state for a takeover, from a surviving node's state, the archived log,
and that node's unapplied entries (the tail).

The archive holds only committed entries, so it wins. The tail stays where it continues the archive,
because it may have been acknowledged. A tail that contradicts a committed entry never was.
That holds only within one history, so the caller passes no archive that has another
(disagreements.py).
"""

import contextlib
import dataclasses
import functools
import sqlite3
from collections.abc import Sequence
from pathlib import Path

from quorepo.cluster.backup.archive.archived_log import ArchivedLog, Hole
from quorepo.cluster.backup.archive.catalog import Catalog, Source
from quorepo.cluster.backup.archive.faults import ArchiveDamaged
from quorepo.cluster.backup.archive.needed_files import needed_files
from quorepo.cluster.backup.archive.replay import RebuiltState, rebuild, receipt_times, time_text
from quorepo.cluster.backup.archive.unpacking import fetch_packs, fetched_paths, plan_packs
from quorepo.cluster.backup.site.dropping import applied_in_archive
from quorepo.cluster.packs.gate import inline_packs_of
from quorepo.cluster.raft.interface import Entry
from quorepo.cluster.state.database import add_missing_tables, connect_writer
from quorepo.cluster.state.failing_entry import FailingEntry, replay_entries
from quorepo.cluster.state.machine.apply import Position, load_position
from quorepo.cluster.state.machine.commands import decode_command
from quorepo.cluster.state.machine.lookups.pack_table import live_additions
from quorepo.cluster.state.machine.packs import pack_problem
from quorepo.storage.errors import NotFound, Rejected


@dataclasses.dataclass(slots=True)
class LogExtension:
    """Counts the entries that the backup archive adds to one group's log, on the node that takes
    over from the old cluster.
    """

    group: int
    entries_added: int = 0
    entries_replaced: int = 0  # of the tail, by what was committed in their place
    log_ends_at: int = 0
    not_known_after_ms: int = 0
    missing: str = ""  # committed entries that neither the disk nor the archive can give


class ScratchState:
    """An open, temporary state database that no running node uses."""

    def __init__(self, path: Path) -> None:
        self.path = path
        state = connect_writer(path)
        add_missing_tables(state)
        self.state: sqlite3.Connection = state

    @property
    def position(self) -> Position:
        """The last log entry that this temporary state has applied."""
        return load_position(self.state)

    def close(self) -> None:
        """Closes the connection to the temporary state database."""
        self.state.close()


class LongestLog(ScratchState):
    """Builds a group's newest possible state from a surviving node's log and the archived log.

    Call `build` first. Call `gather_packs` after the last change to the state.
    """

    def __init__(self, path: Path, tail: Sequence[Entry], log: ArchivedLog | None) -> None:
        """Opens `path`, a copy of the survivor's state in a folder of its own. `tail` has the
        survivor's log entries after that state."""
        super().__init__(path)
        self._tail, self._log = tail, log
        self.failing: FailingEntry | None = None  # `build` has stopped before this entry
        self._times = {one.index: one.time_ms for one in tail}
        self._terms = {one.index: one.term for one in tail}
        self._terms[self.position.applied_index] = self.position.applied_term
        self._agreed = self.position.applied_index  # the survivor's log is right up to here
        self._stack = contextlib.ExitStack()
        self._catalog = Catalog(path.with_name("catalog.sqlite3"))
        self._stack.callback(self._catalog.close)
        # A pack that was merged since comes back as these packs and the later pushes.
        for _, pack in live_additions(self.state):
            self._catalog.add(Source(pack))

    def close(self) -> None:
        """Closes the temporary state, and everything that was opened to build it."""
        self._stack.close()
        super().close()

    def build(self) -> LogExtension:
        """Applies the archived log to a copy of a surviving node's state, and then that node's own
        remaining entries, stopping before one of those that fails (kept in `failing`).

        Raises Rejected if an archived entry fails.
        """
        extension, log, start = LogExtension(self.position.group), self._log, self._agreed
        # Listed first: a receipt that the old site writes during the walk would look like a loss.
        receipts, bases = (log.receipts(start), log.bases()) if log else ([], [])
        try:
            hole, is_stranded = self._follow(log) if log else (None, False)
            if log and bases and self._jump(bases[-1].log_index):
                hole, is_stranded = self._follow(log)
        except FailingEntry as error:
            raise applied_in_archive(error) from error

        reached = self.position
        if self._terms.get(reached.applied_index) == reached.applied_term:
            try:
                self._apply(self._tail)
            except FailingEntry as error:
                self.failing = error
                self._terms = {at: term for at, term in self._terms.items() if at < error.index}
            self._agreed = max(self._terms)

        end = extension.log_ends_at = self.position.applied_index
        extension.entries_added = end - self._agreed
        extension.entries_replaced = max(self._terms) - self._agreed
        confirmed = receipt_times(log.rewinds(), receipts, end) if log else []
        extension.not_known_after_ms = max([self.position.log_time_ms, *confirmed])
        last = max([*receipts, *bases], default=None)
        if last and last.log_index > end:
            extension.missing = (
                f"entries {end + 1} to {last.log_index}, until {time_text(last.time_ms)}"
            )
        elif hole and (is_stranded or hole.first_index > end):
            extension.missing = f"entries from {hole.first_index} on"
        if extension.missing and hole:
            extension.missing += f" ({hole.why})"
        return extension

    def _follow(self, log: ArchivedLog) -> tuple[Hole | None, bool]:
        """Applies the archived log. Returns the hole at which it stopped, if any, and whether
        segments follow that hole."""
        hole, start = None, self.position.applied_index
        with contextlib.closing(log.walk(start)) as segments:
            for segment in segments:
                if isinstance(segment, Hole):
                    hole = hole or segment
                    continue
                entries = log.entries(segment)
                if hole and segment.first_index > start + 1 and not self._bridge(entries[0]):
                    return hole, True
                hole = None
                self._apply(entries)
                self._catalog.add_segment(log.timeline, segment)
        return hole, False

    def _bridge(self, after: Entry) -> bool:
        """Fills a hole from the tail, if the leader that wrote `after` had the same entries."""
        if after.index == self.position.applied_index + 1:
            return False  # no entry is lacking, so the segment belongs to another log
        if after.term not in (self._terms.get(after.index), self._terms.get(after.index - 1)):
            return False
        self._apply([one for one in self._tail if one.index < after.index])
        for _, pack in live_additions(self.state):
            if not self._catalog.sources(pack.digest):
                self._catalog.add(Source(pack))
        return True

    def _jump(self, base_index: int) -> bool:
        """Skips a hole in the log by adopting a later base's state; returns whether it did."""
        index = self.position.applied_index
        rebuilt = self._rebuilt if base_index > index else None
        if rebuilt is None or rebuilt.position.applied_index <= index:
            return False
        rebuilt.state.backup(self.state)
        self._catalog = rebuilt.catalog
        return True

    @functools.cached_property
    def _rebuilt(self) -> RebuiltState | None:
        assert self._log is not None
        try:
            rebuilt = rebuild(self._log, self.path.with_name("base"))
        except ArchiveDamaged, NotFound:
            return None  # the callers report the entries or packs that stay missing
        self._stack.callback(rebuilt.close)
        return rebuilt

    def _apply(self, entries: Sequence[Entry]) -> None:
        same = [one for one in entries if self._terms.get(one.index) == one.term]
        for entry in same:
            # A cluster from other copies may have written since the caller compared the logs.
            if self._times.get(entry.index, entry.time_ms) != entry.time_ms:
                raise Rejected(
                    f"the archive has another entry {entry.index} in group {entry.group}",
                    next_step="run this again",
                )

        replay_entries(self.state, entries)
        self._agreed = max([self._agreed, *(one.index for one in same)])

    def gather_packs(self, held: set[bytes], folder: Path) -> set[bytes]:
        """Writes into `folder` the packs that the rebuilt state needs and that are not `held`, from
        the node's log entries or the archive.

        Returns those that are nowhere.
        """
        have = set(held)
        tail = (one for one in self._tail if not self.failing or one.index < self.failing.index)
        commands = (decode_command(one.data) for one in tail if one.kind == "command")
        for pack in (pack for command in commands for pack in inline_packs_of(command)):
            if pack.digest not in have and not pack_problem([pack], inline=True):
                pack_path, index_path = fetched_paths(folder, pack.digest)
                pack_path.write_bytes(pack.pack)
                index_path.write_bytes(pack.index)
                have.add(pack.digest)
        # Only a base's catalog knows where the archive has an old pack that this disk lost.
        if self._log and not self._fetch(self._catalog, have, folder) and self._rebuilt:
            self._fetch(self._rebuilt.catalog, have, folder)
        return {pack.digest for _, pack in needed_files(self.state)} - have

    def _fetch(self, catalog: Catalog, have: set[bytes], folder: Path) -> bool:
        """Fetches the packs that `have` lacks, and adds them to it. Returns whether all came."""
        assert self._log is not None
        view = RebuiltState(self._log, self.path, self.state, catalog)
        fetched = list(fetch_packs(self._log, plan_packs(view, is_held=have.__contains__), folder))
        have.update(one.source.pack.digest for one in fetched if not one.fault)
        return not any(one.fault for one in fetched)
