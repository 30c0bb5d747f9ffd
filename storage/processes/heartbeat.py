"""The child's side of hang detection: sends heartbeats, the ids of threads to watch, and stack
dumps to the supervisor.

All go to the supervisor as lines on one pipe; without a supervisor, nothing is sent. The parent's
side is storage/processes/hangs.py. Must not import anything heavy.
"""

import contextlib
import faulthandler
import os
import signal
import threading
import time
from typing import TYPE_CHECKING

from quorepo.storage.processes.pipes import unread_bytes

if TYPE_CHECKING:
    import asyncio

HEARTBEAT_VARIABLE = "QUOREPO_HEARTBEAT_FD"
STACKS_SIGNAL = signal.SIGUSR2
BEAT = "beat\n"
WATCH = "watch "  # followed by a thread's id and name
WAKE_S = 1.0  # between two beats, and the longest sleep of an idle watched thread
_UNREAD_BEATS_MAX = 120

_pipes: list[int] = []  # one, if this process has a supervisor


def connect_heartbeat() -> None:
    """Connects to the heartbeat pipe that this process inherited from the supervisor. Nothing is
    watched before the first beat.
    """
    if pipe := os.environ.pop(HEARTBEAT_VARIABLE, ""):
        os.set_inheritable(int(pipe), False)
        _pipes.append(int(pipe))
        register_stack_dump(int(pipe))


def disconnect_heartbeat() -> None:
    """Closes the inherited heartbeat pipe to the supervisor; for a child that was forked from a
    supervised process.
    """
    faulthandler.unregister(STACKS_SIGNAL)
    while _pipes:
        os.close(_pipes.pop())


def register_stack_dump(descriptor: int) -> None:
    """Installs a handler that dumps all threads' stacks to `descriptor` on STACKS_SIGNAL. It needs
    no GIL, and shows no values.
    """
    faulthandler.register(STACKS_SIGNAL, descriptor)


def beat() -> None:
    """Sends one heartbeat to the supervisor, which shows that this process is not hung."""
    _send(BEAT)


def beat_on_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Sends heartbeats from the main thread's event loop, for as long as it runs."""
    if _pipes:
        beat()
        loop.call_later(WAKE_S, beat_on_loop, loop)


def beat_on_thread() -> None:
    """Sends heartbeats from a new thread, for a process without an event loop."""

    def repeat() -> None:
        while True:
            beat()
            time.sleep(WAKE_S)

    threading.Thread(target=repeat, name="heartbeat", daemon=True).start()


def watch_this_thread() -> None:
    """Has the process restarted if the calling thread hangs. It must wake up even when idle."""
    _send(f"{WATCH}{threading.get_native_id()} {threading.current_thread().name}\n")


def is_supervisor_hung() -> bool:
    """Returns whether the supervisor has left two minutes of heartbeats unread."""
    return any(unread_bytes(pipe) > _UNREAD_BEATS_MAX * len(BEAT) for pipe in _pipes)


def _send(line: str) -> None:
    for pipe in _pipes:
        with contextlib.suppress(BlockingIOError, BrokenPipeError):  # it hangs, or has just died
            os.write(pipe, line.encode())
