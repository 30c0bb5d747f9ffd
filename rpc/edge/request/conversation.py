"""Links git's advertisement to its next request, so that the two need one read index.

Only the first two requests of a connection are linked, because a later pair may belong to different
commands or, behind a proxy, to different clients. Must not know any protocol.
"""

from __future__ import annotations

import math
import time

_PUSH_FOLLOWS_S = 1.0  # a push that took longer to prepare is checked against newer rules


class Conversation:
    """What one SSH session, or one HTTP connection straight from a client, has asked so far."""

    def __init__(self) -> None:
        self._is_new = True
        self._push: tuple[str, str] | None = None
        self._push_until = -math.inf
        self.owes_confirmation = False  # it got capabilities without a read index
        self.listed_at = -math.inf  # when it last asked a cache for refs
        self.greeted_at = -math.inf  # when its only request so far asked for capabilities

    def begin(self) -> bool:
        """Notes a request; returns whether it is the first."""
        is_first, self._is_new, self._push = self._is_new, False, None
        self.greeted_at = -math.inf
        return is_first

    def expect_push(self, user: str, path: str) -> None:
        """Notes that the first request got a linearizable advertisement for a push."""
        self._push, self._push_until = (user, path), time.monotonic() + _PUSH_FOLLOWS_S

    def is_expected_push(self, user: str, path: str) -> bool:
        """Notes a push; returns whether the advertisement's read index holds for it."""
        is_expected = self._push == (user, path) and time.monotonic() < self._push_until
        self.begin()
        return is_expected
