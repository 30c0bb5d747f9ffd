"""Fixes inconsistencies between the rows of a salvaged state, so that apply cannot fail on them.

Apply relies on rules that hold in every state that it has made, such as that no revision in the
history is newer than its repository. Lost and wrong rows break them. Apply itself must not
tolerate that, because its results are the same on all replicas and in all releases.

No fix changes a healthy state. Where there is a choice, a fix keeps data and denies access.
"""

import sqlite3
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from google.protobuf.message import DecodeError

from quorepo.cluster.groups import GROUP_DIRECTORY, GROUP_STORAGE
from quorepo.cluster.state.levels import LEVEL
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.machine.commands import ROLES, rejection
from quorepo.cluster.state.machine.repositories import DEFAULT_HEAD
from quorepo.cluster.state.machine.schema.policy_kinds import REWIND, RULE, VALID_SINCE, WEBHOOK
from quorepo.cluster.state.machine.schema.recovery import FIRST_TIMELINE, current_timeline
from quorepo.cluster.state.machine.schema.special_values import UNDECIDED_FORMAT
from quorepo.cluster.state.sums.tables import tables_in
from quorepo.internal.v1 import log_pb2, webhook_pb2
from quorepo.storage.errors import DamagedState

# ruff: noqa: S608 - only constants and names from the schema are put into the queries

Fix = tuple[str, str]  # what it does, and its statement, which may return whom it affects

_BAD_ID = (
    "repository_id = '' OR repository_id GLOB '*[^0-9A-Za-z]*'"
    " OR length(repository_id) != length(CAST(repository_id AS BLOB))"
)
_OWN = "WHERE repository_id = r.repository_id"
_OBJECT_FORMAT = (
    f"iif((SELECT length(oid) FROM refs {_OWN}) = 32,"
    f" {log_pb2.OBJECT_FORMAT_SHA256}, {log_pb2.OBJECT_FORMAT_SHA1})"
)
_COUNTERS = {  # the columns that hold revisions of a repository
    "transactions": "counter",
    "ref_changes": "counter",
    "former_heads": "counter",
    "cut_repositories": "counter",
    "incarnations": "last_counter",
    "packs": "added_counter",
    "removed_packs": "removed_counter",
}
_SIZES = ("pack_bytes", "index_bytes", "thin_bytes", "size", "object_count", "thin_object_count")
_EPOCHS = ("prune_epoch", "epoch")


class Change(NamedTuple):
    """Describes one fix to a salvaged state, and how many rows it changed."""

    what: str
    row_count: int
    repository_ids: Sequence[str] = ()
    names: Sequence[str] = ()  # of anything else, such as users

    def __str__(self) -> str:
        return f"{self.what}: {self.row_count}"


def make_consistent(state: sqlite3.Connection, suspect_tables: Collection[str]) -> list[Change]:
    """Fixes the inconsistent rows of a salvaged state that has no checksums yet, in the caller's
    transaction.

    Returns what it has changed.

    Raises DamagedState.
    """
    columns = {one.name: one.types for one in tables_in(state) if one.name == one.owner}
    state.create_function("is_result", 1, _is_result)
    state.create_function("is_policy", 4, _is_policy)

    fixes = [*_log_fixes(suspect_tables), *_range_fixes(columns)]
    if load_position(state).group != GROUP_DIRECTORY:
        fixes += _repository_fixes(columns, max(current_timeline(state), FIRST_TIMELINE))
    if state.execute("SELECT 1 FROM stored WHERE NOT EXISTS (SELECT 1 FROM tier)").fetchone():
        raise DamagedState("it has lost the id of the tier that holds its files")
    fixes += [*_access_fixes(), *_tier_fixes()]

    changes = [_run(state, *fix) for fix in fixes]
    return [change for change in changes if change.row_count]


def _run(state: sqlite3.Connection, what: str, statement: str) -> Change:
    cursor = state.execute(statement)
    affected = sorted({value for (value,) in cursor})
    if affected and cursor.description[0][0] == "repository_id":
        return Change(what, cursor.rowcount, repository_ids=affected)
    return Change(what, cursor.rowcount, names=affected)


def _log_fixes(suspect_tables: Collection[str]) -> Iterator[Fix]:
    for table in ("configurations", "access_history", "path_changes"):
        yield (
            f"rows of {table} removed, because they are of future log entries",
            f"DELETE FROM {table} WHERE log_index > (SELECT applied_index FROM position)",
        )

    unknown = rejection(log_pb2.REJECTION_REASON_REQUEST_EXPIRED, "the request's result is lost")
    yield (
        "malformed results of requests marked as unknown",
        f"UPDATE requests SET result = x'{unknown.SerializeToString().hex()}'"
        " WHERE NOT is_result(result)",
    )
    if "cluster_level" in suspect_tables:  # otherwise a newer release has raised it
        yield (
            "unknown levels lowered",
            f"UPDATE cluster_level SET level = {LEVEL} WHERE level > {LEVEL}",
        )


def _range_fixes(columns: dict[str, dict[str, str]]) -> Iterator[Fix]:
    """Yields the fixes for numbers that do not fit the unsigned fields of messages."""
    # An entry raises an epoch by at most one, so no check that is in progress has seen this one.
    unused_epoch = "(SELECT applied_index + 1 FROM position)"
    values = dict.fromkeys(_SIZES, "0") | dict.fromkeys(_EPOCHS, unused_epoch)
    for table, types in columns.items():
        returning = " RETURNING repository_id" if "repository_id" in types else ""
        for column in (one for one in values if one in types):
            yield (  # the row stays, to keep its files
                f"negative {column} in {table} replaced",
                f"UPDATE {table} SET {column} = {values[column]} WHERE {column} < 0{returning}",
            )

    yield (
        "impossible groups of paths corrected",
        f"UPDATE paths SET group_id = {GROUP_STORAGE} WHERE group_id NOT BETWEEN 0 AND {2**32 - 1}"
        " RETURNING path",
    )
    yield "timelines with a negative number removed", "DELETE FROM timelines WHERE number < 0"


def _repository_fixes(columns: dict[str, dict[str, str]], timeline: int) -> Iterator[Fix]:
    yield _recreated_repositories()
    yield "repositories with a malformed id removed", f"DELETE FROM repositories WHERE {_BAD_ID}"
    for table, types in columns.items():
        if "repository_id" in types:
            yield (
                f"rows of {table} removed, because their repository is unknown",
                f"DELETE FROM {table} AS r WHERE NOT EXISTS (SELECT 1 FROM repositories {_OWN})"
                " RETURNING repository_id",
            )
    for table, column in (("packs", "digest"), ("removed_packs", "digest"), ("lfs_files", "oid")):
        yield (
            f"rows of {table} with a malformed digest removed",
            f"DELETE FROM {table} WHERE length({column}) != 32 RETURNING repository_id",
        )

    # The sweep would delete the files of a repository whose row has missed its undeletion.
    last = f"FROM transactions {_OWN} ORDER BY log_index DESC, counter DESC LIMIT 1"
    yield (
        "repositories deleted or undeleted, as their history says",
        "UPDATE repositories AS r SET purge_ms = NULL, deleted_path = NULL,"
        f" deleted_ms = (SELECT iif(kind = 'delete', time_ms, NULL) {last})"
        f" WHERE counter < (SELECT max(counter) FROM transactions {_OWN})"
        f" AND (deleted_ms IS NOT NULL) != (SELECT kind = 'delete' {last})"
        " RETURNING repository_id",
    )
    newest = ", ".join(
        f"(SELECT coalesce(max({column}), 0) FROM {table} {_OWN})"
        for table, column in _COUNTERS.items()
    )
    yield (
        "repositories moved to the newest revision of their history",
        f"UPDATE repositories AS r SET counter = max({newest}) WHERE counter < max({newest})"
        " RETURNING repository_id",
    )
    yield (
        "unknown object formats corrected",
        f"UPDATE repositories AS r SET object_format = {_OBJECT_FORMAT} WHERE object_format"
        f" NOT IN ({log_pb2.OBJECT_FORMAT_SHA1}, {log_pb2.OBJECT_FORMAT_SHA256})"
        f" AND (object_format != {UNDECIDED_FORMAT} OR EXISTS (SELECT 1 FROM refs {_OWN})"
        f"  OR EXISTS (SELECT 1 FROM packs {_OWN}))"
        " RETURNING repository_id",
    )
    yield (
        "repositories moved to the current timeline",
        f"UPDATE repositories SET incarnation = {timeline} WHERE incarnation != {timeline}",
    )
    yield (
        "ends of timelines removed, because those have not ended",
        f"DELETE FROM incarnations WHERE incarnation >= {timeline}",
    )
    yield _recounted_lfs_files()


def _recreated_repositories() -> Fix:
    """Returns the fix for a lost row of `repositories`. It needs both history and content, because
    one wrong id in either must not invent a repository."""

    def ids_in(*names: str) -> str:
        return " UNION ".join(f"SELECT repository_id FROM {name}" for name in names)

    branch = (
        f"SELECT name FROM refs {_OWN} AND CAST(name AS TEXT) GLOB 'refs/heads/*' ORDER BY"
        " CAST(name AS TEXT) NOT IN ('refs/heads/main', 'refs/heads/master'), name LIMIT 1"
    )
    return (
        "lost repositories recreated, with the default branch and settings of a new one",
        "INSERT INTO repositories (repository_id, incarnation, counter, object_format, head,"
        " head_open, prune_epoch, checksum, created_ms, description, read_only)"
        f" SELECT repository_id, 0, -1, {_OBJECT_FORMAT},"
        f" coalesce(({branch}), x'{DEFAULT_HEAD.hex()}'), NOT EXISTS ({branch}),"
        f" (SELECT count(*) FROM transactions {_OWN} AND kind = 'prune'), zeroblob(32),"
        f" (SELECT coalesce(min(time_ms), 0) FROM transactions {_OWN}), '', 0"
        f" FROM ({ids_in('transactions', 'cut_repositories')}"
        "  EXCEPT SELECT repository_id FROM repositories) AS r"
        f" WHERE repository_id IN ({ids_in('refs', 'packs', 'lfs_files', 'purged')})"
        " RETURNING repository_id",
    )


def _recounted_lfs_files() -> Fix:
    # The rows of a repository that is permanently gone are deleted table by table.
    return (
        "totals of LFS files corrected",
        "INSERT INTO lfs_totals"
        " SELECT repository_id, 1, count(oid), CAST(total(size) AS INTEGER), 0"
        " FROM repositories AS r LEFT JOIN lfs_files USING (repository_id)"
        " WHERE deleted_ms IS NULL OR purge_ms IS NOT NULL GROUP BY repository_id"
        f" HAVING count(oid) != coalesce((SELECT files FROM lfs_totals {_OWN}), 0)"
        " ON CONFLICT DO UPDATE"
        " SET counter = counter + 1, files = excluded.files, bytes = excluded.bytes"
        " RETURNING repository_id",
    )


def _access_fixes() -> Iterator[Fix]:
    # A new user of that name would otherwise inherit the tokens and rights.
    yield (
        "lost users recreated as disabled",
        "INSERT INTO users SELECT user, 1, (SELECT log_time_ms FROM position) FROM ("
        " SELECT user FROM credentials UNION SELECT user FROM group_members"
        " UNION SELECT subject FROM grants WHERE subject NOT GLOB '@*'"
        " EXCEPT SELECT name FROM users) RETURNING name",
    )
    yield (
        "grants of an unknown role set to none",
        f"UPDATE grants SET role = 'none' WHERE role NOT IN {ROLES!r} RETURNING subject",
    )
    yield (
        "malformed webhooks and other records removed",
        "DELETE FROM policies WHERE NOT is_policy(kind, scope, name, record)"
        " RETURNING kind || ' ' || name",
    )
    yield (
        "marks removed that turned all rules off",
        "DELETE FROM access_unused WHERE EXISTS (SELECT 1 FROM users UNION ALL"
        " SELECT 1 FROM grants UNION ALL SELECT 1 FROM issuers UNION ALL"
        f" SELECT 1 FROM policies WHERE kind = '{RULE}')",
    )


def _tier_fixes() -> Iterator[Fix]:
    yield (
        "files removed from the tier's backlog, because they are stored or there is no tier",
        "DELETE FROM backlog"
        " WHERE name IN (SELECT name FROM stored) OR NOT EXISTS (SELECT 1 FROM tier)",
    )
    size = "CAST(total(pack_bytes + index_bytes) AS INTEGER)"
    yield (
        "totals of the tier corrected",
        f"UPDATE tier SET (stored_files, stored_bytes) = (SELECT count(*), {size} FROM stored),"
        f" (backlog_files, backlog_bytes) = (SELECT count(*), {size} FROM backlog),"
        f" new_bytes = (SELECT {size} FROM backlog WHERE is_new)"
        " WHERE stored_files != (SELECT count(*) FROM stored)"
        " OR backlog_files != (SELECT count(*) FROM backlog)",
    )


def _is_result(stored: bytes) -> bool:
    try:
        return log_pb2.Result.FromString(stored).WhichOneof("kind") is not None
    except DecodeError:
        return False


def _is_policy(kind: str, scope: str, name: str, record: bytes) -> bool:
    """Returns whether apply can use a row of `policies`. It parses only a few kinds."""
    try:
        if kind == REWIND:
            return (scope, name) == ("/", f"{log_pb2.Rewind.FromString(record).number:010}")
        if kind == WEBHOOK:
            webhook_pb2.StoredWebhook.FromString(record)
    except DecodeError:
        return False
    return kind != VALID_SINCE or record.isdigit()
