"""The page that searches the contents or the names of the files of one commit."""

import dataclasses
import itertools
import re
from typing import Any, NamedTuple

from aiohttp import web

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.reads.history import HistoryReads, head_of
from quorepo.rpc.edge.reads.objects import entry_at, normal_path
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.visible_commits import VisibleCommits, default_name
from quorepo.rpc.features.web.locations import pointer_of
from quorepo.rpc.features.web.page import RepositoryPage, Route
from quorepo.rpc.features.web.ref_choices import ref_choices
from quorepo.storage.errors import InvalidArgument, LimitExceeded, NotFound
from quorepo.storage.history.history_source import History
from quorepo.storage.history.queries import NamedFiles, Page, Search
from quorepo.storage.history.revisions import shown
from quorepo.storage.history.search import Match

_KINDS = {"text": "Text", "regex": "Regular expression", "names": "File names"}
_FIELDS = ("q", "in", "rev", "path", "case")  # of the form
_FOUND_MAX = 200
_WORDS_MAX = 16
_LINE_MAX = 10**9
_SHOWN_LENGTH = 120  # before a match, and after it
_PHONE_COLUMNS = 30  # of code, that the narrowest screen shows without scrolling


class _Hit(NamedTuple):
    """A matching line's number, and the text around its first match."""

    number: int
    before: str
    match: str
    after: str

    @property
    def late_match(self) -> bytes:
        """The start of the match, if a file's page may have to scroll sideways to it."""
        is_late = len((self.before + self.match).expandtabs(4)) > _PHONE_COLUMNS
        return self.match[:_PHONE_COLUMNS].encode(errors="surrogateescape") if is_late else b""


class _File(NamedTuple):
    path: bytes
    hits: list[_Hit]  # none in a search for names
    is_pointer: bool = False  # of an LFS file


@dataclasses.dataclass(eq=False, repr=False)
class SearchPage:
    """Serves a repository's file search: `search?q=TEXT&in=KIND&rev=REV&path=FOLDER&case=on`.

    A later page adds `at=COMMIT&after=PATH&line=N`, so a push in between makes it skip nothing.
    """

    commits: VisibleCommits
    history: HistoryReads
    reads: Reads
    api: ApiSection

    def routes(self) -> list[Route]:
        """Returns the routes that `Site` registers."""
        return [Route("search", self.search)]

    async def search(self, page: RepositoryPage) -> web.Response:
        """Serves the search page. An error keeps the form, so that the visitor can correct it."""
        view = page.view
        choices = await ref_choices(self.reads.states, view)
        rev = page.param_bytes("rev").strip() or default_name(view)
        is_empty = not view.refs and head_of(view) is None
        values: dict[str, Any] = {"found": None, "problem": None}
        status = 200
        if page.param_bytes("q").strip() and not is_empty:
            try:
                values |= await self._results(page, rev)
            except (InvalidArgument, LimitExceeded, NotFound) as error:
                values["problem"], status = error, 404 if isinstance(error, NotFound) else 400
                if error.metadata.get("missing") == "revision":
                    values["at"] = None  # the tabs must not keep it
        return await page.render(
            "search.html",
            status,
            kinds=_KINDS,
            choices=choices,
            rev=rev,
            is_empty=is_empty,
            **values,
        )

    async def _results(self, page: RepositoryPage, rev: bytes) -> dict[str, Any]:
        """Runs the search, and returns the template's values for one page of results."""
        view, kind = page.view, page.param("in", "text")
        if kind not in _KINDS:
            raise InvalidArgument(f"'in' must be one of {', '.join(_KINDS)}")

        commit = tip = (await self.commits.named(view, rev, may_write=page.may_write)).commit
        if (pinned := page.param_bytes("at")) and pinned != tip.hex().encode():
            commit = await self._pinned_commit(page, pinned)

        names = page.param_bytes("path").strip().strip(b"/").split(b"/")
        folder = normal_path(b"/".join(name for name in names if name != b"."))
        tree = await self.history.read(
            view, lambda history: _root_with(history, commit, folder, rev), small=True
        )
        find = self._names if kind == "names" else self._lines
        found = await find(page, tree, folder)

        form = {name: page.param_bytes(name) for name in _FIELDS}
        next_url = ""
        if found.more:
            path, hits, _ = found.items[-1]
            line = hits[-1].number if hits else ""
            next_url = page.url("search", **form, at=commit.hex(), after=path, line=line)
        return {
            "found": found,
            "has_moved": commit != tip,
            "searched": rev if commit == tip else commit.hex(),
            "first_url": page.url("search", **form) if page.param("after") else "",
            "next_url": next_url,
        }

    async def _pinned_commit(self, page: RepositoryPage, name: bytes) -> bytes:
        """Resolves the commit that a search's first page was made of. Raises NotFound."""
        try:
            return (await self.commits.named(page.view, name, may_write=page.may_write)).commit
        except NotFound:
            raise NotFound(
                "the commit of its first page is no longer available",
                next_step="the branch may have been force-pushed. Press Search to start again",
            ) from None

    async def _lines(self, page: RepositoryPage, tree: bytes, folder: bytes) -> Page[_File]:
        api = self.api
        query = Search(
            tree=tree,
            pattern=page.param_bytes("q"),
            regular_expression=page.param("in") == "regex",
            ignore_case=not page.param("case"),
            paths=[folder] if folder else [],
            matches_max=min(_FOUND_MAX, api.search_matches_max),
            search_bytes_max=api.search_bytes_max,
            search_cpu_s=api.search_cpu_s,
            after=(page.param_bytes("after"), page.number("line", 0, _LINE_MAX)),
            with_context=True,
        )

        def finish(history: History, found: Page[Match]) -> Page[_File]:
            files = itertools.groupby(found.items, lambda match: (match.path, match.oid))
            items = [
                _File(path, list(map(_hit_of, matches)), pointer_of(history, oid) is not None)
                for (path, oid), matches in files
            ]
            has_more = found.truncated_by == "matches_max"
            return Page(items, has_more, "" if has_more else found.truncated_by)

        return await self.history.ask(
            page.view, Search, lambda _: query, finish, api.read_timeout_s
        )

    async def _names(self, page: RepositoryPage, tree: bytes, folder: bytes) -> Page[_File]:
        words = [re.sub(rb"^\.?/(?=.)", b"", word) for word in page.param_bytes("q").split()]
        if len(words) > _WORDS_MAX:
            raise InvalidArgument(f"a file name search accepts at most {_WORDS_MAX} words")
        query = NamedFiles(tree, folder, words, _FOUND_MAX, page.param_bytes("after"))

        def finish(_: History, found: Page[bytes]) -> Page[_File]:
            return Page([_File(path, []) for path in found.items], found.more)

        return await self.history.ask(
            page.view, NamedFiles, lambda _: query, finish, self.api.read_timeout_s
        )


def _root_with(history: History, commit: bytes, folder: bytes, rev: bytes) -> bytes:
    """Returns a commit's tree. Raises NotFound if it lacks the folder."""
    root = history.root_of(commit)[1]
    try:
        entry_at(history, root, folder)
    except NotFound:
        step = "write a folder's path without wildcards" if b"*" in folder else "check its spelling"
        raise NotFound(f"{shown(rev)} has no folder {shown(folder)}", next_step=step) from None
    return root


def _hit_of(match: Match) -> _Hit:
    assert match.around is not None
    # The template spells out bytes that are not UTF-8.
    before, text, after = (part.decode(errors="surrogateescape") for part in match.around)
    after = after.removesuffix("\r")
    return _Hit(
        match.line_number,
        "…" * (len(before) > _SHOWN_LENGTH) + before[-_SHOWN_LENGTH:],
        text if after else text.removesuffix("\r"),
        after[:_SHOWN_LENGTH] + "…" * (len(after) > _SHOWN_LENGTH),
    )
