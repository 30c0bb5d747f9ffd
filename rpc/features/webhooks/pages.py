"""Reads repository events in batches (*pages*), once for many webhooks, and turns them into each
webhook's deliveries.
"""

import contextlib
import uuid
from collections.abc import AsyncGenerator, Iterator
from functools import partial
from sqlite3 import Connection
from typing import NamedTuple, cast

from quorepo.cluster.groups import GROUP_DIRECTORY, GROUP_STORAGE
from quorepo.cluster.state.lookups.paths import PathChange, path_at
from quorepo.cluster.state.lookups.purges import is_purged
from quorepo.cluster.state.machine.schema.paths import is_temporary
from quorepo.cluster.state.rows import TransactionRow
from quorepo.rpc.config.git_settings import GitSection, is_hidden
from quorepo.rpc.edge.access.ref_patterns import compile_patterns
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.access.visible_repositories import VisibleRepositories
from quorepo.rpc.edge.events.event_cursors import Cursor, continued, later, parsed
from quorepo.rpc.edge.events.event_paths import CurrentLocation, EventPaths, Paths
from quorepo.rpc.edge.events.event_stream import EventStream
from quorepo.rpc.edge.events.webhook_records import Webhook
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.request.rights import Identity, Resource
from quorepo.v1.event_pb2 import Event, WatchRequest, WatchResponse

_CHANGES_PER_PAGE = 1000
_IDS = uuid.UUID("6c1f0f0e-52b7-4b0c-9a55-0d6f3f1c7a39")
_READS_ALL = Identity("", "admin")  # each owner's rights are checked when a delivery is sent


class PageEvent(NamedTuple):
    """One event of the history, with the cursors before and after it."""

    before: Cursor
    after: Cursor
    event: Event
    path_then: str  # of its repository when it happened; empty for a rename

    @property
    def scopes(self) -> frozenset[str]:
        """The scopes (repository id and parent folders) on which a webhook gets this event, by the
        repository's paths when the event happened.
        """
        key, paths = self.event.repository_id, (self.event.old_path, self.event.new_path)
        resources = (Resource(path, key) for path in (self.path_then, *paths) if path)
        return frozenset(
            [key, "/", *(scope for resource in resources for scope in resource.scopes)]
        )

    def concerns(self, webhook: Webhook) -> bool:
        """Returns whether this event happened in the folder or repository that the webhook was set
        on at that time, which changes when a folder is moved.
        """
        return not webhook.stored.spans or any(
            span.scope in self.scopes
            and (not span.since or self._is_after(parsed(span.since)))
            and not (span.until and self._is_after(parsed(span.until)))
            for span in webhook.stored.spans
        )

    def _is_after(self, cursor: Cursor) -> bool:
        is_restored = self.after.transactions.timeline > cursor.transactions.timeline
        return is_restored or later(self.after, cursor) != cursor


class Page(NamedTuple):
    """A batch of consecutive repository events, which ends at the cursor `end`."""

    items: list[PageEvent]
    end: Cursor
    has_more: bool


class PendingDelivery(NamedTuple):
    """A pending webhook delivery: one request to one receiver."""

    id: str
    before: Cursor
    event: Event
    change: Event.RefChange | None  # None: an event of the kind `repository`
    path_then: str


class AllPaths(EventPaths):
    """Resolves the repository paths to report in events, without filtering them by any user's
    rights.

    It omits only temporary paths. The events of a deleted repository get its last path.
    """

    def shown(
        self, identity: Identity, change: TransactionRow | PathChange, now: CurrentLocation
    ) -> Paths | None:
        """Returns an event's repository paths without checking the user's rights, and so never
        None.
        """
        paths = [now.resource.path]
        if isinstance(change, PathChange) and not now.is_filled_here:
            paths += [change.old_path, change.new_path]
        return Paths(*("" if is_temporary(path) else path for path in paths))


class Pages:
    """Reads the event history in pages, and turns events into webhook deliveries.

    Lives in the edge's event loop.
    """

    def __init__(
        self,
        paths: AllPaths,
        reads: Reads,
        visible_refs: VisibleRefs,
        visible_repositories: VisibleRepositories,
        git: GitSection,
    ) -> None:
        self._reads = reads
        self._git = git
        self._new = partial(EventStream, paths, reads, visible_refs, visible_repositories)

    async def stream(self) -> EventStream:
        """Returns a stream of the events of all repositories, positioned after the newest event."""
        stream = self._new(WatchRequest(), "", lambda: _READS_ALL)
        await stream.begin()
        return stream

    async def continued(self, stream: EventStream, cursor: Cursor) -> tuple[Cursor, bool]:
        """Returns the valid position in the event history that is nearest to `cursor`, and whether
        events between the two were deleted. A restore or the deletion of old history can invalidate
        a cursor.
        """
        return await stream.read(partial(continued, cursor))

    async def after(self, stream: EventStream, start: Cursor) -> Page:
        """Returns the page of events after `start`. Raises CursorOutOfRange, Unavailable."""
        stream.cursor, changes, is_full = start, 0, False
        found: list[tuple[Cursor, Cursor, Event]] = []
        responses = cast(AsyncGenerator[WatchResponse], stream.next_page())
        async with contextlib.aclosing(responses):
            async for response in responses:
                before, start = start, parsed(response.cursor)
                found.append((before, start, response.event))
                changes += len(response.event.ref_changes)
                if is_full := changes >= _CHANGES_PER_PAGE:
                    break
        items = await self._reads.states.in_group(
            GROUP_DIRECTORY,
            lambda state: [PageEvent(*each, _path_then(state, each[2])) for each in found],
        )
        return Page(items, stream.cursor, is_full or stream.has_more)

    async def purged(self, keys: set[str]) -> set[str]:
        """Returns those of the repository ids `keys` whose repositories were purged."""
        return await self._reads.states.in_group(
            GROUP_STORAGE, lambda storage: {key for key in keys if is_purged(storage, key)}
        )

    async def erased(self, page: Page) -> list[PageEvent]:
        """Returns the ref change events in the batch `page` whose details were erased because their
        repository was purged.
        """
        empty = [
            item
            for item in page.items
            if item.event.kind == Event.KIND_REFS_CHANGED and not item.event.ref_changes
        ]
        purged = await self.purged({item.event.repository_id for item in empty}) if empty else ()
        return [item for item in empty if item.event.repository_id in purged]

    def due(self, webhook: Webhook, item: PageEvent) -> Iterator[PendingDelivery]:
        """Yields the deliveries of an event that the webhook's scope covers."""
        event, stored = item.event, webhook.stored
        # A webhook of another scope may have the same id, and its skips must not count here.
        # The first scope is used, so that a folder's move changes no delivery's id.
        key = f"{webhook.scopes[0]} {webhook.id} {event.repository_id} {event.group} {event.kind} "
        # An index is used again after a restore, but not at the same time.
        key += f"{event.index} {event.revision.counter} {event.time.ToMilliseconds()} "
        if event.kind == Event.KIND_REFS_CHANGED:
            pattern = compile_patterns(*(stored.ref_patterns or ["*"]), with_tags=True)
            hidden = self._git.hidden_prefixes
            for change in event.ref_changes if "push" in stored.events else ():
                if pattern.match(change.name) and not is_hidden(change.name, hidden):
                    name = str(uuid.uuid5(_IDS, key + change.name.hex()))
                    yield PendingDelivery(name, item.before, event, change, item.path_then)
        elif "repository" in stored.events and event.kind != Event.KIND_PACKS_CHANGED:
            yield PendingDelivery(
                str(uuid.uuid5(_IDS, key)), item.before, event, None, item.path_then
            )


def _path_then(directory: Connection, event: Event) -> str:
    if event.old_path or event.new_path:
        return ""
    is_transaction = event.group != GROUP_DIRECTORY
    then = path_at(directory, event.repository_id, event.index) if is_transaction else ""
    return then or event.path
