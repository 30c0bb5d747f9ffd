"""Queries the object ids that a repository's refs point to, or have pointed to. They only read."""

from sqlite3 import Connection

from quorepo.cluster.state.lookups.key_ranges import at_or_below
from quorepo.cluster.state.machine.schema.recovery import repository_cut
from quorepo.cluster.state.machine.schema.row_checks import check_history, check_rows


def counter_at(connection: Connection, repository_id: str, time_ms: int) -> int:
    """Returns a repository's revision counter at a log time; 0 if its history begins later.

    Reads the history since.
    """
    row = connection.execute(
        "SELECT counter FROM transactions WHERE repository_id = ? AND time_ms <= ?"
        " ORDER BY counter DESC LIMIT 1",
        (repository_id, time_ms),
    ).fetchone()
    counter = 0 if row is None else int(row[0])
    check_history(connection, "transactions", repository_id, counter - 1)
    return counter


def ref_values(
    connection: Connection,
    repository_id: str,
    after: int | None,
    since_ms: int,
    hidden: tuple[bytes, ...] = (),
) -> set[bytes]:
    """Returns the object ids that a repository's refs and detached HEAD point to, or pointed to
    after `since_ms`.

    `after`: the caller knows the ids up to this revision counter, so these may be left out.
    `hidden`: the refs at or below these names do not count.
    """
    query = (
        "SELECT name, old_oid, new_oid FROM ref_changes WHERE repository_id = ?1 AND counter > ?2"
    )
    cut = repository_cut(connection, repository_id)
    if after is None or (cut is not None and cut.counter > after):
        check_rows(connection, "repositories", repository_id)
        check_rows(connection, "refs", repository_id)

        # A fork's first refs have no row in the history until they move.
        query += (
            " UNION ALL SELECT name, oid, NULL FROM refs WHERE repository_id = ?1"
            " UNION ALL SELECT x'', detached_head, NULL FROM repositories WHERE repository_id = ?1"
        )
    first = counter_at(connection, repository_id, since_ms) if since_ms else 0
    check_history(connection, "ref_changes", repository_id, max(after or 0, first))
    rows = connection.execute(query, (repository_id, max(after or 0, first)))
    ranges = at_or_below(*hidden)
    shown = (oids for name, *oids in rows if not any(low <= name < end for low, end in ranges))
    return {oid for oids in shown for oid in oids if oid}


def pushed_packs(connection: Connection, repository_id: str) -> set[bytes]:
    """Returns the digests of the repository's packs that came from its own pushes, not from a
    fork's source or from maintenance.
    """
    check_rows(connection, "packs", repository_id)
    rows = connection.execute(
        "SELECT digest FROM packs AS p JOIN transactions AS t USING (repository_id)"
        " WHERE repository_id = ? AND t.counter = p.added_counter AND kind = 'update'",
        (repository_id,),
    )
    return {digest for (digest,) in rows}
