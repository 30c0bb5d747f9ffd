"""Reviews every change of a repository's path: a rename, a folder's move, and an undeletion at
another path.

The own settings of the repository or folder go along. So protection and access can change only with
the parent folders that it leaves and enters, and with the bindings that name paths. The review
guards against accidents: whoever may make the change may also accept its effects.
"""

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from sqlite3 import Connection

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.lookups.creators import creator_grants, suspended_grants
from quorepo.cluster.state.lookups.folders import repository_policies
from quorepo.cluster.state.lookups.restrictions import all_grants_on
from quorepo.cluster.state.lookups.undo import log_time_ms
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.access import GrantRow
from quorepo.cluster.state.machine.lookups.expiries import expiries_of
from quorepo.cluster.state.machine.schema.policy_kinds import CALLBACK, RULE
from quorepo.cluster.state.role_changes import Place, gains
from quorepo.rpc.edge.access.grants import grants_on
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.owners import Owners
from quorepo.rpc.edge.access.restrictions import Transfer
from quorepo.rpc.edge.access.rule_fields import restricts_as_much
from quorepo.rpc.edge.callbacks.records import callbacks_on
from quorepo.rpc.edge.integrations import KINDS, Found, Integrations, parsed_integration
from quorepo.rpc.edge.paths.settings import PathChange, Setting
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.rights import ANYONE, Identity, Resource
from quorepo.storage.errors import PermissionDenied, Rejected
from quorepo.v1.access_pb2 import Binding, Issuer
from quorepo.v1.repository_pb2 import RenameRepositoryRequest, UndeleteRepositoryRequest
from quorepo.v1.rule_pb2 import Rule

_NAMED_MAX = 20
REBIND = "; an admin of '/' can change it with `quorepo access issuer bind`"
PASSES = "; it will apply to the next repository at that path"


@dataclasses.dataclass
class Effects:
    """The effects of a change of a path, as messages, by the option that accepts them."""

    change: PathChange
    weaker: list[str] = dataclasses.field(default_factory=list)  # `allow_weaker`
    losses: list[str] = dataclasses.field(default_factory=list)  # `allow_losses`, for a folder
    expiries: list[str] = dataclasses.field(default_factory=list)  # `keep_expiry`
    notes: list[str] = dataclasses.field(default_factory=list)

    @property
    def warnings(self) -> list[str]:
        """The messages for the response of an accepted change."""
        return [*bounded(self.weaker), *bounded(self.losses), *bounded(self.notes)]

    def require_accepted(
        self, request: RenameRepositoryRequest | UndeleteRepositoryRequest
    ) -> None:
        """Raises Rejected if the request lacks an option that accepts one of the effects."""
        needs = {
            "allow_weaker": self.weaker,
            "allow_losses": self.losses if self.change.is_folder else [],
            "keep_expiry": self.expiries,
        }
        if fields := [name for name in needs if needs[name] and not getattr(request, name)]:
            effects = "; ".join(one for name in fields for one in bounded(needs[name]))
            options = " ".join(f"--{name.replace('_', '-')}" for name in fields)
            raise Rejected(
                f"if {self.change.source!r} moves to {self.change.target!r}, {effects}",
                unchanged=True,
                next_step=f"to accept that, pass {options} ({', '.join(fields)} in the API)",
                needs_field=fields[0],
            )


@dataclasses.dataclass(eq=False, repr=False)
class PathReviews:
    """Compares a repository or a folder at its old path with the same at its new path."""

    directory: Directory
    guard: Guard
    integrations: Integrations
    owners: Owners
    states: States

    async def of_repository(self, identity: Identity, transfer: Transfer) -> Effects:
        """Returns the effects of a rename, or of an undeletion at another path."""
        path, key = transfer.source
        change = PathChange(path, transfer.target.path)
        own = [
            parsed_integration(kind, path, row)
            for kind in KINDS
            for row in self.directory.rows(access.policies_on, kind, (key,))
        ]
        effects = await self._compare(identity, change, key, own, transfer)
        effects.expiries = await self.expiries({key: path}, is_deleted=transfer.is_source_deleted)
        return effects

    async def of_folder(
        self, identity: Identity, change: PathChange, settings: list[Setting], scope: str
    ) -> Effects:
        """Returns the effects of a folder's move, except for its repositories' expiries.

        `settings` are those at the old path, and `scope` is the path that has all of the folder's.
        Raises PermissionDenied if the caller may not make the folder public.
        """
        own = []
        for kind in KINDS if change.left or change.entered else ():
            rows = [(one.scope, one.row) for one in settings if one.kind == kind]
            rows += await self.directory.many_rows(repository_policies, kind, change.source)
            own += [parsed_integration(kind, *row) for row in rows]
        return await self._compare(identity, change, scope, own)

    async def expiries(self, paths: Mapping[str, str], *, is_deleted: bool = False) -> list[str]:
        """Returns a message for each expiry that would go along. `paths` is by repository id."""
        rows = await self.states.in_group(
            GROUP_STORAGE, lambda c: expiries_of(c, list(paths), is_living=not is_deleted)
        )
        if is_deleted:  # an undeletion drops an expiry that has passed
            now_ms = max(
                await self.states.in_group(GROUP_STORAGE, log_time_ms), self.directory.now_ms()
            )
            rows = {key: row for key, row in rows.items() if row.end_ms > now_ms}
        return [
            f"{paths[key]!r} keeps its expiry, and will be deleted at "
            f"{datetime.fromtimestamp(row.end_ms // 1000, UTC):%Y-%m-%d %H:%M} UTC "
            "unless `quorepo repo expire --in never` removes it"
            for key, row in rows.items()
        ]

    async def _compare(
        self,
        identity: Identity,
        change: PathChange,
        scope: str,
        integrations: list[Found],
        transfer: Transfer | None = None,
    ) -> Effects:
        """Returns the effects on what has its own settings under `scope`."""
        effects = Effects(change)
        await self._compare_roles(identity, scope, transfer, effects)
        await self._compare_tokens(identity, effects)
        for callback in callbacks_on(self.directory, change.entered):
            if callback.authenticates:
                effects.weaker.append(
                    f"the users of the callback on {callback.scope!r} gain access"
                )
        if effects.weaker and not self.guard.administers(identity, Resource(change.target)):
            effects.weaker = ["others gain access, whom an admin of the new folder can name"]

        # Only their admins may leave a rule or a callback behind, so these can be named.
        effects.weaker += self._lost_rules(change, scope)
        for callback in callbacks_on(self.directory, change.left):
            effects.weaker.append(f"the callback on {callback.scope!r} no longer applies")

        for one in integrations:
            if one.owner and (why := self._why_stopping(one, change)):
                stops = one._replace(path=change.moved(one.path)).stopping(why)
                (effects.weaker if one.kind == CALLBACK else effects.losses).append(stops)

        for one in self.integrations.on(change.left):
            effects.notes += [f"{one} no longer applies"] * (one.kind != CALLBACK)
        effects.notes += [f"{one} now applies" for one in self.integrations.on(change.entered)]
        return effects

    async def _compare_roles(
        self, identity: Identity, scope: str, transfer: Transfer | None, effects: Effects
    ) -> None:
        """Compares the roles at the top. A grant in a subfolder decides at both paths."""
        ended, kept = (transfer.ended, transfer.kept) if transfer else ((), {})
        places = await self.directory.many_rows(_places, effects.change, scope, ended)
        if not places:
            return

        for gain in gains(*places):
            if gain.subject in kept or gain.subject == identity.account:
                continue
            if gain.subject == ANYONE:
                what = f"move {effects.change.source!r} below {gain.new_scope!r}"
                self.guard.require_may_publish(identity, gain.old, gain.new, what)
            effects.weaker.append(f"{gain.subject} gains the role {gain.new}")
        effects.notes += [f"{one.subject} loses the role {one.new}" for one in gains(*places[::-1])]

    async def _compare_tokens(self, identity: Identity, effects: Effects) -> None:
        """Compares the paths that bindings and issuers open."""
        change = effects.change
        is_carried = change.is_folder and self.guard.may(identity, "admin")
        named = (change.source, change.target, *change.left, *change.entered)
        for row in sorted(await self.directory.many_rows(access.bindings_containing, named)):
            name, paths = f"binding {row.name!r}", Binding.FromString(row.record).repositories
            _compare_paths(name, paths, effects)
            if not is_carried and (path := next(filter(change.contains, paths), "")):
                effects.losses.append(f"{name} still names {path!r}{PASSES}{REBIND}")

        for issuer in map(Issuer.FromString, self.directory.rows(access.issuers)):
            name = f"issuer {issuer.name!r}"
            _compare_paths(name, issuer.below, effects)
            inside = filter(change.contains, issuer.below)
            if not all(covers(issuer.below, change.moved(path)) for path in inside):
                effects.losses.append(f"{name} stays, because its tokens name their own paths")

    def _lost_rules(self, change: PathChange, scope: str) -> Iterator[str]:
        after = self.directory.rows(access.policies_on, RULE, (scope, *change.back.parents))
        for row in self.directory.rows(access.policies_on, RULE, change.left):
            rule = Rule.FromString(row.record)
            others = (Rule.FromString(one.record) for one in after if one.name == row.name)
            if not any(restricts_as_much(other, rule) for other in others):
                yield f"{Setting(RULE, *row)} no longer applies"

    def _why_stopping(self, found: Found, change: PathChange) -> str:
        """Returns why an integration's owner would lack the right to it at the new path, or ""."""
        old, new = found.resource, found.resource._replace(path=change.moved(found.path))
        try:
            owner = self.owners.admin_of(found.owner, found.kind, old)
        except PermissionDenied:
            return ""  # it is stopped already

        try:
            if self._is_admin_from_inside(owner, old, change):
                self.owners.require_no_ban(owner, found.kind, new)
            else:
                self.owners.admin_of(found.owner, found.kind, new)
        except PermissionDenied as error:
            return error.message
        return ""

    def _is_admin_from_inside(self, owner: Identity, old: Resource, change: PathChange) -> bool:
        """Returns whether the owner stays an admin by a grant that moves with a folder. A creator's
        grant needs a write grant to move.
        """

        def moving_roles(scope: str) -> set[str]:
            grants = grants_on(self.directory, owner.account, Resource(scope))
            return {grant.role for grant in grants if change.contains(grant.scope)}

        if any("admin" in moving_roles(scope) for scope in Resource(old.path).scopes):
            return True
        own = grants_on(self.directory, owner.account, old)
        is_admin = any((one.scope, one.role) == (old.repository_id, "admin") for one in own)
        return is_admin and "write" in moving_roles(old.path)


def covers(paths: Sequence[str], path: str) -> bool:
    """Returns whether a path or one of its folders is among `paths`."""
    return not {path, *Resource(path).scopes}.isdisjoint(paths)


def bounded(messages: Sequence[str]) -> list[str]:
    """Returns the first messages, and a count of the others."""
    more = len(messages) - _NAMED_MAX
    return [*messages[:_NAMED_MAX], *([f"and {more} more"] if more > 0 else [])]


def _places(
    state: Connection, change: PathChange, own: str, ended: Sequence[GrantRow]
) -> list[Place]:
    """Returns the roles at the old and the new path, of the subjects for which they may differ."""
    old, new = (own, *change.parents), (own, *change.back.parents)
    differing = all_grants_on(state, change.left + change.entered, -1)
    subjects = {grant.subject for grant in (*differing, *creator_grants(state, own))}
    grants = {*access.grants_on(state, tuple(subjects), old + change.entered), *ended}
    return [Place.of(at, grants.difference(suspended_grants(state, at))) for at in (old, new)]


def _compare_paths(name: str, paths: Sequence[str], effects: Effects) -> None:
    """Reviews the paths that a binding or an issuer opens, other than those inside the source."""
    change = effects.change
    opened = [path for path in paths if change.back.contains(path)]
    opened += [change.target] if covers(paths, change.target) else []
    if not all(covers(paths, change.back.moved(path)) for path in opened):
        effects.weaker.append(f"the tokens of {name} gain access")

    is_covered = covers(paths, change.target) or change.source in paths
    if not is_covered and not set(change.left).isdisjoint(paths):
        effects.notes.append(f"the tokens of {name} lose access")
