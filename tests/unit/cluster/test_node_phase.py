"""The names of a node's phases are part of the protocol."""

from quorepo.cluster.node_phase import NodePhase


def test_phases_keep_the_values_that_released_nodes_send_and_compare():
    released = (
        "forming,joining,rejoining,waiting to be added,waiting to be replaced,"
        "waiting for the record,waiting for the recorded cluster,installing a snapshot,catching-up,"
        "serving,draining,drained,removed,superseded,wrong disk,not serving,core is not running"
    )
    assert set(released.split(",")) <= set(NodePhase)
