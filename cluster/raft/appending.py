"""Handles AppendEntries on a follower: accepts or rejects entries, and replies after the sync.

Owns the rules of AppendEntries (Raft 5.3), the check for packs before an append, and the replies
that wait for the journal's sync.

This avoids pysyncobj's defects S1 (it deletes all entries after prev, even matching ones), S2 and
D5 (it commits entries that were never compared) and S6 (its replies have no term).
"""

import dataclasses
import math
from collections.abc import Sequence

from quorepo.cluster.raft.elections import Elections
from quorepo.cluster.raft.engine import CANDIDATE, FOLLOWER, Engine, Node
from quorepo.cluster.raft.entries import (
    EntryId,
    decode_configuration,
    is_command,
    is_configuration,
    payload_of,
)
from quorepo.cluster.raft.interface import PackNeed
from quorepo.cluster.raft.journal import LogEntry, term_of
from quorepo.cluster.raft.messages import AppendEntries, AppendReply
from quorepo.cluster.raft.reconfiguration import Membership
from quorepo.cluster.raft.reverts import DivergedLog, Reverts, previous_entry
from quorepo.storage.errors import FatalError
from quorepo.storage.failpoints import failpoint

# A fetch that failed is started again this often, for as long as the entry waits.
_FETCH_RETRY_S = 0.2
# Packs of later entries that are fetched while one entry waits.
_PREFETCH_PACKS_MAX = 64


@dataclasses.dataclass(slots=True)
class HeldBackEntry:
    """A log entry that a follower cannot append yet, because it lacks the entry's packs."""

    index: int
    payload: bytes
    leader: Node
    retry_at: float


class Appending:
    """The follower's side of Raft's AppendEntries: it appends and acknowledges entries."""

    def __init__(
        self, engine: Engine, reverts: Reverts, elections: Elections, membership: Membership
    ) -> None:
        self._engine = engine
        self._reverts = reverts
        self._elections = elections
        self._membership = membership
        self._replies: list[tuple[Node, AppendReply]] = []  # wait for the sync
        self._held_back: HeldBackEntry | None = None
        self._committed_somewhere = 0  # the highest commit index that any leader sent

    # ---- taking entries

    def handle_idle_heartbeat(self, node: Node, message: AppendEntries) -> bool:
        """Handles a leader's heartbeat that changes nothing, without running the group's full Raft
        loop; returns False for any other AppendEntries.

        Such a heartbeat need not wait for the journal.
        """
        engine = self._engine
        index = message["prev_log_index"]
        if (
            message["entries"]
            or message["quiet"]
            or message["term"] != engine.current_term
            or message["commit_index"] != engine.commit_index
            or not index == engine.log.last_index == engine.log.durable_index
            or message["prev_log_term"] != engine.log.last_term
            or engine.log.has_conflicting_entry(previous_entry(message))
            or engine.leader != node
            or engine.state != FOLLOWER
            or engine.installing
            or self._held_back is not None
            or self._replies
        ):
            return False
        self._elections.note_contact(node)
        engine.needed_index = message["needed_index"]
        self.acknowledge_to(node, index)
        self.send_replies()
        return True

    def on_append_entries(self, node: Node, message: AppendEntries) -> None:
        """Handles a leader's AppendEntries: appends its entries if the logs match, or rejects
        it.
        """
        engine = self._engine
        if message["term"] < engine.current_term:
            engine.send(node, {"type": "term_notice", "term": engine.current_term})
            return
        self.follow(node, message["term"])
        engine.needed_index = message["needed_index"]
        self._committed_somewhere = max(self._committed_somewhere, message["commit_index"])
        if engine.installing:
            self._reply(node, message, success=False, next_index=engine.log.last_index + 1)
            return
        if (entry := self._reverts.first_difference(node, message)) is not None:
            self._refuse_other_history(node, message, entry)
            return

        prev, prev_term, entries = self._beyond_commit(node, message)
        last_index = engine.log.last_index
        if prev > last_index:
            self._reply(node, message, success=False, next_index=last_index + 1)
        elif engine.log.term_at(prev) != prev_term:
            self._reply(node, message, success=False, next_index=self._conflict_at(prev))
        else:
            match_index = self._take_entries(node, prev, entries)
            self._commit_up_to(min(message["commit_index"], match_index))
            if not message["quiet"]:
                self._reply(node, message, success=True, next_index=match_index + 1)

    def follow(self, node: Node, term: int) -> None:
        """Accepts `node` as the leader of `term`, which is not below the current term."""
        engine = self._engine
        other = engine.is_leader or (engine.leader is not None and engine.leader != node)
        if term == engine.current_term and other:
            raise FatalError(
                f"group {engine.group} has two leaders in term {term}: {node.id!r} and "
                f"{engine.leader.id if engine.leader else engine.me.id!r}"
            )
        if term > engine.current_term or engine.state == CANDIDATE:
            self._elections.step_down(term)
        if engine.leader != node:
            self._held_back = None
            engine.leader = node
        self._elections.note_contact(node)

    def _refuse_other_history(self, node: Node, message: AppendEntries, entry: EntryId) -> None:
        """Refuses an append whose `entry` has other content here. Either may have been
        acknowledged, so ours is never removed. Raises DivergedLog if the cluster has advanced."""
        engine = self._engine
        if message["term"] > entry.term and message["commit_index"] >= entry.index:
            raise DivergedLog(
                f"the leader of term {message['term']} has committed another entry {entry.index} "
                f"of term {entry.term} in group {engine.group}",
                node.id,
            )

        # This names our last entry, which stops a leader that wrote both. After a rejection, it
        # would probe further back, and at last replace this log by a snapshot.
        engine.send(node, {"type": "term_notice", "term": engine.current_term})

    def _beyond_commit(self, node: Node, message: AppendEntries) -> tuple[int, int, list[LogEntry]]:
        """The append without the entries that are committed here. Every later leader has the same
        entries (Raft 5.4.3), and our log may have dropped them."""
        engine = self._engine
        prev, prev_term, entries = (
            message["prev_log_index"],
            message["prev_log_term"],
            message["entries"],
        )
        commit_index = engine.commit_index
        if prev >= commit_index:
            return prev, prev_term, entries
        known = entries[: commit_index - prev]
        committed_term = engine.log.term_at(commit_index)
        if len(known) == commit_index - prev and term_of(known[-1]) != committed_term:
            raise DivergedLog(
                f"entry {commit_index} of group {engine.group} is committed with term "
                f"{committed_term}, but the leader of "
                f"term {message['term']} has it with term {term_of(known[-1])}",
                node.id,
            )
        return commit_index, committed_term, entries[len(known) :]

    def _conflict_at(self, prev: int) -> int:
        """Where the leader should try next: the first entry of the term that does not match at
        `prev`."""
        engine = self._engine
        term = engine.log.term_at(prev)
        index = prev
        while index - 1 > engine.commit_index and engine.log.term_at(index - 1) == term:
            index -= 1
        return index

    def _take_entries(self, node: Node, prev: int, entries: Sequence[LogEntry]) -> int:
        """Appends the new entries; returns the index up to which the log matches the leader's.

        It removes entries only if they contradict the leader's. Entries after the end of the append
        stay, because an older append may arrive after a newer one was acknowledged (S1).
        """
        engine = self._engine
        last_index = engine.log.last_index
        members_changed = False
        match_index = prev

        for data, index, term in entries:
            if index <= last_index:
                if engine.log.term_at(index) == term:
                    match_index = index
                    continue
                # A conflicting entry goes, with all that follow it (Raft, section 5.3).
                engine.log.truncate_from(index, engine.commit_index)
                members_changed |= engine.history.truncate_from(index)
                last_index = index - 1

            # A command waits for disk space and for its packs, because this node's acknowledgement
            # promises that it has stored them.
            if is_command(data) and engine.space.full():
                self._held_back = HeldBackEntry(
                    index, payload_of(data), node, engine.now + _FETCH_RETRY_S
                )
                break
            if is_command(data) and not self._holds_packs(node, index, payload_of(data)):
                self._prefetch_packs(node, index, entries)
                break

            engine.log.append(data, index, term)
            last_index = match_index = index
            if is_configuration(data):
                engine.history.append(index, decode_configuration(data))
                members_changed = True

        if self._held_back is not None and self._held_back.index <= match_index:
            self._held_back = None

        # A configuration is in effect as soon as it is in the log, even if it is not committed.
        if members_changed:
            self._membership.adopt_configuration()
        return match_index

    def _commit_up_to(self, index: int) -> None:
        """Commits up to `index`, which must be compared with the leader's log (Raft 5.3, S2)."""
        engine = self._engine
        if index > engine.commit_index:
            engine.commit_index = index
            engine.history.commit(index)

    # ---- packs come before their entry (cluster/DESIGN.md, invariant 2)

    def _holds_packs(self, node: Node, index: int, payload: bytes) -> bool:
        """Whether this node durably holds the packs that the command adds; asks for them
        otherwise."""
        needs = self._missing_packs(index, payload)
        if not needs:
            return True
        self._held_back = HeldBackEntry(index, payload, node, self._engine.now + _FETCH_RETRY_S)
        self._want(needs, node)
        return False

    def _missing_packs(self, index: int, payload: bytes) -> Sequence[PackNeed]:
        """The packs that must arrive before the entry.

        A committed entry passes without packs that every node has lost. Waiting would not bring
        them back, and would block all later entries.
        """
        engine = self._engine
        needs = engine.gate.missing(engine.group, payload)
        if needs and index <= self._committed_somewhere and engine.gate.lost(engine.group, needs):
            return ()
        return needs

    def _prefetch_packs(self, node: Node, index: int, entries: Sequence[LogEntry]) -> None:
        """Asks for the packs of later entries while entry `index` is held back."""
        needs: list[PackNeed] = []
        for data, later_index, _ in entries:
            if later_index > index and is_command(data):
                needs += self._engine.gate.missing(self._engine.group, payload_of(data))
            if len(needs) >= _PREFETCH_PACKS_MAX:
                break
        if needs:
            self._want(needs[:_PREFETCH_PACKS_MAX], node)

    def _want(self, needs: Sequence[PackNeed], node: Node) -> None:
        self._engine.gate.want(self._engine.group, needs, node.id)

    def packs_wake_at(self) -> float:
        """Returns when to retry fetching the packs that the next log entry needs before it can be
        appended; infinite if none are missing.
        """
        return self._held_back.retry_at if self._held_back is not None else math.inf

    def check_packs(self, *, arrived: bool = False) -> None:
        """Asks the leader to resend a log entry that was waiting for its packs, once they are on
        this disk; until then, retries the fetch when due.
        """
        engine = self._engine
        held = self._held_back
        if held is None or not (arrived or engine.now >= held.retry_at):
            return
        if engine.leader != held.leader:
            # A new term has begun. Its leader may have a different log, even if it is the same
            # replica, so the earlier comparison no longer counts.
            self._held_back = None
            return
        if engine.space.full():
            held.retry_at = engine.now + _FETCH_RETRY_S
            return
        needs = self._missing_packs(held.index, held.payload)
        if needs:
            held.retry_at = engine.now + _FETCH_RETRY_S
            self._want(needs, held.leader)
            return
        self._held_back = None
        # When the entry was held back, the log before it matched this leader's log in this term.
        # Neither replica has removed an entry since.
        self._queue_reply(held.leader, True, held.index, held.index - 1)

    # ---- replies

    def _reply(self, node: Node, message: AppendEntries, *, success: bool, next_index: int) -> None:
        self._queue_reply(node, success, next_index, message["prev_log_index"])

    def _queue_reply(self, node: Node, success: bool, next_index: int, prev: int) -> None:
        engine = self._engine
        reply: AppendReply = {
            "type": "append_reply",
            "term": engine.current_term,
            "success": success,
            "next_index": next_index,
            "prev_log_index": prev,
            "applied_index": engine.applied_index,
            "waits_for_packs": self._held_back is not None,
            "disk_full": engine.space.full(),
            "disk_low": engine.space.low(),
        }
        self._replies.append((node, reply))

    def acknowledge_to(self, node: Node, index: int) -> None:
        """Acknowledges to the leader that the logs match up to `index`, and drops any entry that
        was waiting for its packs.
        """
        self._held_back = None
        self._queue_reply(node, True, index + 1, index)

    def send_replies(self) -> None:
        """Sends this follower's queued replies to AppendEntries.

        The journal must be synced first (Raft 5.3, defect D1).
        """
        replies, self._replies = self._replies, []
        for node, reply in replies:
            # A reply of an older term would speak for a log that a newer leader may have changed.
            if reply["term"] == self._engine.current_term:
                failpoint("raft.append.before_reply")
                self._engine.send(node, reply)
