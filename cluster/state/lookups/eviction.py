"""Queries for evicting repositories from a cache (a mirrored folder). They only read."""

from sqlite3 import Connection

from quorepo.cluster.state.machine.schema.policy_kinds import MIRROR_STATE
from quorepo.cluster.state.machine.schema.row_checks import check_holders, check_rows
from quorepo.cluster.state.machine.schema.special_values import IS_EVICTED


def least_recently_read(directory: Connection, folder: str, now_ms: int, idle_ms: int) -> list[str]:
    """Returns the ids of a folder's idle repositories, the least recently read first."""
    start, read = folder.removeprefix("/"), "json_extract(CAST(record AS TEXT), '$.read_ms')"
    rows = directory.execute(
        f"SELECT repository_id, coalesce(nullif({read}, 0), created_ms) AS read_ms"  # noqa: S608
        " FROM paths LEFT JOIN policies ON (kind, scope, name) = (?, repository_id, 'pull')"
        " WHERE path > ? AND path < ? AND abs(? - read_ms) > ? ORDER BY read_ms",
        (MIRROR_STATE, start, f"{start}\U0010ffff", now_ms, idle_ms),
    )
    return [row[0] for row in rows]


def evicted(storage: Connection) -> list[tuple[str, int, int]]:
    """Returns (id, log time, log index) for each repository that was deleted to free space in a
    cache (a mirrored folder), and still has its rows.
    """
    return storage.execute(
        "SELECT repository_id, deleted_ms, coalesce((SELECT log_index FROM transactions AS t"  # noqa: S608
        " WHERE t.repository_id = r.repository_id ORDER BY counter DESC LIMIT 1), 0)"
        f" FROM repositories AS r WHERE {IS_EVICTED}"
    ).fetchall()


def is_evicted(storage: Connection, repository_id: str) -> bool:
    """Returns whether a repository was deleted to free space in a cache (a mirrored folder).

    Unlike `evicted`, it verifies the row's checksum.
    """
    check_rows(storage, "repositories", repository_id)
    query = f"SELECT {IS_EVICTED} FROM repositories WHERE repository_id = ?"  # noqa: S608
    row = storage.execute(query, (repository_id,)).fetchone()
    return bool(row and row[0])


def unshared_files(
    storage: Connection, repository_id: str, deleted_ms: int
) -> tuple[set[bytes], set[bytes]]:
    """Returns the packs (current and removed) and LFS files that belong only to a repository that
    was deleted to free space in a cache (a mirrored folder).

    Leaves out those that another repository has or had, unless that was evicted no later.
    Call `check_removals` before deleting the packs.
    """

    def unshared(table: str, key: str) -> set[bytes]:
        both = table, f"removed_{table}"
        for each in both:
            check_rows(storage, each, repository_id)

        own = " UNION ".join(f"SELECT {key} FROM {t} WHERE repository_id = ?1" for t in both)  # noqa: S608
        shared = " OR ".join(
            f"EXISTS (SELECT 1 FROM {t} CROSS JOIN repositories USING (repository_id)"  # noqa: S608
            f" WHERE {key} = own.{key} AND ({IS_EVICTED} AND deleted_ms <= ?2) IS NOT TRUE)"
            for t in both
        )
        query = f"SELECT {key} FROM ({own}) AS own WHERE NOT ({shared})"  # noqa: S608
        return {row[0] for row in storage.execute(query, (repository_id, deleted_ms))}

    packs = unshared("packs", "digest")
    for digest in packs:
        check_holders(storage, "packs_by_digest", digest)

    oids = unshared("lfs_files", "oid")
    for oid in oids:
        check_holders(storage, "lfs_files_by_oid", oid)
        check_holders(storage, "removed_lfs_files_by_oid", oid)
    return packs, oids
