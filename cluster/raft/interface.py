"""The Raft engine's interface to the rest of the cluster: its types, limits and hooks.

Nothing here imports pysyncobj. The engine (`host.RaftHost`) is used through these types only, so
that the state machine, the peer transport and the simulator stay independent of how Raft is done.
"""

import dataclasses
import enum
from collections.abc import Collection, Mapping, Sequence
from typing import Any, ClassVar, Literal, Protocol

from pydantic import BaseModel, ConfigDict, Field, model_validator

from quorepo.internal.v1 import log_pb2, peer_pb2

_ENTRY_BYTES_MAX = 7 * 1024**2  # nodes take messages of 8 MiB from each other (peer/clients.py)
EVERY_SCOPE = "*"  # see `PackGate.scope`
ELECTIONS_KEPT = 12  # of each group, in memory

EntryKind = Literal["command", "noop", "configuration"]
Role = Literal["leader", "candidate", "follower", "learner"]


class Outcome(enum.Enum):
    """Says whether a proposal was applied, was certainly not applied, or has an unknown fate.

    It describes only one attempt.
    """

    APPLIED = "applied"
    NOT_APPLIED = "not applied"  # certain: this attempt never will be
    UNKNOWN = "unknown"  # it may be applied, now or later


@dataclasses.dataclass(frozen=True, slots=True)
class Proposal:
    """The outcome of one attempt to commit a command. `result` is what applying it returned."""

    outcome: Outcome
    index: int = 0
    term: int = 0
    result: Any = None
    reason: str = ""  # no-leader, not-leader, queue-full, packs-missing, denied, leader-changed, …


@dataclasses.dataclass(frozen=True, slots=True)
class Entry:
    """One committed log entry as the state machine sees it."""

    group: int
    index: int
    term: int
    time_ms: int  # the leader's clock when it appended, Unix ms; 0 for the entry at index 1
    kind: EntryKind
    data: bytes  # the command's or configuration's payload, without the Raft layer's framing


@dataclasses.dataclass(frozen=True, slots=True)
class GroupStart:
    """The applied log position and the configurations with which a Raft group starts up."""

    founding: log_pb2.Configuration  # same on all replicas, in effect until the log says otherwise
    applied_index: int  # what the state machine holds durably; 0 for a new one
    applied_term: int
    applied_configuration: log_pb2.Configuration | None  # newest one at or below applied_index


@dataclasses.dataclass(frozen=True, slots=True)
class ReplicaStatus:
    """The status of one replica, as this node sees it.

    The match and applied indexes of other replicas are 0 unless this node is the leader.
    """

    replica_id: str
    node: str
    votes: bool
    match_index: int
    applied_index: int
    connected: bool
    disk_low: bool = False  # it said that it is below its reserve
    installs_snapshot: bool = False  # the log does not reach back to what it lacks


@dataclasses.dataclass(frozen=True, slots=True)
class LogExtent:
    """The size of one group's Raft log, and of the journal that all groups share."""

    first_index: int
    last_index: int
    applied_index: int  # what the state holds, durably or not
    record_bytes: int  # of this group in the journal
    journal_bytes: int
    journal_segments: int
    needed_index: int = 0  # the oldest entry that some member needs to catch up; 0: none


@dataclasses.dataclass(frozen=True, slots=True)
class Election:
    """The winner of a term, and when the local replica learned of it."""

    term: int
    leader: str  # replica id
    time_ms: int


@dataclasses.dataclass(frozen=True, slots=True)
class GroupStatus:
    """A consistent view of one group's role, leader and indexes, published by the Raft thread."""

    group: int
    role: Role
    leader: str | None  # replica id
    term: int
    commit_index: int
    last_index: int
    applied_index: int
    configuration: log_pb2.Configuration
    replicas: tuple[ReplicaStatus, ...]
    first_index: int = 1  # where the local log begins
    elections: tuple[Election, ...] = ()  # the last ones since the start, newest first
    successor_ranks: Mapping[str, int] = dataclasses.field(default_factory=dict)  # by node; 0: best
    other_histories: tuple[str, ...] = ()  # replica ids; see cluster/raft/reverts.py

    def successor(self, replica_ids: Collection[str]) -> str | None:
        """Returns the best of these replicas to take over from this leader.

        The rank counts only among those with all committed entries, because writes wait while the
        successor catches up.
        """

        def merit(replica: ReplicaStatus) -> tuple[int, int, int, str]:
            rank = self.successor_ranks.get(replica.node, len(self.replicas))
            match = replica.match_index
            return min(match, self.commit_index), -rank, match, replica.replica_id

        able = [replica for replica in self.replicas if replica.replica_id in replica_ids]
        return max(able, key=merit).replica_id if able else None


@dataclasses.dataclass(frozen=True, slots=True)
class PackNeed:
    """A pack that a replica must hold before it appends the log entry that adds the pack."""

    repository_id: str
    digest: bytes
    index_digest: bytes
    pack_bytes: int
    index_bytes: int
    request_id: bytes = dataclasses.field(default=b"", compare=False)  # for log lines


class ApplySink(Protocol):
    """The queue to the apply thread, which applies committed entries to the state machine."""

    def submit(self, group: int, entries: Sequence[Entry]) -> None:
        """Queues committed log entries for the apply thread, in order. Called on the Raft thread;
        never blocks.

        The entries are committed and durable in the local journal. Once they are applied the sink
        calls `RaftHost.applied(group, up_to_index, results)`.
        """


class PackGate(Protocol):
    """Lets a replica append an entry only once it durably holds the packs that the entry adds."""

    def missing(self, group: int, data: bytes) -> Sequence[PackNeed]:
        """Returns the packs that the command in `data` adds and that this node does not have.

        Called on the Raft thread.
        """

    def lost(self, group: int, needs: Sequence[PackNeed]) -> bool:
        """Returns whether all these packs are unobtainable: fetching them was tried, and no
        reachable node had them.
        """

    def want(self, group: int, needs: Sequence[PackNeed], from_replica: str) -> None:
        """Starts fetching the missing packs, and calls `RaftHost.packs_arrived(group)` afterwards.

        Never blocks.
        """

    def scope(self, data: bytes) -> str:
        """Returns which reads must wait until a serialized command is applied: those of one
        repository (its id), all (`EVERY_SCOPE`), or none ("").

        Called on the Raft thread.
        """

    def may_use_reserve(self, data: bytes) -> bool:
        """Returns whether the command may use the reserved disk space, so that a leader accepts it
        even when space is low.

        Called on the Raft thread.
        """


class DiskSpace(Protocol):
    """Reports whether this node's disk is low or full.

    The Raft thread calls its methods, so they must return quickly.
    """

    def low(self) -> bool:
        """Returns whether free space is below the reserve, so that no new write may begin."""

    def full(self) -> bool:
        """Returns whether free space is so low that even peers' data is refused."""


class AmpleSpace:
    """A `DiskSpace` that always reports enough space, for a Raft host without a disk."""

    def low(self) -> bool:
        return False

    def full(self) -> bool:
        return False


class SnapshotClient(Protocol):
    """Fetches a snapshot when this node needs entries that the leader's log has dropped."""

    def offered(
        self, group: int, index_min: int, configuration: log_pb2.Configuration, leader: str
    ) -> None:
        """Requests the download of a snapshot at `index_min` or later, which `leader` has offered.
        Frequent; never blocks.
        """


class RaftTransport(Protocol):
    """Ordered, duplicate-free message streams to the other replicas."""

    def send(self, to_replica: str, messages: Sequence[peer_pb2.GroupMessage]) -> None:
        """Queues messages, or drops them when not connected. Thread-safe, never blocks."""

    def set_replicas(self, replicas: Sequence[log_pb2.Replica]) -> None:
        """Sets the replicas to stay connected to: those of all groups' configurations."""


class RaftConfig(BaseModel):
    """Timing and limits of the Raft engine; the same on every node of a cluster."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    # Fixed limits, which are no keys. The simulator lowers them to reach their edge cases.
    proposal_queue_max: ClassVar[int] = 4096  # waiting in one group; more are refused
    proposal_queue_bytes_max: ClassVar[int] = 64 * 1024**2
    append_batch_bytes_max: ClassVar[int] = 256 * 1024  # in one message; a larger entry goes alone
    append_inflight_max: ClassVar[int] = 64  # messages to one follower before the leader waits
    apply_backlog_max: ClassVar[int] = 4096  # entries handed to apply, and not yet applied
    apply_backlog_bytes_max: ClassVar[int] = 64 * 1024**2
    # With a longer log a new replica gets a snapshot, which omits the packs that were merged since.
    replayed_entries_max: ClassVar[int] = 16
    snapshot_fetches_max: ClassVar[int] = 4  # packs that a replica pulls at once

    heartbeat_interval_s: float = Field(
        0.1, gt=0, description="Seconds between a leader's heartbeats."
    )
    election_timeout_s_min: float = Field(
        0.5, gt=0, description="Shortest silence after which a follower may start an election."
    )
    election_timeout_s_max: float = Field(
        1.0, gt=0, description="Longest silence after which a follower may start an election."
    )
    leader_fallback_timeout_s: float = Field(
        1.5, gt=0, description="A leader out of contact with a majority for this long steps down."
    )
    command_bytes_max: int = Field(
        3_145_728,
        gt=0,
        le=_ENTRY_BYTES_MAX,
        description="Largest command accepted into a log, bytes.",
    )
    compaction_entries_min: int = Field(
        50_000, gt=0, description="A group's log is compacted at this many entries."
    )
    compaction_bytes_min: int = Field(
        67_108_864, gt=0, description="A group's log is compacted at this size, to half or less."
    )
    trailing_entries: int = Field(
        10_000,
        ge=0,
        description="Entries kept by compaction; a replica that lags by fewer needs no snapshot.",
    )
    catch_up_bytes_max: int | None = Field(
        None,
        ge=0,
        description="Size up to which the journal grows, despite the three keys above, to keep the "
        "entries that an absent or lagging member lacks. Default: 3 GiB, or 0 if one of those "
        "keys is set.",
    )
    snapshot_bytes_per_s: int = Field(
        104_857_600, ge=0, description="Rate at which a replica pulls a snapshot; 0: no limit."
    )

    @property
    def catch_up_bytes(self) -> int:
        """The most bytes of log to retain for a lagging replica: `catch_up_bytes_max` if set, else
        3 GiB, or 0 if a compaction threshold is set explicitly.
        """
        if self.catch_up_bytes_max is not None:
            return self.catch_up_bytes_max
        limits = {"compaction_entries_min", "compaction_bytes_min", "trailing_entries"}
        return 0 if limits & self.model_fields_set else 3 * 1024**3

    @model_validator(mode="after")
    def _timeouts_are_ordered(self) -> RaftConfig:
        if self.election_timeout_s_min <= 3 * self.heartbeat_interval_s:
            raise ValueError("election_timeout_s_min must be above 3 * heartbeat_interval_s")
        if self.election_timeout_s_max <= self.election_timeout_s_min:
            raise ValueError("election_timeout_s_max must be above election_timeout_s_min")
        if self.leader_fallback_timeout_s < self.election_timeout_s_max:
            raise ValueError("leader_fallback_timeout_s must be at least election_timeout_s_max")
        if self.trailing_entries >= self.compaction_entries_min:
            raise ValueError("trailing_entries must be below compaction_entries_min")
        return self
