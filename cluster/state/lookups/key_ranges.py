"""Half-open ranges of paths and ref names, in the byte order of SQLite's indexes."""

from bisect import bisect_right
from collections.abc import Iterable, Sequence

Range = tuple[bytes, bytes]


def starting_with(prefix: str) -> Range:
    """Returns the range of all paths with a prefix. 0xff sorts after every character of UTF-8."""
    return prefix.encode(), prefix.encode() + b"\xff"


def at_or_below(*names: bytes) -> list[Range]:
    """Returns sorted, disjoint key ranges that cover each `name` and everything under `name/`.

    A zero follows a slash in ASCII.
    """
    return merged((name + a, name + b) for name in names for a, b in ((b"", b"\0"), (b"/", b"0")))


def merged(ranges: Iterable[Range]) -> list[Range]:
    """Returns the same keys as sorted ranges that do not overlap."""
    found: list[Range] = []
    for start, end in sorted(ranges):
        if found and start <= found[-1][1]:
            found[-1] = found[-1][0], max(end, found[-1][1])
        elif start < end:
            found.append((start, end))
    return found


def intersection(some: Iterable[Range], others: Sequence[Range]) -> list[Range]:
    """Returns the merged ranges of the keys that are in both."""
    return merged((max(a[0], b[0]), min(a[1], b[1])) for a in some for b in others)


def contains(ranges: Sequence[Range], path: str) -> bool:
    """Returns whether merged ranges contain a path."""
    position = bisect_right(ranges, key := path.encode(), key=lambda one: one[0])
    return position > 0 and key < ranges[position - 1][1]
