"""Records the pushes and reads of `cluster check`, to find lost writes, stale reads and outages.

Does no I/O and reads no clock.
"""

import dataclasses
import math
from collections import Counter
from collections.abc import Mapping, Sequence

from quorepo.rpc.cli.cluster.check.protocol import WrongData, excerpt

_RECORD_BYTES = 41  # an object id and a separator
_CAUSES_MAX = 3
_OUTAGE_S_MIN = 1.0  # a shorter wait without a failure is only latency


class Branch:
    """The commits that `quorepo cluster check` pushes to one test branch, from a single writer.

    The commits are numbered, and the root is 0. Each push requires its parent as the old value, so
    no later push can hide a lost one, and the last tip accounts for the whole history.
    """

    def __init__(self, name: str, root: bytes) -> None:
        self.ref = f"refs/heads/{name}".encode()
        self.seen = 0  # the newest commit that any listener has shown
        self.floor = 0  # the newest that was acknowledged or shown; a later read must have it
        self._oids, self._acknowledged = bytearray(), bytearray()  # compact, for runs of days
        self.append(root)

    def __len__(self) -> int:
        return len(self._acknowledged)

    def append(self, oid: bytes) -> None:
        """Records the id of the test branch's next commit, before that commit is pushed."""
        self._oids += oid + b" "
        self._acknowledged.append(False)

    def oid(self, number: int) -> bytes:
        """Returns the id of the test branch's commit at position `number`; the root is 0."""
        return bytes(self._oids[number * _RECORD_BYTES : (number + 1) * _RECORD_BYTES - 1])

    def acknowledge(self, number: int) -> None:
        """Records that the push of the test branch's commit at `number` was acknowledged."""
        self._acknowledged[number] = True
        self.floor = max(self.floor, number)

    def observe(self, refs: Mapping[bytes, bytes]) -> int:
        """Looks up this branch's tip in the advertised `refs`, records it as seen, and returns its
        position in the branch's history; -1 if the branch is missing.
        """
        if self.ref not in refs:
            return -1
        number, rest = divmod(self._oids.rfind(refs[self.ref] + b" "), _RECORD_BYTES)
        if rest:
            raise WrongData(f"{self.ref.decode()} has the foreign commit {excerpt(refs[self.ref])}")
        self.seen, self.floor = max(self.seen, number), max(self.floor, number)
        return number

    def acknowledged_after(self, number: int) -> int:
        """Counts the test branch's acknowledged commits after the one at position `number`."""
        return self._acknowledged.count(True, number + 1)


@dataclasses.dataclass(slots=True)
class RequestStats:
    """The success and failure counts and the latencies of the pushes, or of the reads, that
    `quorepo cluster check` sends to one server address.
    """

    ok: int = 0
    failed: int = 0
    unknown: int = 0
    is_failing: bool = False  # the last request did not succeed
    waiting_since_s: float = math.inf  # the start of the first push after the last success
    causes: list[str] = dataclasses.field(default_factory=list)
    latencies_ms: Counter[float] = dataclasses.field(default_factory=Counter)

    def succeed(self, took_s: float) -> None:
        """Counts a successful request.

        Three digits of its latency are kept, which bounds the memory.
        """
        self.ok += 1
        self.is_failing, self.waiting_since_s = False, math.inf
        self.latencies_ms[float(f"{took_s * 1000:.3g}")] += 1

    def fail(self, cause: str, *, is_unknown: bool = False) -> None:
        """Counts a request that failed or has an unknown outcome, and records its `cause`.

        Only the first few causes and the last are kept.
        """
        if is_unknown:
            self.unknown += 1
        else:
            self.failed += 1
        self.is_failing = True
        if cause not in self.causes:
            self.causes[_CAUSES_MAX - 1 :] = [cause]

    def percentile_ms(self, percent: int) -> float | None:
        """Returns a percentile of the latencies; None without a success."""
        left = math.ceil(self.ok * percent / 100)
        for latency_ms, count in sorted(self.latencies_ms.items()):
            left -= count
            if left <= 0:
                return latency_ms
        return None


class StaleReads:
    """Counts the reads that lacked a commit which the cluster is known to have had.

    A read is only suspect until some listener shows that commit, because the push may be lost.
    """

    def __init__(self) -> None:
        self._stale = 0
        self._suspects: Counter[frozenset[tuple[Branch, int]]] = Counter()

    def record(self, floors: Mapping[Branch, int], tips: Mapping[Branch, int]) -> None:
        """Records a read as possibly stale if a test branch's tip in it (`tips`) is older than the
        newest commit known before the read began (`floors`).
        """
        if behind := frozenset((one, tip) for one, tip in tips.items() if tip < floors[one]):
            self._suspects[behind] += 1

    def count(self) -> int:
        """Returns how many reads are known to be stale by now."""
        for behind in list(self._suspects):
            if any(tip < branch.seen for branch, tip in behind):
                self._stale += self._suspects.pop(behind)
        return self._stale


class Outage:
    """Measures the longest time in which no push succeeded at any of a set of server addresses."""

    def __init__(self, pushes: Sequence[RequestStats]) -> None:
        self._pushes = pushes
        self.longest_s = 0.0

    def is_ongoing(self) -> bool:
        """Returns whether the latest test push failed at every watched server address."""
        return all(one.is_failing for one in self._pushes)

    def has_failures(self) -> bool:
        """Returns whether a test push to any watched address failed or had an unknown outcome."""
        return any(one.failed or one.unknown for one in self._pushes)

    def update(self, now_s: float) -> None:
        """Updates the longest time without a successful push, counting until `now_s`.

        Call it before a success is counted, and at the end.
        """
        length_s = now_s - max(one.waiting_since_s for one in self._pushes)
        if length_s >= _OUTAGE_S_MIN or self.is_ongoing():
            self.longest_s = max(self.longest_s, length_s)
