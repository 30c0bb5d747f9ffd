"""Lists the children and descendants of a process.

psutil's `children` reads every process of the machine. That is too slow for the memory guard, and
fails where /proc is mounted with `hidepid=noaccess`.
"""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path


def children(pid: int) -> list[int]:
    """Returns the ids of a process's children; none if it has ended, or is hidden from us."""
    threads = []
    with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):
        threads = os.listdir(f"/proc/{pid}/task")

    found: list[int] = []
    for thread in threads:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
            found += map(int, Path(f"/proc/{pid}/task/{thread}/children").read_bytes().split())
    return found


def descendants(pid: int) -> Iterator[int]:
    """Yields the ids of a process's children, each followed by its own descendants."""
    for child in children(pid):
        yield child
        yield from descendants(child)
