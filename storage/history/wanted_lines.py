"""Maps the lines of one version of a file to the lines of the blamed file.

Versions usually differ in few lines, so the map moves to an older version in slices, not line by
line. Must not know where versions come from.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from quorepo.storage.history.history_source import Hunk


class WantedLines:
    """`lines`: from the line `start` on, counted from 0, what came of each; None where it does not
    matter."""

    __slots__ = ("count", "lines", "start")

    def __init__(self, start: int, lines: Iterable[int | None]) -> None:
        self.start = start
        self.lines = list(lines)
        self.count = len(self.lines) - self.lines.count(None)

    @classmethod
    def from_runs(cls, runs: Iterable[Sequence[int]]) -> WantedLines:
        """The lines that `runs` describes."""
        lines: list[int | None] = []
        for start, line, count in runs:
            lines += [None] * (start - len(lines))
            lines += range(line, line + count)
        return cls(0, lines)

    def runs(self) -> list[tuple[int, int, int]]:
        """(line here, line that came of it, how many follow each other on both sides)."""
        found = []
        start, lines = 0, self.lines
        while start < len(lines):
            line, end = lines[start], start + 1
            if line is not None:
                while end < len(lines) and lines[end] == line + end - start:
                    end += 1
                found.append((self.start + start, line, end - start))
            start = end
        return found

    def move(self, changed: Sequence[Hunk]) -> list[WantedLines]:
        """Makes these the lines of the old version. Returns those that it does not have."""
        lines, start = self.lines, self.start
        kept = []
        # From the end, so that the numbers of the lines before are still right.
        for _, old_lines, new_start, new_lines in reversed(changed):
            first = (new_start - 1 if new_lines else new_start) - start
            if first >= len(lines):
                continue
            after = first + new_lines
            if after > 0 and new_lines:
                taken = WantedLines(start + max(first, 0), lines[max(first, 0) : after])
                if taken.count:
                    kept.append(taken)
                    self.count -= taken.count
            if first >= 0:
                lines[first:after] = [None] * old_lines
            else:
                del lines[: max(after, 0)]
                start += max(after, 0) + old_lines - new_lines
        self.start = start
        return kept


def add_lines(known: list[WantedLines], new: WantedLines) -> None:
    """Merges lines of the same version. Two lines of a file may descend from one line by different
    paths; that line is wanted twice, and appears in two items of `known`."""
    for place, other in enumerate(known):
        if len(other.lines) < len(new.lines):
            known[place], new, other = new, other, new
        before = other.start - new.start
        if before > 0:
            other.lines[:0] = [None] * before
            other.start = new.start
        lines, shift = other.lines, new.start - other.start
        missing = shift + len(new.lines) - len(lines)
        if missing > 0:
            lines += [None] * missing
        rest: list[int | None] = [None] * len(new.lines)
        for number, line in enumerate(new.lines):
            if line is None:
                continue
            if lines[shift + number] is None:
                lines[shift + number] = line
                other.count += 1
                new.count -= 1
            else:
                rest[number] = line
        if not new.count:
            return
        new.lines = rest
    known.append(new)
