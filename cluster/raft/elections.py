"""Electing a leader: pre-vote, votes, stepping down and fast failover.

Owns the election deadline and the votes of this replica's campaign. pysyncobj starts the election
itself.

Safety rests on two rules: a replica gives one durable vote per term, and a candidate counts
distinct voters of the active configuration (Raft 5.2, 5.4.1). Pre-vote, sticking to a leader and
fast failover only decide when a replica asks for votes.
"""

import logging
import math
from typing import Literal

from quorepo.cluster.raft.engine import FOLLOWER, Engine, Node
from quorepo.cluster.raft.messages import (
    PreVote,
    PreVoteGranted,
    RequestVote,
    TermNotice,
    TimeoutNow,
    VoteGranted,
)
from quorepo.cluster.raft.promises import Promises
from quorepo.internal.v1 import log_pb2
from quorepo.storage.failpoints import failpoint

log = logging.getLogger(__name__)

# A follower that lost its connection to the leader asks for votes early. It waits for one more
# heartbeat, in case only its own side of the connection broke, and then for a random time, because
# all survivors notice simultaneously. The next attempts are early too, so that a split vote does
# not cost a full timeout. After those the normal timeouts apply, because the network may just be
# slow.
_FAST_FAILOVER_HEARTBEATS = 1.2
_FAST_FAILOVER_JITTER_S = 0.15
_FAST_ATTEMPTS_MAX = 4

# A voter that should not lead campaigns after a silence of this many longest election timeouts.
_LAST_RESORT_TIMEOUTS = 4.0


class Elections:
    """Runs Raft's leader election for one replica: pre-votes, votes and stepping down."""

    def __init__(self, engine: Engine, promises: Promises) -> None:
        self._engine = engine
        self._promises = promises
        self._own_in: log_pb2.Configuration | None = None  # the configuration that has `_own`
        self._own: log_pb2.Replica | None = None
        self._election_deadline = engine.now + engine.election_timeout_s()
        self._campaign: Literal["", "pre-vote won", "asked by leader"] = ""
        self._pre_votes: set[Node] | None = None  # None: no pre-vote is in progress
        self._votes: set[Node] = set()
        self._contact: Node | None = None  # the leader heard last
        self._contact_at = -math.inf
        self._began_at = engine.now
        self._contact_lost = False  # its connection broke, and it was not heard since
        self._fast_attempts = 0
        self._may_extend_deadline = False
        self._met_a_peer = False
        self.is_reluctant = False  # its state is damaged, so it should not lead

    # ---- what a tick does

    def note_accepted_by_peer(self) -> None:
        """Allows this replica to campaign, because a peer has accepted its connection and so found
        no sign that its disk was rolled back.
        """
        self._met_a_peer = True

    def _may_vote(self) -> bool:
        """Whether this replica may vote, for itself or for others.

        A replica whose disk is an old copy could vote twice in a term, and only a peer can detect
        that. A sole voter has no peer to ask.
        """
        return self._met_a_peer or not self._engine.other_voters

    def own_replica(self) -> log_pb2.Replica | None:
        """Returns this replica's record in the active configuration; None if not a member."""
        current = self._engine.history.current
        if self._own_in is not current:
            own = (r for r in current.replicas if r.replica_id == self._engine.me.id)
            self._own_in, self._own = current, next(own, None)
        return self._own

    def _may_lead(self) -> bool:
        own = self.own_replica()
        return own is not None and own.votes and own.may_lead and not self.is_reluctant

    def _campaigns_at(self) -> float:
        """When this replica asks for votes unless a leader is heard; never, for a learner.

        A drained or damaged voter should not lead, so it lets the others try first. It campaigns in
        the end, because its log may be the only log that can win. It then transfers the leadership.
        """
        own = self.own_replica()
        if own is None or not own.votes or not self._may_vote():
            return math.inf
        if self._may_lead():
            return self._election_deadline
        silent_since = max(self._contact_at, self._began_at)
        patience_s = _LAST_RESORT_TIMEOUTS * self._engine.config.election_timeout_s_max
        return max(self._election_deadline, silent_since + patience_s)

    def election_wake_at(self) -> float:
        """Returns when the election timer next expires; infinite on a leader."""
        return math.inf if self._engine.is_leader else self._campaigns_at()

    def decide_election(self) -> None:
        """Starts a pre-vote if it is due, and decides whether pysyncobj's next tick starts an
        election.
        """
        engine = self._engine
        engine.may_be_elected = False
        at = math.inf if engine.is_leader else self._campaigns_at()
        if at == math.inf:
            # Learners, removed replicas and replicas that have met no peer do not campaign.
            self._campaign = ""
            return
        if not self._campaign and engine.now >= at:
            self._start_pre_vote()
        engine.may_be_elected = bool(self._campaign)

    def note_election(self) -> None:
        """Notes that pysyncobj's tick started an election and voted for this replica."""
        engine = self._engine
        log.info(
            "election started",
            extra={
                "fields": {
                    "group": engine.group,
                    "term": engine.current_term,
                    "why": self._campaign,
                }
            },
        )
        self._campaign = ""
        self._pre_votes = None
        self._votes = {engine.me}
        self._set_next_deadline()

    def _start_pre_vote(self) -> None:
        """Asks whether an election could be won, without touching any term (dissertation, 9.6)."""
        engine = self._engine
        self._set_next_deadline()
        self._pre_votes = {engine.me}
        for node in sorted(engine.other_voters, key=str):
            request: PreVote = {
                "type": "pre_vote",
                "term": engine.current_term,
                "last_log_index": engine.log.last_index,
                "last_log_term": engine.log.last_term,
            }
            engine.send(node, request)
        self._count_pre_votes()

    def _count_pre_votes(self) -> None:
        if self._pre_votes is not None and self._engine.is_majority(self._pre_votes):
            self._pre_votes = None
            self._campaign = "pre-vote won"

    def _set_next_deadline(self) -> None:
        engine = self._engine
        if self._contact_lost and self._fast_attempts < _FAST_ATTEMPTS_MAX:
            self._fast_attempts += 1
            wait_s = _FAST_FAILOVER_HEARTBEATS * engine.config.heartbeat_interval_s
            wait_s += engine.rng.uniform(0.0, _FAST_FAILOVER_JITTER_S)
            self._election_deadline = engine.now + min(wait_s, engine.config.election_timeout_s_max)
        else:
            self._election_deadline = engine.now + engine.election_timeout_s()

    def note_leader_lost(self, node: Node) -> None:
        """Shortens the election timeout if `node`, whose connection broke, was the leader."""
        if node != self._contact or self._engine.is_leader:
            return
        self._contact_lost = True
        if self._may_lead():
            self._fast_attempts = 0
            deadline = self._election_deadline
            self._set_next_deadline()
            self._election_deadline = min(deadline, self._election_deadline)

    # ---- terms

    def step_down(self, term: int, vote: str | None = None) -> None:
        """Continues as a follower of `term`, which is not below the current one (Raft 5.1).

        `vote` is given to that replica in the same write, when the term is a new one.
        """
        engine = self._engine
        if term > engine.current_term:
            engine.set_term(term, vote)
            engine.leader = None
        if engine.state != FOLLOWER:
            engine.set_state(FOLLOWER)
        self._campaign = ""
        self._pre_votes = None

    def note_contact(self, node: Node) -> None:
        """Resets the election timer, because a message from the current term's leader arrived."""
        engine = self._engine
        self._contact = node
        self._contact_at = engine.now
        self._contact_lost = False
        self._fast_attempts = 0
        self._may_extend_deadline = True
        if self._campaign == "pre-vote won":
            self._campaign = ""  # "asked by leader" stands: that leader wants to go
        self._pre_votes = None
        self._election_deadline = engine.now + engine.election_timeout_s()

    def note_stall(self, ended_at: float) -> None:
        """Extends the election timeout after this node's own Raft thread has stalled, so that the
        leader has time to send a heartbeat.

        Disks that share a device stall together. Only once for each silence, so that a replica
        whose every sync is slow still campaigns.
        """
        if self._may_extend_deadline and not self._contact_lost:
            self._may_extend_deadline = False
            self._election_deadline = ended_at + self._engine.election_timeout_s()

    def leadership_lost(self) -> None:
        """Restarts the election timer after this replica has stopped leading."""
        self._contact = None
        self._contact_lost = False
        self._set_next_deadline()

    # ---- messages

    def on_term_notice(self, node: Node, message: TermNotice) -> None:
        """Steps down if a peer reports a newer term."""
        if message["term"] > self._engine.current_term:
            self.step_down(message["term"])

    def on_pre_vote(self, node: Node, message: PreVote) -> None:
        """Grants a peer's pre-vote if this replica would vote for it in an election."""
        engine = self._engine
        if message["term"] < engine.current_term:
            engine.send(node, {"type": "term_notice", "term": engine.current_term})
        elif self._may_vote() and not self._sticks_to_leader() and self._is_up_to_date(message):
            # Echo the term, so that the sender can match the reply to its request.
            engine.send(node, {"type": "pre_vote_granted", "term": message["term"]})

    def _sticks_to_leader(self) -> bool:
        """Whether this replica refuses pre-votes to keep its leader (dissertation, 4.2.3).

        It keeps a leader that it heard recently, unless their connection has broken since.
        """
        engine = self._engine
        if engine.is_leader:
            return True
        fresh = engine.now - self._contact_at < engine.config.election_timeout_s_min
        return fresh and not self._contact_lost

    def _is_up_to_date(self, message: PreVote | RequestVote) -> bool:
        """Whether the candidate's log is at least as up to date as ours (Raft 5.4.1)."""
        theirs = (message["last_log_term"], message["last_log_index"])
        return theirs >= (self._engine.log.last_term, self._engine.log.last_index)

    def on_pre_vote_granted(self, node: Node, message: PreVoteGranted) -> None:
        """Counts a peer's pre-vote for this replica."""
        if self._pre_votes is not None and message["term"] == self._engine.current_term:
            self._pre_votes.add(node)
            self._count_pre_votes()

    def on_request_vote(self, node: Node, message: RequestVote) -> None:
        """Grants or withholds this replica's vote (Raft 5.2, 5.4.1).

        A replica answers even if it believes that it is a learner. Candidates ask only voters, so
        the candidate may know of a promotion that has not arrived here, and the majority may depend
        on this vote (dissertation, 4.2.3).
        """
        engine = self._engine
        self._promises.note_term_of(node, message["term"])
        up_to_date = self._is_up_to_date(message) and self._may_vote()
        if message["term"] > engine.current_term:
            self.step_down(message["term"], node.id if up_to_date else None)
        if message["term"] < engine.current_term:
            engine.send(node, {"type": "term_notice", "term": engine.current_term})
            return
        if engine.is_leader or not up_to_date:
            return
        if engine.voted_for is None:
            engine.set_term(engine.current_term, node.id)
        if engine.voted_for != node.id:
            return
        # The vote is durable: set_term returned.
        failpoint("raft.vote.before_reply")
        self._election_deadline = engine.now + engine.election_timeout_s()
        engine.send(node, {"type": "vote_granted", "term": engine.current_term})

    def on_vote_granted(self, node: Node, message: VoteGranted) -> None:
        """Counts a peer's vote for this candidate, which becomes leader once it has a majority.

        It counts distinct voters of the active configuration, whereas pysyncobj counts answers.
        """
        engine = self._engine
        self._promises.note_term_of(node, message["term"])
        if not engine.is_candidate or message["term"] != engine.current_term:
            return
        self._votes.add(node)
        if engine.is_majority(self._votes):
            engine.hooks.become_leader()

    def on_timeout_now(self, node: Node, message: TimeoutNow) -> None:
        """Starts an election immediately, because the leader is transferring its leadership to this
        replica (dissertation, 3.10).
        """
        if (
            message["term"] == self._engine.current_term
            and node == self._engine.leader
            and self._may_lead()
        ):
            self._campaign = "asked by leader"
