"""Adapts the Raft library pysyncobj, and holds the state that all parts of a group share.

Only this module knows pysyncobj's private names. It builds a SyncObj without sockets, files,
threads or pickles, and overrides each unsafe method. Names such as S1 or D2 refer to the table of
pysyncobj's defects in cluster/raft/DESIGN.md. The overrides reach the parts through `Hooks`.

These pieces of pysyncobj run unchanged: the tick (`_onTick`), the start of an election, the commit
rule, the step-down of a leader without a majority, and the command queue.

Before each tick, `set_engine_timers` sets pysyncobj's deadlines to "passed" or "never" by our
clock. So pysyncobj's own clock and random numbers decide nothing, and a simulator need not replace
them.
"""

import dataclasses
import math
import random
from collections.abc import Callable
from typing import Any, NoReturn

from quorepo.cluster.raft.configuration import ConfigurationHistory
from quorepo.cluster.raft.deadlines import Deadlines
from quorepo.cluster.raft.group_log import GroupLog
from quorepo.cluster.raft.interface import DiskSpace, GroupStart, PackGate, RaftConfig
from quorepo.cluster.raft.journal import LogEntry
from quorepo.cluster.raft.messages import (
    ForwardReply,
    Header,
    Message,
    Refusal,
    RequestVote,
    TimeoutNow,
)
from quorepo.cluster.raft.pin import Node as PysyncobjNode
from quorepo.cluster.raft.pin import SyncObj, SyncObjConf, Transport
from quorepo.storage.empty_disk_advice import advice_to_empty
from quorepo.storage.errors import FatalError

FOLLOWER, CANDIDATE, LEADER = 0, 1, 2  # pysyncobj's _RAFT_STATE

_NEVER = math.inf
_PASSED = -math.inf

# Fields that pysyncobj and the parts both use: our name, and pysyncobj's private name.
_SHARED_FIELDS = {
    "current_term": "_SyncObj__raftCurrentTerm",
    "voted_for": "_SyncObj__votedForNodeId",
    "state": "_SyncObj__raftState",
    "leader": "_SyncObj__raftLeader",
    "commit_index": "_SyncObj__raftCommitIndex",
    "handed_over": "_SyncObj__raftLastApplied",
    "other_voters": "_SyncObj__otherNodes",
    "connected": "_SyncObj__connectedNodes",
    "next_index": "_SyncObj__raftNextIndex",
    "match_index": "_SyncObj__raftMatchIndex",
    "no_op_index": "_SyncObj__noopIDx",
}


class Node(str, PysyncobjNode):  # type: ignore[misc]
    """A replica's id. It is a string because nodes are keys in many hot tables: pysyncobj's hash
    and comparison, written in Python, would take a tenth of the Raft thread's time."""

    id: str = ""  # plain; pysyncobj has a property here

    def __init__(self, replica_id: str) -> None:
        self.__dict__["id"] = replica_id

    def __str__(self) -> str:
        return self.id


# The replica that forwarded a command, and its `forward_id`.
Forwarder = tuple[Node, int]
# Who learns of a refusal: a local function, which gets None and the reason, or another replica.
Callback = Callable[[None, int], None] | Forwarder


class EngineTransport(Transport):  # type: ignore[misc]
    """Passes pysyncobj's outgoing messages to the Raft host, which sends them to the peers.

    It replaces pysyncobj's own transport, which is unsafe because it unpickles everything that
    reaches its port (defect X1 in cluster/raft/DESIGN.md).
    """

    def __init__(self, carry: Callable[[Node, Message], bool]) -> None:
        super().__init__(None, None, [])
        self._carry = carry

    def send(self, node: Node, message: RequestVote | TimeoutNow) -> bool:
        """Sends a message from pysyncobj to a peer, through the Raft host."""
        return self._carry(node, message)

    def destroy(self) -> None:
        """Does nothing, because the host's transport outlives the groups."""


class NullPoller:
    """Replaces pysyncobj's poller: the engine has no sockets, and the host does the waiting."""

    def poll(self, timeout: float) -> None:
        pass


@dataclasses.dataclass(frozen=True, slots=True)
class Hooks:
    """The callbacks through which pysyncobj's overridden methods call into the Raft group.

    No other call goes in that direction.
    """

    become_leader: Callable[[], None]
    state_changed: Callable[[int, int], None]  # old state, new state
    send_heartbeats: Callable[[], None]
    submit_committed: Callable[[], None]
    take_commands: Callable[[], None]


class Engine(SyncObj):  # type: ignore[misc]
    """One replica's Raft state, as a subclass of pysyncobj's SyncObj with safe overrides.

    Only the Raft thread calls it.

    SyncObj.__init__ evaluates every property, so a property must not read a field that is set
    later.
    """

    __slots__ = tuple(_SHARED_FIELDS)  # see the end of the module

    current_term: int  # changed only by `set_term`
    voted_for: str | None  # changed only by `set_term`
    state: int  # changed only by `set_state`
    leader: Node | None
    commit_index: int
    handed_over: int  # the last entry given to the apply sink
    other_voters: set[Node]
    connected: set[Node]
    next_index: dict[Node, int]
    match_index: dict[Node, int]
    no_op_index: int | None  # leader: the first entry of its term

    hooks: Hooks  # the group sets them once its parts exist

    def __init__(
        self,
        *,
        group: int,
        replica_id: str,
        log: GroupLog,
        start: GroupStart,
        config: RaftConfig,
        gate: PackGate,
        space: DiskSpace,
        carry: Callable[[str, int, Message], bool],
        clock_ms: Callable[[], int],
        rng: random.Random,
        monotonic: Callable[[], float],
    ) -> None:
        self.group = group
        self.me = Node(replica_id)
        self.log = log
        self.config = config
        self.gate = gate
        self.space = space
        self.clock_ms = clock_ms
        self.rng = rng
        self.now = monotonic()
        self.deadlines = Deadlines()
        # The configurations in the log. A part that changes the log updates them too.
        self.history = ConfigurationHistory(
            start.applied_index, start.applied_configuration or start.founding
        )
        self.applied_index = start.applied_index  # set by Commands, as the sink reports it
        # The oldest entry that some member needs, as the last leader knew it; 0: none.
        self.needed_index = self.log.first_index
        self.installing = False  # set by Snapshots while a snapshot replaces the state
        self.heartbeat_at = _PASSED  # leader: when the followers are due to hear from it
        self.heard_at: dict[Node, float] = {}  # leader: when each voter last confirmed it
        self.may_be_elected = False  # this tick: pre-vote won, or asked to by the leader
        self._carry = carry
        transport = EngineTransport(self.send)
        super().__init__(
            self.me, [], self._syncobj_conf(config), nodeClass=Node, transport=transport
        )
        self._poller = NullPoller()
        self._begin_from_log(start.applied_index)

    def _syncobj_conf(self, config: RaftConfig) -> SyncObjConf:
        return SyncObjConf(
            autoTick=False,
            appendEntriesUseBatch=True,
            journalFile=None,
            fullDumpFile=None,
            useFork=False,
            password=None,
            dynamicMembershipChange=True,
            commandsWaitLeader=False,
            commandsQueueSize=config.proposal_queue_max,
            raftMinTimeout=config.election_timeout_s_min,
            raftMaxTimeout=config.election_timeout_s_max,
            appendEntriesPeriod=config.heartbeat_interval_s,
            leaderFallbackTimeout=config.leader_fallback_timeout_s,
            connectionTimeout=max(3.0, config.election_timeout_s_max),
            onStateChanged=lambda old, new: self.hooks.state_changed(old, new),
        )

    def _begin_from_log(self, applied_index: int) -> None:
        """Replaces the empty log that SyncObj.__init__ made, and restores term, vote and indexes.

        Nothing has used the empty log: autoTick is off, and there is no peer yet.
        """
        if applied_index > self.log.last_index:
            raise FatalError(
                f"group {self.group}: the state holds entry {applied_index}, but the journal ends "
                f"at {self.log.last_index}; the journal lost what it had synced: "
                f"{advice_to_empty(is_damaged=True)}, and let it rejoin",
                exit_code=FatalError.EXIT_IO_ERROR,
            )
        self._SyncObj__raftLog = self.log
        # pysyncobj would raise the term to that of the last entry. GroupLog refuses a vote file
        # that is older than the log instead: this replica may have voted in the lost terms.
        self.current_term = self.log.getCurrentTerm()
        self.voted_for = self.log.getVotedForNodeId()
        # What is applied is committed, and index 1 is the same in every log (entries.FIRST_ENTRY).
        self.commit_index = max(1, applied_index)
        self.handed_over = applied_index

    # ---- pysyncobj's term, state, peers and queue

    def set_term(self, term: int, vote: str | None) -> None:
        """Stores the Raft term and this replica's vote in the vote file; durable on return.

        This fixes pysyncobj's defect D1.
        """
        self._SyncObj__setCurrentTerm(term, vote)

    def set_state(self, state: int) -> None:
        """Sets the replica's Raft role in pysyncobj: follower, candidate or leader."""
        self._SyncObj__setState(state)

    @property
    def is_leader(self) -> bool:
        return self.state == LEADER

    @property
    def is_candidate(self) -> bool:
        return self.state == CANDIDATE

    def set_peers(self, voters: set[Node], learners: set[Node]) -> None:
        """Tells pysyncobj which other replicas are voters, and which are learners."""
        self.other_voters = voters
        self._SyncObj__readonlyNodes = learners

    def is_majority(self, nodes: set[Node]) -> bool:
        """Returns whether these voters, with this replica, are more than half of all voters."""
        return 2 * len(nodes & (self.other_voters | {self.me})) > len(self.other_voters) + 1

    def queue_command(self, kind: int, payload: bytes, callback: Callback) -> None:
        """Puts a command into pysyncobj's queue, or refuses it if the queue is full."""
        self._applyCommand(payload, callback, kind)

    def has_commands(self) -> bool:
        """Returns whether any proposed command is waiting in pysyncobj's queue."""
        return bool(self._SyncObj__commandsQueue._FastQueue__queue)

    def next_command(self) -> tuple[bytes, Any]:
        """Takes a command and its callback out of pysyncobj's queue. Raises queue.Empty."""
        return self._SyncObj__commandsQueue.get_nowait()  # type: ignore[no-any-return]

    def refuse_command(self, callback: Callback, reason: int) -> None:
        """Notifies the proposer, here or on another node, that its command was certainly not
        appended."""
        if not isinstance(callback, tuple):
            callback(None, reason)
            return
        node, forward_id = callback
        reply: ForwardReply = {
            "type": "forward_reply",
            "term": self.current_term,
            "forward_id": forward_id,
            "error": Refusal(reason),
            "log_index": 0,
            "log_term": 0,
        }
        self.send(node, reply)

    # ---- sending

    def send(self, node: Node, message: Message) -> bool:
        """Completes a message's header and sends it; False if `node` is not connected."""
        if node not in self.connected:
            return False
        header: Header = message
        header["clock_ms"] = self.clock_ms()
        if message["type"] != "append_entries":
            header["last_entry"] = self.log.last_entry
        return self._carry(node.id, self.group, message)

    # ---- the clock

    def election_timeout_s(self) -> float:
        """Draws a random election timeout from the configured range."""
        low, high = self.config.election_timeout_s_min, self.config.election_timeout_s_max
        return self.rng.uniform(low, high)

    def set_engine_timers(self) -> None:
        """Sets each of pysyncobj's timers to "expired" or "never" before its tick, so that our
        clock decides when they fire.
        """
        self._SyncObj__raftElectionDeadline = _PASSED if self.may_be_elected else _NEVER
        if not self.is_leader:
            return  # only a leader uses the other deadlines
        due = self.now >= self.heartbeat_at
        self._SyncObj__newAppendEntriesTime = _PASSED if due else _NEVER
        self._SyncObj__lastResponseTime = {
            node: _NEVER if self.is_heard(node) else _PASSED for node in self.other_voters
        }

    def is_heard(self, node: Node) -> bool:
        """Returns whether `node` has answered this leader within `leader_fallback_timeout_s`, the
        time after which a leader without a majority steps down.
        """
        heard_since = self.now - self.config.leader_fallback_timeout_s
        return self.heard_at.get(node, _PASSED) > heard_since

    # ---- overrides of pysyncobj's private methods

    def _SyncObj__onBecomeLeader(self) -> None:
        """Becomes leader. pysyncobj's own no-op has no time, and it counts older terms' replies."""
        self.hooks.become_leader()

    def _SyncObj__sendAppendEntries(self) -> None:
        """Sends heartbeats. pysyncobj's method mixes probing and pipelining, sends without
        limit, and pickles (S4, X2)."""
        self.hooks.send_heartbeats()

    def _SyncObj__getEntries(
        self, start: int, count: int | None = None, maxSizeBytes: int | None = None
    ) -> list[LogEntry]:
        """Hides unsynced entries from pysyncobj when it advances the commit index.

        Its commit rule counts the leader itself (D1; dissertation, 10.2.1). But it skips an index
        for which it gets no entry, so it commits nothing that is not synced here.
        """
        assert count == 1, "only the commit rule reads entries through pysyncobj"
        if start > self.log.durable_index:
            return []
        return [(b"", start, self.log.term_at(start))]

    def _SyncObj__getCurrentLogIndex(self) -> int:
        """Returns the last index. Unlike pysyncobj, it does not read the entry."""
        return self.log.last_index

    def _SyncObj__getCurrentLogTerm(self) -> int:
        """Returns the last term. Unlike pysyncobj, it does not read the entry."""
        return self.log.last_term

    def _SyncObj__applyLogEntries(self) -> bool:
        """Hands committed entries to apply. pysyncobj may reapply a failing entry forever (S5)."""
        self.hooks.submit_committed()
        return False

    def _checkCommandsToApply(self) -> None:
        """Processes queued commands. pysyncobj's method allows unsafe member changes, reuses ids
        and unpickles (S3, S6, X2)."""
        self.hooks.take_commands()

    def _SyncObj__callErrCallback(self, err: int, callback: Callback) -> None:
        """Reports a refusal. pysyncobj's own reply to a forwarded command has no term (S6)."""
        self.refuse_command(callback, err)

    def _SyncObj__onLeaderChanged(self) -> None:
        """Does nothing: Commands tracks forwarded commands, and the turn notices a new leader."""

    def _SyncObj__connectedToAnyone(self) -> bool:
        """Always true: Elections has already decided whether an election may start."""
        return True

    def _SyncObj__generateRaftTimeout(self) -> float:
        """Returns an election timeout from the injected random generator, not the global one."""
        return self.election_timeout_s()

    def _SyncObj__tryLogCompaction(self) -> None:
        """Does nothing: Snapshots compacts the log. pysyncobj needs a pickled dump (D2, D3)."""

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        """Replaces the unsafe methods that must never run. Most of them unpickle (X1, X2) or change
        the configuration without checks (S3)."""
        raise FatalError("a part of pysyncobj that quorepo never uses was called")

    # RaftGroup takes messages and connections itself. pysyncobj's handler rewinds matching logs,
    # commits unverified entries, counts replies of other terms and unpickles (S1, S2, S6, D5, X2).
    _SyncObj__onMessageReceived = _refuse
    _SyncObj__onNodeConnected = _refuse
    _SyncObj__onNodeDisconnected = _refuse

    _SyncObj__parseChangeClusterRequest = _refuse
    _SyncObj__changeCluster = _refuse
    _SyncObj__doChangeCluster = _refuse
    _SyncObj__updateClusterConfiguration = _refuse
    _SyncObj__doApplyCommand = _refuse
    _SyncObj__loadDumpFile = _refuse
    _SyncObj__onReadonlyNodeConnected = _refuse
    _SyncObj__onReadonlyNodeDisconnected = _refuse
    _SyncObj__sendNextNodeIdx = _refuse
    _SyncObj__deleteEntriesFrom = _refuse
    _SyncObj__deleteEntriesTo = _refuse
    _addNodeToCluster = _refuse
    _removeNodeFromCluster = _refuse
    _setCodeVersion = _refuse
    addNodeToCluster = _refuse
    removeNodeFromCluster = _refuse
    setCodeVersion = _refuse


# Each shared field is one slot with two names, so that neither side pays for a property. A wrong
# name cannot go unnoticed: its slot stays empty, and SyncObj.__init__ reads every attribute.
for _ours, _theirs in _SHARED_FIELDS.items():
    setattr(Engine, _theirs, getattr(Engine, _ours))
