"""Shortens the long lines of a diff to the parts in which they differ."""

from __future__ import annotations

import bisect

_GAP = "…".encode()
_CONTEXT_BYTES = 100  # before and after a change
_PREFIX_BYTES_MIN = 200  # a shorter common prefix may be chance


def counterparts(lines: list[bytes], others: list[bytes]) -> dict[bytes, bytes]:
    """Pairs the lines of one side of a change with those of the other side: by their beginnings,
    or else in order if they are as many. A line without a counterpart is left out."""
    found = dict(zip(lines, others, strict=True)) if len(lines) == len(others) else {}

    # In sorted order, the line with the longest common prefix is a neighbour.
    others = sorted(others)
    for line in lines:
        at = bisect.bisect(others, line)
        near = {_common_start(line, other): other for other in others[max(0, at - 1) : at + 1]}
        if max(near, default=0) >= _PREFIX_BYTES_MIN:
            found[line] = near[max(near)]
    return found


def shortened(line: bytes, other: bytes, bytes_max: int) -> bytes:
    """Returns about `bytes_max` bytes of a line, with `…` for each omitted part.

    It keeps the first and the last place where it differs from `other`; without one, its start.
    """
    if max(len(line), len(other)) <= bytes_max:
        return line
    if not other or line == other:
        return _excerpt(line, [(0, bytes_max)])

    prefix = _common_start(line, other)
    suffix = _common_start(line[prefix:][::-1], other[prefix:][::-1])
    start, end = max(0, prefix - _CONTEXT_BYTES), len(line) - max(0, suffix - _CONTEXT_BYTES)
    if end - start <= bytes_max:
        return _excerpt(line, [(start, end)])
    half = bytes_max // 2
    return _excerpt(line, [(start, start + half), (end - half, end)])


def _common_start(one: bytes, other: bytes) -> int:
    """Returns the length of the common prefix. Bisection keeps the loop over bytes in C."""
    lengths = range(1, min(len(one), len(other)) + 1)
    return bisect.bisect(lengths, False, key=lambda length: not one.startswith(other[:length]))


def _excerpt(line: bytes, ranges: list[tuple[int, int]]) -> bytes:
    parts = [line[_boundary(line, start) : _boundary(line, end)] for start, end in ranges]
    return _GAP * (ranges[0][0] > 0) + _GAP.join(parts) + _GAP * (ranges[-1][1] < len(line))


def _boundary(line: bytes, at: int) -> int:
    """Returns where the UTF-8 character at an offset begins."""
    starts = range(at, max(-1, at - 4), -1)
    return next((n for n in starts if n >= len(line) or line[n] & 0xC0 != 0x80), at)
