"""Applies every change to the table of LFS files. Pure, see apply.py.

A file lies once in its group's folder, and a row lets one repository read it. So no change here
moves a file. Files make no revision: `lfs_totals.counter` orders their changes instead.
"""

from collections.abc import Iterable

from quorepo.cluster.state.machine import repositories
from quorepo.cluster.state.machine.commands import rejection
from quorepo.cluster.state.machine.effects import Applied, Context
from quorepo.cluster.state.machine.lookups.lfs import lfs_files_among, lfs_files_page, lfs_totals
from quorepo.cluster.state.machine.schema.formats import LFS_FORMAT
from quorepo.cluster.state.machine.schema.migrations import migrate
from quorepo.cluster.state.machine.schema.row_checks import check_rows
from quorepo.cluster.state.machine.schema.special_values import REMOVAL_OR_ERASURE_MS
from quorepo.internal.v1 import log_pb2

_OID_BYTES = 32
_REPOSITORY_BYTES_MAX = 1 << 62  # SQLite's integers end at twice this
_BATCH_ROWS = 10_000


def add_files(context: Context, command: log_pb2.AddLfsFiles) -> Applied:
    """Adds LFS files to a repository. A file that it already has gets a new arrival time."""
    connection, repository_id = context.connection, command.repository_id
    repository = repositories.load(connection, repository_id)
    if repository is None:
        return repositories.not_found(repository_id)
    if repository.deleted_ms is not None:
        return repositories.deleted(repository_id)
    if repository.read_only:
        return repositories.read_only(repository_id)
    sizes = {file.oid: file.size for file in command.files}
    if any(len(oid) != _OID_BYTES for oid in sizes):
        return _invalid(f"the oid of an LFS file has {_OID_BYTES} bytes")
    if lfs_totals(connection, repository_id).bytes + sum(sizes.values()) > _REPOSITORY_BYTES_MAX:
        return _invalid(f"a repository's LFS files have at most {_REPOSITORY_BYTES_MAX} bytes")
    migrate(connection, LFS_FORMAT)
    existing = lfs_files_among(connection, repository_id, sizes)
    connection.executemany(
        "INSERT INTO lfs_files VALUES (?, ?, ?, ?)"
        " ON CONFLICT DO UPDATE SET arrived_ms = excluded.arrived_ms",
        [(repository_id, oid, size, context.time_ms) for oid, size in sizes.items()],
    )
    new = [size for oid, size in sizes.items() if oid not in existing]
    _count(context, repository_id, len(new), sum(new))
    return Applied(log_pb2.Result(done=log_pb2.Done()), lfs_oids=tuple(sizes))


def drop_files(context: Context, repository_id: str, oids: Iterable[bytes]) -> tuple[int, int]:
    """Removes LFS files from a repository; returns how many of them it had, and their total size.

    The sweep deletes a file that no repository has, after the retention.
    """
    rows = lfs_files_among(context.connection, repository_id, oids).values()
    if not rows:
        return 0, 0
    keys = [(repository_id, row.oid) for row in rows]
    execute = context.connection.executemany
    execute("DELETE FROM lfs_files WHERE repository_id = ? AND oid = ?", keys)
    execute(
        "INSERT OR REPLACE INTO removed_lfs_files VALUES (?, ?, ?, ?)",
        [(*key, context.log_index, context.time_ms) for key in keys],
    )
    size = sum(row.size for row in rows)
    _count(context, repository_id, -len(rows), -size)
    return len(rows), size


def drop_some(context: Context, repository_id: str, rows_max: int = _BATCH_ROWS) -> int:
    """Removes up to `rows_max` LFS files of a permanently deleted repository; returns how many."""
    page = lfs_files_page(context.connection, repository_id, limit=rows_max)
    return drop_files(context, repository_id, [row.oid for row in page])[0]


def drop_part(context: Context, repository_id: str, files_max: int) -> int:
    """Removes up to `files_max` LFS files as one step of a purge; returns how many.

    Unlike `drop_some`, it counts one change for each `_BATCH_ROWS` files, however many calls
    remove them. So a purge leaves the same totals in one log entry as in several.
    """
    totals = lfs_totals(context.connection, repository_id)
    dropped = drop_some(context, repository_id, files_max)
    if dropped:
        before, after = totals.files, totals.files - dropped
        changes = len(range(0, before, _BATCH_ROWS)) - len(range(0, after, _BATCH_ROWS))
        context.connection.execute(
            "UPDATE lfs_totals SET counter = ? WHERE repository_id = ?",
            (totals.counter + changes, repository_id),
        )
    return dropped


def copy_files(context: Context, source_id: str, fork_id: str) -> None:
    """Adds all LFS files of the source to a fork.

    It works in batches, because SQLite holds all rows in memory that a table copies from itself.
    """
    totals = lfs_totals(context.connection, source_id)
    if totals.files:
        check_rows(context.connection, "lfs_files", source_id)

    for _ in range(0, totals.files, _BATCH_ROWS):
        context.connection.execute(
            "INSERT INTO lfs_files SELECT ?1, oid, size, arrived_ms FROM lfs_files"
            " WHERE repository_id = ?2"
            " AND oid > coalesce((SELECT max(oid) FROM lfs_files WHERE repository_id = ?1), x'')"
            " ORDER BY oid LIMIT ?3",
            (fork_id, source_id, _BATCH_ROWS),
        )
    if totals.files:
        context.connection.execute(
            "INSERT INTO lfs_totals VALUES (?1, 1, ?2, ?3, ?3)",
            (fork_id, totals.files, totals.bytes),
        )


def trim_removed_files(context: Context, before_ms: int, rows_max: int) -> int:
    """Deletes the records of removed LFS files whose retention has expired; returns how many."""
    return context.connection.execute(
        "DELETE FROM removed_lfs_files WHERE (repository_id, oid) IN ("  # noqa: S608
        " SELECT repository_id, oid FROM removed_lfs_files"
        f" WHERE removed_ms < ?1 AND {REMOVAL_OR_ERASURE_MS} < ?1"
        " ORDER BY removed_ms, repository_id, oid LIMIT ?2)",
        (before_ms, rows_max),
    ).rowcount


def _count(context: Context, repository_id: str, files: int, size: int) -> None:
    context.connection.execute(
        "INSERT INTO lfs_totals VALUES (?1, 1, ?2, ?3, 0)"
        " ON CONFLICT DO UPDATE SET counter = counter + 1, files = files + ?2, bytes = bytes + ?3",
        (repository_id, files, size),
    )


def _invalid(problem: str) -> Applied:
    return Applied(rejection(log_pb2.REJECTION_REASON_INVALID, problem))
