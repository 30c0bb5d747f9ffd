"""Bounds and counts the LFS transfers of a node. They share no slot with pushes or fetches."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from quorepo.rpc.edge.lfs.tokens import Operation
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.request_context import user_served
from quorepo.rpc.edge.request.slots import queue_hooks
from quorepo.rpc.edge.writes.push_outcome import is_fault
from quorepo.storage.errors import QuorepoError, Unavailable
from quorepo.storage.workers.shares import FairSemaphore

_DOWNLOADS_PER_UPLOAD = 4  # a download holds no buffer, and waits for no other node
_WAITING_PER_SLOT = 8
_WAIT_S = 20.0  # git-lfs times out after 30 s of silence
_PATIENCE_S = 1.0  # then a user gets one extra slot, so that long transfers shut nobody out
_WAITERS = "LFS transfers wait"


class TransferSlots:
    """Limits concurrent LFS uploads and downloads. The user with the fewest slots is next."""

    def __init__(self, uploads_max: int, metrics: EdgeMetrics) -> None:
        self._metrics = metrics
        self._refused = metrics.busy_refusals.labels("workers.queue_max").inc
        counts = {"upload": uploads_max, "download": uploads_max * _DOWNLOADS_PER_UPLOAD}
        hooks = queue_hooks(metrics, "lfs")
        self._semaphores = {
            operation: FairSemaphore(
                count, count * _WAITING_PER_SLOT, _WAITERS, count, _PATIENCE_S, self._refused, hooks
            )
            for operation, count in counts.items()
        }

    @contextlib.asynccontextmanager
    async def take(self, operation: Operation) -> AsyncIterator[None]:
        """Waits for one of the limited slots for LFS uploads or downloads, and holds it during a
        `with` block. Raises Unavailable.
        """
        result = "failed"
        try:
            async with contextlib.AsyncExitStack() as stack:
                with Phase("wait"):
                    await self.wait(stack, operation)
                with self._metrics.in_flight.labels("lfs").track_inprogress():
                    yield
            result = "ok"
        except QuorepoError as error:
            result = "failed" if is_fault(error) else "rejected"
            raise
        except asyncio.CancelledError, ConnectionError:
            result = "cancelled"
            raise
        finally:
            self._metrics.lfs_transfers.labels(operation, result).inc()

    async def wait(self, stack: contextlib.AsyncExitStack, operation: Operation) -> None:
        """Waits for an LFS upload or download slot and holds it until `stack` is closed, without
        counting a transfer in the metrics. Raises Unavailable.
        """
        try:
            async with asyncio.timeout(_WAIT_S):
                await stack.enter_async_context(self._semaphores[operation].slot(user_served()))
        except TimeoutError:
            self._refused()
            raise Unavailable(
                f"busy: the LFS transfer waited {_WAIT_S:g} s in the queue (workers.queue_max)",
                next_step="try again later, or try another node",
            ) from None
