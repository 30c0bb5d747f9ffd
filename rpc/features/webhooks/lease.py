"""The permission to send webhooks, which expires unless the node's leadership is confirmed."""

import asyncio
import math

_LEASE_S = 1.5


class LeaseExpired(Exception):
    """Raised instead of sending a webhook request when this node's lease on sending has expired.
    The delivery waits, and has not failed.
    """


class LeaderLease:
    """A short lease on sending webhooks, which pauses the deliveries of a leader that may be
    partitioned. Lives in the edge's event loop.

    It expires by itself, so deliveries also pause if whatever renews it hangs.
    """

    def __init__(self) -> None:
        self._clock = asyncio.get_running_loop().time
        self._expires_at = -math.inf
        self._renewed = asyncio.Event()

    @property
    def is_held(self) -> bool:
        """Whether this node's permission to send webhook requests has not yet expired."""
        return self._clock() < self._expires_at

    def renew(self) -> None:
        """Extends this node's permission to send webhooks after its Raft leadership was confirmed,
        and wakes the deliveries that wait for it.
        """
        self._expires_at = self._clock() + _LEASE_S
        self._renewed.set()

    async def wait(self) -> None:
        """Waits until this node has an unexpired permission to send webhooks."""
        while not self.is_held:
            self._renewed.clear()
            await self._renewed.wait()
