"""Sends webhook deliveries and saves their progress, while this node leads the directory's Raft
group.

See rpc/features/webhooks/DESIGN.md.
"""

import asyncio
import contextlib
import dataclasses
import heapq
import itertools
import logging
import time
from collections.abc import Iterable
from functools import partial

from quorepo.cluster.groups import GROUP_DIRECTORY, GROUP_STORAGE
from quorepo.cluster.state.lookups.purges import last_purge_index, purged_after
from quorepo.cluster.state.machine.schema.policy_kinds import WEBHOOK
from quorepo.internal.v1.access_pb2 import ChangeAccess, NoteDeliveries, SetPolicy
from quorepo.internal.v1.webhook_pb2 import Checkpoint
from quorepo.rpc.config.sections import NodeSection
from quorepo.rpc.edge.access.access_changes import AccessChanges
from quorepo.rpc.edge.access.outbound_policy import OutboundPolicy
from quorepo.rpc.edge.access.owners import has_outlived_token, owner_name
from quorepo.rpc.edge.access.rechecks import Rechecks, action_key
from quorepo.rpc.edge.access.users_file import UsersFile
from quorepo.rpc.edge.background import IDLE, BackgroundJob, term_led
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.events import webhook_records as records
from quorepo.rpc.edge.events.event_cursors import CursorOutOfRange
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.origin import Origins
from quorepo.rpc.edge.request.rights import Resource
from quorepo.rpc.features.webhooks.deliverer import Deliverer
from quorepo.rpc.features.webhooks.lease import LeaderLease
from quorepo.rpc.features.webhooks.outbox import Outbox
from quorepo.rpc.features.webhooks.pages import Pages
from quorepo.rpc.features.webhooks.routing import Routing
from quorepo.rpc.features.webhooks.slots import DeliverySlots
from quorepo.storage.errors import NotFound, PermissionDenied, QuorepoError, Unavailable

log = logging.getLogger(__name__)

_LEAD_S = 0.5
_HEALTH_S = 5.0
_SAVE_S = 2.0
_IDLE_SAVE_S = 30.0  # of a cursor that only passed the events of others
_NOTES_PER_ENTRY_BYTES = 128 * 1024
# Each idle save writes this share of the cursors. So none is older than two hours, a cut (which
# keeps 26) overtakes none, and a release without checkpoints can resume.
_IDLE_ROUNDS, _IDLE_SAVED_MIN = 240, 50
_EXCEPTIONS_MAX = 5000
_NOTED_AT_ONCE = 100
_STUCK_NAMED = 10
_NOT_OF_OWNERS = "token ", "key ", "binding ", "signing key "  # an owner is a user, not a login
# The exceptions, for a webhook that has outlived its token. An added credential starts one only if
# it came in time by the log's clock, but not by this node's.
_MAY_STOP, _MAY_START = ("token remove", "key remove"), ("token add", "key add", "key renew")


@dataclasses.dataclass(eq=False, repr=False)
class Dispatch:
    """Runs the delivery of all webhooks: routes events to their queues (`Routing`), and saves each
    queue's progress through the Raft log.

    Only the leader of the directory's Raft group does this.
    """

    access_changes: AccessChanges
    core: Core
    deliverer: Deliverer
    directory: Directory
    pages: Pages
    states: States
    outbound_policy: OutboundPolicy
    origins: Origins
    users_file: UsersFile
    metrics: EdgeMetrics
    node: NodeSection

    def __post_init__(self) -> None:
        self._health_checked_at = -_HEALTH_S
        self._lease: LeaderLease | None = None  # while this node is the sender
        self.stuck: list[str] = []  # by the saved states, so every node names the same webhooks
        self.metrics.webhooks_paused.set_function(
            lambda: bool(self._lease and not self._lease.is_held)
        )

    def job(self) -> BackgroundJob:
        """Returns the background job that delivers webhooks. In a new term, or after a failure, it
        begins at the saved cursors.
        """

        async def step() -> object:
            if not await self._has_webhooks():
                self.stuck = []
                return IDLE

            await self._check_health()
            term = await term_led(self.core, GROUP_DIRECTORY)
            if term is None or not await self._confirm(term):
                return None
            if not await self.outbound_policy.reason():
                await self._deliver(job, term)
            return None

        job = BackgroundJob("webhooks", step, _LEAD_S, starts_immediately=True, stops_first=True)
        return job

    async def _has_webhooks(self) -> bool:
        return bool(await self.directory.many_rows(records.stored_keys, 1))

    async def _check_health(self) -> None:
        directory = self.directory
        if time.monotonic() - self._health_checked_at >= _HEALTH_S:
            stuck = await directory.many_rows(records.stuck, directory.now_ms())
            if more := stuck[_STUCK_NAMED:]:
                stuck[_STUCK_NAMED:] = [f"{len(more)} more"]
            self.stuck, self._health_checked_at = stuck, time.monotonic()

    async def _confirm(self, term: int) -> bool:
        """Confirms this node's leadership; returns False as soon as its term is over.

        Raises Unavailable on a partitioned leader.
        """
        confirming = asyncio.create_task(self.states.confirm(), name="confirm")
        try:
            while True:
                is_done, _ = await asyncio.wait([confirming], timeout=_LEAD_S)
                # Asked afterwards, because a follower gets confirmations too.
                if await term_led(self.core, GROUP_DIRECTORY) != term:
                    return False
                if is_done:
                    confirming.result()
                    return True
        finally:
            confirming.cancel()
            await asyncio.gather(confirming, return_exceptions=True)

    async def _deliver(self, job: BackgroundJob, term: int) -> None:
        """Delivers events until the term is over. Always ends by raising, to cancel all requests.

        Faults of the cluster only pause it, because the outboxes alone know which deliveries have
        finished since the oldest pending one.
        """
        stream = await self.pages.stream()
        lease = self._lease = LeaderLease()
        try:
            async with asyncio.TaskGroup() as tasks:
                routing = Routing(
                    self.deliverer,
                    self.directory,
                    self.pages,
                    DeliverySlots(self.metrics),
                    self.states,
                    lease,
                    stream,
                    tasks,
                )
                tasks.create_task(_keep_routing(job, lease, routing))
                tasks.create_task(self._keep_saving(job, lease, routing))
                await self._keep_renewing(job, lease, term)
                raise Unavailable("this node does not deliver any more")
        finally:
            self._lease = None

    async def _keep_renewing(self, job: BackgroundJob, lease: LeaderLease, term: int) -> None:
        """Renews the lease whenever it can, until the term is over or no webhook is left."""
        while True:
            with job.suppress_cluster_faults():
                if not await self._confirm(term):
                    return
                if reason := await self.outbound_policy.reason():
                    raise Unavailable(f"no webhook is sent, because {reason}")
                lease.renew()

            with job.suppress_cluster_faults():
                if not await self._has_webhooks():
                    return
                await self._check_health()

            await asyncio.sleep(_LEAD_S)

    async def _keep_saving(self, job: BackgroundJob, lease: LeaderLease, routing: Routing) -> None:
        idle_saved = time.monotonic()
        rechecks = Rechecks[Outbox](self.directory, self.users_file, *_NOT_OF_OWNERS)
        purge_index = await self.states.in_group(GROUP_STORAGE, last_purge_index)
        while True:
            await asyncio.sleep(_SAVE_S)
            await lease.wait()
            with job.suppress_cluster_faults():
                purges = await self.states.in_group(
                    GROUP_STORAGE, partial(purged_after, log_index=purge_index)
                )
                routing.active |= rechecks.pop_due() | rechecks.held.with_any(purges)
                purge_index = max(purges.values(), default=purge_index)

                await self._save_all(routing, rechecks, list(routing.active), with_idle=False)
                if routing.directory_index and time.monotonic() - idle_saved >= _IDLE_SAVE_S:
                    idle_saved = time.monotonic()
                    await self._save_all(
                        routing, rechecks, self._plan_idle_save(routing), with_idle=True
                    )
                job.note_success()

    def _plan_idle_save(self, routing: Routing) -> list[Outbox]:
        """Returns the outboxes whose cursors to save now, and makes a checkpoint for the others."""
        boxes, chosen = routing.outboxes.values(), set(routing.active)
        stale = [box for box in boxes if box.saved_cursor != routing.head and box not in chosen]
        count = max(_IDLE_SAVED_MIN, len(boxes) // _IDLE_ROUNDS + 1)
        if len(stale) <= count:
            routing.checkpoint = Checkpoint()
        elif len(chosen) <= _EXCEPTIONS_MAX:
            routing.checkpoint = Checkpoint(
                cursor=routing.head.packed(),
                directory_index=routing.directory_index,
                exceptions=[box.webhook.id for box in chosen],
            )
        chosen.update(itertools.islice(boxes, 1))  # the first one carries the checkpoint
        return list(chosen.union(heapq.nsmallest(count, stale, lambda box: box.saved_cursor)))

    async def _save_all(
        self, routing: Routing, rechecks: Rechecks[Outbox], boxes: list[Outbox], *, with_idle: bool
    ) -> None:
        """Saves the progress of outboxes. After an error, the next round saves the rest."""
        notes, size = dict[Outbox, NoteDeliveries.Note](), 0
        try:
            for start in range(0, len(boxes), _NOTED_AT_ONCE):
                batch = boxes[start : start + _NOTED_AT_ONCE]
                named = {key for box in batch for key in (box.webhook.scope, *box.repository_ids)}
                purged = await self.pages.purged(named)
                for box in batch:
                    if not await self._review(routing, rechecks, box, purged):
                        continue
                    if note := _note(routing, box, purged, with_idle):
                        notes[box] = note
                        size += note.ByteSize()
                    if size >= _NOTES_PER_ENTRY_BYTES:
                        await self._save(notes.values())
                        notes, size = {}, 0

            if notes:
                await self._save(notes.values())
        except QuorepoError:
            for box in notes:
                box.saved_state = b""
            routing.active.update(notes)
            raise

    async def _review(
        self, routing: Routing, rechecks: Rechecks[Outbox], box: Outbox, purged: set[str]
    ) -> bool:
        """Checks an outbox's webhook and owner; returns False if the webhook is gone."""
        rechecks.discard(box)
        if not routing.is_open(box):
            routing.active.discard(box)
            return False

        routing.active.add(box)  # so that the next round checks it, if this one fails
        if box.webhook.scope in purged:
            await self._remove(box.webhook)
            return False

        self._check_owner(box, rechecks)
        return True

    def _check_owner(self, box: Outbox, rechecks: Rechecks[Outbox]) -> None:
        webhook = box.webhook
        try:
            owner, box.stopped = self.deliverer.owner(webhook), ""
        except PermissionDenied as error:
            owner, box.stopped = None, error.message
        scopes = Resource(self.deliverer.path_of(webhook) or "/", webhook.scope).scopes
        keys = (*scopes, *box.repository_ids)  # a purge of those changes its state
        user = owner_name(webhook.stored.owner)
        if has_outlived_token(webhook.stored.owner, self.directory.now_ms()):
            keys += tuple(action_key(one, user) for one in (_MAY_STOP if owner else _MAY_START))
        rechecks.hold(box, user, keys, owner.expires_ms if owner else 0)

    async def _save(self, notes: Iterable[NoteDeliveries.Note]) -> None:
        await self._propose(ChangeAccess(note_deliveries=NoteDeliveries(notes=notes)))

    async def _remove(self, webhook: records.Webhook) -> None:
        """Removes a purged repository's webhook, as a purge cannot change the directory itself."""
        removal = SetPolicy(kind=WEBHOOK, scope=webhook.scope, name=webhook.id)
        with contextlib.suppress(NotFound):  # an admin was quicker
            await self._propose(ChangeAccess(set_policy=removal))

    async def _propose(self, change: ChangeAccess) -> None:
        await self.access_changes.propose(change, self.origins.new(f"node:{self.node.name}"))


async def _keep_routing(job: BackgroundJob, lease: LeaderLease, routing: Routing) -> None:
    while True:
        await lease.wait()
        try:
            with job.suppress_cluster_faults():
                await routing.run()
        except CursorOutOfRange as error:  # the next start reports the loss
            raise Unavailable(error.message) from error
        await asyncio.sleep(_LEAD_S)


def _note(
    routing: Routing, box: Outbox, purged: set[str], with_idle: bool
) -> NoteDeliveries.Note | None:
    """Returns an outbox's progress to save, if any, and marks it as saved already."""
    cursor, message = routing.cursor_of(box), box.state(purged)
    if routing.checkpoint.cursor and box is next(iter(routing.outboxes.values())):
        message.checkpoint.CopyFrom(routing.checkpoint)
    if box.is_empty and box not in routing.behind:
        routing.active.discard(box)
    state = records.encoded(message)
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
