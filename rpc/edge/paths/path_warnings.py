"""Warns of the integrations and rights of issuers' tokens (*bindings*) that a repository gains or
loses by its creation or deletion. `review.py` covers the changes of its path.

They are named only to those who may list them: the admins of their paths.
"""

import dataclasses

from quorepo.cluster.state.machine.lookups import access
from quorepo.rpc.edge.access.grants import administers
from quorepo.rpc.edge.integrations import Integrations
from quorepo.rpc.edge.paths.review import PASSES, REBIND, bounded, covers
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.request_context import required_request
from quorepo.rpc.edge.request.rights import Resource
from quorepo.storage.errors import Unavailable
from quorepo.v1.access_pb2 import Binding


@dataclasses.dataclass
class PathWarnings:
    """Builds the warnings of the API calls that create, fork, restore, delete and undelete."""

    directory: Directory
    integrations: Integrations

    def before_deletion(self, resource: Resource) -> list[str]:
        """Returns the warnings for a repository that is about to be deleted: its integrations stop,
        and issuers' tokens keep their rights on its path. Afterwards the caller may no longer be an
        admin.
        """
        own = self.integrations.on(resource.scopes[:1])
        warnings = [f"{one} stops with the deletion" for one in own]
        for name in self._bindings(resource, [resource.path]):
            warnings.append(f"binding {name!r} names {resource.path!r}{PASSES}{REBIND}")
        return bounded(warnings)

    def after_undeletion(self, resource: Resource) -> list[str]:
        """Returns a warning for each of the repository's integrations that stays stopped."""
        try:
            return self.integrations.stopped(self.integrations.on(resource.scopes[:1]))
        except Unavailable as error:  # the change itself is done
            return [f"could not check the integrations ({error.message})"]

    def after_creation(
        self, new: Resource, source: str = "", *, is_copy: bool = False
    ) -> list[str]:
        """Returns a warning for each binding that names a new repository's path.

        A copy has content, so those of its folders count too, unless they cover its `source`.
        """
        folders = new.scopes[1:-1] if is_copy else ()
        try:
            bindings = self._bindings(new, [new.path, *folders])
        except Unavailable as error:  # the change itself is done
            return [f"could not check the bindings ({error.message})"]
        return bounded(
            [
                f"binding {name!r} gives its tokens access to {new.path!r}{REBIND}"
                for name, paths in bindings.items()
                if not (source and covers(paths, source))
            ]
        )

    def _bindings(self, resource: Resource, paths: list[str]) -> dict[str, list[str]]:
        """Returns the paths of each binding that names one of `paths`, for an admin."""
        rows = self.directory.rows(access.bindings_containing, tuple(paths))
        if not (rows and administers(self.directory, required_request().identity, resource)):
            return {}
        found = {row.name: list(Binding.FromString(row.record).repositories) for row in rows}
        return {name: named for name, named in found.items() if not set(named).isdisjoint(paths)}
