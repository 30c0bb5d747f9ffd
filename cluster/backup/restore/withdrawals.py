"""Keeps a repository's access restricted when a full restore moves it back to a folder that more
users can access.
"""

import contextlib
from collections.abc import Iterator, Sequence
from sqlite3 import Connection
from typing import NamedTuple

from quorepo.cluster.backup.restore.archived_access import (
    folders_above,
    grants_in,
    place_in,
    rules_in,
)
from quorepo.cluster.backup.restore.draft import Draft
from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.machine.lookups.access import admins_on, paths_of
from quorepo.cluster.state.machine.schema.policy_kinds import CALLBACK, RULE
from quorepo.cluster.state.role_changes import Place, gains
from quorepo.internal.v1.access_pb2 import ChangeAccess, SetGrant


class Move(NamedTuple):
    """A repository's rename or undeletion that happened after the restore point, and that the
    restore therefore undoes.
    """

    repository_id: str
    path: str  # in the restored state
    last_path: str
    last: Place


class Restriction(NamedTuple):
    """A grant that a restore adds, so that undoing a repository's move raises nobody's role."""

    path: str
    subject: str
    role: str
    last_path: str


def keep_access_restricted(draft: Draft, moves: Sequence[Move]) -> list[Restriction]:
    """Adds grants so that no user gains a higher role when a restore moves repositories back to
    their earlier paths, except the admins of `/`.
    """
    directory, added = draft.directory, {}
    admins = set(admins_on(directory, ("/",)))
    for key, path, last_path, last in moves:
        found = gains(last, place_in(directory, key, path))
        if is_deleted := not paths_of(directory, key):  # an undeletion gives at most these roles
            folders = folders_above(path)
            by_folders = gains(last, Place.of(folders, grants_in(directory, folders)))
            subjects = {gain.subject for gain in by_folders}
            found = [gain for gain in found if gain.subject in subjects]
        for gain in (one for one in found if one.subject not in admins):
            grant = SetGrant(subject=gain.subject, scope=key, role=gain.old)
            with _as_if_named(directory, key, path) if is_deleted else contextlib.nullcontext():
                draft.apply(GROUP_DIRECTORY, ChangeAccess(set_grant=grant))
            added[key, gain.subject] = Restriction(path, gain.subject, gain.old, last_path)
    return sorted(added.values())


@contextlib.contextmanager
def _as_if_named(directory: Connection, key: str, path: str) -> Iterator[None]:
    """Lets the block set grants on a deleted repository, and then ends them as a deletion does.

    A row in `ended_grants` would not do, because an undeletion checks it against the history.
    """
    insert = "INSERT INTO paths (path, repository_id, group_id, created_ms) VALUES (?, ?, 0, 0)"
    directory.execute(insert, (f"{path} (deleted)", key))
    yield
    for statement in (
        "INSERT OR REPLACE INTO ended_grants SELECT * FROM grants WHERE scope = ?",
        "DELETE FROM grants WHERE scope = ?",
        "DELETE FROM paths WHERE repository_id = ?",
    ):
        directory.execute(statement, (key,))


def lost_rules(own: Connection, later: Connection, moves: Sequence[Move]) -> Iterator[str]:
    """Yields a description of each rule and callback that a restore loses, because it was set, or
    inherited through a move, after the restore point.
    """
    query = f"SELECT DISTINCT scope FROM policies WHERE kind IN ('{RULE}', '{CALLBACK}')"  # noqa: S608
    scopes = [scope for (scope,) in later.execute(query)]
    for scope, what, _ in rules_in(later, scopes) - rules_in(own, scopes):
        for path in [scope] if scope.endswith("/") else paths_of(own, scope):
            yield f"{what} on {path}"
    for move in moves:
        left = set(folders_above(move.last_path)) - set(folders_above(move.path))
        for scope, what, _ in rules_in(later, left):
            yield f"{what} on {scope} for {move.path}"
