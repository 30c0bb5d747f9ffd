"""Checks whether files exist, without taking an error for an absence.

`Path.exists`, `os.path.exists` and their like return False for every OSError, and `Path.glob` skips
a folder that it cannot list. A bad inode would then hide a journal or a safety marker. Here a path
is absent only if the file system says so.
"""

import fnmatch
import os
import stat
from collections.abc import Callable
from pathlib import Path

_ABSENT = (FileNotFoundError, NotADirectoryError)


def exists(path: Path | str, *, on_error: bool | None = None) -> bool:
    """Returns whether a path exists, following links.

    Raises OSError if that is unknown, unless `on_error` is the answer for that case. False suits
    a file that is replaced if it is missing, and True a marker that forbids something.
    """
    return _has_mode(path, bool, on_error)


def is_dir(path: Path | str, *, on_error: bool | None = None) -> bool:
    """Returns whether a path is a folder. It treats errors as `exists` does."""
    return _has_mode(path, stat.S_ISDIR, on_error)


def is_file(path: Path | str, *, on_error: bool | None = None) -> bool:
    """Returns whether a path is a regular file. It treats errors as `exists` does."""
    return _has_mode(path, stat.S_ISREG, on_error)


def matching(folder: Path, pattern: str, *, on_error: tuple[()] | None = None) -> list[Path]:
    """Returns the paths below a folder that match a glob without `**`, sorted by name; none if the
    folder is absent.

    Raises OSError if a folder cannot be listed. `on_error=()` skips it, which suits a search for
    disposable files or for another copy.
    """
    first, _, rest = pattern.partition("/")
    try:
        with os.scandir(folder) as entries:
            names = fnmatch.filter([entry.name for entry in entries], first)
    except _ABSENT:
        return []
    except OSError:
        if on_error is None:
            raise
        return []

    paths = [folder / name for name in sorted(names)]
    if not rest:
        return paths
    return [found for path in paths for found in matching(path, rest, on_error=on_error)]


def _has_mode(path: Path | str, accepts: Callable[[int], bool], on_error: bool | None) -> bool:
    try:
        return accepts(os.stat(path).st_mode)
    except _ABSENT:
        return False
    except OSError:
        if on_error is None:
            raise
        return on_error
