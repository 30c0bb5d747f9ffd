"""Detects low-bandwidth (narrow) links by how long the writes of file transfers block.

A round trip does not show them.
"""

import dataclasses

_BYTES_PER_S_MIN = 1_000_000
_WINDOW_S = 5.0  # of waiting
_CHUNK_BYTES_MIN = 64 * 1024  # the time of a smaller write says nothing of the link
_WAIT_S_MIN = 0.1
_KEPT_S = 60.0


@dataclasses.dataclass(slots=True)
class _Window:
    """The writes to one peer since its link was last measured."""

    ended: float
    size_bytes: int = 0
    seconds: float = 0.0
    waits: int = 0


class NarrowLinks:
    """Remembers the peers to which file transfers were slow. Times are on the monotonic clock."""

    def __init__(self) -> None:
        self._windows: dict[str, _Window] = {}
        self._found: dict[str, tuple[int, float]] = {}  # the rate, and until when it counts

    def wrote(self, node: str, size_bytes: int, began: float, ended: float) -> None:
        """Adds one finished write of a file transfer to the estimate of the bandwidth to `node`.

        The time of overlapping writes counts once.
        """
        if size_bytes < _CHUNK_BYTES_MIN:
            return
        window = self._windows.setdefault(node, _Window(began))
        seconds = ended - max(began, window.ended)
        window.ended = ended
        window.size_bytes += size_bytes
        window.seconds += seconds
        window.waits += seconds >= _WAIT_S_MIN
        if window.size_bytes >= _BYTES_PER_S_MIN * _WINDOW_S:
            self._found.pop(node, None)
        elif window.seconds >= _WINDOW_S and window.waits > 1:  # a single wait is a paused peer
            self._found[node] = int(window.size_bytes / window.seconds), ended + _KEPT_S
        else:
            return
        self._windows[node] = _Window(ended)

    def bytes_per_s(self, node: str, now: float) -> int:
        """Returns the recent throughput to a peer if its link has low bandwidth; otherwise 0."""
        rate, until = self._found.get(node, (0, now))
        return rate if now < until else 0
