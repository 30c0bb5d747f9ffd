"""Limits concurrent downloads. A download holds a slot for as long as its client reads."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.request_context import current_request, user_served
from quorepo.rpc.edge.request.rights import ANYONE
from quorepo.storage.errors import Unavailable
from quorepo.storage.workers.shares import FairSemaphore

_WAITING_MAX = 64
_WAIT_S = 10.0  # pip gives up after 15 s of silence
_PATIENCE_S = 0.5


class AnonymousSlotsFull(Unavailable):
    """Raised when all slots of a kind for anonymous callers are taken."""


@contextlib.asynccontextmanager
async def anonymous_slot(
    slots: FairSemaphore, address: str, wait_s: float, doing: str
) -> AsyncIterator[None]:
    """Holds a slot for an anonymous caller's address. Raises AnonymousSlotsFull after `wait_s`."""
    async with contextlib.AsyncExitStack() as stack:
        try:
            with Phase("wait"):
                async with asyncio.timeout(wait_s):
                    await stack.enter_async_context(slots.slot(address))
        except (Unavailable, TimeoutError):
            raise AnonymousSlotsFull(
                f"busy: too many anonymous users {doing}",
                next_step="sign in, or try again in a few seconds",
            ) from None
        yield


class DownloadSlots:
    """Limits concurrent downloads, with separate slots for anonymous callers.

    Anonymous callers never make a signed-in user wait. They take turns by client address. An
    equally large reserve of slots serves further addresses, with one slot for each address.
    """

    def __init__(self, users: FairSemaphore | None, of_strangers: int, what: str) -> None:
        """`users` is None if another limit bounds them. `what` names the downloads in errors."""
        self._users = users
        self._strangers = FairSemaphore(of_strangers, _WAITING_MAX, what, of_strangers, _PATIENCE_S)
        self._what = what

    @contextlib.asynccontextmanager
    async def take(self) -> AsyncIterator[None]:
        """Waits for a slot and holds it. Raises Unavailable."""
        async with contextlib.AsyncExitStack() as stack:
            user, ctx = user_served(), current_request()
            if ctx is not None and user == ANYONE:
                doing = f"are downloading {self._what}"
                slot = anonymous_slot(self._strangers, ctx.client, _WAIT_S, doing)
                await stack.enter_async_context(slot)
            elif self._users is not None:
                with Phase("wait"):
                    await stack.enter_async_context(self._users.slot(user))
            yield
