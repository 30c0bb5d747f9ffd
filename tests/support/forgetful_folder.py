"""A real folder that forgets what was not synced, for code that works on real paths.

Owns what a power cut leaves: of renames, links and removals all that an fsync of one of their
folders covered, then a prefix of the others; of a pack or index all that an fsync of the file
covered, else a part of it, or zeros. It watches `os`, so the product carries nothing for it. The
simulator's disk (`simulation/disk.py`) is more thorough, and knows no folders that move.
"""

import contextlib
import dataclasses
import functools
import itertools
import os
import random
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self
from unittest import mock

_SUFFIXES = (".pack", ".idx")


@dataclasses.dataclass(frozen=True, slots=True)
class _Change:
    """Of names; durable once one of the folders is synced."""

    undo: Callable[[], None]
    folders: frozenset[str]


class ForgetfulFolder:
    """A context manager: what happens below `folder` meanwhile can be lost."""

    def __init__(self, folder: Path, aside: Path, rng: random.Random) -> None:
        """`aside`: an empty folder of the same file system."""
        self._folder = folder
        self._aside = aside
        self._rng = rng
        self._numbers = itertools.count()
        self._synced: set[tuple[int, int, int]] = set()  # files, by inode, size and time
        self._changes: list[_Change] = []
        self._lock = threading.Lock()  # folders are synced in parallel
        self._patches = contextlib.ExitStack()

    def __enter__(self) -> Self:
        for name, function in (
            ("fsync", self._fsync),
            ("rename", self._rename),
            ("replace", self._rename),
            ("link", self._link),
            ("unlink", self._unlink),
        ):
            watched = functools.partial(function, getattr(os, name))
            self._patches.enter_context(mock.patch.object(os, name, watched))
        return self

    def __exit__(self, *_: object) -> None:
        self._patches.close()

    def lose_power(self) -> None:
        """Nothing of the product may run. It can go on afterwards, on what is left."""
        changes, self._changes = self._changes, []
        lost = self._rng.choice((0, len(changes), self._rng.randint(0, len(changes))))
        self._patches.close()
        for change in reversed(changes[len(changes) - lost :]):
            change.undo()
        for path in sorted(self._folder.rglob("*.*")):
            if path.suffix in _SUFFIXES and _identity(path.stat()) not in self._synced:
                self._spoil(path)
        self.__enter__()

    def _spoil(self, path: Path) -> None:
        data = path.read_bytes()
        kept = self._rng.choice((0, len(data) // 2, len(data)))
        path.write_bytes(data[:kept] + bytes(self._rng.choice((0, len(data) - kept))))
        self._synced.add(_identity(path.stat()))

    # ---- in the place of functions of `os`

    def _fsync(self, real: Callable[[int], None], descriptor: int) -> None:
        real(descriptor)
        path = os.readlink(f"/proc/self/fd/{descriptor}")
        if os.path.isdir(path):
            with self._lock:
                self._changes = [change for change in self._changes if path not in change.folders]
        else:
            self._synced.add(_identity(os.fstat(descriptor)))

    def _rename(self, real: Callable[..., None], old: Any, new: Any) -> None:
        replaced = self._keep(new)
        real(old, new)
        if os.path.exists(old):
            return  # two links of one file: nothing happened

        def undo() -> None:
            # Its folder may have moved since, and then it stays.
            parent = os.path.dirname(old)
            if os.path.exists(new) and os.path.isdir(parent) and not os.path.isdir(old):
                os.rename(new, old)
                if replaced is not None:
                    os.rename(replaced, new)

        self._note(undo, old, new)

    def _link(self, real: Callable[..., None], path: Any, new: Any) -> None:
        real(path, new)
        self._note(lambda: Path(new).unlink(missing_ok=True), new)

    def _unlink(self, real: Callable[..., None], path: Any, **options: Any) -> None:
        # With options it is part of a folder that goes as a whole.
        removed = None if options else self._keep(path)
        real(path, **options)

        def undo() -> None:
            assert removed is not None
            if os.path.isdir(os.path.dirname(path)):
                os.rename(removed, path)

        if removed is not None:
            self._note(undo, path)

    def _note(self, undo: Callable[[], None], *paths: Any) -> None:
        folders = frozenset(os.path.dirname(path) for path in paths)
        if all(folder.startswith(str(self._folder)) for folder in folders):
            self._changes.append(_Change(undo, folders))

    def _keep(self, path: Any) -> Path | None:
        """Another name for a file that is about to lose this one."""
        if not os.path.isfile(path):
            return None
        kept = self._aside / str(next(self._numbers))
        kept.hardlink_to(path)
        return kept


def _identity(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_ino, status.st_size, status.st_mtime_ns
