"""Reads new repository events once for all watchers, and wakes only the watchers that may be
interested in them.
"""

import asyncio
import contextlib
import dataclasses
import logging
from collections.abc import Iterator

from quorepo.rpc.edge.events.event_paths import ALL_REPOSITORIES, PUBLIC
from quorepo.rpc.edge.events.event_stream import EventStream, Position
from quorepo.rpc.edge.events.shared_reads import SharedReads
from quorepo.rpc.edge.key_index import KeyIndex
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.callers import node_context
from quorepo.storage.errors import QuorepoError

log = logging.getLogger(__name__)

_INTERVAL_S = 0.05
_WAKE_BATCH = 64  # thousands in one iteration of the event loop would delay other requests


@dataclasses.dataclass(eq=False, slots=True)
class Watcher:
    """The state of one open `Watch` call in the event feed."""

    stream: EventStream
    due: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    is_reading: bool = True
    quiet_until: Position | None = None  # if it is due: no earlier change concerned it


class EventFeed:
    """Wakes the watchers that a change may concern, and advances the cursors of the others. One
    event loop owns it.
    """

    def __init__(self, states: States, stream: EventStream, stopping: asyncio.Event) -> None:
        """`stream` covers all repositories."""
        self._states, self._stream, self._stopping = states, stream, stopping
        self.shared_reads = SharedReads(states)
        self._waking = asyncio.Semaphore(_WAKE_BATCH)
        self._topics = KeyIndex[Watcher]()
        self._filtered: set[Watcher] = set()  # their topics need the directory
        self._position: Position | None = None  # all whom an earlier change concerns were woken
        self._task: asyncio.Task[None] | None = None

    def lag_entries(self) -> int:
        """Returns how many log entries the slowest watcher is behind."""
        busy = [each.stream.position for each in list(self._topics.keys_of) if each.is_reading]
        end = self._position.entries if self._position else 0
        return max([0, *(end - position.entries for position in busy)])

    @contextlib.contextmanager
    def watching(self, stream: EventStream) -> Iterator[Watcher]:
        """Registers an event stream as a watcher for the duration of a `with` block. The feed runs
        while it has any.
        """
        self._topics.put(watcher := Watcher(stream), ())
        if self._task is None:
            self._task = asyncio.create_task(self._follow(), context=node_context())
        try:
            yield watcher
        finally:
            self._topics.discard(watcher)
            self._filtered.discard(watcher)
            if not self._topics.keys_of:
                self._task.cancel()
                self._task = self._position = None
                self.shared_reads.invalidate()  # frees its memory

    def subscribe(self, watcher: Watcher) -> None:
        """Subscribes a watcher to the repositories, paths or users that its stream covers, so that
        their later changes wake it. The watcher must then read to the end of the history.
        """
        self._topics.put(watcher, topics := watcher.stream.topics())
        if PUBLIC in topics:
            self._filtered.add(watcher)
        watcher.is_reading = True
        watcher.due.clear()

    def check_topics(self, watcher: Watcher) -> None:
        """Wakes a watcher if a change of its permissions has changed which repositories it may see,
        so that it subscribes again and resumes from its own cursor.
        """
        if watcher.stream.topics() != self._topics.keys_of[watcher]:
            watcher.quiet_until = None
            watcher.due.set()

    async def wait(self, watcher: Watcher, deadline: float) -> bool:
        """Waits until the watcher may have new events to read (True), or until `deadline` on the
        event loop's clock (False).
        """
        watcher.is_reading = False
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                await watcher.due.wait()
        async with self._waking:
            await asyncio.sleep(0)
        return watcher.due.is_set()

    def skip(self, watcher: Watcher) -> None:
        """Advances a waiting watcher's cursor past the changes that do not concern it."""
        self.check_topics(watcher)
        if position := watcher.quiet_until if watcher.due.is_set() else self._position:
            watcher.stream.skip_to(position)

    async def _follow(self) -> None:
        seen = None
        while not self._stopping.is_set():
            number = self._states.change_number
            if number is None or number != seen:
                seen = number
                try:
                    await self._catch_up()
                except Exception as error:  # each watcher reads for itself, and gets its own error
                    if not isinstance(error, QuorepoError):
                        log.exception("could not follow the history for watchers")
                    self._wake(set(self._topics.keys_of), None)
            await asyncio.sleep(_INTERVAL_S)
        self._wake(set(self._topics.keys_of), None)

    async def _catch_up(self) -> None:
        stream = self._stream
        if self._position is None:
            await stream.begin()
            await self._states.confirm()  # no rename before the cursor still waits for its entry
            self._wake(set(self._topics.keys_of), stream.position)
        while True:
            topics = await stream.skim(lambda: bool(self._filtered), with_readers=True)
            concerned = self._topics.with_any([*topics, ALL_REPOSITORIES] if topics else ())
            self._wake(concerned, stream.position)
            if not stream.has_more:
                return

    def _wake(self, watchers: set[Watcher], reached: Position | None) -> None:
        self.shared_reads.invalidate()
        for watcher in watchers:
            if not watcher.due.is_set():
                watcher.quiet_until = self._position
                watcher.due.set()
        self._position = reached
