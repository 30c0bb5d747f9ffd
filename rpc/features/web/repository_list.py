"""`/` and `/team/`: the repositories that the visitor may read, in the order of their paths."""

import dataclasses

from aiohttp import web

from quorepo.rpc.edge.access.former_paths import served_resource
from quorepo.rpc.edge.access.grants import is_public
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.visible_repositories import VisibleRepositories
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import Identity, Resource
from quorepo.rpc.features.web.page import Page

_PAGE_ROWS = 50
_EXAMPLE = "team/app"  # an empty list shows how to create it


@dataclasses.dataclass(eq=False, repr=False)
class RepositoryList:
    """Serves the web page that lists the repositories that a visitor may read.

    Reads no refs and no packs, so a row costs the same for every repository.
    """

    directory: Directory
    guard: Guard
    visible_repositories: VisibleRepositories

    async def page(self, page: Page, folder: str) -> web.Response:
        """Serves the list of repositories below `folder`, which is empty or ends with a slash."""
        await self.directory.confirm()
        words, after = page.param("q").strip(), page.param("after")
        found, following = await self.visible_repositories.readable_page(
            page.identity, after, _PAGE_ROWS + 1, folder, words
        )
        rows = [
            (at.path, row, is_public(self.directory, Resource(at.path, at.repository_id)))
            for at, row in found[:_PAGE_ROWS]
        ]
        if len(found) > _PAGE_ROWS:
            following = rows[-1][0]
        return await page.render(
            "repositories.html",
            folder=folder,
            words=words,
            rows=rows,
            first_url=after and page.urls.folder(folder, q=words),
            next_url=following and page.urls.folder(folder, q=words, after=following),
            may_create=self.guard.may(page.identity, "create", Resource(_EXAMPLE)),
            example=_EXAMPLE,
            is_cut_off=self.directory.is_cut_off,
        )

    async def leads_to_repository(self, identity: Identity, path: str) -> bool:
        """Returns whether `path` is the current or former path of a repository that the visitor may
        read.
        """
        await self.directory.confirm()
        served = served_resource(self.directory, path)
        return bool(served.repository_id) and self.guard.may(identity, "read", served)

    async def has_any(self, identity: Identity, folder: str) -> bool:
        """Returns whether the visitor may read a repository below the folder."""
        return any(await self.visible_repositories.readable_page(identity, "", 1, folder))
