"""The pages of commits: the history, one commit, and the comparison of two commits."""

from __future__ import annotations

import functools
import itertools
from typing import Any, TypeVar

from aiohttp import web

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.reads.history import HistoryReads, head_of
from quorepo.rpc.edge.reads.objects import commit_content, normal_path
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.visible_commits import VisibleCommits, default_name
from quorepo.rpc.edge.web.charsets import charset_of
from quorepo.rpc.edge.web.commit_summaries import Summary, summary_of
from quorepo.rpc.edge.web.diff_rows import diff_rows
from quorepo.rpc.edge.web.file_texts import FileTexts
from quorepo.rpc.edge.web.page import RepositoryPage, Route
from quorepo.rpc.edge.web.ref_choices import ref_choices
from quorepo.storage.history.diff_pages import PageOfDiff
from quorepo.storage.history.history_jobs import Query
from quorepo.storage.history.history_source import History
from quorepo.storage.history.log_walk import LogQuery
from quorepo.storage.history.queries import Diverging, Log, MergeBases, Page

_COMMITS = 40  # of a page
_NUMBER_MAX = 10**7  # of a page, and of a file in a diff
_FILES_MAX = 100
_LINES_MAX = 3000  # no file begins on a page that has so many
_FILE_LINES_MAX = 800
_ALONE_LINES_MAX = 20_000  # of a file that has a page to itself
_DAY_S = 86_400

_T = TypeVar("_T")


def compared(text: bytes, default: bytes) -> tuple[bytes, tuple[bytes, bytes]]:
    """Splits `BASE...HEAD` or `BASE..HEAD` into the dots and the two names."""
    dots = b".." if b".." in text and b"..." not in text else b"..."
    left, _, right = text.rpartition(dots)
    return dots, (left or default, right or default)


class HistoryPages:
    """Serves the web pages `commits/REV/PATH`, `commit/REV` and `compare/BASE...HEAD`."""

    def __init__(
        self, history: HistoryReads, reads: Reads, texts: FileTexts, api: ApiSection
    ) -> None:
        self._history = history
        self._reads = reads
        self._texts = texts
        self._api = api
        self._commits = VisibleCommits(history, api)

    def routes(self) -> list[Route]:
        """Returns the routes that `Site` registers."""
        return [
            Route("commits", self.commits),
            Route("commit", self.commit),
            Route("compare", self.compare),
        ]

    async def commits(self, page: RepositoryPage) -> web.Response:
        """Serves the page with the history of a commit, or of a path in it."""
        if page.rest in (b"", b"HEAD") and head_of(page.view) is None:
            return await page.render("commits.html", at=None)
        at = await self._commits.locate(page.view, page.rest, may_write=page.may_write)
        path = normal_path(at.path)
        query = LogQuery((at.commit,), paths=(path,) if path else (), follow=True)
        log = await self._log(page, query)
        days = itertools.groupby(log["commits"], lambda one: one.committer.time // _DAY_S * _DAY_S)
        return await page.render(
            "commits.html",
            at=at,
            choices=await ref_choices(self._reads.states, page.view),
            days=[(day, list(commits)) for day, commits in days],
            here=functools.partial(page.url, "commits", at.name, path),
            **log,
        )

    async def commit(self, page: RepositoryPage) -> web.Response:
        """Serves the page of one commit, with its diff against one of its parents."""
        view = page.view
        oid = (await self._commits.named(view, page.rest, may_write=page.may_write)).commit
        if page.param("format") == "raw":
            content = await self._history.read(view, lambda _: commit_content(view, oid))
            charset = charset_of(content, is_whole=True) or None
            return web.Response(body=content, content_type="text/plain", charset=charset)
        commit = await self._history.read(view, lambda it: summary_of(it, oid), small=True)
        parent = max(1, page.number("parent", 1, max(1, len(commit.parents))))
        diff = await self._diff(page, commit.parents[parent - 1] if commit.parents else b"", oid)
        here = functools.partial(page.url, "commit", oid.hex(), parent=parent if parent > 1 else "")
        return await page.render("commit.html", commit=commit, parent=parent, here=here, **diff)

    async def compare(self, page: RepositoryPage) -> web.Response:
        """Serves the compare page.

        Three dots show what HEAD changed since it left BASE; two dots compare directly.
        """
        view = page.view
        if not page.rest and (asked := page.param_bytes("head").strip()):
            base = page.param_bytes("base").strip() or b"HEAD"
            return page.redirect(page.url("compare", base + b"..." + asked))
        choices, default = await ref_choices(self._reads.states, view), default_name(view)
        if not page.rest:
            return await page.render("compare.html", choices=choices, names=(default, b""), ends=())
        dots, names = compared(page.rest, default)
        base, head = [
            (await self._commits.named(view, name, may_write=page.may_write)).commit
            for name in names
        ]
        bases = await self._ask(page, MergeBases([base, head]))
        ahead, behind = await self._ask(page, Diverging(head, base, 0))
        is_direct = dots == b".." or not bases
        return await page.render(
            "compare.html",
            choices=choices,
            names=names,
            ends=(base, head),
            ahead=ahead,
            behind=behind,
            is_related=bool(bases),
            is_direct=is_direct,
            here=functools.partial(page.url, "compare", dots.join(names)),
            **await self._log(page, LogQuery((head,), (base,))),
            **await self._diff(page, base if is_direct else bases[0], head),
        )

    async def _log(self, page: RepositoryPage, query: LogQuery) -> dict[str, Any]:
        """The values for the macros of `commit_list.html`."""
        number = max(1, page.number("page", 1, _NUMBER_MAX))
        job = Log(query, (number - 1) * _COMMITS, _COMMITS)

        def finish(history: History, found: Page[bytes]) -> Page[Summary]:
            return Page([summary_of(history, oid) for oid in found.items], found.more)

        timeout_s = self._api.read_timeout_s
        found = await self._history.ask(page.view, Log, lambda _: job, finish, timeout_s)
        return {"commits": found.items, "has_older": found.more, "number": number}

    async def _diff(self, page: RepositoryPage, old: bytes, new: bytes) -> dict[str, Any]:
        """The values for `diff.html`. `?file=N` shows more of one file; `?start=N` pages."""
        is_alone = bool(page.param("file"))
        start = page.number("file" if is_alone else "start", 0, _NUMBER_MAX)
        job = PageOfDiff(
            old,
            new,
            start,
            files_max=1 if is_alone else _FILES_MAX,
            lines_max=_LINES_MAX,
            file_lines_max=_ALONE_LINES_MAX if is_alone else _FILE_LINES_MAX,
            diff_file_bytes_max=self._api.diff_file_bytes_max,
        )
        diff = await self._ask(page, job)
        colours = await self._texts.colours(page.view, (old, new, start, is_alone), diff.files)
        rows = functools.partial(diff_rows, colours)
        return {"diff": diff, "old": old, "new": new, "is_alone": is_alone, "rows": rows}

    async def _ask(self, page: RepositoryPage, job: Query[_T]) -> _T:
        return await self._history.ask(
            page.view,
            type(job),
            lambda _: job,
            lambda _, answer: answer,
            self._api.read_timeout_s,
        )
