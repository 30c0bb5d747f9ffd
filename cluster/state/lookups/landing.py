"""Queries about landings (pushes that the server puts on top of a branch), and the nodes queued for
them; see machine/landing.py.
"""

import sqlite3
from collections.abc import Iterable
from typing import NamedTuple

from quorepo.cluster.state.machine.schema.row_checks import check_rows

_REFS_PER_REVISION_MAX = 4


class Turn(NamedTuple):
    """A node's position in the queue of nodes that wait to land commits on a branch."""

    node: str
    asked_index: int
    turn_ms: int


def turns_of(connection: sqlite3.Connection, repository_id: str, branch: bytes) -> list[Turn]:
    """Returns the queue of nodes that wait to land on a branch. The first node has the turn."""
    check_rows(connection, "landing_turns", repository_id, branch)
    rows = connection.execute(
        "SELECT node, asked_index, turn_ms FROM landing_turns"
        " WHERE repository_id = ? AND branch = ? ORDER BY asked_index, node",
        (repository_id, branch),
    )
    return [Turn._make(row) for row in rows]


def landed_among(
    connection: sqlite3.Connection,
    repository_id: str,
    branch: bytes,
    tip: bytes,
    oids: Iterable[bytes],
) -> dict[bytes, bytes] | None:
    """Maps those of the pushed commits `oids` that the server has already put on top of `branch` to
    the resulting commits; None if the branch no longer points to `tip`.
    """
    key = repository_id, branch
    found: dict[bytes, bytes] = {}
    query = (
        "SELECT pushed_oid, landed_oid FROM landed_commits"
        " WHERE repository_id = ? AND branch = ? AND pushed_oid = ?"
    )
    for oid in oids:
        check_rows(connection, "landed_commits", *key, oid)
        found.update(connection.execute(query, (*key, oid)).fetchall())
    check_rows(connection, "refs", *key)
    now = connection.execute("SELECT oid FROM refs WHERE repository_id = ? AND name = ?", key)
    return found if [row[0] for row in now] == [tip] else None


def former_tips_of(
    connection: sqlite3.Connection, repository_id: str, branch: bytes
) -> dict[bytes, bool]:
    """Maps the branch's former tips to whether it left them by its deletion, the newest first. A
    tip that it left several times counts for the last. Reads the repository's history.
    """
    check_rows(connection, "ref_changes", repository_id)
    query = (
        "SELECT old_oid, new_oid FROM ref_changes WHERE repository_id = ? AND name = ?"
        " AND old_oid IS NOT NULL ORDER BY counter DESC, position DESC"
    )
    found: dict[bytes, bool] = {}
    for old, new in connection.execute(query, (repository_id, branch)):
        found.setdefault(old, new is None)
    return found


def former_tips(
    connection: sqlite3.Connection, repository_id: str, counter: int
) -> list[tuple[bytes, bytes]]:
    """Returns a sample of the branches' former values as (branch, id), the newest first.

    It samples 1 to 8, 16, 32 … revisions before `counter`.
    """
    steps = (*range(1, 8), *(2**power for power in range(3, counter.bit_length() + 1)))
    counters = [max(1, counter + 1 - back) for back in steps]
    rows = connection.execute(
        "SELECT name, coalesce(old_oid, new_oid) FROM ref_changes WHERE repository_id = ?"
        " AND counter IN (SELECT value FROM json_each(?)) AND position < ?"
        " ORDER BY counter DESC, position",
        (repository_id, str(counters), _REFS_PER_REVISION_MAX),
    )
    return [(name, oid) for name, oid in rows if name.startswith(b"refs/heads/")]
