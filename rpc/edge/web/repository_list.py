"""`/` and `/team/`: the repositories that the visitor may read, in the order of their paths."""

from __future__ import annotations

from aiohttp import web

from quorepo.cluster.state.rows import PathRow, RepositoryRow
from quorepo.rpc.edge.access.grants import is_public
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.visible_repositories import VisibleRepositories
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.rights import Identity, Resource
from quorepo.rpc.edge.web.page import Page

_PAGE_ROWS = 50

_Found = list[tuple[Resource, RepositoryRow]]


class RepositoryList:
    """Serves the web page that lists the repositories that a visitor may read.

    Reads no refs and no packs, so a row costs the same for every repository.
    """

    def __init__(
        self,
        directory: Directory,
        guard: Guard,
        states: States,
        visible_repositories: VisibleRepositories,
    ) -> None:
        self._directory = directory
        self._guard = guard
        self._states = states
        self._visible_repositories = visible_repositories

    async def page(self, page: Page, folder: str) -> web.Response:
        """Serves the list of repositories below `folder`, which is empty or ends with a slash."""
        await self._directory.confirm()
        words, after = page.param("q").strip(), page.param("after")
        found = await self._found(page.identity, folder, words, after, _PAGE_ROWS + 1)
        rows = [(at.path, row, is_public(self._directory, at)) for at, row in found[:_PAGE_ROWS]]
        has_more = len(found) > _PAGE_ROWS
        return await page.render(
            "repositories.html",
            folder=folder,
            words=words,
            rows=rows,
            first_url=after and page.urls.folder(folder, q=words),
            next_url=page.urls.folder(folder, q=words, after=rows[-1][0]) if has_more else "",
            is_cut_off=self._directory.is_cut_off,
        )

    async def leads_to_repository(self, identity: Identity, path: str) -> bool:
        """Whether the path names, or named before a rename, a repository that the visitor reads."""
        await self._directory.confirm()
        resources = (self._directory.resource(path), self._directory.renamed_from(path))
        return any(
            at and at.repository_id and self._guard.may(identity, "read", at) for at in resources
        )

    async def has_any(self, identity: Identity, folder: str) -> bool:
        """Whether the visitor may read a repository below the folder."""
        return bool(await self._found(identity, folder, "", "", 1))

    async def _found(
        self, identity: Identity, folder: str, words: str, after: str, limit: int
    ) -> _Found:
        found: _Found = []
        async for rows in self._visible_repositories.readable_paths(identity, after, folder, words):
            found += await self._existing(rows, limit - len(found))
            if len(found) == limit:
                break
        return found

    async def _existing(self, paths: list[PathRow], limit: int) -> _Found:
        def read() -> _Found:
            found: _Found = []
            for path in paths:
                row = self._states.reader(path.group).repository(path.repository_id)
                if row is not None and not row.deleted:
                    found.append((Resource(path.path, path.repository_id), row))
                if len(found) == limit:
                    break
            return found

        return await self._states.in_thread(read)
