"""Applies the commands that change a repository's HEAD and settings.

HEAD points to a branch, born or not, or to an object id. The object was verified to be a commit of
the repository under the prune epoch that the command names, as for refs. The moves of a detached
HEAD are recorded among the ref changes, so that a prune keeps what it pointed to.

Pure, see apply.py.
"""

import dataclasses

from quorepo.cluster.state.machine import expiries, repositories
from quorepo.cluster.state.machine.commands import rejection
from quorepo.cluster.state.machine.effects import Applied, Context, object_format_of
from quorepo.cluster.state.machine.lookups.expiries import expiries_of
from quorepo.cluster.state.machine.repository_row import Repository
from quorepo.cluster.state.machine.schema.formats import WORK_FORMAT
from quorepo.cluster.state.machine.schema.migrations import migrate
from quorepo.internal.v1 import log_pb2
from quorepo.storage.git.protocol.refnames import check_ref_name

DESCRIPTION_BYTES_MAX = 4096
_HEAD = b"HEAD"


def set_head(context: Context, command: log_pb2.SetHead) -> Applied:
    """Points HEAD to a branch or to an object id, if it is what the command expects."""
    repository = repositories.load(context.connection, command.repository_id)
    if repository is None:
        return repositories.not_found(command.repository_id)
    if repository.deleted_ms is not None:
        return repositories.deleted(command.repository_id)
    if repository.read_only:
        return repositories.read_only(command.repository_id)
    if refused := _refuse_head(command, repository):
        return Applied(refused)
    old, new = repository.detached_head, command.detached_oid or None
    changed = dataclasses.replace(
        repository, head=command.branch or repository.head, head_open=False, detached_head=new
    )
    changed = repositories.advance(context, changed, "head", [])
    if command.keeps_former:
        migrate(context.connection, WORK_FORMAT)
        context.connection.execute(
            "INSERT INTO former_heads VALUES (?, ?, ?)",
            (changed.repository_id, changed.counter, repository.head),
        )
    if old != new:
        context.connection.execute(
            "INSERT INTO ref_changes (repository_id, counter, position, name, old_oid, new_oid)"
            " VALUES (?, ?, 0, ?, ?, ?)",
            (changed.repository_id, changed.counter, _HEAD, old, new),
        )
    return Applied(repositories.repository_result(changed))


def _refuse_head(command: log_pb2.SetHead, repository: Repository) -> log_pb2.Result | None:
    """Returns the rejection of an outdated or invalid change of HEAD, or None."""
    if command.detached_oid and command.prune_epoch != repository.prune_epoch:
        return rejection(
            log_pb2.REJECTION_REASON_REVERIFY,
            f"objects were verified under prune epoch {command.prune_epoch},"
            f" the repository is at {repository.prune_epoch}",
        )

    if command.HasField("judged_counter") and command.judged_counter != repository.counter:
        return rejection(log_pb2.REJECTION_REASON_REVERIFY, "the refs changed after the check")

    if problem := _target_problem(command, repository):
        return rejection(log_pb2.REJECTION_REASON_INVALID, problem)

    if not command.any_old and not _is_expected(command, repository):
        actual = repository.detached_head
        return rejection(
            log_pb2.REJECTION_REASON_HEAD_STALE,
            f"HEAD is {repository.head!a}" if actual is None else f"HEAD is {actual.hex()}",
        )
    return None


def _target_problem(command: log_pb2.SetHead, repository: Repository) -> str | None:
    """Returns why HEAD cannot point to the command's branch or object id, or None."""
    branch, oid = command.branch, command.detached_oid
    if bool(branch) == bool(oid):
        return "HEAD points to one of a branch and an object"
    if branch and not _is_branch(branch):
        return f"HEAD can't point to {branch!a}: it is no branch name"

    object_format = object_format_of(repository.shown_format)
    if oid and (object_format is None or len(oid) != object_format.hash_bytes or not any(oid)):
        return f"HEAD can't point to {oid.hex()}: it is no object id"
    return None


def _is_branch(name: bytes) -> bool:
    return name.startswith(b"refs/heads/") and check_ref_name(name) is None


def _is_expected(command: log_pb2.SetHead, repository: Repository) -> bool:
    if command.expected_detached_oid:
        return command.expected_detached_oid == repository.detached_head
    return repository.detached_head is None and command.expected_branch == repository.head


def update(context: Context, command: log_pb2.UpdateRepository) -> Applied:
    """Updates the repository settings that the command sets; does nothing if they already have
    these values.
    """
    repository = repositories.load(context.connection, command.repository_id)
    if repository is None:
        return repositories.not_found(command.repository_id)
    if repository.deleted_ms is not None:
        return repositories.deleted(command.repository_id)
    size = len(command.description.encode("utf-8"))
    if size > DESCRIPTION_BYTES_MAX:
        return Applied(
            rejection(
                log_pb2.REJECTION_REASON_INVALID,
                f"description has {size} bytes, over {DESCRIPTION_BYTES_MAX}",
            )
        )
    changed = repository
    if command.HasField("description"):
        changed = dataclasses.replace(changed, description=command.description)
    if command.HasField("read_only"):
        changed = dataclasses.replace(changed, read_only=command.read_only)
    if changed != repository:
        effect = [changed.description.encode("utf-8"), b"%d" % changed.read_only]
        changed = repositories.advance(context, changed, "settings", effect)
    return Applied(repositories.repository_result(changed))


def set_end(context: Context, command: log_pb2.SetEnd) -> Applied:
    """Sets, changes or removes a repository's expiry.

    Removing an expiry that is not set changes nothing.
    """
    key = command.repository_id
    repository = repositories.load(context.connection, key)
    if repository is None:
        return repositories.not_found(key)
    if repository.deleted_ms is not None:
        return repositories.deleted(key)
    had_expiry = bool(expiries_of(context.connection, [key]))
    end_ms = expiries.write(context, key, command.end)
    if end_ms or had_expiry:
        repository = repositories.advance(context, repository, "settings", [b"end", b"%d" % end_ms])
    return Applied(repositories.repository_result(repository, end_ms))
