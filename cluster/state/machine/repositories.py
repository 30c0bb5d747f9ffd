"""Applies the commands that create and delete a repository, and maintains its row.

A deletion leaves a tombstone. Refs, packs and history stay behind it, unread, until a later command
of its own purges them after the retention time: so deleting costs the same whatever the size, and
can be undone (machine/copies.py) as long as the delete command allows it. The id is never used for
another repository.

Pure, see apply.py.
"""

import dataclasses
import sqlite3
from collections.abc import Iterable

from quorepo.cluster.state.machine import expiries
from quorepo.cluster.state.machine.actor_labels import record_label
from quorepo.cluster.state.machine.commands import rejection
from quorepo.cluster.state.machine.effects import Applied, Context, next_checksum, object_format_of
from quorepo.cluster.state.machine.repository_row import Repository
from quorepo.cluster.state.machine.schema.recovery import current_timeline
from quorepo.cluster.state.machine.schema.row_checks import check_rows
from quorepo.cluster.state.machine.schema.special_values import EVICTED_MS, UNDECIDED_FORMAT
from quorepo.internal.v1 import log_pb2
from quorepo.storage.git.protocol.refnames import check_ref_name

DEFAULT_HEAD = b"refs/heads/main"
_RETENTION_MS_MAX = 100 * 366 * 86_400_000


_COLUMNS = ", ".join(field.name for field in dataclasses.fields(Repository))


def load(connection: sqlite3.Connection, repository_id: str) -> Repository | None:
    """Returns a repository's row, even if it is deleted; None if the group has never seen the
    id.
    """
    check_rows(connection, "repositories", repository_id)
    row = connection.execute(
        f"SELECT {_COLUMNS} FROM repositories WHERE repository_id = ?",  # noqa: S608
        (repository_id,),
    ).fetchone()
    if row is None:
        return None
    found = Repository(*row)
    return dataclasses.replace(
        found, head_open=bool(found.head_open), read_only=bool(found.read_only)
    )


def insert(connection: sqlite3.Connection, repository: Repository) -> None:
    """Inserts a new repository's row into the table `repositories`."""
    values = [getattr(repository, field.name) for field in dataclasses.fields(repository)]
    marks = ", ".join("?" for _ in values)
    connection.execute(
        f"INSERT INTO repositories ({_COLUMNS}) VALUES ({marks})",  # noqa: S608
        [int(value) if isinstance(value, bool) else value for value in values],
    )


def advance(
    context: Context, repository: Repository, kind: str, effect: Iterable[bytes]
) -> Repository:
    """Increments an existing repository's revision, and records the transaction; `effect` goes into
    the revision's checksum.

    HEAD, the settings and the tombstone are written as `repository` has them. Returns the new row.
    """
    repository = _moved(context, repository, kind, effect)
    record_transaction(context, repository, kind)
    return repository


def _moved(
    context: Context, repository: Repository, kind: str, effect: Iterable[bytes]
) -> Repository:
    counter = repository.counter + 1
    checksum = next_checksum(
        repository.checksum,
        [
            kind.encode("ascii"),
            b"%d" % repository.incarnation,
            b"%d" % counter,
            b"%d" % context.time_ms,
            repository.head
            if repository.detached_head is None
            else b"\0" + repository.detached_head,  # no ref name
            *effect,
        ],
    )
    repository = repository.moved_to(counter, checksum)
    context.batch.update(
        repository,
        (
            repository.counter,
            repository.checksum,
            repository.head,
            int(repository.head_open),
            repository.deleted_ms,
            repository.detached_head,
            repository.description,
            int(repository.read_only),
            repository.purge_ms,
            repository.deleted_path,
            repository.repository_id,
        ),
    )
    return repository


def decide_format(context: Context, repository: Repository) -> None:
    """Stores the object format (SHA-1 or SHA-256) of a repository that was created without one."""
    context.connection.execute(
        "UPDATE repositories SET object_format = ? WHERE repository_id = ?",
        (repository.object_format, repository.repository_id),
    )


def record_transaction(context: Context, repository: Repository, kind: str) -> None:
    """Records which actor moved the repository to its present revision, and when."""
    record_label(context)
    context.batch.insert(
        "transactions",
        (
            repository.repository_id,
            repository.counter,
            kind,
            context.log_index,
            context.time_ms,
            context.actor,
            context.request_id,
        ),
    )


def revision_of(repository: Repository) -> log_pb2.Revision:
    """Returns a repository's revision as a protobuf message."""
    return log_pb2.Revision(incarnation=repository.incarnation, counter=repository.counter)


def new_repository(
    context: Context, repository_id: str, object_format: int, head: bytes
) -> Repository:
    """Builds the row of a new repository at revision counter 0; with an empty `head`, the first
    branches decide HEAD.
    """
    return Repository(
        repository_id=repository_id,
        incarnation=current_timeline(context.connection),
        counter=0,
        object_format=object_format,
        head=head or DEFAULT_HEAD,
        head_open=not head,
        prune_epoch=0,
        checksum=next_checksum(
            b"", [b"create", repository_id.encode("utf-8"), b"%d" % object_format, head]
        ),
        created_ms=context.time_ms,
        deleted_ms=None,
    )


def not_found(repository_id: str) -> Applied:
    """Builds the rejection for an unknown repository."""
    return Applied(
        rejection(
            log_pb2.REJECTION_REASON_REPOSITORY_NOT_FOUND, f"repository {repository_id!a} not found"
        )
    )


def deleted(repository_id: str) -> Applied:
    """Builds the rejection for a deleted repository."""
    return Applied(
        rejection(
            log_pb2.REJECTION_REASON_REPOSITORY_DELETED, f"repository {repository_id!a} is deleted"
        )
    )


def read_only(repository_id: str) -> Applied:
    """Builds the rejection for a read-only repository."""
    return Applied(
        rejection(log_pb2.REJECTION_REASON_READ_ONLY, f"repository {repository_id!a} is read-only")
    )


def exists(repository_id: str) -> Applied:
    """Builds the rejection for a repository that already exists."""
    return Applied(
        rejection(
            log_pb2.REJECTION_REASON_REPOSITORY_EXISTS, f"repository {repository_id!a} exists"
        )
    )


def head_problem(branch: bytes) -> str | None:
    """Returns why `branch` cannot be a new repository's HEAD, or None. Empty leaves HEAD open."""
    if branch and (check_ref_name(branch) is not None or not branch.startswith(b"refs/heads/")):
        return f"default branch {branch!r} is no branch name"
    return None


def create(context: Context, command: log_pb2.CreateRepository) -> Applied:
    """Creates an empty repository at revision counter 0."""
    repository_id = command.repository_id
    existing = load(context.connection, repository_id)
    if existing is not None and existing.deleted_ms is not None:
        return deleted(repository_id)
    if existing is not None:
        return exists(repository_id)
    is_undecided = command.object_format == UNDECIDED_FORMAT
    if not is_undecided and object_format_of(command.object_format) is None:
        return Applied(
            rejection(
                log_pb2.REJECTION_REASON_OBJECT_FORMAT,
                f"object format {command.object_format} is unknown",
            )
        )
    branch = command.default_branch
    if (problem := head_problem(branch)) is not None:
        return Applied(rejection(log_pb2.REJECTION_REASON_INVALID, problem))
    repository = new_repository(context, repository_id, command.object_format, branch)
    insert(context.connection, repository)
    record_transaction(context, repository, "create")
    end_ms = expiries.write(context, repository_id, command.end)
    return Applied(repository_result(repository, end_ms))


def delete(context: Context, command: log_pb2.DeleteRepository) -> Applied:
    """Marks a repository's row as deleted (a tombstone); its files are retired once that is
    durable.
    """
    repository = load(context.connection, command.repository_id)
    if repository is None:
        return not_found(command.repository_id)
    if repository.deleted_ms is not None:
        return deleted(command.repository_id)

    if not 0 <= command.retention_ms <= _RETENTION_MS_MAX:
        return Applied(
            rejection(log_pb2.REJECTION_REASON_INVALID, f"a retention of {command.retention_ms} ms")
        )
    if command.end_ms:  # it is deleted because it expired, but the expiry may have changed since
        refused = expiries.problem_with_expiry(context, command.repository_id, command.end_ms)
        if refused:
            return Applied(refused)

    expiries.set_living(context, command.repository_id, is_living=False)
    purge_ms = context.time_ms + command.retention_ms if command.retention_ms else None
    tombstone = dataclasses.replace(
        repository,
        deleted_ms=context.time_ms,
        purge_ms=EVICTED_MS if command.evict else purge_ms,
        deleted_path=command.path or None,
    )
    tombstone = advance(context, tombstone, "delete", [])

    result = repository_result(tombstone)
    result.repository.purge_ms = tombstone.purge_ms or 0
    return Applied(result, retire=(repository.repository_id,))


def bury(context: Context, command: log_pb2.BuryRepository) -> Applied:
    """Marks a deleted or never created repository as deleted at a new revision, so that no pending
    command can still undelete or create it.

    A pending command that would revive or create the repository then has an older revision, and is
    refused. Nothing happened to the repository: the revision has no transaction.
    """
    existing = load(context.connection, command.repository_id)
    if existing is None:
        never_was = new_repository(
            context, command.repository_id, log_pb2.OBJECT_FORMAT_SHA1, DEFAULT_HEAD
        )
        tombstone = dataclasses.replace(never_was, counter=1, deleted_ms=context.time_ms)
        insert(context.connection, tombstone)
    elif existing.deleted_ms is None:
        return exists(command.repository_id)
    else:
        tombstone = _moved(context, existing, "bury", [])
    return Applied(repository_result(tombstone))


def repository_result(repository: Repository, end_ms: int = 0) -> log_pb2.Result:
    """Builds the result of a command on a whole repository: its id, revision and expiry."""
    return log_pb2.Result(
        repository=log_pb2.RepositoryResult(
            repository_id=repository.repository_id, revision=revision_of(repository), end_ms=end_ms
        )
    )
