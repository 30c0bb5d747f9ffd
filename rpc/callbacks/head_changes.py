"""Asks callbacks about a change of HEAD, which is no transaction and does not pass the gate."""

from __future__ import annotations

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.access.rights import Place
from quorepo.rpc.callbacks.previews import Preview
from quorepo.rpc.callbacks.records import callbacks_on
from quorepo.rpc.callbacks.ref_changes import RefQuestion, refusal_by
from quorepo.rpc.edge_context import EdgeContext
from quorepo.rpc.reads.repository_view import RepositoryView
from quorepo.rpc.writes.origin import Origin
from quorepo.rpc.writes.rule_checks import RefsRefused

__all__ = ["ask_about_head"]


async def ask_about_head(
    edge: EdgeContext, origin: Origin, view: RepositoryView, change: log_pb2.SetHead
) -> None:
    """Makes `change` expect the HEAD that the callbacks were told of.

    Raises: RefsRefused, Unavailable, and what `Visit.require` raises.
    """
    place = Place(view.path, view.repository_id)
    callbacks = callbacks_on(edge.guard.directory, place.scopes)
    if not callbacks or await edge.reads.kept(view.group, origin.request_id, view.repository_id):
        return
    if change.any_old:
        change.any_old = False
        change.expected_branch = view.row.head
        change.expected_detached_oid = view.row.detached_head or b""
    old = _value(change.expected_branch, change.expected_detached_oid)
    new = _value(change.branch, change.detached_oid)
    refs = {b"HEAD": change.detached_oid or None}
    preview = Preview(edge, view.path, view, view.object_format, refs, head=change.branch)
    question = RefQuestion(origin, view.repository_id, preview, [(b"HEAD", old, new)])
    if reason := await refusal_by(edge, callbacks, question):
        raise RefsRefused({b"HEAD": reason})
    assert origin.visit is not None
    origin.visit.require("write", place)


def _value(branch: bytes, detached: bytes) -> str:
    """As git's file HEAD has it."""
    return detached.hex() or f"ref: {branch.decode('utf-8', 'backslashreplace')}"
