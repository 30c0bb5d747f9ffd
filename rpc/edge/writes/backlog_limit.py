"""Refuses writes while too many bytes wait for their upload to cold storage (rule S5 of
cluster/tier/DESIGN.md).
"""

from sqlite3 import Connection

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.machine.lookups.tier import tier_of
from quorepo.cluster.tier.tier_config import TierSection
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.errors import QuorepoError, StorageFull


class BacklogLimit:
    """Refuses new data while too many bytes wait for their upload to cold storage.

    The incoming data does not count towards the limit, so one push may be larger than the limit.
    """

    def __init__(self, disk: DiskReserve, reads: Reads, config: TierSection) -> None:
        self._disk, self._reads, self._config = disk, reads, config
        self._is_exceeded = False

    def check(self, refusal: type[QuorepoError] = StorageFull) -> None:
        """Raises `refusal` if the tier's backlog is over its limit. Reads at most one row."""
        if not self._reads.loads.is_on:
            return
        limit = self._config.backlog_limit(self._disk.total_bytes())

        def is_exceeded(state: Connection) -> bool:
            tier = tier_of(state)
            return tier is not None and tier.new_bytes > limit

        if (answer := self._reads.states.lookup_nowait(GROUP_STORAGE, is_exceeded)) is not None:
            self._is_exceeded = answer
        if self._is_exceeded:
            raise refusal(
                f"more than {limit} new bytes wait for cold storage (tier.backlog_bytes_max), so "
                "the cluster accepts no new data until they are stored",
                unchanged=True,
                next_step="try again later; if it persists, tell the operator: quorepo tier status",
            )
