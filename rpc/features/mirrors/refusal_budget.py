"""Rate-limits a cache's failed logins at its forge, without locking out clients whose credentials
are valid.

Only the forge can distinguish a new job's token from a bad one. So a flood is throttled, not
blocked.
"""

import asyncio
import collections
import contextlib
from collections.abc import AsyncIterator

from quorepo.rpc.features.imports.fetching import SourceFailed
from quorepo.storage.errors import Unavailable
from quorepo.storage.workers.shares import Slots

_BURST, _INTERVAL_S = 48, 1.0  # `Slots` adds a quarter for the repositories that hold few
_OF_ONE_CREDENTIAL_MAX, _WINDOW_S = 20, 60.0


class RefusalBudget:
    """Rate-limits the failed logins of one address or user at a cache's forge, with a fair queue.

    Each login takes a slot. A refused one keeps it, and one such slot is freed in each interval.
    """

    def __init__(self) -> None:
        self._slots, self._paid_until = Slots(_BURST), 0.0
        self._refusals: collections.Counter[int] = collections.Counter()

    def check(self, credential: int) -> None:
        """Raises Unavailable if the forge has refused this credential too often within a minute."""
        if credential and self._refusals[credential] >= _OF_ONE_CREDENTIAL_MAX:
            raise Unavailable(
                f"the forge has refused this token {_OF_ONE_CREDENTIAL_MAX} times within a minute",
                next_step="try again in a minute",
            )

    @contextlib.asynccontextmanager
    async def login(self, share: str, credential: int, wait_s: float) -> AsyncIterator[None]:
        """Wraps one login at a forge: waits for a slot, and counts a refusal against the rate
        limit.

        `share` names the login's queue. `credential` is a hash, or 0 for a credential that many
        clients have in common. Raises Unavailable.
        """
        self.check(credential)
        waiter, is_charged = self._slots.ask(share), False
        try:
            if not (await asyncio.wait([waiter.given], timeout=wait_s))[0]:
                raise Unavailable(
                    "too many logins from your address or user wait for the forge, or were refused",
                    next_step="try again later",
                )
            try:
                yield
            except asyncio.CancelledError:  # or a flood could hang up before each answer
                is_charged = True
                raise
            except SourceFailed as error:
                is_charged = error.is_page or not error.is_outage
                if error.is_refusal:
                    self._refusals[credential] += 1
                    asyncio.get_running_loop().call_later(_WINDOW_S, self._forget, credential)
                raise
        finally:
            if is_charged:
                loop = asyncio.get_running_loop()
                self._paid_until = max(self._paid_until, loop.time()) + _INTERVAL_S
                loop.call_at(self._paid_until, self._slots.end, waiter)
            else:
                self._slots.end(waiter)

    def _forget(self, credential: int) -> None:
        self._refusals -= collections.Counter([credential])
