"""Lets a write ask maintenance to merge packs, to free space under a size limit or quota."""

from collections.abc import Sequence
from typing import Literal, NamedTuple

from quorepo.cluster.state.lookups.usage import counted_bytes
from quorepo.cluster.state.machine.schema.special_values import INHERITED_COUNTER
from quorepo.cluster.state.rows import PackRow

Cause = Literal[
    "bases",  # nothing was refused, but delta bases pile up
    "limit",  # a size limit refused a write
    "quota",  # a quota refused a write
    "leftovers",  # a quota is full, and this fork keeps packs that its source has replaced
]

# Ends the reason that git shows for a push that a size limit or quota refused.
SPACE_ADVICE = "; free up space, or retry in a minute, when a repack may have freed some"


class SpaceRequest(NamedTuple):
    """A request that maintenance merge a repository's packs, to free space under a size limit or
    quota.
    """

    cause: Cause
    folder: str  # of the quota, if that is the cause
    used_bytes: int  # what the packs counted at the time of the write

    @classmethod
    def of(cls, packs: Sequence[PackRow], cause: Cause, folder: str) -> SpaceRequest:
        """Builds a request to merge a repository's packs, with the bytes that they now count
        against the size limit or quota.
        """
        request = cls(cause, folder, 0)
        return request._replace(used_bytes=request.counted_bytes(packs))

    def counted_bytes(self, packs: Sequence[PackRow]) -> int:
        """Returns the bytes that these packs count against the size limit or quota, without the
        packs that a fork inherited.
        """
        own = [pack for pack in packs if pack.added_counter != INHERITED_COUNTER]
        return sum(map(counted_bytes, own)) if self.cause == "quota" else counted_bytes(*own)


def appended_bytes(packs: Sequence[PackRow]) -> int:
    """Returns the size of the delta bases that were appended to complete these thin packs."""
    completed = (pack for pack in packs if pack.thin_object_count < pack.object_count)
    return sum(pack.pack_bytes - pack.thin_bytes for pack in completed)
