"""Runs one replica of one Raft group, by wiring together its elections, replication, reads and
other parts.

The rules of Raft are in the parts. Each part gets `engine` and the parts that it calls as arguments
of its constructor, so it can call only parts that stand above it in this table.

    part         owns                                       calls, besides engine
    -----------  -----------------------------------------  ---------------------------------
    engine       pysyncobj, sending, and the shared state:
                 term, role, log, indexes, configurations
    promises     what other replicas' disks must hold
    reverts      proof that this replica went back in time  promises
    log_time     other replicas' clocks, an entry's time
    elections    election deadline, votes, stepping down    promises
    replication  leader: each follower's progress           reverts, elections
    membership   voters, learners, replicas that leave      replication
    appending    follower: taking entries, its replies      reverts, elections, membership
    reads        linearizable reads that wait               elections, replication
    commands     proposals, handing entries to apply        log_time, replication, membership,
                                                            reads
    snapshots    compaction, installing a snapshot          elections, membership, appending,
                                                            reads, commands

`commands` is in cluster/raft/proposing.py, and `membership` in cluster/raft/reconfiguration.py.

The five `Hooks` are the only calls in the other direction. pysyncobj makes them during its tick and
when the role changes; `elections` also calls `become_leader` when it has counted a majority.

`RaftGroup` routes messages, and does what concerns several parts: the turn, gaining, losing and
transferring the leadership, and the status. In each step the host delivers messages (`receive`) and
requests (`commands.submit`, `reads.submit_read`), calls `turn`, syncs the journal, and calls
`after_sync`.
"""

import logging
import random
from collections.abc import Callable, Mapping
from typing import Any, assert_never

from quorepo.cluster.raft.appending import Appending
from quorepo.cluster.raft.deadlines import Wait
from quorepo.cluster.raft.elections import Elections
from quorepo.cluster.raft.engine import CANDIDATE, LEADER, Engine, Hooks, Node
from quorepo.cluster.raft.entries import NO_OP, encode_entry
from quorepo.cluster.raft.group_log import GroupLog
from quorepo.cluster.raft.interface import (
    ELECTIONS_KEPT,
    ApplySink,
    DiskSpace,
    Election,
    GroupStart,
    GroupStatus,
    PackGate,
    RaftConfig,
    ReplicaStatus,
    Role,
    SnapshotClient,
)
from quorepo.cluster.raft.log_time import LogTime
from quorepo.cluster.raft.messages import Message
from quorepo.cluster.raft.promises import Promised, Promises
from quorepo.cluster.raft.proposing import Commands
from quorepo.cluster.raft.read_index import Read, ReadIndex
from quorepo.cluster.raft.reconfiguration import Membership
from quorepo.cluster.raft.replication import Flow, Replication
from quorepo.cluster.raft.reverts import Reverts
from quorepo.cluster.raft.snapshots import Snapshots
from quorepo.storage.errors import FatalError

log = logging.getLogger(__name__)

# In the current term, these messages change neither the log nor the leadership.
_READ_MESSAGES = frozenset(
    ("read_index_request", "read_index_reply", "leadership_ping", "leadership_pong")
)


class LeaderWait(Wait[str]):
    """A pending request that completes when the Raft group has a leader."""

    late = "no leader was elected in time"


class Transfer(Wait[bool]):
    """A request to pass the leadership to another replica."""

    def __init__(self, deadline: float, to: str | None) -> None:
        super().__init__(deadline)
        self.to = to
        self.target: Node | None = None
        self.asked = False  # TimeoutNow was sent

    def expire(self) -> None:
        """Reports that the transfer failed, because its deadline has passed."""
        self.future.set_result(False)

    stop = expire


class RaftGroup:
    """This node's replica of one Raft group, which drives its elections, replication and reads.

    Only the Raft thread calls it.
    """

    def __init__(
        self,
        *,
        group: int,
        replica_id: str,
        start: GroupStart,
        log: GroupLog,
        config: RaftConfig,
        sink: ApplySink,
        gate: PackGate,
        space: DiskSpace,
        snapshots: SnapshotClient | None,
        carry: Callable[[str, int, Message], bool],
        clock_ms: Callable[[], int],
        rng: random.Random,
        monotonic: Callable[[], float],
    ) -> None:
        self.group = group
        self.log = log
        self.engine = engine = Engine(
            group=group,
            replica_id=replica_id,
            log=log,
            start=start,
            config=config,
            gate=gate,
            space=space,
            carry=carry,
            clock_ms=clock_ms,
            rng=rng,
            monotonic=monotonic,
        )
        if log.has(start.applied_index) and log.term_at(start.applied_index) != start.applied_term:
            raise FatalError(
                f"group {group}: the state holds entry {start.applied_index} of term "
                f"{start.applied_term}, the journal has it with term "
                f"{log.term_at(start.applied_index)}; they come from different nodes",
                exit_code=FatalError.EXIT_IO_ERROR,
            )
        self.promises = Promises(engine)
        self.reverts = Reverts(engine, self.promises)
        self.log_time = LogTime(engine)
        self.elections = Elections(engine, self.promises)
        self.replication = Replication(engine, self.reverts, self.elections)
        self.membership = Membership(engine, self.replication)
        self.appending = Appending(engine, self.reverts, self.elections, self.membership)
        self.reads = ReadIndex(engine, self.elections, self.replication)
        self.commands = Commands(
            engine, self.log_time, self.replication, self.membership, self.reads, sink
        )
        self.snapshots = Snapshots(
            engine,
            self.elections,
            self.membership,
            self.appending,
            self.reads,
            self.commands,
            snapshots,
        )
        engine.hooks = Hooks(
            become_leader=self._become_leader,
            state_changed=self._state_changed,
            send_heartbeats=self.replication.send_heartbeats,
            submit_committed=self.commands.submit_committed,
            take_commands=self.commands.take_commands,
        )
        self.has_read_work = False  # `serve_reads` or a turn has to follow
        self.successor_ranks: Mapping[str, int] = {}
        self._connection_changes = 0
        self._transfer: Transfer | None = None
        self.due_at = engine.now  # the next turn, if nothing happens; on the monotonic clock
        self._more_due_at = engine.now  # like `due_at`, without heartbeats and elections
        self._leader_waits: list[LeaderWait] = []
        self._leadership_seen: tuple[Node | None, int] = (None, engine.current_term)
        self._won: tuple[Election, ...] = ()

    # ---- what happens to a group between turns

    def receive(self, node: Node, message: Message, now: float) -> bool:
        """Handles a peer's decoded message. Returns whether a turn has to follow."""
        self.engine.now = now
        # Without these fields, `handle_unchanged_reply` can compare whole replies.
        self.log_time.note_clock(node, message.pop("clock_ms", 0))
        last_entry = message.pop("last_entry", None)

        # Votes and reads mean nothing between two histories. A reply to an append has compared the
        # logs, and lets the leader probe on until the follower sees the difference.
        is_foreign = last_entry is not None and not self.reverts.agrees(node, last_entry)
        if is_foreign and message["type"] != "append_reply":
            return True  # for the status

        if message["type"] == "append_reply" and self.replication.handle_unchanged_reply(
            node, message
        ):
            return False
        if message["type"] == "append_entries" and self.appending.handle_idle_heartbeat(
            node, message
        ):
            self._set_due()  # the next election is later now
            return False
        is_read = message["type"] in _READ_MESSAGES and message["term"] == self.engine.current_term
        self._dispatch(node, message)
        self.has_read_work |= is_read
        return not is_read

    def _dispatch(self, node: Node, message: Message) -> None:
        """Calls the message's handler. Unlike a table of handlers, this lets mypy check them."""
        match message["type"]:  # the frequent types first
            case "append_entries":
                self.appending.on_append_entries(node, message)
            case "append_reply":
                self.replication.on_append_reply(node, message)
            case "read_index_request":
                self.reads.on_read_index_request(node, message)
            case "read_index_reply":
                self.reads.on_read_index_reply(node, message)
            case "leadership_ping":
                self.reads.on_leadership_ping(node, message)
            case "leadership_pong":
                self.reads.on_leadership_pong(node, message)
            case "forward":
                self.commands.on_forward(node, message)
            case "forward_reply":
                self.commands.on_forward_reply(node, message)
            case "snapshot_offer":
                self.snapshots.on_snapshot_offer(node, message)
            case "pre_vote":
                self.elections.on_pre_vote(node, message)
            case "pre_vote_granted":
                self.elections.on_pre_vote_granted(node, message)
            case "request_vote":
                self.elections.on_request_vote(node, message)
            case "vote_granted":
                self.elections.on_vote_granted(node, message)
            case "term_notice":
                self.elections.on_term_notice(node, message)
            case "reminder":
                self.reverts.on_reminder(node, message)
            case "timeout_now":
                self.elections.on_timeout_now(node, message)
            case _:
                assert_never(message)

    def submit_read(self, read: Read) -> None:
        """Queues a linearizable read on this replica.

        The caller must then call `serve_reads` or `turn`.
        """
        self.reads.submit_read(read)
        self.has_read_work = True

    def peer_connected(self, node: Node, now: float) -> None:
        """Records that a peer is reachable, and resumes replication to it if this replica leads."""
        self.engine.now = now
        self.engine.connected.add(node)
        self._connection_changes += 1
        self.elections.note_accepted_by_peer()
        self.reverts.remind(node)  # a revert breaks the connection, so this comes first afterwards
        self.replication.reprobe(node)

    def peer_disconnected(self, node: Node, now: float) -> None:
        """Records that a peer is unreachable; if it was the leader, fails the proposals forwarded
        to it and requeues the reads.
        """
        engine = self.engine
        engine.now = now
        engine.connected.discard(node)
        self._connection_changes += 1
        self.replication.reprobe(node)
        if node == engine.leader:
            self.commands.abort_forwarded()
            self.reads.requeue_unanswered_reads()
        self.elections.note_leader_lost(node)

    def applied(self, up_to_index: int, results: Mapping[int, Any]) -> None:
        """Completes the proposals and reads that waited for the entries up to `up_to_index`."""
        self.commands.note_applied(up_to_index, results)
        self.reads.release_reads()

    # ---- one turn

    def send_idle_heartbeats(self, now: float) -> bool:
        """Sends a leader's heartbeats, as a fast path for an idle group; returns False if `turn`
        must run instead.

        The host calls this only if nothing has happened to the group since its last turn.
        """
        engine = self.engine
        if (
            not engine.is_leader
            or now >= self._more_due_at
            or engine.commit_index < self.log.last_index
            or self._transfer is not None
            or self.membership.has_leaving_replicas()
        ):
            return False
        engine.now = now
        if not engine.is_majority({engine.me, *filter(engine.is_heard, engine.other_voters)}):
            return False  # it has to step down
        self.replication.send_heartbeats()
        self._set_due()
        return True

    def serve_reads(self, now: float) -> None:
        """Advances the pending linearizable reads, without running the group's full Raft loop.

        It is for a group that has had only reads since its last turn. Under load, that replaces
        half of all turns.
        """
        self.engine.now = now
        self._send_pending()
        self._hand_over()

    def turn(self, now: float) -> None:
        """Runs one iteration of the group's Raft loop: expires timeouts, ticks the engine and sends
        pending messages.

        The host then syncs the journal and calls `after_sync`.
        """
        engine = self.engine
        engine.now = now
        engine.deadlines.expire(now)
        self._note_leadership()
        self.appending.check_packs()
        self._advance_transfer()
        self.membership.forget_removed()
        self.elections.decide_election()
        engine.set_engine_timers()
        term = engine.current_term
        engine.doTick(0.0)
        if engine.current_term != term:
            self.elections.note_election()
        engine.history.commit(engine.commit_index)
        self._note_leadership()
        self._send_pending()

    def _send_pending(self) -> None:
        self.has_read_work = False
        self.reads.advance_reads()
        if self.engine.is_leader:
            self.replication.replicate()

    def after_sync(self, now: float) -> None:
        """Sends the acknowledgements and submits entries for apply, once the journal has synced
        them.
        """
        self.engine.now = now
        self.appending.send_replies()
        self._hand_over()

    def _hand_over(self) -> None:
        """Finishes an iteration of the Raft loop: submits the durable entries for apply, and
        computes when the next iteration is due.
        """
        self.commands.submit_committed()
        self._more_due_at = self._find_due()
        self._set_due()

    def _set_due(self) -> None:
        engine = self.engine
        own = engine.heartbeat_at if engine.is_leader else self.elections.election_wake_at()
        self.due_at = min(self._more_due_at, own)

    def _find_due(self) -> float:
        engine = self.engine
        more = (
            self.commands.has_more_commands
            or (engine.is_leader and self.replication.has_more_to_send)
            or self.commands.has_more_to_submit()
            # A sole voter gets no replies: it needs another turn to commit what it just synced.
            or (
                engine.is_leader
                and not engine.other_voters
                and engine.commit_index < self.log.last_index
            )
        )
        if more:
            return engine.now
        return min(
            self.appending.packs_wake_at(),
            self.commands.hand_over_at,
            self.reads.reads_wake_at(),
            engine.deadlines.next(),
        )

    # ---- leadership

    def _become_leader(self) -> None:
        """Becomes leader after a majority has voted. Committing the new no-op also commits the
        entries of earlier terms (Raft 5.2, 5.4.2, 8)."""
        engine = self.engine
        own = self.elections.own_replica()
        if own is None or not own.votes:
            raise FatalError(f"group {self.group}: {engine.me.id!r} was elected and is no voter")
        engine.leader = engine.me
        engine.set_state(LEADER)
        self.replication.begin_leading()
        self.promises.note_leading()
        index = self.log.last_index + 1
        self.log.append(
            encode_entry(NO_OP, self.log_time.entry_time_ms(), b""), index, engine.current_term
        )
        engine.no_op_index = index
        log.info("leading", extra={"fields": {"group": self.group, "term": engine.current_term}})
        self.replication.send_heartbeats()

    def _state_changed(self, old: int, new: int) -> None:
        if old == LEADER:
            log.info(
                "not leading any more",
                extra={"fields": {"group": self.group, "term": self.engine.current_term}},
            )
            self.promises.note_acknowledged()
            self.reverts.note_leadership_lost()
            self.elections.leadership_lost()
            self.reads.refuse_pending_reads()
            self.commands.leaving = False

    def _note_leadership(self) -> None:
        """Notifies waiting proposals, reads and callers when the leader or the term has changed."""
        engine = self.engine
        leadership = (engine.leader, engine.current_term)
        if leadership != self._leadership_seen:
            self._leadership_seen = leadership
            if engine.leader and not (self._won and self._won[0].term == engine.current_term):
                won = Election(engine.current_term, engine.leader.id, engine.clock_ms())
                self._won = (won, *self._won)[:ELECTIONS_KEPT]
            self.commands.abort_forwarded()
            self.reads.requeue_unanswered_reads()
        if engine.leader is not None and self._leader_waits:
            for wait in self._leader_waits:
                if not wait.done:
                    wait.future.set_result(engine.leader.id)
            self._leader_waits.clear()

    def wait_for_leader(self, wait: LeaderWait) -> None:
        """Registers a request that completes once the group has a leader, or times out."""
        self.engine.deadlines.add(wait)
        self._leader_waits = [other for other in self._leader_waits if not other.done]
        self._leader_waits.append(wait)

    # ---- handing over the leadership

    def transfer(self, transfer: Transfer) -> None:
        """Starts a leadership transfer to the requested replica, or else to the best suited voter
        (dissertation, 3.10).
        """
        target = self._transfer_target(transfer.to)
        busy = self._transfer is not None and not self._transfer.done
        if not self.engine.is_leader or target is None or busy:
            transfer.future.set_result(False)
            return
        log.info(
            "transferring leadership", extra={"fields": {"group": self.group, "to": target.id}}
        )
        transfer.target = target
        self.engine.deadlines.add(transfer)
        self._transfer = transfer
        self.commands.leaving = True  # the log stops growing, so the target can catch up

    def _transfer_target(self, to: str | None) -> Node | None:
        engine = self.engine
        able = [
            Node(replica.replica_id)
            for replica in engine.history.current.replicas
            if replica.votes and replica.may_lead and replica.replica_id != engine.me.id
        ]
        able = [node for node in able if node in engine.connected and to in (None, node.id)]
        if to is None:
            low = {
                node for node, progress in self.replication.progress.items() if progress.disk_low
            }
            able = [node for node in able if node not in low]
        best = self.build_status().successor([node.id for node in able])
        return None if best is None else Node(best)

    def _advance_transfer(self) -> None:
        engine = self.engine
        transfer = self._transfer
        if transfer is None:
            return
        if not engine.is_leader and not transfer.done and engine.leader is not None:
            transfer.future.set_result(engine.leader != engine.me)
        if transfer.done:
            self._transfer = None
            self.commands.leaving = False
        elif engine.is_leader and not transfer.asked and transfer.target is not None:
            # pysyncobj sends TimeoutNow when the target has the whole log, and refuses otherwise.
            engine.transferLeadership(
                transfer.target, lambda _, reason: self._note_timeout_now(transfer, reason)
            )

    def _note_timeout_now(self, transfer: Transfer, reason: int) -> None:
        transfer.asked = reason == 0

    # ---- status

    def promises_of(self, replica_id: str) -> Promised:
        """Returns the term and log index that a peer has acknowledged, and so must still have on
        disk.
        """
        return self.promises.promised_by(Node(replica_id), leading=self.engine.is_leader)

    def role(self) -> Role:
        """Returns this replica's Raft role: leader, candidate, follower or learner."""
        if self.engine.state == LEADER:
            return "leader"
        own = self.elections.own_replica()
        if own is None or not own.votes:
            return "learner"
        return "candidate" if self.engine.state == CANDIDATE else "follower"

    def build_status(self) -> GroupStatus:
        """Builds this replica's current view of the group: leader, term, indexes and replicas."""
        engine = self.engine
        replicas = []
        for replica in engine.history.current.replicas:
            node = Node(replica.replica_id)
            own = node == engine.me
            progress = self.replication.progress.get(node) if engine.is_leader else None
            match_index = engine.match_index.get(node, 0) if engine.is_leader else 0
            applied_index = progress.applied_index if progress else 0
            replicas.append(
                ReplicaStatus(
                    replica_id=replica.replica_id,
                    node=replica.node,
                    votes=replica.votes,
                    match_index=self.log.durable_index if own else match_index,
                    applied_index=engine.applied_index if own else applied_index,
                    connected=own or node in engine.connected,
                    disk_low=engine.space.low() if own else bool(progress and progress.disk_low),
                    installs_snapshot=engine.installing
                    if own
                    else progress is not None and progress.flow is Flow.SNAPSHOT,
                )
            )
        # A replica that is partitioned cannot know whether its leader still leads.
        reachable = engine.leader == engine.me or engine.leader in engine.connected
        leader = engine.leader if reachable else None
        return GroupStatus(
            group=self.group,
            role=self.role(),
            leader=leader.id if leader is not None else None,
            term=engine.current_term,
            commit_index=engine.commit_index,
            last_index=self.log.last_index,
            applied_index=engine.applied_index,
            configuration=engine.history.current,
            replicas=tuple(replicas),
            first_index=self.log.first_index,
            elections=self._won,
            successor_ranks=self.successor_ranks,
            other_histories=self.reverts.other_histories(),
        )

    def status_key(self) -> tuple[object, ...]:
        """Returns the status fields, such as role, leader and term, whose changes must be published
        immediately.
        """
        engine = self.engine
        return (
            engine.state,
            engine.leader,
            engine.current_term,
            self.membership.configuration_version,
            self._connection_changes,
            self.successor_ranks,
        )

    def status_indexes(self) -> tuple[object, ...]:
        """Returns the status fields that change often, such as the indexes, to detect a change.

        Unlike a change of `status_key`, theirs is published with a short delay.
        """
        engine = self.engine
        log, followers = self.log, self.replication.progress.values() if engine.is_leader else ()
        return (
            engine.commit_index,
            engine.applied_index,
            log.first_index,
            log.last_index,
            log.durable_index,
            engine.space.low(),
            engine.installing,
            self.reverts.other_histories(),
            *engine.match_index.values(),
            *((p.applied_index, p.flow, p.disk_low) for p in followers),
        )

    def stop(self) -> None:
        """Aborts every pending request at shutdown, with the outcome known so far."""
        self.engine.deadlines.stop()
