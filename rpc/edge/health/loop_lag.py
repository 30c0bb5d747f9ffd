"""Measures how late the event loop runs its work, and logs the stack that blocks it.

This runs in a thread, not as a background job, because a blocked loop cannot inspect itself.
"""

import asyncio
import contextlib
import logging
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator

from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_INTERVAL_S = 0.5  # between two probes; a probe that waits as long finds the loop blocked
_LOG_INTERVAL_S = 60.0
_FRAMES_MAX = 30


@contextlib.contextmanager
def watch_loop_lag(observe: Callable[[float], None]) -> Iterator[None]:
    """Probes the running loop until the block ends, and gives `observe` each lag in seconds."""
    loop, loop_thread = asyncio.get_running_loop(), threading.get_ident()
    answered, stopped = threading.Event(), threading.Event()

    def answer(due_s: float) -> None:
        observe(max(0.0, time.monotonic() - due_s))
        answered.set()

    def probe() -> None:
        next_log_s = 0.0
        while True:
            answered.clear()
            # Taken before the pause, because code that holds the GIL delays this thread too.
            due_s = time.monotonic() + _INTERVAL_S
            if stopped.wait(_INTERVAL_S):
                return
            loop.call_soon_threadsafe(answer, due_s)
            while not answered.wait(_INTERVAL_S):
                if time.monotonic() >= next_log_s:
                    next_log_s = time.monotonic() + _LOG_INTERVAL_S
                    log.info("event loop is blocked", extra=fields(stack=_stack(loop_thread)))

    thread = threading.Thread(target=probe, name="loop lag", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        answered.set()
        thread.join()


def _stack(thread: int) -> str:
    """Returns a thread's calls, the innermost first. It has no values, which may be secret."""
    frames = list(traceback.walk_stack(sys._current_frames()[thread]))
    return " < ".join(
        f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}:{line}"
        for frame, line in frames[:_FRAMES_MAX]
    )
