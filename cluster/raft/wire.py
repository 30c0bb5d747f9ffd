"""Converts Raft messages between protobuf and the typed dicts of messages.py.

Owns the translation and the check of everything that a peer says. Every message carries a term
(defect S6); nothing is pickled (X2). A message that contradicts itself raises WireError and is
dropped, before it touched any state.
"""

from collections.abc import Callable
from typing import assert_never

from quorepo.cluster.raft.entries import EntryId, check_entry
from quorepo.cluster.raft.messages import (
    AppendEntries,
    AppendReply,
    Forward,
    ForwardReply,
    Header,
    Message,
    PreVote,
    ReadIndexReply,
    Refusal,
    Reminder,
    RequestVote,
    SnapshotOffer,
    TermNotice,
)
from quorepo.internal.v1 import peer_pb2


class WireError(ValueError):
    """Raised for a Raft message that no correct replica would send."""


_TO_FORWARD_ERROR = {
    Refusal.QUEUE_FULL: peer_pb2.FORWARD_ERROR_QUEUE_FULL,
    Refusal.NO_LEADER: peer_pb2.FORWARD_ERROR_NOT_LEADER,
    Refusal.NOT_LEADER: peer_pb2.FORWARD_ERROR_NOT_LEADER,
    Refusal.LEADER_LEAVING: peer_pb2.FORWARD_ERROR_NOT_LEADER,
    Refusal.DENIED: peer_pb2.FORWARD_ERROR_DENIED,
    Refusal.PACKS_MISSING: peer_pb2.FORWARD_ERROR_PACKS_MISSING,
    Refusal.DISK_FULL: peer_pb2.FORWARD_ERROR_DISK_FULL,
}
_FROM_FORWARD_ERROR = {
    peer_pb2.FORWARD_ERROR_QUEUE_FULL: Refusal.QUEUE_FULL,
    peer_pb2.FORWARD_ERROR_NOT_LEADER: Refusal.NOT_LEADER,
    peer_pb2.FORWARD_ERROR_DENIED: Refusal.DENIED,
    peer_pb2.FORWARD_ERROR_PACKS_MISSING: Refusal.PACKS_MISSING,
    peer_pb2.FORWARD_ERROR_DISK_FULL: Refusal.DISK_FULL,
}


def encode_message(group: int, message: Message) -> peer_pb2.GroupMessage:
    """Returns the protobuf form of a message that `Engine.send` has stamped with its clock."""
    out = peer_pb2.GroupMessage(group=group, term=message["term"], clock_ms=message["clock_ms"])
    if last_entry := message.get("last_entry"):
        out.last_index, out.last_term, out.last_checksum = last_entry

    match message["type"]:  # the frequent types first
        case "append_entries":
            _encode_append_entries(out, message)
        case "append_reply":
            _encode_append_reply(out, message)
        case "read_index_request":
            out.read_index_request.read_id = message["read_id"]
            out.read_index_request.changes_after = message["changes_after"]
        case "read_index_reply":
            _encode_read_index_reply(out, message)
        case "leadership_ping":
            out.leadership_ping.round = message["round"]
        case "leadership_pong":
            out.leadership_pong.round = message["round"]
        case "forward":
            out.forward.forward_id = message["forward_id"]
            out.forward.data = message["data"]
        case "forward_reply":
            _encode_forward_reply(out, message)
        case "snapshot_offer":
            _encode_snapshot_offer(out, message)
        case "pre_vote":
            out.pre_vote.last_log_index = message["last_log_index"]
            out.pre_vote.last_log_term = message["last_log_term"]
        case "request_vote":
            out.request_vote.last_log_index = message["last_log_index"]
            out.request_vote.last_log_term = message["last_log_term"]
        case "pre_vote_granted":
            out.pre_vote_granted.SetInParent()
        case "vote_granted":
            out.vote_granted.SetInParent()
        case "term_notice":
            out.term_notice.SetInParent()
        case "reminder":
            reminder = out.term_notice.reminder
            reminder.acked_index = message["acked_index"]
            reminder.committed_index = message["committed_index"]
            reminder.acked_entry_term = message["acked_entry_term"]
            reminder.committed_entry_term = message["committed_entry_term"]
        case "timeout_now":
            out.timeout_now.SetInParent()
        case _:
            assert_never(message)
    return out


def decode_message(message: peer_pb2.GroupMessage) -> Message:
    """Returns the typed form of a protobuf message. Raises WireError."""
    kind = message.WhichOneof("kind")
    if kind is None:
        raise WireError(f"a message for group {message.group} has no known kind")
    decoded = _DECODERS[kind](message)
    header: Header = decoded
    header["clock_ms"] = message.clock_ms
    if last_index := message.last_index:
        header["last_entry"] = EntryId(last_index, message.last_term, message.last_checksum)
    return decoded


# ---- to protobuf


def _encode_append_entries(out: peer_pb2.GroupMessage, message: AppendEntries) -> None:
    append = out.append_entries
    append.commit_index = message["commit_index"]
    append.prev_log_index = message["prev_log_index"]
    append.prev_log_term = message["prev_log_term"]
    append.prev_checksum = message["prev_checksum"]
    for data, index, term in message["entries"]:
        append.entries.add(index=index, term=term, data=data)
    append.quiet = message["quiet"]
    append.needed_index = message["needed_index"]
    append.SetInParent()


def _encode_append_reply(out: peer_pb2.GroupMessage, message: AppendReply) -> None:
    reply = out.append_reply
    reply.success = message["success"]
    reply.next_index = message["next_index"]
    reply.prev_log_index = message["prev_log_index"]
    reply.applied_index = message["applied_index"]
    reply.waits_for_packs = message["waits_for_packs"]
    reply.disk_full = message["disk_full"]
    reply.disk_low = message["disk_low"]
    reply.SetInParent()


def _encode_forward_reply(out: peer_pb2.GroupMessage, message: ForwardReply) -> None:
    reply = out.forward_reply
    reply.forward_id = message["forward_id"]
    if error := message["error"]:
        reply.error = _TO_FORWARD_ERROR[error]
    else:
        reply.log_index = message["log_index"]
        reply.log_term = message["log_term"]


def _encode_read_index_reply(out: peer_pb2.GroupMessage, message: ReadIndexReply) -> None:
    out.read_index_reply.read_id = message["read_id"]
    out.read_index_reply.index = message["index"]
    if message["changes_up_to"]:
        out.read_index_reply.changes.update(message["changes"])
        out.read_index_reply.changes_up_to = message["changes_up_to"]


def _encode_snapshot_offer(out: peer_pb2.GroupMessage, message: SnapshotOffer) -> None:
    offer = out.snapshot_offer
    offer.index = message["index"]
    offer.term = message["index_term"]
    offer.configuration.CopyFrom(message["configuration"])


# ---- from protobuf


def _decode_request_vote(message: peer_pb2.GroupMessage) -> RequestVote:
    request = message.request_vote
    return {
        "type": "request_vote",
        "term": message.term,
        "last_log_index": request.last_log_index,
        "last_log_term": request.last_log_term,
    }


def _decode_pre_vote(message: peer_pb2.GroupMessage) -> PreVote:
    request = message.pre_vote
    return {
        "type": "pre_vote",
        "term": message.term,
        "last_log_index": request.last_log_index,
        "last_log_term": request.last_log_term,
    }


def _decode_term_notice(message: peer_pb2.GroupMessage) -> TermNotice | Reminder:
    if not message.term_notice.HasField("reminder"):
        return {"type": "term_notice", "term": message.term}
    reminder = message.term_notice.reminder
    return {
        "type": "reminder",
        "term": message.term,
        "acked_index": reminder.acked_index,
        "committed_index": reminder.committed_index,
        "acked_entry_term": reminder.acked_entry_term,
        "committed_entry_term": reminder.committed_entry_term,
    }


def _decode_append_entries(message: peer_pb2.GroupMessage) -> AppendEntries:
    append = message.append_entries
    if append.prev_log_index < 1:
        raise WireError("an append begins before index 2, where all logs are the same")
    index, term = append.prev_log_index, append.prev_log_term
    entries = []
    for entry in append.entries:
        if entry.index != index + 1 or not term <= entry.term <= message.term:
            raise WireError(
                f"entry {entry.index} of term {entry.term} cannot follow entry {index} of term "
                f"{term} in an append of term {message.term}"
            )
        try:
            check_entry(entry.index, entry.data)
        except ValueError as error:
            raise WireError(str(error)) from error
        index, term = entry.index, entry.term
        entries.append((entry.data, index, term))
    return {
        "type": "append_entries",
        "term": message.term,
        "commit_index": append.commit_index,
        "prev_log_index": append.prev_log_index,
        "prev_log_term": append.prev_log_term,
        "prev_checksum": append.prev_checksum,
        "entries": entries,
        "quiet": append.quiet,
        "needed_index": append.needed_index,
    }


def _decode_append_reply(message: peer_pb2.GroupMessage) -> AppendReply:
    reply = message.append_reply
    if reply.next_index < 2:
        raise WireError(f"an append reply asks for entry {reply.next_index}")
    return {
        "type": "append_reply",
        "term": message.term,
        "success": reply.success,
        "next_index": reply.next_index,
        "prev_log_index": reply.prev_log_index,
        "applied_index": reply.applied_index,
        "waits_for_packs": reply.waits_for_packs,
        "disk_full": reply.disk_full,
        "disk_low": reply.disk_low,
    }


def _decode_forward(message: peer_pb2.GroupMessage) -> Forward:
    forward = message.forward
    return {
        "type": "forward",
        "term": message.term,
        "forward_id": forward.forward_id,
        "data": forward.data,
    }


def _decode_forward_reply(message: peer_pb2.GroupMessage) -> ForwardReply:
    reply = message.forward_reply
    # An error of a newer version is still "certainly not appended".
    error = _FROM_FORWARD_ERROR.get(reply.error, Refusal.NOT_LEADER) if reply.error else None
    if error is None and (reply.log_index < 2 or reply.log_term < 1):
        raise WireError("a forward reply has neither a position nor an error")
    return {
        "type": "forward_reply",
        "term": message.term,
        "forward_id": reply.forward_id,
        "error": error,
        "log_index": reply.log_index,
        "log_term": reply.log_term,
    }


def _decode_snapshot_offer(message: peer_pb2.GroupMessage) -> SnapshotOffer:
    offer = message.snapshot_offer
    if offer.index < 1 or offer.term > message.term:
        raise WireError(f"a snapshot of entry {offer.index} of term {offer.term} is offered")
    if not any(replica.votes for replica in offer.configuration.replicas):
        raise WireError("a snapshot is offered by a group without voters")
    return {
        "type": "snapshot_offer",
        "term": message.term,
        "index": offer.index,
        "index_term": offer.term,
        "configuration": offer.configuration,
    }


_DECODERS: dict[str, Callable[[peer_pb2.GroupMessage], Message]] = {
    "pre_vote": _decode_pre_vote,
    "pre_vote_granted": lambda message: {"type": "pre_vote_granted", "term": message.term},
    "request_vote": _decode_request_vote,
    "vote_granted": lambda message: {"type": "vote_granted", "term": message.term},
    "append_entries": _decode_append_entries,
    "append_reply": _decode_append_reply,
    "term_notice": _decode_term_notice,
    "timeout_now": lambda message: {"type": "timeout_now", "term": message.term},
    "forward": _decode_forward,
    "forward_reply": _decode_forward_reply,
    "read_index_request": lambda message: {
        "type": "read_index_request",
        "term": message.term,
        "read_id": message.read_index_request.read_id,
        "changes_after": message.read_index_request.changes_after,
    },
    "read_index_reply": lambda message: {
        "type": "read_index_reply",
        "term": message.term,
        "read_id": message.read_index_reply.read_id,
        "index": message.read_index_reply.index,
        "changes": dict(message.read_index_reply.changes),
        "changes_up_to": message.read_index_reply.changes_up_to,
    },
    "snapshot_offer": _decode_snapshot_offer,
    "leadership_ping": lambda message: {
        "type": "leadership_ping",
        "term": message.term,
        "round": message.leadership_ping.round,
    },
    "leadership_pong": lambda message: {
        "type": "leadership_pong",
        "term": message.term,
        "round": message.leadership_pong.round,
    },
}
