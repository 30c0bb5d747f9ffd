"""Splits a mirror's push into smaller pushes that fit the remote's size limit.

No server announces its limit, so each run learns it from refusals.
"""

import math
import re
from collections.abc import Awaitable

from quorepo.rpc.features.imports.fetching import SourceFailed
from quorepo.storage.limits import MIB

_FIRST_BYTES_MAX = 2_000_000_000  # GitHub takes 2 GiB
# git's protocol has no code for this refusal.
_TOO_LARGE = re.compile(
    r"\b(pack|push)\b[^.]{0,60}(exceeds|too large|(larger|greater) than)|push_bytes_max", re.I
)
# Some servers and gateways just hang up (0) or fail when a body is too large or too slow.
_UNCLEAR_STATUSES, _UNCLEAR_BYTES_MIN = (0, 408, 500, 502, 504), MIB
_SEARCH_PACKS, _SEARCH_BYTES_MIN = 4, 16 * MIB


class PushSizes:
    """Estimates the largest pack that a push mirror's remote accepts, from one run's refusals."""

    def __init__(self) -> None:
        self._aim = _FIRST_BYTES_MAX
        self._too_large = math.inf  # the smallest such pack
        self._last = self._largest = self._wasted = 0
        self.reason = ""  # why that pack was refused
        self.failure: SourceFailed | None = None  # set if its size is only a suspicion

    def may_try(self, size: int, can_shrink: bool) -> bool:
        """Returns whether to push a pack of `size` bytes, given the estimate of the remote's size
        limit and whether the push could be split further.
        """
        return size <= self._aim if can_shrink else size < self._too_large

    @property
    def may_double(self) -> bool:
        """Whether the remote would probably accept a pack twice as large as the last one pushed."""
        return 2 * self._last <= self._aim

    @property
    def may_search(self) -> bool:
        """Whether a push mirror may keep bisecting for the refs that the remote's hook refuses,
        given the bytes wasted on refused pushes.
        """
        return self._wasted < max(_SEARCH_PACKS * self._largest, _SEARCH_BYTES_MIN)

    async def watch(self, size: int, push: Awaitable[list[str]]) -> list[str] | None:
        """Awaits a push of `size` bytes, and lowers the estimate of the remote's size limit if it
        is refused as too large.

        Returns each ref's reason, or None if a smaller pack may pass. Raises as the push does.
        """
        self._last, self._largest = size, max(self._largest, size)
        try:
            reasons = await push
        except SourceFailed as error:
            is_certain = error.status == 413 or _TOO_LARGE.search(error.message)
            is_likely = error.status in _UNCLEAR_STATUSES and size >= _UNCLEAR_BYTES_MIN
            if error.wait_s or not (is_certain or is_likely):
                raise
            self.reason, self.failure = error.message, None if is_certain else error
        else:
            if not all(reasons):
                return reasons
            # git translates its explanation, but not this verdict.
            is_unread = reasons[0].startswith("unpacker error") and "fsck" not in reasons[0]
            if not (_TOO_LARGE.search(reasons[0]) or (is_unread and size >= _UNCLEAR_BYTES_MIN)):
                self._wasted += size
                return reasons
            self.reason, self.failure = reasons[0], None
        self._too_large, self._aim = size, min(self._aim, size // 2)
        return None
