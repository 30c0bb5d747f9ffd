"""Reports a request's time by phase: in the log if it was slow, in a trace, and to a pusher."""

import logging
import time

from quorepo.rpc.edge.request.phases import Phases, RequestSummary
from quorepo.rpc.edge.request.record import Change, outcome_of
from quorepo.rpc.edge.request.traces import Traces
from quorepo.storage.errors import QuorepoError
from quorepo.storage.processes.logs import request_text

log = logging.getLogger("quorepo.rpc.slow")  # users filter by this name (docs/security.md)

_CLIENT_PHASES = ("client", "receive", "send")
_LINES_PER_MINUTE_MAX = 60  # on an overloaded node every read is slow


class Seconds(dict[str, float]):
    """A request's seconds by phase, for the log: an object in JSON, `NAME:SECONDS …` in text."""

    def __str__(self) -> str:
        return " ".join(f"{name}:{seconds:.4f}" for name, seconds in self.items())


class Timings:
    """Logs slow requests with their time by phase, and passes finished requests to tracing.

    One per edge; lives in its event loop.
    """

    def __init__(self, slow_s: float, traces: Traces | None) -> None:
        self._slow_s = slow_s
        self._traces = traces
        self._minute_ends = 0.0
        self._lines = self._left_out = 0

    def want(self, phases: Phases) -> bool:
        """Returns whether a request that ends now may need a trace or a slow-request line."""
        return self._traces is not None or phases.age_s() >= self._slow_s

    def report(self, request: RequestSummary, phases: Phases, change: Change | None) -> None:
        """Traces a finished request, and logs its phases if it was slow.

        Call it before the line of its `change` is written.
        """
        seconds = phases.seconds()
        trace_id = "" if self._traces is None else self._traces.add(request, phases)
        whole_s = counted_s = sum(seconds.values())
        record = change if change is not None and change.has_line else None
        if record is None and request.action != "fetch":
            # A download or a stream is merely long. Writes and fetches are logged in any case.
            counted_s -= sum(seconds.get(name, 0.0) for name in _CLIENT_PHASES)
        if counted_s < self._slow_s or "idle" in seconds:
            return
        details: dict[str, object] = {
            "phases": Seconds({n: round(s, 4) for n, s in seconds.items()})
        }
        if trace_id:
            details["trace"] = trace_id
        if record is not None:
            record.details.update(details)
        elif self._has_capacity():
            about = {name: value for name, value in request._asdict().items() if value}
            details = {**about, "seconds": round(whole_s, 4), **details}
            if self._left_out:
                details["left_out"], self._left_out = self._left_out, 0
            log.info("slow request", extra={"fields": details})

    def _has_capacity(self) -> bool:
        if (now := time.monotonic()) >= self._minute_ends:
            self._minute_ends, self._lines = now + 60, 0
        self._lines += 1
        if self._lines > _LINES_PER_MINUTE_MAX:
            self._left_out += 1
        return self._lines <= _LINES_PER_MINUTE_MAX


def read_outcome(error: object) -> tuple[str, str]:
    """Returns the outcome and reason to log for a read that raised `error`, or succeeded (None)."""
    if error is None:
        return "ok", ""
    if isinstance(error, QuorepoError):
        return "refused" if outcome_of(error) == "refused" else "failed", error.reason
    if isinstance(error, Exception) and not isinstance(error, ConnectionError):
        return "failed", QuorepoError.reason
    return "cancelled", ""


def timing_table(phases: Phases, request_id: bytes) -> str:
    """Formats a push's time by phase, for `git push -o timing`."""
    seconds = phases.seconds()
    rows = [*seconds.items(), ("total", sum(seconds.values()))]
    lines = [f"  {name:<10}{spent_s:9.3f} s\n" for name, spent_s in rows]
    return f"timing of request {request_text(request_id)}:\n{''.join(lines)}"
