"""Reads mirrors from the table `policies`. The edge owns the meaning of their records."""

import json
from sqlite3 import Connection
from typing import NamedTuple

from quorepo.cluster.state.lookups.by_key import applied_index_in
from quorepo.cluster.state.machine.schema.local_indexes import (
    ASKED_MIRRORS,
    SEALED_MIRRORS,
    TROUBLED_MIRRORS,
)
from quorepo.cluster.state.machine.schema.policy_kinds import (
    CALLBACK,
    CREATOR,
    MIRROR,
    MIRROR_ASKED,
    MIRROR_STATE,
    PAST,
    RULE,
    WEBHOOK,
)
from quorepo.cluster.state.machine.schema.recovery import group_cut
from quorepo.cluster.state.machine.schema.row_checks import (
    check_each,
    check_indexed,
    check_page,
    check_rows,
)
from quorepo.cluster.state.machine.schema.special_values import RETENTION_END_MS

# ruff: noqa: S608 - only constants are put into the queries


class MirrorRow(NamedTuple):
    """The settings and status of one mirror of a folder or a repository."""

    path: str
    repository_id: str  # of a folder: its path
    name: str
    record: bytes
    state: bytes  # empty before the first run
    asked: int


_ROWS_MAX = 5000
_FEW_MIRRORS = 20
_IN_SCOPES = "AND m.scope IN (SELECT value FROM json_each(?))"
_SELECT_ALL = f"""
    SELECT coalesce(path, iif(m.scope LIKE '%/', m.scope, '')) AS shown, m.scope, m.name, m.record,
        coalesce(s.record, x''), coalesce(CAST(a.record AS INTEGER), 0)
    FROM policies m LEFT JOIN paths ON repository_id = m.scope
    LEFT JOIN policies s ON (s.kind, s.scope, s.name) = ('{MIRROR_STATE}', m.scope, m.name)
    LEFT JOIN policies a ON (a.kind, a.scope, a.name) = ('{MIRROR_ASKED}', m.scope, m.name)
    WHERE m.kind = '{MIRROR}'
    """
_SELECT = f"{_SELECT_ALL} AND shown != ''"


def mirrors_of(connection: Connection, repository_id: str) -> list[MirrorRow]:
    """Returns the mirrors of one repository."""
    _check_mirrors(connection, repository_id)
    rows = connection.execute(f"{_SELECT} AND m.scope = ? ORDER BY m.name", (repository_id,))
    return [MirrorRow._make(row) for row in rows]


def mirrors_in(connection: Connection, scopes: list[str]) -> list[MirrorRow]:
    """Returns the mirrors of these scopes. Those of a deleted repository have an empty path."""
    for scope in scopes:
        _check_mirrors(connection, scope)

    rows = connection.execute(f"{_SELECT_ALL} {_IN_SCOPES}", (json.dumps(scopes),))
    return [MirrorRow._make(row) for row in rows]


def _check_mirrors(connection: Connection, scope: str) -> None:
    check_rows(connection, "policies", MIRROR, scope)

    # Every push asks, and most repositories have no mirror.
    query = "SELECT 1 FROM policies WHERE kind = ? AND scope = ? LIMIT 1"
    if connection.execute(query, (MIRROR, scope)).fetchall():
        check_rows(connection, "policies", MIRROR_STATE, scope)
        check_rows(connection, "policies", MIRROR_ASKED, scope)
        check_indexed(connection, "paths_by_repository", scope)


def mirrors_below(
    connection: Connection, start: str = "", after: tuple[str, str] = ("", ""), limit: int = -1
) -> list[MirrorRow]:
    """Returns the mirrors whose path begins with `start`, in the order of path and name."""
    query = """SELECT repository_id FROM paths WHERE path >= ?1 AND path < ?1 || x'ff' UNION ALL
        SELECT scope FROM policies WHERE kind = ?2 AND scope >= ?1 AND scope < ?1 || x'ff'
        LIMIT ?3"""
    found = connection.execute(query, (start, MIRROR, _ROWS_MAX)).fetchall() if start else None
    # A large folder may have far more repositories than the site has mirrors.
    only = [] if found is None or len(found) == _ROWS_MAX else [json.dumps([s for (s,) in found])]
    rows = connection.execute(
        f"{_SELECT} {_IN_SCOPES if only else ''} AND substr(shown, 1, length(?)) = ?"
        " AND (shown, m.name) > (?, ?) ORDER BY shown, m.name LIMIT ?",
        (*only, start, start, *after, limit),
    )
    return [MirrorRow._make(row) for row in rows]


def any_sealed(connection: Connection) -> list[int]:
    """Returns a non-empty list if any mirror is sealed: only admins, and clients that the upstream
    forge authorizes, may access its repositories.
    """
    # The index has no sums, so the first mirrors are also read from the table.
    check_page(connection, "policies", "kind, scope", (MIRROR,), _FEW_MIRRORS)
    first = "SELECT kind, record FROM policies WHERE kind = ? LIMIT ?"
    query = f"SELECT 1 FROM ({first}) {SEALED_MIRRORS} LIMIT 1"
    if connection.execute(query, (MIRROR, _FEW_MIRRORS)).fetchall():
        return [1]

    query = f"SELECT 1 FROM policies {SEALED_MIRRORS} ORDER BY scope LIMIT 1"
    return [row[0] for row in connection.execute(query)]


def other_settings(connection: Connection, repository_id: str, name: str) -> list[str]:
    """Returns which kinds of settings a repository has, such as grants, rules or webhooks, apart
    from its mirror `name`.
    """
    check_rows(connection, "grants_by_scope", repository_id)
    for kind in (RULE, CALLBACK, PAST, MIRROR, WEBHOOK):
        check_rows(connection, "policies", kind, repository_id)

    query = (
        "SELECT 'grant' FROM grants WHERE scope = ?1 UNION SELECT kind FROM policies"
        " WHERE scope = ?1 AND kind != ?4 AND NOT (kind GLOB ?2 || '*' AND name = ?3)"
    )
    return [row[0] for row in connection.execute(query, (repository_id, MIRROR, name, CREATOR))]


def counters(connection: Connection, repository_ids: list[str]) -> list[tuple[str, int]]:
    """Returns (id, revision counter) for each of these repositories that exists in this state."""
    query = (
        "SELECT repository_id, counter FROM json_each(?)"
        " CROSS JOIN repositories ON repository_id = value"
    )
    return connection.execute(query, (json.dumps(repository_ids),)).fetchall()


def scopes(connection: Connection) -> list[str]:
    """Returns the scopes of all mirrors."""
    query = "SELECT DISTINCT scope FROM policies WHERE kind = ?"
    return [scope for (scope,) in connection.execute(query, (MIRROR,))]


def requested_after(connection: Connection, index: int) -> list[str]:
    """Returns the scopes of the mirrors for which a run was requested after a log index."""
    query = f"SELECT scope FROM policies {ASKED_MIRRORS} AND CAST(record AS INT) > ?"
    return [scope for (scope,) in connection.execute(query, (index,))]


def mirrors_with_problems(connection: Connection) -> list[tuple[str, str]]:
    """Returns scope and name of the mirrors whose state has an error, a warning or skipped refs."""
    query = f"SELECT scope, name FROM policies {TROUBLED_MIRRORS} ORDER BY scope"
    return connection.execute(query).fetchall()


def revised_after(storage: Connection, index: int) -> tuple[int, list[tuple[str, str]] | None]:
    """Returns the applied index, and repository id and kind of each transaction after `index`.

    The list is None if there are too many, or the history no longer has them all.
    """
    query = "SELECT repository_id, kind FROM transactions WHERE log_index > ? LIMIT ?"
    applied, rows = applied_index_in(storage), storage.execute(query, (index, _ROWS_MAX)).fetchall()
    is_whole = group_cut(storage)[0] <= index <= applied and len(rows) < _ROWS_MAX
    return applied, rows if is_whole else None


def permanently_deleted(
    connection: Connection, repository_ids: list[str], now_ms: int
) -> list[str]:
    """Returns those of the repositories that nobody can undelete at log time `now_ms`."""
    check_each(connection, "repositories", repository_ids)
    query = (
        "SELECT repository_id FROM json_each(?) CROSS JOIN repositories ON repository_id = value"
        f" WHERE deleted_ms IS NOT NULL AND {RETENTION_END_MS} <= ?"
    )
    return [row[0] for row in connection.execute(query, (json.dumps(repository_ids), now_ms))]
