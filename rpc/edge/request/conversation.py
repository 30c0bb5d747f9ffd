"""Lets git's ref advertisement and the next request on its connection share one read index.

Only the first two requests of a connection are linked, because a later pair may belong to different
commands or, behind a proxy, to different clients.
"""

import math
import time

_PUSH_FOLLOWS_S = 1.0  # a push that took longer to prepare is checked against newer rules


class Conversation:
    """The state that git's requests share within one SSH session or one direct HTTP connection."""

    def __init__(self) -> None:
        self._is_new = True
        self._push: tuple[str, str] | None = None
        self._push_until = -math.inf
        self.owes_confirmation = False  # it got capabilities without a read index
        self.listed_at = -math.inf  # when it last asked a cache for refs
        self.greeted_at = -math.inf  # when its only request so far asked for capabilities

    def begin(self) -> bool:
        """Records that a request has arrived, and returns whether it is the connection's first."""
        is_first, self._is_new, self._push = self._is_new, False, None
        self.greeted_at = -math.inf
        return is_first

    def expect_push(self, user: str, path: str) -> None:
        """Records that the connection began with an up-to-date ref advertisement for a push, so
        that the push may reuse its read index.
        """
        self._push, self._push_until = (user, path), time.monotonic() + _PUSH_FOLLOWS_S

    def is_expected_push(self, user: str, path: str) -> bool:
        """Records that a push has arrived, and returns whether it closely follows this connection's
        ref advertisement, so that it needs no new read index.
        """
        is_expected = self._push == (user, path) and time.monotonic() < self._push_until
        self.begin()
        return is_expected
