"""The page of a file, and its blame."""

from __future__ import annotations

import contextlib
import dataclasses
import re

from aiohttp import web

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.memory_caches import MemoryCaches
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.states import ReadTooLarge
from quorepo.rpc.edge.web.commit_summaries import Summary
from quorepo.rpc.edge.web.file_texts import FileTexts, Text, is_markdown
from quorepo.rpc.edge.web.ignored_commits import IGNORE_FILE, ignored_commits
from quorepo.rpc.edge.web.kept_answers import KeptAnswers
from quorepo.rpc.edge.web.last_commits import LastCommits, summaries
from quorepo.rpc.edge.web.page import RepositoryPage, Route
from quorepo.rpc.edge.web.ref_choices import ref_choices
from quorepo.rpc.edge.web.spots import LINK_MODE, PICTURE_BYTES_MAX, Spot, Spots
from quorepo.storage.history import streams
from quorepo.storage.history.blame import BlamedLines
from quorepo.storage.packs.packfile import BLOB, TREE

_KEPT_BYTES = 8 * 1024 * 1024
_HUNK_BYTES = 700
_PATH_BYTES_MAX = 12 * 1024 * 1024  # of all hunks together: 300 bytes for each path

_Hunks = list[tuple[BlamedLines, Summary]]


@dataclasses.dataclass(eq=False, repr=False)
class FilePages:
    """Serves the web pages of a file (`blob/REV/PATH`) and of its blame (`blame/REV/PATH`)."""

    history: HistoryReads
    last_commits: LastCommits
    memory: MemoryCaches
    reads: Reads
    spots: Spots
    texts: FileTexts
    api: ApiSection

    def __post_init__(self) -> None:
        self._blames: KeptAnswers[_Hunks] = KeptAnswers(self.memory, _KEPT_BYTES)

    def routes(self) -> list[Route]:
        return [Route("blob", self.blob), Route("blame", self.blame)]

    async def blob(self, page: RepositoryPage) -> web.StreamResponse:
        """Serves the page of a file, a symbolic link or a submodule."""
        spot = await self.spots.or_detour(page)
        if isinstance(spot, str):
            return page.redirect(spot)
        if spot.entry.type == TREE:  # a document's link does not tell a folder from a file
            return page.redirect(spot.url("tree"))

        text = Text()
        followed = None
        submodule = None
        if spot.entry.mode == LINK_MODE:
            followed = await self.history.read(page.view, spot.followed, small=True)
        elif spot.entry.type == BLOB:
            text = await self.texts.read(spot, forces_text=bool(page.param("text")))
        else:
            submodule = await self.history.read(page.view, spot.submodule)

        # Pictures and documents are rendered, unless `?plain` asks for the text that they have.
        wants_source = bool(page.param("plain") and text.content)
        has_picture = bool(spot.picture_type) and 0 < spot.size <= PICTURE_BYTES_MAX
        is_picture = has_picture and not wants_source and text.obstacle != "missing"
        document = None if wants_source else await self.texts.document(spot, text)
        is_code = text.content and not (is_picture or document)

        return await page.render(
            "file.html",
            spot=spot,
            choices=await ref_choices(self.reads.states, page.view),
            latest=await self.last_commits.of_entry(spot),
            text=text,
            followed=followed,
            submodule=submodule,
            marked=_marked_lines(page),
            is_picture=is_picture,
            has_preview=has_picture or is_markdown(spot),
            document=document,
            code=await self.texts.code(spot, text) if is_code else None,
        )

    async def blame(self, page: RepositoryPage) -> web.StreamResponse:
        """Serves a file's blame. `?ignore_revs=0` turns `.git-blame-ignore-revs` off."""
        spot = await self.spots.or_detour(page)
        if isinstance(spot, str):
            return page.redirect(spot)
        is_file = spot.entry.type == BLOB and spot.entry.mode != LINK_MODE and not spot.pointer
        text = await self.texts.read(spot) if is_file else Text()
        if not text.has_blame:  # the file's page says why
            return page.redirect(spot.url("blob"))

        code = await self.texts.code(spot, text)
        listed = await self.history.read(page.view, lambda history: ignored_commits(history, spot))
        is_ignoring = page.param("ignore_revs") != "0"
        hunks = await self._hunks(spot, len(code.lines), listed if is_ignoring else [])

        return await page.render(
            "blame.html",
            spot=spot,
            choices=await ref_choices(self.reads.states, page.view),
            text=text,
            has_preview=bool(spot.picture_type) or is_markdown(spot),
            code=code,
            hunks=hunks,
            ignore_file=IGNORE_FILE if listed else b"",
            is_ignoring=is_ignoring,
        )

    async def _hunks(self, spot: Spot, line_count: int, ignored: list[bytes]) -> _Hunks:
        """Returns a file's blame hunks with their commits. Raises LimitExceeded, Unavailable."""
        view, api, entry = spot.page.view, self.api, spot.entry
        key = view.repository_id, spot.commit, entry.path, bool(ignored)  # the commit has the list
        if (kept := self._blames.get(key)) is not None:
            return kept
        limits = api.blame_lines_max, api.blame_file_bytes_max
        asked = streams.Blame(
            spot.commit, entry.oid, entry.path, 1, line_count, *limits, ignored=ignored
        )
        parts = self.history.stream(view, streams.Blame, lambda _: asked, api.read_timeout_s)
        found, path_bytes = [], 0
        async with contextlib.aclosing(parts):
            async for part in parts:
                if isinstance(part, streams.BlameHunk):
                    found.append(part.lines)
                    path_bytes += part.lines.path_bytes
                if path_bytes > _PATH_BYTES_MAX:
                    raise ReadTooLarge

        commits = await self.history.read(
            view, lambda history: summaries(history, (lines.commit for lines in found))
        )
        hunks = [(lines, commits[lines.commit]) for lines in found]
        self._blames.keep(key, hunks, _HUNK_BYTES * len(hunks) + path_bytes)
        return hunks


def _marked_lines(page: RepositoryPage) -> range:
    """The lines of `?lines=2-4`."""
    found = re.fullmatch(r"([0-9]{1,9})-([0-9]{1,9})", page.param("lines"))
    first, last = sorted(map(int, found.groups())) if found else (0, 0)
    return range(first, last + 1)
