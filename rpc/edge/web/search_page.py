"""The page that searches the contents or the names of the files of one commit."""

from __future__ import annotations

import itertools
from typing import Any

from aiohttp import web

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.reads.history import HistoryReads, head_of
from quorepo.rpc.edge.reads.objects import normal_path
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.visible_commits import VisibleCommits, default_name
from quorepo.rpc.edge.web.page import RepositoryPage, Route
from quorepo.rpc.edge.web.ref_choices import ref_choices
from quorepo.rpc.edge.web.spots import picture_type_of
from quorepo.storage.errors import InvalidArgument, LimitExceeded, NotFound
from quorepo.storage.history.history_source import History
from quorepo.storage.history.queries import NamedFiles, Page, Search
from quorepo.storage.history.search import Match
from quorepo.storage.markup.links import MARKDOWN_ENDINGS

_KINDS = {"text": "Text", "regex": "Regular expression", "names": "File names"}
_FOUND_MAX = 200
_WORDS_MAX = 16
_SHOWN_LENGTH = 120  # before a match, and after it


class SearchPage:
    """Serves a repository's file search: `search?q=TEXT&in=KIND&rev=REV&path=FOLDER&case=on`."""

    def __init__(self, history: HistoryReads, reads: Reads, api: ApiSection) -> None:
        self._history = history
        self._reads = reads
        self._api = api
        self._commits = VisibleCommits(history, api)

    def routes(self) -> list[Route]:
        """Returns the routes that `Site` registers."""
        return [Route("search", self.search)]

    async def search(self, page: RepositoryPage) -> web.Response:
        """Serves the search page. An error keeps the form, so that the visitor can correct it."""
        view = page.view
        choices = await ref_choices(self._reads.states, view)
        rev = page.param_bytes("rev").strip() or default_name(view)
        is_empty = not view.refs and head_of(view) is None
        values: dict[str, Any] = {"found": None, "problem": None}
        status = 200
        if page.param_bytes("q").strip() and not is_empty:
            try:
                values["found"] = await self._found(page, rev)
            except (InvalidArgument, LimitExceeded, NotFound) as error:
                values["problem"], status = error, 404 if isinstance(error, NotFound) else 400
        return await page.render(
            "search.html",
            status,
            kinds=_KINDS,
            choices=choices,
            rev=rev,
            is_empty=is_empty,
            is_rendered=_is_rendered,
            **values,
        )

    async def _found(self, page: RepositoryPage, rev: bytes) -> Page[Any]:
        """Runs the search. Items are (path, [(line number, text before, match, text after)])."""
        view, text, kind = page.view, page.param_bytes("q"), page.param("in", "text")
        if kind not in _KINDS:
            raise InvalidArgument(f"'in' must be one of {', '.join(_KINDS)}")
        at = await self._commits.named(view, rev, may_write=page.may_write)
        folder = normal_path(page.param_bytes("path").strip().strip(b"/"))
        if kind == "names":
            return await self._names(view, at.commit, folder, text.split())
        api = self._api

        def prepare(history: History) -> Search:
            return Search(
                tree=history.root_of(at.commit)[1],
                pattern=text,
                regular_expression=kind == "regex",
                ignore_case=not page.param("case"),
                paths=[folder] if folder else [],
                matches_max=min(_FOUND_MAX, api.search_matches_max),
                search_bytes_max=api.search_bytes_max,
                search_cpu_s=api.search_cpu_s,
            )

        def finish(_: History, found: Page[Match]) -> Page[Any]:
            size = 0 if kind == "regex" else len(text)  # nobody knows where an expression ends
            files = itertools.groupby(found.items, lambda match: match.path)
            items = [(path, [_around(one, size) for one in matches]) for path, matches in files]
            return Page(items, truncated_by=found.truncated_by)

        return await self._history.ask(view, Search, prepare, finish, api.read_timeout_s)

    async def _names(
        self, view: RepositoryView, commit: bytes, folder: bytes, words: list[bytes]
    ) -> Page[Any]:
        if len(words) > _WORDS_MAX:
            raise InvalidArgument(f"a file name search accepts at most {_WORDS_MAX} words")

        def prepare(history: History) -> NamedFiles:
            return NamedFiles(history.root_of(commit)[1], folder, words, _FOUND_MAX)

        def finish(_: History, found: Page[bytes]) -> Page[Any]:
            items: list[Any] = [(path, []) for path in found.items]
            return Page(items, truncated_by="matches_max" if found.more else "")

        return await self._history.ask(view, NamedFiles, prepare, finish, self._api.read_timeout_s)


def _is_rendered(path: bytes) -> bool:
    """Whether the file's page has numbered lines only with `?plain=1`."""
    return path.lower().endswith(MARKDOWN_ENDINGS) or bool(picture_type_of(path))


def _around(match: Match, size: int) -> tuple[int, str, str, str]:
    line, start = match.line.removesuffix(b"\r"), match.column - 1
    if start >= len(line):  # beyond the part of a long line that the search returns
        start = size = 0
    before, after = _decoded(line[:start]), _decoded(line[start + size :])
    return (
        match.line_number,
        "…" * (len(before) > _SHOWN_LENGTH) + before[-_SHOWN_LENGTH:],
        _decoded(line[start : start + size]),
        after[:_SHOWN_LENGTH] + "…" * (len(after) > _SHOWN_LENGTH),
    )


def _decoded(text: bytes) -> str:
    return text.decode(errors="surrogateescape")  # the template spells out such bytes
