"""EventService of quorepo.v1: every committed change in log order, read from this node's own state.

A watcher holds no queue: it reads a page of the history, writes it to its client, and reads on
from there. So a slow client costs a page of memory, and one that reads nothing loses its stream
(`write_message` in interceptor.py). Only its cursor holds a client's position, so it resumes on
any node.
"""

import asyncio
import contextlib
import logging
import resource
from collections.abc import AsyncGenerator, AsyncIterator
from functools import partial

from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.machine.lookups.access import paths_of
from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.access.visible_repositories import VisibleRepositories
from quorepo.rpc.edge.events.event_feed import EventFeed
from quorepo.rpc.edge.events.event_paths import EventPaths
from quorepo.rpc.edge.events.event_stream import EventStream, SharedWatchResources
from quorepo.rpc.edge.events.watch_admission import WatchAdmission, WatchPace
from quorepo.rpc.edge.grpc.calls.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.rpc.edge.health.readiness import Readiness
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.confirmations import READ_INDEX_TIMEOUT_S
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.request.request_context import required_request, user_served
from quorepo.rpc.edge.request.rights import Resource
from quorepo.rpc.edge.request.slots import PerCallerSlots
from quorepo.storage.errors import LimitExceeded, RepositoryNotFound, Unavailable
from quorepo.storage.names import normalize_path
from quorepo.storage.processes.logs import fields
from quorepo.storage.workers.shares import Shares, user_of
from quorepo.v1 import event_pb2, event_pb2_grpc

log = logging.getLogger(__name__)

_READS_PER_USER = 4  # one event can wake thousands, which must not fill the queue of the threads


class EventService(event_pb2_grpc.EventServiceServicer):
    """Streams committed changes to watching clients. See protos/quorepo/v1/event.proto."""

    def __init__(
        self,
        event_paths: EventPaths,
        guard: Guard,
        reads: Reads,
        visible_refs: VisibleRefs,
        visible_repositories: VisibleRepositories,
        readiness: Readiness,
        stopping: asyncio.Event,
        metrics: EdgeMetrics,
        api: ApiSection,
    ) -> None:
        self._guard = guard
        self._reads = reads
        self._readiness = readiness
        self._stopping = stopping
        self._metrics = metrics
        self._api = api
        self._new_stream = partial(
            EventStream, event_paths, reads, visible_refs, visible_repositories
        )
        everything = self._new_stream(event_pb2.WatchRequest(), "", caller)
        self._feed = EventFeed(reads.states, everything, stopping)
        # Each watcher may have its own connection, and pushes need descriptors too.
        self._at_most = min(api.watchers_max, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2)
        self._watchers = Shares(self._at_most)
        self._turns = PerCallerSlots(lambda: asyncio.Semaphore(_READS_PER_USER))
        self._admission = WatchAdmission()
        self._pace = WatchPace()
        metrics.watchers.set_function(lambda: self._watchers.taken)
        metrics.watch_lag_entries.set_function(self._feed.lag_entries)

    async def Watch(
        self, request: event_pb2.WatchRequest, context: Context
    ) -> AsyncIterator[event_pb2.WatchResponse]:
        """Streams events until the client leaves or the node stops or is cut off."""
        with self._guard.idle(lambda: None):  # or all that wait are reviewed again and again
            await self._admission.wait(user_of(user_served()))
        await self._reads.states.confirm(time_left_s(context, READ_INDEX_TIMEOUT_S))
        stream = await self._open(request)
        if not self._watchers.take(user := user_served()):
            is_capped = self._at_most < self._api.watchers_max
            why = "half its limit of open files" if is_capped else "api.watchers_max"
            raise LimitExceeded(
                f"this node already serves {self._at_most} watchers ({why})",
                limit="api.watchers_max",
                next_step="watch on another node",
            )
        watch = fields(user=caller().user, path=request.repository, resumed=bool(request.cursor))
        log.info("watch begins", extra=watch)
        sent = 0
        try:
            async with contextlib.aclosing(self._watch(request, stream)) as responses:
                async for response in responses:
                    if response.HasField("event"):
                        self._metrics.watch_events.inc()
                        sent += 1
                    yield response
        finally:
            self._watchers.release(user)
            log.info("watch ends", extra={"fields": {**watch["fields"], "events": sent}})

    async def _open(self, request: event_pb2.WatchRequest) -> EventStream:
        """Authorizes a watch, and returns its stream at the requested start."""
        ctx = required_request()
        path = await self._present_path(request) if request.repository_id else request.repository
        if path:
            await self._guard.authorize("read", path)
        reads, only = self._reads, ""
        if path:
            only = (await reads.open(normalize_path(path), consistency="local")).repository_id
            if request.repository_id not in ("", only):
                raise Unavailable("the repository was renamed meanwhile", next_step="try again")
            ctx.counters.clear()  # a watch reads no pack, and would keep merged ones for ever
        user = user_of(user_served())
        crowd = SharedWatchResources(
            self._feed.shared_reads, self._turns.for_caller(user), self._pace.of(user)
        )
        stream = self._new_stream(request, only, lambda: ctx.identity, crowd)
        await stream.begin()
        return stream

    async def _present_path(self, request: event_pb2.WatchRequest) -> str:
        """Returns the path of a resumed watch's repository, if the caller may read it there."""
        asked, key = normalize_path(request.repository), request.repository_id
        states = self._reads.states
        for path in await states.lookup(GROUP_DIRECTORY, lambda state: paths_of(state, key)):
            if self._guard.may(caller(), "read", Resource(path, key)):
                return path
        raise RepositoryNotFound(asked)

    async def _watch(
        self, request: event_pb2.WatchRequest, stream: EventStream
    ) -> AsyncGenerator[event_pb2.WatchResponse]:
        ctx = required_request()
        feed, now = self._feed, asyncio.get_running_loop().time
        with feed.watching(stream) as watcher:
            yield stream.progress()
            heartbeat_s, said = self._api.watch_heartbeat_s, now()
            while not self._stopping.is_set():
                feed.subscribe(watcher)
                async for response in stream.next_page():
                    yield response
                    said = now()
                if now() - said >= heartbeat_s:
                    yield stream.progress()
                    said = now()
                if stream.has_more:
                    continue
                with self._guard.idle(partial(feed.check_topics, watcher)):
                    while not await feed.wait(watcher, said + heartbeat_s):
                        await stream.pace()  # after an event, all heartbeats are due together
                        if self._readiness.is_cut_off():  # a heartbeat would say "nothing new"
                            raise Unavailable(
                                "this node has no leader, and gets no events",
                                next_step="resume on another node",
                            )
                        if not request.repository:  # its topics depend on its rights
                            ctx.identity = self._guard.revalidate(ctx.identity, 0)
                        feed.skip(watcher)
                        yield stream.progress()
                        said = now()
                feed.skip(watcher)
        raise Unavailable("this node is stopping", next_step="resume on another node")
