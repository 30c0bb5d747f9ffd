"""Detects that this replica was rolled back to a VM snapshot while running, and keeps diverged logs
from mixing.

A hypervisor can revert a machine together with its memory. The process then continues with an older
log and vote, and no new start shows that (cluster/disk/DESIGN.md). A reverted leader even writes
other entries under indexes that it has used in its term, so that index and term no longer identify
an entry. Therefore messages name entries with a checksum.

Peers only report facts, and a replica checks itself. It was reverted if:

- a peer has an entry of a term that this process led, and this process has not written it;
- it has less than it promised to a peer (cluster/raft/promises.py).

Neither can ever become true of a replica that was not reverted. So a late or repeated message
proves nothing.
"""

import logging

from quorepo.cluster.raft.engine import Engine, Node
from quorepo.cluster.raft.entries import EntryId, checksum_of
from quorepo.cluster.raft.messages import AppendEntries, Reminder
from quorepo.cluster.raft.promises import Promised, Promises
from quorepo.storage.errors import FatalError

log = logging.getLogger(__name__)


class WrongLog(FatalError):
    """Raised when a message from `peer` shows that this replica's log was rolled back or has
    diverged, so it must never rejoin.
    """

    def __init__(self, message: str, peer: str) -> None:
        super().__init__(message, exit_code=FatalError.EXIT_WRONG_DISK)
        self.peer = peer


class Reverted(WrongLog):
    """Raised when this replica was rolled back, and has lost entries or votes that it wrote or
    acknowledged.
    """


class DivergedLog(WrongLog):
    """Raised when a leader contradicts an entry here that may have been acknowledged.

    Raft rules that out unless a majority went back in time, or lags and follows a replica that did.
    This disk may then be the only one with acknowledged entries.
    """


class Reverts:
    """Detects a rollback of this replica, by comparing its log and term with what peers report."""

    def __init__(self, engine: Engine, promises: Promises) -> None:
        self._engine = engine
        self._promises = promises
        # Of the terms that this process led. After a crash, a peer may rightly have more: a leader
        # sends entries before it has synced them.
        self._last_written: dict[int, int] = {}
        self._other_histories: set[Node] = set()

    # ---- entries

    def note_leadership_lost(self) -> None:
        """Records the last entry that this replica wrote as leader, before another leader can
        truncate its log.
        """
        own = self._engine.log.last_entry
        self._last_written[own.term] = own.index

    def agrees(self, node: Node, entry: EntryId) -> bool:
        """Returns whether a log entry that the peer `node` has is consistent with the local log.

        Returns False if this log has other content under its index and term. Raises Reverted if
        this replica wrote the entry, and has forgotten it.
        """
        engine = self._engine
        if entry == engine.log.last_entry:
            self._other_histories.discard(node)
            return True

        is_leading = engine.is_leader and entry.term == engine.current_term
        last_written = engine.log.last_index if is_leading else self._last_written.get(entry.term)
        differs = engine.log.has_conflicting_entry(entry)
        if last_written is not None and (differs or entry.index > last_written):
            raise Reverted(
                f"it has forgotten entry {entry.index} of group {engine.group}, which it wrote as "
                f"the leader of term {entry.term}",
                node.id,
            )

        if differs and node not in self._other_histories:
            self._other_histories.add(node)
            where = {"group": engine.group, "replica": node.id, "index": entry.index}
            log.error("a replica has another history; keep every disk", extra={"fields": where})
        return not differs

    def other_histories(self) -> tuple[str, ...]:
        """Returns the connected replicas whose logs have diverged: same index and term, but
        different content.
        """
        return tuple(sorted(node.id for node in self._other_histories & self._engine.connected))

    def first_difference(self, node: Node, append: AppendEntries) -> EntryId | None:
        """Returns the first entry of an AppendEntries whose checksum differs from the local entry
        of the same index and term, or None.

        Raises Reverted.
        """
        prev = previous_entry(append)
        if not self.agrees(node, prev):
            return prev

        last_index = self._engine.log.last_index
        for data, index, term in append["entries"]:
            if index <= last_index or term in self._last_written:
                entry = EntryId(index, term, checksum_of(data))
                if not self.agrees(node, entry):
                    return entry
        return None

    # ---- promises

    def remind(self, node: Node) -> None:
        """Sends `node` the term and entries that it has acknowledged, so that it can detect its own
        rollback.

        Like other messages, this names our last entry.
        """
        engine = self._engine
        promised = self._promises.promised_by(node, leading=engine.is_leader)
        acked_term, acked_index = promised.acked
        if acked_term != promised.term:
            acked_index = 0

        # In a later term, this log may have another entry in place of an uncommitted one.
        has_acked_entry = acked_term == engine.current_term
        reminder: Reminder = {
            "type": "reminder",
            "term": promised.term,
            "acked_index": acked_index,
            "committed_index": promised.committed,
            "acked_entry_term": self._term_at(acked_index) if has_acked_entry else 0,
            "committed_entry_term": self._term_at(promised.committed),
        }
        engine.send(node, reminder)

    def on_reminder(self, node: Node, message: Reminder) -> None:
        """Raises Reverted if this replica has lost a term or entries acknowledged to `node`."""
        engine = self._engine
        term = message["term"]
        promised = Promised(term, (term, message["acked_index"]), message["committed_index"])
        if broken := promised.broken_by(engine.current_term, engine.log.last_index):
            raise Reverted(f"in group {engine.group}, {broken}", node.id)

        # The log's length alone proves too little: a revert can bring back uncommitted entries
        # that the promised ones had replaced, and there may be more of those.
        self._check_entry(node, message["committed_index"], message["committed_entry_term"])
        if term == engine.current_term:
            self._check_entry(node, message["acked_index"], message["acked_entry_term"])

    def _check_entry(self, node: Node, index: int, term: int) -> None:
        """Raises Reverted if this log has another entry in place of one promised to `node`."""
        own_term = self._term_at(index)
        if term and own_term and own_term != term:
            raise Reverted(
                f"in group {self._engine.group}, it acknowledged entry {index} of term {term}, "
                f"and has one of term {own_term} in its place",
                node.id,
            )

    def _term_at(self, index: int) -> int:
        """Returns the term of an entry; 0 if the log does not have it."""
        return self._engine.log.term_at(index) if self._engine.log.has(index) else 0


def previous_entry(append: AppendEntries) -> EntryId:
    """Returns the id of the entry that precedes those in an AppendEntries message."""
    return EntryId(append["prev_log_index"], append["prev_log_term"], append["prev_checksum"])
