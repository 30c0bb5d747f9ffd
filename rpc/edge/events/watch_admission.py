"""Paces watchers, so that other requests do not wait behind thousands of them.

All watchers reconnect together after a restart, and one event can wake all of them.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from quorepo.rpc.edge.request.slots import PerCallerSlots

_TICK_S = 0.001  # or one iteration of a busy event loop, so that load slows the pace
_QUIET_TICKS = 5
_TICKS_MAX = 100


class WatchAdmission:
    """A queue for new watches, in which users take turns.

    gRPC hands over new calls one at a time, so other requests wait behind a crowd of watches. Few
    watches open while more are arriving, which moves the crowd quickly from gRPC's queue to this.
    """

    def __init__(self) -> None:
        self._first_of_user = PerCallerSlots(asyncio.Lock)
        self._turn = asyncio.Lock()
        self._arrivals = 0

    async def wait(self, user: str) -> None:
        """Returns when a new watch of this user may open."""
        self._arrivals += 1
        async with self._first_of_user.for_caller(user), self._turn:
            quiet = 0
            for _ in range(_TICKS_MAX):
                arrivals = self._arrivals
                await asyncio.sleep(_TICK_S)
                quiet = quiet + 1 if arrivals == self._arrivals else 0
                if quiet == _QUIET_TICKS:
                    return


class WatchPace:
    """A queue for the messages of open watches, in which users take turns.

    gRPC reports finished writes and new calls through one queue, and under load the event loop gets
    one of them in each iteration. So a message passes here only in every second iteration. If more
    did, new calls would wait in gRPC's queue until an event had reached all its watchers.
    """

    def __init__(self) -> None:
        self._first_of_user = PerCallerSlots(asyncio.Lock)
        self._turn = asyncio.Lock()

    def of(self, user: str) -> Callable[[], Awaitable[None]]:
        """Returns an async function that waits for this user's turn to prepare the next message of
        an event stream.
        """
        return partial(self._wait, self._first_of_user.for_caller(user))

    async def _wait(self, first_of_user: asyncio.Lock) -> None:
        async with first_of_user, self._turn:
            await asyncio.sleep(0)
