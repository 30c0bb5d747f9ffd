"""The queue of one webhook's pending deliveries, which are sent in order for each repository and in
parallel across repositories.

The outbox holds only a part of a long backlog. The rest stays in the history.
"""

import asyncio
import contextlib
import functools
import itertools
import logging
import random
import uuid
from collections import deque
from collections.abc import Container, Iterator

from quorepo.internal.v1.webhook_pb2 import WebhookState
from quorepo.rpc.edge.callbacks.callback_sender import NotDelivered
from quorepo.rpc.edge.events.event_cursors import Cursor
from quorepo.rpc.edge.events.webhook_records import Webhook, encoded
from quorepo.rpc.features.webhooks.deliverer import Deliverer, Purged, delivery_of
from quorepo.rpc.features.webhooks.lease import LeaderLease, LeaseExpired
from quorepo.rpc.features.webhooks.pages import PendingDelivery
from quorepo.rpc.features.webhooks.receivers import Receiver
from quorepo.rpc.features.webhooks.slots import DeliverySlots
from quorepo.storage.errors import FatalError, QuorepoError
from quorepo.storage.processes.logs import fields
from quorepo.v1.webhook_pb2 import Delivery

log = logging.getLogger(__name__)

_WAITING_MAX = 1000
_PAUSE_S, _PAUSE_MAX_S = 0.5, 60.0
_ASKED_PAUSE_MAX_S = 300.0  # a repaired receiver cannot take back its Retry-After
_LISTED = 20


class Outbox:
    """Queues, sends and retries the deliveries of one webhook, while this node leads the
    directory's Raft group.
    """

    def __init__(
        self,
        deliverer: Deliverer,
        slots: DeliverySlots,
        lease: LeaderLease,
        tasks: asyncio.TaskGroup,
        skips: Container[str],
        webhook: Webhook,
        cursor: Cursor,
        state: WebhookState,
    ) -> None:
        self._deliverer = deliverer
        self._slots = slots
        self._lease = lease
        self._tasks = tasks
        self._skips = skips
        self.webhook = webhook
        self.read_to = cursor  # every event up to here is waiting or finished
        # A state of an older release lacks the mark, and is saved again.
        is_current, state.is_routine = state.is_routine or not state.ByteSize(), False
        self.saved_cursor, self.saved_state = cursor, encoded(state) if is_current else b""
        self._lost = state.lost
        self.stopped = state.stopped
        self._finished = deque(state.finished, _LISTED)
        self._finished_before = {e.repository_id: e.delivery.id for e in reversed(state.finished)}
        self._waiting: dict[str, PendingDelivery] = {}  # by id, in the order of the history
        self._failing: dict[str, WebhookState.Entry] = {}
        self._lanes: dict[
            str, tuple[deque[PendingDelivery], asyncio.Task[None]]
        ] = {}  # by repository
        self._interrupts: dict[str, asyncio.Timeout] = {}  # by id, for each lane's first delivery

    @functools.cached_property
    def _receiver(self) -> Receiver:
        return self._slots.receiver_of(self.webhook)

    @property
    def has_capacity(self) -> bool:
        """Whether this webhook's queue is short enough to accept another batch of events."""
        return len(self._waiting) < _WAITING_MAX

    @property
    def cursor(self) -> Cursor:
        """The position in the event history just before this webhook's oldest undelivered event. A
        new leader resumes there.
        """
        return next((due.before for due in self._waiting.values()), self.read_to)

    @property
    def is_empty(self) -> bool:
        """Whether no delivery waits."""
        return not self._waiting

    @property
    def repository_ids(self) -> set[str]:
        """Returns the ids of the repositories that have pending or recently finished deliveries."""
        return {*self._lanes, *(entry.repository_id for entry in self._finished)}

    def add(self, dues: list[PendingDelivery]) -> None:
        """Queues one event's deliveries, after those pending for the same repository."""
        if not dues:
            return
        key, ids = dues[0].event.repository_id, [due.id for due in dues]
        # The saved cursor cannot stand inside an event. Only a repository's first event continues
        # in its middle: after a repeated event all later ones must follow, or an old tip is last.
        last = self._finished_before.pop(key, "")
        for due in dues[ids.index(last) + 1 if last in ids else 0 :]:
            if due.id not in self._waiting:
                self._waiting[due.id] = due
                if key not in self._lanes:
                    self._lanes[key] = deque(), self._tasks.create_task(self._drain(key))
                self._lanes[key][0].append(due)

    def close(self) -> None:
        """Cancels the running deliveries."""
        for _, task in self._lanes.values():
            task.cancel()

    def apply_skips(self) -> None:
        """Interrupts the running or waiting deliveries that an admin has skipped."""
        for key, interrupt in self._interrupts.items():
            if key in self._skips and not interrupt.expired():
                interrupt.reschedule(0)

    def note_loss(self, cause: str, time_ms: int) -> None:
        """Records that undelivered events were lost. The record gets a new id, so that skipping an
        earlier loss does not acknowledge this one.
        """
        why = f"{cause} took events that were not delivered"
        if why != self._lost.error or self._lost.id in self._skips:
            log.error("webhook lost events", extra=fields(webhook=self.webhook.id, cause=cause))
        self._lost = Delivery(id=str(uuid.uuid4()), state="lost", error=why)
        self._lost.time.FromMilliseconds(time_ms)

    def state(self, purged: Container[str]) -> WebhookState:
        """Returns this webhook's failing, finished and lost deliveries, to be saved through the
        Raft log. It names no ref of a purged repository.
        """

        def is_kept(entry: WebhookState.Entry) -> bool:
            return entry.repository_id not in purged or not entry.delivery.ref

        failing = (self._failing[key] for key in self._waiting if key in self._failing)
        oldest = next(iter(self._waiting.values()), None)
        return WebhookState(
            failing=itertools.islice(filter(is_kept, failing), _LISTED),
            finished=filter(is_kept, self._finished),
            lost=self._lost if self._lost.id else None,
            waiting_since_ms=oldest.event.time.ToMilliseconds() if oldest else 0,
            stopped=self.stopped,
        )

    async def _drain(self, key: str) -> None:
        lane = self._lanes[key][0]
        while lane:
            due = lane.popleft()
            entry = WebhookState.Entry(
                delivery=delivery_of(due), cursor=due.before.packed(), repository_id=key
            )
            if await self._deliver(due, entry):
                self._finished.appendleft(entry)
            self._failing.pop(due.id, None)
            del self._waiting[due.id]
        del self._lanes[key]

    async def _deliver(self, due: PendingDelivery, entry: WebhookState.Entry) -> bool:
        """Retries a delivery until it succeeds or is skipped; False if there is nothing to send."""
        if due.id not in self._skips:
            try:
                async with asyncio.timeout(None) as self._interrupts[due.id]:
                    return await self._retry(due, entry)
            except TimeoutError:
                pass  # from `apply_skips`
            finally:
                del self._interrupts[due.id]

        entry.delivery.state = "skipped"
        return True

    async def _retry(self, due: PendingDelivery, entry: WebhookState.Entry) -> bool:
        delivery, pause_s = entry.delivery, _PAUSE_S
        failures = 0  # only those of the receiver
        while True:
            delivery.attempts += 1
            asked_s = 0.0
            try:
                was_sent = await self._attempt(due, failures)
                delivery.state, delivery.error = "delivered", ""
                return was_sent
            except FatalError:
                raise
            except Purged:
                self.note_loss("a purge", due.event.time.ToMilliseconds())
                return False
            except NotDelivered as error:
                why, asked_s = error.message, min(error.wait_s, _ASKED_PAUSE_MAX_S)
                failures += 1
            except QuorepoError as error:
                why = error.message
            except Exception:  # one odd event must not stop the other webhooks
                log.exception(
                    "delivery failed with an internal error", extra=fields(delivery=due.id)
                )
                why = "an internal error; see the log of the directory's leader"
            if why != delivery.error:
                log_fields = fields(webhook=self.webhook.id, delivery=due.id, why=why)
                log.warning("delivery failed", extra=log_fields)
            delivery.state, delivery.error = "failing", why
            self._failing[due.id] = entry
            await asyncio.sleep(max(asked_s, pause_s * random.uniform(0.75, 1)))  # noqa: S311
            pause_s = min(2 * pause_s, _PAUSE_MAX_S)

    async def _attempt(self, due: PendingDelivery, failures: int) -> bool:
        """Sends a delivery once it has its slots and the lease. Returns and raises as `send`."""
        async with self._slots.take(self.webhook, self._receiver, due.event.path, failures):
            while True:
                await self._lease.wait()
                # The owner's rights may change during a pause, so the body is built again.
                with contextlib.suppress(LeaseExpired):
                    return await self._deliverer.send(self.webhook, due, self._request(failures))

    @contextlib.contextmanager
    def _request(self, failures: int) -> Iterator[None]:
        if not self._lease.is_held:
            raise LeaseExpired
        with self._receiver.observe(self.webhook.id, is_retry=failures > 0):
            yield
