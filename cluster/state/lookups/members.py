"""Reads the directory's records about the members, and the past configurations of a group.

Functions over a connection, for the core (StateStore.read) and the edge (StateReader.read) alike.
"""

import sqlite3
from typing import NamedTuple

from quorepo.cluster.state.levels import LEVEL_MIN, cluster_level
from quorepo.cluster.state.machine.join import LEARNER_MARK
from quorepo.cluster.state.machine.membership import CANCELLING, RUNNING
from quorepo.cluster.state.machine.schema.row_checks import check_rows, check_span
from quorepo.internal.v1 import log_pb2

_COLUMNS = (
    "change_id, kind, node, replica_id, former_replica_id, peer_address, keep_learner, forced,"
    " actor, state, begun_index, started_ms, ended_ms"
)


class ChangeRow(NamedTuple):
    """A requested membership change, such as adding a node, and its state; see schema.sql."""

    change_id: bytes
    kind: int
    node: str
    replica_id: str
    former_replica_id: str
    peer_address: str
    keep_learner: int
    forced: int
    actor: str
    state: int
    begun_index: int
    started_ms: int
    ended_ms: int

    @property
    def adds_replica(self) -> bool:
        """Whether this change adds a replica."""
        return self.kind in (log_pb2.MEMBERSHIP_KIND_ADD, log_pb2.MEMBERSHIP_KIND_REPLACE)

    @property
    def cancelling(self) -> bool:
        """Whether the membership change is being cancelled."""
        return self.state == CANCELLING

    @property
    def ended(self) -> bool:
        """Whether the membership change is over: done or cancelled."""
        return self.state not in (RUNNING, CANCELLING)


class ConfigurationRow(NamedTuple):
    """A Raft configuration, with the log index and the time at which it took effect."""

    log_index: int
    time_ms: int
    configuration: log_pb2.Configuration


class JoinTokenRow(NamedTuple):
    """The stored record of a join token: its digest, expiry and use; see schema.sql."""

    token_digest: bytes
    node: str
    expires_ms: int
    actor: str
    created_ms: int
    used_by: str
    used_ms: int
    keep_learner: bool = False


class DesiredMembers(NamedTuple):
    """The target membership that operators have requested, toward which each group's leader changes
    its Raft configuration.
    """

    running: ChangeRow | None
    draining: frozenset[str]  # names of nodes
    kept_learners: frozenset[str]  # replica ids
    level: int = LEVEL_MIN  # of the cluster
    registered: tuple[tuple[str, str, str], ...] = ()  # name, replica id, version of every node

    def keeps_learner(self, replica_id: str) -> bool:
        """Returns whether the replica must stay a learner.

        The mark holds for its node, on any disk.
        """
        node = replica_id.partition("@")[0]
        return any(kept.partition("@")[0] == node for kept in self.kept_learners)


def checked_level(connection: sqlite3.Connection) -> int:
    """Returns the cluster's feature level, after verifying its row's checksum."""
    check_rows(connection, "cluster_level")
    return cluster_level(connection)


def desired_members(connection: sqlite3.Connection) -> DesiredMembers:
    """Returns the membership change in progress, the draining nodes, the permanent learners and all
    registrations.
    """
    check_rows(connection, "nodes")
    check_rows(connection, "node_marks")

    nodes = connection.execute("SELECT name, replica_id, version FROM nodes").fetchall()
    registered, level = tuple(nodes), checked_level(connection)
    marks = connection.execute("SELECT name, draining, keep_learner FROM node_marks").fetchall()
    return DesiredMembers(
        running_change(connection),
        frozenset(name for name, draining, _ in marks if draining),
        frozenset(keep for _, _, keep in marks if keep),
        level,
        registered,
    )


def running_change(connection: sqlite3.Connection) -> ChangeRow | None:
    """Returns the membership change in progress, or None."""
    check_rows(connection, "membership_changes")
    row = connection.execute(
        f"SELECT {_COLUMNS} FROM membership_changes WHERE state IN (?, ?)",  # noqa: S608
        (RUNNING, CANCELLING),
    ).fetchone()
    return None if row is None else ChangeRow._make(row)


def change_by_id(connection: sqlite3.Connection, change_id: bytes) -> ChangeRow | None:
    """Returns the membership change with this id, or None if it is not on record."""
    check_rows(connection, "membership_changes", change_id)
    row = connection.execute(
        f"SELECT {_COLUMNS} FROM membership_changes WHERE change_id = ?",  # noqa: S608
        (change_id,),
    ).fetchone()
    return None if row is None else ChangeRow._make(row)


def changes(connection: sqlite3.Connection, limit: int) -> list[ChangeRow]:
    """Returns the latest membership changes, newest first."""
    check_rows(connection, "membership_changes")
    rows = connection.execute(
        f"SELECT {_COLUMNS} FROM membership_changes"  # noqa: S608
        " ORDER BY begun_index DESC LIMIT ?",
        (limit,),
    ).fetchall()
    return [ChangeRow._make(row) for row in rows]


def configurations(connection: sqlite3.Connection, limit: int) -> list[ConfigurationRow]:
    """Returns the newest configurations of the group, the newest first."""
    rows = connection.execute(
        "SELECT log_index, time_ms, configuration FROM configurations"
        " ORDER BY log_index DESC LIMIT ?",
        (limit,),
    ).fetchall()
    first = rows[-1][:1] if rows and len(rows) == limit else ()
    check_span(connection, "configurations", first, ())

    return [
        ConfigurationRow(index, time_ms, log_pb2.Configuration.FromString(data))
        for index, time_ms, data in rows
    ]


def join_tokens(connection: sqlite3.Connection) -> list[JoinTokenRow]:
    """Returns all recorded join tokens, newest first."""
    check_rows(connection, "join_tokens")
    rows = connection.execute(
        "SELECT token_digest, node, expires_ms, actor, created_ms, used_by, used_ms"
        " FROM join_tokens ORDER BY created_ms DESC, token_digest"
    ).fetchall()
    return [
        JoinTokenRow._make((digest, node.removesuffix(LEARNER_MARK), *rest, LEARNER_MARK in node))
        for digest, node, *rest in rows
    ]
