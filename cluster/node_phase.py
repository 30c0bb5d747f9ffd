"""The phases of a node, such as joining, serving or draining.

It imports nothing, so that the command line can use it.
"""

import enum


class NodePhase(enum.StrEnum):
    """The values of the `phase` field in a node's status.

    Other releases send and compare the same values, so they never change. Compare the field with
    `==` and do not convert it: it is empty for an unreachable node, and a release may add values.
    """

    FORMING = "forming"
    JOINING = "joining"
    REJOINING = "rejoining"
    # The node has no cluster, and only an operator can admit it.
    WAITS_FOR_ADD = "waiting to be added"
    WAITS_FOR_REPLACE = "waiting to be replaced"
    # A founder must not create a cluster; see cluster/members/cluster_record.py.
    WAITS_FOR_RECORD = "waiting for the record"
    WAITS_FOR_CLUSTER = "waiting for the recorded cluster"
    INSTALLING_SNAPSHOT = "installing a snapshot"
    CATCHING_UP = "catching-up"
    SERVING = "serving"
    DRAINING = "draining"
    DRAINED = "drained"
    REMOVED = "removed"
    SUPERSEDED = "superseded"
    WRONG_DISK = "wrong disk"
    DAMAGED = "damaged state"  # it serves nothing until its repair; see cluster/repair/
    # An edge reports these for a node whose core did not answer.
    NOT_SERVING = "not serving"
    NO_CORE = "core is not running"


DRAIN_PHASES = (NodePhase.DRAINING, NodePhase.DRAINED)
