"""Encodes and decodes a log entry: its kind, when the leader appended it, and its payload.

Owns the framing, which pysyncobj's first byte begins: 0 a command, 1 a no-op, 2 a configuration.
Then come 8 bytes, big-endian: Unix time in ms (log_time.py). Only the entry at index 1, the same in
every log, is the single byte that pysyncobj writes. Nothing is pickled (defect X2): type 3,
pysyncobj's VERSION, and everything unknown are refused.
"""

import struct
import zlib
from typing import NamedTuple

from google.protobuf.message import DecodeError

from quorepo.cluster.raft.interface import Entry, EntryKind
from quorepo.internal.v1 import log_pb2

COMMAND = 0
NO_OP = 1
CONFIGURATION = 2

# What stands at index 1 of every log, with term 0: pysyncobj's own beginning of a journal.
FIRST_ENTRY = bytes([NO_OP])

_HEADER = struct.Struct(">BQ")
_KINDS: dict[int, EntryKind] = {COMMAND: "command", NO_OP: "noop", CONFIGURATION: "configuration"}


class EntryId(NamedTuple):
    """Identifies a log entry by index, term and checksum.

    The checksum tells entries apart even if their leader was rolled back to a VM snapshot
    (cluster/raft/reverts.py).
    """

    index: int  # type: ignore[assignment]
    term: int
    checksum: int  # 0: unknown


def checksum_of(data: bytes) -> int:
    """Returns the checksum of an entry for its EntryId, which is never 0."""
    return zlib.crc32(data) or 1


def encode_entry(kind: int, time_ms: int, payload: bytes) -> bytes:
    """Serializes a log entry: a header with its kind and time, then the payload."""
    return _HEADER.pack(kind, time_ms) + payload


def decode_entry(group: int, index: int, term: int, data: bytes) -> Entry:
    """Returns a log entry as the state machine sees it. Raises ValueError when it is not one."""
    if index == 1 and data == FIRST_ENTRY:
        return Entry(group, index, term, 0, "noop", b"")
    if len(data) < _HEADER.size:
        raise ValueError(f"log entry {index} has only {len(data)} bytes")
    kind, time_ms = _HEADER.unpack_from(data)
    if kind not in _KINDS:
        raise ValueError(f"log entry {index} has unknown type {kind}")
    return Entry(group, index, term, time_ms, _KINDS[kind], data[_HEADER.size :])


def check_entry(index: int, data: bytes) -> None:
    """Raises ValueError unless `data`, which a peer sent, is a well-formed log entry for `index` >
    1.
    """
    if len(data) < _HEADER.size:
        raise ValueError(f"log entry {index} has only {len(data)} bytes")
    if data[0] not in _KINDS:
        raise ValueError(f"log entry {index} has unknown type {data[0]}")
    if data[0] == CONFIGURATION:
        decode_configuration(data)


def is_command(data: bytes) -> bool:
    """Returns whether a serialized log entry holds a command for the state machine."""
    return data[0] == COMMAND


def is_configuration(data: bytes) -> bool:
    """Returns whether the entry changes the set of replicas."""
    return data[0] == CONFIGURATION


def payload_of(data: bytes) -> bytes:
    """Returns a serialized entry's payload, without its header."""
    return data[_HEADER.size :]


def decode_configuration(data: bytes) -> log_pb2.Configuration:
    """Returns the configuration in an entry.

    Raises ValueError if it does not parse or has no voter.
    """
    try:
        configuration = log_pb2.Configuration.FromString(payload_of(data))
    except DecodeError as error:
        raise ValueError(f"a configuration entry does not parse: {error}") from error
    if not any(replica.votes for replica in configuration.replicas):
        raise ValueError("a configuration entry has no voters")
    return configuration
