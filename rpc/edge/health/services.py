"""What one node serves to git clients now, for health and /readyz. Must not assess the cluster."""

import dataclasses

from quorepo.cluster.members.fitness import Sign
from quorepo.cluster.node_phase import DRAIN_PHASES, NodePhase
from quorepo.rpc.edge.health.clock_problems import clock_text, is_refused
from quorepo.v1 import cluster_pb2

CUT_OFF = "it answers other nodes, but not the asked one"
LEVEL_TOO_LOW = "the level is too low; if it is held: quorepo cluster finish-upgrade"
_MAY_BE_OLD = "there is no majority: they may be old"
_LEARNER_MAY_BE_OLD = "this learner is behind, or has no majority: clones may be old"
_DRAINED = "it is drained"


@dataclasses.dataclass(frozen=True, slots=True)
class Service:
    """Whether a node serves clones and pushes now. `why` gives the cause of any restriction."""

    node: str
    clones: bool
    pushes: bool
    why: str = ""

    @property
    def what(self) -> str:
        """A description of what the node serves."""
        if not self.clones:
            return "possibly pushes and clones" if self.why == CUT_OFF else "nothing"
        return "pushes and clones" if self.pushes else "clones only"

    @property
    def is_drained(self) -> bool:
        """Whether the node serves clones but no pushes because an operator has drained it."""
        return self.why == _DRAINED

    @property
    def may_be_old(self) -> bool:
        """Whether clones from this node may be stale, that is, lack acknowledged pushes."""
        return self.why in (_MAY_BE_OLD, _LEARNER_MAY_BE_OLD)


def service_of(node: cluster_pb2.NodeStatus, clock_offset_s: float = 0.0) -> Service:
    """Returns whether a node serves clones and pushes, judging by its status.

    Args:
        clock_offset_s: its clock against those of most members.
    """
    if node.condition.superseded_by:
        return Service(node.name, clones=False, pushes=False, why="its cluster was superseded")
    if node.serves_without_majority and not _unfit_reason(node):
        why = _LEARNER_MAY_BE_OLD if node.ready else _MAY_BE_OLD  # a ready node knows a leader
        return Service(node.name, clones=True, pushes=False, why=why)
    if why := _serves_nothing(node):
        return Service(node.name, clones=False, pushes=False, why=why)
    why = ""
    if node.phase in DRAIN_PHASES or node.draining:
        why = _DRAINED
    elif node.condition.disk_lacks:
        why = f"its disk is full: fewer free {node.condition.disk_lacks} than its reserve"
    elif Sign.PACKS_STALLED in node.condition.unfit:
        why = "its pack writes hang"
    elif Sign.LINKS_DOWN in node.condition.unfit:
        why = "its links reach no majority, so it cannot store large pushes"
    elif node.condition.lease_problem:
        why = "it has no lease from the archive"
    elif is_refused(clock_offset_s):
        why = f"its clock is {clock_text(clock_offset_s)}"
    return Service(node.name, clones=True, pushes=not why, why=why)


def _unfit_reason(node: cluster_pb2.NodeStatus) -> str:
    """Returns the node's own fault that keeps it from serving; empty if it has none."""
    if not node.reachable:
        return "it does not answer"
    if node.problem:
        return "it is out of service"
    if node.other_cluster_id:
        return "it belongs to another cluster"
    if node.condition.write_stalled_ms:
        return "its disk hangs"
    if Sign.APPLY_STALLED in node.condition.unfit:
        return "it has stopped applying its log"
    if Sign.WORKERS_STALLED in node.condition.unfit:
        return "its workers hang"
    return ""


def _serves_nothing(node: cluster_pb2.NodeStatus) -> str:
    if why := _unfit_reason(node):
        return why
    if node.condition.disk_full:  # it is behind from the next push on
        lacks = node.condition.disk_lacks or "bytes"
        return f"its disk is full: fewer free {lacks} than half of its reserve"
    if not node.ready and node.phase not in DRAIN_PHASES:
        return why_not_ready(node)
    return node.condition.read_failure


def why_not_ready(node: cluster_pb2.NodeStatus) -> str:
    """Returns why a reachable node is not ready."""
    phase = node.phase if node.phase != NodePhase.SERVING else ""
    return phase or "it has no leader, or has not caught up"
