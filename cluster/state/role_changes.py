"""Finds who would gain access when a repository or folder is copied, moved or undeleted. Pure.

Every such operation asks `gains`, and then refuses, restricts or reports each gain. Roles are
compared by subject: if no user, group or `@anyone` gains a role, no member of a group does.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from quorepo.cluster.state.machine.commands import ROLES
from quorepo.cluster.state.machine.lookups.access import GrantRow


class Place(NamedTuple):
    """The effective grant of each user and group on one repository or folder, including the grants
    inherited from enclosing folders.
    """

    scopes: Sequence[str]  # the narrowest first
    deciding: dict[str, GrantRow]

    @classmethod
    def of(cls, scopes: Sequence[str], grants: Iterable[GrantRow]) -> Place:
        """Computes each user's and group's effective grant on a path, whose `scopes` are the path
        itself and its enclosing folders, narrowest first.

        Grants on other scopes are ignored, and of a subject's two grants on one scope the later
        counts.
        """
        width = {scope: number for number, scope in enumerate(scopes)}
        covering = (grant for grant in grants if grant.scope in width)
        widest_first = sorted(covering, key=lambda grant: -width[grant.scope])
        return cls(scopes, {grant.subject: grant for grant in widest_first})


class Gain(NamedTuple):
    """An increase of a user's or group's role that a copy or move would cause.

    Granting `old` on the target itself prevents that.
    """

    subject: str
    old: str
    new: str
    old_scope: str  # of the grant that gave `old`; empty: the subject had no grant
    new_scope: str  # of the grant that gives `new`
    is_from_target: bool  # `new_scope` covers only the target, so choosing the target chose it

    @property
    def lifts_exclusion(self) -> bool:
        """Whether the user or group gains access because a grant of `none` that denied it no longer
        applies after a copy or move, so that a grant on a common parent folder takes effect.
        """
        return self.old == "none" and bool(self.old_scope) and not self.is_from_target


def gains(before: Place, after: Place) -> list[Gain]:
    """Returns the users and groups that have a higher role at the path `after` than at the path
    `before`, sorted.

    No grant counts as `none`.

    The two places may come from different states, such as two moments of a backup.
    """
    found = []
    for subject, new in sorted(after.deciding.items()):
        old = before.deciding.get(subject, GrantRow(subject, "", "none"))
        if ROLES.index(new.role) > ROLES.index(old.role):
            is_from_target = new.scope not in before.scopes
            found.append(Gain(subject, old.role, new.role, old.scope, new.scope, is_from_target))
    return found
