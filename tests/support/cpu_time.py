"""Measures the CPU time of a process together with all processes that it starts."""

import ctypes
import os
import platform
import struct

_PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}  # libc has no function for this system call
_TYPE_SOFTWARE = 1
_TASK_CLOCK = 1
_INHERIT = 1 << 1
_EXCLUDE_KERNEL = 1 << 5  # required without root; this clock still counts the time in the kernel
_FD_CLOEXEC = 8
_ATTRIBUTES = struct.Struct("IIQ24xQ16x")  # of perf_event_attr: type, size, config and flags


def start_cpu_clock():
    """Returns a function that reads the CPU seconds of this thread and of the threads and processes
    that descend from it from now on. Raises OSError where perf_event_open(2) is not allowed.

    getrusage(2) would miss the nodes that still run, and the workers of a node that was killed.
    """
    if platform.machine() not in _PERF_EVENT_OPEN:
        raise OSError(f"the number of perf_event_open on {platform.machine()} is unknown")
    flags = _INHERIT | _EXCLUDE_KERNEL
    attributes = _ATTRIBUTES.pack(_TYPE_SOFTWARE, _ATTRIBUTES.size, _TASK_CLOCK, flags)
    this_thread, any_cpu, no_group = 0, -1, -1
    counter = ctypes.CDLL(None, use_errno=True).syscall(
        ctypes.c_long(_PERF_EVENT_OPEN[platform.machine()]),
        ctypes.create_string_buffer(attributes),
        *map(ctypes.c_long, (this_thread, any_cpu, no_group, _FD_CLOEXEC)),
    )
    if counter < 0:
        raise OSError(f"perf_event_open: {os.strerror(ctypes.get_errno())}")
    return lambda: struct.unpack("Q", os.read(counter, 8))[0] / 1e9
