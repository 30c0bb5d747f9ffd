"""Queries which repositories were purged or had objects erased, and what a purge would affect.

They only read.
"""

import json
from sqlite3 import Connection

from quorepo.cluster.state.lookups.by_key import repository_in
from quorepo.cluster.state.machine.lookups.pack_table import has_pack
from quorepo.cluster.state.machine.purging import unfinished_purges
from quorepo.cluster.state.machine.schema.row_checks import check_each, check_rows
from quorepo.cluster.state.machine.schema.special_values import IS_ERASED
from quorepo.storage.errors import DamagedState


def is_purged(connection: Connection, repository_id: str) -> bool:
    """Returns whether a repository was removed permanently. Its purge may still be deleting rows,
    which readers must hide."""
    check_rows(connection, "purged", repository_id)
    query = "SELECT 1 FROM purged WHERE repository_id = ?"
    return connection.execute(query, (repository_id,)).fetchone() is not None


def deleted_at_path(connection: Connection, path: str) -> list[str]:
    """Returns the ids of the repositories deleted at a path that are not fully purged, or else of
    the last one deleted there.
    """
    rows = connection.execute(
        "SELECT repository_id FROM repositories WHERE deleted_ms IS NOT NULL AND deleted_path = ?"
        " ORDER BY deleted_ms, repository_id",
        (path,),
    )
    found = [row[0] for row in rows]
    for repository_id in found:
        row = repository_in(connection, repository_id)
        if row is None or row.deleted_path != path:
            raise DamagedState("table repositories does not match its index of deleted paths")

    unfinished = unfinished_purges(connection)
    waiting = [key for key in found if key in unfinished or not is_purged(connection, key)]
    return waiting or found[-1:]


def was_deleted_since(connection: Connection, path: str, since_ms: int) -> bool:
    """Returns whether a repository at this path was deleted at that log time or later."""
    query = "SELECT 1 FROM repositories WHERE deleted_ms >= ? AND deleted_path = ?"
    return connection.execute(query, (since_ms, path)).fetchone() is not None


def sharing_repositories(
    connection: Connection, repository_id: str
) -> list[tuple[str, str | None]]:
    """Returns the repositories that still have objects or LFS files of this one, as (id, former
    path if deleted).

    A fork counts without a common pack, because a consolidation keeps the objects.
    """
    rows = connection.execute(
        """WITH RECURSIVE forks (id) AS (
            SELECT ?1 UNION SELECT repository_id FROM repositories JOIN forks ON forked_from = id
        ), own AS (
            SELECT digest FROM packs WHERE repository_id = ?1
            UNION SELECT digest FROM removed_packs WHERE repository_id = ?1
        )
        SELECT repository_id, iif(deleted_ms IS NULL, NULL, coalesce(deleted_path, ''))
        FROM repositories WHERE repository_id != ?1 AND repository_id IN (
            SELECT id FROM forks UNION SELECT repository_id FROM packs WHERE digest IN own
            UNION SELECT repository_id FROM removed_packs WHERE digest IN own
            UNION SELECT repository_id FROM lfs_files WHERE oid IN (
                SELECT oid FROM lfs_files WHERE repository_id = ?1
                UNION SELECT oid FROM removed_lfs_files WHERE repository_id = ?1
            )
        ) ORDER BY repository_id""",
        (repository_id,),
    ).fetchall()
    return [row for row in rows if not is_purged(connection, row[0])]


def last_purge_index(connection: Connection) -> int:
    """Returns the log index of the newest purge; 0 without one."""
    return connection.execute("SELECT max(log_index) FROM purged").fetchone()[0] or 0


def purged_after(connection: Connection, log_index: int) -> dict[str, int]:
    """Returns the log indexes of the purges after `log_index`, by repository id."""
    query = "SELECT repository_id, log_index FROM purged WHERE log_index > ?"
    indexed = dict(connection.execute(query, (log_index,)))
    if purged_among(connection, list(indexed)) != indexed:
        raise DamagedState("table purged does not match its index")
    return indexed


def purged_among(connection: Connection, repository_ids: list[str]) -> dict[str, int]:
    """Returns the log indexes of these repositories' purges, by repository id."""
    check_each(connection, "purged", repository_ids)
    query = "SELECT value, log_index FROM json_each(?) CROSS JOIN purged ON repository_id = value"
    return dict(connection.execute(query, (json.dumps(repository_ids),)))


def last_erasure_index(connection: Connection) -> int:
    """Returns the log index of the newest purge or erasure (`EndRetention`); 0 without one."""
    return max(last_purge_index(connection), retention_ended_at(connection))


def last_erasing_entry(connection: Connection) -> int:
    """Returns the index of the last log entry that erased data, counting every part of a recent
    multi-entry purge.

    An unfinished purge counts as the next entry. It reads all stored results, so call it rarely.
    """
    if unfinished_purges(connection):
        return int(connection.execute("SELECT applied_index + 1 FROM position").fetchone()[0])
    if not last_purge_index(connection):
        return last_erasure_index(connection)

    query = "SELECT max(requests.log_index) FROM requests JOIN purged ON repository_id = scope"
    return max(last_erasure_index(connection), connection.execute(query).fetchone()[0] or 0)


def retention_ended_at(connection: Connection, after_index: int = 0) -> int:
    """Returns the log index of the newest erasure (`EndRetention`) after `after_index`, or 0."""
    query = "SELECT max(log_index) FROM access_history WHERE log_index > ? AND action = 'erase'"
    return connection.execute(query, (after_index,)).fetchone()[0] or 0


def is_erased(connection: Connection, repository_id: str, digest: bytes) -> bool:
    """Returns whether the pack was removed from the repository, and an erasure has ended its
    retention period.
    """
    check_rows(connection, "removed_packs", repository_id, digest)
    query = f"SELECT min({IS_ERASED}) FROM removed_packs WHERE repository_id = ? AND digest = ?"  # noqa: S608
    has_ended = connection.execute(query, (repository_id, digest)).fetchone()[0]
    return bool(has_ended) and not has_pack(connection, repository_id, digest)


def former_tips(connection: Connection, repository_id: str) -> list[tuple[bytes, bytes]]:
    """Returns (name, object id) of the earlier values of a repository's refs."""
    check_rows(connection, "ref_changes", repository_id)
    query = "SELECT name, old_oid FROM ref_changes WHERE repository_id = ? AND old_oid IS NOT NULL"
    return connection.execute(query, (repository_id,)).fetchall()
