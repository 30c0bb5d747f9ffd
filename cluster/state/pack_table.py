"""Which packs the live repositories of a state need, what it takes to fetch them, and which
repository has a pack.

Reads only; used on copies of a state as well as on the state in force.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from typing import NamedTuple

from quorepo.internal.v1 import log_pb2
from quorepo.storage.objectformat import ObjectFormat


class PackPlace(NamedTuple):
    """One pack of one repository."""

    repository_id: str
    object_format: ObjectFormat
    digest: bytes  # SHA-256 of the pack file
    index_digest: bytes  # SHA-256 of the .idx file
    pack_bytes: int
    index_bytes: int


_KEPT = "r.purge_ms > (SELECT log_time_ms FROM position)"  # tombstones that can be taken back


def live_packs(
    connection: sqlite3.Connection, deleted_after_ms: int | None = None, *, only: str = ""
) -> Iterator[PackPlace]:
    """The packs of all repositories that are not deleted or can be undeleted, by repository; with
    `deleted_after_ms` also of those that were deleted after that log time. `only` names one
    repository."""
    horizon = (1 << 62) if deleted_after_ms is None else deleted_after_ms
    rows = connection.execute(
        "SELECT p.repository_id, r.object_format, p.digest, p.index_digest, p.pack_bytes,"  # noqa: S608
        " p.index_bytes FROM packs AS p JOIN repositories AS r USING (repository_id)"
        f" WHERE (r.deleted_ms IS NULL OR r.deleted_ms > :horizon OR {_KEPT})"
        f" {'AND repository_id = :only' if only else ''}"
        " ORDER BY p.repository_id, p.added_counter, p.digest",
        {"horizon": horizon, "only": only},
    )
    for repository_id, number, digest, index_digest, pack_bytes, index_bytes in rows:
        yield PackPlace(
            repository_id, ObjectFormat.from_number(number), digest, index_digest, pack_bytes,
            index_bytes,
        )  # fmt: skip


def live_additions(
    connection: sqlite3.Connection, repository_id: str | None = None
) -> Iterator[tuple[str, log_pb2.PackAddition]]:
    """Each pack of `live_packs` once, as a command names it, with a repository that has it."""
    only, values = (
        ("", ()) if repository_id is None else ("AND repository_id = ?", (repository_id,))
    )
    rows = connection.execute(
        "SELECT min(repository_id), digest, index_digest, pack_bytes, index_bytes, object_count,"  # noqa: S608
        " thin_bytes, thin_object_count FROM packs JOIN repositories AS r USING (repository_id)"
        f" WHERE (r.deleted_ms IS NULL OR {_KEPT}) {only} GROUP BY digest",
        values,
    )
    names = [column[0] for column in rows.description[1:]]
    for holder, *row in rows:
        described = dict(zip(names, row, strict=True))
        yield holder, log_pb2.PackAddition(encoding=log_pb2.PACK_ENCODING_FILE, **described)


def count_live_packs(connection: sqlite3.Connection) -> int:
    """How many `live_packs` gives."""
    (count,) = connection.execute(
        "SELECT count(*) FROM packs AS p JOIN repositories AS r USING (repository_id)"  # noqa: S608
        f" WHERE r.deleted_ms IS NULL OR {_KEPT}"
    ).fetchone()
    return int(count)


def pack_holders(connection: sqlite3.Connection, digest: bytes) -> Iterator[str]:
    """Repositories that have the pack in their set, the living first, then the deleted ones, the
    last deleted first. Reads no more than is taken, and no row of a repository without the pack."""
    for condition in (
        "r.deleted_ms IS NULL",
        "r.deleted_ms IS NOT NULL ORDER BY r.deleted_ms DESC",
    ):
        rows = connection.execute(
            # CROSS JOIN: in this order. SQLite might begin with all deleted repositories.
            "SELECT r.repository_id FROM packs AS p CROSS JOIN repositories AS r"  # noqa: S608
            f" ON r.repository_id = p.repository_id WHERE p.digest = ? AND {condition}",
            (digest,),
        )
        for row in rows:
            yield row[0]


def disposable_repositories(
    connection: sqlite3.Connection, horizon_ms: int, first_index: int
) -> set[str]:
    """Repositories deleted at or before log time `horizon_ms` by an entry before `first_index`,
    for good. A deletion that was cut from the history counts as such an entry."""
    rows = connection.execute(
        "SELECT r.repository_id FROM repositories AS r LEFT JOIN transactions AS t"  # noqa: S608
        " ON t.repository_id = r.repository_id AND t.kind = 'delete'"
        " WHERE r.deleted_ms IS NOT NULL AND r.deleted_ms <= ?"
        f" AND ({_KEPT}) IS NOT TRUE"
        " GROUP BY r.repository_id HAVING coalesce(max(t.log_index), 0) < ?",
        (horizon_ms, first_index),
    )
    return {row[0] for row in rows}


def kept_removed_packs(
    connection: sqlite3.Connection, horizon_ms: int, first_index: int
) -> set[bytes]:
    """Digests that some repository lost behind log time `horizon_ms`, or by an entry from
    `first_index` on: their files are still kept."""
    rows = connection.execute(
        "SELECT DISTINCT digest FROM removed_packs WHERE removed_ms > ? OR removed_index >= ?",
        (horizon_ms, first_index),
    )
    return {row[0] for row in rows}
