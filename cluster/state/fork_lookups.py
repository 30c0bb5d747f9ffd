"""Queries that tell a fork's own objects from those that only its source had. They only read."""

from __future__ import annotations

from sqlite3 import Connection

from quorepo.cluster.state.recovery_schema import repository_cut


def ref_values(connection: Connection, repository_id: str, after: int | None) -> set[bytes]:
    """The ids that refs and a detached HEAD have, or had as far as the history goes back.

    `after`: the caller knows the ids up to this revision counter, so these may be left out.
    """
    query = "SELECT old_oid, new_oid FROM ref_changes WHERE repository_id = ?1 AND counter > ?2"
    cut = repository_cut(connection, repository_id)
    if after is None or (cut is not None and cut.counter > after):
        # A fork's first refs have no row in the history until they move.
        query += (
            " UNION ALL SELECT oid, NULL FROM refs WHERE repository_id = ?1"
            " UNION ALL SELECT detached_head, NULL FROM repositories WHERE repository_id = ?1"
        )
    rows = connection.execute(query, (repository_id, after or 0))
    return {oid for row in rows for oid in row if oid}


def pushed_packs(connection: Connection, repository_id: str) -> set[bytes]:
    """The digests of the packs that a writer of this repository sent and no upkeep replaced."""
    rows = connection.execute(
        "SELECT digest FROM packs AS p JOIN transactions AS t USING (repository_id)"
        " WHERE repository_id = ? AND t.counter = p.added_counter AND kind = 'update'",
        (repository_id,),
    )
    return {digest for (digest,) in rows}
