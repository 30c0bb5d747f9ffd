"""The pages of commits: the history, one commit, and the comparison of two commits."""

import functools
import itertools
from collections.abc import Callable
from typing import Any

from aiohttp import web

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.lfs.files import LfsFiles
from quorepo.rpc.edge.reads.history import HistoryReads, head_of
from quorepo.rpc.edge.reads.objects import normal_path
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.visible_commits import VisibleCommits, default_name, is_ref
from quorepo.rpc.features.web.changed_words import ChangedWords
from quorepo.rpc.features.web.commit_notes import NOTES_REF, notes_of
from quorepo.rpc.features.web.commit_summaries import listed_summary_of, summary_of
from quorepo.rpc.features.web.compared_heads import ComparedHeads, compared, repository_prefix
from quorepo.rpc.features.web.diff_pictures import diff_pictures
from quorepo.rpc.features.web.diff_rows import diff_rows
from quorepo.rpc.features.web.downloads import Downloads
from quorepo.rpc.features.web.file_texts import FileTexts
from quorepo.rpc.features.web.merge_previews import MergePreviews
from quorepo.rpc.features.web.page import RepositoryPage, Route
from quorepo.rpc.features.web.ref_choices import ref_choices
from quorepo.storage.history.diff.diff_pages import PageOfDiff
from quorepo.storage.history.history_jobs import Query
from quorepo.storage.history.history_source import History, UnstoredTree
from quorepo.storage.history.log.log_walk import LogQuery
from quorepo.storage.history.queries import Diverging, LogWithPaths, Page

_COMMITS = 40  # of a page
_NUMBER_MAX = 10**7  # of a page, and of a file in a diff
_FILES_MAX = 100
_LINES_MAX = 3000  # no file begins on a page that has so many
_FILE_LINES_MAX = 800
_ALONE_LINES_MAX = 20_000  # of a file that has a page to itself
_LINE_BYTES_MAX = 2000
_ALONE_LINE_BYTES_MAX = 100_000
_CONTEXT_LINES = 3
_MORE_CONTEXT_LINES = 20
_CONTEXT_LINES_MAX = 100
_DAY_S = 86_400


class HistoryPages:
    """Serves the web pages `commits/REV/PATH`, `commit/REV` and `compare/BASE...HEAD`."""

    def __init__(
        self,
        commits: VisibleCommits,
        downloads: Downloads,
        heads: ComparedHeads,
        history: HistoryReads,
        lfs_files: LfsFiles,
        previews: MergePreviews,
        reads: Reads,
        texts: FileTexts,
        api: ApiSection,
    ) -> None:
        self._downloads = downloads
        self._heads = heads
        self._history = history
        self._lfs_files = lfs_files
        self._previews = previews
        self._reads = reads
        self._texts = texts
        self._api = api
        self._commits = commits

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
        log = await self._log(page, page.view, query)
        days = itertools.groupby(log["commits"], lambda one: one.committer.time // _DAY_S * _DAY_S)
        return await page.render(
            "commits.html",
            at=at,
            choices=await ref_choices(self._reads.states, page.view),
            days=[(day, list(commits)) for day, commits in days],
            here=functools.partial(page.url, "commits", at.name, path),
            **log,
        )

    async def commit(self, page: RepositoryPage) -> web.StreamResponse:
        """Serves the page of one commit, with its diff against one of its parents."""
        view = page.view
        oid = (await self._commits.named(view, page.rest, may_write=page.may_write)).commit
        if page.param("format") == "raw":
            return await self._downloads.raw_commit(page, oid)

        commit = await self._history.read(view, lambda it: summary_of(it, oid), small=True)
        parent = max(1, page.number("parent", 1, max(1, len(commit.parents))))
        notes = await self._history.read(view, lambda it: notes_of(it, view, oid), small=True)

        old = commit.parents[parent - 1] if commit.parents else b""
        here = functools.partial(page.url, "commit", oid.hex(), parent=parent if parent > 1 else "")
        downloaded = (
            ("compare", f"{old.hex()}..{oid.hex()}") if parent > 1 else ("commit", oid.hex())
        )
        return await page.render(
            "commit.html",
            download_url=page.url(*downloaded),
            commit=commit,
            parent=parent,
            notes=notes,
            notes_ref=NOTES_REF,
            head_url=page.url,
            reviewed_ref=page.rest if is_ref(view, page.rest) else b"",
            **await self._diff(page, view, old, oid, here),
        )

    async def compare(self, page: RepositoryPage) -> web.Response:
        """Serves the compare page.

        Three dots show what a merge of HEAD would change in BASE; two dots compare directly.
        HEAD may be in another repository, which then has the pages of its commits and files.
        """
        if not page.rest and (asked := page.param_bytes("head").strip()):
            base = page.param_bytes("base").strip() or b"HEAD"
            dots = b".." if page.param("direct") else b"..."
            return page.redirect(page.url("compare", base + dots + asked))

        choices, default = await ref_choices(self._reads.states, page.view), default_name(page.view)
        dots, (base, head) = compared(page.rest, default)
        names = default if base == b"HEAD" else base, head if page.rest else b""
        values: dict[str, Any] = {"choices": choices, "dots": dots, "names": names, "ends": None}
        page.form = "compare.html", values
        found = await self._comparison(page, dots, names) if page.rest else {}
        return await page.render("compare.html", **values | found)

    async def _comparison(
        self, page: RepositoryPage, dots: bytes, names: tuple[bytes, bytes]
    ) -> dict[str, Any]:
        """The values for `compare.html`. Its links are pinned, because a push renumbers files."""
        ends = await self._heads.ends(page, names)
        base, head, place = ends.base, ends.head, repository_prefix(names[1])
        is_later = bool(page.param("start") or page.param("file"))
        preview = await self._previews.of(head.view, base, head.commit, dots, warns=not is_later)
        ahead, behind = await self._ask(head.view, Diverging(head.commit, base, 0))

        # The files' numbers also depend on the trial merge, which may time out only once.
        merged = "1" if preview.merged else ""
        is_renumbered = is_later and page.param("at") and page.param("merged") != merged
        here = functools.partial(page.url, "compare", dots.join(names), at=ends.pin, merged=merged)

        base_id, head_id = base.hex().encode(), head.commit.hex().encode()
        base_name, head_name = (base_id, head_id) if ends.moves else names
        if head.view is not page.view:
            base_name = f"{page.path}:".encode() + base_name
        head_url = functools.partial(page.urls.repository, head.path)
        return {
            "ends": ends,
            "ahead": ahead,
            "behind": behind,
            "preview": preview,
            "is_direct": dots == b".." or not preview.is_related,
            "is_renumbered": is_renumbered,
            "head_url": head_url,
            "reviewed_ref": names[1] if is_ref(page.view, names[1]) else b"",
            "reversed_url": head_url("compare", head_name.removeprefix(place) + b"..." + base_name),
            "direct_url": page.url("compare", b"..".join(names), at=ends.pin),
            "download_url": page.url("compare", base_id + dots + place + head_id),
            **await self._log(page, head.view, LogQuery((head.commit,), (base,))),
            **await self._diff(page, head.view, preview.old, head.commit, here, preview.merged),
        }

    async def _log(
        self, page: RepositoryPage, view: RepositoryView, query: LogQuery
    ) -> dict[str, Any]:
        """The values for the macros of `commit_list.html`."""
        number = max(1, page.number("page", 1, _NUMBER_MAX))
        job = LogWithPaths(query, (number - 1) * _COMMITS, _COMMITS)

        def finish(history: History, found: Page[tuple[bytes, bytes]]) -> dict[str, Any]:
            commits = [listed_summary_of(history, oid) for oid, _ in found.items]
            paths = dict(found.items)
            return {
                "commits": commits,
                "followed": paths,
                "has_older": found.more,
                "number": number,
            }

        timeout_s = self._api.read_timeout_s
        return await self._history.ask(view, LogWithPaths, lambda _: job, finish, timeout_s)

    async def _diff(
        self,
        page: RepositoryPage,
        view: RepositoryView,
        old: bytes,
        new: bytes,
        here: Callable[..., str],
        merged: UnstoredTree | None = None,
    ) -> dict[str, Any]:
        """The values for `diff.html`. `?file=N` shows more of one file; `?start=N` pages.

        `here` builds the page's URL. The one among the values keeps `?w=` and `?context=`.
        """
        ignores_space = bool(page.number("w", 0, 1))
        context = page.number("context", _CONTEXT_LINES, _CONTEXT_LINES_MAX)
        is_alone = bool(page.param("file"))
        forces_text = is_alone and bool(page.number("text", 0, 1))
        start = page.number("file" if is_alone else "start", 0, _NUMBER_MAX)
        job = PageOfDiff(
            old,
            new,
            start,
            files_max=1 if is_alone else _FILES_MAX,
            lines_max=_LINES_MAX,
            file_lines_max=_ALONE_LINES_MAX if is_alone else _FILE_LINES_MAX,
            line_bytes_max=_ALONE_LINE_BYTES_MAX if is_alone else _LINE_BYTES_MAX,
            diff_file_bytes_max=self._api.diff_file_bytes_max,
            context_lines=context,
            ignores_space=ignores_space,
            merged=merged,
            lists_later=not (start or is_alone),
            forces_text=forces_text,
        )
        diff = await self._ask(view, job)
        key = old, merged.oid if merged else new, start, is_alone, context, ignores_space
        colours = await self._texts.colours(view, (key, forces_text), diff.files, merged)
        pictures = {} if forces_text else await diff_pictures(self._lfs_files, view, diff.files)

        here = functools.partial(
            here, w=1 if ignores_space else "", context="" if context == _CONTEXT_LINES else context
        )
        steps = (_MORE_CONTEXT_LINES, _CONTEXT_LINES_MAX)
        return {
            "diff": diff,
            "pictures": pictures,
            "old": old,
            "new": new,
            "is_alone": is_alone,
            "forces_text": forces_text,
            "ignores_space": ignores_space,
            "more_context": next((step for step in steps if step > context), 0),
            "has_more_context": context > _CONTEXT_LINES,
            "here": here,
            "rows": functools.partial(
                diff_rows, colours, ChangedWords(ignores_space=ignores_space)
            ),
        }

    async def _ask[T](self, view: RepositoryView, job: Query[T]) -> T:
        return await self._history.ask(
            view,
            type(job),
            lambda _: job,
            lambda _, answer: answer,
            self._api.read_timeout_s,
        )
