"""The front page of a repository, and the page of a folder."""

import dataclasses
import posixpath
from typing import Any, NamedTuple
from urllib.parse import quote_from_bytes

from aiohttp import web

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.reads.history import HistoryReads, head_of
from quorepo.rpc.edge.reads.objects import GITLINK_MODE, TREE_MODE
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.features.web.file_texts import FileTexts
from quorepo.rpc.features.web.last_commits import LastCommits
from quorepo.rpc.features.web.locations import (
    LINK_MODE,
    LocationResolver,
    TreeLocation,
    link_target,
)
from quorepo.rpc.features.web.page import RepositoryPage, Route
from quorepo.rpc.features.web.ref_choices import ref_choices
from quorepo.rpc.features.web.submodules import submodules
from quorepo.storage.history.history_source import History
from quorepo.storage.history.queries import FolderPage, PageOfFolder
from quorepo.storage.markup.readmes import readme_names
from quorepo.storage.packs.packfile import BLOB, TREE

_PAGE_ENTRIES = 1000


class _Row(NamedTuple):
    name: bytes
    icon: str
    url: str  # empty for a submodule that a browser cannot reach
    note: bytes = b""


class _Readme(NamedTuple):
    named: TreeLocation  # the file, or a symbolic link to it
    file: TreeLocation


class _Listing(NamedTuple):
    rows: list[_Row]
    total: int  # of all pages
    readme: _Readme | None


@dataclasses.dataclass(eq=False, repr=False)
class FolderPages:
    """Serves a repository's front page (`PATH.git/`) and its folder pages (`tree/REV/PATH`)."""

    history: HistoryReads
    last_commits: LastCommits
    reads: Reads
    locations: LocationResolver
    texts: FileTexts
    api: ApiSection

    def routes(self) -> list[Route]:
        """Returns the routes that `Site` registers."""
        return [Route("", self.tree), Route("tree", self.tree)]

    async def tree(self, page: RepositoryPage) -> web.StreamResponse:
        """Serves one page of a folder's entries. The first page also shows the README."""
        choices = await ref_choices(self.reads.states, page.view)
        if not page.rest and head_of(page.view) is None:
            return await page.render("no_files.html", choices=choices)

        location = await self.locations.entry_or_redirect(page)
        if isinstance(location, str):
            return page.redirect(location)
        if location.entry.type != TREE:
            return page.redirect(location.url("blob"))

        number = max(1, page.number("page", 1, 1_000_000))
        start = (number - 1) * _PAGE_ENTRIES
        rows, count, readme = await self.history.ask(
            page.view,
            PageOfFolder,
            lambda _: PageOfFolder(location.entry.oid, start, _PAGE_ENTRIES),
            lambda history, found: _listing(history, location, found),
            self.api.read_timeout_s,
        )
        names = [row.name for row in rows]
        shown_readme = await self._readme(readme) if readme and number == 1 else None

        return await page.render(
            "folder.html",
            location=location,
            choices=choices,
            rows=rows,
            start=start,
            count=count,
            previous_url=location.url("tree", page=str(number - 1)) if start else "",
            next_url=location.url("tree", page=str(number + 1))
            if start + len(rows) < count
            else "",
            latest=await self.last_commits.of_entry(location),
            commits=await self.last_commits.of_names(location, location.entry.path, names)
            if names
            else {},
            readme=shown_readme,
        )

    async def _readme(self, readme: _Readme) -> dict[str, Any] | None:
        text = await self.texts.read(readme.file)
        if not text.content:
            return None
        document = await self.texts.document(readme.file, text, readme.named)
        return {"location": readme.file, "text": text, "document": document}


def _listing(history: History, location: TreeLocation, found: FolderPage) -> _Listing:
    """Returns the rows for a page of a folder's entries, and the folder's README."""
    modes = [mode for _, mode, _ in found.entries]
    modules = submodules(history, location.page, location.root) if GITLINK_MODE in modes else {}
    tree_url, blob_url = location.url("tree"), location.url("blob")
    rows = []
    for name, mode, oid in found.entries:
        end = "/" + quote_from_bytes(name)
        if mode == GITLINK_MODE:
            module = modules.get(posixpath.join(location.entry.path, name))
            url = module.url if module else ""
            rows.append(_Row(name, "submodule", url, b"@ " + oid.hex()[:8].encode()))
        elif mode == LINK_MODE:
            target = link_target(history, oid)[:200]
            rows.append(_Row(name, "link", blob_url + end, "→ ".encode() + target))
        elif mode == TREE_MODE:
            rows.append(_Row(name, "folder", tree_url + end))
        else:
            rows.append(_Row(name, "file", blob_url + end))
    return _Listing(rows, found.total, _readme_for(history, location))


def _readme_for(history: History, location: TreeLocation) -> _Readme | None:
    """The README that a folder's page shows. The root has three places, in GitHub's order."""
    for path in [location.entry.path] if location.entry.path else [b".github", b"", b"docs"]:
        folder, rest = location.deepest_existing(history, path)
        if not rest and folder.entry.type == TREE and (found := _readme_in(history, folder)):
            return found
    return None


def _readme_in(history: History, folder: TreeLocation) -> _Readme | None:
    """Finds a folder's best README."""
    for name in readme_names(history, folder.entry.oid):
        named = folder.at(history, posixpath.join(folder.entry.path, name))
        if (found := named.followed(history)) and found.entry.type == BLOB:
            return _Readme(named, found)
    return None
