"""EventService of quorepo.v1: every committed change in log order, read from this node's own state.

A watcher holds no queue: it reads a page of the history, writes it to its client, and reads on
from there. So a slow client costs a page of memory, and one that reads nothing loses its stream
(`interceptor._write`). Where a client is stands in its cursor and nowhere else, so it resumes on
any node.
"""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections.abc import AsyncIterator
from functools import partial

from quorepo.cluster.state import access_lookups
from quorepo.cluster.state.reader import StateReader
from quorepo.cluster.state.rows import TransactionRow
from quorepo.cluster.state.timeline_lookups import timeline_of_entry, timeline_starts
from quorepo.rpc.access.visible_refs import hidden_from
from quorepo.rpc.access.visible_repositories import could_read, deleted_at, may_read
from quorepo.rpc.access.visits import user_served
from quorepo.rpc.config.git_settings import is_hidden
from quorepo.rpc.edge_context import EdgeContext
from quorepo.rpc.grpc.conversions import time_left_s, timestamp
from quorepo.rpc.grpc.error_status import Context
from quorepo.rpc.grpc.event_cursors import WHOLE, check_kept, cursor_at, start_of
from quorepo.rpc.grpc.interceptor import caller
from quorepo.rpc.reads.applied_feed import AppliedFeed
from quorepo.rpc.reads.reads import GROUP_DIRECTORY, GROUP_STORAGE, READ_INDEX_TIMEOUT_S
from quorepo.storage.errors import (
    LimitExceeded,
    RepositoryNotFound,
    Unavailable,
)
from quorepo.storage.logs import fields
from quorepo.storage.names import normalize_path
from quorepo.storage.workers.shares import has_room
from quorepo.v1 import common_pb2, event_pb2, event_pb2_grpc

__all__ = ["EventService"]

log = logging.getLogger(__name__)

_PAGE = 100
_CHANGES_PER_MESSAGE = 1000
_KINDS = {
    "create": event_pb2.Event.KIND_REPOSITORY_CREATED,
    "update": event_pb2.Event.KIND_REFS_CHANGED,
    "delete": event_pb2.Event.KIND_REPOSITORY_DELETED,
    "undelete": event_pb2.Event.KIND_REPOSITORY_UNDELETED,
    "fork": event_pb2.Event.KIND_REPOSITORY_FORKED,
    "head": event_pb2.Event.KIND_HEAD_CHANGED,
    "settings": event_pb2.Event.KIND_REPOSITORY_UPDATED,
    "replace": event_pb2.Event.KIND_PACKS_CHANGED,
    "prune": event_pb2.Event.KIND_PACKS_CHANGED,
}


class EventService(event_pb2_grpc.EventServiceServicer):
    """See protos/quorepo/v1/event.proto."""

    def __init__(self, edge: EdgeContext) -> None:
        self._edge = edge
        self._storage = StateReader(edge.reads.layout(GROUP_STORAGE))
        self._directory = StateReader(edge.reads.layout(GROUP_DIRECTORY))
        self._feed = AppliedFeed(
            lambda: edge.reads.in_thread(self._storage.applied_index), lambda: edge.stopping
        )
        edge.metrics.watchers.set_function(lambda: self._feed.watchers)
        edge.metrics.watch_lag_entries.set_function(self._feed.lag_entries)

    def close(self) -> None:
        """Closes the connections to the state."""
        self._storage.close()
        self._directory.close()

    async def Watch(
        self, request: event_pb2.WatchRequest, context: Context
    ) -> AsyncIterator[event_pb2.WatchResponse]:
        """Until the client leaves, or the node stops."""
        if request.repository:
            await self._edge.guard.authorize("read", request.repository)
        at_most = self._edge.config.api.watchers_max
        if not has_room(at_most, self._feed.watchers, self._feed.users.count(user_served())):
            raise LimitExceeded(
                f"this node serves {at_most} watchers already (api.watchers_max)",
                limit="api.watchers_max",
                next_step="watch on another node",
            )
        watch = fields(user=caller().user, path=request.repository, resumed=bool(request.cursor))
        log.info("watch begins", extra=watch)
        sent = 0
        with self._feed.watching(user_served()) as key:
            try:
                await self._edge.reads.confirm(time_left_s(context, READ_INDEX_TIMEOUT_S))
                async for response in self._watch(request, key):
                    if response.HasField("event"):
                        self._edge.metrics.watch_events.inc()
                        sent += 1
                    yield response
            finally:
                log.info("watch ends", extra={"fields": {**watch["fields"], "events": sent}})

    async def _watch(
        self, request: event_pb2.WatchRequest, key: object
    ) -> AsyncIterator[event_pb2.WatchResponse]:
        only = ""
        if request.repository:
            path = normalize_path(request.repository)
            only = (await self._edge.reads.open(path, consistency="local")).repository_id
        index, position = await self._edge.reads.in_group(GROUP_STORAGE, partial(start_of, request))
        timelines = await self._edge.reads.in_group(GROUP_STORAGE, timeline_starts)
        self._feed.told(key, index)
        time_ms = await self._edge.reads.in_thread(self._storage.log_time_ms)
        yield _progress(timeline_of_entry(timelines, index), index, position, time_ms)
        loop = asyncio.get_running_loop()
        heartbeat_s = self._edge.config.api.watch_heartbeat_s
        said = loop.time()
        while not self._edge.stopping:
            # One that was handled in part is read once more.
            after = index if position == WHOLE else index - 1
            rows, reached, time_ms = await self._edge.reads.in_thread(partial(self._page, after))
            wanted = [row for row in rows if only in ("", row.repository_id)]
            if wanted and not caller().reads_all:
                await self._edge.reads.confirm()  # paths and grants must be as new as the events
            for row in wanted:
                begin = position if row.log_index == index and position != WHOLE else 0
                if await self._is_shown(row):
                    hidden = hidden_from(self._edge, caller())
                    async for response in self._events(row, begin, request.ref_prefix, hidden):
                        yield response
                        said = loop.time()
                elif only:
                    raise RepositoryNotFound(path)
            index, position = max(index, reached), WHOLE
            self._feed.told(key, index)
            if len(rows) == _PAGE:
                continue
            if loop.time() - said >= heartbeat_s:
                yield _progress(timeline_of_entry(timelines, index), index, position, time_ms)
                said = loop.time()
            await self._feed.wait(index, max(0.0, said + heartbeat_s - loop.time()))
        raise Unavailable("this node is stopping", next_step="resume on another node")

    async def _is_shown(self, row: TransactionRow) -> bool:
        """Goes by the caller's rights now, not by those at the time of the event."""
        edge, identity = self._edge, caller()
        if may_read(edge, identity, row.repository_id):
            return True
        if edge.guard.directory.rows(access_lookups.paths_of, row.repository_id):
            return False
        gone = await edge.reads.in_thread(lambda: self._storage.repository(row.repository_id))
        if gone is None or not gone.deleted or not could_read(edge, identity, gone):
            return False
        # Nobody can revoke a grant that has ended, so it shows no more than the deletion.
        return row.kind == "delete" or edge.guard.may(identity, "read", deleted_at(gone))

    def _page(self, after_index: int) -> tuple[list[TransactionRow], int, int]:
        """Blocks. The check comes last, because a cut can overtake a slow watcher at any time."""
        page = self._storage.transactions(after_index, _PAGE)
        self._storage.read(partial(check_kept, after_index))
        return page

    async def _add_details(self, event: event_pb2.Event, hidden: tuple[bytes, ...]) -> None:
        """What is no change of a ref, from the repository as it is now."""
        row = await self._edge.reads.in_thread(
            lambda: self._storage.repository(event.repository_id)
        )
        if row is None:
            return
        if event.kind == event_pb2.Event.KIND_REPOSITORY_FORKED:
            if row.forked_from and may_read(self._edge, caller(), row.forked_from):
                event.source_repository_id = row.forked_from
        elif row.detached_head is None and not is_hidden(row.head, hidden):
            event.head = row.head

    async def _events(
        self, row: TransactionRow, begin: int, prefix: bytes, hidden: tuple[bytes, ...]
    ) -> AsyncIterator[event_pb2.WatchResponse]:
        """The transaction's messages, behind its first `begin` ref changes."""
        paths = await self._edge.reads.in_thread(
            lambda: self._directory.paths_of(row.repository_id)
        )
        handled = begin
        while True:
            changes = await self._edge.reads.in_thread(
                lambda handled=handled: self._storage.changes_of(  # type: ignore[misc]
                    row.repository_id, row.counter, handled - 1, _CHANGES_PER_MESSAGE + 1
                )
            )
            if not changes:  # a cut may have taken them since the row was read
                await self._edge.reads.in_group(
                    GROUP_STORAGE, partial(check_kept, row.log_index - 1)
                )
            more = len(changes) > _CHANGES_PER_MESSAGE
            changes = changes[:_CHANGES_PER_MESSAGE]
            handled = changes[-1][0] + 1 if changes else handled
            shown = [
                change
                for change in changes
                if change[1].startswith(prefix) and not is_hidden(change[1], hidden)
            ]
            if shown or not changes:
                event = _event(row, paths[0].path if paths else "")
                if event.kind in _WITH_DETAILS:
                    await self._add_details(event, hidden)
                event.continued = more
                for _position, name, old, new in shown:
                    event.ref_changes.add(
                        name=name, old_oid=(old or b"").hex(), new_oid=(new or b"").hex()
                    )
                cursor = cursor_at(row.incarnation, row.log_index, handled if more else WHOLE)
                yield event_pb2.WatchResponse(cursor=cursor, event=event)
            if not more:
                return


_WITH_DETAILS = (event_pb2.Event.KIND_REPOSITORY_FORKED, event_pb2.Event.KIND_HEAD_CHANGED)


def _event(row: TransactionRow, path: str) -> event_pb2.Event:
    return event_pb2.Event(
        kind=_KINDS[row.kind],
        group=GROUP_STORAGE,
        index=row.log_index,
        time=timestamp(row.time_ms),
        actor=row.actor,
        request_id=str(uuid.UUID(bytes=row.request_id)),
        repository_id=row.repository_id,
        path=path,
        revision=common_pb2.Revision(incarnation=row.incarnation, counter=row.counter),
    )


def _progress(timeline: int, index: int, position: int, time_ms: int) -> event_pb2.WatchResponse:
    return event_pb2.WatchResponse(
        cursor=cursor_at(timeline, index, position),
        progress=event_pb2.WatchResponse.Progress(time=timestamp(time_ms)),
    )
