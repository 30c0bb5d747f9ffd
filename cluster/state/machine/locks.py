"""Applies the commands that take and release Git LFS locks. Pure, see apply.py.

The log's order decides between two users who want one path. A lock makes no revision; the audit
finds it in the group's `access_history`. The edge refuses the pushes that a lock forbids.
"""

from quorepo.cluster.state.machine import repositories
from quorepo.cluster.state.machine.actor_labels import record_label
from quorepo.cluster.state.machine.commands import rejection
from quorepo.cluster.state.machine.effects import Applied, Context
from quorepo.cluster.state.machine.lookups.locks import LockRow, find_lock
from quorepo.cluster.state.machine.schema.formats import LFS_FORMAT
from quorepo.cluster.state.machine.schema.migrations import migrate
from quorepo.internal.v1 import log_pb2

LOCKS_MAX = 50_000  # of one repository; the check of each push reads them all


def lock(context: Context, command: log_pb2.LockLfsPath) -> Applied:
    """Creates an LFS lock for the actor, or returns the existing lock on that path."""
    connection, repository_id = context.connection, command.repository_id
    repository = repositories.load(connection, repository_id)
    if repository is None:
        return repositories.not_found(repository_id)
    if repository.deleted_ms is not None:
        return repositories.deleted(repository_id)
    if repository.read_only:
        return repositories.read_only(repository_id)
    migrate(connection, LFS_FORMAT)
    made = LockRow(context.request_id.hex(), command.path, context.actor, context.time_ms)
    if found := find_lock(connection, repository_id, path=made.path):
        return _result(found, changed=False)
    query = "SELECT count(*) FROM lfs_locks WHERE repository_id = ?"
    if connection.execute(query, (repository_id,)).fetchone()[0] >= LOCKS_MAX:
        message = f"the repository has {LOCKS_MAX} locks, which is the limit; unlock some files"
        return Applied(rejection(log_pb2.REJECTION_REASON_LOCKS_FULL, message))
    connection.execute("INSERT INTO lfs_locks VALUES (?, ?, ?, ?, ?)", (repository_id, *made))
    _record(context, "lfs_lock", command, made)
    return _result(made, changed=True)


def unlock(context: Context, command: log_pb2.UnlockLfsPath) -> Applied:
    """Removes the actor's lock, or with `force` any lock."""
    connection, repository_id = context.connection, command.repository_id
    found = find_lock(connection, repository_id, command.lock_id, command.path)
    if found is None:
        asked = command.lock_id or command.path
        message = f"there is no lock {asked!a}; `quorepo lfs locks` lists the locks"
        return Applied(rejection(log_pb2.REJECTION_REASON_LOCK_NOT_FOUND, message))
    if found.owner != context.actor and not command.force:
        return _result(found, changed=False)
    connection.execute(
        "DELETE FROM lfs_locks WHERE repository_id = ? AND path = ?", (repository_id, found.path)
    )
    _record(context, "lfs_unlock", command, found)
    return _result(found, changed=True)


def drop_locks(context: Context, repository_id: str) -> None:
    """Removes the locks of a repository that is permanently gone, and their history: both have the
    names of its files."""
    key = (repository_id,)
    context.connection.execute("DELETE FROM lfs_locks WHERE repository_id = ?", key)
    context.connection.execute(
        "DELETE FROM access_history WHERE scope = ? AND action != 'erase'", key
    )


def _record(
    context: Context,
    action: str,
    command: log_pb2.LockLfsPath | log_pb2.UnlockLfsPath,
    row: LockRow,
) -> None:
    record_label(context)
    entry = context.log_index, context.time_ms, context.actor, context.request_id
    context.connection.execute(
        "INSERT INTO access_history VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
        (*entry, action, row.owner, command.repository_id, command.repository_path, row.path),
    )


def _result(row: LockRow, *, changed: bool) -> Applied:
    result = log_pb2.LfsLockResult(**row._asdict(), changed=changed)
    return Applied(log_pb2.Result(lfs_lock=result))
