"""Filters repositories by the caller's rights in listings, in events and in lookups by id.

`Guard.may` checks each repository. This module only finds the resources to ask about.
"""

from collections.abc import AsyncIterator, Callable
from functools import partial

from quorepo.cluster.groups import GROUP_DIRECTORY, GROUP_STORAGE
from quorepo.cluster.state.lookups import listings
from quorepo.cluster.state.lookups.key_ranges import Range, at_or_below, intersection, starting_with
from quorepo.cluster.state.lookups.listings import Selection
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.rows import PathRow, RepositoryRow
from quorepo.rpc.edge.access.grants import former_role_on, subjects_of
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.mirror_records import is_sealed
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.request.rights import (
    ALLOWED,
    ANONYMOUS,
    ANYONE,
    Action,
    Identity,
    Resource,
)

_BATCHES_MAX = 20  # for one page


class VisibleRepositories:
    """Finds the repositories that a caller may see."""

    def __init__(self, directory: Directory, guard: Guard, reads: Reads) -> None:
        self._directory = directory
        self._guard = guard
        self._reads = reads

    def may_read(self, identity: Identity, repository_id: str) -> bool:
        """Returns whether the caller may read the repository at the path that it has now."""
        return identity.reads_all or any(
            self._guard.may(identity, "read", Resource(path, repository_id))
            for path in self._directory.rows(access.paths_of, repository_id)
        )

    def may_undelete(self, identity: Identity, row: RepositoryRow) -> bool:
        """Returns whether the caller may restore a deleted repository, by its rights at the last
        path.
        """
        resource = deleted_at(row)
        # An interrupted undeletion may have left a grant that lowers the caller's own role.
        return identity.is_within_limits("read", resource) and any(
            self._guard.may(identity, "delete", each)
            for each in (resource, Resource(resource.path))
        )

    def could_read(self, identity: Identity, row: RepositoryRow) -> bool:
        """Returns whether the caller could read a deleted repository, had its grants not ended with
        it.
        """
        if is_sealed(self._directory, deleted_at(row)):
            return self._guard.may(identity, "read", deleted_at(row))
        if not identity.is_within_limits("read", deleted_at(row)):
            identity = ANONYMOUS
        return (
            identity.role != "none"
            or former_role_on(self._directory, identity.account, deleted_at(row)) != "none"
        )

    async def readable_page(
        self,
        identity: Identity,
        after: str,
        limit: int,
        prefix: str,
        containing: str = "",
        is_chosen: Callable[[str, RepositoryRow], bool] = lambda path, row: True,
    ) -> tuple[list[tuple[PathRow, RepositoryRow]], str]:
        """Returns a page of the repositories that the caller may read, and the next page's `after`.

        That is a readable path too, or empty at the end. A page with a filter may end early.
        """
        found, batches = [], 0
        async for paths, last in self.readable_paths(identity, after, prefix, containing):
            lookup = partial(listings.living, paths=paths)
            for path, row in await self._reads.states.in_group(GROUP_STORAGE, lookup):
                if is_chosen(path.path, row):
                    found.append((path, row))
                if len(found) == limit:
                    return found, path.path
            batches += 1
            if last and batches >= _BATCHES_MAX:
                return found, last
        return found, ""

    async def readable_paths(
        self, identity: Identity, after: str, prefix: str, containing: str = ""
    ) -> AsyncIterator[tuple[list[PathRow], str]]:
        """Yields the repository paths that the caller may read in sorted batches, each with the
        `after` value that resumes behind it, or "".

        A path may be only reserved, or its repository deleted.
        """
        selection = await self._within_reach(identity, "read", [starting_with(prefix)])
        lookup = partial(listings.selected_paths, selection=selection, containing=containing)
        read, may = self._reads.states.in_group, partial(self._guard.may, identity, "read")
        while rows := await read(GROUP_DIRECTORY, partial(lookup, after=after)):
            after = rows[-1][0].path
            rows = [(row, fits) for row, fits in rows if may(Resource(row.path, row.repository_id))]
            yield [row for row, fits in rows if fits], rows[-1][0].path if rows else ""

    async def undeletable_page(
        self, identity: Identity, after: str, limit: int, below: str
    ) -> tuple[list[RepositoryRow], str]:
        """Returns a page of the repositories that the caller may undelete, and the next page's
        `after`, which is empty at the end."""
        wanted = at_or_below(below.encode()) if below else [starting_with("")]
        selection = await self._within_reach(identity, "delete", wanted)
        found: list[RepositoryRow] = []
        for _ in range(_BATCHES_MAX):
            lookup = partial(listings.restorable_page, selection=selection, after=after)
            rows, after = await self._reads.states.in_group(GROUP_STORAGE, lookup)
            for row in filter(partial(self.may_undelete, identity), rows):
                if len(found) == limit:
                    return found, found[-1].repository_id
                found.append(row)
            if not after:
                break
        return found, after

    async def _within_reach(
        self, identity: Identity, action: Action, wanted: list[Range]
    ) -> Selection:
        """Selects all wanted repositories where the caller has a right, and few others."""
        if identity.reads_all:
            return Selection(wanted, wanted)
        roles = [role for role, actions in ALLOWED.items() if action in actions]
        read, granted = self._directory.many_rows, listings.granted_ranges
        subjects: tuple[str, ...] = (ANYONE,) if self._directory.is_in_use else ()
        ranges, named = wanted, []
        for limit in identity.limits:
            folders = {path for path in limit.paths if path.endswith("/")}
            ranges = intersection((starting_with(one.removeprefix("/")) for one in folders), ranges)
            named += [at_or_below(path.encode())[0] for path in limit.paths - folders]
        if ranges and identity.role not in roles:
            subjects = subjects and subjects_of(self._directory, identity.account)
            ranges = intersection(await read(granted, subjects, roles), ranges)
        if identity.limits:
            named += await read(granted, (ANYONE,), roles)
        ids = [each for limit in identity.limits for each in limit.repository_ids]
        return Selection(wanted, intersection([*ranges, *named], wanted), ids, subjects)


def deleted_at(row: RepositoryRow) -> Resource:
    """Returns a deleted repository's last path and id, as the target of permission checks."""
    return Resource(row.deleted_path or "/", row.repository_id)
