"""The text of a file as HTML: numbered lines, or a rendered document. Owns where it is cut."""

from __future__ import annotations

import bisect
import codecs
import dataclasses
import functools
import itertools
import posixpath
import time
from collections.abc import Hashable

from markupsafe import Markup

from quorepo.rpc.edge.lfs.files import LfsFiles
from quorepo.rpc.edge.memory_caches import MemoryCaches
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.web.diff_rows import Colours, excerpts_of
from quorepo.rpc.edge.web.kept_answers import KeptAnswers
from quorepo.rpc.edge.web.optional_answers import optional_answer
from quorepo.rpc.edge.web.spots import LINK_MODE, Spot
from quorepo.storage.history.charsets import charset_of, readable_charset
from quorepo.storage.history.diff_pages import FileDiff
from quorepo.storage.history.history_source import UnstoredTree
from quorepo.storage.markup.escaping import HTML_LENGTH_MAX, code_html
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
_CPU_S = 1.5
_PAUSE_S = 60.0  # after a document or a diff got no answer; the workers may only have been busy
_KEPT_BYTES = 16 * 1024 * 1024


@dataclasses.dataclass(frozen=True, slots=True)
class Text:
    """The first part of a file's text, which a web page shows.

    If the text cannot be shown, `obstacle` gives the reason: "large", "binary" or "missing".
    """

    obstacle: str = ""
    content: str = ""
    is_cut: bool = False
    charset: str = "utf-8"  # empty: unknown
    has_crlf: bool = False
    has_invisible: bool = False

    @property
    def has_blame(self) -> bool:
        """Whether the file is not empty, and its encoding lets git find the same lines."""
        return bool(self.content) and self.charset in ("utf-8", "")

    @property
    def lines(self) -> list[str]:
        return self.content.removesuffix("\n").split("\n") if self.content else []


@dataclasses.dataclass(frozen=True, slots=True)
class Code:
    """A source file rendered as HTML, line by line."""

    lines: list[str]
    language: str
    is_cut: bool

    def numbered(
        self, first: int = 1, count: int = _SHOWN_LINES_MAX, marked: range = range(0)
    ) -> Markup:
        """Renders numbered lines as HTML. A template would take ten times as long."""
        mark = ' class="marked"'
        rows = [
            f'<div id="L{number}"{mark if number in marked else ""}>'
            f'<a href="#L{number}" tabindex="-1">{number}</a>{line}\n</div>'
            for number, line in enumerate(self.lines[first - 1 : first - 1 + count], first)
        ]
        return Markup("".join(rows))  # noqa: S704  every line has passed `code_html`


def is_markdown(spot: Spot) -> bool:
    return spot.entry.name.lower().endswith(MARKDOWN_ENDINGS) and spot.entry.mode != LINK_MODE


class FileTexts:
    """Reads files for web pages, and renders them as highlighted code or Markdown."""

    def __init__(
        self, history: HistoryReads, lfs_files: LfsFiles, memory: MemoryCaches, states: States
    ) -> None:
        self._history = history
        self._lfs_files = lfs_files
        self._states = states
        self._code: KeptAnswers[Code] = KeptAnswers(memory, _KEPT_BYTES)
        self._colours: KeptAnswers[Colours] = KeptAnswers(memory, _KEPT_BYTES // 2)
        self._documents: KeptAnswers[str] = KeptAnswers(memory, _KEPT_BYTES // 2)
        self._paused_until: KeptAnswers[float] = KeptAnswers(memory, _KEPT_BYTES // 16)

    async def read(self, spot: Spot, *, forces_text: bool = False) -> Text:
        """Reads a file's text; for an LFS pointer, that of its LFS file. Raises DamagedPack."""
        text_of = functools.partial(_text_of, forces_text=forces_text)
        view, pointer = spot.page.view, spot.pointer
        if pointer is None:
            if spot.size > _READ_BYTES_MAX:
                return Text("large")
            return await self._states.in_thread(
                lambda: text_of(start_of(view.packs, spot.entry.oid, _SHOWN_BYTES_MAX + 1)[1])
            )
        if not pointer.size:  # git-lfs uploads no empty file
            return Text()
        if not await self._lfs_files.sizes(view, [pointer.oid]):
            return Text("missing")
        async with self._lfs_files.open_in(view, pointer.oid) as file:
            pieces = [piece async for piece in file.pieces(0, _SHOWN_BYTES_MAX + 1)]
        return text_of(b"".join(pieces))

    async def code(self, spot: Spot, text: Text) -> Code:
        """Returns a file's lines as HTML, highlighted if a worker manages that in time."""
        key = spot.entry.oid, spot.entry.name
        if (kept := self._code.get(key)) is not None:
            return kept
        whole = text.lines
        lines = [line[:_LINE_LENGTH_MAX] for line in whole[:_SHOWN_LINES_MAX]]
        query = Highlight(spot.entry.name.decode(errors="replace"), lines, _CPU_S)
        answer = await optional_answer(self._history, spot.page.view, query)
        found = answer[0] if answer else Highlighted()
        marked = found.lines or await self._states.in_thread(lambda: list(map(code_html, lines)))
        ends = list(itertools.accumulate(map(len, marked)))
        marked = marked[: bisect.bisect(ends, HTML_LENGTH_MAX)]
        code = Code(marked, found.language, text.is_cut or lines[: len(marked)] != whole)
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
        """Highlights the page of a diff that `key` identifies, in the time that one file gets."""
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

    async def document(self, spot: Spot, text: Text, link: Spot | None = None) -> Markup | None:
        """Rendered Markdown. None for other files, and if no worker manages that in time.

        As on GitHub, relative URLs start at the symbolic `link` that led to the file.
        """
        if not is_markdown(spot) or not text.content:
            return None
        page, folder = spot.page, posixpath.dirname((link or spot).entry.path)
        links = Links(
            spot.url("blob", b""), spot.url("raw", b""), folder, page.url(), page.urls.home()
        )
        key = spot.entry.oid, links
        if (rendered := self._documents.get(key)) is None:
            if time.monotonic() < (self._paused_until.get(key) or 0):
                return None
            query = RenderMarkdown(text.content, links, _CPU_S)
            if (answer := await optional_answer(self._history, spot.page.view, query)) is None:
                self._paused_until.keep(key, time.monotonic() + _PAUSE_S, 0)
                return None
            rendered = answer[0] or ""
            self._documents.keep(key, rendered, len(rendered))
        return Markup(rendered) if rendered else None  # noqa: S704  the job has sanitised it


def _text_of(content: bytes, *, forces_text: bool) -> Text:
    start, is_cut = content[:_SHOWN_BYTES_MAX], len(content) > _SHOWN_BYTES_MAX
    if (charset := charset_of(start, is_whole=not is_cut)) is None:
        charset = readable_charset(start)
        if charset is None and not forces_text:
            return Text("binary")
        if charset in (None, "utf-8"):  # the rest may still be invalid
            charset = charset_of(start.replace(b"\0", b" "), is_whole=not is_cut)

    decoder = codecs.getincrementaldecoder(charset or "utf-8")("backslashreplace")
    text = decoder.decode(start, not is_cut).removeprefix("\ufeff")
    if is_cut:
        text = text[: text.rfind("\n") + 1] or text
    shown = text.replace("\r\n", "\n")
    return Text("", shown, is_cut, charset or "", "\r\n" in text, has_invisible(shown))
