"""Guesses which old line each changed line replaces, so that a blame can skip a reformatting."""

import bisect
import collections
import itertools
from collections.abc import Iterator, Sequence

from quorepo.storage.history.history_source import Hunk

_DISTANCE_MAX = 10  # lines between the expected place and a candidate
_COMPARED_BYTES = 500  # of a line


def similar_lines(old: bytes, new: bytes, changed: Sequence[Hunk]) -> dict[int, int]:
    """Maps changed lines of `new` to lines of `old`, counted from 0. White space is ignored.

    A line that resembles no removed line is left out. The cost is linear in the files' sizes.
    """
    old_lines, new_lines = _without_space(old), _without_space(new)
    found: dict[int, int] = {}
    removed: dict[bytes, list[int]] = collections.defaultdict(list)
    added: list[int] = []
    for old_start, old_count, new_start, new_count in changed:
        before = range(old_start - 1, old_start - 1 + old_count)
        after = range(new_start - 1, new_start - 1 + new_count)
        pairs = _most_similar([old_lines[n] for n in before], [new_lines[n] for n in after])
        found.update((after[line], before[source]) for line, source in pairs)
        added += after
        for number in before:
            removed[old_lines[number]].append(number)

    # A line that moved, such as a sorted import, may be in another hunk.
    for number in added:
        if new_lines[number] and len(same := removed.get(new_lines[number], [])) == 1:
            found[number] = same[0]
    return found


def _without_space(content: bytes) -> list[bytes]:
    return content.translate(None, b" \t\r\f\v").split(b"\n")


def _most_similar(old: list[bytes], new: list[bytes]) -> Iterator[tuple[int, int]]:
    """Yields the indexes of a new line and of the nearby old line that shares most with it."""
    if not old or not new:
        return
    ends = list(itertools.accumulate(map(len, old)))
    scale = ends[-1] / max(1, sum(map(len, new)))
    pairs: dict[int, set[tuple[int, int]]] = {}
    offset = 0
    for number, line in enumerate(new):
        # Splitting and joining lines keeps each character's offset within the hunk.
        expected = min(bisect.bisect(ends, (offset + len(line) / 2) * scale), len(old) - 1)
        offset += len(line)
        near = range(max(0, expected - _DISTANCE_MAX), min(len(old), expected + _DISTANCE_MAX + 1))
        pairs = {n: pairs[n] if n in pairs else _byte_pairs(old[n]) for n in near}

        own = _byte_pairs(line)
        shared, _, best = max((len(own & pairs[n]), -abs(n - expected), n) for n in near)
        if shared:
            yield number, best


def _byte_pairs(line: bytes) -> set[tuple[int, int]]:
    return set(itertools.pairwise(b"\n" + line[:_COMPARED_BYTES] + b"\n"))
