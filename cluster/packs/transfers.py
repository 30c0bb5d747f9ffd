"""Measures the progress of a transfer between two nodes, and aborts it when it stalls."""

import asyncio
import dataclasses
import math
import time
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable

import grpc
from grpc import aio

# Up to this size a file's time is the round trip, not the bytes, so many are fetched together.
SMALL_BYTES_MAX = 128 * 1024
_POLL_INTERVAL_S = 1.0
_UNREACHED_POLLS_MAX = 3
# A copy that fills a narrow link can break Raft's connection itself, and its writes wait for
# seconds while the socket buffer drains. Ending it then would send the whole file again.
_NARROW_UNREACHED_POLLS_MAX = 20
_QUEUED_FACTOR = 10  # a transfer may be silent this much longer behind others from the same peer
_SLOW_BYTES_PER_S = 10e6
_MEASURED_AFTER_S = 1.0
_BLOCKED_S = 2.0  # a large socket buffer takes megabytes at once, and then nothing for seconds
_WRITE_S_MAX = 0.25  # no more of one write counts, so a paused peer does not pass for a slow link


@dataclasses.dataclass(slots=True)
class Progress:
    """The progress and throughput of one file transfer to a peer."""

    sent_bytes: int = 0
    writing_s: float = 0.0
    write_began_at: float = math.inf  # of the write that waits now
    is_alive: bool = False  # the peer answers pings, or takes bytes
    is_fast: bool = False  # the last write was quick, and so were the earlier ones on average

    def wrote(self, size_bytes: int, seconds: float) -> None:
        """Records one completed write, and how long it was blocked."""
        self.sent_bytes, self.write_began_at = self.sent_bytes + size_bytes, math.inf
        self.writing_s += min(seconds, _WRITE_S_MAX)
        self.is_fast = seconds <= size_bytes / _SLOW_BYTES_PER_S and not self.is_narrow

    @property
    def is_slow(self) -> bool:
        """Whether bandwidth is low, or a live peer has blocked the current write for long."""
        if self.is_alive and time.monotonic() > self.write_began_at + _BLOCKED_S:
            return True
        return self.is_narrow

    @property
    def is_narrow(self) -> bool:
        """Whether several completed writes have shown that the link has low bandwidth."""
        return self.writing_s >= max(_MEASURED_AFTER_S, self.sent_bytes / _SLOW_BYTES_PER_S)


@dataclasses.dataclass(slots=True)
class Watchdog:
    """An idle timeout: limits each read or write of a transfer, but not the whole transfer.

    A transfer's pings queue behind its bytes, so Raft's connection tells whether a peer is gone.
    """

    node: str
    silent_s_max: float
    is_unreached: Callable[[str], bool]
    received_at: dict[str, float]  # by node; all transfers share it
    progress: Progress

    async def wait[T](self, step: Awaitable[T]) -> T:
        """Awaits one read or write of a file transfer, under the idle timeout.

        Raises AioRpcError if the peer is gone, or silent too long.
        """
        loop, began, unreached = asyncio.get_running_loop(), time.monotonic(), 0
        timer: asyncio.TimerHandle

        def poll() -> None:
            nonlocal timer, unreached
            self.progress.is_alive = not self.is_unreached(self.node)
            unreached = 0 if self.progress.is_alive else unreached + 1
            heard_at = max(began, self.received_at.get(self.node, 0))
            ends = min(heard_at + self.silent_s_max, began + _QUEUED_FACTOR * self.silent_s_max)
            polls = _NARROW_UNREACHED_POLLS_MAX if self.progress.is_narrow else _UNREACHED_POLLS_MAX
            if unreached >= polls or time.monotonic() > ends:
                timeout.reschedule(0)
            else:
                timer = loop.call_later(_POLL_INTERVAL_S, poll)

        timer = loop.call_later(_POLL_INTERVAL_S, poll)
        try:
            async with asyncio.timeout(None) as timeout:
                result = await step
        except TimeoutError:
            code = grpc.StatusCode.UNAVAILABLE if unreached else grpc.StatusCode.DEADLINE_EXCEEDED
            why = f"the transfer made no progress for {time.monotonic() - began:.0f} s"
            raise aio.AioRpcError(code, aio.Metadata(), aio.Metadata(), why) from None
        finally:
            timer.cancel()
        self.progress.is_alive = True
        return result

    async def each[T](self, messages: AsyncIterable[T]) -> AsyncIterator[T]:
        """Yields the messages of a peer's stream; raises AioRpcError if the peer is gone, or silent
        too long.
        """
        iterator = aiter(messages)
        while (message := await self.wait(anext(iterator, None))) is not None:
            self.received_at[self.node] = time.monotonic()
            yield message
