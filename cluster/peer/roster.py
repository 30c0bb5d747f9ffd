"""Refuses replicas and nodes that were removed, according to this node's Raft configurations.

Every caller with a certificate of the cluster is heard, whether or not a configuration has it yet
(Ongaro's dissertation, 4.1: configuration decides which replicas count). The exception is a replica
that was removed: its disk may hold votes and acknowledgements that no longer count. Owns that rule.
"""

from collections.abc import Callable, Iterable

from quorepo.internal.v1 import log_pb2
from quorepo.storage.empty_disk_advice import advice_to_empty


def node_of_replica(replica_id: str) -> str:
    """Returns the node's name in `<node>@<disk id>`; empty when it is no replica id."""
    node, at, disk = replica_id.partition("@")
    return node if at and disk else ""


class Roster:
    """Checks whether a calling replica or node was removed from the cluster.

    It uses the newest Raft configuration of each local group. If a group lags behind, a removed
    caller may still be accepted for a while.
    """

    def __init__(self, configurations: Callable[[], Iterable[log_pb2.Configuration]]) -> None:
        """`configurations()` returns the Raft configuration of each group of this node."""
        self._configurations = configurations

    def replica_problem(self, replica_id: str) -> str:
        """Returns an error message if the replica was removed from the cluster; otherwise ""."""
        configurations = list(self._configurations())
        if replica_id in _members(configurations) or replica_id not in _removed(configurations):
            return ""
        return (
            f"replica {replica_id!r} was removed from this cluster and never comes back; to "
            f"bring the node back as a new replica, {advice_to_empty('it')}"
        )

    def node_problem(self, node: str) -> str:
        """Returns an error message if the node was removed, and so must not be sent any data;
        otherwise "".
        """
        configurations = list(self._configurations())
        known = {node_of_replica(replica_id) for replica_id in _members(configurations)}
        removed = {node_of_replica(replica_id) for replica_id in _removed(configurations)}
        if node in known or node not in removed:
            return ""
        return (
            f"node {node!r} was removed from this cluster, and never joins again with its old "
            f"data; to bring it back, {advice_to_empty(node)} or give it a new volume"
        )


def _members(configurations: Iterable[log_pb2.Configuration]) -> set[str]:
    return {r.replica_id for c in configurations for r in c.replicas}


def _removed(configurations: Iterable[log_pb2.Configuration]) -> set[str]:
    return {replica_id for c in configurations for replica_id in c.removed_replica_ids}
