"""The text of a file as HTML: numbered lines, or a rendered document. Decides where it is
truncated.
"""

import bisect
import codecs
import dataclasses
import functools
import itertools
import posixpath
import time
from collections.abc import Hashable

from markupsafe import Markup

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.lfs.files import LfsFiles
from quorepo.rpc.edge.memory_caches import MemoryCaches
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.features.web.changed_words import with_marked_match
from quorepo.rpc.features.web.diff_rows import Colours, excerpts_of
from quorepo.rpc.features.web.line_marks import LineSelection
from quorepo.rpc.features.web.locations import LINK_MODE, TreeLocation
from quorepo.rpc.features.web.optional_answers import optional_answer
from quorepo.rpc.features.web.result_cache import ResultCache
from quorepo.storage.history.blame.file_lines import LinesFrom
from quorepo.storage.history.diff.charsets import charset_of, readable_charset
from quorepo.storage.history.diff.diff_pages import FileDiff
from quorepo.storage.history.history_source import UnstoredTree
from quorepo.storage.markup.escaping import HTML_LENGTH_MAX, file_html
from quorepo.storage.markup.invisible import has_invisible
from quorepo.storage.markup.links import MARKDOWN_ENDINGS, Links
from quorepo.storage.markup.markup_jobs import (
    Highlight,
    Highlighted,
    HighlightExcerpts,
    RenderMarkdown,
)
from quorepo.storage.workers.excerpts import start_of

_READ_BYTES_MAX = 8 * 1024 * 1024
_SHOWN_BYTES_MAX = 512 * 1024
_SHOWN_LINES_MAX = 20_000
_LINE_LENGTH_MAX = 5000
_MATCH_LENGTH_MAX = 100
_PART_STEP = 1000  # a later part begins at a multiple, so that nearby marks share its cached HTML
_LINES_BEFORE = 15  # a marked line; even the longest ones leave space for it on the page
_CPU_S = 1.5
_PAUSE_S = 60.0  # after a document or a diff got no answer; the workers may only have been busy
_KEPT_BYTES = 16 * 1024 * 1024


@dataclasses.dataclass(frozen=True, slots=True)
class Text:
    """The part of a file's text that a web page shows.

    If the text cannot be shown, `obstacle` gives the reason: "large", "binary" or "missing".
    """

    obstacle: str = ""
    content: str = ""
    is_cut: bool = False
    charset: str = "utf-8"  # empty: unknown
    has_crlf: bool = False
    has_invisible: bool = False
    first_line: int = 1

    @property
    def has_blame(self) -> bool:
        """Whether a blame can be shown: the file is not empty, and is not in an encoding such as
        UTF-16, in which git would split lines differently.
        """
        return bool(self.content) and self.charset in ("utf-8", "")

    @property
    def lines(self) -> list[str]:
        """The lines of the text, without their line ends."""
        return self.content.removesuffix("\n").split("\n") if self.content else []


@dataclasses.dataclass(frozen=True, slots=True)
class Code:
    """A source file, or a part of a large one, rendered as HTML line by line."""

    lines: list[str]
    language: str
    first_line: int
    has_more: bool  # lines after these
    cut_lines: frozenset[int]  # the numbers of the truncated lines
    has_invisible: bool

    @property
    def numbers(self) -> range:
        """The numbers of the lines that are shown."""
        return range(self.first_line, self.first_line + len(self.lines))

    @property
    def has_cut_lines(self) -> bool:
        """Whether any line was truncated."""
        return bool(self.cut_lines)

    @property
    def is_part(self) -> bool:
        """Whether only a part of the file is shown."""
        return self.first_line > 1 or self.has_more

    @property
    def earlier_line(self) -> int:
        """The line number at which the previous page of a large file begins."""
        return max(1, self.first_line - _PART_STEP)

    def numbered(self, numbers: range, marks: LineSelection) -> Markup:
        """Renders the file's lines `numbers` as HTML with line numbers, and highlights those
        selected by `marks`. A template would take ten times as long.

        The first marked line gets the focus, so a URL without a fragment scrolls there too. In that
        line, it also highlights a search's `?match=`.
        """
        marked, mark = marks.lines, ' class="marked"'
        focused = marked[0] if marked else 0
        links = marks.number_links(numbers)
        lines = self.lines[numbers.start - self.first_line : numbers.stop - self.first_line]
        if focused in numbers and (match := marks.page.param("match")[:_MATCH_LENGTH_MAX]):
            place = focused - numbers.start
            lines[place] = with_marked_match(lines[place], match, f"L{focused}-match")

        rows = [
            f'<div id="L{number}"{mark if number in marked else ""}>'
            f'<a href="{link.replace("&", "&amp;")}" tabindex="-1"'
            f"{' autofocus' if number == focused else ''}>{number}</a>{line}\n</div>"
            for number, link, line in zip(numbers, links, lines, strict=True)
        ]
        return Markup("".join(rows))  # noqa: S704  lines have passed `file_html`, and links `quote`


def is_markdown(location: TreeLocation) -> bool:
    """Returns whether the file that a web page shows has a Markdown file name, and is not a
    symbolic link.
    """
    return (
        location.entry.name.lower().endswith(MARKDOWN_ENDINGS) and location.entry.mode != LINK_MODE
    )


class FileTexts:
    """Reads files for web pages, and renders them as highlighted code or Markdown."""

    def __init__(
        self,
        history: HistoryReads,
        lfs_files: LfsFiles,
        memory: MemoryCaches,
        states: States,
        api: ApiSection,
    ) -> None:
        self._api = api
        self._history = history
        self._lfs_files = lfs_files
        self._states = states
        self._code: ResultCache[Code] = ResultCache(memory, _KEPT_BYTES)
        self._colours: ResultCache[Colours] = ResultCache(memory, _KEPT_BYTES // 2)
        self._documents: ResultCache[str] = ResultCache(memory, _KEPT_BYTES // 2)
        self._paused_until: ResultCache[float] = ResultCache(memory, _KEPT_BYTES // 16)

    async def read(
        self, location: TreeLocation, *, forces_text: bool = False, for_line: bool = False
    ) -> Text:
        """Reads the start of a file's text; for an LFS pointer, that of its LFS file.

        `for_line`: a link names a line, so any file that a search reads is small enough. Raises
        DamagedPack.
        """
        text_of = functools.partial(_text_of, forces_text=forces_text)
        view, pointer = location.page.view, location.pointer
        if pointer is None:
            if location.size > max(_READ_BYTES_MAX, self._api.search_bytes_max if for_line else 0):
                return Text("large")
            return await self._states.in_thread(
                lambda: text_of(start_of(view.packs, location.entry.oid, _SHOWN_BYTES_MAX + 1)[1])
            )
        if not pointer.size:  # git-lfs uploads no empty file
            return Text()
        if not await self._lfs_files.sizes(view, [pointer.oid]):
            return Text("missing")
        async with self._lfs_files.open_in(view, pointer.oid) as file:
            pieces = [piece async for piece in file.pieces(0, _SHOWN_BYTES_MAX + 1)]
        return text_of(b"".join(pieces))

    async def part(
        self, location: TreeLocation, start: Text, first_line: int, marked: range
    ) -> Code:
        """Returns the highlighted part of a file that its web page shows: from `first_line`, or if
        that is 0, around the lines `marked`.

        `start` comes from `read`. It is also the result for a line that the file lacks, and for an
        LFS file.
        """
        if first_line > 1 and not location.pointer:
            later = await self._text_from(location, start, first_line)
            code = await self._code_of(location, later if later.content else start)
        elif marked and not (first_line or location.pointer):
            code = await self._part_around(location, start, marked)
        else:
            code = await self._code_of(location, start)

        cut = sorted(number for number in code.cut_lines if number in marked)
        if not cut:
            return code
        text = start
        if cut[-1] > len(start.lines):
            text = await self._text_from(location, start, cut[0], whole_lines=True)
        name = location.entry.name.decode(errors="replace")
        return await self._states.in_thread(lambda: _with_whole_lines(code, cut, name, text))

    async def _part_around(self, location: TreeLocation, start: Text, marked: range) -> Code:
        """Returns a part with the first marked line, and as many of the others as fit."""
        best = await self._code_of(location, start)
        line = marked[0]
        near = max(1, line - _LINES_BEFORE)
        for first in dict.fromkeys((near - (near - 1) % _PART_STEP, near)):
            if marked[-1] in best.numbers or not best.has_more:
                break
            text = await self._text_from(location, start, first)
            if line < first + len(text.lines):
                code = await self._code_of(location, text)
                if line in code.numbers:
                    best = code
            elif not text.is_cut:
                break
        return best

    async def _text_from(
        self, location: TreeLocation, start: Text, first_line: int, *, whole_lines: bool = False
    ) -> Text:
        # One character too many shows that a line is truncated, and each has up to four bytes.
        line_bytes_max = _SHOWN_BYTES_MAX if whole_lines else 4 * (_LINE_LENGTH_MAX + 2)
        limits = line_bytes_max, _SHOWN_BYTES_MAX
        query = LinesFrom(location.entry.oid, start.charset or "utf-8", first_line, *limits)

        def finish(_: object, content: bytes) -> Text:
            return dataclasses.replace(_decoded(content, ""), first_line=first_line)

        view, timeout_s = location.page.view, self._api.read_timeout_s
        return await self._history.ask(view, LinesFrom, lambda _: query, finish, timeout_s)

    async def _code_of(self, location: TreeLocation, text: Text) -> Code:
        """Returns a file's lines as HTML, highlighted if a worker manages that in time."""
        key = (
            location.entry.oid,
            location.entry.name,
            location.pointer is None,
            text.first_line,
            len(text.content),
        )
        if (kept := self._code.get(key)) is not None:
            return kept
        whole = text.lines
        lines = [line[:_LINE_LENGTH_MAX] for line in whole[:_SHOWN_LINES_MAX]]
        name = location.entry.name.decode(errors="replace")
        query = Highlight(name, lines, _CPU_S)
        answer = await optional_answer(self._history, location.page.view, query)
        found = answer[0] if answer else Highlighted()
        marked = found.lines or await self._states.in_thread(
            lambda: [file_html(name, line) for line in lines]
        )
        ends = list(itertools.accumulate(map(len, marked)))
        marked = marked[: bisect.bisect(ends, HTML_LENGTH_MAX)]
        shown = enumerate(whole[: len(marked)], text.first_line)
        code = Code(
            marked,
            found.language,
            text.first_line,
            has_more=text.is_cut or len(marked) < len(whole),
            cut_lines=frozenset(number for number, line in shown if len(line) > _LINE_LENGTH_MAX),
            has_invisible=text.has_invisible,
        )
        if answer:
            self._code.keep(key, code, sum(map(len, marked)) + 60 * len(marked))
        return code

    async def colours(
        self,
        view: RepositoryView,
        key: Hashable,
        files: list[FileDiff],
        merged: UnstoredTree | None,
    ) -> Colours:
        """Returns the syntax-highlighted lines of a diff's `files`, cached under `key`. The whole
        diff gets the CPU time that is allowed for one file.
        """
        if (kept := self._colours.get(key)) is not None:
            return kept
        excerpts = await self._states.in_thread(lambda: excerpts_of(files))
        if not excerpts or time.monotonic() < (self._paused_until.get(key) or 0):
            return {}
        query = HighlightExcerpts(list(excerpts.values()), _SHOWN_BYTES_MAX, _CPU_S, merged)
        if (answer := await optional_answer(self._history, view, query)) is None:
            self._paused_until.keep(key, time.monotonic() + _PAUSE_S, 0)
            return {}
        colours = dict(zip(excerpts, answer[0], strict=False))
        size = sum(300 + sum(map(len, lines.values())) + 120 * len(lines) for lines in answer[0])
        self._colours.keep(key, colours, size)
        return colours

    async def document(
        self, location: TreeLocation, text: Text, link: TreeLocation | None = None
    ) -> Markup | None:
        """Returns a Markdown file rendered as HTML. None for other files, and if no worker manages
        that in time.

        As on GitHub, relative URLs start at the symbolic `link` that led to the file.
        """
        if not is_markdown(location) or not text.content:
            return None
        page, folder = location.page, posixpath.dirname((link or location).entry.path)
        links = Links(
            location.url("blob", b""),
            location.url("raw", b""),
            folder,
            page.url(),
            page.urls.home(),
        )
        key = location.entry.oid, links
        if (rendered := self._documents.get(key)) is None:
            if time.monotonic() < (self._paused_until.get(key) or 0):
                return None
            query = RenderMarkdown(text.content, links, _CPU_S)
            if (answer := await optional_answer(self._history, location.page.view, query)) is None:
                self._paused_until.keep(key, time.monotonic() + _PAUSE_S, 0)
                return None
            rendered = answer[0] or ""
            self._documents.keep(key, rendered, len(rendered))
        return Markup(rendered) if rendered else None  # noqa: S704  the job has sanitised it


def _with_whole_lines(code: Code, numbers: list[int], name: str, text: Text) -> Code:
    """Replaces truncated lines with those of `text`, without colours, within the page's limit."""
    whole = dict(enumerate(text.lines, text.first_line))
    lines, cut = list(code.lines), set(code.cut_lines)
    room = HTML_LENGTH_MAX - sum(map(len, lines))
    for number in itertools.takewhile(whole.__contains__, numbers):
        html = file_html(name, whole[number])
        room -= len(html) - len(lines[number - code.first_line])
        if room < 0:
            break
        lines[number - code.first_line] = html
        if not text.is_cut or text.content.endswith("\n"):  # else one line exceeds even this limit
            cut.remove(number)

    hides = code.has_invisible or any(has_invisible(whole.get(number, "")) for number in numbers)
    return dataclasses.replace(code, lines=lines, cut_lines=frozenset(cut), has_invisible=hides)


def _text_of(content: bytes, *, forces_text: bool) -> Text:
    start, is_cut = content[:_SHOWN_BYTES_MAX], len(content) > _SHOWN_BYTES_MAX
    if (charset := charset_of(start, is_whole=not is_cut)) is None:
        charset = readable_charset(start)
        if charset is None and not forces_text:
            return Text("binary")
        if charset in (None, "utf-8"):  # the rest may still be invalid
            charset = charset_of(start.replace(b"\0", b" "), is_whole=not is_cut)
    return _decoded(content, charset or "")


def _decoded(content: bytes, charset: str) -> Text:
    start, is_cut = content[:_SHOWN_BYTES_MAX], len(content) > _SHOWN_BYTES_MAX
    decoder = codecs.getincrementaldecoder(charset or "utf-8")("backslashreplace")
    text = decoder.decode(start, not is_cut).removeprefix("\ufeff")
    if is_cut:
        text = text[: text.rfind("\n") + 1] or text
    shown = text.replace("\r\n", "\n")
    return Text("", shown, is_cut, charset, "\r\n" in text, has_invisible(shown))
