"""Converts a finished request's phase timings to OpenTelemetry spans, and sends them by OTLP.

The SDK reads the `OTEL_*` variables. Its thread sends the spans from a bounded queue, so no request
waits for the receiver.
"""

import asyncio
import enum
import logging
import threading
import time
from collections.abc import Callable

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from quorepo.rpc.edge.request.phases import Phases, RequestSummary
from quorepo.storage.processes.logs import fields
from quorepo.version import __version__

log = logging.getLogger(__name__)

_LAST_EXPORT_S = 0.5  # so long a stopping node waits for the receiver
_WARNING_INTERVAL_S = 60.0
_STANDARD_NAMES = {"user": "user.name", "client": "client.address"}
_FAULTS = ("failed", "not_applied", "unknown")  # a refusal is no error of the server


class OtlpTraces:
    """Exports finished requests as OTLP spans with OpenTelemetry's SDK. Implements `Traces`."""

    def __init__(self, node: str, protocol: str, on_problem: Callable[[], None]) -> None:
        library = logging.getLogger("opentelemetry")
        library.handlers[:], library.propagate = [_Problems(on_problem)], False
        own = {
            "service.name": "quorepo",
            "service.version": __version__,
            "service.instance.id": node,
        }
        resource = Resource.create(own).merge(OTELResourceDetector().detect())
        self._provider = TracerProvider(resource=resource, shutdown_on_exit=False)
        self._provider.add_span_processor(BatchSpanProcessor(_exporter(protocol)))
        self._tracer = self._provider.get_tracer("quorepo", __version__)
        self._propagator = TraceContextTextMapPropagator()

    def add(self, request: RequestSummary, phases: Phases) -> str:
        """Exports a finished request's spans. Returns the trace's id; empty if not sampled."""
        now, now_ns = time.perf_counter(), time.time_ns()

        def unix_ns(moment: float) -> int:
            return now_ns - int((now - moment) * 1e9)

        caller = Context()
        if isinstance(phases.traceparent, str):  # the propagator ignores a malformed one
            caller = self._propagator.extract({"traceparent": phases.traceparent}, caller)
        whole = self._tracer.start_span(
            request.action, caller, trace.SpanKind.SERVER, start_time=unix_ns(phases.started)
        )
        if not whole.is_recording():
            return ""
        for name, text in request._asdict().items():
            if text:
                valid = text.encode("utf-8", "backslashreplace").decode()  # or the batch is lost
                whole.set_attribute(_STANDARD_NAMES.get(name, f"quorepo.{name}"), valid)
        whole.set_attributes({f"quorepo.seconds.{n}": s for n, s in phases.seconds().items()})
        if request.outcome in _FAULTS:
            whole.set_status(trace.StatusCode.ERROR, request.reason)
        parent = trace.set_span_in_context(whole, caller)
        for name, start, end in phases.steps:
            self._tracer.start_span(name, parent, start_time=unix_ns(start)).end(unix_ns(end))
        whole.end(now_ns)
        return trace.format_trace_id(whole.get_span_context().trace_id)

    async def close(self) -> None:
        """Sends the last spans, in a daemon thread because the SDK would wait for half a minute."""
        last = threading.Thread(target=self._provider.shutdown, name="last spans", daemon=True)
        last.start()
        await asyncio.to_thread(last.join, _LAST_EXPORT_S)


def _exporter(protocol: str) -> SpanExporter:
    if protocol == "grpc":
        from opentelemetry.exporter.otlp.proto.grpc import trace_exporter as by_grpc

        return by_grpc.OTLPSpanExporter()
    from opentelemetry.exporter.otlp.proto.http import trace_exporter as by_http

    return by_http.OTLPSpanExporter()


class _Problems(logging.Handler):
    """A log handler that counts OpenTelemetry's warnings, and logs at most one a minute."""

    def __init__(self, on_problem: Callable[[], None]) -> None:
        super().__init__(logging.WARNING)
        self._on_problem = on_problem
        self._quiet_until = 0.0

    def emit(self, record: logging.LogRecord) -> None:
        self._on_problem()
        if (now := time.monotonic()) >= self._quiet_until:
            self._quiet_until = now + _WARNING_INTERVAL_S
            if isinstance(record.args, tuple):
                record.args = tuple(map(_without_text, record.args))
            log.warning("problem with traces", extra=fields(why=record.getMessage()))


def _without_text(value: object) -> object:
    """Redacts a log argument, because the SDK quotes headers and URLs that may hold secrets."""
    if isinstance(value, int | float | enum.Enum):
        return value
    return type(value).__name__ if isinstance(value, BaseException) else "…"
