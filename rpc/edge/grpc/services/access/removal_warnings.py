"""Warns an admin who removes someone's access of the access that remains, and of the paths, refs
and LFS locks that are left without anybody to manage them.
"""

import asyncio
import dataclasses
import shlex
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Literal

from quorepo.cluster.state.lookups.creators import suspended_grants
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.locks import lock_counts
from quorepo.rpc.edge.access.access_list import AccessList, overlap
from quorepo.rpc.edge.access.grants import administers, is_public, may, role_on
from quorepo.rpc.edge.access.remaining_grants import reaching
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.rpc.edge.integrations import Integrations
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.rights import ANYONE, EVERYTHING, Resource
from quorepo.storage.errors import Unavailable
from quorepo.v1.rule_pb2 import Rule

_NAMED_MAX = 10  # of each kind of warning, and of the names in one
_TIMEOUT_S = 3.0
_WRITING = ("write", "admin")


@dataclasses.dataclass
class Loss:
    """Describes a removal of access, for its warnings: which user, group or issuer loses access,
    and on which paths. `RemovalWarnings.prepare` fills in the fields after `paths`.
    """

    subject: str  # a user, a group, an issuer, or the folder of a login callback or a cache
    within: Resource = EVERYTHING
    what: Literal["rights", "credential", "pushers"] = "rights"
    paths: Sequence[str] = ()  # of a subject that has its access without grants
    names: set[str] = dataclasses.field(default_factory=set)  # with its members and their groups
    roles: dict[str, set[str]] = dataclasses.field(default_factory=dict)  # before, by path
    is_by_admin: bool = False


@dataclasses.dataclass
class RemovalWarnings:
    """Builds the warnings of the API calls that remove access."""

    access_list: AccessList
    directory: Directory
    integrations: Integrations
    states: States

    async def prepare(self, loss: Loss) -> None:
        """Stores in `loss`, before access is removed, the groups and grants that the removal may
        delete, so that the warnings can be computed afterwards.
        """
        directory, subject, within = self.directory, loss.subject, loss.within
        loss.is_by_admin = administers(directory, caller(), within)
        loss.roles = {path: set() for path in loss.paths}
        if within != EVERYTHING:
            loss.roles[within.path] = set()
        for name in (subject, *directory.rows(access.groups_of, subject)):
            lookup = access.grants_below
            for grant, path in await directory.many_rows(lookup, within.path, name, ("", ""), -1):
                loss.roles.setdefault(path, set()).add(grant.role)
        loss.names = {subject, *await directory.many_rows(access.related_names, subject)}
        held = set[str]([role_on(directory, "", within)]).union(*loss.roles.values())
        if subject == ANYONE and held.intersection(_WRITING):
            loss.names.update(await self._members(ANYONE))
            loss.names.update(dict(await directory.many_rows(access.groups, "", -1)))

    async def after(self, loss: Loss) -> list[str]:
        """Returns the warnings for a committed removal of access, such as refs that nobody may push
        any more, or access that remains. Says so if they are incomplete.
        """
        checks = [self._closed_refs(loss)]
        if loss.what != "pushers":
            checks.append(self._orphaned_locks(loss))
            if loss.is_by_admin:
                checks += [self._without_owner(loss), self._remaining(loss)]
        warnings: list[str] = []
        try:
            if loss.what == "credential" and self.logins_of(loss.subject):
                return []
            async with asyncio.timeout(_TIMEOUT_S):
                for check in checks:
                    end = len(warnings) + _NAMED_MAX
                    async for warning in check:
                        if len(warnings) == end:
                            warnings.append("and more of this kind")
                            break
                        warnings.append(warning)
        except (TimeoutError, Unavailable) as error:
            warnings.append(
                f"the check of what remains is incomplete ({str(error) or 'it took too long'}); "
                "see `quorepo access who`, `quorepo access rule list` and `quorepo lfs locks`"
            )
        return warnings

    def logins_of(self, user: str) -> list[str]:
        """Returns a description of each kind of valid credential that a user has."""
        now_ms = self.directory.now_ms()
        kinds = [
            "SSH key" if row.kind == "key" else row.kind
            for row in self.directory.rows(access.credentials_of, user)
            if not row.is_openpgp and not 0 < row.expires_ms <= now_ms
        ]
        found = [f"{kinds.count(kind)} {kind}(s)" for kind in dict.fromkeys(kinds)]
        if user in self.access_list.users_file.users.roles:
            found.append("auth.tokens_file")
        return found if self.access_list.identity(user) else []

    async def _remaining(self, loss: Loss) -> AsyncIterator[str]:
        for path in sorted(loss.roles):
            resource, names = self.directory.resource(path), dict[str, None]()
            if loss.paths or loss.subject.startswith("@"):
                async for _, entry in self.access_list.entries(resource):
                    if entry and entry.operations:
                        is_named = entry.subject or entry.kind == "file"
                        names[entry.name if is_named else f"{entry.kind} {entry.name}"] = None
                    if len(names) > _NAMED_MAX:
                        break
            else:  # the same person may have another identity
                external = await self.access_list.external(resource)
                names = dict.fromkeys(f"{entry.kind} {entry.name}" for entry in external)
                is_open = path.endswith("/") and role_on(self.directory, "", resource) != "none"
                if is_open or is_public(self.directory, resource):
                    names = {ANYONE: None, **names}
            if names:
                more = " and more" if len(names) > _NAMED_MAX else ""
                yield (
                    f"{path!r} is still open to {', '.join([*names][:_NAMED_MAX])}{more}; "
                    f"see `quorepo access who {shlex.quote(path)}`"
                )

    async def _closed_refs(self, loss: Loss) -> AsyncIterator[str]:
        # A folder's rule can keep a pusher in one repository, and lose the last one in another.
        below: dict[str, list[str]] = {}
        for path, roles in sorted(loss.roles.items()):
            if not roles or roles.intersection(_WRITING):
                for folder in Resource(path).scopes:
                    below.setdefault(folder, []).append(path)
        for path, row in await self.integrations.rules_naming(loss.names):
            pushers = Rule.FromString(row.record).pushers
            if ANYONE in pushers or loss.names.isdisjoint(p.partition(":")[0] for p in pushers):
                continue
            for each in dict.fromkeys([path, *below.get(path, ())]):
                part = await self._visible(loss, each)
                if part and not await self._can_write(pushers, part):
                    yield (
                        f"nobody can push to {row.name!r} in {part.path!r}: the rule on {path!r} "
                        f"allows only {', '.join(pushers)}; see `quorepo access rule list`"
                    )
                    if each == path:
                        break

    async def _orphaned_locks(self, loss: Loss) -> AsyncIterator[str]:
        rows = await self.states.in_every_group(partial(lock_counts, owners=loss.names))
        for repository_id, owner, count in rows:
            for path in self.directory.rows(access.paths_of, repository_id):
                resource = await self._visible(loss, path)
                if resource and not await self._can_write([owner], resource):
                    yield (
                        f"{owner!r} holds {count} LFS lock(s) in {path!r} and cannot release them; "
                        f"an admin can: `quorepo lfs unlock {shlex.quote(path)} FILE --force`"
                    )

    async def _without_owner(self, loss: Loss) -> AsyncIterator[str]:
        for name in sorted(loss.names - {loss.subject}):
            if name.startswith("@") and not self.directory.rows(access.users, name, "", 1):
                yield f"group {name!r} has no member left; its grants stay"
        for path in sorted(path for path, roles in loss.roles.items() if "admin" in roles):
            scopes = self.directory.resource(path).scopes
            admins = await self.directory.many_rows(access.admins_on, scopes[:-1] or ("/",))
            suspended = {grant.subject for grant in self.directory.rows(suspended_grants, scopes)}
            for subject in set(admins) - suspended:
                if any(map(self.logins_of, await self._members(subject))):
                    break
            else:
                others = "in auth.tokens_file" if path == "/" else "of '/'"
                yield f"{path!r} has no admin left, except those {others}"

    async def _visible(self, loss: Loss, path: str) -> Resource | None:
        """Returns the part of a path that the change affects, if the caller may see its rules."""
        await asyncio.sleep(0)
        part = overlap(loss.within, self.directory.resource(path))
        if part and (loss.is_by_admin or may(self.directory, caller(), "write", part)):
            return part
        return None

    async def _can_write(self, names: Sequence[str], resource: Resource) -> bool:
        """Whether one of these pushers or lock owners can write anywhere in the resource."""
        sources = {name.partition(":")[0] for name in names}
        for source in sorted(sources):
            for user in await self._members(source):
                await asyncio.sleep(0)
                identity = self.access_list.identity(user)
                if identity is None or not self.logins_of(user):
                    continue
                if may(self.directory, identity, "write", resource):
                    return True
                if resource.path.endswith("/"):
                    rows = await self.directory.many_rows(reaching, user, [resource])
                    if any(grant.role in _WRITING for grant, _ in rows):
                        return True
        return any(
            (one.name.partition("/")[0] if one.kind == "binding" else one.name) in sources
            for one in await self.access_list.external(resource)
            if "write" in one.operations
        )

    async def _members(self, subject: str) -> list[str]:
        if not subject.startswith("@"):
            return [subject]
        group = "" if subject == ANYONE else subject
        rows = await self.directory.many_rows(access.users, group, "", -1)
        return [row.name for row in rows]
