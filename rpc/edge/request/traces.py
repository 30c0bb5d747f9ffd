"""Sets up tracing if the standard `OTEL_*` variables ask for it.

OpenTelemetry is an extra of the package, so only `otlp.py` imports it, and only on demand.
"""

import logging
import os
from collections.abc import Callable
from typing import Protocol

from quorepo.rpc.edge.request.phases import Phases, RequestSummary
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_PROTOCOLS = ("http/protobuf", "grpc")  # the first is the specification's default


class Traces(Protocol):
    """The interface that exports finished requests as traces, in the background."""

    def add(self, request: RequestSummary, phases: Phases) -> str:
        """Queues the trace of a request that has just ended.

        Returns the id of its trace; empty: it is not sampled.
        """

    async def close(self) -> None:
        """Sends the queued traces at shutdown, without waiting for a slow collector."""


def open_traces(node: str, on_problem: Callable[[], None]) -> Traces | None:
    """Creates the OpenTelemetry trace exporter; returns None if tracing is off, or is
    misconfigured, which it logs.
    """
    exporters = set(_setting("TRACES_EXPORTER").replace(",", " ").split())
    has_endpoint = _setting("EXPORTER_OTLP_TRACES_ENDPOINT", "EXPORTER_OTLP_ENDPOINT")
    if _setting("SDK_DISABLED") == "true" or "none" in exporters or not (exporters or has_endpoint):
        return None
    protocol = _setting("EXPORTER_OTLP_TRACES_PROTOCOL", "EXPORTER_OTLP_PROTOCOL") or _PROTOCOLS[0]
    if exporters and "otlp" not in exporters:
        why = "OTEL_TRACES_EXPORTER must be otlp or none"
    elif protocol not in _PROTOCOLS:
        why = f"OTEL_EXPORTER_OTLP_PROTOCOL must be {' or '.join(_PROTOCOLS)}"
    else:
        try:
            from quorepo.rpc.edge.request.otlp import OtlpTraces

            traces = OtlpTraces(node, protocol, on_problem)
        except ImportError as error:
            why = f"the module {error.name} is missing; install the extra: quorepo[otel]"
        except Exception as error:  # noqa: BLE001 - the node serves without traces
            # The error's text may quote a header.
            why = f"OpenTelemetry refuses the OTEL_* variables ({type(error).__name__})"
        else:
            log.info("sending traces", extra=fields(protocol=protocol))
            return traces
    log.warning("the OTEL_* variables ask for traces, but none are sent", extra=fields(why=why))
    return None


def _setting(*names: str) -> str:
    """The first of these variables that is not empty."""
    values = (os.environ.get(f"OTEL_{name}", "").strip().lower() for name in names)
    return next(filter(None, values), "")
