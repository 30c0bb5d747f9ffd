"""The page of a file, and its blame."""

import contextlib
import dataclasses

from aiohttp import web

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.memory_caches import MemoryCaches
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.states import ReadTooLarge
from quorepo.rpc.features.web.commit_summaries import CommitSummary
from quorepo.rpc.features.web.file_texts import Code, FileTexts, Text, is_markdown
from quorepo.rpc.features.web.ignored_commits import IGNORE_FILE, ignored_commits
from quorepo.rpc.features.web.last_commits import LastCommits, summaries
from quorepo.rpc.features.web.line_marks import LineSelection, lines_text
from quorepo.rpc.features.web.locations import (
    LINK_MODE,
    PICTURE_BYTES_MAX,
    LocationResolver,
    TreeLocation,
)
from quorepo.rpc.features.web.page import RepositoryPage, Route
from quorepo.rpc.features.web.ref_choices import ref_choices
from quorepo.rpc.features.web.result_cache import ResultCache
from quorepo.storage.history import streams
from quorepo.storage.history.blame.blame import BlamedLines
from quorepo.storage.history.blame.file_lines import Replaced, ReplacedLines
from quorepo.storage.packs.packfile import BLOB, TREE

_LINE_MAX = 10**9
_KEPT_BYTES = 8 * 1024 * 1024
_FOCUSABLE_HUNKS_MAX = 50
_HUNK_BYTES = 700
_PATH_BYTES_MAX = 12 * 1024 * 1024  # of all hunks together: 300 bytes for each path

_Hunks = list[tuple[BlamedLines, CommitSummary]]


@dataclasses.dataclass(eq=False, repr=False)
class FilePages:
    """Serves the web pages of a file (`blob/REV/PATH`) and of its blame (`blame/REV/PATH`)."""

    history: HistoryReads
    last_commits: LastCommits
    memory: MemoryCaches
    reads: Reads
    locations: LocationResolver
    texts: FileTexts
    api: ApiSection

    def __post_init__(self) -> None:
        self._blames: ResultCache[_Hunks] = ResultCache(self.memory, _KEPT_BYTES)

    def routes(self) -> list[Route]:
        """Returns the routes that `Site` registers."""
        return [Route("blob", self.blob), Route("blame", self.blame)]

    async def blob(self, page: RepositoryPage) -> web.StreamResponse:
        """Serves the page of a file, a symbolic link or a submodule."""
        location = await self.locations.entry_or_redirect(page)
        if isinstance(location, str):
            return page.redirect(location)
        if location.entry.type == TREE:  # a document's link may point to a folder or a file
            return page.redirect(location.url("tree"))

        marks = LineSelection.of(page, "blob")
        shows_pointer = bool(location.pointer) and "lfs" in marks.options
        if shows_pointer:
            location = await self.history.read(page.view, location.as_pointer, small=True)

        text = Text()
        followed = None
        submodule = None
        if location.entry.mode == LINK_MODE:
            followed = await self.history.read(page.view, location.followed, small=True)
        elif location.entry.type == BLOB:
            text = await self._start(location, marks)
        else:
            submodule = await self.history.read(page.view, location.submodule)

        # Pictures and documents are rendered, unless the URL asks for the text that they have.
        wants_source = bool(text.content) and bool(
            page.param("plain") or shows_pointer or _names_a_line(marks)
        )
        has_picture = bool(location.picture_type) and 0 < location.size <= PICTURE_BYTES_MAX
        is_picture = has_picture and not wants_source and text.obstacle != "missing"
        document = None if wants_source else await self.texts.document(location, text)
        is_code = text.content and not (is_picture or document)
        is_as_stored = not (location.pointer or shows_pointer or "text" in marks.options)

        return await page.render(
            "file.html",
            location=location,
            choices=await ref_choices(self.reads.states, page.view),
            latest=await self.last_commits.of_entry(location),
            text=text,
            followed=followed,
            submodule=submodule,
            marks=marks,
            shows_pointer=shows_pointer,
            has_blame=text.has_blame and is_as_stored and self._is_small(location),
            has_parts=location.size <= self.api.search_bytes_max,
            is_picture=is_picture,
            has_preview=has_picture or is_markdown(location),
            document=document,
            code=await self._part(location, text, marks) if is_code else None,
        )

    async def blame(self, page: RepositoryPage) -> web.StreamResponse:
        """Serves a file's blame. `?ignore_revs=0` turns `.git-blame-ignore-revs` off.

        `?before=N` redirects to the blame before the change that wrote line N.
        """
        location = await self.locations.entry_or_redirect(page)
        if isinstance(location, str):
            return page.redirect(location)
        is_file = (
            location.entry.type == BLOB
            and location.entry.mode != LINK_MODE
            and not location.pointer
        )
        marks = LineSelection.of(page, "blame")
        if is_file and self._is_small(location) and (line := page.number("before", 0, _LINE_MAX)):
            return page.redirect(await self._url_before(location, line, marks))

        text = await self._start(location, marks) if is_file else Text()
        if not text.has_blame:  # the file's page says why
            return page.redirect(marks.url(location, "blob", no_blame="1"))

        code = await self._part(location, text, marks)
        listed = await self.history.read(
            page.view, lambda history: ignored_commits(history, location)
        )
        is_ignoring = "ignore_revs" not in marks.options
        hunks = await self._hunks(location, code.numbers, listed if is_ignoring else [])

        return await page.render(
            "blame.html",
            location=location,
            choices=await ref_choices(self.reads.states, page.view),
            text=text,
            has_preview=bool(location.picture_type) or is_markdown(location),
            code=code,
            marks=marks,
            hunks=hunks,
            has_many_hunks=len(hunks) > _FOCUSABLE_HUNKS_MAX,
            ignore_file=IGNORE_FILE if listed else b"",
            is_ignoring=is_ignoring,
        )

    def _is_small(self, location: TreeLocation) -> bool:
        return location.size <= self.api.blame_file_bytes_max

    async def _start(self, location: TreeLocation, marks: LineSelection) -> Text:
        forces_text = "text" in marks.options
        return await self.texts.read(
            location, forces_text=forces_text, for_line=_names_a_line(marks)
        )

    async def _part(self, location: TreeLocation, start: Text, marks: LineSelection) -> Code:
        """Returns the part of a file that begins at `?from=`, or else has the marked lines."""
        first_line = location.page.number("from", 0, _LINE_MAX)
        return await self.texts.part(location, start, first_line, marks.lines)

    async def _url_before(self, location: TreeLocation, line: int, marks: LineSelection) -> str:
        """Returns the URL of the blame that marks what a line's change replaced.

        It costs a diff, so it is computed for the link that is followed and not for every hunk.
        """
        page, api = location.page, self.api
        query = ReplacedLines(location.commit, location.entry.path, line, api.blame_file_bytes_max)
        found: Replaced = await self.history.ask(
            page.view, ReplacedLines, lambda _: query, lambda _, got: got, api.read_timeout_s
        )

        first = max(1, found.first_line)
        lines = lines_text(first, first + max(1, found.line_count) - 1)
        added = "" if found.line_count else "after" if found.first_line else "before"
        url = page.url(
            "blame", found.commit.hex(), found.path, **marks.options, lines=lines, added=added
        )
        return f"{url}#L{max(1, found.closest_line)}"

    async def _hunks(self, location: TreeLocation, numbers: range, ignored: list[bytes]) -> _Hunks:
        """Returns a file's blame hunks with their commits. Raises LimitExceeded, Unavailable."""
        view, api, entry = location.page.view, self.api, location.entry
        # The commit determines the list of ignored commits.
        key = view.repository_id, location.commit, entry.path, numbers, bool(ignored)
        if (kept := self._blames.get(key)) is not None:
            return kept
        limits = api.blame_lines_max, api.blame_file_bytes_max
        asked = streams.Blame(
            location.commit,
            entry.oid,
            entry.path,
            numbers[0],
            numbers[-1],
            *limits,
            ignored=ignored,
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


def _names_a_line(marks: LineSelection) -> bool:
    return bool(marks.lines or marks.page.param("from"))
