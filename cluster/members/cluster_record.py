"""A record, kept outside the nodes' disks, that a cluster has been founded.

Nodes that lost their disks and their certificates look like new nodes. Only a record that outlives
the disks keeps them from founding a second cluster. The record is written once, and nothing but
founding depends on it.
"""

import asyncio
import dataclasses
import logging
from typing import Protocol

from quorepo.cluster.disk.identity import NodeIdentity
from quorepo.storage.errors import Unavailable
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

# Next steps, for the log and for `quorepo status`.
FIX_THE_RECORD = (
    "the log of this node says why; the node keeps retrying. The ConfigMap of "
    "cluster.kubernetes_record must exist, and the pod's service account needs get and update on it"
)
FIND_THE_CLUSTER = (
    "if a node still has its volume, start it: with a majority of such nodes, quorepo node replace "
    "takes the empty nodes back; without one, run quorepo cluster recover on one of them. If no "
    "volume is left: quorepo restore. Only to discard all stored data: delete the volumes of all "
    "nodes, and recreate the ConfigMap of cluster.kubernetes_record with no data"
)

_KEEP_INTERVAL_S = 60.0


@dataclasses.dataclass(frozen=True, slots=True)
class FoundingRecord:
    """The id and the first replicas of a cluster, as recorded when it was founded.

    A restore or a recovery changes the cluster's id, but not the record.
    """

    cluster_id: str
    replica_ids: frozenset[str]


class ClusterRecord(Protocol):
    """A record, kept outside the nodes' disks, that the cluster has been founded.

    It keeps nodes that lost their disks from founding a second cluster. `read` and `fill` raise
    Unavailable if the record's storage, such as a ConfigMap, is unreachable or does not exist.
    """

    ca_pem: bytes  # the record's copy of the CA for clients, as last read; may be empty

    async def read(self) -> FoundingRecord | None:
        """Returns the cluster id and the founding replicas that are recorded outside the nodes'
        disks, or None if none are.
        """

    async def fill(self, founding: FoundingRecord) -> FoundingRecord:
        """Atomically records the cluster id and the founding replicas outside the nodes' disks,
        unless a cluster is already recorded.

        Returns what the record holds afterwards.
        """


async def refill_record_forever(
    record: ClusterRecord, member: NodeIdentity, interval_s: float = _KEEP_INTERVAL_S
) -> None:
    """Periodically checks the record of the cluster's founding that is kept outside the nodes'
    disks, such as a ConfigMap, and rewrites it if it is empty.

    The cluster may have been restored, or be older than the record.
    """
    assert member.founding is not None
    own = FoundingRecord(
        member.cluster_id, frozenset(r.replica_id for r in member.founding.replicas)
    )
    last_error = ""
    while True:
        try:
            await record.fill(own)
            last_error = ""
        except Unavailable as error:
            if str(error) != last_error:
                last_error = str(error)
                log.warning("could not check the cluster's record", extra=fields(error=last_error))
        await asyncio.sleep(interval_s)
