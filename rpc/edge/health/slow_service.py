"""Decides whether a node that fails its readiness probe only because it is slow stays in the load
balancer.

If all nodes are equally slow, as on overloaded shared storage, each fails the probe's short
timeout, although clients wait much longer. A balancer would then be left without any node.
"""

import dataclasses

from quorepo.cluster.members.fitness import MINOR, TRANSIENT, Sign, own_signs
from quorepo.internal.v1 import core_pb2

_HARMLESS_TO_READS = {*MINOR, *TRANSIENT, Sign.DISK_STALLED, Sign.DISK_LOW, Sign.PACKS_STALLED}


@dataclasses.dataclass(slots=True)
class SlowService:
    """Decides whether this node stays in the load balancer while it is slow, from its own reads and
    the other members' health.

    Not all slow nodes can leave the balancer. A node leaves only if another one was better at a
    health check, and that one has then forgotten any earlier check that made it leave.
    """

    reads_in_time: bool = False  # the last read with a client's timeout has succeeded
    is_outdone: bool = False  # at the last health check, only other members took pushes

    def note_no_longer_slow(self) -> None:
        """Resets the observations that decide whether a slow node stays in the load balancer,
        because this node is no longer slow and other members may now rely on it.
        """
        self.reads_in_time = False
        self.is_outdone = False

    def stays_in_service(self, status: core_pb2.CoreStatus, *, has_caught_up: bool) -> bool:
        """Returns whether a slow node still passes the readiness probe `/readyz?service=best`, and
        so stays in the load balancer.

        It must have caught up since its start, because a rolling restart waits for this probe.
        """
        condition = status.condition
        is_only_slow = (
            status.ready
            and not status.serves_without_majority
            and not condition.disk_full
            and own_signs(status) <= _HARMLESS_TO_READS
        )
        return is_only_slow and has_caught_up and self.reads_in_time and not self.is_outdone
