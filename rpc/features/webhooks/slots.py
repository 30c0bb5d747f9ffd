"""Limits concurrent webhook deliveries, so that slow receivers leave capacity for all others."""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator
from urllib.parse import urlsplit
from weakref import WeakValueDictionary

from quorepo.rpc.edge.access.owners import owner_name
from quorepo.rpc.edge.events.webhook_records import Webhook
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.request.request_context import counted_as, share_of_owner
from quorepo.rpc.features.webhooks.receivers import Receiver
from quorepo.rpc.features.webhooks.window import Window
from quorepo.storage.workers.shares import FairSemaphore

_OF_A_WEBHOOK_MAX = 32
_OF_A_SERVER_MAX = 64  # for each owner, so that nobody can take another's slots at a public service
_OF_AN_OWNER_MAX = 256
_OF_A_FOLDER_MAX, _OF_A_FOLDER_AT_A_SERVER_MAX = 96, 48  # an owner's folders may be its tenants
_OF_THE_NODE_MAX = 1024
_RETRY_QUEUES = 3  # by failures, so that a first retry need not wait for all that keep failing


class DeliverySlots:
    """Limits how many webhook deliveries run at the same time.

    Lives in the edge's event loop. A delivery waits for a free slot without a timeout.
    """

    def __init__(self, metrics: EdgeMetrics) -> None:
        self._metrics = metrics
        self._receivers: WeakValueDictionary[object, Receiver] = WeakValueDictionary()
        self._bounds: WeakValueDictionary[object, asyncio.Semaphore] = WeakValueDictionary()
        self._node = FairSemaphore(
            _OF_THE_NODE_MAX, sys.maxsize, "deliveries wait", extra=0, patience_s=0
        )

    def receiver_of(self, webhook: Webhook) -> Receiver:
        """Returns the object that limits concurrent requests to a webhook's URL. Its window is
        remembered while somebody keeps the result.

        An owner's webhooks share it if their URLs differ at most in the query.
        """
        key = owner_name(webhook.stored.owner), webhook.stored.url.partition("?")[0]
        new = Receiver(Window(_OF_A_SERVER_MAX), self._metrics)
        return self._receivers.setdefault(key, new)

    @contextlib.asynccontextmanager
    async def take(
        self, webhook: Webhook, receiver: Receiver, path: str, failures: int
    ) -> AsyncIterator[None]:
        """Holds a slot under each concurrency limit (webhook, folder, receiver, owner, node) for
        one delivery about the repository at `path`. The narrowest comes first, so a waiter holds no
        wider one.

        `failures` says how often the receiver has failed this delivery.
        """
        owner, server = owner_name(webhook.stored.owner), urlsplit(webhook.stored.url).netloc
        caller = share_of_owner(owner, path)
        retry_queue = caller, min(failures, _RETRY_QUEUES)
        async with (
            receiver.retries.slot(retry_queue) if failures else contextlib.nullcontext(),
            self._bound(_OF_A_WEBHOOK_MAX, "webhook", webhook.scope, webhook.id),
            self._bound(_OF_A_FOLDER_AT_A_SERVER_MAX, "folder", caller, server),
            self._bound(_OF_A_FOLDER_MAX, "folder", caller),
            receiver.requests.slot(caller),
            self._bound(_OF_A_SERVER_MAX, "server", owner, server),
            self._bound(_OF_AN_OWNER_MAX, "owner", owner),
            self._node.slot(caller),
        ):
            with counted_as(caller):
                yield

    def _bound(self, count_max: int, *key: str) -> asyncio.Semaphore:
        return self._bounds.setdefault(key, asyncio.Semaphore(count_max))
