"""Runs the calls that may never return: to DNS, and to files outside the data directory.

They run in daemon threads, so they hold up no event loop, no other pool and no exit. `stalled`
names what this process has waited for too long.
"""

import asyncio
import contextlib
import functools
import queue
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Executor, Future, wait
from pathlib import Path
from typing import Any

from quorepo.storage.errors import Unavailable

DNS = "DNS"  # the subject of every lookup, because a user's host names are private
STALLED_S = 8.0  # below the 10 s after which glibc gives up on a silent name server
_DNS_REMEMBERED_S = 15.0  # bridges the time from one lookup's timeout to the next one's stall
_FIRST_RETRY_S = 8.0
_THREADS_MAX = 512  # above real use: a file that hangs for a year takes 23


_waits: dict[int, tuple[str, float]] = {}  # by thread: the subject, and when the wait began
_remembered_until: dict[str, float] = {}


class DaemonThreads(Executor):
    """A thread pool that, unlike ThreadPoolExecutor, does not delay the process's exit."""

    def __init__(self, count_max: int, name: str) -> None:
        self._name = name
        self._unstarted = threading.Semaphore(count_max)
        self._idle = threading.Semaphore(0)
        self._calls: queue.SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None]
        self._calls = queue.SimpleQueue()
        self._is_shut_down = False

    def submit[T](self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Schedules a call. Raises Unavailable after `shutdown`, or if no thread can start."""
        if self._is_shut_down:
            raise Unavailable("this node is shutting down")

        if not self._idle.acquire(blocking=False) and self._unstarted.acquire(blocking=False):
            try:
                threading.Thread(target=self._work, name=self._name, daemon=True).start()
            except RuntimeError as error:
                self._unstarted.release()
                raise Unavailable("this node cannot start a thread") from error

        future: Future[T] = Future()
        self._calls.put((future, functools.partial(function, *args, **kwargs)))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Lets the threads end after the scheduled calls. Never waits."""
        self._is_shut_down = True
        self._calls.put(None)

    def _work(self) -> None:
        while call := self._calls.get():
            self._run(*call)
            del call  # an idle thread must not keep the result
            self._idle.release()
        self._calls.put(None)  # for the next thread

    @staticmethod
    def _run[T](future: Future[T], function: Callable[[], T]) -> None:
        if not future.set_running_or_notify_cancel():
            return
        try:
            future.set_result(function())
        except BaseException as error:  # noqa: BLE001 - it belongs to the caller
            future.set_exception(error)


_threads = DaemonThreads(_THREADS_MAX, "external")


@contextlib.contextmanager
def waiting_for(subject: str | Path) -> Iterator[None]:
    """Records what this thread is blocked on during a `with` block, so that `stalled` can report
    it. The block must have no `await`, and the innermost block counts.
    """
    thread = threading.get_ident()
    outer = _waits.get(thread)
    began = time.monotonic()
    _waits[thread] = str(subject), began
    try:
        yield
    finally:
        if subject == DNS and (now := time.monotonic()) > began + STALLED_S:
            _remembered_until[DNS] = now + _DNS_REMEMBERED_S
        if outer is None:
            del _waits[thread]
        else:
            _waits[thread] = outer


def stalled() -> list[str]:
    """Returns the names of the external resources, such as files or DNS, on which a thread of this
    process has been blocked for over `STALLED_S` seconds.
    """
    now = time.monotonic()
    waiting = {subject for subject, began in _waits.copy().values() if now > began + STALLED_S}
    recent = {subject for subject, until in _remembered_until.copy().items() if now < until}
    return sorted(waiting | recent)


def call_external[T](subject: str | Path, function: Callable[[], T]) -> asyncio.Future[T]:
    """Starts `function`, which may hang on the external resource `subject`, in a thread, and
    returns its future. Raises Unavailable if no thread can start.

    A cancel frees no thread, so requests and callers with a timeout must use `ExternalCall`.
    """

    def call() -> T:
        with waiting_for(subject):
            return function()

    return asyncio.wrap_future(_threads.submit(call))


def read_external[T](path: Path, read: Callable[[], T]) -> T:
    """Reads a file outside the data directory by calling `read`, which must be safe to run several
    times concurrently. Blocks.

    A read of a dead mount may never return, even after another mount has taken its place. So within
    an external call, further attempts start at doubling intervals, and the first to end counts.
    """
    if threading.get_ident() not in _waits:
        return read()

    attempts: list[Future[T]] = []
    with waiting_for(path):
        while True:
            interval_s = _FIRST_RETRY_S * 2 ** len(attempts)
            attempts.append(_threads.submit(read))
            if ended := wait(attempts, interval_s, FIRST_COMPLETED).done:
                return max(ended, key=attempts.index).result()


class ExternalCall[T]:
    """Runs a blocking function that may hang, such as a DNS lookup, in a thread, with at most one
    call in flight. The callers of one event loop share each run.
    """

    def __init__(self, subject: str, function: Callable[[], T]) -> None:
        """Clients may see `subject`, so it names a setting and no path."""
        self._subject = subject
        self._function = function
        self._running: asyncio.Future[T] | None = None
        self._began = 0.0

    def start(self) -> asyncio.Future[T]:
        """Starts the blocking function in a thread unless it is already running, and returns the
        future of that call. Raises as `call_external`.
        """
        if self._running is None or self._running.done():
            self._running = call_external(self._subject, self._function)
            self._began = time.monotonic()
        return self._running

    async def run(self, timeout_s: float | None = None) -> T:
        """Starts the blocking function in a thread, or joins its running call, and returns its
        result or raises its error.

        Raises Unavailable once the run has lasted `timeout_s`, so later callers do not wait at all.
        """
        running = self.start()
        left_s = None if timeout_s is None else max(0, self._began + timeout_s - time.monotonic())
        await asyncio.wait([running], timeout=left_s)
        if not running.done():
            raise Unavailable(
                f"this node timed out reading {self._subject}",
                next_step="use another node, and tell its operator: quorepo cluster health",
            )
        return running.result()
