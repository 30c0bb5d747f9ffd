"""Queries the grants, policies and deleted repositories in a folder other than `/`, in order to
move it.

Only reads.
"""

from contextlib import closing
from sqlite3 import Connection

from quorepo.cluster.state.lookups.restrictions import all_grants_on
from quorepo.cluster.state.machine.lookups.access import GrantRow, PolicyRow, policies_with_paths
from quorepo.cluster.state.machine.lookups.folder_moves import folder_range, unfinished_moves
from quorepo.cluster.state.machine.schema.paths import is_temporary
from quorepo.cluster.state.machine.schema.policy_kinds import FOLDER_MOVE
from quorepo.cluster.state.machine.schema.recovery import uses_access
from quorepo.internal.v1.access_pb2 import FolderMove


def folder_grants(directory: Connection, folder: str) -> list[GrantRow]:
    """Returns the grants on a folder and its subfolders."""
    query = "SELECT DISTINCT scope FROM grants WHERE scope >= ? AND scope < ?"
    scopes = [scope for (scope,) in directory.execute(query, folder_range(folder))]
    return all_grants_on(directory, scopes, -1)


def repository_policies(
    directory: Connection, kind: str, folder: str
) -> list[tuple[str, PolicyRow]]:
    """Returns (path, policy) for the policies of one kind, such as rules or mirrors, that are set
    on individual repositories in a folder.
    """
    rows = directory.execute(
        "SELECT DISTINCT scope FROM paths CROSS JOIN policies ON kind = ? AND scope = repository_id"
        " WHERE path >= ? AND path < ?",
        (kind, *folder_range(folder)),
    )
    return policies_with_paths(directory, kind, [scope for (scope,) in rows])


def stalled_moves(directory: Connection, since_ms: int) -> list[FolderMove]:
    """Returns the unfinished moves that have renamed nothing and begun no stage since a time."""
    query = (
        "SELECT 1 FROM access_history WHERE path >= ? AND path < ? AND time_ms > ?"
        " AND action IN ('rename', ?)"
    )
    return [
        move
        for move in (unfinished_moves(directory) if uses_access(directory) else ())
        if not directory.execute(
            query, (*folder_range(move.target), since_ms, f"{FOLDER_MOVE} set")
        ).fetchone()
    ]


def first_restorable_path(storage: Connection, folder: str, now_ms: int) -> str:
    """Returns the path of a deleted repository in the folder that can still be restored, or "".

    The unfinished copy of a refused restore does not count, because nobody misses it.
    """
    rows = storage.execute(
        "SELECT deleted_path FROM repositories WHERE deleted_path >= ? AND deleted_path < ?"
        " AND purge_ms > ? ORDER BY deleted_path",
        (*folder_range(folder), now_ms),
    )
    with closing(rows):
        return next((path for (path,) in rows if not is_temporary(path)), "")
