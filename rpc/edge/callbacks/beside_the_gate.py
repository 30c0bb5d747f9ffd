"""Asks callbacks about the changes that are no transactions: of HEAD, forks and renames."""

from __future__ import annotations

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.callbacks.previews import Preview
from quorepo.rpc.edge.callbacks.records import Callback, callbacks_on
from quorepo.rpc.edge.callbacks.ref_changes import (
    RefQuestion,
    first_refusal,
    refusal_by,
    verdict_of,
)
from quorepo.rpc.edge.context import EdgeContext
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.request.rights import Place
from quorepo.rpc.edge.writes.rule_checks import RefsRefused
from quorepo.storage.errors import PermissionDenied, Unavailable


async def ask_about_head(
    edge: EdgeContext, origin: Origin, view: RepositoryView, change: log_pb2.SetHead
) -> None:
    """Makes `change` expect the HEAD that the callbacks were told of.

    Raises: RefsRefused, Unavailable.
    """
    place = Place(view.path, view.repository_id)
    callbacks = callbacks_on(edge.guard.directory, place.scopes)
    if not callbacks or await edge.reads.kept(view.group, origin.request_id, view.repository_id):
        return
    if change.any_old:
        change.any_old = False
        change.expected_branch = b"" if view.row.detached_head else view.row.head
        change.expected_detached_oid = view.row.detached_head or b""
    old = _value(change.expected_branch, change.expected_detached_oid)
    new = _value(change.branch, change.detached_oid)
    refs = {b"HEAD": change.detached_oid or None}
    preview = Preview(edge, view.path, view, view.object_format, refs, head=change.branch)
    question = RefQuestion(origin, view.repository_id, preview, [(b"HEAD", old, new)])
    if reason := await refusal_by(edge, callbacks, question):
        raise RefsRefused({b"HEAD": reason})
    directory = edge.guard.directory
    if directory.place(view.path) != place or callbacks_on(directory, place.scopes) != callbacks:
        raise Unavailable(
            f"{view.path!r} or its callbacks changed meanwhile; HEAD was not changed",
            next_step="try again",
        )


def callbacks_at_arrival(
    edge: EdgeContext, source: Place, new_path: str, is_fork: bool
) -> list[Callback]:
    """A fork's refs are new to all callbacks of its path; after a rename, only to some."""
    found = callbacks_on(edge.guard.directory, Place(new_path).scopes)
    return [callback for callback in found if is_fork or callback.scope not in source.scopes]


async def ask_about_arrival(
    edge: EdgeContext, callbacks: list[Callback], origin: Origin, view: RepositoryView, path: str
) -> None:
    """Asks as if a push of all refs of `view` created `path`. Raises RefsRefused, Unavailable."""
    if not callbacks:
        return
    refs = await edge.reads.in_thread(lambda: [(n, None, o.hex()) for n, o in view.refs.items()])
    if view.row.detached_head:
        refs.append((b"HEAD", None, view.row.detached_head.hex()))
    preview = Preview(edge, path, view, view.object_format, {})
    question = RefQuestion(origin, None, preview, refs, source=view.path)
    if reason := await refusal_by(edge, callbacks, question):
        raise RefsRefused({b"refs/*": reason})


def callbacks_at_rename(edge: EdgeContext, source: Place, new_path: str) -> list[Callback]:
    """The callbacks over either path that want to be asked about all renames."""
    scopes = tuple(dict.fromkeys((*source.scopes, *Place(new_path).scopes)))
    return [callback for callback in callbacks_on(edge.guard.directory, scopes) if callback.renames]


async def ask_about_rename(
    edge: EdgeContext, callbacks: list[Callback], origin: Origin, source: Place, new_path: str
) -> None:
    """Raises PermissionDenied, Unavailable."""
    told = {"repository_id": source.repository_id, "source": source.path}
    verdicts = (verdict_of(edge, each, "rename", origin, new_path, told) for each in callbacks)
    if reason := await first_refusal(verdicts):
        raise PermissionDenied(f"the rename of {source.path!r} was {reason}; nothing was changed")


def _value(branch: bytes, detached: bytes) -> str:
    """As git's file HEAD has it."""
    return detached.hex() or f"ref: {branch.decode('utf-8', 'backslashreplace')}"
