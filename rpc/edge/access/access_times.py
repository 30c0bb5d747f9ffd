"""Finds since when a user has been able to read a repository, from the access history.

The search goes back from now. It asks an index when the grants that admit the user began, and jumps
there, so it reads neither repeated grants nor anything before the last gap.

The answer is never too early. If old history was deleted, it assumes the least access that the
later changes allow. It ignores groups that the user has left.
"""

import contextlib
import functools
from sqlite3 import Connection

from quorepo.cluster.state.lookups import access_events
from quorepo.cluster.state.lookups.access_events import Event, last_revocation_above
from quorepo.cluster.state.lookups.by_key import applied_index_in
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.schema.recovery import group_cut
from quorepo.cluster.state.machine.schema.row_checks import check_rows
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import ROLES, Resource

_LONG_SEARCH_STEPS = 50  # a search of more steps leaves a checkpoint for the next
_Checkpoint = tuple[int, int]  # a log index, and the answer at that index


def is_undeleted_since(directory: Directory, repository_id: str, time_ms: int) -> bool:
    """Returns whether a repository was deleted at or after `time_ms`, but exists again."""
    deletions = directory.rows(access_events.last_move_ms, repository_id, ("release",))
    was_deleted = any(deleted_ms >= time_ms for deleted_ms in deletions)
    return was_deleted and bool(directory.rows(access.paths_of, repository_id))


def granted_since_ms(directory: Directory, account: str, resource: Resource) -> int | None:
    """Returns the time since which grants have let a user read a repository without a break.

    Grants to `@anyone` do not count. None means that the history shows no such access.
    """
    subjects = (account, *directory.rows(access.groups_of, account))
    history = directory.timeline, len(directory.rewinds)

    def search(connection: Connection) -> list[int]:
        key = subjects, resource.repository_id, history, group_cut(connection)
        checkpoint = directory.checkpoints.get(key)
        index = applied_index_in(connection)
        search = _Search(connection, subjects, resource)
        since_ms = search.since_ms(index, checkpoint)
        if since_ms is None:
            return []

        # The caller may have looked the path up before a rename.
        is_at_path = access.paths_of(connection, resource.repository_id) == [resource.path]
        if is_at_path and (checkpoint or search.steps > _LONG_SEARCH_STEPS):
            directory.checkpoints[key] = index, since_ms
        return [since_ms]

    return next(iter(directory.read_together(search)), None)


class _Search:
    """One search through the history of a user's access to a repository.

    A position is a log index, and means the state after that entry. 0 is the history's start.
    """

    def __init__(self, history: Connection, subjects: tuple[str, ...], resource: Resource) -> None:
        self._history = history
        self._account = subjects[0]
        self._resource = resource
        self._cut_ms = group_cut(history)[1]
        self._grantees = functools.cache(
            functools.partial(access_events.grantees, history, subjects)
        )
        self.steps = 0

    def since_ms(self, position: int, checkpoint: _Checkpoint | None) -> int | None:
        """Returns when the access began that the user has at `position`; None without access."""
        known_until, known_ms = checkpoint or (0, self._cut_ms)
        since = self._since(position, known_until)
        if since is None:
            return None
        return known_ms if since <= known_until else access_events.time_ms_at(self._history, since)

    def _since(self, position: int, earliest: int) -> int | None:
        """Returns the position at which that access began, or any up to `earliest`."""
        since: int | None = None
        scopes_at = functools.cache(self._granted_scopes)
        admitted: dict[tuple[str, ...], int] = {}  # by scopes: from there to the present position

        stays = access_events.stays(self._history, *self._resource, position)
        with contextlib.closing(stays):
            for arrival, departure, folder in stays:
                scopes = scopes_at(folder)
                while position >= arrival:
                    self.steps += 1
                    start = admitted.get(scopes)
                    if start is None or start > position:
                        check_rows(self._history, "access_history", departure)
                        start = self._admitted_since(scopes, position)
                        if start is None:
                            return since
                        admitted[scopes] = start

                    since = max(start, arrival)
                    if since <= earliest:
                        return since
                    position = since - 1
        return since

    def _granted_scopes(self, folder: str) -> tuple[str, ...]:
        """Returns the repository's scopes in a folder, without those that never had a grant."""
        scopes = Resource(folder, self._resource.repository_id).scopes
        return tuple(scope for scope in scopes if self._grantees(scope))

    def _admitted_since(self, scopes: tuple[str, ...], position: int) -> int | None:
        """Returns since when one subject's grants on these scopes have admitted the user."""
        enabled = self._enabled_since(position)
        subjects = {subject for scope in scopes for subject in self._grantees(scope)}
        starts = (self._subject_since(subject, scopes, position) for subject in subjects)
        start = min((start for start in starts if start is not None), default=None)
        return None if start is None or enabled is None else max(start, enabled)

    def _enabled_since(self, position: int) -> int | None:
        user = self._account
        on = [(user, "user enable", ""), (user, "user add ", "")]
        on += [(user, f"user add {role}", "/") for role in ROLES]
        off = [(user, "user disable", ""), (user, "user remove", "")]
        return self._on_since(on, off, position, was_on=self._is_as_at_cut(on + off))

    def _subject_since(self, subject: str, scopes: tuple[str, ...], position: int) -> int | None:
        """Returns since when a subject has included the user, and had its deciding grant."""
        starts: list[int | None] = []
        if subject != self._account:
            user = self._account
            on = [(user, f"group add {subject}", "")]
            off = [(user, f"group remove {subject}", ""), (user, "user remove", "")]
            starts.append(self._on_since(on, off, position, was_on=self._is_as_at_cut(on)))

        for scope in scopes:
            if subject in self._grantees(scope):
                admitting, not_excluding = self._grant_since(subject, scope, position)
                starts.append(not_excluding if admitting is None else admitting)
                if admitting is not None:
                    return None if None in starts else max(start or 0 for start in starts)
        return None

    def _grant_since(self, subject: str, scope: str, position: int) -> tuple[int | None, ...]:
        """Returns since when a subject has had a grant on exactly this scope that admits it, and
        since when it has had none that excludes it.
        """
        # `admin` on a repository may be a creator's, which depends on a folder's grant.
        is_folder = scope.endswith("/")
        roles = ROLES[1:] if is_folder else ("read", "write")
        admits = [(subject, f"grant {role}", scope) for role in roles]
        excludes = [(subject, "grant none", scope)]
        clears = [(subject, "revoke", scope)]
        clears += [] if is_folder else [(subject, "grant admin", scope)]

        # At a cut, a grant that has changed since may have been anything.
        role_at_start = "none" if self._cut_ms else ""
        if self._is_as_at_cut(admits + excludes + clears):
            grants = access.grants_on(self._history, (subject,), (scope,))
            role_at_start = grants[0].role if grants else ""

        admits += [(subject, f"user add {role}", scope) for role in roles]
        excludes.append((subject, "user add none", scope))
        clears.append((subject, "user remove", ""))
        clears += [] if is_folder else [("", "release", scope)]  # a deletion ends the grants

        # A revocation of all grants below a path keeps those of `none`.
        ends, revoked = excludes + clears, None
        if is_folder:
            ends += [(subject, "revoke below", top) for top in Resource(scope).scopes]
        else:
            revoked = last_revocation_above(self._history, subject, *self._resource, position)

        was_admitted = role_at_start not in ("", "none")
        return (
            self._on_since(admits, ends, position, was_on=was_admitted, also_off=revoked),
            self._on_since(admits + clears, excludes, position, was_on=role_at_start != "none"),
        )

    def _on_since(
        self,
        on: list[Event],
        off: list[Event],
        position: int,
        *,
        was_on: bool,
        also_off: int | None = None,
    ) -> int | None:
        """Returns since when a condition has held that events switch on and off; None if it does
        not hold at `position`. `was_on` is its value at the history's start, and `also_off` the
        position of one more event that switched it off.
        """
        ended = max(access_events.last(self._history, off, position) or 0, also_off or 0)
        if was_on and not ended:
            return 0
        began = access_events.first(self._history, on, ended)
        return None if began is None or began > position else began

    def _is_as_at_cut(self, events: list[Event]) -> bool:
        """Whether the history was cut and has none of the events, so today's value held then."""
        return bool(self._cut_ms) and access_events.first(self._history, events, 0) is None
