"""Fills the outboxes from the history and saves their cursors, while this node leads the directory.

Must not know what a request looks like. See rpc/edge/webhooks/DESIGN.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import defaultdict
from collections.abc import Callable

from quorepo.cluster.state.access_schema import WEBHOOK
from quorepo.internal.v1.access_pb2 import ChangeAccess, NoteDeliveries, SetPolicy
from quorepo.rpc.config.sections import NodeSection
from quorepo.rpc.edge.access.access_changes import AccessChanges
from quorepo.rpc.edge.access.outbound_policy import OutboundPolicy
from quorepo.rpc.edge.background import IDLE, BackgroundJob, leads, pause
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.events.event_cursors import Cursor, CursorOutOfRange, parsed
from quorepo.rpc.edge.events.event_stream import EventStream
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.states import GROUP_DIRECTORY, States
from quorepo.rpc.edge.request.origin import Origins
from quorepo.rpc.edge.webhooks import records
from quorepo.rpc.edge.webhooks.deliverer import Deliverer
from quorepo.rpc.edge.webhooks.outbox import Outbox
from quorepo.rpc.edge.webhooks.pages import Item, Page, Pages
from quorepo.rpc.edge.webhooks.slots import DeliverySlots
from quorepo.storage.errors import NotFound, PermissionDenied, Unavailable

log = logging.getLogger(__name__)

_POLL_S = 0.025
_LEAD_S = 0.5
_HEALTH_S = 5.0
_SAVE_S = 2.0
_IDLE_SAVE_S = 30.0  # of a cursor that only passed the events of others
_NOTES_PER_ENTRY_BYTES = 128 * 1024
_STUCK_NAMED = 10


class Dispatch:
    """Reads repository events, and queues each event in the `Outbox` of every matching webhook.

    Only the leader of the directory's Raft group does this.
    """

    def __init__(
        self,
        access_changes: AccessChanges,
        core: Core,
        deliverer: Deliverer,
        directory: Directory,
        pages: Pages,
        states: States,
        outbound_policy: OutboundPolicy,
        origins: Origins,
        node: NodeSection,
    ) -> None:
        self._access_changes = access_changes
        self._core = core
        self._deliverer = deliverer
        self._directory = directory
        self._pages = pages
        self._states = states
        self._outbound_policy = outbound_policy
        self._origins = origins
        self._node = node
        self._outboxes: dict[records.Row, Outbox] = {}
        self._slots = DeliverySlots()
        self._skips: set[str] = set()
        self._judged = -_HEALTH_S
        self.stuck: list[str] = []  # by the saved states, so every node names the same webhooks

    def job(self) -> BackgroundJob:
        """Returns the job. After any error it begins again at the saved cursors."""

        async def step() -> object:
            if not await self._has_webhooks():
                self.stuck = []
                return IDLE
            if await self._should_deliver():
                await self._deliver(job.note_success)
            return None

        job = BackgroundJob("webhooks", step, _LEAD_S, starts_at_once=True, stops_first=True)
        return job

    async def _has_webhooks(self) -> bool:
        return bool(await self._directory.many_rows(records.stored_rows, 1))

    async def _should_deliver(self) -> bool:
        directory = self._directory
        if time.monotonic() - self._judged >= _HEALTH_S:
            stuck = await directory.many_rows(records.stuck, directory.now_ms())
            if more := stuck[_STUCK_NAMED:]:
                stuck[_STUCK_NAMED:] = [f"{len(more)} more"]
            self.stuck, self._judged = stuck, time.monotonic()
        if not await leads(self._core, GROUP_DIRECTORY):
            return False
        await self._states.confirm(2 * _LEAD_S)  # fails on a leader that is cut off
        return not await self._outbound_policy.reason()

    async def _deliver(self, on_saved: Callable[[], None]) -> None:
        """Delivers events while this node should.

        Always ends by raising, to cancel all requests.
        """
        self._outboxes = {}
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._read(tasks))
            tasks.create_task(self._keep_saving(on_saved))
            while await self._has_webhooks() and await self._should_deliver():  # noqa: ASYNC110
                await asyncio.sleep(_LEAD_S)
            raise Unavailable("this node does not deliver any more")

    async def _read(self, tasks: asyncio.TaskGroup) -> None:
        stream = await self._pages.stream()
        seen: dict[int, int] = {}
        current: set[Outbox] = set()  # they have all that was applied at `seen`
        while True:
            change_number = self._states.change_number
            applied = await self._states.applied()
            if applied != seen:
                current.clear()
                if applied[GROUP_DIRECTORY] != seen.get(GROUP_DIRECTORY):
                    await self._load(tasks, stream)
                seen = applied
            behind = [box for box in self._outboxes.values() if box not in current and box.has_room]
            if not behind:
                is_idle = current.issuperset(self._outboxes.values())  # none waits for room
                await pause(_POLL_S, self._states.changes, change_number if is_idle else None)
            behind.sort(key=lambda box: box.read_to)
            while behind:
                start = behind[0].read_to
                try:
                    page = await self._pages.after(stream, start)
                except CursorOutOfRange:
                    await self._continue(stream, behind.pop(0))
                    continue
                takers = {box for box in behind if _reaches(start, page, box.read_to)}
                self._hand_out(page, await self._pages.erased(page), takers)
                current.update(() if page.has_more else takers)
                behind = [box for box in behind if box not in takers]

    async def _load(self, tasks: asyncio.TaskGroup, stream: EventStream) -> None:
        """Matches the outboxes to the stored webhooks.

        A replaced one restarts at its saved cursor.
        """
        directory, outboxes = self._directory, self._outboxes
        rows = set(await directory.many_rows(records.stored_rows))
        self._skips.update(await directory.many_rows(records.skipped))
        for row in outboxes.keys() - rows:
            outboxes.pop(row).close()
        new = {row[:2]: row for row in rows - outboxes.keys()}
        for webhook, cursor, state in await directory.many_rows(records.saved, list(new)):
            box = Outbox(
                self._deliverer,
                self._slots,
                tasks,
                self._skips,
                webhook,
                parsed(cursor),
                state,
            )
            await self._continue(stream, box)
            outboxes[new[webhook.scope, webhook.id]] = box

    async def _continue(self, stream: EventStream, box: Outbox) -> None:
        box.read_to, was_cut = await self._pages.continued(stream, box.read_to)
        if was_cut:
            box.note_loss("a cut of the history", self._directory.now_ms())

    def _hand_out(self, page: Page, erased: list[Item], takers: set[Outbox]) -> None:
        by_scope = defaultdict(list)
        for box in takers:
            by_scope[box.webhook.scope].append(box)
        for item in page.items:
            for box in (box for scope in item.scopes for box in by_scope.get(scope, ())):
                if _later(item.after, box.read_to) != box.read_to:
                    if item in erased and "push" in box.webhook.stored.events:
                        box.note_loss("a purge", item.event.time.ToMilliseconds())
                    own = item._replace(before=_later(item.before, box.read_to))
                    box.add(list(self._pages.due(box.webhook, own)))
        for box in takers:
            box.read_to = _later(page.end, box.read_to)

    async def _keep_saving(self, on_saved: Callable[[], None]) -> None:
        idle_saved = time.monotonic()
        while True:
            await asyncio.sleep(_SAVE_S)
            if with_idle := time.monotonic() - idle_saved >= _IDLE_SAVE_S:
                idle_saved = time.monotonic()
            notes, size = list[NoteDeliveries.Note](), 0
            purged = await self._pages.purged()
            for box in list(self._outboxes.values()):
                if box.webhook.scope in purged:
                    await self._remove(box.webhook)
                elif note := self._note(box, purged, with_idle):
                    notes.append(note)
                    size += note.ByteSize()
                if size >= _NOTES_PER_ENTRY_BYTES:
                    await self._save(notes)
                    notes, size = [], 0
            if notes:
                await self._save(notes)
            on_saved()

    def _note(self, box: Outbox, purged: set[str], with_idle: bool) -> NoteDeliveries.Note | None:
        """Returns an outbox's progress to save, if any, and marks it as saved already.

        If the log entry fails, all outboxes begin again from the directory.
        """
        try:
            self._deliverer.owner(box.webhook)
            box.stopped = ""
        except PermissionDenied as error:
            box.stopped = error.message
        cursor, state = box.cursor, box.state(purged).SerializeToString()
        is_news = state != box.saved_state
        if not is_news and not (with_idle and cursor != box.saved_cursor):
            return None
        box.saved_cursor, box.saved_state = cursor, state
        return NoteDeliveries.Note(
            scope=box.webhook.scope,
            name=box.webhook.id,
            cursor=cursor.packed(),
            state=state if is_news else None,
        )

    async def _save(self, notes: list[NoteDeliveries.Note]) -> None:
        await self._propose(ChangeAccess(note_deliveries=NoteDeliveries(notes=notes)))

    async def _remove(self, webhook: records.Webhook) -> None:
        """Removes a purged repository's webhook, as a purge cannot change the directory itself."""
        removal = SetPolicy(kind=WEBHOOK, scope=webhook.scope, name=webhook.id)
        with contextlib.suppress(NotFound):  # an admin was quicker
            await self._propose(ChangeAccess(set_policy=removal))

    async def _propose(self, change: ChangeAccess) -> None:
        await self._access_changes.propose(change, self._origins.new(f"node:{self._node.name}"))


def _later(one: Cursor, other: Cursor) -> Cursor:
    return Cursor(max(one.transactions, other.transactions), max(one.renames, other.renames))


def _reaches(start: Cursor, page: Page, cursor: Cursor) -> bool:
    """Returns whether a webhook's cursor lies within the page that was read from `start`."""
    if cursor == start:
        return True
    return _later(start, cursor) == cursor and cursor.transactions <= page.end.transactions
