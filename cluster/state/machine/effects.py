"""Types and helpers for all command handlers of the state machine: their input, their result, and
revision checksums.

Pure: no clock, no randomness, no environment, no I/O beyond the connection that the context
carries.
"""

import dataclasses
import hashlib
import sqlite3
from collections.abc import Iterable

from quorepo.cluster.state.machine.batch import Batch
from quorepo.internal.v1 import log_pb2
from quorepo.storage.objectformat import ObjectFormat

PackPromotion = tuple[str, bytes, ObjectFormat]
PackStorage = tuple[str, log_pb2.PackAddition, ObjectFormat]


@dataclasses.dataclass(frozen=True, slots=True)
class Applied:
    """The result of applying one log entry, and the file operations that the caller must do.

    Before the SQLite commit, the caller puts the packs in `promote` and `store` into their
    repositories. The bytes of the packs in `store` come from the entry itself. `source` names a
    repository that already has all packs in `promote`, which saves a search. Once the commit is
    durable, the caller retires the repositories in `retire` and the packs (repository id, digest)
    in `retire_packs`. All operations must be idempotent, because they are repeated after a crash.

    `differs` names a repository whose checksum at this revision was different on the proposer's
    node, so one of the two states is wrong. `lfs_oids` lists the LFS files that the disk must have
    from now on.
    """

    result: log_pb2.Result | None = None  # None for entries that are no command
    promote: tuple[PackPromotion, ...] = ()
    source: str = ""
    store: tuple[PackStorage, ...] = ()
    retire: tuple[str, ...] = ()
    retire_packs: tuple[tuple[str, bytes], ...] = ()
    differs: str = ""
    lfs_oids: tuple[bytes, ...] = ()


@dataclasses.dataclass(frozen=True, slots=True)
class Context:
    """What the state machine needs to apply one command: database, log index, time and actor."""

    connection: sqlite3.Connection
    batch: Batch
    log_index: int
    time_ms: int  # log time
    actor: str
    request_id: bytes
    actor_label: str = ""


def object_format_of(value: int) -> ObjectFormat | None:
    """Returns the object format of a protobuf or database value; None for an unknown one."""
    if value == log_pb2.OBJECT_FORMAT_SHA1:
        return ObjectFormat.SHA1
    if value == log_pb2.OBJECT_FORMAT_SHA256:
        return ObjectFormat.SHA256
    return None


def next_checksum(previous: bytes, fields: Iterable[bytes]) -> bytes:
    """Returns the SHA-256 of the previous checksum and the fields, each prefixed by its length in 8
    bytes.
    """
    digest = hashlib.sha256(previous)
    for field in fields:
        digest.update(len(field).to_bytes(8, "big"))
        digest.update(field)
    return digest.digest()
