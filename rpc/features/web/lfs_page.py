"""The LFS files of a revision, and the locks.

The files come from the commit's pointers, so the page shows no file that a fetch would not give.
"""

import dataclasses

from aiohttp import web

from quorepo.cluster.state.machine.lookups.lfs import lfs_totals
from quorepo.cluster.state.machine.lookups.locks import locks_from
from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.lfs.files import LfsFiles
from quorepo.rpc.edge.reads.history import HistoryReads, head_of
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.features.web.locations import LocationResolver, TreeLocation
from quorepo.rpc.features.web.page import RepositoryPage, Route
from quorepo.rpc.features.web.ref_choices import ref_choices
from quorepo.storage.errors import NotFound
from quorepo.storage.history import queries
from quorepo.storage.packs.packfile import TREE

_PAGE_ROWS = 200


@dataclasses.dataclass(eq=False, repr=False)
class LfsPage:
    """Serves the web page of a repository's LFS files and locks: `lfs` and `lfs/REV`."""

    history: HistoryReads
    lfs_files: LfsFiles
    states: States
    locations: LocationResolver
    api: ApiSection

    def routes(self) -> list[Route]:
        """Returns the routes that `Site` registers."""
        return [Route("lfs", self.lfs)]

    async def lfs(self, page: RepositoryPage) -> web.StreamResponse:
        """Serves a folder's LFS files and the repository's locks. Each list has its own paging."""
        view = page.view
        after = page.param_bytes("after")
        first_lock = page.param("locks")

        location = await self.locations.of(page) if page.rest or head_of(view) else None
        found = await self._pointers(location, after)
        files = [(blob.entry.path, blob.pointer) for blob in found.items if blob.pointer]
        stored = await self.lfs_files.sizes(view, {each.oid for _, each in files})

        # One extra lock shows where the next page starts.
        locks, totals = await self.states.in_group(
            view.group,
            lambda state: (
                locks_from(state, view.repository_id, first_lock, _PAGE_ROWS + 1),
                lfs_totals(state, view.repository_id),
            ),
        )
        more_locks = locks[_PAGE_ROWS].path if len(locks) > _PAGE_ROWS else ""

        return await page.render(
            "lfs.html",
            location=location,
            choices=await ref_choices(self.states, view),
            files=files,
            stored=stored,
            first_url=page.url("lfs", page.rest) if after else "",
            next_url=page.url("lfs", page.rest, after=files[-1][0]) if found.more else "",
            locks=locks[:_PAGE_ROWS],
            more_locks_url=more_locks and page.url("lfs", page.rest, locks=more_locks),
            totals=totals if page.may_write else None,  # they count hidden and deleted refs too
        )

    async def _pointers(
        self, location: TreeLocation | None, after: bytes
    ) -> queries.Page[queries.SizedBlob]:
        """Returns one page of the LFS pointers below a folder; without a folder, an empty page."""
        if location is None:
            return queries.Page([])
        if location.entry.type != TREE:
            raise NotFound("this path is not a folder")

        view = location.page.view
        asked = queries.Blobs(
            location.entry.oid, location.entry.path, after, _PAGE_ROWS, lfs_only=True
        )
        return await self.history.ask(
            view, queries.Blobs, lambda _: asked, lambda _, got: got, self.api.read_timeout_s
        )
