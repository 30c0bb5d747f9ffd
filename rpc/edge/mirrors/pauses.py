"""Remembers the pauses that other servers have asked of this node with `Retry-After`."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Iterator
from urllib.parse import urlsplit

from quorepo.rpc.edge.access.owners import owner_name
from quorepo.rpc.edge.imports.fetching import SourceFailed
from quorepo.rpc.edge.mirrors.records import Mirror


class Pauses:
    """The pause of each credential at each server, because that is how forges count requests."""

    def __init__(self) -> None:
        self._ends: dict[int, tuple[float, int]] = {}  # monotonic, with the answer's status

    def left_s(self, mirror: Mirror) -> float:
        """How long the mirror must still leave its server alone."""
        pause = self._ends and self._ends.get(_key(mirror))
        return max(0, pause[0] - time.monotonic()) if pause else 0

    def end(self, mirror: Mirror) -> None:
        """Ends the pause, at an admin's request."""
        self._ends.pop(_key(mirror), None)

    @contextlib.contextmanager
    def obeying(self, mirror: Mirror) -> Iterator[None]:
        """Raises SourceFailed during a pause, and learns of a new one from the block's error."""
        if left_s := self.left_s(mirror):
            words = f"{mirror.source.host} needs a pause of {math.ceil(left_s)} s more"
            paused = SourceFailed.transient(words)
            paused.status, paused.wait_s = self._ends[_key(mirror)][1], left_s
            raise paused
        try:
            yield
        except SourceFailed as error:
            if error.wait_s:
                now = time.monotonic()
                self._ends = {key: end for key, end in self._ends.items() if end[0] > now}
                self._ends[_key(mirror)] = (
                    now + max(error.wait_s, self.left_s(mirror)),
                    error.status,
                )
            raise


def _key(mirror: Mirror) -> int:
    # Without a credential each owner has its own pause, so that none can stop another's mirrors.
    record = mirror.record
    owner = "" if record.authorization else owner_name(record.owner)
    return hash((urlsplit(record.url).netloc, record.authorization, owner))
