"""Reads paths and grants from the running cluster, and limits access to a restored repository."""

import contextlib
import dataclasses
from functools import cached_property
from typing import cast

from quorepo import Client, errors
from quorepo.cluster.backup.restore.archived_access import folders_above
from quorepo.cluster.state.machine.commands import ROLES
from quorepo.rpc.cli.restore.live_repository import live_repository
from quorepo.rpc.cli.restore.repository_plan import Plan
from quorepo.rpc.client.literals import Role
from quorepo.storage.errors import Rejected

_Roles = dict[str, dict[str, str]]  # by path and subject


@dataclasses.dataclass
class LiveAccess:
    """Reads the running cluster's paths and grants, as far as the caller may see them.

    Each listing is read once for all repositories.
    """

    client: Client
    _listings: dict[str, _Roles | None] = dataclasses.field(default_factory=dict)

    def path_of(self, key: str, last_known: str, *, was_deleted: bool) -> str:
        """Returns the current path of the repository with the id `key`; empty if it is gone, or
        hidden from the caller.
        """
        with contextlib.suppress(errors.PermissionDenied):
            live = live_repository(self.client, last_known)
            if live and live.repository_id == key:
                return live.path
            if not was_deleted:  # the archive lags, and no call finds a repository by its id
                return self._paths.get(key, "")
        return ""

    @cached_property
    def _paths(self) -> dict[str, str]:
        return {
            one.repository_id: one.path for one in self.client.repositories.list(page_size=1000)
        }

    def roles_on(self, path: str) -> dict[str, str] | None:
        """Returns the roles that are granted on exactly this path; None if listing is denied."""
        for top in (*reversed(folders_above(path)), path):
            if top not in self._listings:
                self._listings[top] = self._list(top)
            if (listing := self._listings[top]) is not None:
                return listing.get(path, {})
        return None

    def _list(self, top: str) -> _Roles | None:
        roles: _Roles = {}
        try:
            for grant in self.client.access.list(top):
                roles.setdefault(grant.path, {})[grant.subject] = grant.role
        except errors.PermissionDenied, errors.NotFound:
            return None
        return roles


def restrict(client: Client, plan: Plan, path: str) -> None:
    """Sets the grants that keep a restored repository from being more open than its original, while
    it is still at its temporary `path`.

    Raises if one fails.
    """
    for subject, role in sorted(plan.restrictions.items()):
        try:
            if why := _lower(client, subject, role, path):
                plan.drop_grant(subject, why)
        except errors.NotFound:
            if subject.startswith("@"):  # any group can get a grant, so the copy is gone
                raise
            client.repositories.get(path)  # raises unless it is the user that is missing
            plan.drop_grant(subject, "there is no such user")
        except errors.PermissionDenied as error:
            raise Rejected(
                f"the copy needs the grant {role} for {subject}, which this caller may not set",
                next_step="repeat the command as an admin of the new path's folder",
            ) from error


def _lower(client: Client, subject: str, role: str, path: str) -> str:
    """Lowers a subject's role, or returns why it stays."""
    grants = client.access.check(subject, path).grants
    now, where = next(((g.role, g.path) for g in grants if g.subject == subject), ("none", ""))
    if ROLES.index(now) < ROLES.index(role):
        return "its role is lower by now"
    if (now, where) == ("admin", "/"):
        return "it is an admin of '/'"
    if now == "admin":  # the caller must still fill and rename the copy
        caller = client.access.caller()
        if subject == caller.actor:
            return "it is the caller, and an admin of the new path"
        if subject in caller.groups:
            client.access.grant(caller.actor, "admin", path)
    client.access.grant(subject, cast(Role, role), path)
    return ""
