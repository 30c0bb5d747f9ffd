"""Checks how moving a folder would weaken protection or remove access, and refuses the moves that
cannot be forced, such as that of a mirrored folder.

The folder's own settings go along. So protection and access can change only with the parents that
it leaves and enters. Changes nothing.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence

from quorepo.cluster.state.lookups.folders import repository_policies
from quorepo.cluster.state.lookups.restrictions import all_grants_on
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.access import PolicyRow
from quorepo.cluster.state.machine.schema.policy_kinds import (
    BINDING,
    CALLBACK,
    MIRROR,
    RULE,
    WEBHOOK,
)
from quorepo.cluster.state.role_changes import Place, gains
from quorepo.rpc.edge.access.grants import grants_on
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.owners import Owners
from quorepo.rpc.edge.access.path_limits import listed_rule, may_change
from quorepo.rpc.edge.access.rule_fields import restricts_as_much
from quorepo.rpc.edge.callbacks.records import Callback, callbacks_on
from quorepo.rpc.edge.integrations import KINDS, Found, parsed_integration
from quorepo.rpc.edge.paths.settings import (
    GRANT,
    FolderPaths,
    Setting,
    bindings_into,
)
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import ANYONE, Identity, Resource
from quorepo.storage.errors import PermissionDenied, Rejected
from quorepo.storage.names import last_argument
from quorepo.v1.access_pb2 import Binding, Issuer
from quorepo.v1.rule_pb2 import Rule


@dataclasses.dataclass
class MoveEffects:
    """The effects of moving a folder, as messages: weakened protection, lost access or
    integrations, and other notes.
    """

    weaker: list[str] = dataclasses.field(default_factory=list)  # needs `allow_weaker`
    losses: list[str] = dataclasses.field(default_factory=list)  # needs `allow_losses`
    notes: list[str] = dataclasses.field(default_factory=list)


@dataclasses.dataclass
class FolderReviews:
    """Compares a folder at its old path with the same folder at its new path."""

    directory: Directory
    guard: Guard
    owners: Owners

    async def review(
        self, identity: Identity, folders: FolderPaths, old: list[Setting]
    ) -> MoveEffects:
        """Returns how moving a folder would change protection and access, for an admin of both its
        old and its new path. `old` has the settings at the old path.

        Raises: PermissionDenied, or Rejected for a mirrored folder.
        """
        for setting in old:
            self._check_movable(identity, setting)

        review = MoveEffects()
        await self._compare_roles(identity, folders, old, review)
        await self._compare_bindings(identity, folders, review)
        review.weaker += self._lost_rules(folders, old)
        review.weaker += self._changed_callbacks(folders)
        self._compare_issuers(folders, review)
        if folders.left or folders.entered:
            review.losses += await self._stopped_integrations(folders, old)

        for scopes, effect in (folders.left, "no longer"), (folders.entered, "then"):
            for row in self.directory.rows(access.policies_on, WEBHOOK, scopes):
                if self.guard.administers(identity, Resource(row.scope)):
                    review.notes.append(f"{Setting(WEBHOOK, *row)} {effect} gets its events")
        return review

    def _check_movable(self, identity: Identity, setting: Setting) -> None:
        if setting.kind == MIRROR:
            raise mirrored(setting.scope)

        needed = ""
        if setting.kind == RULE:
            rule = listed_rule(*setting.row)
            needed = "" if may_change(self.directory, identity, rule) else rule.set_from
        elif setting.kind == CALLBACK and Callback.of(setting.row).authenticates:
            needed = "" if self.guard.may(identity, "admin") else "/"
        if needed:
            raise PermissionDenied(
                f"only an admin of {needed!r} may move {setting}",
                unchanged=True,
                next_step=f"ask an admin of {needed!r}",
            )

    async def _compare_roles(
        self, identity: Identity, folders: FolderPaths, old: list[Setting], review: MoveEffects
    ) -> None:
        """Compares the roles at the folder's top. A grant below it decides at both paths."""
        before, after = Resource(folders.source).scopes, Resource(folders.target).scopes
        if before[1:] == after[1:]:
            return
        above = await self.directory.many_rows(all_grants_on, {*before[1:], *after[1:]}, -1)
        own = [one.grant for one in old if one.kind == GRANT and one.scope == folders.source]
        copies = [grant._replace(scope=folders.target) for grant in own]
        first, second = Place.of(before, above + own), Place.of(after, above + copies)

        for gain in gains(first, second):
            if gain.subject == ANYONE:
                what = f"move {folders.source!r} below {gain.new_scope!r}"
                self.guard.require_may_publish(identity, gain.old, gain.new, what)
            review.weaker.append(f"{gain.subject} gains the role {gain.new}")
        review.notes += [f"{one.subject} loses the role {one.new}" for one in gains(second, first)]

    def _lost_rules(self, folders: FolderPaths, old: list[Setting]) -> Iterator[str]:
        above = self.directory.rows(access.policies_on, RULE, Resource(folders.target).scopes[1:])
        own = [one.row for one in old if one.kind == RULE and one.scope == folders.source]
        for row in self.directory.rows(access.policies_on, RULE, folders.left):
            rule = Rule.FromString(row.record)
            others = (Rule.FromString(one.record) for one in above + own if one.name == row.name)
            if not any(restricts_as_much(other, rule) for other in others):
                yield f"{Setting(RULE, *row)} no longer applies"

    def _changed_callbacks(self, folders: FolderPaths) -> Iterator[str]:
        for callback in callbacks_on(self.directory, folders.left):
            yield f"the callback on {callback.scope!r} no longer applies"
        for callback in callbacks_on(self.directory, folders.entered):
            if callback.authenticates:
                yield f"the users of the callback on {callback.scope!r} gain access"

    async def _compare_bindings(
        self, identity: Identity, folders: FolderPaths, review: MoveEffects
    ) -> None:
        read, is_carried = self.directory.many_rows, self.guard.may(identity, "admin")
        if not is_carried:
            for row in await read(bindings_into, folders.source):
                review.losses.append(f"binding {row.name!r} stays; only an admin of '/' moves it")

        for row in await read(access.policies_on, BINDING, ("/",)):
            paths = Binding.FromString(row.record).repositories
            _compare_paths(f"binding {row.name!r}", paths, folders, review)

    def _compare_issuers(self, folders: FolderPaths, review: MoveEffects) -> None:
        for issuer in map(Issuer.FromString, self.directory.rows(access.issuers)):
            name = f"issuer {issuer.name!r}"
            _compare_paths(name, issuer.below, folders, review)
            inside = (path for path in issuer.below if path.startswith(folders.source))
            if not all(_covers(issuer.below, folders.moved(path)) for path in inside):
                review.losses.append(f"{name} stays, because its tokens name their own paths")

    async def _stopped_integrations(self, folders: FolderPaths, old: list[Setting]) -> list[str]:
        """Finds the integrations whose owner lacks the right to them at the new path."""
        found = []
        for kind in KINDS:
            rows: list[tuple[str, PolicyRow]] = [(s.scope, s.row) for s in old if s.kind == kind]
            rows += await self.directory.many_rows(repository_policies, kind, folders.source)
            found += [parsed_integration(kind, *row) for row in rows]
        return [
            f"the {one.kind} of {one.path!r} stops: {why}"
            for one in found
            if one.owner and (why := self._why_stopping(one, folders))
        ]

    def _why_stopping(self, found: Found, folders: FolderPaths) -> str:
        old, new = found.resource, found.resource._replace(path=folders.moved(found.path))
        try:
            owner = self.owners.admin_of(found.owner, found.kind, old)
        except PermissionDenied:
            return ""  # it is stopped already

        try:
            self.owners.require_no_ban(owner, found.kind, new)
        except PermissionDenied as error:
            return error.message

        inside = [scope for scope in Resource(old.path).scopes if scope.startswith(folders.source)]
        stays_admin = self.guard.administers(owner, new) or any(
            grant.role == "admin" and grant.scope == scope
            for scope in inside
            for grant in grants_on(self.directory, owner.account, Resource(scope))
        )
        return "" if stays_admin or self._is_creator(owner, old, folders) else _no_admin(owner)

    def _is_creator(self, owner: Identity, old: Resource, folders: FolderPaths) -> bool:
        """Returns whether the owner's admin grant as a repository's creator still counts after the
        move, because a write grant of the owner moves with the folder.
        """
        own = grants_on(self.directory, owner.account, old)
        above = grants_on(self.directory, owner.account, Resource(old.path))
        return any(one.role == "admin" and one.scope == old.repository_id for one in own) and any(
            one.role == "write" and one.scope.startswith(folders.source) for one in above
        )


def mirrored(folder: str) -> Rejected:
    """Returns the error for moving a folder that mirrors another server, whose paths must follow
    those of that server.
    """
    return Rejected(
        f"{folder!r} is a mirrored folder, whose paths follow those of its source",
        unchanged=True,
        next_step=f"see `quorepo mirror list {last_argument(folder)}`, and remove that mirror",
    )


def _no_admin(owner: Identity) -> str:
    return f"its owner {owner.user!r} is no admin at the new path"


def _covers(paths: Sequence[str], path: str) -> bool:
    return not {path, *Resource(path).scopes}.isdisjoint(paths)


def _compare_paths(
    name: str, paths: Sequence[str], folders: FolderPaths, review: MoveEffects
) -> None:
    """Reviews the paths that a binding or an issuer opens, other than those inside the source."""
    backwards = FolderPaths(folders.target, folders.source)
    opened = [path for path in paths if path.startswith(folders.target)]
    opened += [folders.target] if _covers(paths, folders.target) else []
    if not all(_covers(paths, backwards.moved(path)) for path in opened):
        review.weaker.append(f"the tokens of {name} gain access")

    is_covered = _covers(paths, folders.target) or folders.source in paths
    if not is_covered and not set(folders.left).isdisjoint(paths):
        review.notes.append(f"the tokens of {name} lose access")
