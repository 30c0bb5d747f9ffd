"""Queries the packs of live repositories: their digests and sizes, and which repository has them.

Reads only; used on copies of a state as well as on the state in force.
"""

import itertools
import json
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from quorepo.cluster.state.machine.schema.row_checks import check_each, check_holders, check_rows
from quorepo.internal.v1 import log_pb2
from quorepo.storage.errors import DamagedState
from quorepo.storage.objectformat import ObjectFormat


class PackLocation(NamedTuple):
    """Identifies one pack of one repository, with the digests and sizes needed to fetch it."""

    repository_id: str
    object_format: ObjectFormat
    digest: bytes  # SHA-256 of the pack file
    index_digest: bytes  # SHA-256 of the .idx file
    pack_bytes: int
    index_bytes: int


_KEPT = "r.purge_ms > (SELECT log_time_ms FROM position)"  # tombstones that can be taken back
_LIVE_PACKS = (  # CROSS JOIN: in this order. SQLite might begin with all repositories.
    "FROM packs AS p CROSS JOIN repositories AS r USING (repository_id)"
    f" WHERE (r.deleted_ms IS NULL OR {_KEPT})"
)
_PAGE_PACKS = 1000


def _locations(
    connection: sqlite3.Connection, rest: str, values: Sequence[object] = ()
) -> Iterator[PackLocation]:
    rows = connection.execute(
        "SELECT p.repository_id, r.object_format, p.digest, p.index_digest, p.pack_bytes,"
        f" p.index_bytes {_LIVE_PACKS} {rest}",
        values,
    )
    for repository_id, number, *described in rows:
        yield PackLocation(repository_id, ObjectFormat.from_number(number), *described)


def live_packs(connection: sqlite3.Connection) -> Iterator[PackLocation]:
    """Returns the packs of the repositories that are live or can be undeleted, by repository."""
    return _locations(connection, "ORDER BY p.repository_id, p.added_counter, p.digest")


def live_packs_page(
    connection: sqlite3.Connection, after: PackLocation | None, digest: bytes | None = None
) -> list[PackLocation]:
    """Returns the next page of packs of the repositories that are live or can be undeleted, only
    those with `digest` if given.

    Empty at the end.

    The order is that of the table's key, so the pages miss no pack that was live all the time.
    """
    key = (after.repository_id, after.digest) if after else ("", b"")
    if digest is None:
        rest = "AND (p.repository_id, p.digest) > (?, ?) ORDER BY p.repository_id, p.digest"
    else:
        rest = "AND p.repository_id > ? AND p.digest = ? ORDER BY p.repository_id"
    return list(_locations(connection, f"{rest} LIMIT ?", (key[0], digest or key[1], _PAGE_PACKS)))


def is_live(connection: sqlite3.Connection, location: PackLocation) -> bool:
    """Returns whether the pack belongs to this repository, and the repository is live or can be
    undeleted.
    """
    key = (location.repository_id, location.digest)
    check_rows(connection, "packs", *key)
    check_rows(connection, "repositories", location.repository_id)

    return location in list(_locations(connection, "AND p.repository_id = ? AND p.digest = ?", key))


def has_pack(connection: sqlite3.Connection, repository_id: str, digest: bytes) -> bool:
    """Returns whether the pack belongs to the repository, even if that repository is deleted."""
    check_rows(connection, "packs", repository_id, digest)
    query = "SELECT 1 FROM packs WHERE repository_id = ? AND digest = ?"
    return connection.execute(query, (repository_id, digest)).fetchone() is not None


def is_deleted(connection: sqlite3.Connection, repository_id: str) -> bool:
    """Returns whether the repository is deleted, so that its folder belongs in retired/."""
    check_rows(connection, "repositories", repository_id)
    query = "SELECT 1 FROM repositories WHERE repository_id = ? AND deleted_ms IS NOT NULL"
    return connection.execute(query, (repository_id,)).fetchone() is not None


def is_needed(connection: sqlite3.Connection, digest: bytes, horizon_ms: int) -> bool:
    """Returns whether the pack belongs to a repository that is live, can be undeleted, or was
    deleted after log time `horizon_ms`.
    """
    row = connection.execute(
        "SELECT 1 FROM packs AS p CROSS JOIN repositories AS r USING (repository_id)"  # noqa: S608
        f" WHERE p.digest = ? AND (r.deleted_ms IS NULL OR r.deleted_ms > ? OR {_KEPT}) LIMIT 1",
        (digest, horizon_ms),
    ).fetchone()
    if row is None:
        check_holders(connection, "packs_by_digest", digest)

    return row is not None


def live_additions(
    connection: sqlite3.Connection, repository_id: str | None = None
) -> Iterator[tuple[str, log_pb2.PackAddition]]:
    """Yields each pack of the live and restorable repositories once, with one repository's id."""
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


def live_totals(connection: sqlite3.Connection) -> tuple[int, int]:
    """Returns the number and the total file size of the packs of the repositories that are live or
    can be undeleted.

    SQLite reads the whole table for this, without holding the interpreter.
    """
    count, size = connection.execute(
        f"SELECT count(*), coalesce(sum(p.pack_bytes + p.index_bytes), 0) {_LIVE_PACKS}"
    ).fetchone()
    return count, size


def pack_holders(
    connection: sqlite3.Connection, digest: bytes, *, deleted_too: bool = True
) -> Iterator[str]:
    """Yields the repositories that have the pack: live ones first, then deleted ones, the most
    recently deleted first.

    Reads no more than is taken, and no row of a repository without the pack.
    """
    conditions = ["r.deleted_ms IS NULL"]
    if deleted_too:
        conditions.append("r.deleted_ms IS NOT NULL ORDER BY r.deleted_ms DESC")
    for condition in conditions:
        rows = connection.execute(
            # CROSS JOIN: in this order. SQLite might begin with all deleted repositories.
            "SELECT r.repository_id FROM packs AS p CROSS JOIN repositories AS r"  # noqa: S608
            f" ON r.repository_id = p.repository_id WHERE p.digest = ? AND {condition}",
            (digest,),
        )
        for row in rows:
            yield row[0]


def disposable_repositories(
    connection: sqlite3.Connection, among: Sequence[str], horizon_ms: int, first_index: int
) -> set[str]:
    """Returns which of these repositories are permanently deleted, by an entry before `first_index`
    and at or before log time `horizon_ms`.

    A deletion that was trimmed from the history counts as such an entry.
    """
    check_rows(connection, "position")
    check_each(connection, "repositories", among)
    check_each(connection, "transactions", among)

    rows = connection.execute(
        "SELECT r.repository_id FROM repositories AS r LEFT JOIN transactions AS t"  # noqa: S608
        " ON t.repository_id = r.repository_id AND t.kind = 'delete'"
        " WHERE r.repository_id IN (SELECT value FROM json_each(?)) AND r.deleted_ms <= ?"
        f" AND ({_KEPT}) IS NOT TRUE"
        " GROUP BY r.repository_id HAVING coalesce(max(t.log_index), 0) < ?",
        (json.dumps(among), horizon_ms, first_index),
    )
    return {row[0] for row in rows}


def last_removal_index(connection: sqlite3.Connection, horizon_ms: int) -> int:
    """Returns the index of the last entry that removed a pack at or before log time `horizon_ms`,
    or 0.
    """
    query = "SELECT max(removed_index) FROM removed_packs WHERE removed_ms <= ?"
    return connection.execute(query, (horizon_ms,)).fetchone()[0] or 0


def kept_removed_packs(
    connection: sqlite3.Connection, horizon_ms: int, first_index: int
) -> set[bytes]:
    """Returns the digests of the removed packs whose files must stay: those removed after log time
    `horizon_ms`, or by an entry from `first_index` on."""
    rows = connection.execute(
        # The `+` keeps SQLite from trusting an index; see `check_removals`.
        "SELECT DISTINCT +digest FROM removed_packs WHERE removed_ms > ? OR removed_index >= ?",
        (horizon_ms, first_index),
    )
    return {row[0] for row in rows}


def merged_packs(
    connection: sqlite3.Connection, among: Iterable[bytes]
) -> dict[bytes, list[tuple[str, int, int]]]:
    """Returns which of these packs no repository has, and were removed only by consolidation, never
    by a prune.

    Each comes with the repository, revision counter and log index of its merges.

    A removal that was trimmed from the history may have been a prune.
    """
    rows = connection.execute(
        "SELECT digest, json_group_array(json_array(p.repository_id, counter, removed_index))"
        " FROM removed_packs AS p LEFT JOIN transactions AS t"
        " ON t.repository_id = p.repository_id AND counter = removed_counter"
        " WHERE hex(digest) IN (SELECT value FROM json_each(?))"
        " AND digest NOT IN (SELECT digest FROM packs)"
        " GROUP BY digest HAVING min(kind IS 'replace')",
        (json.dumps([digest.hex().upper() for digest in among]),),
    )
    merged = {digest: json.loads(merges) for digest, merges in rows}

    check_each(connection, "packs_by_digest", merged)
    check_removals(connection, list(merged))
    for merges in merged.values():
        for repository_id, counter, _ in merges:
            check_rows(connection, "transactions", repository_id, counter)
    return merged


def check_removals(connection: sqlite3.Connection, digests: Sequence[bytes]) -> None:
    """Verifies the checksums of the rows that record when these packs were removed from
    repositories, which decide how long their files stay on disk.

    Raises DamagedState.

    The local index by digest has no sums, so it is compared with one scan of the table. That costs
    far less than hashing the whole table.
    """
    if not digests:
        return

    # No index has `removed_index`, so the first query reads only the table, and the second only
    # the index.
    keys = "SELECT repository_id, digest, removed_counter"
    names = json.dumps([digest.hex().upper() for digest in digests])
    query = (
        f"{keys}, removed_index FROM removed_packs"  # noqa: S608
        " WHERE hex(digest) IN (SELECT value FROM json_each(?))"
    )
    scanned = {row[:3] for row in connection.execute(query, (names,))}

    indexed: set[tuple[str, bytes, int]] = set()
    for some in itertools.batched(digests, _PAGE_PACKS, strict=False):
        marks = ", ".join("?" * len(some))
        indexed.update(
            connection.execute(f"{keys} FROM removed_packs WHERE digest IN ({marks})", some)
        )
    if indexed != scanned:
        raise DamagedState("table removed_packs does not match its index")

    for repository_id, digest, _ in indexed:
        check_rows(connection, "removed_packs", repository_id, digest)
        check_rows(connection, "repositories", repository_id)
