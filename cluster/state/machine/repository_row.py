"""A row of the table `repositories`. Pure, see apply.py."""

import dataclasses

from quorepo.cluster.state.machine.schema.special_values import UNDECIDED_FORMAT
from quorepo.internal.v1 import log_pb2

UPDATE_REPOSITORY = (
    "UPDATE repositories SET counter = ?, checksum = ?, head = ?, head_open = ?,"
    " deleted_ms = ?, detached_head = ?, description = ?, read_only = ?, purge_ms = ?,"
    " deleted_path = ? WHERE repository_id = ?"
)


@dataclasses.dataclass(frozen=True, slots=True)
class Repository:
    """A repository's metadata as the state machine uses it: a row of `repositories`."""

    repository_id: str
    incarnation: int
    counter: int
    object_format: int  # quorepo.internal.v1.ObjectFormat
    head: bytes
    head_open: bool  # the first branches that are created decide `head`
    prune_epoch: int
    checksum: bytes
    created_ms: int
    deleted_ms: int | None
    detached_head: bytes | None = None
    description: str = ""
    read_only: bool = False
    purge_ms: int | None = None
    deleted_path: str | None = None
    forked_from: str | None = None

    @property
    def is_undecided(self) -> bool:
        """Whether the first ref or pack will decide the object format."""
        return self.object_format == UNDECIDED_FORMAT

    @property
    def shown_format(self) -> int:
        """The object format that readers see: SHA-1 while it is undecided."""
        return log_pb2.OBJECT_FORMAT_SHA1 if self.is_undecided else self.object_format

    def moved_to(self, counter: int, checksum: bytes) -> Repository:
        """Returns a copy of this row with a new revision counter and checksum.

        It avoids `replace`, which is slow.
        """
        return Repository(
            self.repository_id,
            self.incarnation,
            counter,
            self.object_format,
            self.head,
            self.head_open,
            self.prune_epoch,
            checksum,
            self.created_ms,
            self.deleted_ms,
            self.detached_head,
            self.description,
            self.read_only,
            self.purge_ms,
            self.deleted_path,
            self.forked_from,
        )
