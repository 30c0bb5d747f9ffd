"""Queries the number and size of the packs of live repositories. Reads only."""

import json
import sqlite3
from collections.abc import Sequence

from quorepo.cluster.state.machine.schema.special_values import IS_INHERITED, IS_OWN
from quorepo.cluster.state.rows import PackUse

# Whether another live repository has the pack `own` too. A pack of 100 deleted repositories
# counts as well, which bounds the search.
_IS_SHARED = (
    "(SELECT count(*) = 100 OR total(deleted_ms IS NULL) > 0 FROM ("
    " SELECT deleted_ms FROM packs JOIN repositories USING (repository_id)"
    " WHERE digest = own.digest AND repository_id != own.repository_id LIMIT 100))"
)
_FORKS_SAMPLED = 200

# ruff: noqa: S608 - only constants are put into the queries


def pack_use_after(connection: sqlite3.Connection, after: str, limit: int) -> list[PackUse]:
    """Returns the pack count and size for the next page of repositories that have packs, by id."""
    return _pack_use(connection, "repository_id > ?", after, limit)


def pack_use_of(connection: sqlite3.Connection, repository_ids: Sequence[str]) -> list[PackUse]:
    """Returns the pack count and size for each of these repositories that has packs."""
    among = "repository_id IN (SELECT value FROM json_each(?))"
    return _pack_use(connection, among, json.dumps(repository_ids), len(repository_ids))


def shared_packs(connection: sqlite3.Connection, repository_id: str) -> set[bytes]:
    """Returns the repository's packs that another live repository has too."""
    query = f"SELECT digest FROM packs AS own WHERE repository_id = ? AND {_IS_SHARED}"
    return {digest for (digest,) in connection.execute(query, (repository_id,))}


def forks_with_leftovers(connection: sqlite3.Connection, repository_id: str) -> list[str]:
    """Returns the related forks that still hold several inherited packs which no other live
    repository uses any more.

    It examines the repository's forks and those of its source, or a random sample if they are many.
    """
    sample = (
        "SELECT repository_id FROM repositories WHERE deleted_ms IS NULL AND forked_from IN"
        " (:id, (SELECT forked_from FROM repositories WHERE repository_id = :id))"
        f" ORDER BY random() LIMIT {_FORKS_SAMPLED}"
    )
    rows = connection.execute(
        f"SELECT repository_id FROM packs AS own WHERE repository_id IN ({sample})"
        f" AND {IS_INHERITED} AND NOT {_IS_SHARED} GROUP BY repository_id HAVING count(*) > 1",
        {"id": repository_id},
    )
    return [fork_id for (fork_id,) in rows]


def _pack_use(
    connection: sqlite3.Connection, condition: str, value: str, limit: int
) -> list[PackUse]:
    rows = connection.execute(
        f"SELECT repository_id, sum({IS_OWN}), sum(({IS_OWN}) * pack_bytes),"
        f" sum(({IS_OWN} AND thin_object_count < object_count)"  # a merged pack needs its bases
        "  * max(0, pack_bytes - thin_bytes - 32)), counter,"
        f" min(arrived_ms), sum({IS_INHERITED}) FROM packs"
        " JOIN repositories USING (repository_id)"
        f" WHERE {condition} AND deleted_ms IS NULL"
        " GROUP BY repository_id ORDER BY repository_id LIMIT ?",
        (value, limit),
    )
    return [PackUse._make(row) for row in rows]
