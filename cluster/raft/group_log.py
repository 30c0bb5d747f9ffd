"""One group's log and vote, on top of the node's journal and the group's vote file.

Owns the checks that protect committed entries. Must not know of messages, elections or files. Only
the Raft thread calls it.

The log also implements `pysyncobj.journal.Journal`, which counts by position as a list does. The
first and last entry are cached, and a slice without an end is a view that reads on demand.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from typing import overload

from quorepo.cluster.raft.journal import Journal, LogEntry
from quorepo.cluster.raft.pin import PysyncobjJournal
from quorepo.cluster.raft.votes import VoteFile
from quorepo.storage.errors import FatalError

__all__ = ["FOUNDING_ENTRY", "GroupLog", "LogView"]

# What pysyncobj puts into an empty log: its NO_OP command, at index 1, of term 0.
FOUNDING_ENTRY: LogEntry = (b"\x01", 1, 0)

_VIEW_BYTES = 256 * 1024  # read at a time while a view is walked
_JOURNAL_LOGS = 8  # the journal is too long with more than so many times what a cut leaves of a log


class LogView(Sequence[LogEntry]):
    """A slice of a log that reads its entries when they are asked for.

    It counts by index: entries that were dropped or truncated since it was made are missing at its
    ends.
    """

    def __init__(self, log: GroupLog, start: int, stop: int) -> None:
        """Entries with indexes from `start` up to, not including, `stop`."""
        self._log = log
        self._start = start
        self._stop = max(start, stop)

    def __len__(self) -> int:
        return self._stop - self._start

    def __iter__(self) -> Iterator[LogEntry]:
        index = self._start
        while index < self._stop:
            entries = self._log.read(index, self._stop, _VIEW_BYTES)
            if not entries:
                return
            yield from entries
            index += len(entries)

    @overload
    def __getitem__(self, item: int) -> LogEntry: ...

    @overload
    def __getitem__(self, item: slice) -> Sequence[LogEntry]: ...

    def __getitem__(self, item: int | slice) -> LogEntry | Sequence[LogEntry]:
        if isinstance(item, slice):
            start, stop, step = item.indices(len(self))
            if step != 1:
                raise ValueError(f"a slice of the log cannot have the step {step}")
            if item.stop is None:
                return LogView(self._log, self._start + start, self._stop)
            return self._log.read(self._start + start, self._start + stop, sys.maxsize)
        position = item + len(self) if item < 0 else item
        if not 0 <= position < len(self):
            raise IndexError(f"position {item} of {len(self)} entries")
        found = self._log.read(self._start + position, self._start + position + 1, 0)
        if not found:
            raise IndexError(f"entry {self._start + position} is not in the log any more")
        return found[0]


class GroupLog(PysyncobjJournal):  # type: ignore[misc]
    """The log and the vote of one group's replica.

    Entries are tuples (data, index, term). Positions (`log[n]`, `deleteEntriesFrom`,
    `deleteEntriesTo`) count from the first entry that is still there, as in pysyncobj; everything
    else takes Raft indexes.
    """

    def __init__(self, journal: Journal, group: int, votes: VoteFile) -> None:
        """Opens the log of `group`; a new one gets FOUNDING_ENTRY, durable on return.

        Raises:
            FatalError: the vote file is missing or older than the log (EXIT_IO_ERROR): a replica
                stores a term before it appends entries of that term.
        """
        self._journal = journal
        self._group = group
        self._votes = votes
        self._commit_index = 1
        self._first: LogEntry | None = None
        self._last: LogEntry | None = None
        if journal.last_index(group) == 0:
            self.append(*FOUNDING_ENTRY)
            journal.sync()
        self._check_votes_are_of_this_log()

    def _check_votes_are_of_this_log(self) -> None:
        log_term = self.last_term
        if self._votes.term >= log_term:
            return
        state = f"of term {self._votes.term}" if self._votes.exists else "missing"
        raise FatalError(
            f"vote file {str(self._votes.path)!r} is {state}, and the log of group "
            f"{self._group} has entries of term {log_term}; without it this node could vote twice "
            "in a term: move the data directory away, and let the node rejoin with an empty one",
            exit_code=FatalError.EXIT_IO_ERROR,
        )

    # For the parts of a group: by Raft index.

    @property
    def first_index(self) -> int:
        """The first entry's index; 0 after `clear`."""
        return self._journal.first_index(self._group)

    @property
    def last_index(self) -> int:
        """The last entry's index, synced or not; 0 after `clear`."""
        return self._journal.last_index(self._group)

    @property
    def last_term(self) -> int:
        """The last entry's term; 0 after `clear`."""
        return self._journal.term_at(self._group, self.last_index) or 0

    @property
    def durable_index(self) -> int:
        """The last synced entry: all that may be acknowledged or counted for this replica."""
        return self._journal.durable_index(self._group)

    def has(self, index: int) -> bool:
        return self.first_index <= index <= self.last_index

    def term_at(self, index: int) -> int:
        """The term of an entry, without a read. Raises FatalError if the log lacks the entry."""
        term = self._journal.term_at(self._group, index)
        if term is None:
            raise FatalError(
                f"entry {index} of group {self._group} is not in the log "
                f"({self.first_index} to {self.last_index})"
            )
        return term

    def read(self, start: int, stop: int, bytes_max: int) -> list[LogEntry]:
        """Entries from `start` up to, not including, `stop`.

        Args:
            bytes_max: limits the sum of their data; the first entry comes however large it is.

        Raises:
            LookupError: `start` is below `first_index`: it was dropped.
        """
        return self._journal.read(self._group, start, max(start, stop), bytes_max)

    def append(self, data: bytes, index: int, term: int) -> None:
        """Adds an entry after the last one. The journal's next sync makes it durable."""
        entry = (bytes(data), index, term)
        self._journal.append(self._group, index, term, entry[0])
        self._last = entry

    def truncate_from(self, index: int, commit_index: int) -> None:
        """Removes the entries from `index` on. Raises FatalError when one of them is committed."""
        if index <= commit_index:
            raise FatalError(
                f"group {self._group} was asked to remove entry {index}, but entries up to "
                f"{commit_index} are committed: two leaders contradict each other, or a replica "
                "lost what it had acknowledged"
            )
        self._first = self._last = None
        self._journal.truncate_from(self._group, index)

    def drop_prefix(self, index: int, commit_index: int) -> None:
        """Removes the entries before `index`, which is committed; durable on return."""
        if index > commit_index:
            raise FatalError(
                f"group {self._group} was asked to cut its log before entry {index}, but only "
                f"{commit_index} is committed"
            )
        self._first = None
        self._journal.drop_prefix(self._group, index)

    def restart_at(self, index: int, term: int, commit_index: int) -> None:
        """Replaces all entries by an empty entry (index, term); durable on return."""
        if index <= commit_index:
            raise FatalError(
                f"group {self._group} was asked to begin its log anew at entry {index}, but "
                f"{commit_index} is committed"
            )
        self._first = self._last = None
        self._journal.restart_at(self._group, index, term, FOUNDING_ENTRY[0] + bytes(8))

    @property
    def record_bytes(self) -> int:
        """What the entries take in the journal's segments."""
        return self._journal.record_bytes(self._group)

    def first_within(self, bytes_max: int) -> int:
        """The first entry of the longest end of the log that takes at most `bytes_max`, and keeps
        no old segments if `holds_back` says so."""
        first = self._journal.first_within(self._group, bytes_max)
        return max(first, self._first_let_go(bytes_max))

    def holds_back(self, bytes_max: int) -> bool:
        """Whether this log keeps too many old segments alive. A cut leaves `bytes_max` of it."""
        return self._first_let_go(bytes_max) > self.first_index

    def _first_let_go(self, bytes_max: int) -> int:
        journal_bytes, _ = self._journal.extent()
        too_long = journal_bytes > _JOURNAL_LOGS * bytes_max
        return self._journal.first_copied(self._group) if too_long else self.first_index

    def free_segment(self) -> bool:
        """Removes the journal's oldest segment if no group needs it; False when it has to stay."""
        return self._journal.free_segment()

    # pysyncobj's interface: by position. Its methods that remove entries do not know the commit
    # index, so the engine refuses every path of pysyncobj that leads to them.

    add = append

    def clear(self) -> None:
        """Removes all entries; whatever index is added next begins the log."""
        self.truncate_from(self.first_index, commit_index=-1)

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Removes the entries from a position on."""
        if 0 <= entryFrom < len(self):
            self.truncate_from(self.first_index + entryFrom, commit_index=-1)

    def deleteEntriesTo(self, entryTo: int) -> None:
        """Removes the entries before a position, which must be there; durable on return."""
        if entryTo > 0:
            self.drop_prefix(self.first_index + entryTo, commit_index=self.last_index)

    @overload
    def __getitem__(self, item: int) -> LogEntry: ...

    @overload
    def __getitem__(self, item: slice) -> Sequence[LogEntry]: ...

    def __getitem__(self, item: int | slice) -> LogEntry | Sequence[LogEntry]:
        if item == -1:
            if self._last is None:
                self._last = self._view()[-1]
            return self._last
        if item == 0:
            if self._first is None:
                self._first = self._view()[0]
            return self._first
        return self._view()[item]

    def __len__(self) -> int:
        first_index = self.first_index
        return self.last_index - first_index + 1 if first_index else 0

    def __iter__(self) -> Iterator[LogEntry]:
        return iter(self._view())

    def _view(self) -> LogView:
        first_index = self.first_index
        return LogView(self, first_index, self.last_index + 1 if first_index else 0)

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """In memory only: the commit index need not be durable (Raft paper, figure 2)."""
        self._commit_index = raftCommitIndex

    def getRaftCommitIndex(self) -> int:
        return self._commit_index

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Stores term and vote; durable on return."""
        self._votes.store(term, votedForNodeId)

    def getCurrentTerm(self) -> int:
        return self._votes.term

    def getVotedForNodeId(self) -> str | None:
        return self._votes.voted_for

    def onOneSecondTimer(self) -> None:
        """Does nothing: this log defers no writes to a timer."""

    def _destroy(self) -> None:
        """Syncs; the journal belongs to the node and stays open."""
        if self._journal.is_open:
            self._journal.sync()
