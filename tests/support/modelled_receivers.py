"""Real outboxes and slots that deliver to modelled receivers, for use in virtual time."""

import asyncio
import collections
import contextlib
import random

from quorepo.internal.v1.webhook_pb2 import StoredWebhook, WebhookState
from quorepo.rpc.edge.callbacks.callback_sender import NotDelivered
from quorepo.rpc.edge.events.event_cursors import Cursor, LogPosition
from quorepo.rpc.edge.events.webhook_records import Webhook
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.features.webhooks.deliverer import _TIMEOUT_S
from quorepo.rpc.features.webhooks.lease import LeaderLease
from quorepo.rpc.features.webhooks.outbox import Outbox
from quorepo.rpc.features.webhooks.pages import PendingDelivery
from quorepo.rpc.features.webhooks.slots import DeliverySlots
from quorepo.v1.event_pb2 import Event

START = Cursor(LogPosition())
BUILD_S = 0.001
OWNER = b'["admin", null, 0]'


def now():
    return asyncio.get_running_loop().time()


class Server:
    """Handles requests in order with some workers, even if their sender has left."""

    def __init__(self, work_s, workers=1000):
        self.work_s = work_s
        self._workers = asyncio.Semaphore(workers)
        self._jobs = set()
        self.refuses = lambda due: False
        self.hangs = lambda due: False
        self.requests = 0
        self.handled = 0  # or still queued

    @property
    def load(self):
        return len(self._jobs)

    async def post(self, due):
        self.requests += 1
        if self.refuses(due):
            await asyncio.sleep(0.01)
            raise NotDelivered("it answered with the status 503")
        if self.hangs(due):
            await asyncio.Event().wait()

        self.handled += 1
        job = asyncio.create_task(self._handle())
        self._jobs.add(job)
        job.add_done_callback(self._jobs.discard)
        await asyncio.wait([job])

    async def _handle(self):
        async with self._workers:
            await asyncio.sleep(self.work_s)


class Sender:
    """Stands in for the dispatch and the deliverer, and checks each repository's order."""

    def __init__(self, server, tasks):
        self._server = server
        self._tasks = tasks
        self.metrics = EdgeMetrics()
        self._slots = DeliverySlots(self.metrics)
        self._lease = LeaderLease()
        self.is_confirmed = True
        self.build_s = BUILD_S
        self.skips = set()
        self.boxes = {}
        self._pending = collections.defaultdict(collections.deque)
        self._count = 0
        self.waited_s = {}  # by id, for the delivered ones

    def add(self, repository, url="https://ci.example/hook"):
        """Queues an event, and returns its delivery's id."""
        if url not in self.boxes:
            webhook = Webhook("/", url, StoredWebhook(url=url, owner=OWNER))
            parts = self, self._slots, self._lease, self._tasks, self.skips
            self.boxes[url] = Outbox(*parts, webhook, START, WebhookState())

        self._count += 1
        event = Event(repository_id=repository, path=repository)
        due = PendingDelivery(f"{repository} {self._count}", START, event, None, "")
        self._pending[url, repository].append((due.id, now()))
        self.boxes[url].add([due])
        return due.id

    def backlog(self, repositories, events=1, name="team/r"):
        return [self.add(f"{name}{n}") for _ in range(events) for n in range(repositories)]

    async def delivered(self, ids):
        """Waits for these deliveries, and returns the longest time that one took."""
        while not all(key in self.waited_s for key in ids):
            assert now() < 3000, "they never arrive"
            await asyncio.sleep(5)
        return max(self.waited_s[key] for key in ids)

    async def send(self, webhook, due, around):
        await asyncio.sleep(self.build_s)
        pending = self._pending[webhook.id, due.event.repository_id]
        while pending[0][0] in self.skips:
            pending.popleft()

        with around:
            try:
                async with asyncio.timeout(_TIMEOUT_S):
                    await self._server.post(due)
            except TimeoutError:
                raise NotDelivered("it did not answer") from None

        key, added_at = pending.popleft()
        self.waited_s[key if key == due.id else "out of order"] = now() - added_at
        return True

    async def keep_renewing(self):
        while True:
            if self.is_confirmed:
                self._lease.renew()
            await asyncio.sleep(1)


@contextlib.asynccontextmanager
async def sending_to(server):
    random.seed(0)  # the pauses between retries
    async with asyncio.TaskGroup() as tasks:
        sender = Sender(server, tasks)
        renewing = tasks.create_task(sender.keep_renewing())
        yield sender
        renewing.cancel()
        for box in sender.boxes.values():
            box.close()
    assert "out of order" not in sender.waited_s
