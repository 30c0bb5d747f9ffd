"""Applies the commands that fork a repository or undelete it.

A fork begins with the refs, HEAD, packs and LFS files that its source has at this index; the files
are shared, so it costs no disk until either of the two rewrites its packs. Its history begins with
it: what happened to the source before is not repeated. Both live in one group. A fork of some refs
still gets all packs and LFS files; `rpc/edge/reads/forks.py` hides what its refs do not reach.

A replica that applies either command has the packs: a replica that has the log up to here stored
them, and a tombstone's files are kept while the deletion can be undone (pack_table.py).

Pure, see apply.py.
"""

import dataclasses
import itertools
import sqlite3

from quorepo.cluster.state.machine import chosen_refs, expiries, lfs, repositories
from quorepo.cluster.state.machine.commands import rejection
from quorepo.cluster.state.machine.effects import Applied, Context, next_checksum, object_format_of
from quorepo.cluster.state.machine.repository_row import Repository
from quorepo.cluster.state.machine.schema.row_checks import check_rows, copying_refs
from quorepo.cluster.state.machine.schema.special_values import INHERITED_COUNTER
from quorepo.internal.v1 import log_pb2

_BATCH_REFS = 10_000


def undelete(context: Context, command: log_pb2.UndeleteRepository) -> Applied:
    """Restores a deleted repository as it was, at its next revision."""
    repository = repositories.load(context.connection, command.repository_id)
    if repository is None:
        return repositories.not_found(command.repository_id)
    if repository.deleted_ms is None:
        return Applied(
            rejection(
                log_pb2.REJECTION_REASON_NOT_DELETED,
                f"repository {command.repository_id!a} is not deleted",
            )
        )
    if command.tombstone and command.tombstone != repository.counter:
        return Applied(
            rejection(
                log_pb2.REJECTION_REASON_TOMBSTONE,
                f"repository {command.repository_id!a} was buried again since",
            )
        )
    if repository.purge_ms is None or repository.purge_ms <= context.time_ms:
        return Applied(
            rejection(
                log_pb2.REJECTION_REASON_RETENTION_OVER,
                f"repository {command.repository_id!a} can't be taken back any more",
            )
        )
    check_rows(context.connection, "packs", command.repository_id)
    living = dataclasses.replace(repository, deleted_ms=None, purge_ms=None, deleted_path=None)
    living = repositories.advance(context, living, "undelete", [])
    expiries.set_living(context, command.repository_id, is_living=True)
    result = repositories.repository_result(living)
    result.repository.path = repository.deleted_path or ""
    return _with_packs(context, living, result)


def fork(context: Context, command: log_pb2.ForkRepository) -> Applied:
    """Creates a fork at revision counter 0, with all or some of its source's refs, and all its
    packs and LFS files.
    """
    fork_id = command.repository_id
    connection = context.connection
    existing = repositories.load(connection, fork_id)
    if existing is not None and existing.deleted_ms is not None:
        return repositories.deleted(fork_id)
    if existing is not None:
        return repositories.exists(fork_id)

    source = repositories.load(connection, command.source_id)
    if source is None or source.deleted_ms is not None:
        # Not "deleted": that would speak of the fork's own id.
        return repositories.not_found(command.source_id)
    if command.HasField("judged_counter") and command.judged_counter != source.counter:
        return Applied(rejection(log_pb2.REJECTION_REASON_REVERIFY, "the source has changed"))

    made = dataclasses.replace(
        repositories.new_repository(context, fork_id, source.object_format, b""),
        head=source.head,
        head_open=source.head_open,
        detached_head=source.detached_head,
        description=source.description,
        forked_from=source.repository_id,
    )

    chosen = None  # the rows of its refs, unless it gets all
    ref_filter: list[bytes] = []  # for the checksum
    if command.HasField("only"):
        only = command.only
        matching = chosen_refs.matching(connection, source.repository_id, only)
        first = next(matching, None)
        if first is None:
            return Applied(rejection(log_pb2.REJECTION_REASON_REVERIFY, "no ref matches"))
        chosen = ((fork_id, *ref) for ref in itertools.chain([first], matching))
        ref_filter = [*map(str.encode, only.globs), b"", *only.hidden]
        made = dataclasses.replace(
            made,
            head=only.head or repositories.DEFAULT_HEAD,
            head_open=not only.head,
            detached_head=None,
        )

    made = dataclasses.replace(
        made,
        checksum=next_checksum(made.checksum, [b"fork", made.head, source.checksum, *ref_filter]),
    )
    repositories.insert(connection, made)

    if chosen is None:
        check_rows(connection, "refs", source.repository_id)
        _copy_refs(connection, source.repository_id, fork_id)
    else:
        with copying_refs(connection, source.repository_id, fork_id):
            connection.executemany(
                "INSERT INTO refs (repository_id, name, oid) VALUES (?, ?, ?)", chosen
            )
    _copy_packs(connection, source.repository_id, fork_id)
    lfs.copy_files(context, source.repository_id, fork_id)

    repositories.record_transaction(context, made, "fork")
    result = repositories.repository_result(made, expiries.write(context, fork_id, command.end))
    result.repository.source_revision.CopyFrom(repositories.revision_of(source))
    return dataclasses.replace(_with_packs(context, made, result), source=source.repository_id)


def _copy_packs(connection: sqlite3.Connection, source_id: str, fork_id: str) -> None:
    """Copies the source's rows of `packs` to a fork, and marks them as inherited."""
    check_rows(connection, "packs", source_id)
    connection.execute(
        "INSERT INTO packs (repository_id, digest, index_digest, pack_bytes, index_bytes,"  # noqa: S608
        " object_count, thin_bytes, thin_object_count, added_counter, arrived_ms)"
        " SELECT ?, digest, index_digest, pack_bytes, index_bytes, object_count, thin_bytes,"
        f" thin_object_count, {INHERITED_COUNTER}, arrived_ms FROM packs WHERE repository_id = ?",
        (fork_id, source_id),
    )


def _copy_refs(connection: sqlite3.Connection, source_id: str, fork_id: str) -> None:
    """Copies the refs to a fork, in pages: SQLite buffers all rows of a copy within one table."""
    copied = _BATCH_REFS
    with copying_refs(connection, source_id, fork_id):
        while copied == _BATCH_REFS:
            copied = connection.execute(
                "INSERT INTO refs (repository_id, name, oid) SELECT ?1, name, oid FROM refs"
                " WHERE repository_id = ?2"
                " AND name > coalesce((SELECT max(name) FROM refs WHERE repository_id = ?1), x'')"
                " ORDER BY name LIMIT ?3",
                (fork_id, source_id, _BATCH_REFS),
            ).rowcount


def _with_packs(context: Context, repository: Repository, result: log_pb2.Result) -> Applied:
    """Returns `result`, with all the repository's packs listed for promotion to its folder."""
    object_format = object_format_of(repository.shown_format)
    assert object_format is not None
    rows = context.connection.execute(
        "SELECT digest FROM packs WHERE repository_id = ? ORDER BY digest",
        (repository.repository_id,),
    )
    promote = tuple((repository.repository_id, row[0], object_format) for row in rows)
    return Applied(result, promote=promote)
