"""Samples the threads of this process while the node is being profiled.

Every process of a node has one thread that waits in `open` of a FIFO in the node's private folder,
and so costs nothing. The edge (rpc/edge/health/profiler.py) wakes all these threads by opening the
FIFO's other end. Each then connects to the edge's socket, and sends lines of JSON until the edge
ends the connection.

Owns how CPU time is given to stacks. Only names of code and of threads leave the process, never a
value. Must not import anything heavy.
"""

import collections
import contextlib
import json
import os
import re
import signal
import socket
import sys
import threading
import time
from types import CodeType, FrameType
from typing import Final

FOLDER_VARIABLE: Final = "QUOREPO_RUNTIME_DIR"
FIFO_NAME: Final = "profile.fifo"
SOCKET_NAME: Final = "profile.sock"

_INTERVAL_S = 0.0097  # out of step with timers of 10 ms
_REPORT_S = 0.1  # a killed process loses at most this much
_MOMENT_S = 0.00005
_RETRY_S = 0.2
_WEIGHT_NS_MAX = 50_000_000  # one lucky sample must not top the list
_UNSEEN = ("(between samples)",)
# A sample needs the GIL. With Python's 5 ms, a thread that works in short bursts would be seen only
# where it waits.
_SWITCH_INTERVAL_S = 0.0001
_DEPTH_MAX = 100
_STACK_BYTES = 512 * 1024  # a stack counts against a worker's memory limit
_INSTALLATION = re.compile(r".*/(?:(?:site|dist)-packages/|python3[\d.]*/|(?=quorepo/))")

_Stack = tuple[CodeType | str, ...]  # the outermost frame first; a text stands for unseen code


def start_profiler_thread(name: str) -> None:
    """Starts the thread that waits for profiling requests, if this process belongs to a node.
    `name` is shown in profiles.
    """
    folder = os.environ.get(FOLDER_VARIABLE)
    if folder is None:
        return
    size = threading.stack_size(_STACK_BYTES)
    # The thread inherits the mask, so a signal never goes to it instead of the main thread.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        threading.Thread(target=_serve, args=(folder, name), name="profiler", daemon=True).start()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        threading.stack_size(size)


def _serve(folder: str, name: str) -> None:
    is_new = True  # a process that starts during a profile reports its CPU time from its start
    while os.path.exists(folder):
        try:
            if not is_new:
                os.close(os.open(f"{folder}/{FIFO_NAME}", os.O_RDONLY))
            with socket.socket(socket.AF_UNIX) as edge:
                edge.connect(f"{folder}/{SOCKET_NAME}")
                _sample_for(edge, _Samples(name, is_new))
        except OSError, MemoryError:
            # No profile runs, or it was cancelled. Otherwise the profile shows "(no samples)".
            if not is_new:
                time.sleep(_RETRY_S)
        is_new = False


def _sample_for(edge: socket.socket, samples: _Samples) -> None:
    before_s = sys.getswitchinterval()
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    try:
        report_at = 0.0
        while not _has_ended(edge):
            samples.take()
            if time.monotonic() >= report_at:
                edge.sendall(samples.report(is_last=False))
                report_at = time.monotonic() + _REPORT_S
            time.sleep(_INTERVAL_S)
        edge.sendall(samples.report(is_last=True))
    finally:
        sys.setswitchinterval(before_s)


def _has_ended(edge: socket.socket) -> bool:
    try:
        return not edge.recv(1, socket.MSG_DONTWAIT)
    except BlockingIOError:
        return False


class _Samples:
    """The CPU time of this process by thread and stack, since the last report."""

    def __init__(self, name: str, is_new: bool) -> None:
        self._name = name
        self._began_ns = 0 if is_new else time.process_time_ns()
        self._seen_ns = _thread_clocks()  # at the last sample
        self._given_ns = dict(self._seen_ns)  # up to here, a thread's time was given to stacks
        self._numbers: dict[tuple[str, str, int], int] = {}  # of the frames that were sent
        self._new: collections.Counter[tuple[str, _Stack]] = collections.Counter()
        if is_new:
            self._new["MainThread", ("(start of the process)",)] = time.process_time_ns()

    def take(self) -> None:
        """Takes a sample: charges each running thread's CPU time to its current stack.

        A thread that waits now has used its time elsewhere, so that time goes to its next sample.
        """
        own = threading.current_thread()
        now_ns = _thread_clocks()
        for ended in self._seen_ns.keys() - now_ns.keys():
            self._give(ended, _UNSEEN, self._seen_ns[ended])
            self._given_ns.pop(ended, None)
        self._give(own, ("(this profile)",), now_ns[own])
        active = [t for t, ns in now_ns.items() if ns != self._seen_ns.get(t) and t is not own]
        seen_ns, self._seen_ns = self._seen_ns, now_ns
        # A thread that has just woken up, or is falling asleep, has the stack of its wait. So a
        # thread counts only if it works both before and after its stack is sampled.
        if running := _running(active):
            stacks = _stacks(running)
            for thread in _running(list(stacks)):
                # Native code that keeps the GIL for long used all its time since the last sample.
                last_ns = min(seen_ns.get(thread, 0), now_ns[thread] - _WEIGHT_NS_MAX)
                self._give(thread, _UNSEEN, last_ns)
                self._give(thread, stacks[thread], now_ns[thread])

    def _give(self, thread: threading.Thread, stack: _Stack, until_ns: int) -> None:
        if (used_ns := until_ns - self._given_ns.get(thread, 0)) > 0:
            self._new[re.sub(r"[-_]\d+", "", thread.name), stack] += used_ns  # a pool has one name
            self._given_ns[thread] = until_ns

    def report(self, *, is_last: bool) -> bytes:
        """Encodes the new samples as one line of JSON.

        `frames` continues the list into which the stacks of all lines point.
        """
        if is_last:
            for thread, seen_ns in self._seen_ns.items():
                self._give(thread, _UNSEEN, seen_ns)
        known = len(self._numbers)
        stacks = [
            (thread, [self._number(code) for code in stack], used_ns)
            for (thread, stack), used_ns in self._new.items()
        ]
        self._new.clear()
        frames = list(self._numbers)[known:]
        line = {
            "name": self._name,
            "pid": os.getpid(),
            "cpu_ns": time.process_time_ns() - self._began_ns,
            "frames": [(name, _INSTALLATION.sub("", file), line) for name, file, line in frames],
            "stacks": stacks,
            "is_last": is_last,
        }
        return json.dumps(line).encode() + b"\n"

    def _number(self, code: CodeType | str) -> int:
        if isinstance(code, str):
            frame = (code, "", 0)
        else:
            frame = (code.co_qualname, code.co_filename, code.co_firstlineno)
        return self._numbers.setdefault(frame, len(self._numbers))


def _thread_clocks(threads: list[threading.Thread] | None = None) -> dict[threading.Thread, int]:
    """The CPU time of each living thread, in nanoseconds."""
    clocks = {}
    for thread in threads or threading.enumerate():
        if (native_id := thread.native_id) is not None:
            # Linux's id of the thread's clock (MAKE_THREAD_CPUCLOCK). pthread_getcpuclockid gives
            # the same id, but may crash for a thread that has just ended.
            with contextlib.suppress(OSError):
                clocks[thread] = time.clock_gettime_ns(~native_id << 3 | 6)
    return clocks


def _running(threads: list[threading.Thread]) -> list[threading.Thread]:
    """Releases the GIL briefly, and returns the threads that ran in the meantime."""
    if not threads:
        return []
    first_ns, began_ns = _thread_clocks(threads), time.monotonic_ns()
    time.sleep(_MOMENT_S)
    later_ns, moment_ns = _thread_clocks(threads), time.monotonic_ns() - began_ns
    return [t for t in first_ns if later_ns.get(t, 0) - first_ns[t] > moment_ns // 3]


def _stacks(threads: list[threading.Thread]) -> dict[threading.Thread, _Stack]:
    """Returns each thread's stack, without frame objects: those keep their variables alive."""
    frames = sys._current_frames()
    return {t: _stack(frames[t.ident]) for t in threads if t.ident and t.ident in frames}


def _stack(frame: FrameType | None) -> _Stack:
    codes: list[CodeType] = []
    while frame is not None and len(codes) < _DEPTH_MAX:
        codes.append(frame.f_code)
        frame = frame.f_back
    return tuple(reversed(codes))
