"""Queries that find the effects of a clock jump, for an admin who sets log time back
(machine/rewind.py).

They only read.
"""

from sqlite3 import Connection

from quorepo.cluster.state.lookups.undo import counter_at, log_time_ms
from quorepo.cluster.state.machine.commands import FIRST_SEEN_AHEAD_MS_MAX, REQUEST_WINDOW_MS
from quorepo.cluster.state.machine.lookups.access import CredentialRow
from quorepo.cluster.state.machine.rewind_records import (
    CLOCKS_AGREE_MS,
    history,
    last_rewind,
    rewinds,
)
from quorepo.cluster.state.machine.schema.paths import is_temporary
from quorepo.cluster.state.machine.schema.recovery import purged_repositories
from quorepo.cluster.state.machine.schema.row_checks import check_rows
from quorepo.internal.v1.log_pb2 import Rewind

_JUMP_MS = 86_400_000  # a gap of this length may be one of several jumps


def last_trusted_ms(connection: Connection, now_ms: int) -> int:
    """Returns the time of the last change before a wrong clock made log time jump ahead; 0 if there
    is none.

    A jump leaves a gap in the history that is at least as long as log time is still ahead.
    """
    later_ms = log_time_ms(connection)
    gap_ms = min(later_ms - now_ms, _JUMP_MS)
    query = f"{history(connection)} ORDER BY log_index DESC"
    for _, time_ms, *_ in connection.execute(query, {"after": 0}):
        if time_ms <= min(now_ms, later_ms - gap_ms):
            return int(time_ms)
        later_ms = time_ms
    return 0


def expired_early(
    connection: Connection, now_ms: int, retention_ms: int, limit: int
) -> list[tuple[str, str]]:
    """Returns (id, path) of the deleted repositories whose retention expired only because log time
    is ahead of `now_ms`.

    An emptied tombstone has lost its own retention, so `retention_ms` stands in.
    """
    rows = connection.execute(
        "SELECT repository_id, deleted_path FROM repositories WHERE deleted_ms IS NOT NULL"
        " AND coalesce(purge_ms, deleted_ms + ?) BETWEEN max(?, deleted_ms) + 1 AND ?"
        " ORDER BY purge_ms IS NULL, deleted_ms DESC LIMIT ?",
        (retention_ms, now_ms, log_time_ms(connection), limit),
    ).fetchall()
    purged = set(purged_repositories(connection))
    return [row for row in rows if row[1] and not is_temporary(row[1]) and row[0] not in purged]


def tombstone_packs(connection: Connection, repository_id: str) -> list[bytes]:
    """Returns the digests of a deleted repository's packs, also after its retention."""
    check_rows(connection, "packs", repository_id)
    query = "SELECT digest FROM packs WHERE repository_id = ?"
    return [digest for (digest,) in connection.execute(query, (repository_id,))]


def issued_between(connection: Connection, after_ms: int, until_ms: int) -> list[CredentialRow]:
    """Returns the tokens and keys with an expiry that were created in this period."""
    query = "SELECT * FROM credentials WHERE expires_ms AND created_ms > ? AND created_ms <= ?"
    rows = connection.execute(f"{query} ORDER BY user, digest", (after_ms, until_ms))
    return list(map(CredentialRow._make, rows))


def predates_rewind(connection: Connection, seen_ms: int, now_ms: int) -> bool:
    """Returns whether a retry cannot be recognized safely, because the result of a request first
    seen at `seen_ms` may have expired early while a wrong clock had moved log time ahead.
    """
    last = last_rewind(connection)
    lead_ms_max = CLOCKS_AGREE_MS if seen_ms < last.forgotten_ms else FIRST_SEEN_AHEAD_MS_MAX
    is_current = last.to_ms <= seen_ms <= now_ms + lead_ms_max
    return not is_current and seen_ms < last.from_ms - REQUEST_WINDOW_MS


def rewind_obscuring(connection: Connection, repository_id: str, time_ms: int) -> Rewind | None:
    """Returns the record of an admin setting log time back, if that makes it ambiguous which
    changes of a repository came before `time_ms`; otherwise None.
    """
    for one in rewinds(connection):
        if one.has_changes and one.trusted_ms < time_ms < one.to_ms:
            before = counter_at(connection, repository_id, one.trusted_ms)
            if before != counter_at(connection, repository_id, one.to_ms):
                return one
    return None
