"""Messages: what is sent comes back the same, and nonsense stops at the door."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.raft.raft_cluster import voter

from quorepo.cluster.raft.entries import (
    COMMAND,
    CONFIGURATION,
    FIRST_ENTRY,
    NO_OP,
    EntryId,
    check_entry,
    decode_entry,
    encode_entry,
)
from quorepo.cluster.raft.messages import Message, Refusal
from quorepo.cluster.raft.wire import (
    WireError,
    decode_message,
    encode_message,
)
from quorepo.internal.v1 import log_pb2, peer_pb2

GROUP = log_pb2.Configuration(replicas=[voter("a"), voter("b", votes=False)]).SerializeToString()
REFUSED = {"type": "forward_reply", "forward_id": 7, "log_index": 0, "log_term": 0}

EVERY_MESSAGE: list[Message] = [
    {"type": "pre_vote", "last_log_index": 9, "last_log_term": 3},
    {"type": "pre_vote_granted"},
    {"type": "request_vote", "last_log_index": 9, "last_log_term": 3},
    {"type": "vote_granted"},
    {
        "type": "append_entries",
        "commit_index": 4,
        "prev_log_index": 5,
        "prev_log_term": 2,
        "prev_checksum": 2**32 - 1,
        "entries": [
            (encode_entry(NO_OP, 1, b""), 6, 2),
            (encode_entry(COMMAND, 2, b"\x00command"), 7, 3),
            (encode_entry(CONFIGURATION, 3, GROUP), 8, 3),
        ],
        "quiet": False,
        "needed_index": 0,
    },
    {
        "type": "append_entries",
        "commit_index": 0,
        "prev_log_index": 1,
        "prev_log_term": 0,
        "prev_checksum": 0,
        "entries": [],
        "quiet": True,
        "needed_index": 3,
    },
    {
        "type": "append_reply",
        "success": True,
        "next_index": 8,
        "prev_log_index": 5,
        "applied_index": 3,
        "waits_for_packs": True,
        "disk_full": False,
        "disk_low": True,
    },
    {
        "type": "append_reply",
        "success": False,
        "next_index": 2,
        "prev_log_index": 5,
        "applied_index": 0,
        "waits_for_packs": False,
        "disk_full": True,
        "disk_low": False,
    },
    {"type": "term_notice"},
    {
        "type": "reminder",
        "acked_index": 0,
        "committed_index": 0,
        "acked_entry_term": 0,
        "committed_entry_term": 0,
    },
    {
        "type": "reminder",
        "acked_index": 9,
        "committed_index": 8,
        "acked_entry_term": 3,
        "committed_entry_term": 2,
        "last_entry": EntryId(9, 3, 77),
    },
    {"type": "timeout_now"},
    {"type": "forward", "forward_id": 2**64 - 1, "data": b"x"},
    {"type": "forward_reply", "forward_id": 7, "log_index": 12, "log_term": 3, "error": None},
    {**REFUSED, "error": Refusal.PACKS_MISSING},
    {**REFUSED, "error": Refusal.QUEUE_FULL},
    {**REFUSED, "error": Refusal.NOT_LEADER},
    {**REFUSED, "error": Refusal.DENIED},
    {**REFUSED, "error": Refusal.DISK_FULL},
    {"type": "read_index_request", "read_id": 2**64 - 1, "changes_after": 3},
    {
        "type": "read_index_reply",
        "read_id": 5,
        "index": 17,
        "changes": {"a": 9},
        "changes_up_to": 16,
    },
    {"type": "leadership_ping", "round": 3},
    {"type": "leadership_pong", "round": 3},
    {
        "type": "snapshot_offer",
        "index": 900,
        "index_term": 2,
        "configuration": log_pb2.Configuration.FromString(GROUP),
    },
]


@pytest.mark.parametrize("message", EVERY_MESSAGE, ids=lambda message: message["type"])
def test_every_message_survives_encoding_and_decoding(message: Message) -> None:
    sent = {**message, "term": 3, "clock_ms": 1_800_000_000_000}
    data = encode_message(12, sent).SerializeToString()
    received = peer_pb2.GroupMessage.FromString(data)
    assert received.group == 12
    assert decode_message(received) == sent


def test_sample_messages_cover_every_message_kind_of_the_peer_protocol() -> None:
    kinds = {
        encode_message(0, {**m, "term": 1, "clock_ms": 1}).WhichOneof("kind") for m in EVERY_MESSAGE
    }
    declared = peer_pb2.GroupMessage.DESCRIPTOR.oneofs_by_name["kind"].fields
    assert kinds == {field.name for field in declared}


def test_refusals_for_a_missing_or_departing_leader_are_encoded_as_the_not_leader_error() -> None:
    for refusal in (Refusal.NO_LEADER, Refusal.LEADER_LEAVING):
        message = {**REFUSED, "error": refusal}
        sent = encode_message(1, {**message, "term": 1, "clock_ms": 1})
        assert decode_message(sent)["error"] is Refusal.NOT_LEADER


def append(
    *entries: tuple[int, int, bytes], prev: tuple[int, int] = (5, 2), term: int = 3
) -> object:
    message = peer_pb2.GroupMessage(group=1, term=term)
    message.append_entries.prev_log_index, message.append_entries.prev_log_term = prev
    for index, entry_term, data in entries:
        message.append_entries.entries.add(index=index, term=entry_term, data=data)
    return message


GOOD = encode_entry(COMMAND, 0, b"c")


@pytest.mark.parametrize(
    "message",
    [
        peer_pb2.GroupMessage(group=1, term=1),
        append((7, 3, GOOD)),  # a gap
        append((5, 3, GOOD)),  # an overlap
        append((6, 3, GOOD), (6, 3, GOOD)),
        append((6, 4, GOOD)),  # an entry of a term to come
        append((6, 1, GOOD)),  # terms that fall
        append((6, 3, GOOD), (7, 2, GOOD)),
        append((6, 3, b"")),
        append((6, 3, FIRST_ENTRY)),
        append((6, 3, encode_entry(3, 0, b"\x80\x04K\x01."))),  # pysyncobj's VERSION: a pickle
        append((6, 3, encode_entry(255, 0, b""))),
        append((6, 3, encode_entry(CONFIGURATION, 0, b"\xff\xff"))),
        append((6, 3, encode_entry(CONFIGURATION, 0, b""))),  # nobody would vote
        append(prev=(0, 0)),
        peer_pb2.GroupMessage(group=1, append_reply=peer_pb2.AppendReply(success=True)),
        peer_pb2.GroupMessage(group=1, forward_reply=peer_pb2.ForwardReply(forward_id=1)),
    ],
)
def test_inconsistent_message_raises_wire_error(message: peer_pb2.GroupMessage) -> None:
    with pytest.raises(WireError):
        decode_message(message)


@given(st.binary(max_size=200))
def test_arbitrary_bytes_decode_or_raise_wire_error(data: bytes) -> None:
    """Never anything else: no other exception may reach the Raft thread."""
    try:
        message = peer_pb2.GroupMessage.FromString(data)
    except Exception:
        return
    try:
        decode_message(message)
    except WireError:
        return


@given(st.sampled_from([COMMAND, NO_OP]), st.integers(0, 2**63), st.binary(max_size=50))
def test_entries_survive_encoding_and_decoding(kind: int, time_ms: int, payload: bytes) -> None:
    data = encode_entry(kind, time_ms, payload)
    check_entry(2, data)
    entry = decode_entry(4, 9, 3, data)
    assert (entry.group, entry.index, entry.term) == (4, 9, 3)
    assert (entry.time_ms, entry.data) == (time_ms, payload)
    assert entry.kind == ("noop" if kind == NO_OP else "command")


def test_initial_log_entry_decodes_as_a_noop_with_timestamp_zero() -> None:
    entry = decode_entry(1, 1, 0, FIRST_ENTRY)
    assert (entry.kind, entry.time_ms, entry.data) == ("noop", 0, b"")
