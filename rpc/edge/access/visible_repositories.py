"""Filters repositories by the caller's rights in listings, in events and in lookups by id.

`Guard.may` judges each repository. This module only finds the resources to ask about.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from functools import partial
from sqlite3 import Connection

from quorepo.cluster.state import access_lookups, caller_lookups
from quorepo.cluster.state.caller_lookups import Selection
from quorepo.cluster.state.rows import PathRow, RepositoryRow
from quorepo.rpc.edge.access.grants import former_role_on, subjects_of
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.mirror_records import is_sealed
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import GROUP_DIRECTORY
from quorepo.rpc.edge.request.rights import ALLOWED, ANONYMOUS, ANYONE, Identity, Resource, Role

_JUDGED_AT_ONCE = 200  # paths: a few milliseconds of the event loop


class VisibleRepositories:
    """Finds the repositories that a caller may see."""

    def __init__(self, directory: Directory, guard: Guard, reads: Reads) -> None:
        self._directory = directory
        self._guard = guard
        self._reads = reads

    def may_read(self, identity: Identity, repository_id: str) -> bool:
        """Whether the caller may read the repository at the path that it has now."""
        return identity.reads_all or any(
            self._guard.may(identity, "read", Resource(path, repository_id))
            for path in self._directory.rows(access_lookups.paths_of, repository_id)
        )

    def may_undelete(self, identity: Identity, row: RepositoryRow) -> bool:
        """Whether the caller may restore a deleted repository, by its rights at the last path."""
        resource = deleted_at(row)
        return self._guard.may(identity, "delete", resource) and identity.is_within_limits(
            "read", resource
        )

    def could_read(self, identity: Identity, row: RepositoryRow) -> bool:
        """Whether the caller could read a deleted repository, had its grants not ended with it."""
        if is_sealed(self._directory, deleted_at(row)):
            return self._guard.may(identity, "read", deleted_at(row))
        if not identity.is_within_limits("read", deleted_at(row)):
            identity = ANONYMOUS
        return identity.role != "none" or self.former_role(identity.account, row) != "none"

    def former_role(self, account: str, row: RepositoryRow) -> Role:
        """Returns a user's role on a deleted repository, with the grants that ended with it."""
        return former_role_on(self._directory, account, deleted_at(row))

    async def readable_views(
        self, identity: Identity, after: str, limit: int, prefix: str
    ) -> tuple[list[RepositoryView], str]:
        """Returns a page of the repositories that the caller may read, and the next page's `after`,
        which is a readable path too."""
        if identity.reads_all:
            return await self._reads.views(after, limit, prefix)
        found: list[RepositoryView] = []
        async for rows in self.readable_paths(identity, after, prefix):
            found += await self._reads.views_of(rows, limit - len(found))
            if len(found) == limit:
                return found, found[-1].path
        return found, ""

    async def readable_paths(
        self, identity: Identity, after: str, prefix: str, containing: str = ""
    ) -> AsyncIterator[list[PathRow]]:
        """The paths that the caller may read, in order and in portions. A path may be only
        reserved, or its repository deleted."""
        read: Callable[[Callable[[Connection], list[PathRow]]], Awaitable[list[PathRow]]]
        if identity.reads_all:
            selection = Selection([prefix], [], [], ())
            read = partial(self._reads.states.in_group, GROUP_DIRECTORY)
        else:
            selection, read = await self._within_reach(identity, prefix), self._directory.many_rows
        lookup = partial(
            caller_lookups.selected_paths,
            selection=selection,
            prefix=prefix,
            limit=_JUDGED_AT_ONCE,
            containing=containing,
        )
        may = partial(self._guard.may, identity, "read")
        while rows := await read(partial(lookup, after=after)):
            yield [row for row in rows if may(Resource(row.path, row.repository_id))]
            after = rows[-1].path

    async def _within_reach(self, identity: Identity, prefix: str) -> Selection:
        """Returns a selection of all repositories that the caller may read, and of few others."""
        directory, starts = self._directory, [prefix]
        subjects: tuple[str, ...] = (ANYONE,)
        for limit in identity.limits:
            starts = _narrowed(starts, (path for path in limit.paths if path.endswith("/")))
        if starts and "read" not in ALLOWED[identity.role]:
            subjects = subjects_of(self._directory, identity.account)
            folders = await directory.many_rows(caller_lookups.granted_folders, subjects)
            starts = _narrowed(starts, folders)
        if identity.limits:
            public = await directory.many_rows(caller_lookups.granted_folders, (ANYONE,))
            starts += _narrowed([prefix], public)
        paths = [path for limit in identity.limits for path in limit.paths]
        ids = [each for limit in identity.limits for each in limit.repository_ids]
        return Selection(starts, paths, ids, subjects)


def deleted_at(row: RepositoryRow) -> Resource:
    """The resource whose grants count for a deleted repository."""
    return Resource(row.deleted_path or "/", row.repository_id)


def _narrowed(starts: list[str], folders: Iterable[str]) -> list[str]:
    """Narrows the path prefixes `starts` to the paths that lie in one of `folders`."""
    pairs = (sorted((start, folder.removeprefix("/"))) for folder in folders for start in starts)
    return list({longer for shorter, longer in pairs if longer.startswith(shorter)})
