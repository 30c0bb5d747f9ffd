"""Plans the grants that keep a restored copy from being more open than its original.

It compares three places: the original at the restored moment, the original as it is last known, and
the copy. The running cluster is asked as far as the caller may list, and the backup for the rest.
"""

import contextlib
import dataclasses
import shlex
from collections.abc import Callable, Iterator
from sqlite3 import Connection

from quorepo import errors
from quorepo.cluster.backup.archive.replay import LATEST, RebuiltState
from quorepo.cluster.backup.archive.timelines import timeline_numbers
from quorepo.cluster.backup.restore.archived_access import (
    folders_above,
    grants_in,
    last_path,
    place_in,
    rules_in,
)
from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.machine.lookups.access import GrantRow, paths_of
from quorepo.cluster.state.role_changes import Gain, Place, gains
from quorepo.rpc.cli.restore.archived_state import ArchivedState, describe_access
from quorepo.rpc.cli.restore.live_access import LiveAccess
from quorepo.rpc.cli.restore.repository_plan import Plan
from quorepo.storage.errors import Rejected, Unavailable
from quorepo.storage.names import last_argument

_NAMED_MAX = 20


@dataclasses.dataclass(frozen=True)
class _Original:
    """The repository that is copied, and the grants that cover it at three times."""

    then: Place  # at the restored moment
    archived: Place  # in `state`
    last: Place  # in the running cluster if `is_live`; else the same as `archived`
    state: Connection  # the newest archived directory that knows it
    path: str  # its last known path
    is_live: bool  # the running cluster has it, and shows it to the caller


@dataclasses.dataclass
class Restrictions:
    """Works out the grants that keep a restored repository from being more open than its original.

    A repository may have been withdrawn later because of what it contained at the restored moment.
    """

    live: LiveAccess
    latest: ArchivedState | None  # None: that is the restored state
    catch_up: Callable[[], None]  # brings the archive up to date
    _timelines: list[int] = dataclasses.field(default_factory=list)
    _ends: dict[tuple[int, int], RebuiltState | str] = dataclasses.field(default_factory=dict)

    def add_to(self, plan: Plan) -> None:
        """Adds to a repository's restore plan the grants that keep users from having more access to
        the restored copy than to the original, and notes that tell the user about its access.

        Raises Unavailable if the archive cannot be read now, and ApiError.
        """
        state, path, then = self._find_in_archive(plan)
        around = self._grants(state, "", plan.path)  # today's grants on the copy's folders
        target = Place.of(folders_above(plan.path), around)
        original = self._with_last_grants(plan, state, path, then)

        # `opened` has the roles that would be higher on the copy. Admins of `/` are exempt.
        admins = {one.subject for one in around if (one.scope, one.role) == ("/", "admin")}
        opened = [gain for gain in _gains(original, target, around) if gain.subject not in admins]
        _restrict_gains(plan, original, opened)
        _keep_exclusions(plan, original, target)

        # An old exclusion may name a subject that is such an admin today.
        for subject in sorted(admins.intersection(plan.restrictions)):
            if target.deciding[subject].role == "admin":
                plan.drop_grant(subject, "it is an admin of '/'")

        self._add_notes(plan, original, opened)

    def _find_in_archive(self, plan: Plan) -> tuple[Connection, str, Place]:
        """Returns the newest archived directory that knows the original, its path there, and its
        place at the restored moment."""
        key = plan.former.row.repository_id
        restored = plan.former.directory.state
        first_path = min(paths_of(restored, key), default=plan.former.path)
        then = place_in(restored, key, first_path)

        state, path = self._last_known(plan) or (restored, first_path)
        return state, path, then

    def _with_last_grants(self, plan: Plan, state: Connection, path: str, then: Place) -> _Original:
        """Returns the original, with today's path and grants if the running cluster shows it."""
        key = plan.former.row.repository_id
        archived = place_in(state, key, path)
        live_path = self.live.path_of(key, path, was_deleted=not paths_of(state, key))
        if not live_path:
            return _Original(then, archived, last=archived, state=state, path=path, is_live=False)

        today = Place.of([key, *folders_above(live_path)], self._grants(state, key, live_path))
        return _Original(then, archived, last=today, state=state, path=live_path, is_live=True)

    def _add_notes(self, plan: Plan, original: _Original, opened: list[Gain]) -> None:
        """Notes the grants and rules that the copy lacks, and the gains that stay unrestricted."""
        lost = plan.former.access_lost_at(plan.path, plan.restrictions, _moved(plan, original))
        lost += self._later_rules(plan, original.state, original.path, is_live=original.is_live)
        plan.notes[:0] = [f"not restored: {one}" for one in lost]

        # No caution, so that a restore with --yes prints it too.
        if original.is_live and original.path != plan.former.path:
            plan.notes.append(
                f"the original is now at {original.path!r}; to roll it back instead, give "
                f"--repository {shlex.quote(plan.former.path)} --as {shlex.quote(original.path)}"
            )

        chosen = [gain for gain in opened if gain.subject not in plan.restrictions]
        if chosen:
            plan.notes.append(self._warning(plan.path, chosen))

    def _grants(self, state: Connection, key: str, path: str) -> list[GrantRow]:
        """Returns today's grants around a path, and on the repository `key` if that is given."""
        rows = []
        for scope in filter(None, [key, *folders_above(path)]):
            roles = self.live.roles_on(path if scope == key else scope)
            if roles is None:
                rows += grants_in(state, [scope])
            else:
                rows += [GrantRow(subject, scope, role) for subject, role in roles.items()]
        return rows

    def _later_rules(self, plan: Plan, state: Connection, path: str, *, is_live: bool) -> list[str]:
        """Describes the original's rules that are new or changed, and will not cover the copy."""
        key, earlier = plan.former.row.repository_id, plan.former.directory.state
        left = {key, *folders_above(path)}.difference(folders_above(plan.path))
        old = rules_in(earlier, left & {key, *folders_above(plan.former.path)})
        new = {row[:2] for row in rules_in(state, left) - old}
        with contextlib.suppress(errors.PermissionDenied, errors.NotFound):
            rules = self.live.client.rules.list(path) if is_live else ()
            today = {(key if r.path == path else r.path, f"rule {r.ref_pattern}") for r in rules}
            new |= {one for one in today if one[0] in left} - {row[:2] for row in old}
        return sorted(f"later {what} on {path if at == key else at}" for at, what in new)

    def _warning(self, path: str, chosen: list[Gain]) -> str:
        listed = [gain for gain in chosen if self.live.roles_on(gain.new_scope) is not None]
        names = [f"{gain.subject} ({gain.new})" for gain in listed[:_NAMED_MAX]]
        if len(names) < len(chosen):
            names.append("others")
        return (
            f"warning: the new folder gives {', '.join(names)} more access than the original did; "
            f"see quorepo access who {last_argument(path)}"
        )

    def _last_known(self, plan: Plan) -> tuple[Connection, str] | None:
        """Returns the newest directory that knows the original, and its last path there.

        A later timeline lacks the repositories that were created after it branched off.
        """
        if self.latest is None:
            return None
        if not self._timelines:
            self.catch_up()
            self._timelines = sorted(timeline_numbers(self.latest.archive), reverse=True)
        log, key = plan.former.group.log, plan.former.row.repository_id
        for timeline in (number for number in self._timelines if number >= log.timeline):
            for state in self._end(plan, timeline, GROUP_DIRECTORY):
                if path := last_path(state, key, self._end(plan, timeline, log.group)):
                    return state, path
                if timeline == log.timeline:  # its last path is lost, but not its last grants
                    return state, plan.former.path
        return None

    def _end(self, plan: Plan, timeline: int, group: int) -> Iterator[Connection]:
        """Yields a group's last state, if any. Damage after the moment must not stop a restore."""
        assert self.latest is not None
        if (timeline, group) not in self._ends:
            try:
                self._ends[timeline, group] = self.latest.at(LATEST, timeline).group(group)
            except Unavailable:
                raise
            except Rejected as error:
                self._ends[timeline, group] = error.message
        end = self._ends[timeline, group]
        if fault := end if isinstance(end, str) else end.missing:
            plan.notes.append(f"later grants of none may be missing, and later moves: {fault}")
        if not isinstance(end, str):
            yield end.state


def _moved(plan: Plan, original: _Original) -> dict[str, set[str]]:
    """Returns, by folder that the original has left, the settings that it has from its new folders
    instead, and that cover the copy too. A folder's move takes its settings along."""
    then, now = set(folders_above(plan.former.path)), set(folders_above(original.path))
    shared = (now - then).intersection(folders_above(plan.path))
    settings = {what for folder in shared for what in describe_access(original.state, folder)}
    return dict.fromkeys(then - now, settings)


def _gains(original: _Original, target: Place, around: list[GrantRow]) -> list[Gain]:
    """Returns the roles that would be higher on the copy than on the original as last known.

    `around` has today's grants on the folders above the copy.
    """
    if original.is_live:
        return gains(original.last, target)

    # Today's grants on the folders that it shares with the copy would cover the original too.
    scopes = original.last.scopes
    unshared = grants_in(original.state, [scope for scope in scopes if scope not in target.scopes])
    return gains(Place.of(scopes, unshared + around), target)


def _restrict_gains(plan: Plan, original: _Original, opened: list[Gain]) -> None:
    """Limits each subject in `opened` to its old role, unless the chosen folder grants the new one.

    A subject whose role was lowered after the restored moment is limited in any folder.
    """
    withdrawn = {gain.subject for gain in gains(original.last, original.then)}
    # Going back into a folder that the original has left is not the choice of another folder.
    former_folders = {*original.then.scopes, *folders_above(plan.former.path)}

    for gain in opened:
        is_chosen = gain.is_from_target and gain.new_scope not in former_folders
        if gain.subject in withdrawn or not is_chosen:
            plan.restrictions[gain.subject] = gain.old


def _keep_exclusions(plan: Plan, original: _Original, target: Place) -> None:
    """Copies each effective `none` grant of the original whose scope does not cover the copy."""
    for place in (original.then, original.archived, original.last):
        for grant in place.deciding.values():
            if grant.role == "none" and grant.scope not in target.scopes:
                plan.restrictions[grant.subject] = "none"
