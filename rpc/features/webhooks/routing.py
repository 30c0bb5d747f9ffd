"""Reads the repository events once for all webhooks, and queues each event for the webhooks on its
repository and parent folders.
"""

import asyncio
from functools import partial

from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.machine.schema.policy_kinds import WEBHOOK, WEBHOOK_SKIP
from quorepo.internal.v1.webhook_pb2 import Checkpoint
from quorepo.rpc.edge.events import webhook_records as records
from quorepo.rpc.edge.events.event_cursors import Cursor, CursorOutOfRange, later
from quorepo.rpc.edge.events.event_stream import EventStream
from quorepo.rpc.edge.key_index import KeyIndex
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.features.webhooks import checkpoints
from quorepo.rpc.features.webhooks.deliverer import Deliverer
from quorepo.rpc.features.webhooks.lease import LeaderLease
from quorepo.rpc.features.webhooks.outbox import Outbox
from quorepo.rpc.features.webhooks.pages import Page, PageEvent, Pages
from quorepo.rpc.features.webhooks.slots import DeliverySlots

_POLL_S = 0.025
_UNRELATED_POLL_S = 0.2  # after changes that concerned no webhook, so that more share one read
_LOADED_AT_ONCE = 200


class Routing:
    """Distributes events to the webhooks' queues (outboxes), during one term of this node as
    leader.

    Those that are up to date share the cursor `head`, and cost nothing until an event concerns
    them. Those in `behind` read from their own cursors.
    """

    def __init__(
        self,
        deliverer: Deliverer,
        directory: Directory,
        pages: Pages,
        slots: DeliverySlots,
        states: States,
        lease: LeaderLease,
        stream: EventStream,
        tasks: asyncio.TaskGroup,
    ) -> None:
        self._directory, self._pages, self._states, self._stream = directory, pages, states, stream
        self._skips: set[str] = set()
        self._new_outbox = partial(Outbox, deliverer, slots, lease, tasks, self._skips)
        self._by_scope = KeyIndex[Outbox]()
        self._was_wanted = False  # the last page had events for a webhook
        self.head = stream.cursor
        self.directory_index = 0  # the webhooks up to this entry have outboxes
        self.checkpoint = Checkpoint()
        self.outboxes: dict[records.Key, Outbox] = {}
        self.behind: set[Outbox] = set()
        self.active: set[Outbox] = set()  # they may have progress to save, or were closed

    def is_open(self, box: Outbox) -> bool:
        """Returns whether the delivery queue `box` is still in use: its webhook was neither removed
        nor replaced.
        """
        return box in self._by_scope.keys_of

    def cursor_of(self, box: Outbox) -> Cursor:
        """Returns the event cursor at which a new leader must resume a webhook's delivery queue,
        after updating how far that queue has read.
        """
        if box not in self.behind:
            box.read_to = later(box.read_to, self.head)
        return box.cursor

    async def run(self) -> None:
        """Reads new events and adds them to the delivery queues of the matching webhooks, until it
        is cancelled.

        Raises:
            Unavailable: nothing is lost, and another call continues.
            CursorOutOfRange: a cut of the history has overtaken `head`.
        """
        seen = None
        while True:
            number, before, has_more = self._states.change_number, self.head, False
            if number is None or number != seen:
                has_more = await self._advance()
                seen = None if has_more else number
            if starts := {box.read_to for box in self.behind if box.has_capacity}:
                # The oldest collects the others on its way. The newest need not wait for that.
                for start in {min(starts), max(starts)}:
                    has_more |= await self._catch_up(start)
            if not has_more:
                is_unrelated = self.head != before and not self._was_wanted
                await asyncio.sleep(_UNRELATED_POLL_S if is_unrelated else _POLL_S)

    async def _load_changes(self) -> None:
        """Updates the outboxes. It follows each read, so that no event meets an older filter."""
        index, changes = self._directory.changes_after(self.directory_index)
        keys = list(
            {
                (scope, name)
                for action, name, scope in changes or ()
                if action in (f"{WEBHOOK} set", f"{WEBHOOK} remove")
            }
        )
        # One that was moved and then removed still has its outbox under the former key.
        stored = {one.subject for one in changes or () if one.action == f"{WEBHOOK} set"}
        removed = {one.subject for one in changes or () if one.action == f"{WEBHOOK} remove"}
        if names := stored & removed:
            keys = list({*keys, *(key for key in self.outboxes if key[1] in names)})
        if changes is None:
            keys = list({*self.outboxes, *await self._directory.many_rows(records.stored_keys)})
        if changes is None or any(each.action == f"{WEBHOOK_SKIP} set" for each in changes):
            self._skips.update(await self._directory.many_rows(records.skipped))
            for box in self.active:
                box.apply_skips()
        point = Checkpoint()
        if not self.directory_index:  # after the keys, so that it knows each new webhook among them
            point = self.checkpoint = await self._states.in_group(
                GROUP_DIRECTORY, checkpoints.newest
            )
        for start in range(0, len(keys), _LOADED_AT_ONCE):
            await self._load(keys[start : start + _LOADED_AT_ONCE], point)
        self.directory_index = index

    async def _load(self, keys: list[records.Key], point: Checkpoint) -> None:
        found = await self._stream.read(partial(checkpoints.resumed, keys, point))
        left = await self._left_by([webhook for webhook, *_ in found])
        for webhook, state, saved, cursor, was_cut in found:
            key = webhook.scope, webhook.id
            if former := self.outboxes.get(former_key := left.get(key, key)):
                if former.webhook == webhook:
                    continue
                cursor, was_cut = later(saved, self.cursor_of(former)), False
                state = former.state(())
                self._close(former_key)
            box = self.outboxes[key] = self._new_outbox(webhook, saved, state)
            self._by_scope.put(box, set(webhook.scopes))
            if former:
                box.saved_state = b""  # saves its cursor too
            self._move(box, cursor, was_cut=was_cut)
            self.active.add(box)
        for key in set(keys) - {(webhook.scope, webhook.id) for webhook, *_ in found}:
            self._close(key)

    async def _left_by(self, webhooks: list[records.Webhook]) -> dict[records.Key, records.Key]:
        """Returns the former key of each moved webhook whose outbox still has that key."""
        left = {
            (one.scope, one.id): (scope, one.id)
            for one in webhooks
            for scope in one.scopes
            if scope != one.scope and (scope, one.id) in self.outboxes
        }
        # Another webhook may have the same id at a former scope.
        others = await self._directory.many_rows(records.saved, [*left.values()]) if left else []
        taken = {(other.scope, other.id) for other, *_ in others}
        return {key: former for key, former in left.items() if former not in taken}

    def _close(self, key: records.Key) -> None:
        if box := self.outboxes.pop(key, None):
            box.close()
            self._by_scope.discard(box)
            self.behind.discard(box)
            self.active.add(box)

    def _move(self, box: Outbox, cursor: Cursor, *, was_cut: bool = False) -> None:
        box.read_to = cursor
        if cursor.transactions >= self.head.transactions and cursor.renames >= self.head.renames:
            self.behind.discard(box)
        else:
            self.behind.add(box)
        if was_cut:
            box.note_loss("a cut of the history", self._directory.now_ms())

    async def _advance(self) -> bool:
        """Moves `head` by a page, and returns whether more follow."""
        stream = self._stream
        if not self._was_wanted:
            stream.cursor = self.head
            topics = await stream.skim(lambda: True, with_readers=False)
            await self._load_changes()
            if self._by_scope.with_any(topics) <= self.behind:
                self.head = stream.cursor
                return stream.has_more
        page = await self._pages.after(stream, self.head)
        erased = await self._pages.erased(page)
        await self._load_changes()
        takers = self._by_scope.with_any({key for item in page.items for key in item.scopes})
        for box in takers:
            self.cursor_of(box)
            if not box.has_capacity:
                self.behind.add(box)
        self.active |= takers
        self._was_wanted = bool(takers) if page.items else self._was_wanted
        self._hand_out(page, erased, takers - self.behind)
        self.head = page.end
        return page.has_more

    async def _catch_up(self, start: Cursor) -> bool:
        """Gives a page to the outboxes whose cursors lie in it. Returns whether any moved."""
        try:
            page = await self._pages.after(self._stream, start)
        except CursorOutOfRange:
            cursor, was_cut = await self._pages.continued(self._stream, start)
            for box in [box for box in self.behind if box.read_to == start]:
                self._move(box, cursor, was_cut=was_cut)
            return True
        erased = await self._pages.erased(page)
        await self._load_changes()
        within = {
            cursor
            for cursor in {box.read_to for box in self.behind}
            if later(start, cursor) == cursor and cursor.transactions <= page.end.transactions
        }
        self._hand_out(
            page, erased, {box for box in self.behind if box.read_to in within and box.has_capacity}
        )
        return page.end != start

    def _hand_out(self, page: Page, erased: list[PageEvent], takers: set[Outbox]) -> None:
        for item in page.items:
            for box in self._by_scope.with_any(item.scopes) & takers:
                if later(item.after, box.read_to) != box.read_to and item.concerns(box.webhook):
                    if item in erased and "push" in box.webhook.stored.events:
                        box.note_loss("a purge", item.event.time.ToMilliseconds())
                    own = item._replace(before=later(item.before, box.read_to))
                    box.add(list(self._pages.due(box.webhook, own)))
        for box in takers:
            self._move(box, later(page.end, box.read_to))
