"""Looks up rows of a group's state by their keys, on any connection to it."""

import sqlite3

from quorepo.cluster.state.machine.commands import FIRST_SEEN_AHEAD_MS_MAX
from quorepo.cluster.state.machine.rewind_records import last_rewind
from quorepo.cluster.state.machine.schema.recovery import repository_cut
from quorepo.cluster.state.machine.schema.row_checks import (
    check_each,
    check_history,
    check_rows,
    check_span,
)
from quorepo.cluster.state.rows import (
    KnownPacks,
    PackRow,
    PathRow,
    RefRow,
    RepositoryChanges,
    RepositoryRow,
    RepositorySnapshot,
    repository_row,
)
from quorepo.internal.v1 import log_pb2

_PACK_COLUMNS = (
    "digest, index_digest, pack_bytes, index_bytes, object_count, thin_bytes, thin_object_count,"
    " added_counter, arrived_ms"
)
_SPELLINGS_MAX = 32  # followed at a time
# Its parameter is the repository id once more; looked up once per query.
LIVE = "EXISTS (SELECT 1 FROM repositories WHERE repository_id = ? AND deleted_ms IS NULL)"

REPOSITORY_COLUMNS = (
    "repository_id, incarnation, counter, object_format, head, prune_epoch, checksum, created_ms,"
    " deleted_ms, detached_head, description, read_only, purge_ms, deleted_path, forked_from,"
    " head_open"
)


def path_in(connection: sqlite3.Connection, path: str) -> PathRow | None:
    """Looks up the repository at a normalized path in the directory; None if there is none."""
    check_rows(connection, "paths", path)
    row = connection.execute(
        "SELECT path, repository_id, group_id, created_ms FROM paths WHERE path = ?", (path,)
    ).fetchone()
    return None if row is None else PathRow._make(row)


def paths_alike_in(connection: sqlite3.Connection, path: str) -> list[str]:
    """Returns the other paths in the directory that differ from this one only in case.

    It extends prefixes letter by letter, and keeps those that some path begins with. With one such
    prefix, a letter costs two index lookups, however many paths there are.
    """
    starts = [""]
    for character in path:
        cases = dict.fromkeys((character, character.lower(), character.upper()))
        spellings = [case for case in cases if len(case) == 1]
        starts = [start + spelling for start in starts for spelling in spellings]
        if len(spellings) > 1:
            starts = [start for start in starts if _is_start(connection, start)]
            del starts[_SPELLINGS_MAX:]
    return [other for other in starts if other != path and path_in(connection, other) is not None]


def _is_start(connection: sqlite3.Connection, start: str) -> bool:
    """Whether any path begins with `start`. 0xff sorts after every character of UTF-8."""
    row = connection.execute(
        "SELECT 1 FROM paths WHERE path >= ? AND path < CAST(? AS TEXT) LIMIT 1",
        (start, start.encode("utf-8") + b"\xff"),
    ).fetchone()
    return row is not None


def repository_in(connection: sqlite3.Connection, repository_id: str) -> RepositoryRow | None:
    """Returns a repository's row, also of a deleted one."""
    check_rows(connection, "repositories", repository_id)
    row = connection.execute(
        f"SELECT {REPOSITORY_COLUMNS} FROM repositories WHERE repository_id = ?",  # noqa: S608
        (repository_id,),
    ).fetchone()
    return None if row is None else repository_row(row)


def result_in(
    connection: sqlite3.Connection, request_id: bytes, repository_id: str | None
) -> log_pb2.Result | None:
    """Returns the stored result of a request, or None.

    `repository_id` limits the search to one repository, or with "" to the directory.
    """
    check_rows(connection, "requests", request_id)
    row = connection.execute(
        "SELECT result FROM requests WHERE request_id = ? AND scope = coalesce(?, scope)"
        " ORDER BY scope LIMIT 1",
        (request_id, repository_id),
    ).fetchone()
    return None if row is None else log_pb2.Result.FromString(row[0])


def lost_races_in(
    connection: sqlite3.Connection, repository_id: str, ref: bytes, age_ms: int, limit: int
) -> list[bytes]:
    """Returns the ids of the requests that failed on `ref` with a stale old value. Searches the
    repository's last `limit` requests, within `age_ms` of log time."""
    rows = connection.execute(
        "SELECT request_id, result FROM requests"
        " WHERE age_ms > (SELECT log_time_ms FROM position) - ? AND scope = ?"
        # The answers from before a rewind may be dated far ahead.
        " AND age_ms <= (SELECT log_time_ms FROM position) + ? AND log_index > ?"
        " ORDER BY age_ms DESC LIMIT ?",
        (age_ms, repository_id, FIRST_SEEN_AHEAD_MS_MAX, last_rewind(connection).log_index, limit),
    )
    return [
        request_id
        for request_id, result in rows
        if any(
            verdict.name == ref and verdict.status == log_pb2.REF_STATUS_STALE
            for verdict in log_pb2.Result.FromString(result).transaction.refs
        )
    ]


def packs_in(connection: sqlite3.Connection, repository_id: str) -> list[PackRow]:
    """Returns the packs of a live repository, oldest first."""
    check_rows(connection, "repositories", repository_id)
    check_rows(connection, "packs", repository_id)
    return _packs_after(connection, repository_id, -1)


def _packs_after(
    connection: sqlite3.Connection, repository_id: str, after_counter: int
) -> list[PackRow]:
    """Returns the packs that a live repository got after a revision counter, unchecked."""
    rows = connection.execute(
        f"SELECT {_PACK_COLUMNS} FROM packs"  # noqa: S608
        f" WHERE repository_id = ? AND added_counter > ? AND {LIVE} ORDER BY added_counter, digest",
        (repository_id, after_counter, repository_id),
    ).fetchall()
    return [PackRow._make(row) for row in rows]


def packs_now(
    connection: sqlite3.Connection, row: RepositoryRow, generation: int, known: KnownPacks | None
) -> list[PackRow]:
    """Returns a repository's current packs, reusing those from an earlier read (`known`) if only
    pushes have happened since.

    Call it in the transaction that read `row` from state `generation`.
    """
    if known is None or known.generation != generation:
        return packs_in(connection, row.repository_id)
    if not _only_pushed_to(connection, known.repository, row):
        return packs_in(connection, row.repository_id)

    # New packs lie between the old ones. All are hashed only if a push seems to have brought none.
    added = _packs_after(connection, row.repository_id, known.repository.counter)
    if len({pack.added_counter for pack in added}) == row.counter - known.repository.counter:
        check_each(connection, "packs", (pack.digest for pack in added), row.repository_id)
    else:
        check_rows(connection, "packs", row.repository_id)
    return [*known.packs, *added]


def _only_pushed_to(connection: sqlite3.Connection, old: RepositoryRow, new: RepositoryRow) -> bool:
    """Whether the history shows that each revision from `old` to `new` was a push, which can only
    add packs. A revision of any other kind, or one that was trimmed from the history, means no."""
    if (old.repository_id, old.incarnation) != (new.repository_id, new.incarnation) or old.deleted:
        return False
    pushes: int = connection.execute(
        "SELECT count(*) FROM transactions WHERE repository_id = ? AND counter > ?"
        " AND kind = 'update'",
        (new.repository_id, old.counter),
    ).fetchone()[0]
    return pushes == new.counter - old.counter


def changes_in(
    connection: sqlite3.Connection,
    repository_id: str,
    revision: tuple[int, int],
    generation: int,
    changes_max: int,
    known: KnownPacks | None,
) -> RepositoryChanges | None:
    """Returns the refs that a repository changed since `revision`, with its current row and packs;
    None if the caller must read it in full.

    See `StateReader.changes_since`. The caller holds a transaction on state `generation`.
    """
    incarnation, counter = revision
    row = repository_in(connection, repository_id)
    if row is None or row.deleted or row.incarnation != incarnation or row.counter < counter:
        return None
    if (cut := repository_cut(connection, repository_id)) and cut.counter > counter:
        return None
    changes = connection.execute(
        "SELECT name, new_oid FROM ref_changes WHERE repository_id = ? AND counter > ?"
        " ORDER BY counter, position LIMIT ?",
        (repository_id, counter, changes_max + 1),
    ).fetchall()
    if len(changes) > changes_max:
        return None
    check_history(connection, "ref_changes", repository_id, counter)
    refs = dict(changes)
    refs.pop(b"HEAD", None)  # the history has a detached HEAD too, which is no ref
    return RepositoryChanges(row, refs, packs_now(connection, row, generation, known))


def snapshot_in(
    connection: sqlite3.Connection,
    repository_id: str,
    generation: int,
    refs_max: int | None = None,
    known: KnownPacks | None = None,
) -> RepositorySnapshot | None:
    """Reads a repository's row, refs and packs in the caller's transaction, on the state file
    numbered `generation`.

    Returns None if it is unknown or deleted, or has more than `refs_max` refs.
    """
    row = repository_in(connection, repository_id)
    if row is None or row.deleted:
        return None
    refs = refs_in(connection, repository_id, limit=None if refs_max is None else refs_max + 1)
    if refs_max is not None and len(refs) > refs_max:
        return None
    return RepositorySnapshot(
        repository=row,
        refs=refs,
        packs=packs_now(connection, row, generation, known),
        generation=generation,
        applied_index=applied_index_in(connection),
    )


def refs_in(
    connection: sqlite3.Connection,
    repository_id: str,
    prefix: bytes = b"",
    after: bytes = b"",
    limit: int | None = None,
) -> list[RefRow]:
    """Returns the refs whose names start with `prefix` and follow `after`, sorted by name."""
    conditions = ["repository_id = ?", LIVE]
    parameters: list[str | bytes | int] = [repository_id, repository_id]
    # One lower bound only: with two, SQLite may search by the one and filter by the other.
    behind = after >= prefix
    for condition, value in (
        ("name > ?" if behind else "name >= ?", after if behind else prefix),
        ("name < ?", _after_prefix(prefix)),
    ):
        if value:
            parameters.append(value)
            conditions.append(condition)
    parameters.append(-1 if limit is None else limit)
    check_rows(connection, "repositories", repository_id)
    rows = connection.execute(
        f"SELECT name, oid FROM refs WHERE {' AND '.join(conditions)}"  # noqa: S608
        " ORDER BY name LIMIT ?",
        parameters,
    )
    refs = [RefRow._make(row) for row in rows]

    end = refs[-1].name if refs and len(refs) == limit else _after_prefix(prefix)
    last = (repository_id, end) if end else (repository_id,)
    check_span(connection, "refs", (repository_id, max(after, prefix)), last)
    return refs


def _after_prefix(prefix: bytes) -> bytes:
    """Returns the exclusive upper bound of the names with `prefix`; empty if there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b""


def applied_index_in(connection: sqlite3.Connection) -> int:
    """Returns the index of the last applied entry."""
    check_rows(connection, "position")
    index: int = connection.execute("SELECT applied_index FROM position").fetchone()[0]
    return index
