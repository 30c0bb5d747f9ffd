"""The types of the messages that the replicas of a Raft group exchange.

Owns what each field means. Types and fields are named as in
`protos/quorepo/internal/v1/peer.proto`.

`Message` is a union tagged by "type". Its members are dicts, because pysyncobj builds two of them
itself, and a dict literal is cheaper than an instance of a class.
"""

import enum
from typing import Literal, NotRequired, TypedDict

from quorepo.cluster.raft.entries import EntryId
from quorepo.cluster.raft.journal import LogEntry
from quorepo.internal.v1 import log_pb2


class Refusal(enum.IntEnum):
    """The reason why a command was certainly not appended to the log.

    Reasons that pysyncobj also knows have the same numbers as in its FAIL_REASON.
    """

    QUEUE_FULL = 1
    NO_LEADER = 2
    NOT_LEADER = 4
    DENIED = 6
    PACKS_MISSING = 100
    LEADER_LEAVING = 101  # the leadership is being transferred
    DISK_FULL = 102  # of the leader, or of so many followers that nothing could be committed

    @property
    def reason(self) -> str:
        """Returns the refusal's name in lower case with hyphens, as used in `Proposal.reason`."""
        return self.name.lower().replace("_", "-")


class Header(TypedDict):
    """The fields that all Raft messages share, such as the sender's term."""

    term: int  # the sender's current term, except in PreVoteGranted and Reminder
    # The sender's Unix time. It is present only in transit: `Engine.send` adds it, and
    # `RaftGroup.receive` removes it.
    clock_ms: NotRequired[int]
    # The end of the sender's log, in transit too. An append names its previous entry instead.
    last_entry: NotRequired[EntryId]


# ---- elections


class PreVote(Header):
    """Asks whether the receiver would vote for the sender, which has not raised its term yet."""

    type: Literal["pre_vote"]
    last_log_index: int  # of the sender's last entry
    last_log_term: int  # of that entry


class PreVoteGranted(Header):
    """Grants a pre-vote, and echoes the request's `term`. It binds the sender to nothing."""

    type: Literal["pre_vote_granted"]


class RequestVote(Header):
    """Asks for a vote in `term` (Raft 5.2). pysyncobj builds it, so its keys must stay."""

    type: Literal["request_vote"]
    last_log_index: int  # of the candidate's last entry
    last_log_term: int  # of that entry


class VoteGranted(Header):
    """Grants the sender's vote in `term`. The vote is already durable."""

    type: Literal["vote_granted"]


class TermNotice(Header):
    """Rejects a message of an older term, so that its sender steps down (Raft 5.1)."""

    type: Literal["term_notice"]


class Reminder(Header):
    """Tells a peer which term and entries it has acknowledged, so that it can detect that it was
    rolled back.

    It travels as a term notice with a term that the receiver already has.
    """

    type: Literal["reminder"]
    acked_index: int  # acknowledged in `term`
    committed_index: int  # acknowledged and committed, in any term
    # The terms of those two entries; 0 if the sender no longer knows.
    acked_entry_term: int
    committed_entry_term: int


class TimeoutNow(Header):
    """Asks the target of a leadership transfer to start an election immediately."""

    type: Literal["timeout_now"]


# ---- replication


class AppendEntries(Header):
    """Carries the leader's entries and commit index to a follower (Raft 5.3)."""

    type: Literal["append_entries"]
    commit_index: int  # the leader's; it may lie beyond `entries`
    prev_log_index: int  # of the entry before `entries`; at least 1, which all logs share
    prev_log_term: int  # of that entry
    prev_checksum: int  # of that entry; 0: unknown
    # Empty in a heartbeat. Indexes are consecutive; terms never fall, and none is above `term`.
    entries: list[LogEntry]
    quiet: bool  # only the commit index is new: the follower replies only to reject the append
    # The oldest entry that some member needs to catch up. Followers keep it too, because they may
    # lead next. 0: none.
    needed_index: int


class AppendReply(Header):
    """A follower's reply that acknowledges or rejects an AppendEntries message. It also reports
    that packs or a snapshot have arrived.
    """

    type: Literal["append_reply"]
    success: bool  # the follower's log durably matches the leader's up to `next_index` - 1
    next_index: int  # the entry to send next, at least 2; only a hint in a rejection
    prev_log_index: int  # echoes the append's, so that the leader can ignore a stale rejection
    applied_index: int  # the follower's, for the status
    # The follower lacks the packs or the disk space for its next entry. The leader sends no entries
    # until a reply clears this.
    waits_for_packs: bool
    disk_full: bool  # the follower appends no commands
    disk_low: bool  # the follower's disk is below its reserve, so it should not lead


class SnapshotOffer(Header):
    """Asks a follower to fetch a snapshot. The leader resends it with each heartbeat."""

    type: Literal["snapshot_offer"]
    index: int  # the snapshot must include this entry; at least 1
    index_term: int  # of that entry; not above `term`
    configuration: log_pb2.Configuration  # the leader's current one; it has at least one voter


# ---- proposals


class Forward(Header):
    """Passes a follower's proposal to the leader. The receiver never forwards it again."""

    type: Literal["forward"]
    forward_id: int  # 64 random bits for each attempt
    data: bytes  # the command, without an entry's framing


class ForwardReply(Header):
    """Reports where a forwarded command was appended, or why it certainly was not."""

    type: Literal["forward_reply"]
    forward_id: int  # echoes the request's
    error: Refusal | None  # None: appended, which does not mean committed
    log_index: int  # of the new entry, at least 2; 0 with an error
    log_term: int  # of the new entry, at least 1; 0 with an error


# ---- linearizable reads


class ReadIndexRequest(Header):
    """Asks the leader for a read index (dissertation, 6.4)."""

    type: Literal["read_index_request"]
    read_id: int  # 64 random bits; a retry keeps them, so that a late reply counts
    changes_after: int  # also list the scopes that entries after this index change; 0: no list


class ReadIndexReply(Header):
    """Returns a read index, or refuses the request."""

    type: Literal["read_index_reply"]
    read_id: int  # echoes the request's
    index: int  # the read index; 0: refused, because the sender does not lead or its queue is full
    changes: dict[str, int]  # the index of each scope's last change after `changes_after`
    changes_up_to: int  # the last entry that `changes` covers; 0: no list, and `changes` is empty


class LeadershipPing(Header):
    """Asks a voter to confirm that `term` is still the newest that it knows."""

    type: Literal["leadership_ping"]
    round: int  # the leader's newest round of confirmation; it counts from 1


class LeadershipPong(Header):
    """A voter's reply to a leader's ping, which confirms that it knows no newer term."""

    type: Literal["leadership_pong"]
    round: int  # echoes the ping's; it also confirms all earlier rounds


Message = (
    PreVote
    | PreVoteGranted
    | RequestVote
    | VoteGranted
    | TermNotice
    | Reminder
    | TimeoutNow
    | AppendEntries
    | AppendReply
    | SnapshotOffer
    | Forward
    | ForwardReply
    | ReadIndexRequest
    | ReadIndexReply
    | LeadershipPing
    | LeadershipPong
)
