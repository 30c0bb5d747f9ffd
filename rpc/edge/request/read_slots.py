"""Limits concurrent downloads, and the web pages served to anonymous visitors. A download holds its
slot until it is read.
"""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator
from typing import Literal, NamedTuple

from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.request_context import current_request, user_served
from quorepo.rpc.edge.request.rights import ANYONE
from quorepo.storage.errors import Unavailable
from quorepo.storage.workers.shares import NO_HOOKS, FairSemaphore, QueueHooks

ReadKind = Literal["pages", "large files", "archives", "LFS files"]

_LARGE_FILES_MAX = 4  # each is inflated as a whole
_ARCHIVES_MAX = 8  # each lies on the disk until its client has read it
_ANONYMOUS_LFS_FILES_MAX = 8
_WAITING_MAX = 64
_WAIT_S = 10.0  # pip gives up after 15 s of silence
_PAGES_WAITING_MAX = 32
_PAGE_WAIT_S = 3.0
_PATIENCE_S = 0.5  # then an anonymous caller may get an extra slot


class AnonymousSlotsFull(Unavailable):
    """Raised when all slots of a kind for anonymous callers are taken."""


class _Limit(NamedTuple):
    anonymous: FairSemaphore
    users: FairSemaphore | None = None  # None: another limit bounds them


class ReadSlots:
    """Limits a node's concurrent downloads and web pages, with separate slots for anonymous
    callers.

    Anonymous callers never make a signed-in user wait. They take turns by client address. For
    downloads, an equally large reserve serves further addresses, with one slot for each address.
    """

    def __init__(
        self, calls_max: int, anonymous_pages_max: int, hooks: QueueHooks = NO_HOOKS
    ) -> None:
        semaphore = functools.partial(FairSemaphore, hooks=hooks)

        def anonymous(count: int) -> FairSemaphore:
            return semaphore(count, _WAITING_MAX, "downloads wait", count, _PATIENCE_S)

        self._limits: dict[ReadKind, _Limit] = {
            "pages": _Limit(
                semaphore(anonymous_pages_max, _PAGES_WAITING_MAX, "pages wait", 1, _PATIENCE_S)
            ),
            "large files": _Limit(
                anonymous(_LARGE_FILES_MAX // 2),
                semaphore(
                    _LARGE_FILES_MAX, 2 * calls_max, "large blobs wait", extra=2, patience_s=5
                ),
            ),
            "archives": _Limit(
                anonymous(_ARCHIVES_MAX // 2),
                semaphore(_ARCHIVES_MAX, calls_max, "archives wait", extra=4, patience_s=5),
            ),
            "LFS files": _Limit(anonymous(_ANONYMOUS_LFS_FILES_MAX)),
        }

    def take(self, kind: ReadKind) -> contextlib.AbstractAsyncContextManager[None]:
        """Waits for a slot for the current request, and holds it. Raises Unavailable."""
        ctx = current_request()
        return self.take_for(kind, "" if ctx is None else ctx.client)

    @contextlib.asynccontextmanager
    async def take_for(self, kind: ReadKind, address: str) -> AsyncIterator[None]:
        """Waits for a slot for the current user at this client address, and holds it."""
        limit = self._limits[kind]
        async with contextlib.AsyncExitStack() as stack:
            if (user := user_served()) == ANYONE:
                try:
                    with Phase("wait"):
                        async with asyncio.timeout(_PAGE_WAIT_S if kind == "pages" else _WAIT_S):
                            await stack.enter_async_context(limit.anonymous.slot(address))
                except Unavailable, TimeoutError:
                    doing = "requesting" if kind == "pages" else "downloading"
                    raise AnonymousSlotsFull(
                        f"busy: too many anonymous users are {doing} {kind}",
                        next_step="sign in, or try again in a few seconds",
                    ) from None
            elif limit.users is not None:
                with Phase("wait"):
                    await stack.enter_async_context(limit.users.slot(user))
            yield
