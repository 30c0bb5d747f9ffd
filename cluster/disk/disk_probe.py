"""Checks that the disk takes writes at all. A hung disk still reports free space.

A write that hangs blocks the Raft thread, which then can't say so. So this module writes and syncs
a block of its own every few seconds, on a thread that may block. Must not know its callers.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Callable
from pathlib import Path

from quorepo.storage.disk.layout import overwrite
from quorepo.storage.errors import NO_SPACE
from quorepo.storage.logs import fields

log = logging.getLogger(__name__)

_INTERVAL_S = 2.0
_OVERDUE_S = 3.0  # every push waits for such a write: a slower write hangs
_BLOCK = bytes(512)


class DiskProbe:
    """Detects a hung disk by writing and syncing a block every few seconds.

    Runs in the core's event loop.
    """

    def __init__(self, folder: Path, *, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._path = folder / "disk-probe"
        self._monotonic = monotonic
        self._began_at: float | None = None  # the write under way

    def stalled_s(self) -> float:
        """For how long a write has been waiting for the disk; 0 where none is overdue."""
        if self._began_at is None:
            return 0.0
        taken_s = self._monotonic() - self._began_at
        return taken_s if taken_s > _OVERDUE_S else 0.0

    async def run(self) -> None:
        """Probes the disk at each interval, for ever."""
        while True:
            await self.probe()
            await asyncio.sleep(_INTERVAL_S)

    async def probe(self) -> None:
        """Makes one test write, without a timeout. Logs a disk that fails or hangs."""
        self._began_at = self._monotonic()
        try:
            await asyncio.to_thread(self._write)
        except OSError as error:
            if error.errno not in NO_SPACE:  # which the reserve tells
                log.error("a test write to the disk failed", extra=fields(error=str(error)))
        finally:
            taken_s = self._monotonic() - self._began_at
            self._began_at = None
        if taken_s > _OVERDUE_S:
            log.warning("the disk hung", extra=fields(seconds=round(taken_s, 1)))

    def _write(self) -> None:
        descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            overwrite(descriptor, _BLOCK)
            os.fdatasync(descriptor)
        finally:
            os.close(descriptor)
