"""Finds the grants of `none` that a restored copy needs to stay private in a public folder."""

from __future__ import annotations

import contextlib
import dataclasses
from functools import cached_property
from sqlite3 import Connection

from quorepo import Client, errors
from quorepo.cluster.backup.archive.replay import Rebuilt
from quorepo.cluster.state.access_lookups import paths_of
from quorepo.cluster.state.commands import DIRECTORY_GROUP
from quorepo.cluster.state.formats import ACCESS_FORMAT, has_format
from quorepo.rpc.cli.restore.archived_state import ArchivedState
from quorepo.rpc.cli.restore.live_repository import live_repository
from quorepo.rpc.cli.restore.repository_plan import Plan
from quorepo.rpc.edge.request.rights import Resource
from quorepo.storage.errors import Rejected, Unavailable


@dataclasses.dataclass
class Exclusions:
    """Adds to a plan who was excluded at the restored moment, or is now.

    A repository may have been made private later, because of what it contained at that moment.
    """

    client: Client
    latest: ArchivedState | None  # None: that is the restored state

    def add_to(self, plan: Plan) -> None:
        former = plan.former
        plan.excluded = _excluded_in(former.directory.state, plan)
        later, fault = self._later
        if later:
            plan.excluded |= _excluded_in(later.state, plan)
        if fault:
            plan.notes.append(f"later grants of none may be missing: {fault}")
        # The archive lags. Only an admin can ask the cluster for the rest.
        with contextlib.suppress(errors.PermissionDenied):
            live = live_repository(self.client, former.path)
            if live and live.repository_id == former.row.repository_id:
                grants = self.client.access.list(live.path)
                plan.excluded |= {
                    g.subject for g in grants if (g.path, g.role) == (live.path, "none")
                }

    @cached_property
    def _later(self) -> tuple[Rebuilt | None, str]:
        """The newest directory, and its fault. Damage after the moment must not stop a restore."""
        try:
            directory = self.latest.group(DIRECTORY_GROUP) if self.latest else None
        except Unavailable:
            raise
        except Rejected as error:
            return None, error.message
        return directory, directory.missing if directory else ""


def _excluded_in(state: Connection, plan: Plan) -> set[str]:
    """Returns who has the role `none` on the original by a grant that would not cover the copy."""
    if not has_format(state, ACCESS_FORMAT):
        return set()
    own = plan.former.row.repository_id
    named = paths_of(state, own)
    roles: dict[str, str] = {}
    for scope in reversed(Resource(named[0] if named else plan.former.path, own).scopes):
        if scope not in Resource(plan.path).scopes:
            roles.update(
                state.execute("SELECT subject, role FROM grants WHERE scope = ?", (scope,))
            )
    if not named:
        roles.update(
            state.execute("SELECT subject, role FROM ended_grants WHERE scope = ?", (own,))
        )
    return {subject for subject, role in roles.items() if role == "none"}
