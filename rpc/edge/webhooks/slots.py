"""Bounds the deliveries under way, so that slow receivers leave capacity for all others."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator
from urllib.parse import urlsplit
from weakref import WeakValueDictionary

from quorepo.rpc.edge.access.owners import owner_name
from quorepo.rpc.edge.request.request_context import counted_as, share_of_owner
from quorepo.rpc.edge.webhooks.records import Webhook
from quorepo.storage.workers.shares import FairSemaphore

_OF_A_WEBHOOK_MAX = 32
_OF_A_SERVER_MAX = 64  # for each owner, so that nobody can take another's slots at a public service
_OF_AN_OWNER_MAX = 256
_OF_A_FOLDER_MAX, _OF_A_FOLDER_AT_A_SERVER_MAX = 96, 48  # an owner's folders may be its tenants
_OF_THE_NODE_MAX = 1024


class DeliverySlots:
    """Limits how many webhook deliveries run at the same time.

    Lives in the edge's event loop. A delivery waits for a free slot without a timeout.
    """

    def __init__(self) -> None:
        self._bounds: WeakValueDictionary[object, asyncio.Semaphore] = WeakValueDictionary()
        self._node = FairSemaphore(
            _OF_THE_NODE_MAX, sys.maxsize, "deliveries wait", extra=0, patience_s=0
        )

    @contextlib.asynccontextmanager
    async def take(self, webhook: Webhook, path: str) -> AsyncIterator[None]:
        """Holds a slot of each bound, for an event of the repository at `path`. The narrowest comes
        first, so a waiter holds no wider one."""
        owner, server = owner_name(webhook.stored.owner), urlsplit(webhook.stored.url).netloc
        caller = share_of_owner(owner, path)
        async with (
            self._bound(_OF_A_WEBHOOK_MAX, "webhook", webhook.scope, webhook.id),
            self._bound(_OF_A_FOLDER_AT_A_SERVER_MAX, "folder", caller, server),
            self._bound(_OF_A_FOLDER_MAX, "folder", caller),
            self._bound(_OF_A_SERVER_MAX, "server", owner, server),
            self._bound(_OF_AN_OWNER_MAX, "owner", owner),
            self._node.slot(caller),
        ):
            with counted_as(caller):
                yield

    def _bound(self, count_max: int, *key: str) -> asyncio.Semaphore:
        return self._bounds.setdefault(key, asyncio.Semaphore(count_max))
