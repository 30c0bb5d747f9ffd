"""Reads which files repositories use, and what changed about that. The lookups only read.

A *file* is a pack or an LFS file, named by its SHA-256.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from sqlite3 import Connection

from quorepo.cluster.state.commands import FIRST_SEEN_AHEAD_MS_MAX, REQUEST_WINDOW_MS
from quorepo.cluster.state.formats import LFS_FORMAT, PATH_FORMAT, has_format
from quorepo.cluster.state.machine import Position
from quorepo.cluster.state.rewind_records import last_rewind

_AMONG = "repository_id IN (SELECT value FROM json_each(?))"

# ruff: noqa: S608 - only constants are put into the queries


def living_among(storage: Connection, repository_ids: Collection[str]) -> set[str]:
    """Those of the repositories that exist and are not deleted."""
    query = f"SELECT repository_id FROM repositories WHERE {_AMONG} AND deleted_ms IS NULL"
    return {row[0] for row in storage.execute(query, (json.dumps([*repository_ids]),))}


def packs_of(storage: Connection, repository_ids: Collection[str]) -> dict[bytes, int]:
    """The sizes of the repositories' packs."""
    query = f"SELECT digest, pack_bytes FROM packs WHERE {_AMONG}"
    return dict(storage.execute(query, (json.dumps([*repository_ids]),)))


def lfs_files_of(
    storage: Connection, repository_ids: Collection[str], since_ms: int = 0
) -> dict[bytes, int]:
    """The sizes of the repositories' LFS files that arrived at `since_ms` or later."""
    if not has_format(storage, LFS_FORMAT):
        return {}
    query = f"SELECT oid, size FROM lfs_files WHERE {_AMONG} AND arrived_ms >= ?"
    return dict(storage.execute(query, (json.dumps([*repository_ids]), since_ms)))


def files_of(storage: Connection, repository_ids: Collection[str]) -> dict[bytes, int]:
    """The sizes of all files of the repositories."""
    return packs_of(storage, repository_ids) | lfs_files_of(storage, repository_ids)


def holders_of(storage: Connection, digest: bytes) -> Iterator[str]:
    """The repositories that have a file, deleted ones too. Reads only as far as it is asked."""
    query = "SELECT repository_id FROM packs WHERE digest = ?1"
    if has_format(storage, LFS_FORMAT):
        query += " UNION ALL SELECT repository_id FROM lfs_files WHERE oid = ?1"
    return (row[0] for row in storage.execute(query, (digest,)))


def removed_since(storage: Connection, then: Position) -> list[tuple[str, bytes]]:
    """Returns (repository id, digest) of the files consolidated or pruned away since `then`."""
    recent = "removed_ms >= ?1 AND removed_index > ?2"
    query = f"SELECT repository_id, digest FROM removed_packs WHERE {recent}"
    if has_format(storage, LFS_FORMAT):
        query += f" UNION ALL SELECT repository_id, oid FROM removed_lfs_files WHERE {recent}"
    return storage.execute(query, (then.log_time_ms, then.applied_index)).fetchall()


def changed_since(storage: Connection, then: Position, now: Position) -> set[str] | None:
    """Returns the repositories that got a command since `then`; None if that is too long ago.

    It reads the stored request results, because the history lacks the uploads of LFS files.
    """
    if 0 < then.applied_index < last_rewind(storage).log_index:
        return None
    rows = storage.execute(
        "SELECT log_index, scope FROM requests WHERE age_ms BETWEEN ? AND ? AND log_index > ?",
        (then.log_time_ms, now.log_time_ms + FIRST_SEEN_AHEAD_MS_MAX, then.applied_index),
    ).fetchall()
    # Log time also leaps after a quiet night, but then the next entry's answer is still there.
    is_long_ago = now.log_time_ms - then.log_time_ms > REQUEST_WINDOW_MS
    if is_long_ago and all(index != then.applied_index + 1 for index, _scope in rows):
        return None
    return {scope for _index, scope in rows}


def moved_since(directory: Connection, log_index: int) -> set[str] | None:
    """Returns the repositories that left a path after `log_index`; None without that history."""
    if not has_format(directory, PATH_FORMAT):
        return None
    if directory.execute("SELECT 1 FROM renames_cut WHERE log_index > ?", (log_index,)).fetchone():
        return None
    query = "SELECT repository_id FROM path_changes WHERE log_index > ?"
    return {row[0] for row in directory.execute(query, (log_index,))}


def paths_below(directory: Connection, folder: str) -> Iterator[dict[str, str]]:
    """The paths in `team/` or `/` by repository id, in portions. Some may be only reserved."""
    query, start = "SELECT repository_id, path FROM paths", folder.removeprefix("/")
    rows = (
        directory.execute(f"{query} WHERE path > ? AND path < ?", (start, f"{start[:-1]}0"))
        if start  # "0" follows "/"
        else directory.execute(query)
    )
    while portion := rows.fetchmany(1000):
        yield dict(portion)
