"""Tunes the garbage collector for processes that import many modules or are long-lived.

By default Python looks for cycles after 700 new objects, sometimes scans all objects, and scans
them several times at the exit. With all of quorepo imported, a full scan stops the process for
50 ms. These scans find almost nothing, and take a third of a command's time.
"""

import atexit
import gc
import time

_NEW_OBJECTS_MAX = 50_000  # a few MB
_YOUNGER_COLLECTIONS = 20
_PAUSE_S_MIN = 30.0
_CPU_SHARE_MAX = 0.001  # so a process with many objects stops for a collection less often


def reduce_gc_frequency() -> None:
    """Raises the garbage collector's thresholds, and skips its collections at exit. Call it before
    the large imports.
    """
    gc.set_threshold(_NEW_OBJECTS_MAX, _YOUNGER_COLLECTIONS, _YOUNGER_COLLECTIONS)
    atexit.register(gc.freeze)


def freeze_imports() -> None:
    """Exempts all existing objects from garbage collection, because they live as long as the
    process. Called once, when everything is imported. It also enables the collector.
    """
    gc.freeze()
    gc.enable()


def release_memory() -> None:
    """Collects all reference cycles, and returns free heap memory to the operating system."""
    import ctypes  # here, because every command imports this module

    gc.collect()
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):  # only glibc has it, and needs it
        trim(ctypes.c_size_t(0))


def collect_regularly() -> None:
    """Periodically runs the garbage collector and returns free heap memory to the operating system.
    Never returns.

    Python starts a collection by the number of new objects, whatever their size. But one traceback
    can hold the buffers of a download, or the mapping of a deleted pack.
    """
    took_s = 0.0
    while True:
        time.sleep(max(_PAUSE_S_MIN, took_s / _CPU_SHARE_MAX))
        began = time.thread_time()
        release_memory()
        took_s = time.thread_time() - began
