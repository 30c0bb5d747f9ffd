"""Queries the grants of live and deleted repositories, so that `role_changes.py` can detect who
would gain access.
"""

import json
from collections.abc import Collection
from sqlite3 import Connection

from quorepo.cluster.state.machine.history_details import FORMER_PATH_PREFIX
from quorepo.cluster.state.machine.lookups.access import GrantRow
from quorepo.cluster.state.machine.schema.local_indexes import EXCLUSIONS
from quorepo.cluster.state.machine.schema.row_checks import check_each, check_indexed, check_rows

_FEW_GRANTS = 100
_ON_SCOPES = "SELECT subject, scope, role FROM json_each(?) CROSS JOIN grants ON scope = value"


def all_grants_on(directory: Connection, scopes: Collection[str], limit: int) -> list[GrantRow]:
    """Returns the grants on exactly these scopes, in their order. A `limit` of -1 means all."""
    rows = directory.execute(f"{_ON_SCOPES} LIMIT ?", (json.dumps([*scopes]), limit))
    grants = _checked(directory, rows.fetchall())

    if len(grants) != limit:
        for scope in scopes:
            check_indexed(directory, "grants_by_scope", scope)
    return grants


def exclusions_on(directory: Connection, scopes: Collection[str]) -> list[GrantRow]:
    """Returns the grants of the role `none`, which deny access, on exactly these scopes."""
    # The index of exclusions has no sums, so it serves only where it saves much.
    grants = all_grants_on(directory, scopes, _FEW_GRANTS)
    if len(grants) < _FEW_GRANTS:
        return [grant for grant in grants if grant.role == "none"]

    rows = directory.execute(f"{_ON_SCOPES} {EXCLUSIONS}", (json.dumps([*scopes]),))
    return _checked(directory, rows.fetchall())


def _checked(directory: Connection, rows: list[tuple[str, str, str]]) -> list[GrantRow]:
    for subject, scope, _ in rows:
        check_rows(directory, "grants", subject, scope)
    return [GrantRow._make(row) for row in rows]


def last_grants(directory: Connection, repository_id: str, undeleted_by: int) -> list[GrantRow]:
    """Returns the grants that were set directly on a repository when it was deleted.

    `ended_grants` alone is wrong in two ways, which the history corrects as far as it reaches. It
    keeps a `none` of an earlier deletion, even if that was revoked since. And an undeletion erases
    its other rows before it can succeed. `undeleted_by` is the tombstone of the last undeletion
    that succeeded, or 0.
    """
    check_indexed(directory, "ended_grants_by_scope", repository_id)
    check_indexed(directory, "grants_by_scope", repository_id)

    key = (repository_id,)
    roles = dict(directory.execute("SELECT subject, role FROM ended_grants WHERE scope = ?", key))
    history = directory.execute(
        "SELECT log_index, subject, detail FROM access_history"
        " WHERE scope = ? AND action IN ('grant', 'revoke') ORDER BY log_index",
        key,
    ).fetchall()
    check_each(directory, "access_history", (row[0] for row in history))

    is_erased = any(one > undeleted_by for one in last_undeletion(directory, repository_id))
    for subject, role in dict(row[1:] for row in history).items():
        if role and is_erased:
            roles[subject] = role
        elif roles.get(subject) != role:
            roles.pop(subject, None)
    # A deletion that was interrupted has not ended the grants.
    roles.update(directory.execute("SELECT subject, role FROM grants WHERE scope = ?", key))
    return [GrantRow(subject, repository_id, role) for subject, role in roles.items()]


def last_undeletion(directory: Connection, repository_id: str) -> list[int]:
    """Returns a one-element list with the revision counter of the deletion that the repository's
    latest undelete tried to undo; empty if no undelete was attempted.
    """
    check_rows(directory, "buried", repository_id)
    query = "SELECT tombstone FROM buried WHERE repository_id = ?"
    return [tombstone for (tombstone,) in directory.execute(query, (repository_id,))]


def was_undeleted(storage: Connection, repository_id: str, tombstone: int) -> bool:
    """Returns whether the deletion at revision counter `tombstone` was undone."""
    check_rows(storage, "transactions", repository_id, tombstone + 1)
    query = "SELECT kind FROM transactions WHERE repository_id = ? AND counter = ?"
    return ("undelete",) in storage.execute(query, (repository_id, tombstone + 1)).fetchall()


def last_released(directory: Connection, path: str) -> list[str]:
    """Returns the id of the repository that last left a path by rename or deletion, if the history
    has one.
    """
    rows = directory.execute(
        "SELECT scope FROM access_history WHERE action IN ('rename', 'release') AND detail = ?"
        " ORDER BY log_index DESC LIMIT 1",
        (FORMER_PATH_PREFIX + path,),
    )
    return [scope for (scope,) in rows]


def last_restorable_at_path(storage: Connection, path: str) -> list[str]:
    """Returns the id of the last repository deleted at a path that can still be restored."""
    rows = storage.execute(
        "SELECT repository_id FROM repositories WHERE deleted_path = ?"
        " AND purge_ms > (SELECT log_time_ms FROM position) ORDER BY deleted_ms DESC LIMIT 1",
        (path,),
    )
    return [repository_id for (repository_id,) in rows]


def is_retained(storage: Connection, repository_id: str) -> bool:
    """Returns whether a repository is alive, or can still be undeleted."""
    check_rows(storage, "repositories", repository_id)
    rows = storage.execute(
        "SELECT 1 FROM repositories WHERE repository_id = ?"
        " AND (deleted_ms IS NULL OR purge_ms > (SELECT log_time_ms FROM position))",
        (repository_id,),
    )
    return bool(rows.fetchall())
