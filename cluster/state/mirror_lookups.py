"""Reads mirrors from the table `policies`. The edge owns the meaning of their records."""

from __future__ import annotations

import json
from sqlite3 import Connection
from typing import NamedTuple

from quorepo.cluster.state.access_schema import MIRROR, MIRROR_ASKED, MIRROR_STATE


class MirrorRow(NamedTuple):
    """The settings and status of one mirror of a folder or a repository.

    A repository that has no path yields no such row.
    """

    path: str
    repository_id: str  # of a folder: its path
    name: str
    record: bytes
    state: bytes  # empty before the first run
    asked: int


_SEALED = b'"is_sealed":true'
_SELECT = f"""
    SELECT coalesce(path, m.scope) AS shown, m.scope, m.name, m.record, coalesce(s.record, x''),
        coalesce(CAST(a.record AS INTEGER), 0)
    FROM policies m LEFT JOIN paths ON repository_id = m.scope
    LEFT JOIN policies s ON (s.kind, s.scope, s.name) = ('{MIRROR_STATE}', m.scope, m.name)
    LEFT JOIN policies a ON (a.kind, a.scope, a.name) = ('{MIRROR_ASKED}', m.scope, m.name)
    WHERE m.kind = '{MIRROR}' AND (path NOT NULL OR m.scope LIKE '%/')
    """  # noqa: S608 - constants only


def mirrors_of(connection: Connection, repository_id: str) -> list[MirrorRow]:
    """The mirrors of one repository."""
    rows = connection.execute(f"{_SELECT} AND m.scope = ? ORDER BY m.name", (repository_id,))
    return [MirrorRow._make(row) for row in rows]


def mirrors_below(
    connection: Connection, start: str = "", after: tuple[str, str] = ("", ""), limit: int = -1
) -> list[MirrorRow]:
    """The mirrors whose path begins with `start`, in the order of path and name."""
    rows = connection.execute(
        f"{_SELECT} AND substr(shown, 1, length(?)) = ? AND (shown, m.name) > (?, ?)"
        " ORDER BY shown, m.name LIMIT ?",
        (start, start, *after, limit),
    )
    return [MirrorRow._make(row) for row in rows]


def any_sealed(connection: Connection) -> list[int]:
    """Returns one row if the record of any mirror has `is_sealed`."""
    query = "SELECT 1 FROM policies WHERE kind = ? AND instr(record, ?) LIMIT 1"
    return [row[0] for row in connection.execute(query, (MIRROR, _SEALED))]


def other_settings(connection: Connection, repository_id: str, name: str) -> list[str]:
    """The kinds of grants and policies on a repository, apart from the mirror of this name."""
    query = (
        "SELECT 'grant' FROM grants WHERE scope = ?1 UNION SELECT kind FROM policies"
        " WHERE scope = ?1 AND NOT (kind GLOB ?2 || '*' AND name = ?3)"
    )
    return [row[0] for row in connection.execute(query, (repository_id, MIRROR, name))]


def counters(connection: Connection, repository_ids: list[str]) -> list[tuple[str, int]]:
    """The revision counters of those repositories that this group has."""
    query = (
        "SELECT repository_id, counter FROM json_each(?)"
        " CROSS JOIN repositories ON repository_id = value"
    )
    return connection.execute(query, (json.dumps(repository_ids),)).fetchall()


def resting(connection: Connection) -> list[tuple[str, str]]:
    """The repository id and the name of each mirror whose repository has no path.

    Leaves out sealed ones, which hold no credential and must hide the repository's events for good.
    """
    query = (
        "SELECT scope, name FROM policies WHERE kind = ? AND scope NOT LIKE '%/'"
        " AND NOT EXISTS (SELECT 1 FROM paths WHERE repository_id = scope)"
        " AND NOT instr(record, ?)"
    )
    return connection.execute(query, (MIRROR, _SEALED)).fetchall()


def gone_for_good(connection: Connection, repository_ids: list[str]) -> list[str]:
    """Those of the repositories that nobody can undelete any more."""
    query = (
        "SELECT repository_id FROM json_each(?) CROSS JOIN repositories ON repository_id = value"
        " WHERE deleted_ms IS NOT NULL"
        " AND coalesce(purge_ms, 0) <= (SELECT log_time_ms FROM position)"
    )
    return [row[0] for row in connection.execute(query, (json.dumps(repository_ids),))]
