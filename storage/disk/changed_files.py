"""Detects from `stat` results whether files on disk have changed, so that a running node can reload
them.
"""

from collections.abc import Iterable
from pathlib import Path

from quorepo.storage.processes.external_calls import read_external

CHECK_INTERVAL_S = 5.0  # between two checks of files that a running node reloads


def file_stamps(paths: Iterable[Path]) -> tuple[object, ...]:
    """Returns a value that changes when one of the files changes or disappears. Blocks."""
    seen: list[object] = []
    for path in paths:
        try:
            status = read_external(path, path.stat)
        except OSError as error:
            seen.append(error.errno)
        else:
            times = status.st_mtime_ns, status.st_ctime_ns  # `cp -p` sets only the first one back
            seen.append((status.st_ino, *times, status.st_size, status.st_mode))
    return tuple(seen)
