"""Detects a link that keeps breaking, and limits what it logs."""

import logging
import time
from collections import Counter, defaultdict, deque
from typing import Literal

from quorepo.storage.processes.logs import fields

WINDOW_S = 60.0
UNSTABLE_BREAKS = 5  # of one direction within the window; a restart or a pause causes one or two
_LINES_MAX = 10  # with the same message within the window


class _RecentEvents:
    """Counts the events of the last `WINDOW_S`, up to a maximum."""

    def __init__(self, count_max: int) -> None:
        self._times: deque[float] = deque(maxlen=count_max)

    def add(self) -> None:
        self._times.append(time.monotonic())

    def __len__(self) -> int:
        start = time.monotonic() - WINDOW_S
        return sum(moment > start for moment in self._times)


class LinkStability:
    """Counts the recent breaks of the connections to and from one peer. Runs in the event loop."""

    def __init__(self) -> None:
        self._suppressed: Counter[tuple[int, str]] = Counter()
        self._reset(b"")

    def _reset(self, boot_nonce: bytes) -> None:
        self._boot_nonce = boot_nonce
        self._unstable_until = 0.0
        self._breaks = {way: _RecentEvents(UNSTABLE_BREAKS) for way in ("incoming", "outgoing")}
        self._lines: dict[tuple[int, str], _RecentEvents] = defaultdict(
            lambda: _RecentEvents(_LINES_MAX)
        )

    def note_boot(self, boot_nonce: bytes) -> None:
        """Resets the count of broken connections if `boot_nonce` shows that the peer has restarted,
        because the network was not at fault then.
        """
        if boot_nonce != self._boot_nonce:
            self._reset(boot_nonce)

    def note_break(self, direction: Literal["incoming", "outgoing"]) -> None:
        """Counts a broken connection to or from the peer, and marks the link as unstable if that
        happens often.
        """
        self._breaks[direction].add()
        if self.is_unstable or len(self._breaks[direction]) >= UNSTABLE_BREAKS:
            self._unstable_until = time.monotonic() + WINDOW_S

    @property
    def is_unstable(self) -> bool:
        """Whether the link is flapping: it broke repeatedly, and has not been stable for `WINDOW_S`
        since.
        """
        return time.monotonic() < self._unstable_until

    def log(
        self, logger: logging.Logger, message: str, level: int = logging.INFO, **values: object
    ) -> None:
        """Logs a message about the connection to the peer, with a rate limit for each message. The
        next one that is logged counts the suppressed ones.
        """
        key = level, message
        if len(self._lines[key]) >= _LINES_MAX:
            self._suppressed[key] += 1
            return
        self._lines[key].add()
        if suppressed := self._suppressed.pop(key, 0):
            values["suppressed"] = suppressed
        logger.log(level, message, extra=fields(**values))
