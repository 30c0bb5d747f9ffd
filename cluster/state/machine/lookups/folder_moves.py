"""Checks the precondition of each step of moving a folder. Pure, see apply.py.

A retry of a move may overlap its first attempt, and users keep creating repositories. So each
step names the stage that its proposer saw, and the old folder loses a setting only while it is
empty.
"""

from sqlite3 import Connection

from quorepo.cluster.state.machine.schema.policy_kinds import FOLDER_MOVE
from quorepo.cluster.state.machine.schema.row_checks import check_rows, check_span
from quorepo.internal.v1.access_pb2 import FolderMove, MoveCondition


def unfinished_moves(connection: Connection) -> list[FolderMove]:
    """Returns the moves of folders that have begun and not ended, sorted by target."""
    check_rows(connection, "policies", FOLDER_MOVE)
    query = "SELECT record FROM policies WHERE kind = ? ORDER BY scope"
    return [FolderMove.FromString(row[0]) for row in connection.execute(query, (FOLDER_MOVE,))]


def overlap(one: FolderMove, other: FolderMove) -> bool:
    """Returns whether two folder moves conflict: the source or target of one is, or contains, the
    source or target of the other.
    """
    return any(
        first.startswith(second) or second.startswith(first)
        for first in (one.source, one.target)
        for second in (other.source, other.target)
    )


def folder_range(folder: str) -> tuple[str, str]:
    """Returns the first key in a folder other than `/`, and the first key after it."""
    return folder, f"{folder[:-1]}0"  # "0" follows "/"


def why_precondition_fails(connection: Connection, condition: MoveCondition) -> str | None:
    """Returns why the precondition of a folder move's step does not hold, or None if it does."""
    move = condition.move
    stored = [one for one in unfinished_moves(connection) if overlap(one, move)]
    if stored != ([] if move.stage == FolderMove.STAGE_UNSPECIFIED else [move]):
        return f"another request is moving {move.source!a} or {move.target!a}"

    if condition.source_is_empty:
        first, end = folder_range(move.source)
        query = "SELECT path FROM paths WHERE path >= ? AND path < ? ORDER BY path LIMIT 1"
        found = connection.execute(query, (first, end)).fetchone()
        check_span(connection, "paths", (first,), found or (end,))
        if found:
            return f"{move.source!a} has a repository"
    return None
