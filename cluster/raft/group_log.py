"""One group's log and vote, on top of the node's journal and the group's vote file.

Owns the checks that protect committed entries. Only the Raft thread calls it.

pysyncobj gets this log as its journal, but uses it only for term and vote. The engine
overrides or refuses every method by which its tick would read or change entries.
"""

from quorepo.cluster.raft.entries import FIRST_ENTRY, NO_OP, EntryId, checksum_of, encode_entry
from quorepo.cluster.raft.journal import Journal, LogEntry
from quorepo.cluster.raft.votes import VoteFile
from quorepo.storage.empty_disk_advice import advice_to_empty
from quorepo.storage.errors import FatalError

# What pysyncobj puts into an empty log: its NO_OP command, at index 1, of term 0.
FOUNDING_ENTRY: LogEntry = (FIRST_ENTRY, 1, 0)

_JOURNAL_LOGS = 8  # the journal is too long above this many times the size of a compacted log
_CHECKSUMS_KEPT = 1024


class GroupLog:
    """The log and the vote of one group's replica. Entries are tuples (data, index, term)."""

    def __init__(self, journal: Journal, group: int, votes: VoteFile) -> None:
        """Opens the log of `group`; a new one gets FOUNDING_ENTRY, durable on return.

        Raises:
            FatalError: the vote file is missing or older than the log (EXIT_IO_ERROR): a replica
                stores a term before it appends entries of that term.
        """
        self._journal = journal
        self._group = group
        self._votes = votes
        self._last_entry: EntryId | None = None
        self._checksums: dict[int, int] = {}  # by index; most messages name a recent entry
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
            f"in a term: {advice_to_empty(is_damaged=True)}, and let it rejoin",
            exit_code=FatalError.EXIT_IO_ERROR,
        )

    # For the parts of a group: by Raft index.

    @property
    def first_index(self) -> int:
        """The first entry's index."""
        return self._journal.first_index(self._group)

    @property
    def last_index(self) -> int:
        """The last entry's index, synced or not."""
        return self._journal.last_index(self._group)

    @property
    def last_term(self) -> int:
        """The last entry's term."""
        return self._journal.term_at(self._group, self.last_index) or 0

    @property
    def durable_index(self) -> int:
        """The index of the last synced entry; no later one may be acknowledged or counted."""
        return self._journal.durable_index(self._group)

    def has(self, index: int) -> bool:
        """Returns whether the log contains an entry at `index`."""
        return self.first_index <= index <= self.last_index

    def term_at(self, index: int) -> int:
        """Returns the term of the log entry at `index`, without reading the disk.

        Raises FatalError if the log lacks the entry.
        """
        term = self._journal.term_at(self._group, index)
        if term is None:
            raise FatalError(
                f"entry {index} of group {self._group} is not in the log "
                f"({self.first_index} to {self.last_index})"
            )
        return term

    @property
    def last_entry(self) -> EntryId:
        """The last entry's id, synced or not."""
        if self._last_entry is None:
            index = self.last_index
            self._last_entry = EntryId(index, self.term_at(index), self.checksum_at(index))
        return self._last_entry

    def checksum_at(self, index: int) -> int:
        """Returns the checksum of an entry that the log has; 0 if its content is unknown."""
        checksum = self._checksums.get(index)
        if checksum is None:
            [(data, _, _)] = self.read(index, index + 1, 0)
            # After a snapshot or a restore, the log begins with a no-op in place of the real entry.
            is_unknown = index == self.first_index and data[0] == NO_OP
            if len(self._checksums) >= _CHECKSUMS_KEPT:
                self._checksums.clear()
            checksum = self._checksums[index] = 0 if is_unknown else checksum_of(data)
        return checksum

    def has_conflicting_entry(self, entry: EntryId) -> bool:
        """Returns whether the log has this index and term with a different checksum."""
        if not entry.checksum or self._journal.term_at(self._group, entry.index) != entry.term:
            return False
        return self.checksum_at(entry.index) not in (0, entry.checksum)

    def read(self, start: int, stop: int, bytes_max: int) -> list[LogEntry]:
        """Returns entries from `start` up to, not including, `stop`.

        Args:
            bytes_max: limits the sum of their data; the first entry comes however large it is.

        Raises:
            LookupError: `start` is below `first_index`: it was dropped.
        """
        return self._journal.read(self._group, start, max(start, stop), bytes_max)

    def append(self, data: bytes, index: int, term: int) -> None:
        """Adds an entry after the last one. The journal's next sync makes it durable."""
        self._journal.append(self._group, index, term, bytes(data))
        self._last_entry = None

    def truncate_from(self, index: int, commit_index: int) -> None:
        """Removes the entries from `index` on. Raises FatalError when one of them is committed."""
        if index <= commit_index:
            raise FatalError(
                f"group {self._group} was asked to remove entry {index}, but entries up to "
                f"{commit_index} are committed: two leaders contradict each other, or a replica "
                "lost what it had acknowledged"
            )
        self._journal.truncate_from(self._group, index)
        self._forget_checksums()

    def drop_prefix(self, index: int, commit_index: int) -> None:
        """Removes the entries before `index`, which is committed; durable on return."""
        if index > commit_index:
            raise FatalError(
                f"group {self._group} was asked to compact its log before entry {index}, but only "
                f"{commit_index} is committed"
            )
        self._journal.drop_prefix(self._group, index)

    def restart_at(self, index: int, term: int, commit_index: int) -> None:
        """Replaces all entries by an empty entry (index, term); durable on return."""
        if index <= commit_index:
            raise FatalError(
                f"group {self._group} was asked to restart its log at entry {index}, but "
                f"{commit_index} is committed"
            )
        self._journal.restart_at(self._group, index, term, encode_entry(NO_OP, 0, b""))
        self._forget_checksums()

    def _forget_checksums(self) -> None:
        self._last_entry = None
        self._checksums.clear()

    @property
    def record_bytes(self) -> int:
        """The size of this log's records in the journal."""
        return self._journal.record_bytes(self._group)

    def first_within(self, bytes_max: int) -> int:
        """Returns the index at which to compact the log so that at most `bytes_max` of it remain.

        If `pins_old_segments` is true, the index is also late enough to free the old segments.
        """
        first = self._journal.first_within(self._group, bytes_max)
        return max(first, self._first_to_keep(bytes_max))

    def exceeds(self, start: int, bytes_max: int) -> bool:
        """Returns whether the entries from `start` on take more than `bytes_max`."""
        return self._journal.exceeds(self._group, start, bytes_max)

    def pins_old_segments(self, bytes_max: int) -> bool:
        """Returns whether this log keeps old journal files from being deleted, and should be
        compacted to `bytes_max`.
        """
        return self._first_to_keep(bytes_max) > self.first_index

    def _first_to_keep(self, bytes_max: int) -> int:
        journal_bytes, _ = self._journal.extent()
        too_long = journal_bytes > _JOURNAL_LOGS * bytes_max
        return (
            self._journal.index_freeing_oldest_segment(self._group)
            if too_long
            else self.first_index
        )

    def wipe(self, index: int) -> dict[int, int]:
        """Prepares to erase the already compacted entries before `index` from the disk; see
        `Journal.wipe`.
        """
        return self._journal.wipe(self._group, index)

    def free_segment(self) -> bool:
        """Deletes the oldest journal file if no group needs it; returns whether it did."""
        return self._journal.free_segment()

    # The methods that pysyncobj calls.

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Does nothing: the commit index need not be durable (Raft paper, figure 2)."""

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Stores term and vote; durable on return."""
        self._votes.store(term, votedForNodeId)

    def getCurrentTerm(self) -> int:
        return self._votes.term

    def getVotedForNodeId(self) -> str | None:
        return self._votes.voted_for

    def onOneSecondTimer(self) -> None:
        """Does nothing: this log defers no writes to a timer."""


def prepare_for_repair(
    journal: Journal, group: int, votes: VoteFile, index: int, term: int
) -> bool:
    """Prepares a stopped replica's log and vote for replacing its damaged state by a snapshot at
    the committed entry (index, term).

    Returns False if the snapshot is too old: the log could not continue it, and restarting the log
    would drop entries that this replica has acknowledged. Raises FatalError if log or vote is lost.
    """
    if votes.term and not journal.last_index(group):
        raise FatalError(
            f"the journal has lost the log of group {group}, with the entries that this node has "
            f"acknowledged: {advice_to_empty(is_damaged=True)}, and let it rejoin",
            exit_code=FatalError.EXIT_IO_ERROR,
        )

    # Checked before the term rises, which would hide a lost vote.
    if index < GroupLog(journal, group, votes).first_index:
        return False

    # If the log lacks that entry, it restarts there, and no log may be ahead of its vote file.
    if votes.exists and term > votes.term:
        votes.store(term, None)
    return True
