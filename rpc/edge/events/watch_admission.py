"""Paces the opening of watches, because all watchers come back at once after a restart."""

from __future__ import annotations

import asyncio

from quorepo.rpc.edge.request.slots import OwnSlots

_TICK_S = 0.001  # or one iteration of a busy event loop, so that load slows the pace
_QUIET_TICKS = 5
_TICKS_MAX = 100


class WatchAdmission:
    """A queue for new watches, in which users take turns.

    gRPC hands over new calls one at a time, so other requests wait behind a crowd of watches. Few
    watches open while more are arriving, which moves the crowd quickly from gRPC's queue to this.
    """

    def __init__(self) -> None:
        self._first_of_user = OwnSlots(asyncio.Lock)
        self._turn = asyncio.Lock()
        self._arrivals = 0

    async def wait(self, user: str) -> None:
        """Returns when a new watch of this user may open."""
        self._arrivals += 1
        async with self._first_of_user.mine(user), self._turn:
            quiet = 0
            for _ in range(_TICKS_MAX):
                arrivals = self._arrivals
                await asyncio.sleep(_TICK_S)
                quiet = quiet + 1 if arrivals == self._arrivals else 0
                if quiet == _QUIET_TICKS:
                    return
