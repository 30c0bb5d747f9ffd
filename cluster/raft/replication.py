"""Replicates the leader's log: sends AppendEntries to each follower, and processes the replies.

Owns each follower's progress: probing, pipelining and the limit of appends in flight.

Every append, heartbeats included, carries prev = next index - 1. So if an append is lost, the
follower refuses the next heartbeat at the latest. A reply states only what was durable on the
follower in this term, so late and repeated replies do no harm (defects S1, S4, S6).

A new commit index travels with the next entries. If there are none, a follower with a waiting
request gets it immediately, and the others with the next heartbeat: an extra message and reply for
each follower would be half the cost of a small write.
"""

import collections
import dataclasses
import enum
import logging
import math

from quorepo.cluster.raft.elections import Elections
from quorepo.cluster.raft.engine import Engine, Node
from quorepo.cluster.raft.journal import LogEntry, index_of
from quorepo.cluster.raft.messages import AppendEntries, AppendReply, SnapshotOffer
from quorepo.cluster.raft.reverts import Reverts

log = logging.getLogger(__name__)

# Appends for one follower in one turn of the Raft thread: reading old entries back from the disk
# must not hold up the heartbeats of the others. The replies bring the next turn.
_APPENDS_PER_TURN_MAX = 16
_APPEND_ENTRIES_MAX = 256  # small entries cost time by their number, not by their bytes
# Appends in flight after a follower waited for a pack; each answered append allows one more. It
# discards all that follow the next missing pack, and full windows of those would overflow the link.
_WINDOW_AFTER_WAIT = 4


class Flow(enum.Enum):
    """The mode in which a leader replicates to one follower: probe, pipeline, snapshot or wait."""

    PROBE = "probe"  # one append at a time, until one matches
    PIPELINE = "pipeline"  # the follower's log matches: many appends on their way
    SNAPSHOT = "snapshot"  # the log does not reach back to what it lacks: heartbeats and an offer
    WAIT = "wait"  # the follower fetches packs: heartbeats only, until it says that it has them


@dataclasses.dataclass(slots=True)
class Progress:
    """What the leader knows of one follower in one term, besides its next and match index."""

    flow: Flow = Flow.PROBE
    probe_due: bool = True  # PROBE: nothing was sent yet that the follower has to answer
    inflight: collections.deque[int] = dataclasses.field(default_factory=collections.deque)
    # last index of each append that was not answered yet (PIPELINE)
    window: float = math.inf  # limits `inflight`, beside the configuration
    sent_commit_index: int = 0
    awaited_index: int = 0  # a request on the follower waits until this entry is applied
    applied_index: int = 0
    needed_index: int = 0  # the entry after which it will continue; an estimate until it answers
    disk_full: bool = False  # as the follower says
    disk_low: bool = False
    last_reply: AppendReply | None = None  # None before the first reply, and after a rejection
    is_reported: bool = False  # as contradicting itself or this log

    def probe(self) -> None:
        """Switches to probing, to find where the follower's log matches the leader's."""
        self.flow = Flow.PROBE
        self.probe_due = True
        self.inflight.clear()
        self.sent_commit_index = 0

    def await_snapshot(self) -> None:
        """Stops sending entries until the follower has a snapshot."""
        self.probe()
        self.flow = Flow.SNAPSHOT

    def acknowledge(self, match_index: int) -> None:
        """Stops counting the AppendEntries up to `match_index` as in flight, because the follower
        has acknowledged them.
        """
        while self.inflight and self.inflight[0] <= match_index:
            self.inflight.popleft()
            self.window += 1


class Replication:
    """The leader's side of Raft's AppendEntries: it sends entries and heartbeats to followers."""

    def __init__(self, engine: Engine, reverts: Reverts, elections: Elections) -> None:
        self._engine = engine
        self._reverts = reverts
        self._elections = elections
        self.progress: dict[Node, Progress] = {}
        self.peers: list[Node] = []  # other voters and learners, in a fixed order
        self.has_more_to_send = False

    def begin_leading(self) -> None:
        """Resets the progress of all followers after an election (Raft, figure 2)."""
        engine = self._engine
        self.progress.clear()
        engine.match_index.clear()
        engine.next_index.clear()
        engine.heard_at = {}
        for node in self.peers:
            self._track_follower(node)

    def set_followers(self, followers: set[Node]) -> None:
        """Sets the replicas that get the log while this replica leads."""
        before = set(self.peers)
        self.peers = sorted(followers, key=str)
        for node in before - followers:
            self._forget_follower(node)
        if self._engine.is_leader:
            for node in sorted(followers - before, key=str):
                self._track_follower(node)

    def _track_follower(self, node: Node) -> None:
        """Starts to track `node`, of whose log the leader knows nothing yet."""
        engine = self._engine
        self.progress[node] = Progress(
            needed_index=max(engine.needed_index, engine.log.first_index)
        )
        engine.match_index[node] = 0
        engine.next_index[node] = engine.log.last_index + 1
        engine.heard_at[node] = engine.now

    def _forget_follower(self, node: Node) -> None:
        """Drops all that the leader knows of `node`."""
        engine = self._engine
        self.progress.pop(node, None)
        engine.match_index.pop(node, None)
        engine.next_index.pop(node, None)
        engine.heard_at.pop(node, None)

    def reprobe(self, node: Node) -> None:
        """Searches again for the index at which a follower's log matches the leader's, because the
        AppendEntries in flight to it may be lost.
        """
        engine = self._engine
        progress = self.progress.get(node)
        if progress is not None:
            progress.probe()
            if engine.match_index[node]:
                engine.next_index[node] = engine.match_index[node] + 1

    # ---- sending

    def send_heartbeats(self) -> None:
        """Sends every follower an append, which is empty if no entries are due."""
        engine = self._engine
        # At the next whole multiple: the heartbeats of all groups that this node leads fall into
        # one step, and into one frame for each peer.
        interval_s = engine.config.heartbeat_interval_s
        due = (math.floor(engine.now / interval_s) + 1) * interval_s
        engine.heartbeat_at = due if due > engine.now else due + interval_s  # floats may round down
        self._update_needed_index()
        for node in self.peers:
            self._send_appends(node, heartbeat=True)

    def _update_needed_index(self) -> None:
        """Finds the oldest entry that a member needs. An absent member that the log no longer
        reaches needs none; once it is back, it needs the entries that follow its snapshot."""
        engine = self._engine
        first_index, engine.needed_index = engine.log.first_index, engine.applied_index
        for node, progress in self.progress.items():
            if engine.match_index[node] >= first_index:
                progress.needed_index = engine.match_index[node]
            elif node in engine.connected:
                progress.needed_index = max(progress.needed_index, first_index)
            if progress.needed_index >= first_index:
                engine.needed_index = min(engine.needed_index, progress.needed_index)

    def replicate(self) -> None:
        """Sends each follower the entries, or the commit index, that it has not been sent yet."""
        self.has_more_to_send = False
        for node in self.peers:
            self._send_appends(node, heartbeat=False)

    def note_awaited(self, node: Node, index: int) -> None:
        """Records that a request on `node` waits for `index`, so that the commit index is sent
        there without delay.
        """
        if (progress := self.progress.get(node)) is not None:
            progress.awaited_index = max(progress.awaited_index, index)

    def _owes_commit_index(self, progress: Progress) -> bool:
        """Whether the follower must get the commit index now, even without entries."""
        return progress.sent_commit_index < min(progress.awaited_index, self._engine.commit_index)

    def _send_appends(self, node: Node, *, heartbeat: bool) -> None:
        engine = self._engine
        if node not in engine.connected:
            return
        progress = self.progress[node]
        next_index = engine.next_index[node]
        if snapshot_index := self._snapshot_for(next_index):
            # Heartbeats continue, so that the follower starts no election.
            if heartbeat or progress.flow is not Flow.SNAPSHOT:
                progress.await_snapshot()
                self._send_append(node, engine.log.last_index + 1, [])
                self._offer_snapshot(node, snapshot_index)
            return
        if progress.flow is Flow.SNAPSHOT:
            progress.probe()
        if progress.flow is Flow.PROBE:
            if progress.probe_due:
                progress.probe_due = False
                self._send_append(node, next_index, self._batch(next_index))
            elif heartbeat:
                self._send_append(node, next_index, [])
        elif progress.flow is Flow.PIPELINE:
            sent = self._pipeline(node, progress)
            if not sent and (heartbeat or self._owes_commit_index(progress)):
                self._send_append(node, engine.next_index[node], [], quiet=not heartbeat)
        elif heartbeat or self._owes_commit_index(progress):
            self._send_append(node, next_index, [], quiet=not heartbeat)

    def _snapshot_for(self, next_index: int) -> int:
        """The lowest index of a snapshot that the follower should get first; 0 if none."""
        engine = self._engine
        if next_index <= engine.log.first_index:
            return engine.log.first_index
        enough = max(2, engine.config.replayed_entries_max + 1)  # all logs have entry 1
        return enough if next_index == 2 and engine.applied_index > enough else 0

    def _offer_snapshot(self, node: Node, index: int) -> None:
        """Asks a follower to fetch a snapshot of `index` or later."""
        engine = self._engine
        offer: SnapshotOffer = {
            "type": "snapshot_offer",
            "term": engine.current_term,
            "index": index,
            "index_term": engine.log.term_at(index),
            "configuration": engine.history.current,
        }
        engine.send(node, offer)

    def _pipeline(self, node: Node, progress: Progress) -> bool:
        """Sends new entries up to the limit of appends in flight; returns whether it sent any."""
        engine = self._engine
        sent = 0
        last_index = engine.log.last_index
        while engine.next_index[node] <= last_index:
            if len(progress.inflight) >= min(progress.window, engine.config.append_inflight_max):
                break
            if sent == _APPENDS_PER_TURN_MAX:
                self.has_more_to_send = True
                break
            entries = self._batch(engine.next_index[node])
            self._send_append(node, engine.next_index[node], entries)
            sent_index = index_of(entries[-1])
            progress.inflight.append(sent_index)
            engine.next_index[node] = sent_index + 1
            sent += 1
        return sent > 0

    def _batch(self, start: int) -> list[LogEntry]:
        engine = self._engine
        stop = min(start + _APPEND_ENTRIES_MAX, engine.log.last_index + 1)
        return engine.log.read(start, stop, engine.config.append_batch_bytes_max)

    def _send_append(
        self,
        node: Node,
        next_index: int,
        entries: list[LogEntry],
        *,
        quiet: bool = False,
    ) -> None:
        engine = self._engine
        progress = self.progress[node]
        progress.sent_commit_index = engine.commit_index
        append: AppendEntries = {
            "type": "append_entries",
            "term": engine.current_term,
            "commit_index": engine.commit_index,
            "prev_log_index": next_index - 1,
            "prev_log_term": engine.log.term_at(next_index - 1),
            "prev_checksum": engine.log.checksum_at(next_index - 1),
            "entries": entries,
            "quiet": quiet,
            "needed_index": engine.needed_index,
        }
        engine.send(node, append)

    # ---- replies

    def handle_unchanged_reply(self, node: Node, message: AppendReply) -> bool:
        """Handles a heartbeat reply that equals the follower's previous one, without running the
        group's full Raft loop; returns False for any other reply.

        If a reply equals the previous reply and no append is in flight, it only shows that the
        follower is alive.
        """
        engine = self._engine
        progress = self.progress.get(node)
        if progress is None or progress.last_reply != message or not engine.is_leader:
            return False
        if progress.flow is not Flow.PIPELINE or progress.inflight:
            return False
        engine.heard_at[node] = engine.now
        return True

    def on_append_reply(self, node: Node, message: AppendReply) -> None:
        """Updates a follower's progress from its reply to AppendEntries; steps down if the reply
        has a newer term.
        """
        engine = self._engine
        if message["term"] > engine.current_term:
            self._elections.step_down(message["term"])
            return
        progress = self.progress.get(node)
        if not engine.is_leader or message["term"] < engine.current_term or progress is None:
            return
        engine.heard_at[node] = engine.now
        progress.applied_index = message["applied_index"]
        progress.disk_full = message["disk_full"]
        progress.disk_low = message["disk_low"]
        progress.last_reply = message if message["success"] else None
        if message["success"]:
            self._on_success(node, progress, message)
        else:
            self._on_rejection(node, progress, message)

    def _on_success(self, node: Node, progress: Progress, message: AppendReply) -> None:
        """Records that a follower's log durably matches ours up to next_index - 1."""
        engine = self._engine
        match_index = message["next_index"] - 1
        if match_index > engine.log.last_index:
            self._report(node, "a replica acknowledged entries that were never sent", match_index)
            return
        match_index = max(match_index, engine.match_index[node])
        engine.match_index[node] = match_index
        progress.acknowledge(match_index)
        if message["waits_for_packs"]:
            progress.flow = Flow.WAIT
            progress.window = _WINDOW_AFTER_WAIT
            progress.inflight.clear()
            engine.next_index[node] = match_index + 1
        elif progress.flow is not Flow.PIPELINE:
            progress.flow = Flow.PIPELINE
            progress.inflight.clear()
            engine.next_index[node] = match_index + 1
        elif engine.next_index[node] <= match_index:
            engine.next_index[node] = match_index + 1

    def _on_rejection(self, node: Node, progress: Progress, message: AppendReply) -> None:
        """Probes further back, because the follower lacks entry `prev` or has another there."""
        engine = self._engine
        prev, match_index = message["prev_log_index"], engine.match_index[node]
        last_prev = engine.next_index[node] - 1  # of all appends since the last probe
        if prev > last_prev or (progress.flow is not Flow.PIPELINE and prev < last_prev):
            return  # the reply to an append before the last probe
        if prev <= match_index:
            # The follower acknowledged that entry in this term. Only it can tell whether this reply
            # is old, or it has lost the entry.
            self._reverts.remind(node)
            self._report(node, "a replica rejects what it had acknowledged", prev)
            return
        progress.probe()
        # Probing ends: each attempt is lower than the last, and stays above the match index.
        engine.next_index[node] = max(match_index + 1, 2, min(message["next_index"], prev))

    def _report(self, node: Node, what: str, index: int) -> None:
        """Logs an impossible reply, once for each follower and term."""
        progress = self.progress[node]
        if not progress.is_reported:
            progress.is_reported = True
            where = {"group": self._engine.group, "replica": node.id, "index": index}
            log.warning(what, extra={"fields": where})
