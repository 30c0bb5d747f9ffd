"""Lists who has access to a path, and why.

It only finds the candidates. Their rights come from `may`, which the guard uses too.
"""

import asyncio
import dataclasses
from collections.abc import AsyncIterator, Iterable, Iterator
from typing import get_args

from quorepo.cluster.state.lookups.creators import creator_grants
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.access import GrantRow, folder_policies_around
from quorepo.cluster.state.machine.schema.policy_kinds import CALLBACK, MIRROR
from quorepo.rpc.edge.access.bindings import conditions_text, stored_bindings
from quorepo.rpc.edge.access.grants import grants_on, in_force, may
from quorepo.rpc.edge.access.mirror_records import decoded, is_sealed, nearest_folder
from quorepo.rpc.edge.access.owners import Owners
from quorepo.rpc.edge.access.signed_tokens import AccessClaims
from quorepo.rpc.edge.access.users_file import UsersFile
from quorepo.rpc.edge.callbacks.records import Callback
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import ALLOWED, ANYONE, Action, Identity, Resource, highest
from quorepo.v1.access_pb2 import AccessEntry, Issuer

Position = tuple[str, ...]  # a grant's subject, its scope and a user; other entries begin with ""
START: Position = ("", "", "")
_BATCH = 1000


def overlap(one: Resource, other: Resource) -> Resource | None:
    """Returns the narrower of two repositories or folders if one contains the other; else None."""
    if other.path in (one.path, *Resource(one.path).scopes):
        return one
    return other if one.path in Resource(other.path).scopes else None


@dataclasses.dataclass
class AccessList:
    """Finds the users and outside services that have access to a resource or to a part of it."""

    directory: Directory
    owners: Owners
    users_file: UsersFile

    async def entries(
        self, resource: Resource, after: Position = START
    ) -> AsyncIterator[tuple[Position, AccessEntry | None]]:
        """Yields each user or service that may have access to a resource, as a page cursor and its
        row in the access list (or None), starting after `after`.
        """
        if not after[0]:
            others = [*self._file_users(resource), *await self.external(resource)]
            by_position = {("", f"{one.kind} {one.name}", one.path): one for one in others}
            for position in sorted(each for each in by_position if each > after):
                yield position, by_position[position]
        read, lookup = self.directory.many_rows, access.grantees_around
        while rows := await read(lookup, resource.path, resource.scopes, after, _BATCH):
            for grant, path, name in rows:
                after = (grant.subject, grant.scope, name)
                yield after, self._granted(resource, grant, path, name)
                await asyncio.sleep(0)

    def identity(self, name: str) -> Identity | None:
        """Returns the identity of a user or of `@anyone`; None if it is disabled or unknown."""
        if role := self.users_file.users.roles.get(name):
            return Identity(name, role, name, meets_seals=True)
        users = self.directory.rows(access.user, name)
        if name == ANYONE or any(not user.disabled for user in users):
            return Identity(name, "none", name, is_replicated=True)
        return None

    async def external(self, resource: Resource) -> list[AccessEntry]:
        """Lists the ways in which callers without an account can reach a resource: token issuers
        and their bindings, login callbacks and forges.
        """
        return [
            *await self._issuers(resource),
            *await self._login_callbacks(resource),
            *await self._forges(resource),
        ]

    async def _issuers(self, resource: Resource) -> list[AccessEntry]:
        """Returns the issuers, and their bindings, whose tokens reach the resource."""
        found: list[AccessEntry] = []
        for issuer in map(Issuer.FromString, await self.directory.many_rows(access.issuers)):
            reason = "whoever it signs a token for"
            entry = AccessEntry(kind="issuer", name=issuer.name, reason=reason)
            found += self._limited(entry, resource, issuer.below, issuer.operations)

            for binding in stored_bindings(self.directory, issuer.name):
                reason = f"tokens with {conditions_text(binding)}"
                if binding.refs:
                    reason += f"; they change only {', '.join(binding.refs)}"
                name = f"{issuer.name}/{binding.name}"
                entry = AccessEntry(kind="binding", name=name, reason=reason)
                found += self._limited(entry, resource, binding.repositories, binding.operations)
                await asyncio.sleep(0)  # many bindings must not block the event loop
        return found

    async def _login_callbacks(self, resource: Resource) -> list[AccessEntry]:
        """Returns the working callbacks that authenticate callers above or inside the resource."""
        found: list[AccessEntry] = []
        around = resource.path, resource.scopes
        for row in await self.directory.many_rows(folder_policies_around, CALLBACK, *around):
            callback = Callback.of(row)
            if callback.authenticates and not self.owners.why_stopped(callback, resource.path):
                entry = AccessEntry(kind="callback", name=row.scope, reason="whoever it accepts")
                found += self._limited(entry, resource, [row.scope], ALLOWED["admin"] - {"admin"})
        return found

    async def _forges(self, resource: Resource) -> list[AccessEntry]:
        """Returns the mirrored folders whose forge decides who reads the resource, or a part."""
        if not (resource.path.endswith("/") or is_sealed(self.directory, resource)):
            return []

        found = []
        nearest = nearest_folder(self.directory, resource.path)
        around = resource.path, resource.scopes
        for row in await self.directory.many_rows(folder_policies_around, MIRROR, *around):
            mirror = decoded(row.record)
            is_inside = row.scope not in resource.scopes
            if mirror.forge_decides and (mirror == nearest or is_inside):
                entry = AccessEntry(kind="forge", name=row.scope, path=row.scope)
                entry.operations.append("read")
                entry.reason = "whoever the forge admits; its copies ignore roles below admin"
                found.append(entry)
        return found

    def _limited(
        self, entry: AccessEntry, resource: Resource, paths: Iterable[str], most: Iterable[str]
    ) -> Iterator[AccessEntry]:
        """Yields a copy of the entry for each of a token's paths that overlaps the resource."""
        for path in paths:
            if part := overlap(resource, Resource(path)):
                claims = {"repositories": (path,), "operations": tuple(most)}
                limit = AccessClaims.model_validate(claims).limit()
                caller = Identity(entry.name, limits=(limit,), is_replicated=True)
                if allowed := self._allowed(caller, self.directory.resource(part.path)):
                    copy = AccessEntry(path=path, operations=allowed)
                    copy.MergeFrom(entry)
                    yield copy

    def _file_users(self, resource: Resource) -> Iterator[AccessEntry]:
        for name, role in self.users_file.users.roles.items():
            if allowed := self._allowed(self.identity(name), resource, role):
                why = f"role {role} in auth.tokens_file"
                yield AccessEntry(kind="file", name=name, operations=allowed, path="/", reason=why)

    def _granted(
        self, resource: Resource, grant: GrantRow, path: str, name: str
    ) -> AccessEntry | None:
        identity = self.identity(name)
        if identity is None:
            return None
        part = resource if grant.scope in resource.scopes else self.directory.resource(path)
        if not in_force(self.directory, [grant], part):
            return None
        entry = AccessEntry(kind="user", name=name, path=path, subject=grant.subject)
        entry.reason = f"{grant.subject} is granted {grant.role}"
        if grant.role == "admin" and grant in self.directory.rows(creator_grants, grant.scope):
            entry.reason += " as its creator"
        if grant in grants_on(self.directory, name, part):
            entry.operations.extend(self._allowed(identity, part, grant.role))
        elif grant.role == "admin":  # see `administers`
            entry.operations.append("grant")
            entry.reason += ", and so can change the narrower grant"
        if name == ANYONE:
            entry.kind = "public"
            if "read" in entry.operations:
                entry.reason += "; reading needs no credential"
        is_exception = part != resource and grant.role == "none"
        return entry if entry.operations or is_exception else None

    def _allowed(self, who: Identity | None, resource: Resource, role: str = "admin") -> list[str]:
        """Returns the actions of a role that the guard allows this caller."""
        actions = ALLOWED[highest([role])]
        if resource.repository_id:
            actions -= {"create"}
        wanted = (action for action in get_args(Action) if action in actions)
        return [action for action in wanted if who and may(self.directory, who, action, resource)]
