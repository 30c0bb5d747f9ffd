"""Linearizable reads on any replica: the read index (Raft, section 8; dissertation, 6.4).

Owns: reads that wait for a leader, for the leader's confirmation, or for this replica's state.

A read may be served from a state that has applied up to an index I, when I was the commit index
of a leader after the read arrived, and that leader was still the leader then:

1. only after the no-op of its term is committed does a leader know all that its predecessors
   committed;
2. it takes its commit index, and then asks the voters to confirm its term. A majority that
   answers in that term cannot have elected a later leader before it answered, so no later leader
   had committed anything when the index was taken;
3. the replica that was asked waits until its own state has applied that far.

A replica sends its own term with its request. A request from a voter in the leader's term counts
as that voter's confirmation, but only for the reads that wait for this request, because they began
before it was sent. With three voters, the leader then needs no further message.

Safety depends on no clock: reads on a paused leader wait, and are never stale. All waiting reads
share one round, and a confirmed round also answers all older rounds. Reads change nothing, so a
replica retries a request that gets no answer, and takes the first answer however late it comes. A
round first asks only enough voters for a majority, and asks all voters if those are slow.

A partial read does not wait for entries that the replica's log lacks. It ends with the scopes that
those entries change (`cluster/raft/lacked_changes.py`), and is linearizable for all others.
"""

import collections
import dataclasses
import heapq
import itertools
import math
from collections.abc import Container, Iterable

from quorepo.cluster.raft.deadlines import Wait
from quorepo.cluster.raft.elections import Elections
from quorepo.cluster.raft.engine import Engine, Node
from quorepo.cluster.raft.lacked_changes import Lag, UnappliedChanges, list_changes
from quorepo.cluster.raft.messages import (
    LeadershipPing,
    LeadershipPong,
    ReadIndexReply,
    ReadIndexRequest,
)
from quorepo.cluster.raft.replication import Replication

# A leader queues at most this many requests of other replicas, and refuses the rest.
_REQUESTS_MAX = 4096
# A leader begins no new round while this many are open.
_ROUNDS_MAX = 1024
# A round that is still open after this time asks all voters.
_PING_ALL_AFTER_S = 0.02
_SILENT_HEARTBEATS = 2.5


class Read(Wait[int]):
    """A linearizable read that waits until this replica has applied its read index.

    A partial read may end earlier. `lag` then has the scopes that it must not read.
    """

    late = "no leader that a majority confirms"

    def __init__(self, deadline: float, *, partial: bool = False) -> None:
        super().__init__(deadline)
        self.partial = partial
        self.lag: Lag | None = None
        self.is_confirmed = False  # a leader has given its index

    def resolve(self, index: int, lag: Lag | None = None) -> None:
        """Completes the read with its read index, unless it is already done; `lag` lists the
        repositories that may still be stale on this replica.
        """
        if not self.done:
            self.lag = lag
            self.future.set_result(index)

    def expire(self) -> None:
        """Fails the read at its deadline, because no leader confirmed it or this replica is too far
        behind.
        """
        self._fail("this replica is too far behind" if self.is_confirmed else self.late)


class Reads:
    """One caller's pending linearizable reads in several groups, stopped together at shutdown."""

    def __init__(self, groups: Iterable[int], deadline: float, partial: Container[int]) -> None:
        self.by_group = {group: Read(deadline, partial=group in partial) for group in groups}

    @property
    def done(self) -> bool:
        """Whether the caller's linearizable read has completed in each Raft group."""
        return all(read.done for read in self.by_group.values())

    def stop(self) -> None:
        """Aborts the caller's pending linearizable read in each Raft group, at shutdown."""
        for read in self.by_group.values():
            read.stop()


@dataclasses.dataclass(slots=True)
class ReadRequest:
    """A request for the read index, made for the local `reads` or by the remote replica `node`.

    `confirms` is true if `node` asked in the leader's current term. The request then counts as that
    replica's confirmation of the leadership.
    """

    reads: list[Read]
    node: Node | None = None
    read_id: int = 0
    confirms: bool = False
    changes_after: int = 0


@dataclasses.dataclass(slots=True)
class SentRequest:
    """A read index request that this follower has sent to the leader, with the waiting reads."""

    reads: list[Read]
    changes_after: int
    retry_at: float = math.inf


@dataclasses.dataclass(slots=True)
class Round:
    """One round of pings in which a leader confirms its leadership, to serve waiting reads."""

    index: int  # the commit index when it began
    ping_all_at: float
    requests: list[ReadRequest]
    confirmed: set[Node]


class ReadIndex:
    """Makes a group's reads linearizable with Raft's read index protocol."""

    def __init__(self, engine: Engine, elections: Elections, replication: Replication) -> None:
        self._engine = engine
        self._elections = elections
        self._replication = replication
        self._new_reads: list[Read] = []
        self._new_reads_at = -math.inf  # not to be asked before
        self._sent: dict[int, SentRequest] = {}  # by id
        self._highest_read_index = 0  # that any leader has returned
        self._lacked = UnappliedChanges(engine)
        self._quick: set[Node] = set()  # leader: the voters that confirmed the last round
        self._requests: list[ReadRequest] = []  # leader: not yet in a round
        self._rounds: collections.OrderedDict[int, Round] = collections.OrderedDict()
        self._last_round = 0
        self._unapplied: list[tuple[int, int, Read]] = []  # heap by index
        self._unapplied_order = itertools.count()

    def submit_read(self, read: Read) -> None:
        """Queues a linearizable read, which then waits for its read index."""
        self._engine.deadlines.add(read)
        self._new_reads.append(read)

    def has_reads(self) -> bool:
        """Returns whether any linearizable read is pending on this replica."""
        return bool(self._new_reads or self._sent or self._unapplied)

    def reads_wake_at(self) -> float:
        """Returns when a read index request or a leadership ping must next be sent or retried;
        infinite if none is pending.
        """
        wake_at = math.inf
        if self._new_reads and not self._engine.is_leader and self._can_ask_leader():
            wake_at = self._new_reads_at
        if self._rounds:
            wake_at = min(wake_at, *(round_.ping_all_at for round_ in self._rounds.values()))
        if self._sent:
            wake_at = min(wake_at, *(sent.retry_at for sent in self._sent.values()))
        return wake_at

    def _can_ask_leader(self) -> bool:
        engine = self._engine
        return engine.leader is not None and engine.leader in engine.connected

    def advance_reads(self) -> None:
        """Starts a round of leadership confirmation on a leader, or requests the read index on a
        follower.

        Runs after the tick.
        """
        if self._engine.is_leader:
            self._begin_round()
        else:
            self._ask_leader()

    # ---- a replica that does not lead

    def _ask_leader(self) -> None:
        engine = self._engine
        self._retry_unanswered()
        reads = [read for read in self._new_reads if not read.done]
        self._new_reads = reads
        if not reads or engine.now < self._new_reads_at or not self._can_ask_leader():
            return
        # Random, because a counter would match answers from before a restart (S6).
        read_id = engine.rng.getrandbits(64)
        is_behind = self._highest_read_index > engine.log.last_index
        wants_list = is_behind and any(read.partial for read in reads)
        sent = SentRequest(reads, max(1, self._lacked.known_up_to) if wants_list else 0)
        if self._send_request(read_id, sent):
            self._sent[read_id] = sent
            self._new_reads = []

    def _send_request(self, read_id: int, sent: SentRequest) -> bool:
        engine = self._engine
        sent.retry_at = engine.now + engine.config.election_timeout_s_min
        if engine.leader is None:
            return False
        request: ReadIndexRequest = {
            "type": "read_index_request",
            "term": engine.current_term,
            "read_id": read_id,
            "changes_after": sent.changes_after,
        }
        return engine.send(engine.leader, request)

    def _retry_unanswered(self) -> None:
        """Retries each request that has had no answer for an election timeout.

        It keeps its id, so that a late answer counts. For the same reason no newer read joins it.
        """
        for read_id, sent in list(self._sent.items()):
            if sent.retry_at > self._engine.now:
                continue
            if all(read.done for read in sent.reads):
                del self._sent[read_id]
            else:
                self._send_request(read_id, sent)

    def requeue_unanswered_reads(self) -> None:
        """Requeues the unanswered reads, because the leader changed or its connection broke."""
        for sent in self._sent.values():
            self._new_reads.extend(sent.reads)
        self._sent.clear()
        self._new_reads_at = -math.inf

    def on_read_index_reply(self, node: Node, message: ReadIndexReply) -> None:
        """Handles the leader's read index: makes the reads wait until it is applied, or requeues
        them if the request was refused.
        """
        sent = self._sent.pop(message["read_id"], None)
        if sent is None:
            return
        if not (index := message["index"]):
            # The asked replica refused. Wait for a heartbeat, which names the current leader.
            self._new_reads.extend(sent.reads)
            self._new_reads_at = self._engine.now + self._engine.config.heartbeat_interval_s
            return
        self._highest_read_index = max(self._highest_read_index, index)
        self._lacked.add(message["changes"], message["changes_up_to"])
        if index > self._engine.log.last_index:
            can_list = not sent.changes_after or message["changes_up_to"]
            self._end_partial(sent.reads, index, can_list=bool(can_list))
        self._wait_until_applied(sent.reads, index)

    def _end_partial(self, reads: Iterable[Read], index: int, *, can_list: bool) -> None:
        """Resolves the partial reads although this log lacks `index`, or requeues them to ask the
        leader which scopes the missing entries change."""
        partial = [read for read in reads if read.partial]
        if can_list and index > self._lacked.known_up_to:
            self._new_reads.extend(partial)
            return
        for read in partial:
            read.resolve(index, self._lacked.lag(index))

    # ---- the leader

    def on_read_index_request(self, node: Node, message: ReadIndexRequest) -> None:
        """Queues a peer's request for the read index; refuses it if this replica is not the leader
        or has too many.
        """
        confirms = message["term"] == self._engine.current_term
        request = ReadRequest([], node, message["read_id"], confirms, message["changes_after"])
        if self._engine.is_leader and len(self._requests) < _REQUESTS_MAX:
            self._requests.append(request)
        else:
            self._answer_request(request, 0)

    def _begin_round(self) -> None:
        engine = self._engine
        reads = [read for read in self._new_reads if not read.done]
        self._new_reads = []
        if reads:
            self._requests.append(ReadRequest(reads))
        self._ping_all_voters()
        no_op_index = engine.no_op_index
        if not self._requests or no_op_index is None or engine.commit_index < no_op_index:
            return
        if len(self._rounds) >= _ROUNDS_MAX:
            return
        self._last_round += 1
        self._rounds[self._last_round] = Round(
            engine.commit_index, engine.now + _PING_ALL_AFTER_S, self._requests, {engine.me}
        )
        self._requests = []
        self._confirm(self._last_round)
        if self._last_round in self._rounds:
            self._ping_voters(self._likely_voters()[: (len(engine.other_voters) + 1) // 2])

    def _likely_voters(self) -> list[Node]:
        """The connected voters, recently heard and quick ones first. Otherwise the order is the
        same in all groups, so that the requests of a node's groups travel together."""
        engine = self._engine
        silent_since = engine.now - _SILENT_HEARTBEATS * engine.config.heartbeat_interval_s
        return sorted(
            engine.other_voters & engine.connected,
            key=lambda node: (
                engine.heard_at.get(node, -math.inf) < silent_since,
                node not in self._quick,
                str(node),
            ),
        )

    def _ping_voters(self, nodes: Iterable[Node]) -> None:
        for node in nodes:
            ping: LeadershipPing = {
                "type": "leadership_ping",
                "term": self._engine.current_term,
                "round": self._last_round,
            }
            self._engine.send(node, ping)

    def _ping_all_voters(self) -> None:
        """Asks all voters if a round is late. Nothing else retries a request that was lost."""
        engine = self._engine
        late = [round_ for round_ in self._rounds.values() if engine.now >= round_.ping_all_at]
        if late:
            self._ping_voters(sorted(engine.other_voters, key=str))
        for round_ in late:
            round_.ping_all_at = engine.now + engine.config.heartbeat_interval_s

    def on_leadership_ping(self, node: Node, message: LeadershipPing) -> None:
        """Confirms to a leader that this replica knows no newer term, or reports the newer one."""
        engine = self._engine
        if message["term"] < engine.current_term:
            engine.send(node, {"type": "term_notice", "term": engine.current_term})
            return
        if message["term"] > engine.current_term:
            self._elections.step_down(message["term"])  # as for anything of a newer term (Raft 5.1)
        pong: LeadershipPong = {
            "type": "leadership_pong",
            "term": engine.current_term,
            "round": message["round"],
        }
        engine.send(node, pong)

    def on_leadership_pong(self, node: Node, message: LeadershipPong) -> None:
        """Handles a voter's reply to a ping by which this leader confirms its leadership for reads;
        the reply also counts for all earlier pings.
        """
        engine = self._engine
        if not engine.is_leader or message["term"] != engine.current_term:
            return
        engine.heard_at[node] = engine.now
        for number, round_ in self._rounds.items():
            if number > message["round"]:
                break
            round_.confirmed.add(node)
        self._confirm(message["round"])

    def _confirm(self, number: int) -> None:
        """Answers all rounds up to the newest one, not above `number`, that a majority
        confirmed."""
        confirmed = [
            key
            for key, round_ in self._rounds.items()
            if key <= number and self._engine.is_majority(round_.confirmed)
        ]
        if confirmed:
            self._quick = self._rounds[confirmed[-1]].confirmed
            for key in [key for key in self._rounds if key <= confirmed[-1]]:
                round_ = self._rounds.pop(key)
                for request in round_.requests:
                    self._answer_request(request, round_.index)
        for key in [key for key in self._rounds if key <= number]:
            self._answer_confirming(self._rounds[key])
            if not self._rounds[key].requests:
                del self._rounds[key]

    def _answer_confirming(self, round_: Round) -> None:
        """Answers each request whose sender completes the round's majority."""
        left = []
        for request in round_.requests:
            sender = {request.node} if request.node is not None and request.confirms else set()
            if sender and self._engine.is_majority(round_.confirmed | sender):
                self._answer_request(request, round_.index)
            else:
                left.append(request)
        round_.requests = left

    def _answer_request(self, request: ReadRequest, index: int) -> None:
        if request.node is not None:
            self._replication.note_awaited(request.node, index)
            changes, up_to = list_changes(self._engine, request.changes_after, index)
            reply: ReadIndexReply = {
                "type": "read_index_reply",
                "term": self._engine.current_term,
                "read_id": request.read_id,
                "index": index,
                "changes": changes,
                "changes_up_to": up_to,
            }
            self._engine.send(request.node, reply)
        elif index:
            self._wait_until_applied(request.reads, index)
        else:
            self._new_reads.extend(request.reads)

    def refuse_pending_reads(self) -> None:
        """Refuses all pending read index requests, because this replica has stopped leading."""
        requests = [request for round_ in self._rounds.values() for request in round_.requests]
        requests += self._requests
        self._rounds.clear()
        self._requests = []
        for request in requests:
            self._answer_request(request, 0)

    # ---- this replica's state

    def _wait_until_applied(self, reads: Iterable[Read], index: int) -> None:
        for read in reads:
            if self._engine.applied_index >= index:
                read.resolve(index)
            elif not read.done:
                read.is_confirmed = True
                heapq.heappush(self._unapplied, (index, next(self._unapplied_order), read))

    def release_reads(self) -> None:
        """Completes the linearizable reads whose read index this replica has now applied."""
        while self._unapplied and self._unapplied[0][0] <= self._engine.applied_index:
            index, _, read = heapq.heappop(self._unapplied)
            read.resolve(index)
