"""The reading methods of RefService: lists, single refs, ancestry of refs."""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Sequence
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from quorepo.cluster.state.reader import StateReader
from quorepo.rpc.edge_context import EdgeContext
from quorepo.rpc.grpc.commit_walks import commit_named
from quorepo.rpc.grpc.conversions import PageKey, open_view, page_size, revision_message
from quorepo.rpc.grpc.error_status import Context
from quorepo.rpc.grpc.interceptor import caller
from quorepo.rpc.grpc.listings import open_page
from quorepo.rpc.grpc.read_messages import (
    check_count,
    decoded_page,
    encoded_page,
    fitting,
    read_timeout_s,
)
from quorepo.rpc.reads.history import HistoryReads, head_of, resolve
from quorepo.rpc.reads.repository_view import RepositoryView
from quorepo.storage.errors import InvalidArgument, NotFound
from quorepo.storage.git.commit_graph import parse_commit
from quorepo.storage.git.ref_table import Block
from quorepo.storage.history.history_source import History
from quorepo.storage.history.revisions import shown
from quorepo.storage.packs.pack_set import COMMIT
from quorepo.v1 import ref_pb2

__all__ = ["RefReadMethods"]

_PAGE_SIZE, _PAGE_SIZE_MAX = 100, 10_000
_DATE = struct.Struct(">q")
_MOVED = b"\xff"  # before a name in a page token: behind every date
_REVISIONS = struct.Struct(">QQQ")  # incarnation, counters of the first page and of the last one
_CHANGES_MAX = 10_000  # of refs between two pages that are looked through

# (name, id, what a tag leads to)
_Row = tuple[bytes, bytes, bytes | None]

# Revisions share the blocks in which nothing changed, and so their encodings.
_encoded_blocks: WeakKeyDictionary[Block, bytes] = WeakKeyDictionary()


class _Page(NamedTuple):
    response: ref_pb2.ListRefsResponse  # with its refs alone
    last: bytes  # the key of its last ref; empty when no page follows
    revisions: bytes = b""  # see `_left_by_date`


class RefReadMethods:
    """A part of RefService."""

    _edge: EdgeContext
    _history: HistoryReads

    async def ListRefs(
        self, request: ref_pb2.ListRefsRequest, context: Context
    ) -> ref_pb2.ListRefsResponse:
        """A page of refs; the next page continues after the last ref in the order that was asked
        for, whatever was written (by date: see `_left_by_date`). The token holds what the filters
        named."""
        self._edge.authenticator.authorize(caller(), "read", request.repository)
        key = PageKey(
            *("refs", request.repository, request.prefix, request.pointing_at),
            *(request.containing, f"{request.order}{request.descending}"),
        )
        token = decoded_page(key, request.page_token, ("after", "first", "target", "commit"))
        size = page_size(request.page_size, _PAGE_SIZE, _PAGE_SIZE_MAX)
        if request.order not in ref_pb2.RefOrder.values():
            raise InvalidArgument(f"order {request.order} is unknown")
        view = await open_page(self._edge, context, request.repository, request.consistency, token)
        start = token or await self._start(view, request)
        after, first, target = (bytes.fromhex(start[name]) for name in ("after", "first", "target"))
        containing = None
        if start["commit"]:
            name = start["commit"].encode()
            containing = await self._containing(context, view, name, request.prefix)
        by_date = request.order == ref_pb2.REF_ORDER_COMMITTER_DATE

        def chosen(history: History) -> _Page:
            rows = _rows(view, request.prefix)
            if containing is not None:
                rows = [row for row in rows if (row[2] or row[1]) in containing]
            if target:
                rows = [row for row in rows if target in row[1:]]
            if by_date:
                left, revisions = _left_by_date(
                    history, view, rows, after, first, request.descending
                )
            else:
                left, revisions = _left_by_name(rows, after, request.descending), b""
            refs = [_ref_message(*row) for _, row in left[:size]]
            count = fitting(refs)
            last = left[count - 1][0] if len(left) > count else b""
            return _Page(ref_pb2.ListRefsResponse(refs=refs[:count]), last, revisions)

        def read(history: History) -> ref_pb2.ListRefsResponse:
            if by_date or containing is not None or target:
                response, last, revisions = chosen(history)
            else:
                response, last, revisions = _page_by_name(view, request, after, size)
            if last:
                following = {**start, "after": last.hex(), "first": revisions.hex()}
                response.next_page_token = encoded_page(key, following, view)
            response.head = view.head
            response.revision.CopyFrom(revision_message(view))
            return response

        return await self._history.read(view, read)

    async def _start(
        self, view: RepositoryView, request: ref_pb2.ListRefsRequest
    ) -> dict[str, str]:
        """Of the first page: what the filters name, which keeps its meaning when branches move."""
        named = {"after": "", "first": "", "target": "", "commit": ""}

        def read(history: History) -> dict[str, str]:
            if request.pointing_at:
                named["target"] = resolve(history, view, request.pointing_at).hex()
            if request.containing:
                named["commit"] = commit_named(history, view, request.containing).hex()
            return named

        if request.pointing_at or request.containing:
            await self._history.read(view, read)
        return named

    async def GetRef(
        self, request: ref_pb2.GetRefRequest, context: Context
    ) -> ref_pb2.GetRefResponse:
        """One ref by its full name, or `HEAD`."""
        self._edge.authenticator.authorize(caller(), "read", request.repository)
        view = await open_view(self._edge, context, request.repository, request.consistency)
        is_head = request.name == b"HEAD"
        if is_head and view.row.detached_head is not None:
            detached = ref_pb2.Ref(name=b"HEAD", oid=view.row.detached_head.hex())
            return ref_pb2.GetRefResponse(ref=detached, revision=revision_message(view))
        name = (view.head or b"") if is_head else request.name
        if view.knows_refs:
            row = view.refs_view().table.find(name)
        else:
            row = await self._edge.reads.in_thread(lambda: view.refs_view().table.find(name))
        if row is None:
            raise NotFound(
                f"ref {shown(request.name)} of {view.path!r} does not exist", missing="ref"
            )
        ref = _ref_message(*row)
        if is_head:
            ref.name, ref.symbolic_target = b"HEAD", name
        return ref_pb2.GetRefResponse(ref=ref, revision=revision_message(view))

    async def CheckRefExists(
        self, request: ref_pb2.CheckRefExistsRequest, context: Context
    ) -> ref_pb2.CheckRefExistsResponse:
        """Whether there is such a ref; HEAD exists when its branch does."""
        self._edge.authenticator.authorize(caller(), "read", request.repository)
        if not request.name:
            raise InvalidArgument("name must not be empty")
        view = await open_view(self._edge, context, request.repository, request.consistency)
        exists = request.name in view.refs
        if request.name == b"HEAD":
            exists = head_of(view) is not None
        return ref_pb2.CheckRefExistsResponse(exists=exists, revision=revision_message(view))

    async def GetDefaultBranch(
        self, request: ref_pb2.GetDefaultBranchRequest, context: Context
    ) -> ref_pb2.GetDefaultBranchResponse:
        """What HEAD points to."""
        self._edge.authenticator.authorize(caller(), "read", request.repository)
        view = await open_view(self._edge, context, request.repository, request.consistency)
        oid = head_of(view)
        return ref_pb2.GetDefaultBranchResponse(
            name=view.head or b"",
            oid=oid.hex() if oid else "",
            revision=revision_message(view),
        )

    async def FindMergeBase(
        self, request: ref_pb2.FindMergeBaseRequest, context: Context
    ) -> ref_pb2.FindMergeBaseResponse:
        """All best common ancestors."""
        self._edge.authenticator.authorize(caller(), "read", request.repository)
        if len(request.commits) < 2:
            raise InvalidArgument(f"a merge base needs two commits, got {len(request.commits)}")
        check_count(self._edge.config.api, len(request.commits), "commits")
        view = await open_view(self._edge, context, request.repository, request.consistency)

        def prepare(history: History) -> dict[str, Any]:
            commits = [commit_named(history, view, name) for name in request.commits]
            return {"commits": [oid.hex() for oid in commits]}

        def finish(history: History, found: dict[str, Any]) -> ref_pb2.FindMergeBaseResponse:
            return ref_pb2.FindMergeBaseResponse(
                oids=found["oids"], revision=revision_message(view)
            )

        timeout_s = read_timeout_s(self._edge, context)
        return await self._history.ask(view, "merge_bases", prepare, finish, timeout_s)

    async def ListRefsContaining(
        self, request: ref_pb2.ListRefsContainingRequest, context: Context
    ) -> ref_pb2.ListRefsContainingResponse:
        """A page of the refs that reach a commit."""
        self._edge.authenticator.authorize(caller(), "read", request.repository)
        key = PageKey("containing", request.repository, request.commit, request.prefix)
        token = key.key(request.page_token)
        size = page_size(request.page_size, _PAGE_SIZE, self._edge.config.api.page_size_max)
        if not request.commit:
            raise InvalidArgument("commit must not be empty")
        view = await open_view(self._edge, context, request.repository, request.consistency)
        # The token holds the commit, and the last name: a branch that moves changes nothing.
        width = view.object_format.hash_bytes
        if token and len(token) <= width:
            raise InvalidArgument("page_token is not a token of this service")
        after = token[width:]
        if token:
            target = token[:width]
        else:
            target = await self._history.read(
                view, lambda history: commit_named(history, view, request.commit)
            )
        name = target.hex().encode()
        containing = await self._containing(context, view, name, request.prefix)

        def read(history: History) -> ref_pb2.ListRefsContainingResponse:
            rows = [
                row
                for row in _rows(view, request.prefix)
                if row[0] > after and (row[2] or row[1]) in containing
            ]
            refs = [_ref_message(*row) for row in rows[:size]]
            count = fitting(refs)
            more = len(rows) > count
            return ref_pb2.ListRefsContainingResponse(
                refs=refs[:count],
                next_page_token=key.token(target + rows[count - 1][0]) if more else "",
                revision=revision_message(view),
            )

        return await self._history.read(view, read)

    async def _containing(
        self, context: Context, view: RepositoryView, revision: bytes, prefix: bytes
    ) -> set[bytes]:
        """The commits under refs with a prefix that reach what a revision names."""

        def prepare(history: History) -> dict[str, Any]:
            target = commit_named(history, view, revision)
            ends = {row[2] or row[1] for row in _rows(view, prefix)}
            tips = [oid for oid in ends if history.objects.object_type(oid) == COMMIT]
            return {"target": target.hex(), "tips": [oid.hex() for oid in tips]}

        def finish(history: History, found: dict[str, Any]) -> set[bytes]:
            return {bytes.fromhex(oid) for oid in found["tips"]}

        timeout_s = read_timeout_s(self._edge, context)
        return await self._history.ask(view, "containing", prepare, finish, timeout_s)


def _rows(view: RepositoryView, prefix: bytes) -> list[_Row]:
    return list(view.refs_view().table.starting_with(prefix))


def _page_by_name(
    view: RepositoryView, request: ref_pb2.ListRefsRequest, after: bytes, size: int
) -> _Page:
    """Joined from blocks that were encoded before, so Python touches no single ref."""
    table = view.refs_view().table.page(request.prefix, after, size + 1, request.descending)
    encoded = b"".join(map(_encoded_refs, table.blocks))
    response = ref_pb2.ListRefsResponse.FromString(encoded)
    if request.descending:
        response.refs.reverse()
    size = min(size, fitting(response.refs, len(encoded)))
    del response.refs[size:]
    return _Page(response, response.refs[-1].name if len(table) > size else b"")


def _encoded_refs(block: Block) -> bytes:
    encoded = _encoded_blocks.get(block)
    if encoded is None:
        message = ref_pb2.ListRefsResponse()
        for name, oid, peeled in block.rows():
            message.refs.add(name=name, oid=oid.hex(), peeled_oid=peeled.hex() if peeled else None)
        encoded = _encoded_blocks[block] = message.SerializeToString()
    return encoded


def _left_by_name(rows: Sequence[_Row], after: bytes, descending: bool) -> list[tuple[bytes, _Row]]:
    """What is left behind the last page, each with its key."""
    if descending:
        return [(row[0], row) for row in reversed(rows) if not after or row[0] < after]
    return [(row[0], row) for row in rows if row[0] > after]


def _left_by_date(
    history: History,
    view: RepositoryView,
    rows: Sequence[_Row],
    after: bytes,
    revisions: bytes,
    descending: bool,
) -> tuple[list[tuple[bytes, _Row]], bytes]:
    """The same by date, and the `revisions` of the next page.

    First come the refs that nobody changed since the first page: their order stands still. Then,
    by name, those that were changed: pages may have passed them over. So no ref is left out, none
    comes more than twice, and the list ends whatever is written. Where nobody can tell which were
    changed, all may have been: what follows is a list by name.
    """
    now = view.row
    found = _moved_since(view, revisions) if after else (now.counter, {})
    if found is None:
        following, moved = b"", {row[0]: True for row in rows}
    else:
        following, moved = _REVISIONS.pack(now.incarnation, found[0], now.counter), found[1]
    changed = [(_MOVED + row[0], row) for row in rows if moved.get(row[0])]
    if after.startswith(_MOVED):
        return [pair for pair in changed if pair[0] > after], following
    dated = [(_date_key(history, row), row) for row in rows if row[0] not in moved]
    if after:
        dated = [pair for pair in dated if (pair[0] < after if descending else pair[0] > after)]
    return sorted(dated, reverse=descending) + changed, following


def _moved_since(view: RepositoryView, revisions: bytes) -> tuple[int, dict[bytes, bool]] | None:
    """The counter of the first page, and the refs that were changed since, by name: whether that
    page's revision had them. Reads the state.

    None when it can't be told: too many changes, another incarnation, a picture older than that
    of the last page (a `local` read of another node), a token of an older version, or one of a
    page that could not tell it.
    """
    now = view.row
    if len(revisions) != _REVISIONS.size:
        return None
    incarnation, first, last = _REVISIONS.unpack(revisions)
    if incarnation != now.incarnation or not first <= last <= now.counter:
        return None
    with contextlib.closing(StateReader(view.layout)) as reader:
        changes = reader.ref_changes(view.repository_id, first, _CHANGES_MAX + 1)
    if len(changes) > _CHANGES_MAX:
        return None
    moved: dict[bytes, bool] = {}
    for change in changes:
        if change.counter <= now.counter:
            moved.setdefault(change.name, change.old_oid is not None)
    return first, moved


def _date_key(history: History, row: _Row) -> bytes:
    oid = row[2] or row[1]
    kind, content = history.objects.get(oid)
    date = -1
    if kind == COMMIT:
        date = min(parse_commit(content, oid, history.hash_bytes).date, 2**62)
    return _DATE.pack(date + 1) + row[0]


def _ref_message(name: bytes, oid: bytes, peeled: bytes | None) -> ref_pb2.Ref:
    return ref_pb2.Ref(name=name, oid=oid.hex(), peeled_oid=peeled.hex() if peeled else "")
