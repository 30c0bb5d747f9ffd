"""Shortens the long lines of a diff to the parts in which they differ."""

import bisect

from quorepo.storage.common_bytes import common_prefix_length, common_suffix_length

_GAP = "…".encode()
_CONTEXT_BYTES = 100  # before and after a change
_PREFIX_BYTES_MIN = 200  # a shorter common prefix may be chance
_ANCHOR_BYTES = 32  # so many equal bytes are taken for the same place in both lines
_ANCHORS = 16  # the number of places tried for one cut


def counterparts(lines: list[bytes], others: list[bytes]) -> dict[bytes, bytes]:
    """Pairs the removed and added lines of a change: by common prefix, or else in order if both
    sides have equally many. A line without a counterpart is left out.
    """
    found = dict(zip(lines, others, strict=True)) if len(lines) == len(others) else {}

    # In sorted order, the line with the longest common prefix is a neighbour.
    others = sorted(others)
    for line in lines:
        at = bisect.bisect(others, line)
        near = {
            common_prefix_length(line, other): other for other in others[max(0, at - 1) : at + 1]
        }
        if max(near, default=0) >= _PREFIX_BYTES_MIN:
            found[line] = near[max(near)]
    return found


def shortened(line: bytes, other: bytes, bytes_max: int) -> bytes:
    """Shortens a long line of a diff to about `bytes_max` bytes around its differences from
    `other`, with `…` for each omitted part.

    It keeps the first and the last place where it differs from `other`; without one, its start.
    Both lines are cut at the same text, or the words beside a cut would look changed.
    """
    if max(len(line), len(other)) <= bytes_max:
        return line
    if not other or line == other:
        return _excerpt(line, [(0, bytes_max)])

    prefix = common_prefix_length(line, other)
    suffix = common_suffix_length(line, other, min(len(line), len(other)) - prefix)
    start, end = max(0, prefix - _CONTEXT_BYTES), len(line) - max(0, suffix - _CONTEXT_BYTES)
    own, others = line[prefix : len(line) - suffix], other[prefix : len(other) - suffix]
    if end - start + max(0, len(others) - len(own)) <= bytes_max:
        return _excerpt(line, [(start, end)])

    size = bytes_max // 2 - _CONTEXT_BYTES
    head_end = prefix + _kept(own, others, size)
    tail_start = len(line) - suffix - _kept(own[::-1], others[::-1], size)
    if head_end >= tail_start:
        return _excerpt(line, [(start, end)])
    return _excerpt(line, [(start, head_end), (tail_start, end)])


def _kept(own: bytes, other: bytes, size: int) -> int:
    """Returns how much of `own` to keep, so that it ends where the kept start of `other` does."""
    if own < other:  # both lines must get the same pair of cuts
        return _cuts(own, other, size)[0]
    return _cuts(other, own, size)[1]


def _cuts(one: bytes, two: bytes, size: int) -> tuple[int, int]:
    """Returns corresponding offsets, of at most `size`, in two texts that begin with a change."""
    for end in range(min(size, len(one)), _ANCHOR_BYTES, -_step(size)):
        if (at := two.rfind(one[end - _ANCHOR_BYTES : end], 0, size)) >= 0:
            return end, at + _ANCHOR_BYTES

    # The change fills one side. The other must not extend to text that only seems to be missing.
    first, second = _change_length(one, two, size), _change_length(two, one, size)
    return (first, min(size, len(two))) if first <= second else (min(size, len(one)), second)


def _change_length(own: bytes, other: bytes, size: int) -> int:
    """Returns where `own` continues with text that `other` has too; at most `size`."""
    for start in range(0, min(size, len(own) - _ANCHOR_BYTES), _step(size)):
        if (at := other.find(own[start : start + _ANCHOR_BYTES])) >= 0:
            return start - common_suffix_length(own[:start], other[:at], min(start, at))
    return min(size, len(own))


def _step(size: int) -> int:
    return max(1, size // _ANCHORS)


def _excerpt(line: bytes, ranges: list[tuple[int, int]]) -> bytes:
    parts = [line[_boundary(line, start) : _boundary(line, end)] for start, end in ranges]
    return _GAP * (ranges[0][0] > 0) + _GAP.join(parts) + _GAP * (ranges[-1][1] < len(line))


def _boundary(line: bytes, at: int) -> int:
    """Returns where the UTF-8 character at an offset begins."""
    starts = range(at, max(-1, at - 4), -1)
    return next((n for n in starts if n >= len(line) or line[n] & 0xC0 != 0x80), at)
