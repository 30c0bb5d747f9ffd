"""How many packs the living repositories have, and how large those are. Reads only."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Sequence

from quorepo.cluster.state.machine.schema.special_values import IS_INHERITED, IS_OWN
from quorepo.cluster.state.rows import PackUse


def pack_use_after(connection: sqlite3.Connection, after: str, limit: int) -> list[PackUse]:
    """The next repositories that have a pack, in the order of their ids."""
    return _pack_use(connection, "repository_id > ?", after, limit)


def pack_use_of(connection: sqlite3.Connection, repository_ids: Sequence[str]) -> list[PackUse]:
    """Those of the repositories that have a pack."""
    among = "repository_id IN (SELECT value FROM json_each(?))"
    return _pack_use(connection, among, json.dumps(repository_ids), len(repository_ids))


def shared_packs(connection: sqlite3.Connection, repository_id: str) -> set[bytes]:
    """Returns the repository's packs that another living repository has too.

    A pack of 100 deleted repositories counts as well, which bounds the search.
    """
    rows = connection.execute(
        "SELECT digest FROM packs AS own WHERE repository_id = :id AND ("
        " SELECT count(*) = 100 OR max(deleted_ms IS NULL) FROM ("
        "  SELECT deleted_ms FROM packs JOIN repositories USING (repository_id)"
        "  WHERE digest = own.digest AND repository_id != :id LIMIT 100))",
        {"id": repository_id},
    )
    return {digest for (digest,) in rows}


def _pack_use(
    connection: sqlite3.Connection, condition: str, value: str, limit: int
) -> list[PackUse]:
    rows = connection.execute(
        f"SELECT repository_id, sum({IS_OWN}), sum(({IS_OWN}) * pack_bytes),"  # noqa: S608
        f" sum(({IS_OWN} AND thin_object_count < object_count)"  # a merged pack needs its bases
        "  * max(0, pack_bytes - thin_bytes - 32)), counter,"
        f" min(arrived_ms), sum({IS_INHERITED}) FROM packs"
        " JOIN repositories USING (repository_id)"
        f" WHERE {condition} AND deleted_ms IS NULL"
        " GROUP BY repository_id ORDER BY repository_id LIMIT ?",
        (value, limit),
    )
    return [PackUse._make(row) for row in rows]
