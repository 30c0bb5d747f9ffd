"""Applies the directory's commands, which map paths to repositories and register nodes.

Paths stand alone: `a` and `a/b` may both be repositories. For the path of a repository that is
gone, the command with the newest revision of its tombstone wins (table `buried`). Pure, see
apply.py.
"""

from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.machine.access import end_grants, note_release, note_rename
from quorepo.cluster.state.machine.actor_labels import record_label
from quorepo.cluster.state.machine.commands import rejection
from quorepo.cluster.state.machine.effects import Applied, Context
from quorepo.cluster.state.machine.level import level_reached
from quorepo.cluster.state.machine.lookups.access import grants_on
from quorepo.cluster.state.machine.schema.formats import PATH_FORMAT, has_format
from quorepo.cluster.state.machine.schema.paths import KEPT_PATHS_LEVEL, is_temporary
from quorepo.cluster.state.machine.schema.row_checks import check_indexed, check_rows
from quorepo.internal.v1 import log_pb2


def reserve_path(context: Context, command: log_pb2.ReservePath) -> Applied:
    """Assigns the path to the repository, or returns the repository that already has it (`created`
    false).
    """
    if not command.path or not command.repository_id or command.group == GROUP_DIRECTORY:
        return _invalid(
            f"path {command.path!a} for repository {command.repository_id!a}"
            f" in group {command.group}"
        )
    holder = _holder(context, command.path)
    if holder is None and (refusal := _check_former(context, command, command.path)):
        return refusal
    if command.tombstone and (holder is None or holder[0] == command.repository_id):
        if _newest(context, command.repository_id) > command.tombstone:
            return _overtaken(command.repository_id)
        context.connection.execute(
            "INSERT OR REPLACE INTO buried (repository_id, tombstone) VALUES (?, ?)",
            (command.repository_id, command.tombstone),
        )
        check_indexed(context.connection, "paths_by_repository", command.repository_id)
        # A deletion or an earlier attempt may have left a path; a revived repository would have
        # two.
        left = context.connection.execute(
            "DELETE FROM paths WHERE repository_id = ? RETURNING path", (command.repository_id,)
        ).fetchall()
        if left:
            _record_release(context, command, min(left)[0])
        end_grants(context, command.repository_id)
    elif holder is not None:
        return _path_result(command.path, *holder, created=False)
    context.connection.execute(
        "INSERT INTO paths (path, repository_id, group_id, created_ms) VALUES (?, ?, ?, ?)",
        (command.path, command.repository_id, command.group, context.time_ms),
    )
    return _path_result(command.path, command.repository_id, command.group, created=True)


def release_path(context: Context, command: log_pb2.ReleasePath) -> Applied:
    """Frees the path, provided that it still belongs to the given repository."""
    holder = _held(context, command)
    if isinstance(holder, Applied):
        return holder
    context.connection.execute("DELETE FROM paths WHERE path = ?", (command.path,))
    end_grants(context, command.repository_id)
    note_release(context, command)
    _record_release(context, command, command.path)
    return _path_result(command.path, *holder, created=False)


def rename_path(context: Context, command: log_pb2.RenamePath) -> Applied:
    """Renames a repository atomically: no reader finds it at both paths or at neither."""
    if not command.new_path or command.new_path == command.path:
        return _invalid(f"path {command.path!a} renamed to {command.new_path!a}")
    holder = _held(context, command)
    if isinstance(holder, Applied):
        return holder
    if _holder(context, command.new_path) is not None:
        return Applied(
            rejection(
                log_pb2.REJECTION_REASON_PATH_EXISTS, f"path {command.new_path!a} is taken already"
            )
        )
    if refusal := _check_former(context, command, command.new_path):
        return refusal
    if refusal := _check_grants(context, command):
        return refusal
    context.connection.execute(
        "UPDATE paths SET path = ? WHERE path = ?", (command.new_path, command.path)
    )
    note_rename(context, command)
    _record_rename(context, command)
    return _path_result(command.new_path, *holder, created=False)


def register_node(context: Context, command: log_pb2.RegisterNode) -> Applied:
    """Stores a node's addresses and version under its name, replacing any earlier registration."""
    if not command.name:
        return _invalid("a node has an empty name")
    context.connection.execute(
        "INSERT OR REPLACE INTO nodes (name, replica_id, peer_address, http_url, grpc_address,"
        " metrics_url, version, registered_ms) VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
        (
            command.name,
            command.replica_id,
            command.peer_address,
            command.http_url,
            command.grpc_address,
            command.metrics_url,
            command.version,
            context.time_ms,
        ),
    )
    return Applied(log_pb2.Result(node=log_pb2.NodeResult(name=command.name)))


def _check_former(
    context: Context, command: log_pb2.ReservePath | log_pb2.RenamePath, path: str
) -> Applied | None:
    """Refuses a free path that a repository has left since the caller's rights were checked."""
    if not command.HasField("moved_id"):
        return None

    check_rows(context.connection, "old_paths", path)
    query = "SELECT 1 FROM old_paths WHERE path = ? AND repository_id != ?"
    if not context.connection.execute(query, (path, command.moved_id)).fetchall():
        return None
    return Applied(
        rejection(log_pb2.REJECTION_REASON_REVERIFY, f"a repository has just left {path!a}")
    )


def _check_grants(context: Context, command: log_pb2.RenamePath) -> Applied | None:
    """Refuses a rename whose caller has lost a grant since its rights were checked."""
    for one in command.needed_grants:
        stored = grants_on(context.connection, (one.subject,), (one.scope,))
        if [row.role for row in stored] != [one.role]:
            message = f"a grant on {one.scope!a} has just changed"
            return Applied(rejection(log_pb2.REJECTION_REASON_REVERIFY, message))
    return None


def _record_rename(context: Context, command: log_pb2.RenamePath) -> None:
    """Leaves a row for watchers, and one for callers that still use the old path."""
    old, new, key = command.path, command.new_path, command.repository_id
    if not has_format(context.connection, PATH_FORMAT) or (is_temporary(old) and is_temporary(new)):
        return
    _record(context, key, command.tombstone, command.after_index, old, new)
    if not is_temporary(old):
        context.connection.execute("INSERT OR REPLACE INTO old_paths VALUES (?, ?)", (old, key))


def _record_release(
    context: Context, command: log_pb2.ReleasePath | log_pb2.ReservePath, path: str
) -> None:
    """Keeps a deletion's path for watchers, because an undelete takes it from the tombstone. The
    path does not return to a repository that had left it, because it now has other clones."""
    if not has_format(context.connection, PATH_FORMAT):
        return

    key = command.repository_id
    _record(context, key, command.tombstone, 0, path, "")
    context.connection.execute("DELETE FROM old_paths WHERE path = ?", (path,))
    if level_reached(context) < KEPT_PATHS_LEVEL:
        check_indexed(context.connection, "old_paths_by_repository", key)
        context.connection.execute("DELETE FROM old_paths WHERE repository_id = ?", (key,))


def _record(context: Context, *change: str | int) -> None:
    record_label(context)
    context.connection.execute(
        "INSERT INTO path_changes VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
        (context.log_index, context.time_ms, context.actor, context.request_id, *change),
    )


def _holder(context: Context, path: str) -> tuple[str, int] | None:
    check_rows(context.connection, "paths", path)
    row: tuple[str, int] | None = context.connection.execute(
        "SELECT repository_id, group_id FROM paths WHERE path = ?", (path,)
    ).fetchone()
    return row


def _held(
    context: Context, command: log_pb2.ReleasePath | log_pb2.RenamePath
) -> tuple[str, int] | Applied:
    """Returns the id and group of the repository at the command's path, or the rejection."""
    holder = _holder(context, command.path)
    if holder is None or holder[0] != command.repository_id:
        return Applied(
            rejection(
                log_pb2.REJECTION_REASON_PATH_NOT_FOUND,
                f"path {command.path!a} does not name repository {command.repository_id!a}",
            )
        )
    if command.tombstone and _newest(context, command.repository_id) > command.tombstone:
        return _overtaken(command.repository_id)
    return holder


def _newest(context: Context, repository_id: str) -> int:
    """Returns the newest tombstone counter with which the repository reserved a path, or 0."""
    check_rows(context.connection, "buried", repository_id)
    row = context.connection.execute(
        "SELECT tombstone FROM buried WHERE repository_id = ?", (repository_id,)
    ).fetchone()
    return 0 if row is None else int(row[0])


def _overtaken(repository_id: str) -> Applied:
    return Applied(
        rejection(
            log_pb2.REJECTION_REASON_TOMBSTONE,
            f"repository {repository_id!a} was buried again since, and has a path by that",
        )
    )


def _path_result(path: str, repository_id: str, group: int, *, created: bool) -> Applied:
    result = log_pb2.PathResult(
        path=path, repository_id=repository_id, group=group, created=created
    )
    return Applied(log_pb2.Result(path=result))


def _invalid(message: str) -> Applied:
    return Applied(rejection(log_pb2.REJECTION_REASON_INVALID, message))
