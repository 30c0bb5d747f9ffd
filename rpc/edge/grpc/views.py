"""How fresh the pages of a listing are.

The first page is as fresh as it was asked to be. Each of the others shows a state at least as new
as the page before, which its token names: a leader is asked only where this node is behind that.
Must not know what is listed.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from quorepo.rpc.edge.access.visible_refs import shown_to
from quorepo.rpc.edge.callbacks.previews import PreviewReader
from quorepo.rpc.edge.context import EdgeContext
from quorepo.rpc.edge.grpc.conversions import check_ancestor, confirm, open_view
from quorepo.rpc.edge.grpc.error_status import Context
from quorepo.rpc.edge.grpc.interceptor import caller
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.errors import InvalidArgument
from quorepo.storage.names import normalize_path
from quorepo.v1 import common_pb2

_SEEN = b"\0"  # before what was applied, in the token of a listing that spans repositories
_POSITIONS = re.compile(rb"[0-9]{1,9}:[0-9]{1,18}(,[0-9]{1,9}:[0-9]{1,18})*")


async def open_page(
    edge: EdgeContext,
    context: Context,
    path: str,
    consistency: common_pb2.Consistency,
    token: Mapping[str, Any] | None,
) -> RepositoryView:
    """`open_view` for a page; `token` is what `decoded_page` gave."""
    seen = None if token is None else token.get("seen")
    is_preview = isinstance(caller().voucher, PreviewReader)
    if not seen or is_preview:
        return await open_view(edge, context, path, consistency)
    if max(seen) >= 2**64:
        raise InvalidArgument("page_token is not a token of this service")
    view = None
    if consistency.WhichOneof("level") in (None, "linearizable"):
        view = await edge.reads.find(normalize_path(path), consistency="local")
    if view is not None and [view.row.incarnation, view.row.counter] >= seen:
        view = shown_to(edge, caller(), view)
    else:
        view = await open_view(edge, context, path, consistency)
    await check_ancestor(edge, view, common_pb2.Revision(incarnation=seen[0], counter=seen[1]))
    return view


async def confirm_page(
    edge: EdgeContext, context: Context, consistency: common_pb2.Consistency, key: bytes
) -> str:
    """`confirm` for a page of a listing that spans repositories. `key` is what its token holds
    (`spanning_key`); gives after which row it begins."""
    after, _, seen = key.partition(_SEEN)
    if (
        consistency.WhichOneof("level") not in (None, "linearizable")
        or not seen
        or not await edge.reads.has_applied(_positions(seen))
    ):
        await confirm(edge, context, consistency)
    return after.decode("utf-8", "replace")


async def spanning_key(edge: EdgeContext, after: str) -> bytes:
    """What continues a listing: the last row's key, and what was applied here by now. For a node
    that knows of no more than keys it is just behind that row."""
    applied = await edge.reads.applied()
    seen = ",".join(f"{group}:{index}" for group, index in sorted(applied.items()))
    return after.encode() + _SEEN + seen.encode("ascii")


def _positions(seen: bytes) -> dict[int, int]:
    if not _POSITIONS.fullmatch(seen):
        raise InvalidArgument("page_token is not a token of this service")
    pairs = (pair.split(b":") for pair in seen.split(b","))
    return {int(group): int(index) for group, index in pairs}
