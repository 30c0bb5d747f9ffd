"""EventService of quorepo.v1: every committed change in log order, read from this node's own state.

A watcher holds no queue: it reads a page of the history, writes it to its client, and reads on
from there. So a slow client costs a page of memory, and one that reads nothing loses its stream
(`interceptor._write`). Where a client is stands in its cursor and nowhere else, so it resumes on
any node.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.access.visible_repositories import VisibleRepositories
from quorepo.rpc.edge.events.event_paths import EventPaths
from quorepo.rpc.edge.events.event_stream import EventStream
from quorepo.rpc.edge.grpc.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.error_status import Context
from quorepo.rpc.edge.grpc.interceptor import caller
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.applied_feed import AppliedFeed
from quorepo.rpc.edge.reads.confirmations import READ_INDEX_TIMEOUT_S
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.request.visits import current_visit, user_served
from quorepo.storage.errors import LimitExceeded, Unavailable
from quorepo.storage.logs import fields
from quorepo.storage.names import normalize_path
from quorepo.storage.workers.shares import has_room
from quorepo.v1 import event_pb2, event_pb2_grpc

log = logging.getLogger(__name__)


class EventService(event_pb2_grpc.EventServiceServicer):
    """Streams committed changes to watching clients. See protos/quorepo/v1/event.proto."""

    def __init__(
        self,
        event_paths: EventPaths,
        guard: Guard,
        reads: Reads,
        visible_refs: VisibleRefs,
        visible_repositories: VisibleRepositories,
        stopping: asyncio.Event,
        metrics: EdgeMetrics,
        api: ApiSection,
    ) -> None:
        self._event_paths = event_paths
        self._guard = guard
        self._reads = reads
        self._visible_refs = visible_refs
        self._visible_repositories = visible_repositories
        self._stopping = stopping
        self._metrics = metrics
        self._api = api
        self._feed = AppliedFeed(self._applied, lambda: stopping.is_set())
        metrics.watchers.set_function(lambda: self._feed.watchers)
        metrics.watch_lag_entries.set_function(self._feed.lag_entries)

    async def Watch(
        self, request: event_pb2.WatchRequest, context: Context
    ) -> AsyncIterator[event_pb2.WatchResponse]:
        """Streams events until the client leaves or the node stops."""
        if request.repository:
            await self._guard.authorize("read", request.repository)
        at_most = self._api.watchers_max
        if not has_room(at_most, self._feed.users, user_served()):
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
                await self._reads.states.confirm(time_left_s(context, READ_INDEX_TIMEOUT_S))
                async for response in self._watch(request, key):
                    if response.HasField("event"):
                        self._metrics.watch_events.inc()
                        sent += 1
                    yield response
            finally:
                log.info("watch ends", extra={"fields": {**watch["fields"], "events": sent}})

    async def _applied(self) -> int:
        """Returns the sum of the applied indexes of both logs."""
        return sum((await self._reads.states.applied()).values())

    async def _watch(
        self, request: event_pb2.WatchRequest, key: object
    ) -> AsyncIterator[event_pb2.WatchResponse]:
        reads, only = self._reads, ""
        if request.repository:
            path = normalize_path(request.repository)
            only = (await reads.open(path, consistency="local")).repository_id
            if (visit := current_visit()) is not None:
                visit.counters.clear()  # a watch reads no pack, and would keep merged ones for ever
        stream = EventStream(
            self._event_paths,
            self._reads,
            self._visible_refs,
            self._visible_repositories,
            request,
            only,
            caller,
        )
        await stream.begin()
        self._feed.mark_sent(key, stream.cursor.transactions.done + stream.directory_index)
        yield stream.progress()
        loop = asyncio.get_running_loop()
        heartbeat_s = self._api.watch_heartbeat_s
        said = loop.time()
        while not self._stopping.is_set():
            async for response in stream.next_page():
                yield response
                said = loop.time()
            handled = stream.cursor.transactions.done + stream.directory_index
            self._feed.mark_sent(key, handled)
            if stream.has_more:
                continue
            if loop.time() - said >= heartbeat_s:
                yield stream.progress()
                said = loop.time()
            await self._feed.wait(handled, max(0.0, said + heartbeat_s - loop.time()))
        raise Unavailable("this node is stopping", next_step="resume on another node")
