"""Queries about one caller: its former grants, its signed-out sessions and its earlier requests."""

import json
from collections.abc import Collection
from sqlite3 import Connection
from typing import NamedTuple

from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.machine.lookups.access import GrantRow
from quorepo.cluster.state.machine.schema.policy_kinds import SIGN_OUT
from quorepo.cluster.state.machine.schema.row_checks import check_each, check_rows
from quorepo.internal.v1 import log_pb2


class StoredResult(NamedTuple):
    """The stored result of an earlier request, with who made it and what it changed."""

    actor: str | None  # None: stored before level 7, by a command that left no history
    scope: str
    result: log_pb2.Result

    @property
    def repository_id(self) -> str:
        """The id of the repository that the earlier request changed or renamed."""
        return self.scope or self.result.path.repository_id


def stored_at_ms(connection: Connection, request_id: bytes, scope: str) -> int | None:
    """Returns when a request was applied or first seen, whichever is later; None if no result is
    stored.
    """
    check_rows(connection, "requests", request_id, scope)
    query = "SELECT age_ms FROM requests WHERE request_id = ? AND scope = ?"
    row = connection.execute(query, (request_id, scope)).fetchone()
    return None if row is None else int(row[0])


def ended_grants(
    connection: Connection, subjects: tuple[str, ...], repository_id: str
) -> list[GrantRow]:
    """Returns the grants that these subjects had on a repository when it was deleted."""
    for subject in subjects:
        check_rows(connection, "ended_grants", subject, repository_id)

    rows = connection.execute(
        "SELECT subject, scope, role FROM json_each(?) CROSS JOIN ended_grants"
        " ON subject = value AND scope = ?",
        (json.dumps(subjects), repository_id),
    )
    return [GrantRow._make(row) for row in rows]


def sign_outs(connection: Connection, session: str) -> list[str]:
    """Returns a one-element list if this browser session was signed out, and otherwise an empty
    one.
    """
    check_rows(connection, "policies", SIGN_OUT, "/", session)
    query = "SELECT name FROM policies WHERE kind = ? AND scope = '/' AND name = ?"
    return [name for (name,) in connection.execute(query, (SIGN_OUT, session))]


def granted_since(
    connection: Connection, subjects: tuple[str, ...], repository_id: str, log_index: int
) -> list[str]:
    """Returns those of the users and groups `subjects` that were granted a role on the repository
    after `log_index`.
    """
    rows = connection.execute(
        "SELECT log_index, subject FROM access_history WHERE scope = ? AND log_index > ?"
        " AND action = 'grant' AND subject IN (SELECT value FROM json_each(?))",
        (repository_id, log_index, json.dumps(subjects)),
    ).fetchall()
    check_each(connection, "access_history", (index for index, _ in rows))
    return list(dict.fromkeys(subject for _, subject in rows))


def stored_results(connection: Connection, request_ids: Collection[bytes]) -> list[StoredResult]:
    """Returns the results that a group stores under these request ids, the oldest first."""
    check_each(connection, "requests", request_ids)
    (group,) = connection.execute("SELECT group_id FROM position").fetchone()
    history = "access_history" if group == GROUP_DIRECTORY else "transactions"
    rows = connection.execute(
        f"SELECT actor, requests.scope, result FROM requests LEFT JOIN {history}"  # noqa: S608
        f" USING (log_index, request_id) WHERE request_id IN ({','.join('?' * len(request_ids))})"
        " ORDER BY log_index",
        tuple(request_ids),
    )
    found = [(actor, scope, log_pb2.Result.FromString(data)) for actor, scope, data in rows]
    return [StoredResult(actor or r.asker.actor or None, scope, r) for actor, scope, r in found]
