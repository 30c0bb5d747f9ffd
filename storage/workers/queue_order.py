"""Decides which waiting request gets the next slot, so that a queue recovers from a burst.

In order of arrival, a long backlog starts each request just before its client times out. The work
is lost, the client retries, and the backlog never ends. So a client that leaves during its work,
after a long wait, tells the queue how long clients wait, and the newest request then goes first. A
request that has outlasted that timeout has a patient client, and is not overtaken any more.

The shares come before all this: the user with the fewest slots is next, and among its names
likewise. Reads no clock.
"""

import math
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

# A client that spent less of its time in the queue would hardly have succeeded without the wait.
_WAIT_SHARE_MIN: Final = 0.25
# A request is patient at this multiple of the timeout. Equal timeouts look different from here.
_PATIENT_FACTOR: Final = 1.25
# A timeout is forgotten after this multiple of itself. Learning it again wastes one request's work.
_KEPT_FACTOR: Final = 8.0

# Some of a queue's requests: () is all, (user,) a user's, and (user, caller) one caller's.
Scope = tuple[str, ...]


class Request(Protocol):
    """The fields of a waiting request that decide its place in the queue."""

    scope: Scope  # (user, caller)
    joined_s: float


class _Timeout(NamedTuple):
    seconds: float
    kept_until_s: float


class QueueOrder:
    """Chooses which queued request gets the next slot: normally in order of arrival, but the newest
    first while clients time out before their requests finish.
    """

    def __init__(self) -> None:
        self._timeouts: dict[Scope, _Timeout] = {}
        self._turns_s: dict[Scope, float] = {}  # when users and callers last got a slot

    def reset(self) -> None:
        """Returns the queue to the order of arrival and forgets the observed client timeouts,
        because the overload is over.
        """
        self._timeouts.clear()
        self._turns_s.clear()

    def note_abandoned(self, scope: Scope, waited_s: float, worked_s: float, now_s: float) -> None:
        """Learns a client's timeout from a request that was abandoned while it held a slot.

        `scope` has the requests that kept it waiting. Only their order changes, so a user who
        floods the queue and leaves does not reorder the requests of others.
        """
        seconds = waited_s + worked_s
        if waited_s <= _WAIT_SHARE_MIN * seconds:
            return

        self._timeouts = {
            key: timeout for key, timeout in self._timeouts.items() if now_s < timeout.kept_until_s
        }
        known = self._timeouts.get(scope)
        if known is None or seconds > known.seconds:
            self._timeouts[scope] = _Timeout(seconds, now_s + _KEPT_FACTOR * seconds)

    def note_turn(self, scope: Scope, now_s: float) -> None:
        """Records the time at which a caller got a slot, so that callers take turns fairly while
        the queue is overloaded.
        """
        if not self._timeouts:
            return

        for key in (scope[:1], scope):
            self._turns_s.pop(key, None)  # the oldest turn stays first
            self._turns_s[key] = now_s

        longest_s = max(timeout.seconds for timeout in self._timeouts.values())
        while self._turns_s[oldest := next(iter(self._turns_s))] < now_s - 2 * longest_s:
            del self._turns_s[oldest]

    def patient_after_s(self, scope: Scope, now_s: float) -> float:
        """Returns the wait, in seconds, after which an overloaded queue assumes that a client in
        `scope` (user, caller) will not time out, and stops serving newer requests before it; 0 if
        no client has timed out recently.
        """
        if not self._timeouts:
            return 0.0

        found = filter(None, (self._timeouts.get(scope[:n]) for n in range(len(scope) + 1)))
        kept = [timeout.seconds for timeout in found if now_s < timeout.kept_until_s]
        return _PATIENT_FACTOR * max(kept, default=0.0)

    def choose[RequestT: Request](
        self, requests: Sequence[RequestT], held: Callable[[str], int], now_s: float
    ) -> RequestT:
        """Returns the request that gets the next slot.

        Args:
            requests: at least the oldest and the newest of each caller, with the callers in the
                order of their turns. Not empty.
            held: the number of slots that a user or a caller holds.
        """
        of_user = self._due(requests, (), held, now_s)
        of_caller = self._due(of_user, of_user[0].scope[:1], held, now_s)
        return _by_age(of_caller, self.patient_after_s(of_caller[0].scope, now_s), now_s)

    def _due[RequestT: Request](
        self, requests: Sequence[RequestT], scope: Scope, held: Callable[[str], int], now_s: float
    ) -> list[RequestT]:
        """Returns the requests of that user, or that name of a user, whose turn it is."""
        level = len(scope)
        counts = [held(request.scope[level]) for request in requests]
        fewest = min(counts)
        equals = [one for one, count in zip(requests, counts, strict=True) if count == fewest]
        chosen = equals[0]

        # If each CI job is a user or a name, their turns are the order of arrival. So the newest
        # goes first here too, but only among those without a recent turn: a busy caller always has
        # a new request.
        if patient_after_s := self.patient_after_s(scope, now_s):

            def last_turn_s(request: RequestT) -> float:
                turn_s = self._turns_s.get(request.scope[: level + 1], -math.inf)
                return turn_s if now_s - turn_s < patient_after_s else -math.inf

            earliest_s = min(map(last_turn_s, equals))
            unserved = [request for request in equals if last_turn_s(request) == earliest_s]
            chosen = _by_age(unserved, patient_after_s, now_s)

        return [request for request in requests if request.scope[level] == chosen.scope[level]]


def _by_age[RequestT: Request](
    requests: Sequence[RequestT], patient_after_s: float, now_s: float
) -> RequestT:
    """Returns the oldest request if its client has proved patient, and else the newest."""
    oldest = min(requests, key=lambda request: request.joined_s)
    if now_s - oldest.joined_s >= patient_after_s:
        return oldest
    return max(requests, key=lambda request: request.joined_s)
