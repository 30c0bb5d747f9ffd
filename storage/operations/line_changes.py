"""Compares two lists of lines as git's merges do, by the histogram diff, which libgit2 lacks.

Another diff puts the edges of conflicts elsewhere, in every seventh conflicting file of git/git.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Sequence

Lines = Sequence[bytes]
Span = tuple[int, int, int, int]  # start and end in the old lines, start and end in the new lines

_REPEATS_MAX = 64  # git anchors no comparison at a line that occurs more often
# The worst case is quadratic, so libgit2 compares the rest beyond these. Code takes 4 steps a line.
_STEPS_PER_LINE, _STEPS_MAX = 100, 3_000_000
_COMPARED_LINES = 32  # at once, by the interpreter's native comparison of lists
_REMEMBERED_LINES_MIN = 8  # a shorter run is found again as fast, and there may be millions


class IndexedLines:
    """The lines of a diff's old side, with an index from each distinct line to its positions;
    several diffs can share it.
    """

    def __init__(self, lines: Lines) -> None:
        self.lines = lines
        self.places: dict[bytes, list[int]] = defaultdict(list)
        for place, line in enumerate(lines):
            self.places[line].append(place)


def line_changes(old: IndexedLines, new: Lines) -> list[Span]:
    """Returns the ranges of lines that differ, in order. Equal lines separate them."""
    marks = _Marks(old, new)
    marks.compare()
    for side in (0, 1):
        marks.slide(side)
    olds, news = (dict(_runs(changed)) for changed in marks.changed)
    found, old_extra, new_extra = [], 0, 0
    for equal in sorted(olds.keys() | news.keys()):
        gone, added = olds.get(equal, 0), news.get(equal, 0)
        old_start, new_start = equal + old_extra, equal + new_extra
        found.append((old_start, old_start + gone, new_start, new_start + added))
        old_extra, new_extra = old_extra + gone, new_extra + added
    return found


class _Marks:
    """Marks the changed lines of a diff: a byte for each old and each new line, 1 if the line
    changed, and a 0 after the last."""

    def __init__(self, old: IndexedLines, new: Lines) -> None:
        self._lines = old.lines, new
        self._places = old.places
        self.changed = tuple(bytearray(b"\1" * len(lines) + b"\0") for lines in self._lines)
        self._steps_left = min(_STEPS_PER_LINE * (len(old.lines) + len(new)), _STEPS_MAX)
        self._run_ends: dict[tuple[int, int], int] = {}  # by the first old line and the shift

    def compare(self) -> None:
        """Runs the histogram diff: marks the best common run as unchanged, and diffs both sides."""
        pending = [(0, len(self._lines[0]), 0, len(self._lines[1]))]
        while pending:
            a, a_end, b, b_end = span = pending.pop()
            if a == a_end or b == b_end:
                continue
            run, repeats = self._best_run(span)
            if repeats > _REPEATS_MAX:
                self._compare_by_myers(span)
            elif run is not None:
                self._keep(run)
                pending += [(a, run[0], b, run[2]), (run[1], a_end, run[3], b_end)]

    def _best_run(self, span: Span) -> tuple[Span | None, int]:
        """Returns the best run of common lines, and how often its rarest line is in the old lines.

        A run beats the runs before it if it is longer or has a rarer line. (None, 0) means that no
        line is common. A count above `_REPEATS_MAX` means that the common lines are too frequent,
        or that the steps are used up.
        """
        old, new = self._lines
        a_start, a_end, b_start, b_end = span  # `a` indexes the old lines, and `b` the new ones
        self._steps_left -= a_end - a_start + b_end - b_start

        best = None
        longest, fewest = 1, _REPEATS_MAX + 1  # the length and the count to beat
        has_common = False
        next_b = b_start
        while (b := next_b) < b_end:
            next_b = b + 1

            # The anchors are the line's places within the span.
            if (places := self._places.get(new[b])) is None:
                continue
            low, high = 0, len(places)
            if places[0] < a_start or places[-1] >= a_end:
                low, high = bisect_left(places, a_start), bisect_left(places, a_end)
                if low == high:
                    continue
            has_common = True
            if (count := high - low) > fewest:
                continue

            end = 0
            for a in places[low:high]:
                if a < end:  # within the run of the previous anchor
                    continue
                if self._steps_left < 0:
                    return None, _REPEATS_MAX + 1

                # The run old[first:end] grows in both directions, within the span on both sides.
                first, end = a, a + 1
                shift = b - a
                lowest = a_start if a_start + shift > b_start else b_start - shift
                highest = a_end if a_end + shift < b_end else b_end - shift
                while first > lowest and old[first - 1] == new[first - 1 + shift]:
                    first -= 1
                if end < highest and old[end] == new[end + shift]:
                    end = self._end_of_run(end, shift, highest)
                    if end + shift > next_b:
                        next_b = end + shift
                length = end - first
                self._steps_left -= length

                repeats = count
                if count > 1 and length > 1:
                    repeats = self._rarest(first + shift, end + shift, a_start, a_end)
                if length > longest or repeats < fewest:
                    best = first, end, first + shift, end + shift
                    longest, fewest = length, repeats

        return best, fewest if has_common else 0

    def _end_of_run(self, start: int, shift: int, highest: int) -> int:
        """Returns the first old line from `start` on that differs from the new line `shift` places
        further; at most `highest`."""
        if not (end := self._run_ends.get((start, shift))):
            old, new = self._lines
            end = start
            while (stop := end + _COMPARED_LINES) <= highest:
                if old[end:stop] != new[end + shift : stop + shift]:
                    break
                end = stop
            while end < highest and old[end] == new[end + shift]:
                end += 1
            if end - start >= _REMEMBERED_LINES_MIN:
                self._run_ends[start, shift] = end
        # A later span with these lines lies within this one, so a remembered end is not too early.
        return end if end < highest else highest

    def _rarest(self, b_start: int, b_end: int, a_start: int, a_end: int) -> int:
        """Returns how often the rarest of some new lines occurs in a range of the old lines, which
        has each of them."""
        new, fewest = self._lines[1], a_end
        for b in range(b_start, b_end):
            places = self._places[new[b]]
            count = bisect_left(places, a_end) - bisect_left(places, a_start)
            if count == 1:
                return 1
            if count < fewest:
                fewest = count
        return fewest

    def _compare_by_myers(self, span: Span, first: int = 0) -> None:
        """Marks a span's changed lines by Myers' diff. The side that is `first` breaks ties."""
        from quorepo.storage.libgit2 import pygit2  # slow to load, and seldom needed

        sides = first, 1 - first
        one, other = (b"".join(self._lines[n][span[2 * n] : span[2 * n + 1]]) for n in sides)
        self._keep(span)
        as_text = pygit2.enums.DiffOption.FORCE_TEXT
        patch = pygit2.Patch.create_from(one, other, flag=as_text, context_lines=0)
        for hunk in patch.hunks:
            ranges = (hunk.old_start, hunk.old_lines), (hunk.new_start, hunk.new_lines)
            for side, (line, count) in zip(sides, ranges, strict=True):
                start = span[2 * side] + line - 1
                self.changed[side][start : start + count] = b"\1" * count

    def _keep(self, span: Span) -> None:
        a, a_end, b, b_end = span
        self.changed[0][a:a_end] = bytes(a_end - a)
        self.changed[1][b:b_end] = bytes(b_end - b)

    def slide(self, side: int) -> None:
        """Slides each run of changed lines to its canonical place.

        Where lines repeat, a run of changes can stand in several places. It goes to the last place
        that faces a change of the other side, or else to the last place of all.
        """
        lines, changed = self._lines[side], self.changed[side]
        facing = _ranges(self.changed[1 - side])

        moved: list[Span] = []
        end = 0
        equal = 0  # unchanged lines before the run; runs with the same count face each other
        while (start := changed.find(1, end)) >= 0:
            equal += start - end
            end = changed.find(0, start)
            before = start, end

            # Slide up and then down as far as possible; again, if the run has joined a neighbour.
            size = 0
            while size != end - start:
                size = end - start
                while start and lines[start - 1] == lines[end - 1]:
                    changed[start - 1], changed[end - 1] = 1, 0
                    start, end = changed.rfind(0, 0, start) + 1, end - 1
                    equal -= 1
                highest = equal
                while end < len(lines) and lines[start] == lines[end]:
                    changed[start], changed[end] = 0, 1
                    start, end = start + 1, changed.find(0, end)
                    equal += 1

            steps_back = next((n for n in range(equal - highest + 1) if equal - n in facing), 0)
            for _ in range(steps_back):
                start, end = start - 1, end - 1
                changed[start], changed[end] = 1, 0
            equal -= steps_back

            if equal in facing and (start, end) != before:
                other = facing[equal]
                moved.append((*other, start, end) if side else (start, end, *other))

        for span in moved:  # runs that face each other only now may have lines in common
            if not any(0 in self.changed[n][span[2 * n] : span[2 * n + 1]] for n in (0, 1)):
                self._compare_by_myers(span, first=side)


def _ranges(changed: bytearray) -> dict[int, tuple[int, int]]:
    """Returns start and end of each run of changes, by the number of equal lines before it."""
    ranges = {}
    changed_before = 0
    for equal, count in _runs(changed):
        start = equal + changed_before
        ranges[equal] = start, start + count
        changed_before += count
    return ranges


def _runs(changed: bytearray) -> Iterator[tuple[int, int]]:
    """For each run of changed lines: the number of equal lines before it, and its length."""
    end = equal = 0
    while (start := changed.find(1, end)) >= 0:
        equal += start - end
        end = changed.find(0, start)
        yield equal, end - start
