"""The pages of refs: branches, tags and the ref log."""

import dataclasses
import functools
import heapq
import itertools
from collections.abc import Iterable, Iterator
from sqlite3 import Connection
from typing import NamedTuple

from aiohttp import web

from quorepo.cluster.state.machine.schema.recovery import repository_cut
from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.objects import normal_path
from quorepo.rpc.edge.reads.ref_changes import LoggedChange, Start, are_forced, logged_changes
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.reads.visible_commits import url_name
from quorepo.rpc.features.web.commit_summaries import (
    CommitSummary,
    TagSummary,
    listed_summary_of,
    tag_summary_of,
)
from quorepo.rpc.features.web.page import RepositoryPage, Route
from quorepo.rpc.features.web.ref_choices import version_key
from quorepo.storage.errors import DamagedPack, LimitExceeded, Unavailable
from quorepo.storage.git.protocol.ref_table import RefRow, RefTable
from quorepo.storage.history.history_source import History
from quorepo.storage.history.revisions import peel
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE

_BRANCHES, _TAGS = b"refs/heads/", b"refs/tags/"
_VIEWS = ("blob", "blame", "commits", "lfs")
_ROWS = 50  # of a page
_SORTED_MAX = 5000  # more tags keep the order of their bytes, which costs nothing
_NUMBER_MAX = 2**62
_WITHOUT_PAGE = {None: "pruned", BLOB: "file", TREE: "folder"}


class ListedRef(NamedTuple):
    """One row in the list of branches or tags. `commit` is None for a tag of a tree or a blob."""

    full_name: bytes
    name: bytes
    spelled: bytes  # for links
    commit: CommitSummary | None
    tag: TagSummary | None  # of an annotated tag


@dataclasses.dataclass(eq=False, repr=False)
class RefLists:
    """Serves the web pages `branches`, `tags` and `ref-log`."""

    history: HistoryReads
    states: States
    visible_refs: VisibleRefs
    api: ApiSection

    def routes(self) -> list[Route]:
        """Returns the URL routes of the pages of branches, tags and the ref log. The ref log needs
        `write`: it shows what a force push took back.
        """
        return [
            Route("branches", functools.partial(self.refs, _BRANCHES)),
            Route("tags", functools.partial(self.refs, _TAGS)),
            Route("ref-log", self.ref_log, right="write"),
        ]

    async def refs(self, prefix: bytes, page: RepositoryPage) -> web.Response:
        """Serves the list of the branches or the tags whose names contain `?q=`.

        `?sort=date` puts the branch with the newest commit first. With `?view=` and `?path=`, which
        the revision chooser sets, each name leads to that page of that path.
        """
        route = page.param("view") if page.param("view") in _VIEWS else ""
        path = normal_path(page.param_bytes("path"))
        sort = "date" if prefix == _BRANCHES and page.param("sort") == "date" else ""
        view, wanted = page.view, page.param_bytes("q").strip()
        number = max(1, page.number("page", 1, _NUMBER_MAX // _ROWS))

        def read(history: History) -> tuple[int, list[ListedRef]]:
            table = view.refs_view().table.starting_with(prefix)
            rows = _matching(table, prefix, wanted.lower(), view.head)
            if sort:
                count = number * _ROWS + 1
                rows = iter(heapq.nsmallest(count, rows, key=lambda row: -history.date_of(row[1])))
            shown = itertools.islice(rows, (number - 1) * _ROWS, number * _ROWS + 1)
            return len(table), [_listed(history, view, prefix, row) for row in shown]

        count, refs = await self.history.read(view, read)
        return await page.render(
            "refs.html",
            refs=refs[:_ROWS],
            has_more=len(refs) > _ROWS,
            total=count,
            number=number,
            sort=sort,
            route=route or "tree",
            path=path,
            kept={"view": route.encode(), "path": path, "rev": page.kept_revision},
            wanted=wanted,
        )

    async def ref_log(self, page: RepositoryPage) -> web.Response:
        """Serves the ref log of all refs, or of `?ref=`; a short name may fit several refs."""
        view, wanted = page.view, page.param_bytes("ref").strip()
        is_full = wanted == b"HEAD" or wanted.startswith(b"refs/")
        prefixes = (b"",) if is_full else (_BRANCHES, _TAGS, b"refs/")
        names = [prefix + wanted for prefix in prefixes if wanted]
        start = (
            page.number("revision", view.row.counter + 1, _NUMBER_MAX),
            page.number("position", 0, _NUMBER_MAX),
        )
        hidden = self.visible_refs.hidden_from(page.identity)

        def read(state: Connection) -> tuple[list[LoggedChange], Start | None, int]:
            cut = repository_cut(state, view.repository_id)
            found = logged_changes(state, view, start, _ROWS, names, hidden)
            return *found, cut.time_ms if cut else 0

        changes, following, cut_ms = await self.states.in_group(view.group, read)
        marks = await are_forced(self.history, view, changes, self.api.read_timeout_s)
        return await page.render(
            "ref_log.html",
            changes=list(zip(changes, marks, strict=True)),
            kinds=await self._kinds(view, changes),
            following=following,
            cut_ms=cut_ms,
            wanted=wanted,
        )

    async def _kinds(self, view: RepositoryView, changes: list[LoggedChange]) -> dict[bytes, str]:
        """Says for each id that has no commit's page why: "pruned", "file" or "folder"."""
        oids = {oid for change in changes for oid in (change.old, change.new) if oid}

        def read(history: History) -> dict[bytes, str]:
            kinds = {oid: peel(history, oid)[1] for oid in oids if oid in history.objects}
            return {oid: _WITHOUT_PAGE[kinds.get(oid)] for oid in oids if kinds.get(oid) != COMMIT}

        try:
            return await self.history.read(view, read)
        except DamagedPack, LimitExceeded, Unavailable:
            return {}  # the log leads back from a mistake, so it must not fail for its labels


def _matching(table: RefTable, prefix: bytes, wanted: bytes, head: bytes) -> Iterator[RefRow]:
    """The default branch and then the others by name; or the tags, the highest version first."""
    blocks = table.blocks[::-1] if prefix == _TAGS else table.blocks
    # Only a block that has the text somewhere is parsed.
    lists = (block.counted_rows() for block in blocks if wanted in block.stored.lower())
    if prefix == _TAGS:
        rows: Iterable[RefRow] = (row for some in lists for row in reversed(some))
        if len(table) <= _SORTED_MAX:
            rows = sorted(rows, key=lambda row: version_key(row[0]), reverse=True)
    else:
        others = (row for some in lists for row in some if row[0] != head)
        rows = itertools.chain(filter(None, [table.find(head)]), others)
    return (row for row in rows if wanted in row[0][len(prefix) :].lower())


def _listed(history: History, view: RepositoryView, prefix: bytes, row: RefRow) -> ListedRef:
    name, oid, peeled = row
    is_commit = history.objects.object_type(peeled or oid) == COMMIT
    return ListedRef(
        name,
        name.removeprefix(prefix),
        url_name(view, name),
        listed_summary_of(history, peeled or oid) if is_commit else None,
        tag_summary_of(history, oid) if peeled else None,
    )
