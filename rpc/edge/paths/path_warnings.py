"""Warns of the rules, integrations and rights of issuers' tokens (*bindings*) that a repository
loses or gains when it gets or leaves a path.

They are named only to those who may list them: the admins of their paths.
"""

from __future__ import annotations

import dataclasses

from quorepo.cluster.state.lookups.creators import suspended_grants
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.schema.paths import is_temporary
from quorepo.cluster.state.machine.schema.policy_kinds import RULE
from quorepo.rpc.edge.access.grants import administers
from quorepo.rpc.edge.integrations import Found, Integrations
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.request_context import required_request
from quorepo.rpc.edge.request.rights import Resource
from quorepo.storage.errors import Unavailable
from quorepo.storage.names import last_argument
from quorepo.v1.access_pb2 import Binding

_NAMED_MAX = 20
_PASSES = "; it will apply to the next repository at that path"
_SEE = "; an admin of '/' can change it with `quorepo access issuer bind`"


@dataclasses.dataclass
class PathWarnings:
    """Builds the warnings of the API calls that create, fork, rename, delete and undelete."""

    directory: Directory
    integrations: Integrations

    def before_deletion(self, resource: Resource) -> list[str]:
        """Returns the warnings for a repository that is about to be deleted: its integrations stop,
        and issuers' tokens keep their rights on its path. Afterwards the caller may no longer be an
        admin.
        """
        own = self.own_integrations(resource)
        warnings = [f"{_named(one)} stops with the deletion" for one in own]
        for name in self._bindings(resource, [resource.path]):
            warnings.append(f"binding {name!r} names {resource.path!r}{_PASSES}{_SEE}")
        return _bounded(warnings)

    def own_integrations(self, resource: Resource) -> list[Found]:
        """Returns the integrations that are set on the repository itself, not on its folders."""
        return self.integrations.on(resource.scopes[:1])

    def after(self, now: Resource, old_path: str = "", own: list[Found] | None = None) -> list[str]:
        """Returns warnings about the rules, integrations and token rights that a repository has
        gained or lost by being created at, or renamed to, the path `now`.

        `own` has its integrations from before a rename, which may end the caller's role.
        """
        try:
            if not old_path or is_temporary(old_path):
                # A restored copy has content, which its folders' bindings may not have had.
                paths = [now.path, *(now.scopes[1:-1] if old_path else ())]
                return _bounded([_arrival(name, now) for name in self._bindings(now, paths)])
            if self.directory.resource(now.path) != now:  # a retry, whose path nobody has checked
                return []
            own = self.own_integrations(now) if own is None else own
            stopped = self.integrations.stopped([one._replace(path=now.path) for one in own])
            if old_path == now.path:
                return stopped
            old = now._replace(path=old_path)
            return stopped + self.of_rename(old, now)
        except Unavailable as error:  # the change itself is done
            return [f"could not check the rules, integrations and bindings ({error.message})"]

    def of_rename(self, old: Resource, new: Resource) -> list[str]:
        """Returns warnings about the rules, integrations and rights that differ between a
        repository's `old` and `new` path; it works before or after the rename.
        """
        lost = self._creator_left(old, new) + _bounded(self._rules_left(old, new))
        return lost + _bounded(self._moved(old, new))

    def after_fork(self, source: Resource, fork: Resource) -> list[str]:
        """Returns a warning for each setting (*binding*) that gives an issuer's tokens access to a
        new fork, but not to its source.
        """
        try:
            return _bounded(self._arrivals(source, fork))
        except Unavailable as error:  # the fork itself is done
            return [f"could not check the bindings ({error.message})"]

    def _arrivals(self, old: Resource, new: Resource) -> list[str]:
        entered = [scope for scope in new.scopes[1:] if scope not in old.scopes]
        bindings = self._bindings(new, [new.path, *entered])
        return [_arrival(name, new) for name, paths in bindings.items() if not _covers(paths, old)]

    def _creator_left(self, old: Resource, new: Resource) -> list[str]:
        rows = self.directory.rows
        return [
            f"{grant.subject} created {new.path!r} but may not write in its new folder, and so is "
            f"no longer its admin; to keep that: `quorepo access grant {grant.subject} admin "
            f"{last_argument(new.path)}`"
            for grant in rows(suspended_grants, new.scopes)
            if grant not in rows(suspended_grants, old.scopes)
            and grant in rows(access.grants_on, (grant.subject,), (grant.scope,))
        ]

    def _rules_left(self, old: Resource, new: Resource) -> list[str]:
        left = tuple(scope for scope in old.scopes if scope not in new.scopes)
        return [
            f"rule {row.name!r} on {row.scope!r} no longer applies to {new.path!r}"
            for row in self.directory.rows(access.policies_on, RULE, left)
            if administers(self.directory, required_request().identity, Resource(row.scope))
        ]

    def _moved(self, old: Resource, new: Resource) -> list[str]:
        left = [scope for scope in old.scopes if scope not in new.scopes]
        entered = [scope for scope in new.scopes if scope not in old.scopes]
        ends, warnings = f"no longer applies to {new.path!r}", []
        for name, paths in self._bindings(old, [old.path, *left]).items():
            if old.path in paths:
                start = "" if _covers(paths, new) else f" {ends}, and"
                warnings.append(f"binding {name!r}{start} still names {old.path!r}{_PASSES}{_SEE}")
            elif not _covers(paths, new):
                warnings.append(f"binding {name!r} {ends}{_SEE}")
        warnings += self._arrivals(old, new)
        for scopes, effect in (left, ends), (entered, f"now applies to {new.path!r}"):
            warnings += [f"{_named(one)} {effect}" for one in self.integrations.on(scopes)]
        return warnings

    def _bindings(self, resource: Resource, paths: list[str]) -> dict[str, set[str]]:
        """Returns the paths of each binding that names one of `paths`, for an admin."""
        rows = self.directory.rows(access.bindings_containing, tuple(paths))
        if not (rows and administers(self.directory, required_request().identity, resource)):
            return {}
        found = {row.name: set(Binding.FromString(row.record).repositories) for row in rows}
        return {name: named for name, named in found.items() if not named.isdisjoint(paths)}


def _covers(paths: set[str], resource: Resource) -> bool:
    return not paths.isdisjoint([resource.path, *Resource(resource.path).scopes])


def _arrival(binding: str, resource: Resource) -> str:
    return f"binding {binding!r} gives its tokens access to {resource.path!r}{_SEE}"


def _named(found: Found) -> str:
    return f"the {found.kind} of {found.path!r} ({found.url})"


def _bounded(warnings: list[str]) -> list[str]:
    more = len(warnings) - _NAMED_MAX
    return [*warnings[:_NAMED_MAX], f"and {more} more"] if more > 0 else warnings
