"""The rows of the state as plain values for readers. Object ids and ref names are raw bytes."""

import dataclasses
from collections.abc import Sequence
from typing import Any, NamedTuple

from quorepo.storage.objectformat import ObjectFormat


class RefRow(NamedTuple):
    """A git ref's full name, and the object id that it points to.

    What an annotated tag peels to is not known here: it lies in the packs.
    """

    name: bytes
    oid: bytes


class PackRow(NamedTuple):
    """A pack of a repository; see PackAddition in log.proto."""

    digest: bytes  # SHA-256 of the pack file
    index_digest: bytes  # SHA-256 of the .idx file
    pack_bytes: int
    index_bytes: int
    object_count: int
    thin_bytes: int  # where the client's part ends; for a merged pack, see `merged_thin_bytes`
    thin_object_count: int
    added_counter: int  # revision counter of the transaction that added it, or INHERITED_COUNTER
    arrived_ms: int = 0  # log time at which its youngest object was pushed


class PackUse(NamedTuple):
    """The number and size of a repository's packs, without those that a fork inherited."""

    repository_id: str
    pack_count: int
    pack_bytes: int
    repeated_bytes: int  # of objects that are in another pack too: bases of completed thin packs
    counter: int  # of the repository's revision
    oldest_ms: int  # log time at which the oldest pack arrived, inherited or not
    inherited_count: int


@dataclasses.dataclass(frozen=True, slots=True)
class PruneRoots:
    """The current and recent ref targets whose objects a prune must keep, at one revision."""

    counter: int
    prune_epoch: int
    deleted: bool
    tips: tuple[bytes, ...]  # what refs point to
    recent: tuple[bytes, ...]  # what refs pointed to after the time that was asked for
    packs: tuple[PackRow, ...]  # the oldest first


@dataclasses.dataclass(frozen=True, slots=True)
class PruneChanges:
    """A repository's current packs, and the objects that its refs were set to while a prune was
    being prepared.

    They may need objects that a prune would drop.
    """

    counter: int
    prune_epoch: int
    deleted: bool
    roots: tuple[bytes, ...]  # what refs have been made to point to since
    packs: tuple[bytes, ...]  # digests of all packs


class RefChangeRow(NamedTuple):
    """One change of one ref."""

    counter: int  # revision counter that the change led to
    log_index: int
    time_ms: int  # log time
    actor: str
    name: bytes
    old_oid: bytes | None
    new_oid: bytes | None


class TransactionRow(NamedTuple):
    """A record in the history: one atomic change that gave a repository its next revision."""

    log_index: int
    repository_id: str
    incarnation: int
    counter: int  # revision counter that it led to
    kind: str
    time_ms: int  # log time
    actor: str
    request_id: bytes
    # Transactions of one repository can share a log entry.
    place: int = 0  # how many of them come before this one
    is_last: bool = True
    actor_label: str = ""


class PathRow(NamedTuple):
    """Which repository a path names, and the group that has it."""

    path: str
    repository_id: str
    group: int
    created_ms: int


class NodeRow(NamedTuple):
    """A node's addresses and version, as it last registered them."""

    name: str
    replica_id: str
    peer_address: str
    http_url: str
    grpc_address: str
    metrics_url: str
    version: str
    registered_ms: int


@dataclasses.dataclass(frozen=True, slots=True)
class RepositoryRow:
    """The metadata of a live or deleted repository, such as its revision and HEAD."""

    repository_id: str
    incarnation: int
    counter: int
    object_format: ObjectFormat
    head: bytes  # full name of the branch HEAD points to, born or not
    prune_epoch: int
    checksum: bytes  # rolling; equal on all replicas at the same revision
    created_ms: int
    deleted_ms: int | None
    detached_head: bytes | None = None  # HEAD points to this object id instead of `head`
    description: str = ""
    read_only: int = 0  # 1: refs can't be changed
    purge_ms: int | None = None  # of a tombstone: from then on it can't be taken back
    deleted_path: str | None = None  # of a tombstone: the path that named it
    forked_from: str | None = None  # repository id of a fork's source
    head_open: int = 0  # 1: the first branches that are created decide `head`
    is_undecided: bool = False  # it is empty, and its first push may choose another format

    @property
    def deleted(self) -> bool:
        """Whether the repository is deleted."""
        return self.deleted_ms is not None

    @property
    def revision(self) -> tuple[int, int]:
        """The repository's revision, as (incarnation, counter)."""
        return self.incarnation, self.counter


@dataclasses.dataclass(frozen=True, slots=True)
class RepositorySnapshot:
    """A consistent view of a repository's metadata, refs and packs."""

    repository: RepositoryRow
    refs: list[RefRow]  # sorted by name
    packs: list[PackRow]  # the oldest first
    generation: int  # of the state file that was read
    applied_index: int


@dataclasses.dataclass(frozen=True, slots=True)
class KnownPacks:
    """The packs that a reader knows from an earlier read, so that it reads only new rows."""

    repository: RepositoryRow
    generation: int  # of the state file that was read
    packs: tuple[PackRow, ...]


@dataclasses.dataclass(frozen=True, slots=True)
class RepositoryChanges:
    """A repository's metadata and packs, and the refs that changed since an older revision."""

    repository: RepositoryRow
    refs: dict[bytes, bytes | None]  # by name, None: gone
    packs: list[PackRow]  # the oldest first


def repository_row(row: Sequence[Any]) -> RepositoryRow:
    """Builds a RepositoryRow from columns in field order, with the object format as a number."""
    identity, incarnation, counter, number, *rest = row
    rest.append(number == 0)  # `UNDECIDED_FORMAT`
    return RepositoryRow(identity, incarnation, counter, ObjectFormat.from_number(number), *rest)
