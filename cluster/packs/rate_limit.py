"""Limits the bandwidth of transfers, and the CPU share of background scans."""

import asyncio
import time
from collections.abc import Callable

_BURST_S = 0.25  # what was not used for longer than this is lost
_SCAN_SHARE = 0.03  # of one core
_SCAN_FREE_S = 0.5  # of CPU; enough for the whole scan of a small site


class ScanPace:
    """Runs the steps of one background scan in threads, and limits their share of the CPU."""

    def __init__(self) -> None:
        self._used_s = -_SCAN_FREE_S

    async def run[T](self, step: Callable[..., T], *arguments: object) -> T:
        """Runs one step of a background scan in a thread, and records its CPU time for
        throttling.
        """

        def timed() -> T:
            began_s = time.thread_time()
            result = step(*arguments)
            self._used_s += time.thread_time() - began_s
            return result

        return await asyncio.to_thread(timed)

    async def rest(self) -> None:
        """Throttles a background scan, by sleeping in proportion to the CPU time that it has used
        since the last call.
        """
        if self._used_s > 0:
            await asyncio.sleep(self._used_s / _SCAN_SHARE)
            self._used_s = 0.0


class RateLimit:
    """Limits the total bytes per second of several transfers, which must share one event loop."""

    def __init__(self, bytes_per_s: int, monotonic: Callable[[], float] = time.monotonic) -> None:
        """Limits the rate to `bytes_per_s`; 0 means no limit."""
        self._bytes_per_s = bytes_per_s
        self._monotonic = monotonic
        self._free_at = monotonic()

    async def __call__(self, size_bytes: int) -> None:
        """Waits until `size_bytes` more may be used."""
        if not self._bytes_per_s:
            return
        now = self._monotonic()
        starts_at = max(self._free_at, now - _BURST_S)
        self._free_at = starts_at + size_bytes / self._bytes_per_s
        if self._free_at > now:
            await asyncio.sleep(self._free_at - now)
