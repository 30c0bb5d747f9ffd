"""What is counted of each call of OperationService, however it ends.

Owns the outcomes by name. Must not know what an operation does.
"""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import Awaitable, Callable
from typing import Any

from quorepo.rpc.edge_metrics import EdgeMetrics
from quorepo.rpc.grpc.error_status import Context, MergeConflicted
from quorepo.storage.errors import OutcomeUnknown, QuorepoError, Unavailable
from quorepo.v1 import operation_pb2

__all__ = ["counted"]

_UP_TO_DATE = operation_pb2.MergeResponse.OUTCOME_UP_TO_DATE
Method = Callable[[Any, Any, Context], Awaitable[Any]]


def counted(method: Method) -> Method:
    """A method of a service with an `_edge`, with its calls counted and timed."""
    operation = method.__name__

    @functools.wraps(method)
    async def call(service: Any, request: Any, context: Context) -> Any:
        started, outcome = time.monotonic(), "failed"
        try:
            response = await method(service, request, context)
            outcome = _outcome_of(response)
            return response
        except QuorepoError as error:
            outcome = _refusal(error)
            raise
        except asyncio.CancelledError:
            outcome = "cancelled"
            raise
        finally:
            seconds, metrics = time.monotonic() - started, service._edge.metrics
            # After the answer is on its way.
            asyncio.get_running_loop().call_soon(_count, metrics, operation, outcome, seconds)

    return call


def _count(metrics: EdgeMetrics, operation: str, outcome: str, seconds: float) -> None:
    metrics.operations.labels(operation, outcome).inc()
    metrics.operation_seconds.labels(operation).observe(seconds)


def _outcome_of(response: Any) -> str:
    if isinstance(response, operation_pb2.MergeResponse) and response.outcome == _UP_TO_DATE:
        return "up_to_date"
    if isinstance(response, operation_pb2.MergeCheckResponse) and not response.clean:
        return "conflict"
    return "ok"


def _refusal(error: QuorepoError) -> str:
    if isinstance(error, MergeConflicted):
        return "conflict"
    if isinstance(error, OutcomeUnknown):
        return "unknown"
    return "unavailable" if isinstance(error, Unavailable) else "refused"
