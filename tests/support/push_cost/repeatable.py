"""Removes from a process what differs between runs: clocks, threads, random bytes, the collector.

The patches are permanent, so only a program of its own may apply them.
"""

import asyncio
import gc
import itertools
import os
import random
import time
from concurrent.futures import Future, ThreadPoolExecutor

_START_S = 1_700_000_000  # in the past, so that no file looks old


def make_repeatable():
    """Makes all clocks follow the running loop, which must be one of `run_in_virtual_time`."""
    _set_clock("monotonic", lambda: 1000 + _loop_time())
    _set_clock("perf_counter", lambda: 1000 + _loop_time())
    _set_clock("time", lambda: _START_S + _loop_time())
    _set_clock("thread_time", lambda: 0.0)
    _set_clock("process_time", lambda: 0.0)

    # With a seed, one more draw would reorder all later ids, and so change the ranges of the sums.
    numbers = itertools.count(1)
    os.urandom = random._urandom = lambda size: (next(numbers) % 256**size).to_bytes(size)
    random.seed(0)

    ThreadPoolExecutor.submit = _call_at_once
    gc.disable()


def _loop_time():
    loop = asyncio._get_running_loop()
    return 0.0 if loop is None else loop.time()


def _set_clock(name, read_s):
    setattr(time, name, read_s)
    setattr(time, f"{name}_ns", lambda: round(read_s() * 1e9))


def _call_at_once(_pool, function, /, *arguments, **options):
    future = Future()
    try:
        future.set_result(function(*arguments, **options))
    except Exception as error:
        future.set_exception(error)
    return future
