"""Finds since when a user has been able to read a repository, by replaying the access history.

The answer is never too early. If old history was deleted, the replay starts after it, and assumes
the least access that the later changes allow. It ignores groups that the user has left.
"""

from __future__ import annotations

from quorepo.cluster.state.lookups.access_changes import PastChange, changes_of, trimmed_until_ms
from quorepo.cluster.state.machine.history_details import former_path
from quorepo.cluster.state.machine.lookups import access
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import Resource

_MOVES = ("rename", "release")
_OF_ACCOUNT = ("user add", "user remove", "user enable", "user disable")


def moves_of(directory: Directory, resource: Resource) -> list[PastChange]:
    """Returns the entries of the access history in which a repository left a path, as by a rename,
    oldest first.
    """
    changes = directory.rows(changes_of, ("",), (resource.repository_id,))
    return [change for change in changes if change.action in _MOVES]


def is_undeleted_since(directory: Directory, repository_id: str, time_ms: int) -> bool:
    """Returns whether a repository was deleted at or after `time_ms`, but exists again."""
    moves = moves_of(directory, Resource("", repository_id))
    was_deleted = any(move.action == "release" and move.time_ms >= time_ms for move in moves)
    return was_deleted and bool(directory.rows(access.paths_of, repository_id))


def granted_since_ms(directory: Directory, account: str, resource: Resource) -> int | None:
    """Returns the time since which grants have let a user read a repository without a break.

    Grants to `@anyone` do not count. None means that the history shows no such access.
    """
    moves = moves_of(directory, resource)
    paths = [*(former_path(move.detail) for move in moves), resource.path]
    places = [Resource(path, resource.repository_id).scopes for path in paths]
    scopes = tuple(sorted({scope for place in places for scope in place}))
    subjects = (account, *directory.rows(access.groups_of, account))
    changes = directory.rows(changes_of, subjects, ("", *scopes))
    [cut_ms] = directory.rows(trimmed_until_ms) or [0]

    replay = _Replay(account, places)
    if cut_ms:
        replay.start_at_cut(subjects, directory.rows(access.grants_on, subjects, scopes), changes)
    since_ms = cut_ms if replay.can_read() else None
    for change in sorted([*changes, *moves]):
        replay.apply(change)
        since_ms = (since_ms or change.time_ms) if replay.can_read() else None
    return since_ms


class _Replay:
    """One user's grants and groups, and one repository's place, at a point of the history."""

    def __init__(self, account: str, places: list[tuple[str, ...]]) -> None:
        """`places` has the repository's scopes at each of its paths, oldest first."""
        self._account = account
        self._places = places
        self._is_enabled = False
        self._subjects = {account}
        self._roles: dict[tuple[str, str], str] = {}  # by subject and scope

    def start_at_cut(
        self, subjects: tuple[str, ...], grants: list[access.GrantRow], changes: list[PastChange]
    ) -> None:
        """Starts from today's values for what `changes` leave alone, else from no access."""
        self._is_enabled = not any(change.action in _OF_ACCOUNT for change in changes)
        self._subjects.update(subjects)
        self._roles = {(grant.subject, grant.scope): grant.role for grant in grants}
        for change in changes:
            if change.action == "group add":
                self._subjects.discard(change.detail)
            elif change.action in ("grant", "revoke"):
                self._roles[change.subject, change.scope] = "none"

    def can_read(self) -> bool:
        return self._is_enabled and any(self._role(each) != "none" for each in self._subjects)

    def _role(self, subject: str) -> str:
        roles = (self._roles.get((subject, scope)) for scope in self._places[0])
        return next(filter(None, roles), "none")

    def apply(self, change: PastChange) -> None:
        action, key = change.action, (change.subject, change.scope)
        if action in _OF_ACCOUNT:
            self._is_enabled = action in ("user add", "user enable")

        if action == "grant" and change.detail == "admin" and not change.scope.endswith("/"):
            self._roles.pop(key, None)  # it may be a creator's, which depends on a folder's grant
        elif action in ("grant", "user add") and change.scope:
            self._roles[key] = change.detail
        elif action == "revoke":
            self._roles.pop(key, None)
        elif action == "revoke below":
            self._revoke_below(change.subject, change.scope)
        elif action == "user remove":
            self._subjects = {self._account}
            self._roles = {k: role for k, role in self._roles.items() if k[0] != self._account}
        elif action == "group add":
            self._subjects.add(change.detail)
        elif action == "group remove":
            self._subjects.discard(change.detail)
        elif action in _MOVES:
            self._places = self._places[1:]
            if action == "release":  # a deletion ends the grants on the repository
                self._roles = {k: role for k, role in self._roles.items() if k[1] != change.scope}

    def _revoke_below(self, subject: str, top: str) -> None:
        """Drops the grants at or below a scope. The command keeps those of `none`."""
        for (holder, scope), role in list(self._roles.items()):
            is_folder = scope.endswith("/")
            is_below = top in (Resource(scope).scopes if is_folder else self._places[0])
            if holder == subject and is_below and role != "none":
                del self._roles[holder, scope]
