"""Finds integrations (callbacks, webhooks and mirrors), which act with their owners' rights, and
reports those that have stopped.
"""

import asyncio
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from sqlite3 import Connection
from typing import NamedTuple, get_args

from quorepo.cluster.state.lookups.access_changes import changes_after
from quorepo.cluster.state.lookups.by_key import applied_index_in
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.access import PolicyRow, policies_with_paths
from quorepo.cluster.state.machine.schema.policy_kinds import CALLBACK, RULE, WEBHOOK
from quorepo.internal.v1.webhook_pb2 import StoredWebhook
from quorepo.rpc.edge.access.grants import administers
from quorepo.rpc.edge.access.mirror_records import decoded
from quorepo.rpc.edge.access.owners import Kind, Owners, owner_name
from quorepo.rpc.edge.access.rule_fields import named_users
from quorepo.rpc.edge.callbacks.records import Callback
from quorepo.rpc.edge.events.webhook_records import shown_url
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.request_context import required_request
from quorepo.rpc.edge.request.rights import Resource
from quorepo.storage.errors import PermissionDenied
from quorepo.v1.rule_pb2 import Rule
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
        """The repository or folder whose admins may manage this integration; `/` for a deleted
        repository.
        """
        scope = self.row.scope
        return Resource(scope) if scope.endswith("/") else Resource(self.path or "/", scope)

    def stopping(self, why: str, only_for: str = "") -> str:
        """Returns the warning that this integration stops, perhaps only for one path."""
        effect = _effect(Callback.of(self.row)) if self.kind == CALLBACK else ""
        return f"{self} stops{only_for and f' for {only_for!r}'}: {why}{effect}"

    def __str__(self) -> str:
        return f"the {self.kind} of {self.path!r} ({self.url})"


class _OwnerIndex:
    """Finds integrations by owner and rules by pusher, which SQL cannot read from their records.

    It reads all of them once, and then follows the history. Blocks; any thread may call it.
    """

    def __init__(self) -> None:
        self._scopes: dict[str, set[str]] = {}  # by user; some may be outdated
        self._log_index = 0
        self._lock = threading.Lock()

    def scopes(self, state: Connection, users: set[str]) -> set[str]:
        with self._lock:
            if applied_index_in(state) > self._log_index:  # another thread may be ahead
                self._follow(state)
            return {scope for user in users for scope in self._scopes.get(user, ())}

    def find(self, state: Connection, users: set[str]) -> list[Found]:
        found = _all_on(state, tuple(self.scopes(state, users)))
        return [one for one in found if one.owner and owner_name(one.owner) in users]

    def _follow(self, state: Connection) -> None:
        applied, changes = changes_after(state, self._log_index)
        if changes is None:
            self._scopes = {}
        for kind in KINDS:
            scopes = [one.scope for one in changes or () if one.action == f"{kind} set"]
            for one in _on(state, kind, None if changes is None else scopes):
                if one.owner:
                    self._scopes.setdefault(owner_name(one.owner), set()).add(one.row.scope)
        changed = [one.scope for one in changes or () if one.action == f"{RULE} set"]
        pages = access.policy_scope_pages(state, RULE) if changes is None else [changed]
        for page in pages:
            for row in access.policies_on(state, RULE, tuple(page)):
                for name in named_users(Rule.FromString(row.record)):
                    self._scopes.setdefault(name, set()).add(row.scope)
        self._log_index = applied


class Integrations:
    """Finds callbacks, webhooks and mirrors, and reports which of them are stopped.

    The results include only paths that the caller of the current API call administers.
    """

    def __init__(self, directory: Directory, owners: Owners) -> None:
        self._directory = directory
        self._owners = owners
        self._by_owner = _OwnerIndex()

    async def of_user(self, user: str) -> list[Found]:
        """Returns the integrations that this user set up."""
        return await self._find(lambda state: self._by_owner.find(state, {user}))

    async def rules_naming(self, names: set[str]) -> list[tuple[str, PolicyRow]]:
        """Returns (path, rule) for all rules, on any path, that may mention one of these user or
        group names.
        """
        rows = await self._directory.many_rows(
            lambda state: policies_with_paths(state, RULE, self._by_owner.scopes(state, names))
        )
        return [(path, row) for path, row in rows if path]

    async def around(self, resource: Resource, kinds: Sequence[Kind]) -> list[Found]:
        """Returns the integrations that are set on a repository or folder, on its parent folders,
        or on anything below it.
        """

        def read(state: Connection) -> Iterator[Found]:
            for kind in kinds:
                below = access.scopes_below(state, resource.path, kind)
                for one in _on(state, kind, None if below is None else [*resource.scopes, *below]):
                    if (
                        one.row.scope in resource.scopes
                        or resource.scopes[0] in one.resource.scopes
                    ):
                        yield one

        return await self._find(
            lambda state: sorted(read(state), key=lambda one: (kinds.index(one.kind), one.path))
        )

    def on(self, scopes: Sequence[str]) -> list[Found]:
        """Returns the integrations that are set directly on these few repositories or folders, if
        the caller administers them.
        """
        found = self._directory.rows(_all_on, tuple(scopes))
        return [
            one
            for one in found
            if administers(self._directory, required_request().identity, one.resource)
        ]

    async def running_for(self, subject: str) -> list[Found]:
        """Returns the integrations that currently work and whose owner is this user, or a member of
        this `@group`, so that they may stop if it loses a permission.

        `@anyone` has no members, and is never an admin.
        """
        users, running = {subject}, []
        if subject.startswith("@"):
            members = await self._directory.many_rows(access.users, subject, "", -1)
            users = {member.name for member in members}
        for one in await self._find(lambda state: self._by_owner.find(state, users)):
            if not self._problem(one):
                running.append(one)
            await asyncio.sleep(0)
        return running

    def message(self, found: Found) -> Integration:
        """Converts an integration to its API message."""
        return Integration(
            kind=found.kind,
            path=found.path,
            id=found.row.name if found.kind == WEBHOOK else "",
            url=found.url,
            problem=self._problem(found) if found.path else "its repository is deleted",
        )

    def stopped(self, found: Sequence[Found], banned: Resource | None = None) -> list[str]:
        """Returns a warning for each integration in `found` that has stopped working, or that a ban
        on integrations stops for the repository or folder `banned`.
        """
        warnings = []
        for one in found:
            if one.path and (why := self._problem(one, banned)):
                only_for = banned.path if banned and not self._problem(one) else ""
                warnings.append(one.stopping(why, only_for))
        if more := warnings[_NAMED_MAX:]:
            warnings[_NAMED_MAX:] = [f"and {len(more)} more; the lists of each kind show them"]
        return warnings

    async def _find(self, read: Callable[[Connection], list[Found]]) -> list[Found]:
        found = await self._directory.many_rows(read)
        return [
            one
            for one in found
            if administers(self._directory, required_request().identity, one.resource)
        ]

    def _problem(self, found: Found, banned: Resource | None = None) -> str:
        if not found.owner:
            return ""
        if found.kind == CALLBACK and (why := self._owners.why_stopped(Callback.of(found.row))):
            return why
        try:
            owner = self._owners.admin_of(
                found.owner, found.kind, found.resource, webhook_id=found.row.name
            )
            if banned is not None:
                self._owners.require_no_ban(owner, found.kind, banned)
        except PermissionDenied as error:
            return error.message
        return ""


def _on(state: Connection, kind: Kind, scopes: Collection[str] | None) -> Iterator[Found]:
    """Yields the integrations of a kind on these scopes, or on all scopes."""
    for page in access.policy_scope_pages(state, kind) if scopes is None else [[*scopes]]:
        yield from (
            parsed_integration(kind, *row) for row in policies_with_paths(state, kind, page)
        )


def _all_on(state: Connection, scopes: tuple[str, ...]) -> list[Found]:
    return [one for kind in KINDS for one in _on(state, kind, scopes)]


def parsed_integration(kind: Kind, path: str, row: PolicyRow) -> Found:
    """Decodes an integration from its row in the directory."""
    if kind == WEBHOOK:
        stored = StoredWebhook.FromString(row.record)
        return Found(kind, path, row, shown_url(stored), stored.owner)
    record = Callback.of(row) if kind == CALLBACK else decoded(row.record)
    return Found(kind, path, row, record.url, record.owner)


def _effect(callback: Callback) -> str:
    pushes = "continue without it" if callback.fail_open else "are refused"
    logins = " and its users are locked out" if callback.authenticates else ""
    return f"; pushes {pushes}{logins} until an admin sets it again or removes it"
