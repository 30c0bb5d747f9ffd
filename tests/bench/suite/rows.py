"""A row of the benchmark, and the recorder with which a part measures its rows."""

import contextlib
import dataclasses
import operator
import re
import statistics
import traceback

from bench.raw_fetch import WrongAnswer

RATE = "a second"  # the only unit of which more is better
API = "API: "
MEAN = "all API rows, geometric mean"


@dataclasses.dataclass(frozen=True)
class Row:
    """One figure of quorepo, beside that of a peer if there is one."""

    part: str
    history: str  # "large", "small", or empty if the work depends on neither
    name: str
    ours: float | None = None  # None only with a failure
    peer: str = ""
    theirs: float | None = None
    unit: str = "ms"
    old_git: str = ""  # the second peer of the API's rows
    old_gits: float | None = None
    failure: str = ""

    @property
    def ratio(self):
        """quorepo's cost as a multiple of the peer's, so below 1 is better. None without one."""
        if not self.theirs or self.ours is None:
            return None
        return self.theirs / self.ours if self.unit == RATE else self.ours / self.theirs


def api_means(rows):
    """Returns a row for each history: the geometric mean of the API's ratios to the old git."""
    api = [row for row in rows if row.name.startswith(API)]
    histories = dict.fromkeys(row.history for row in api)
    return [_mean([row for row in api if row.history == history]) for history in histories]


def _mean(rows):
    measured = [row for row in rows if not row.failure]
    if not measured:
        return Row("", rows[0].history, MEAN, failure="all its rows failed")

    ours = statistics.geometric_mean(row.ours for row in measured)
    theirs = statistics.geometric_mean(row.old_gits for row in measured)
    if len(measured) < len(rows):
        failure = f"some of its rows failed; the other {len(measured)} give {ours / theirs:.2f}"
        return Row("", rows[0].history, MEAN, failure=failure)
    return Row("", rows[0].history, MEAN, ours, rows[0].old_git, theirs)


class Recorder:
    """Collects the rows of one part. Only those whose names match `pattern` are wanted."""

    def __init__(self, part, history, pattern="", show=lambda row: None):
        self._part, self._history, self._pattern, self._show = part, history, pattern, show
        self.rows = []

    def wants(self, name):
        return bool(re.search(self._pattern, name))

    def add(self, name, ours, peer="", theirs=None, unit="ms", **more):
        if self.wants(name):
            # Without the idle server's share, a tiny cost can come out below zero.
            self._keep(name, max(ours, 0.001), peer, theirs, unit, **more)

    @contextlib.contextmanager
    def attempt(self, name):
        """Turns an error of the block into a failed row, so that the other rows still run."""
        try:
            yield
        except Exception as error:
            traceback.print_exc()
            self._keep(name, failure=f"{type(error).__name__}: {error}"[:400])

    def compare(self, name, inputs, ours, theirs, agrees=operator.eq, old_git=None):
        """Measures a row on two sides, or with `old_git` on three. Returns the `Cost` of the first
        two, or None if the row is unwanted or has failed.

        Of more than two inputs, the first only warms up the sides. `agrees` takes our answer and
        the peer's, and the row fails unless it is true for every input.
        """
        if not self.wants(name):
            return None

        with self.attempt(name):
            inputs = list(inputs)
            if not inputs:
                raise LookupError("the history has nothing to measure this on")
            if len(inputs) > 2:
                first = inputs.pop(0)
                for side in (ours, theirs, old_git):
                    if side and side.needs_warm_up:
                        side.work(first)

            our_cost, their_cost = ours.measure(inputs), theirs.measure(inputs)
            for given, *answers in zip(inputs, our_cost.answers, their_cost.answers, strict=True):
                if not agrees(*answers):
                    costs = f"{our_cost.ms:.1f} / {their_cost.ms:.1f} ms"
                    raise WrongAnswer(f"the answers ({costs}) differ for {given!r:.200}")

            more = (
                {"old_git": old_git.name, "old_gits": old_git.measure(inputs).ms} if old_git else {}
            )
            self.add(name, our_cost.ms, theirs.name, their_cost.ms, **more)
            return our_cost, their_cost
        return None

    def _keep(self, name, *figures, **more):
        self.rows.append(Row(self._part, self._history, name, *figures, **more))
        self._show(self.rows[-1])
