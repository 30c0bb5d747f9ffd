"""Restricts access to a restored repository whose grants may be missing, because the directory's
archived log ends earlier.

A fork, an undeletion and a push that re-creates a path write their grants to the directory first
(rpc/edge/access/restrictions.py). But each group is archived by itself, so the storage group may
have the repository while the directory has only its path. In doubt, the repository is restricted.
"""

from collections.abc import Iterator
from sqlite3 import Connection

from quorepo.cluster.backup.restore.archived_access import (
    folders_above,
    grants_in,
    last_path,
    place_in,
    place_of,
)
from quorepo.cluster.backup.restore.draft import Draft
from quorepo.cluster.state.lookups.history import former_paths
from quorepo.cluster.state.lookups.restrictions import (
    is_retained,
    last_grants,
    last_released,
    last_restorable_at_path,
)
from quorepo.cluster.state.role_changes import Gain, gains

_CLOCK_SKEW_MS = 60_000  # the groups may have different leaders


def late_arrivals(storage: Connection, directory_end_ms: int) -> dict[str, str]:
    """Returns the repositories whose grants a restore may lack, because they were created, forked
    or undeleted near or after the end of the directory's restored log.

    They are ordered oldest first, each with the kind of that transaction.
    """
    rows = storage.execute(
        "SELECT repository_id, kind FROM transactions AS t JOIN repositories USING (repository_id)"
        " WHERE time_ms >= ?1"
        " AND (kind IN ('fork', 'undelete') OR t.counter = 1 AND created_ms >= ?1)"
        " ORDER BY +log_index",
        (directory_end_ms - _CLOCK_SKEW_MS,),
    )
    return dict(rows)


def missing_restrictions(
    draft: Draft, storage: Connection, key: str, path: str, kind: str
) -> Iterator[Gain]:
    """Yields the roles that users would wrongly gain on a restored repository, because its
    restricting grants were not archived.
    """
    directory = draft.directory
    if kind == "undelete":
        source = key
        source_path = next((old for _, old in reversed(former_paths(directory, key))), path)
    else:
        query = "SELECT forked_from FROM repositories WHERE repository_id = ?"
        (forked_from,) = storage.execute(query, (key,)).fetchone()
        if forked_from:
            source = forked_from
            source_path = last_path(directory, source, [storage]) or path
        else:
            moved = [one for one in last_released(directory, path) if is_retained(storage, one)]
            source = next(iter(last_restorable_at_path(storage, path) + moved), key)
            source_path = path
            if source == key:
                return
    folders = folders_above(source_path)
    grants = [*grants_in(directory, folders), *last_grants(directory, source, 0)]
    before = place_of(directory, [source, *folders], grants)
    for gain in gains(before, place_in(directory, key, path)):
        is_kept = gain.lifts_exclusion or gain.old_scope == key
        if is_kept and not _was_changed_later(draft, gain, key):
            yield gain


def _was_changed_later(draft: Draft, gain: Gain, key: str) -> bool:
    """Whether the gain comes from a change after the arrival, such as a lifted restriction."""
    found = draft.directory.execute(
        "SELECT 1 FROM access_history WHERE scope IN (?1, ?2, ?3) AND subject = ?4"
        " AND time_ms > (SELECT created_ms FROM paths WHERE repository_id = ?1) AND actor != ?5",
        (key, gain.old_scope, gain.new_scope, gain.subject, draft.actor),
    )
    return bool(found.fetchall())
