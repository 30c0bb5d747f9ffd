"""Queries repositories' storage usage, and which repositories have changed since it was last
computed.

The lookups only read.

A *file* is a pack or an LFS file, named by its SHA-256. A pack's size is its `counted_bytes`.
"""

import json
from collections.abc import Collection
from sqlite3 import Connection
from typing import NamedTuple

from quorepo.cluster.state.machine.apply import Position
from quorepo.cluster.state.machine.commands import FIRST_SEEN_AHEAD_MS_MAX, REQUEST_WINDOW_MS
from quorepo.cluster.state.machine.rewind_records import last_rewind
from quorepo.cluster.state.machine.schema.formats import PATH_FORMAT, has_format
from quorepo.cluster.state.machine.schema.special_values import IS_OWN
from quorepo.cluster.state.rows import PackRow
from quorepo.internal.v1.log_pb2 import PackAddition

_AMONG = "repository_id IN (SELECT value FROM json_each(?))"
_ByOrigin = tuple[dict[bytes, int], dict[bytes, int]]  # inherited from a fork's source, and own
_TRAILER_BYTES_MAX = 32
_OVERHEAD_FACTOR_MAX = 16
# `counted_bytes` of one row
_COUNTED = (
    f"max(min(pack_bytes, thin_bytes + {_TRAILER_BYTES_MAX}), pack_bytes / {_OVERHEAD_FACTOR_MAX})"
)

# ruff: noqa: S608 - only constants are put into the queries


class Summary(NamedTuple):
    """A repository's stored bytes, including those that forks share, and its last push."""

    pack_bytes: int
    lfs_bytes: int
    pushed_ms: int | None  # None: its history has no change of a ref


def summaries(storage: Connection, repository_ids: Collection[str]) -> dict[str, Summary]:
    """Returns the size and last push time of each of these live or deleted repositories.

    It reads no row of an LFS file.
    """
    query = """SELECT value,
        (SELECT coalesce(sum(pack_bytes), 0) FROM packs WHERE repository_id = value),
        coalesce((SELECT bytes FROM lfs_totals WHERE repository_id = value), 0),
        (SELECT time_ms FROM transactions WHERE repository_id = value AND kind = 'update'
            ORDER BY counter DESC LIMIT 1)
        FROM json_each(?)"""
    rows = storage.execute(query, (json.dumps([*repository_ids]),))
    return {key: Summary(*values) for key, *values in rows}


def counted_bytes(*packs: PackRow | PackAddition) -> int:
    """Returns the size of packs for limits and quotas, without the delta bases that the server
    appended to complete thin packs.

    A tiny delta can bring a huge base. So a fixed part of the stored size always counts, and a
    limit still bounds the use of the disk.
    """
    sent = sum(min(pack.pack_bytes, pack.thin_bytes + _TRAILER_BYTES_MAX) for pack in packs)
    return max(sent, sum(pack.pack_bytes for pack in packs) // _OVERHEAD_FACTOR_MAX)


def merged_thin_bytes(new_bytes: int, replaced: Collection[PackRow]) -> int:
    """Returns the size of a merged pack for quotas (`thin_bytes`): `new_bytes`, but at most the
    total that was charged for the packs it replaces.

    `new_bytes` is its size without the trailer.

    It may keep a copy of their appended bases, which must not start to count.
    """
    return min(new_bytes, sum(pack.thin_bytes for pack in replaced))


def living_among(storage: Connection, repository_ids: Collection[str]) -> set[str]:
    """Returns which of these repositories exist and are not deleted."""
    query = f"SELECT repository_id FROM repositories WHERE {_AMONG} AND deleted_ms IS NULL"
    return {row[0] for row in storage.execute(query, (json.dumps([*repository_ids]),))}


def packs_of(storage: Connection, repository_ids: Collection[str]) -> dict[bytes, int]:
    """Returns the sizes of the repositories' packs."""
    query = f"SELECT digest, {_COUNTED} FROM packs WHERE {_AMONG}"
    return dict(storage.execute(query, (json.dumps([*repository_ids]),)))


def lfs_files_of(
    storage: Connection, repository_ids: Collection[str], since_ms: int = 0
) -> dict[bytes, int]:
    """Returns the sizes of the repositories' LFS files that arrived at `since_ms` or later."""
    query = f"SELECT oid, size FROM lfs_files WHERE {_AMONG} AND arrived_ms >= ?"
    return dict(storage.execute(query, (json.dumps([*repository_ids]), since_ms)))


def files_of(storage: Connection, repository_ids: Collection[str]) -> dict[bytes, int]:
    """Returns the size of each pack and LFS file of these repositories, by SHA-256."""
    return packs_of(storage, repository_ids) | lfs_files_of(storage, repository_ids)


def packs_by_origin(storage: Connection, repository_ids: Collection[str]) -> dict[str, _ByOrigin]:
    """Returns the sizes of each repository's packs, split into those inherited from a fork's source
    and its own.
    """
    found: dict[str, _ByOrigin] = {key: ({}, {}) for key in repository_ids}
    query = f"SELECT repository_id, {IS_OWN}, digest, {_COUNTED} FROM packs WHERE {_AMONG}"
    for key, is_own, digest, size in storage.execute(query, (json.dumps([*found]),)):
        found[key][is_own][digest] = size
    return found


def lfs_by_origin(storage: Connection, repository_id: str) -> _ByOrigin:
    """Returns the sizes of a repository's LFS files, split into those inherited from a fork's
    source and its own.

    The state must have that table.
    """
    found: _ByOrigin = {}, {}
    query = (
        "SELECT arrived_ms > created_ms, oid, size FROM repositories"
        " JOIN lfs_files USING (repository_id) WHERE repository_id = ?"
    )
    for is_own, oid, size in storage.execute(query, (repository_id,)):
        found[is_own][oid] = size
    return found


def lfs_totals_of(storage: Connection, keys: Collection[str]) -> dict[str, tuple[int, int]]:
    """Returns (counter of LFS changes, number of LFS files) by repository id, for those of the
    repositories `keys` that have LFS files.
    """
    query = f"SELECT repository_id, counter, files FROM lfs_totals WHERE {_AMONG} AND files"
    return {row[0]: row[1:] for row in storage.execute(query, (json.dumps([*keys]),))}


def changed_since(storage: Connection, then: Position, now: Position) -> set[str] | None:
    """Returns the repositories that any command addressed between the log positions `then` and
    `now`; None if `then` is too long ago to tell.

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


def paths_below(directory: Connection, folder: str, after: str, limit: int) -> dict[str, str]:
    """Returns a page of the repository paths below a folder, such as `team/` or `/`, keyed by
    repository id.

    Some may be only reserved.
    """
    start = folder.removeprefix("/")
    rows = directory.execute(
        "SELECT repository_id, path FROM paths WHERE path > ? AND path < CAST(? AS TEXT)"
        " ORDER BY path LIMIT ?",
        (after or start, start.encode() + b"\xff", limit),
    )
    return dict(rows)
