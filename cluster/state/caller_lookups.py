"""Reads that narrow the state to one caller: where its grants reach, and which requests it made."""

from __future__ import annotations

import json
from collections.abc import Collection
from sqlite3 import Connection
from typing import NamedTuple

from quorepo.cluster.state.access_lookups import GrantRow
from quorepo.cluster.state.commands import DIRECTORY_GROUP
from quorepo.cluster.state.formats import ACCESS_FORMAT, has_format
from quorepo.cluster.state.rows import PathRow
from quorepo.internal.v1 import log_pb2


class Selection(NamedTuple):
    """A set of repositories: all that match any of its path prefixes, paths, ids or grantees."""

    starts: list[str]  # of paths
    paths: list[str]
    repository_ids: list[str]
    subjects: tuple[str, ...]  # the single repositories on which these have a grant


class StoredResult(NamedTuple):
    """The stored result of an earlier request, with who made it and what it changed."""

    actor: str | None  # None: stored before level 7, by a command that left no history
    scope: str
    result: log_pb2.Result

    @property
    def repository_id(self) -> str:
        """The repository that the command changed or renamed."""
        return self.scope or self.result.path.repository_id


def granted_folders(connection: Connection, subjects: tuple[str, ...]) -> list[str]:
    """The scopes with a slash at their end in which these subjects may at least read."""
    rows = connection.execute(
        "SELECT DISTINCT scope FROM json_each(?) CROSS JOIN grants ON subject = value"
        " WHERE role != 'none' AND scope LIKE '%/'",
        (json.dumps(subjects),),
    )
    return [scope for (scope,) in rows]


def selected_paths(
    connection: Connection,
    selection: Selection,
    prefix: str,
    after: str,
    limit: int,
    containing: str = "",
) -> list[PathRow]:
    """The first paths of a selection that begin with `prefix`, follow `after`, and hold
    `containing` in any case of its ASCII letters."""
    found = []
    if any(selection[1:]):  # else the tables of access need not exist
        found = connection.execute(
            "SELECT * FROM paths WHERE path IN ("
            " SELECT value FROM json_each(?) UNION SELECT path FROM paths WHERE repository_id IN ("
            "  SELECT value FROM json_each(?) UNION"
            "  SELECT scope FROM json_each(?) CROSS JOIN grants ON subject = value))"
            " AND +path > ? AND instr(path, ?) = 1 AND instr(lower(path), lower(?))"
            " ORDER BY path LIMIT ?",
            (*map(json.dumps, selection[1:]), after, prefix, containing, limit),
        ).fetchall()
    below: list[tuple[str, str, int, int]] = []
    for start in sorted(selection.starts):
        last = below[-1][0] if below else after
        # 0xff sorts behind every character of UTF-8.
        below += connection.execute(
            "SELECT * FROM paths WHERE path >= ? AND path != ? AND path < CAST(? AS TEXT)"
            " AND instr(lower(path), lower(?)) ORDER BY path LIMIT ?",
            (max(start, last), last, start.encode() + b"\xff", containing, limit - len(below)),
        )
    return [PathRow._make(row) for row in sorted({*found, *below})[:limit]]


def ended_grants(
    connection: Connection, subjects: tuple[str, ...], repository_id: str
) -> list[GrantRow]:
    """The grants that these subjects had on a repository when it was deleted."""
    rows = connection.execute(
        "SELECT subject, scope, role FROM json_each(?) CROSS JOIN ended_grants"
        " ON subject = value AND scope = ?",
        (json.dumps(subjects), repository_id),
    )
    return [GrantRow._make(row) for row in rows]


def granted_since(
    connection: Connection, subjects: tuple[str, ...], repository_id: str, log_index: int
) -> list[str]:
    """Returns the subjects that got a grant on the repository after a log entry."""
    rows = connection.execute(
        "SELECT DISTINCT subject FROM access_history WHERE scope = ? AND log_index > ?"
        " AND action = 'grant' AND subject IN (SELECT value FROM json_each(?))",
        (repository_id, log_index, json.dumps(subjects)),
    )
    return [subject for (subject,) in rows]


def stored_results(connection: Connection, request_ids: Collection[bytes]) -> list[StoredResult]:
    """Returns the results that a group stores under these request ids, the oldest first."""
    (group,) = connection.execute("SELECT group_id FROM position").fetchone()
    # A storage group of format 4 has the access tables too, but they stay empty.
    has_access = group == DIRECTORY_GROUP and has_format(connection, ACCESS_FORMAT)
    history = "access_history" if has_access else "transactions"
    rows = connection.execute(
        f"SELECT actor, requests.scope, result FROM requests LEFT JOIN {history}"  # noqa: S608
        f" USING (log_index, request_id) WHERE request_id IN ({','.join('?' * len(request_ids))})"
        " ORDER BY log_index",
        tuple(request_ids),
    )
    found = [(actor, scope, log_pb2.Result.FromString(data)) for actor, scope, data in rows]
    return [StoredResult(actor or r.asker.actor or None, scope, r) for actor, scope, r in found]
