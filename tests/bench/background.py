"""Tells whether a node still works in the background, and waits for that work."""

import contextlib
import os
import time
from pathlib import Path

from bench.raw_fetch import cpu_seconds, exact_cpu_seconds, family
from quorepo.storage.disk.layout import CHANGES_KIND, derived_path
from quorepo.storage.git.tables.pack_changes import CHANGES_OBJECTS_MIN

_IDLE_LOOK_S = 0.5
_SETTLE_S = 5


class Idleness:
    """Becomes true when a node used less than a fifth of a core for half a second."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._begin()

    def _begin(self) -> None:
        self._since_s, self._cpu_s = time.monotonic(), cpu_seconds(family(self._pid))

    def __call__(self) -> bool:
        elapsed_s = time.monotonic() - self._since_s
        if elapsed_s < _IDLE_LOOK_S:
            return False
        used_s = cpu_seconds(family(self._pid)) - self._cpu_s
        self._begin()
        return used_s < elapsed_s / 5


def settle(pid: int) -> float:
    """Waits for the node's background work, and returns the CPU that it uses per idle second."""
    while True:
        before = exact_cpu_seconds(pid)
        time.sleep(_SETTLE_S)
        rate = (exact_cpu_seconds(pid) - before) / _SETTLE_S
        if 0 <= rate < 0.08 and not any(map(works_in_background, family(pid))):
            return rate


def works_in_background(pid: int) -> bool:
    """Whether a process has low priority and wants to run. On a busy machine it gets little CPU."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        return fields[0] in "RD" and int(fields[16]) > os.nice(0)
    return False


def underived(data_dir: Path) -> list[Path]:
    """The large packs of a node whose table of changes is not there yet."""
    found = []
    for pack in data_dir.glob("groups/*/repositories/*/objects/pack/*.pack"):
        with pack.open("rb") as file:
            count = int.from_bytes(file.read(12)[8:12], "big")
        digest = bytes.fromhex(pack.stem.removeprefix("pack-"))
        if count >= CHANGES_OBJECTS_MIN and not derived_path(pack, digest, CHANGES_KIND).exists():
            found.append(pack)
    return found
