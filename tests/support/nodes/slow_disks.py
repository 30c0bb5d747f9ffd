"""Disks whose syncs are slow or hang, through a preloaded library. Needs a C compiler.

A wait replaces each sync, also SQLite's, so the machine's own disk plays no part. Concurrent syncs
wait side by side, as on a network volume. Reads and writes are unchanged.
"""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

_DAY_S = 86400


class SlowDisks:
    """The disks of all processes that start with `environment`. One fault applies at a time."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True)
        self._folder = folder = folder.resolve()
        source, library = Path(__file__).with_suffix(".c"), folder / "slow_disks.so"
        command = ["cc", "-shared", "-fPIC", f'-DFOLDER="{folder}"', "-o", library, source]
        subprocess.run(command, check=True)
        self.environment = {"LD_PRELOAD": str(library)}

    @contextlib.contextmanager
    def slow(self, below: Path, seconds: float) -> Iterator[None]:
        """Makes each sync of a path that begins with `below` take `seconds`. `below` may have
        wildcards. Waiting syncs return when the block ends."""
        rule = self._folder / "rule"
        rule.symlink_to(f"{round(seconds * 1e6)} {below.resolve()}*")
        try:
            yield
        finally:
            rule.unlink()

    def hung(self, below: Path) -> contextlib.AbstractContextManager[None]:
        """Makes those syncs wait until the block ends."""
        return self.slow(below, _DAY_S)

    @contextlib.contextmanager
    def recording(self) -> Iterator[list[Path]]:
        """Yields a list that, after the block, has the path of each sync that began in it."""
        log, paths = self._folder / "syncs", list[Path]()
        log.touch(exist_ok=False)
        try:
            yield paths
            paths += map(Path, log.read_text().splitlines())
        finally:
            log.unlink()
