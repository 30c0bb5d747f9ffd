"""Queries the directory's history of repository renames (schema/paths.py).

They only read, and find nothing before level 7.
"""

from sqlite3 import Connection
from typing import NamedTuple

from quorepo.cluster.state.machine.actor_labels import label_at
from quorepo.cluster.state.machine.schema.row_checks import check_each, check_indexed, check_rows


class PathChange(NamedTuple):
    """A recorded rename or removal of a repository's path: a row of `path_changes`."""

    log_index: int
    time_ms: int
    actor: str
    request_id: bytes
    repository_id: str
    tombstone: int
    after_index: int
    old_path: str
    new_path: str
    actor_label: str = ""


def renamed_from(connection: Connection, path: str) -> tuple[str, str] | None:
    """Returns (current path, id) of the repository that was renamed away from `path`; None if there
    is none, or the path is taken. A deleted repository's path is empty.
    """
    check_rows(connection, "old_paths", path)
    check_rows(connection, "paths", path)
    query = "SELECT repository_id FROM old_paths WHERE path = ?"
    for (repository_id,) in connection.execute(query, (path,)).fetchall():
        check_indexed(connection, "paths_by_repository", repository_id)

    found: tuple[str, str] | None = connection.execute(
        "SELECT coalesce(paths.path, ''), repository_id FROM old_paths"
        " LEFT JOIN paths USING (repository_id)"
        " WHERE old_paths.path = ?1 AND NOT EXISTS (SELECT 1 FROM paths WHERE path = ?1)",
        (path,),
    ).fetchone()
    return found


def has_old_paths(connection: Connection, repository_id: str, count: int) -> bool:
    """Returns whether at least `count` former paths lead to a repository."""
    query = "SELECT 1 FROM old_paths WHERE repository_id = ? LIMIT 1 OFFSET ?"
    return bool(connection.execute(query, (repository_id, count - 1)).fetchall())


def renames_after(
    connection: Connection, log_index: int, limit: int, only: str = ""
) -> list[PathChange]:
    """Returns a page of the renames in log order, of all repositories or `only`.

    One repository's last page ends with the newest rename of any, so that a cursor passes them.
    """
    wanted = "new_path != '' AND log_index > ?"
    if not only:
        return _changes(connection, wanted, (log_index,), limit)
    newest = last_rename_before(connection, 2**62)  # first: the caller may have no transaction
    own = _changes(connection, f"{wanted} AND repository_id = ?", (log_index, only), limit)
    after = max(own[-1].log_index if own else log_index, newest - 1)
    return own + _changes(connection, wanted, (after,), limit - len(own))


def first_change(connection: Connection, repository_id: str) -> PathChange | None:
    """Returns the oldest recorded change of a repository's path, or None."""
    return next(iter(_changes(connection, "repository_id = ?", (repository_id,), 1)), None)


def counter_at_rename(connection: Connection, repository_id: str) -> int:
    """Returns the revision counter that a repository had at its last rename; 0 without one."""
    found = connection.execute(
        "SELECT tombstone - 1 FROM path_changes WHERE repository_id = ? AND new_path != ''"
        " ORDER BY log_index DESC LIMIT 1",
        (repository_id,),
    ).fetchone()
    return found[0] if found else 0


def path_at(connection: Connection, repository_id: str, index: int) -> str:
    """Returns the path that a since renamed repository had when the storage group's log was at
    `index`.

    The result is empty if the repository was not renamed since.
    """
    wanted = "repository_id = ? AND new_path != '' AND after_index >= ?"
    return "".join(
        each.old_path for each in _changes(connection, wanted, (repository_id, index), 1)
    )


def release_after(connection: Connection, repository_id: str, counter: int) -> PathChange | None:
    """Returns the history record showing that a deleted repository's path was freed, for a deletion
    at revision `counter` or later; None if there is none.
    """
    wanted = "repository_id = ? AND new_path = '' AND tombstone >= ?"
    return next(iter(_changes(connection, wanted, (repository_id, counter), 1)), None)


def renames_cut(connection: Connection) -> int:
    """Returns the log index of the newest rename trimmed from the history; 0 if none was."""
    check_rows(connection, "renames_cut")
    return connection.execute("SELECT max(log_index) FROM renames_cut").fetchone()[0] or 0


def last_rename_before(connection: Connection, storage_index: int) -> int:
    """Returns the directory's log index of the newest rename made before the storage group's entry
    `storage_index`.

    Without one, returns that of the newest trimmed rename, or 0.
    """
    row = connection.execute(
        "SELECT log_index FROM path_changes WHERE new_path != '' AND after_index < ?"
        " ORDER BY log_index DESC LIMIT 1",
        (storage_index,),
    ).fetchone()
    return renames_cut(connection) if row is None else int(row[0])


def _changes(
    connection: Connection, wanted: str, values: tuple[object, ...], limit: int
) -> list[PathChange]:
    query = f"SELECT * FROM path_changes WHERE {wanted} ORDER BY log_index LIMIT ?"  # noqa: S608
    rows = [PathChange(*row) for row in connection.execute(query, (*values, limit))]
    check_each(connection, "path_changes", (row.log_index for row in rows))
    return [
        row._replace(actor_label=label_at(connection, row.log_index, row.actor)) for row in rows
    ]
