"""Applies the transaction of a push: moves refs, adds packs, and advances the revision.

Refusals of the whole transaction, in this order: the repository is unknown (and not to be
created), it is deleted, it is there (and must be created), it is read-only, its objects were
verified under another prune epoch, its refs were checked for another default branch, an object
format does not fit, the command contradicts itself.
After that each ref has its own verdict (machine/refs.py). When no ref succeeded, nothing happens at
all: no pack is added, the revision stays, no repository comes into being.

Apply never reads a pack: the new object ids were verified to exist and be connected under the
prune epoch that the transaction names (cluster/DESIGN.md, invariant 6).

HEAD of a repository that was created without a default branch follows the first transaction that
creates branches: main, else master, else the first of them. HEAD's branch may be deleted; the edge
decides on policy. Likewise, an undecided repository takes the object format of the first
transaction that sets a ref or adds a pack.

Pure, see apply.py.
"""

import dataclasses
from collections.abc import Sequence
from typing import NamedTuple

from quorepo.cluster.state.machine import landing, repositories
from quorepo.cluster.state.machine.commands import rejection
from quorepo.cluster.state.machine.effects import Applied, Context, object_format_of
from quorepo.cluster.state.machine.packs import add_packs, pack_problem
from quorepo.cluster.state.machine.refs import RefChange, evaluate
from quorepo.cluster.state.machine.repository_row import Repository
from quorepo.internal.v1 import log_pb2
from quorepo.storage.objectformat import ObjectFormat

_ANSWER_BYTES_MAX = 64 * 1024
_PREFERRED_HEADS = (b"refs/heads/main", b"refs/heads/master")


class SharedPacks(NamedTuple):
    """The packs of a log entry that holds several transactions, as long as none of those has added
    them to the repository.
    """

    packs: Sequence[log_pb2.PackAddition]
    problem: str | None  # their `pack_problem`, found once for all members


NO_PACKS = SharedPacks((), None)


def transact(context: Context, command: log_pb2.Transaction, shared: SharedPacks) -> Applied:
    """Applies one push. See the module's docstring for what is refused, and in which order."""
    repository_id = command.repository_id
    existing = context.batch.repository(repository_id)
    if existing is None:
        existing = repositories.load(context.connection, repository_id)
    applied = _transact(context, command, existing, shared)
    if (
        existing is not None
        and command.verified_revision == existing.counter
        and command.verified_checksum not in (b"", existing.checksum)
    ):
        return dataclasses.replace(applied, differs=repository_id)
    return applied


def _transact(
    context: Context, command: log_pb2.Transaction, existing: Repository | None, shared: SharedPacks
) -> Applied:
    """Checks a transaction, evaluates its refs, and writes those that succeed."""
    repository_id = command.repository_id
    if unavailable := _check_existence(command, existing):
        return unavailable

    # A new repository is inserted only when a ref succeeds.
    repository = existing or repositories.new_repository(
        context, repository_id, command.object_format, command.head
    )
    if existing is not None and existing.is_undecided:
        named = command.object_format or existing.shown_format
        repository = dataclasses.replace(existing, object_format=named)
    if repository.read_only:
        return repositories.read_only(repository_id)
    if refused := _refuse(command, repository, shared):
        return Applied(refused)

    results, changes = evaluate(
        context.connection, repository_id, command.ref_updates, atomic=command.atomic
    )
    if command.HasField("landing"):
        # A landing whose ref failed is recorded too: its node may join the branch's queue.
        landing.record(context, command, is_applied=bool(changes))
        if changes and changes[0].old_oid == changes[0].new_oid:
            # The branch stays, so this only records the commits, and adds no pack or revision.
            revision = repositories.revision_of(repository)
            return Applied(_result(revision, results, answer=command.answer))

    sets_a_ref = any(change.new_oid for change in changes)
    if existing is None and not sets_a_ref:
        # Only deletes of refs that do not exist: nothing to create a repository for.
        return Applied(_result(log_pb2.Revision(), results))
    if not changes:
        return Applied(_result(repositories.revision_of(repository), results))

    # A transaction that only deletes adds no shared pack: its prune epoch was not compared.
    packs = [*command.packs_added, *(shared.packs if sets_a_ref else ())]
    if existing is None:
        repositories.insert(context.connection, repository)
    elif existing.is_undecided and (sets_a_ref or packs):
        repositories.decide_format(context, repository)
    else:  # deleting refs that do not exist decides nothing
        repository = existing
    repository = _change(context, _with_head(repository, command, changes), changes, packs)

    revision = repositories.revision_of(repository)
    result = _result(revision, results, created=existing is None, answer=command.answer)
    return _with_pack_effects(result, repository, packs)


def _with_pack_effects(
    result: log_pb2.Result, repository: Repository, packs: Sequence[log_pb2.PackAddition]
) -> Applied:
    """Returns `result` with the work for the disk: store inline packs, and promote the others."""
    repository_id = repository.repository_id
    object_format = object_format_of(repository.shown_format)
    assert object_format is not None

    # This includes packs that the repository already has. That costs nothing, and a replica whose
    # quarantine still holds a copy gets rid of it.
    inline = [p for p in packs if p.encoding == log_pb2.PACK_ENCODING_INLINE]
    files = [p for p in packs if p.encoding != log_pb2.PACK_ENCODING_INLINE]
    return Applied(
        result,
        promote=tuple((repository_id, pack.digest, object_format) for pack in files),
        store=tuple((repository_id, pack, object_format) for pack in inline),
    )


def _result(
    revision: log_pb2.Revision,
    refs: Sequence[log_pb2.RefResult],
    *,
    created: bool = False,
    answer: bytes = b"",
) -> log_pb2.Result:
    result = log_pb2.TransactionResult(revision=revision, refs=refs, created=created, answer=answer)
    return log_pb2.Result(transaction=result)


# ---- refusals of the whole transaction


def _check_existence(command: log_pb2.Transaction, existing: Repository | None) -> Applied | None:
    """Returns a rejection if the repository is missing, deleted, or exists when it must be new."""
    if existing is None:
        return None if command.create_if_missing else repositories.not_found(command.repository_id)
    if existing.deleted_ms is not None:
        return repositories.deleted(command.repository_id)
    if command.must_create:
        return repositories.exists(command.repository_id)
    return None


def _refuse(
    command: log_pb2.Transaction, repository: Repository, shared: SharedPacks
) -> log_pb2.Result | None:
    """Returns the rejection of an outdated or malformed command, or None."""
    # A prune since the verification may have removed objects that the new values need.
    names_object = any(update.new_oid for update in command.ref_updates)
    if names_object and command.prune_epoch != repository.prune_epoch:
        return rejection(
            log_pb2.REJECTION_REASON_REVERIFY,
            f"objects were verified under prune epoch {command.prune_epoch},"
            f" the repository is at {repository.prune_epoch}",
        )

    if not repository.head_open and command.judged_head not in (b"", repository.head):
        return rejection(
            log_pb2.REJECTION_REASON_REVERIFY, "the default branch changed after the check"
        )

    object_format = object_format_of(repository.object_format)
    if object_format is None:
        return rejection(
            log_pb2.REJECTION_REASON_OBJECT_FORMAT,
            f"object format {repository.object_format} is unknown",
        )
    if problem := _format_problem(command, repository, object_format):
        return rejection(log_pb2.REJECTION_REASON_OBJECT_FORMAT, problem)

    if problem := _command_problem(command, shared):
        return rejection(log_pb2.REJECTION_REASON_INVALID, problem)
    return None


def _command_problem(command: log_pb2.Transaction, shared: SharedPacks) -> str | None:
    """Returns the first reason why the command or its shared packs are malformed, or None."""
    problem = (
        _ref_problem(command.ref_updates)
        or pack_problem(command.packs_added, inline=True)
        or shared.problem
        or repositories.head_problem(command.head)
        or repositories.head_problem(command.judged_head)
    )
    if problem:
        return problem

    if len(command.answer) > _ANSWER_BYTES_MAX:
        return f"answer has {len(command.answer)} bytes, over {_ANSWER_BYTES_MAX}"

    is_one_ref = len(command.ref_updates) == 1 and not command.create_if_missing
    if command.HasField("landing") and not is_one_ref:
        return "a landing moves one ref of a repository that exists"
    return None


def _format_problem(
    command: log_pb2.Transaction, repository: Repository, object_format: ObjectFormat
) -> str | None:
    named = command.object_format
    if named not in (log_pb2.OBJECT_FORMAT_UNSPECIFIED, repository.object_format):
        return f"object format {named} named, the repository has {repository.object_format}"
    for update in command.ref_updates:
        for oid in (update.new_oid, update.expected_old_oid):
            if oid and len(oid) != object_format.hash_bytes:
                return (
                    f"object id {oid.hex()} of {update.name!r} has {len(oid)} bytes,"
                    f" not {object_format.hash_bytes}"
                )
    return None


def _ref_problem(updates: Sequence[log_pb2.RefUpdate]) -> str | None:
    if not updates:
        return "transaction updates no ref"
    seen: dict[bytes, None] = {}
    for update in updates:
        if update.name in seen:
            return f"ref {update.name!r} is updated twice"
        seen[update.name] = None
        if update.new_oid and not any(update.new_oid):
            return f"ref {update.name!r} is set to the zero object id"
    return None


# ---- the change itself


def _change(
    context: Context,
    repository: Repository,
    changes: Sequence[RefChange],
    packs: Sequence[log_pb2.PackAddition],
) -> Repository:
    """Writes the changes; returns the repository at its new revision."""
    counter = repository.counter + 1
    added = add_packs(context.connection, repository.repository_id, counter, context.time_ms, packs)
    _write_refs(context, repository.repository_id, counter, changes)
    effect = [b"%d" % len(changes)]
    for change in changes:
        effect += [change.name, change.old_oid or b"", change.new_oid or b""]
    return repositories.advance(context, repository, "update", [*effect, *added])


def _write_refs(
    context: Context, repository_id: str, counter: int, changes: Sequence[RefChange]
) -> None:
    connection = context.connection
    gone = [(repository_id, change.name) for change in changes if change.new_oid is None]
    if gone:
        connection.executemany("DELETE FROM refs WHERE repository_id = ? AND name = ?", gone)
    connection.executemany(
        "INSERT OR REPLACE INTO refs (repository_id, name, oid) VALUES (?, ?, ?)",
        [(repository_id, change.name, change.new_oid) for change in changes if change.new_oid],
    )
    for position, change in enumerate(changes):
        if change.old_oid or change.new_oid:
            row = (repository_id, counter, position, change.name, change.old_oid, change.new_oid)
            context.batch.insert("ref_changes", row)


def _with_head(
    repository: Repository, command: log_pb2.Transaction, changes: Sequence[RefChange]
) -> Repository:
    """Decides HEAD if that is still open and the transaction creates branches."""
    if not repository.head_open:
        return repository
    branches = [
        change.name
        for change in changes
        if change.new_oid and change.old_oid is None and change.name.startswith(b"refs/heads/")
    ]
    if not branches:
        return repository
    head = command.judged_head or first_head(branches)
    return dataclasses.replace(repository, head=head, head_open=False)


def first_head(branches: Sequence[bytes]) -> bytes:
    """Chooses the default branch (HEAD) among a repository's first branches."""
    return next((name for name in _PREFERRED_HEADS if name in branches), branches[0])
