"""Finds the callbacks, webhooks and mirrors that act in users' names, and tells which stop."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from sqlite3 import Connection
from typing import NamedTuple, get_args

from quorepo.cluster.state.access_lookups import PolicyRow, policies_with_paths
from quorepo.internal.v1.webhook_pb2 import StoredWebhook
from quorepo.rpc.edge.access.grants import administers
from quorepo.rpc.edge.access.mirror_records import decoded
from quorepo.rpc.edge.access.owners import Kind, Owners, owner_name
from quorepo.rpc.edge.callbacks.records import Callback
from quorepo.rpc.edge.grpc.interceptor import caller
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import EVERYTHING, Resource
from quorepo.rpc.edge.webhooks.records import shown_url
from quorepo.storage.errors import PermissionDenied
from quorepo.v1.user_pb2 import Integration

KINDS: tuple[Kind, ...] = get_args(Kind)
_NAMED_MAX = 20


class Found(NamedTuple):
    """One callback, webhook or mirror."""

    kind: Kind
    path: str  # empty: its repository is deleted
    row: PolicyRow
    url: str
    owner: bytes  # empty: a callback of an older release

    @property
    def resource(self) -> Resource:
        """The resource that decides who may manage it; `/` for a deleted repository."""
        scope = self.row.scope
        return Resource(scope) if scope.endswith("/") else Resource(self.path or "/", scope)


class Integrations:
    """Finds callbacks, webhooks and mirrors, and reports which of them are stopped.

    The results include only paths that the caller of the current API call administers.
    """

    def __init__(self, directory: Directory, owners: Owners) -> None:
        self._directory = directory
        self._owners = owners

    async def of_user(self, user: str) -> list[Found]:
        """Returns the integrations that this user set up."""
        return await self._find(
            KINDS, lambda one: bool(one.owner) and owner_name(one.owner) == user
        )

    async def around(self, resource: Resource, kinds: Sequence[Kind]) -> list[Found]:
        """Returns the integrations on a resource, above it and below it."""
        return await self._find(
            kinds,
            lambda one: (
                one.row.scope in resource.scopes or resource.scopes[0] in one.resource.scopes
            ),
        )

    async def running_for(self, subject: str) -> list[Found]:
        """Returns the working integrations that may depend on a right of this user or group."""
        is_group = subject.startswith("@")
        found = await (self.around(EVERYTHING, KINDS) if is_group else self.of_user(subject))
        return [one for one in found if not self._problem(one)]

    def message(self, found: Found) -> Integration:
        """Converts an integration to its API message."""
        return Integration(
            kind=found.kind,
            path=found.path,
            id=found.row.name if found.kind == "webhook" else "",
            url=found.url,
            problem=self._problem(found) if found.path else "its repository is deleted",
        )

    def stopped(self, found: Sequence[Found], banned: Resource | None = None) -> list[str]:
        """Returns a warning for each stopped integration, even if it stops only at `banned`."""
        warnings = []
        for one in found:
            if one.path and (why := self._problem(one, banned)):
                effect = _effect(Callback.of(one.row)) if one.kind == "callback" else ""
                stops = (
                    f"stops for {banned.path!r}" if banned and not self._problem(one) else "stops"
                )
                warnings.append(
                    f"the {one.kind} of {one.path!r} ({one.url}) {stops}: {why}{effect}"
                )
        if more := warnings[_NAMED_MAX:]:
            warnings[_NAMED_MAX:] = [f"and {len(more)} more; the lists of each kind show them"]
        return warnings

    async def _find(self, kinds: Sequence[Kind], is_wanted: Callable[[Found], bool]) -> list[Found]:
        def read(connection: Connection) -> list[Found]:
            rows = ((kind, *row) for kind in kinds for row in policies_with_paths(connection, kind))
            return [one for row in rows if is_wanted(one := _parsed(*row))]

        found = await self._directory.many_rows(read)
        return [one for one in found if administers(self._directory, caller(), one.resource)]

    def _problem(self, found: Found, banned: Resource | None = None) -> str:
        if not found.owner:
            return ""
        if found.kind == "callback" and (why := self._owners.why_stopped(Callback.of(found.row))):
            return why
        try:
            owner = self._owners.admin_of(found.owner, found.kind, found.resource)
            if banned is not None:
                self._owners.require_no_ban(owner, found.kind, banned)
        except PermissionDenied as error:
            return error.message
        return ""


def _parsed(kind: Kind, path: str, row: PolicyRow) -> Found:
    if kind == "webhook":
        stored = StoredWebhook.FromString(row.record)
        return Found(kind, path, row, shown_url(stored), stored.owner)
    record = Callback.of(row) if kind == "callback" else decoded(row.record)
    return Found(kind, path, row, record.url, record.owner)


def _effect(callback: Callback) -> str:
    pushes = "go on without it" if callback.fail_open else "are refused"
    logins = " and its users are shut out" if callback.authenticates else ""
    return f"; pushes {pushes}{logins} until an admin sets it again or removes it"
