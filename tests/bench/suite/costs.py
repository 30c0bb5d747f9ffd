"""Measures what a piece of work costs: CPU time, elapsed time or memory."""

import contextlib
import dataclasses
import os
import resource
import threading
import time
from collections.abc import Callable
from typing import NamedTuple

from bench.raw_fetch import anonymous_bytes, family

MIB = 1 << 20
_SAMPLE_INTERVAL_S = 0.1


def commands_cpu_s():
    """Returns the CPU time of all commands that this process has run to their end."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


class Cost(NamedTuple):
    ms: float  # the mean of all inputs
    answers: list


@dataclasses.dataclass(frozen=True)
class Side:
    """How quorepo or a peer does the work of a row."""

    name: str
    work: Callable  # takes an input, and returns the answer
    clock: Callable[[], float] = commands_cpu_s
    needs_warm_up: bool = True

    def measure(self, inputs):
        before_s = self.clock()
        answers = [self.work(one) for one in inputs]
        return Cost(1000 * (self.clock() - before_s) / len(answers), answers)


@dataclasses.dataclass
class Usage:
    ms: float = 0.0
    mib: float = 0.0  # the peak of anonymous memory, above that at the start


@contextlib.contextmanager
def usage(clock=commands_cpu_s, pid=None):
    """Measures the block. The memory is that of the descendants of `pid`, or of this process."""
    used, is_done = Usage(), threading.Event()

    def memory_mib():
        return anonymous_bytes(family(pid or os.getpid())[1:]) / MIB

    def sample(start_mib):
        last_mib = start_mib
        while not is_done.wait(_SAMPLE_INTERVAL_S):
            # A peak needs two samples, because a new command shares our memory for a moment.
            now_mib = memory_mib()
            used.mib = max(used.mib, min(last_mib, now_mib) - start_mib)
            last_mib = now_mib

    sampler = threading.Thread(target=sample, args=[memory_mib()])
    sampler.start()
    before_s = clock()
    try:
        yield used
    finally:
        is_done.set()
        sampler.join()
    used.ms = 1000 * (clock() - before_s)


def timed(name, work):
    """Returns a side whose cost is the elapsed time."""
    return Side(name, work, time.monotonic)
