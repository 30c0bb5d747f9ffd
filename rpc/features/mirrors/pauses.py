"""Backs off from a server that sends `Retry-After`, or that keeps refusing a credential.

GitLab bans an address after a few dozen failed logins in a row, so a stored credential that keeps
getting 401 is sent only now and then. Some servers also answer 401 for a single repository. So the
mirrors that worked at their last request are paused only by the refusals of such mirrors.
"""

import contextlib
import dataclasses
import math
import time
from collections.abc import Iterator
from urllib.parse import urlsplit

from cachetools import LRUCache

from quorepo.rpc.edge.access.owners import owner_name
from quorepo.rpc.features.imports.fetching import SourceFailed
from quorepo.rpc.features.mirrors.records import Mirror

_REFUSALS_MAX, _REFUSED_PAUSE_S = 3, 60.0
_REMEMBERED_MAX = 100_000


@dataclasses.dataclass(slots=True)
class _Streak:
    """The 401s that some of a credential's mirrors have got since its last success."""

    count: int = 0
    last_at: float = -math.inf  # monotonic
    # The `_use` that tries the credential after a pause, and since when. Without it, all jobs that
    # start at that moment would each add a failed login.
    probe: tuple[int, float] | None = None

    @property
    def is_tripped(self) -> bool:
        return self.count >= _REFUSALS_MAX

    def left_s(self, use: int) -> float:
        if not self.is_tripped:
            return 0
        since = self.last_at
        if self.probe and self.probe[0] != use:
            since = max(since, self.probe[1])
        return max(0, since + _REFUSED_PAUSE_S - time.monotonic())


class Pauses:
    """Tracks how long mirrors must back off from remote servers, per server and credential, because
    that is how forges limit rates.
    """

    def __init__(self) -> None:
        self._ends: dict[int, tuple[float, int]] = {}  # monotonic, with the answer's status
        # By credential, and by whether the refused mirrors had worked until then.
        self._streaks: LRUCache[tuple[int, bool], _Streak] = LRUCache(_REMEMBERED_MAX)
        self._working: LRUCache[int, bool] = LRUCache(_REMEMBERED_MAX)  # by `_use`

    def withheld_s(self, mirror: Mirror) -> float:
        """Returns for how many more seconds the mirror's credential is not sent to its server,
        which has repeatedly answered 401.

        A client's request should fail meanwhile, and not wait.
        """
        return max((one.left_s(_use(mirror)) for one in self._streaks_over(mirror)), default=0)

    def _streaks_over(self, mirror: Mirror) -> list[_Streak]:
        """Returns the streaks that can pause the mirror."""
        if not self._streaks:
            return []
        kinds = (True,) if _use(mirror) in self._working else (True, False)
        return [one for kind in kinds if (one := self._streaks.get((_key(mirror), kind)))]

    @contextlib.contextmanager
    def _probing(self, mirror: Mirror) -> Iterator[None]:
        """After a pause, withholds the credential from other mirrors until the block ends."""
        probe = _use(mirror), time.monotonic()
        streaks = [one for one in self._streaks_over(mirror) if one.is_tripped]
        for streak in streaks:
            if streak.probe is None or streak.probe[0] != probe[0]:
                streak.probe = probe
        try:
            yield
        finally:
            for streak in streaks:
                if streak.probe is probe:
                    streak.probe = None

    def left_s(self, mirror: Mirror) -> float:
        """Returns the seconds that remain of the pause that the mirror's server has asked for."""
        pause = self._ends and self._ends.get(_key(mirror))
        return max(0, pause[0] - time.monotonic()) if pause else 0

    def end(self, mirror: Mirror) -> None:
        """Cancels the backoff of the mirror's credential, at an admin's request."""
        self._ends.pop(_key(mirror), None)
        self._end_streaks(mirror)

    def _end_streaks(self, mirror: Mirror) -> None:
        for has_worked in True, False:
            self._streaks.pop((_key(mirror), has_worked), None)

    def _count_refusal(self, mirror: Mirror) -> None:
        has_worked = self._working.pop(_use(mirror), False)
        streak = self._streaks.setdefault((_key(mirror), has_worked), _Streak())
        streak.count += 1
        streak.last_at = time.monotonic()

    @contextlib.contextmanager
    def with_backoff(self, mirror: Mirror) -> Iterator[None]:
        """Wraps a mirror's request to its remote server: raises SourceFailed while the mirror must
        back off, and may start a backoff if the request fails.
        """
        if left_s := self.left_s(mirror):
            words = f"{mirror.source.host} needs a pause of {math.ceil(left_s)} s more"
            paused = SourceFailed.transient(words)
            paused.status, paused.wait_s = self._ends[_key(mirror)][1], left_s
            raise paused
        if self.withheld_s(mirror):
            raise _withheld(mirror)

        # A reader's own credential has a budget of refusals instead.
        is_stored = mirror.record.authorization and not mirror.record.forge_decides
        try:
            with self._probing(mirror):
                yield
        except SourceFailed as error:
            if is_stored and error.status == 401:
                self._count_refusal(mirror)
            if error.wait_s:
                now = time.monotonic()
                self._ends = {key: end for key, end in self._ends.items() if end[0] > now}
                self._ends[_key(mirror)] = (
                    now + max(error.wait_s, self.left_s(mirror)),
                    error.status,
                )
            raise

        if is_stored:
            self._working[_use(mirror)] = True
            self._end_streaks(mirror)


def _withheld(mirror: Mirror) -> SourceFailed:
    error = SourceFailed(
        f"{mirror.source.host} keeps refusing the authorization (401), "
        f"so it is tried only every {_REFUSED_PAUSE_S:g} s",
        next_step="an admin can replace it with `quorepo mirror resume --authorization-file`",
    )
    error.status = 401
    return error


def _use(mirror: Mirror) -> int:
    """Returns the key of what a mirror does with its credential."""
    return hash((mirror.record.url, mirror.record.authorization, mirror.direction))


def _key(mirror: Mirror) -> int:
    # Without a credential each owner has its own pause, so that none can stop another's mirrors.
    record = mirror.record
    owner = "" if record.authorization else owner_name(record.owner)
    return hash((urlsplit(record.url).netloc, record.authorization, owner))
