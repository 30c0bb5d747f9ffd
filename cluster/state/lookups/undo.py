"""Queries that walk a repository's ref history backwards from the present, to reconstruct its
earlier revisions.

They only read.

Their cost grows with the distance from the present, not with the repository's age.
"""

import contextlib
import itertools
from collections.abc import Generator, Sequence
from sqlite3 import Connection
from typing import Any

from quorepo.cluster.state.machine.schema.recovery import repository_cut
from quorepo.cluster.state.machine.schema.row_checks import check_history, check_rows, check_span

_BATCH_OIDS = 10_000  # variables of one statement


def log_time_ms(connection: Connection) -> int:
    """Returns the log time of the last applied entry."""
    check_rows(connection, "position")
    return int(connection.execute("SELECT log_time_ms FROM position").fetchone()[0])


def first_counter(connection: Connection, repository_id: str) -> int:
    """Returns the counter of the oldest revision that can be reconstructed from the history."""
    if cut := repository_cut(connection, repository_id):
        return cut.counter
    check_history(connection, "transactions", repository_id, -1, 1)
    row = connection.execute(
        "SELECT min(counter) FROM transactions WHERE repository_id = ?", (repository_id,)
    ).fetchone()
    return int(row[0])


def counter_at(connection: Connection, repository_id: str, time_ms: int) -> int | None:
    """Returns the revision counter at a log time; None if that is before the repository's creation
    or its retained history.
    """
    row = connection.execute(
        "SELECT counter FROM transactions WHERE repository_id = ? AND time_ms <= ?"
        " ORDER BY counter DESC LIMIT 1",
        (repository_id, time_ms),
    ).fetchone()
    check_history(connection, "transactions", repository_id, row[0] - 1 if row else -1)
    if row is not None:
        return int(row[0])
    cut = repository_cut(connection, repository_id)
    return cut.counter if cut and cut.time_ms <= time_ms else None


def former_values(
    connection: Connection, repository_id: str, then: int, now: int
) -> dict[bytes, bytes | None]:
    """Returns, by ref name, the object id at revision counter `then` of each ref that changed
    between the counters `then` and `now`.
    """
    check_history(connection, "ref_changes", repository_id, then, now)
    rows = connection.execute(
        # SQLite takes old_oid from the row that has the minimum.
        "SELECT name, old_oid, min(counter) FROM ref_changes WHERE repository_id = ?"
        " AND counter > ? AND counter <= ? GROUP BY name ORDER BY name",
        (repository_id, then, now),
    )
    return {name: oid for name, oid, _ in rows}


def tips_since_prune(
    connection: Connection, repository_id: str, oids: Sequence[bytes]
) -> set[bytes]:
    """Returns those of `oids` that a ref has moved away from since the repository's last prune.

    No prune can have dropped an object that they reach.
    """
    (pruned,) = connection.execute(
        "SELECT counter FROM transactions WHERE repository_id = ? AND kind = 'prune'"
        " ORDER BY counter DESC LIMIT 1",
        (repository_id,),
    ).fetchone() or (0,)
    found: set[bytes] = set()
    for some in itertools.batched(oids, _BATCH_OIDS, strict=False):
        rows = connection.execute(
            "SELECT old_oid FROM ref_changes WHERE repository_id = ? AND counter > ?"  # noqa: S608
            f" AND old_oid IN ({', '.join('?' * len(some))})",
            (repository_id, pruned, *some),
        )
        found.update(oid for (oid,) in rows)
    if found:  # the caller skips its own checks for these
        check_history(connection, "transactions", repository_id, pruned - 1)
        check_history(connection, "ref_changes", repository_id, pruned)

    return found


def changes_before(
    connection: Connection, repository_id: str, counter: int, position: int
) -> Generator[Any]:
    """Yields a repository's ref changes that precede the one at `position` in revision `counter`,
    newest first.

    Each is (counter, position, name, old, new, time_ms, actor, log index).
    """
    rows = connection.execute(
        "SELECT c.counter, position, name, old_oid, new_oid, time_ms, actor, log_index"
        " FROM ref_changes AS c CROSS JOIN transactions USING (repository_id, counter)"
        " WHERE c.repository_id = ? AND (c.counter, position) < (?, ?)"
        " ORDER BY c.counter DESC, position DESC",
        (repository_id, counter, position),
    )

    # Callers stop early, so the checks go only as far back as they read.
    checked = repository_id, counter, position
    with contextlib.closing(rows):
        for row in rows:
            key = repository_id, row[0], row[1]
            check_span(connection, "ref_changes", key, checked)
            check_span(connection, "transactions", key[:2], checked[:2])
            checked = key
            yield row
    check_span(connection, "ref_changes", (repository_id,), checked)
    check_span(connection, "transactions", (repository_id,), checked[:2])
