"""Queries which files are in the tier (the object store for cold files), and which await upload.

They only read, and find nothing in a state without a tier. Pure.
"""

from collections.abc import Iterable, Iterator
from sqlite3 import Connection
from typing import NamedTuple

from quorepo.cluster.state.machine.schema.row_checks import (
    check_each,
    check_holders,
    check_page,
    check_rows,
)
from quorepo.cluster.state.machine.schema.tier import LFS_NAME
from quorepo.internal.v1 import log_pb2

_FILE = "name, index_digest, pack_bytes, index_bytes"
_PAGE_FILES = 1000


class Tier(NamedTuple):
    """The replicated record of the object store for cold files: its id, contents and backlog."""

    tier_id: bytes
    epoch: int
    enabled_ms: int
    stored_files: int
    stored_bytes: int
    backlog_files: int
    backlog_bytes: int
    new_bytes: int  # the part of the backlog that came since `enabled_ms`


class BacklogFile(NamedTuple):
    """A pack or LFS file that waits to be uploaded to the cold storage tier."""

    file: log_pb2.PackAddition
    arrived_ms: int
    is_new: bool


def tier_of(connection: Connection) -> Tier | None:
    """Returns the tier's record, or None until the tier is enabled. Reads one row."""
    check_rows(connection, "tier")
    row = connection.execute("SELECT * FROM tier").fetchone()
    return None if row is None else Tier(row[1], *map(int, row[2:]))


def stored_among(connection: Connection, names: Iterable[bytes]) -> list[log_pb2.PackAddition]:
    """Returns which of these packs and LFS files are stored in the tier."""
    names = list(names)
    check_each(connection, "stored", names)

    query = f"SELECT {_FILE} FROM stored WHERE name = ?"  # noqa: S608
    return [_file(*row) for name in names for row in connection.execute(query, (name,))]


def stored_after(
    connection: Connection, after: bytes = b"", limit: int = _PAGE_FILES
) -> list[log_pb2.PackAddition]:
    """Returns the next page of files stored in the tier, by name. Empty at the end."""
    check_page(connection, "stored", "name", (after,), limit)
    query = f"SELECT {_FILE} FROM stored WHERE name > ? ORDER BY name LIMIT ?"  # noqa: S608
    return [_file(*row) for row in connection.execute(query, (after, limit))]


def backlog_after(
    connection: Connection, after: BacklogFile | None = None, limit: int = _PAGE_FILES
) -> list[BacklogFile]:
    """Returns the next page of files that await upload to the tier, oldest first.

    Empty at the end.
    """
    rows = connection.execute(
        f"SELECT {_FILE}, arrived_ms, is_new FROM backlog"  # noqa: S608
        " WHERE (arrived_ms, name) > (?, ?) ORDER BY arrived_ms, name LIMIT ?",
        (*((after.arrived_ms, after.file.digest) if after else (-1, b"")), limit),
    ).fetchall()
    check_each(connection, "backlog", (row[0] for row in rows))
    return [
        BacklogFile(_file(*file), arrived_ms, bool(is_new)) for *file, arrived_ms, is_new in rows
    ]


def backlog_of(connection: Connection, repository_id: str) -> Iterator[log_pb2.PackAddition]:
    """Yields the repository's files that await upload to the tier."""
    for table, name in (("packs", "digest"), ("lfs_files", LFS_NAME.format(""))):
        check_rows(connection, table, repository_id)
        own = f"SELECT {name} FROM {table} WHERE repository_id = ?"  # noqa: S608
        for row in connection.execute(own, (repository_id,)).fetchall():
            check_rows(connection, "backlog", *row)

        rows = connection.execute(
            f"SELECT {_FILE} FROM backlog WHERE name IN ({own})",  # noqa: S608
            (repository_id,),
        )
        yield from (_file(*row) for row in rows)


def stored_names(connection: Connection) -> list[bytes]:
    """Returns the names of all files in the tier in one list, for a command on a stopped node."""
    check_rows(connection, "stored")
    return [name for (name,) in connection.execute("SELECT name FROM stored ORDER BY name")]


def rows_after(connection: Connection, after: bytes, limit: int) -> list[tuple[bytes, int]]:
    """Returns the next page of file names in the tier or its upload backlog, each with whether it
    is uploaded.

    One order serves both, so the pages miss no file that is stored meanwhile. Needs a tier.
    """
    for table in ("stored", "backlog"):
        check_page(connection, table, "name", (after,), limit)

    return connection.execute(
        "SELECT name, 1 FROM stored WHERE name > ?1"
        " UNION ALL SELECT name, 0 FROM backlog WHERE name > ?1 ORDER BY 1 LIMIT ?2",
        (after, limit),
    ).fetchall()


def has_row(connection: Connection, name: bytes) -> bool:
    """Returns whether the file is in the tier or in its backlog. The tier must be enabled."""
    check_rows(connection, "stored", name)
    check_rows(connection, "backlog", name)

    query = "SELECT 1 FROM stored WHERE name = ?1 UNION ALL SELECT 1 FROM backlog WHERE name = ?1"
    return connection.execute(query, (name,)).fetchone() is not None


def holder_of(connection: Connection, name: bytes, now_ms: int) -> str | None:
    """Returns the id of a repository that has the pack or LFS file `name`, and is live or can be
    undeleted at `now_ms`; None if there is none.
    """
    return next(iter(holders_of(connection, name, now_ms, 1)), None)


def holders_of(connection: Connection, name: bytes, now_ms: int, limit: int) -> list[str]:
    """Returns the ids of up to `limit` repositories that have the pack or LFS file `name`, and are
    live or can be undeleted.
    """
    table, key, value = _table_and_key(name)
    rows = connection.execute(
        # CROSS JOIN: in this order. SQLite might begin with all repositories.
        f"SELECT repository_id FROM {table} CROSS JOIN repositories USING (repository_id)"  # noqa: S608
        f" WHERE {key} = ? AND (deleted_ms IS NULL OR purge_ms > ?) LIMIT ?",
        (value, now_ms, limit),
    )
    holders = [row[0] for row in rows]

    if len(holders) != limit:
        check_holders(connection, f"{table}_by_{key}", value)
    for holder in holders:
        check_rows(connection, f"{table}_by_{key}", value, holder)
        check_rows(connection, "repositories", holder)
    return holders


def may_release(connection: Connection, name: bytes, now_ms: int, horizon_ms: int) -> bool:
    """Returns whether the tier may delete a file: no repository has it, and none removed it or was
    deleted with it after log time `horizon_ms`.

    A purged repository keeps nothing.
    """
    if holder_of(connection, name, now_ms) is not None:
        return False

    table, key, value = _table_and_key(name)
    index = f"removed_{table}_by_{key}"
    check_holders(connection, index, value)

    existing = connection.execute(
        f"SELECT 1 FROM {table} CROSS JOIN repositories USING (repository_id)"  # noqa: S608
        f" WHERE {key} = ?1 AND (deleted_ms IS NULL OR purge_ms > ?2 OR deleted_ms > ?3)"
        f" UNION ALL SELECT 1 FROM removed_{table} INDEXED BY {index}"
        f" WHERE {key} = ?1 AND removed_ms > ?3"
        " AND repository_id NOT IN (SELECT repository_id FROM purged) LIMIT 1",
        (value, now_ms, horizon_ms),
    )
    return existing.fetchone() is None


def _table_and_key(name: bytes) -> tuple[str, str, bytes]:
    is_lfs = len(name) == 33 and name.startswith(b"L")
    return ("lfs_files", "oid", name[1:]) if is_lfs else ("packs", "digest", name)


def _file(
    name: bytes, index_digest: bytes, pack_bytes: int, index_bytes: int
) -> log_pb2.PackAddition:
    return log_pb2.PackAddition(
        digest=name,
        index_digest=index_digest,
        pack_bytes=pack_bytes,
        index_bytes=index_bytes,
        encoding=log_pb2.PACK_ENCODING_FILE,
    )
