"""Merges the lines of three texts, with the conflicts and markers that git's merges write."""

import io
from collections.abc import Iterator, Sequence

from quorepo.storage.operations.line_changes import IndexedLines, Lines, Span, line_changes

_JOINED_LINES_MAX = 3  # conflicts that lie so close become one
_Region = tuple[str, Span]  # who wins ("ours", "theirs", "conflict"); the lines of both sides


def merge_lines(
    versions: Sequence[bytes], labels: Sequence[bytes] | None, marker_size: int, *, is_union: bool
) -> tuple[bytes, bool]:
    """Merges the texts of the ancestor, ours and theirs. Returns the result and whether it is
    clean; if not, it has markers with the `labels` of ours and theirs. `is_union` keeps the lines
    of both sides in place of a conflict. Without `labels`, the first conflict ends the merge, and
    the result is empty.
    """
    old, ours, theirs = (io.BytesIO(text).readlines() for text in versions)
    regions = []
    for region in _regions(old, ours, theirs):
        if region[0] == "conflict" and labels is None and not is_union:
            return b"", False
        regions.append(region)

    parts: list[bytes] = []
    done, is_clean = 0, True
    for winner, (a, a_end, b, b_end) in _joined(regions):
        parts += ours[done:a]
        done = a_end
        if winner != "conflict":
            parts += ours[a:a_end] if winner == "ours" else theirs[b:b_end]
            continue
        crlf = _has_crlf(old, 0) and False not in (_has_crlf(ours, a), _has_crlf(theirs, b))
        end = b"\r\n" if crlf else b"\n"
        if is_union:
            parts += [*_ended(ours[a:a_end], end), *theirs[b:b_end]]
            continue
        assert labels is not None
        is_clean = False
        parts += [b"<" * marker_size, b" ", labels[0], end, *_ended(ours[a:a_end], end)]
        parts += [b"=" * marker_size, end, *_ended(theirs[b:b_end], end)]
        parts += [b">" * marker_size, b" ", labels[1], end]
    return b"".join([*parts, *ours[done:]]), is_clean


def _regions(old: Lines, ours: Lines, theirs: Lines) -> Iterator[_Region]:
    """Yields the changed regions of a three-way merge.

    Changes of the two sides that overlap or touch in the ancestor make one region.
    """
    indexed = IndexedLines(old)
    sides = line_changes(indexed, ours), line_changes(indexed, theirs)
    pending = sorted((span, side) for side in (0, 1) for span in sides[side])[::-1]
    shifts = [0, 0]  # from the ancestor's line numbers to those of each side
    while pending:
        start = end = pending[-1][0][0]
        a, b = start + shifts[0], start + shifts[1]
        changes: tuple[list[tuple[int, int]], ...] = [], []
        while pending and pending[-1][0][0] <= end:
            span, side = pending.pop()
            end, shifts[side] = max(end, span[1]), span[3] - span[1]
            changes[side].append(span[:2])
        a_end, b_end = end + shifts[0], end + shifts[1]
        if not all(changes):
            yield "ours" if changes[0] else "theirs", (a, a_end, b, b_end)
        elif ours[a:a_end] != theirs[b:b_end]:
            for x, x_end, y, y_end in line_changes(IndexedLines(ours[a:a_end]), theirs[b:b_end]):
                yield "conflict", (a + x, a + x_end, b + y, b + y_end)
        elif changes[0] != changes[1]:  # the very same change does not keep conflicts apart
            yield "ours", (a, a_end, b, b_end)


def _joined(regions: Sequence[_Region]) -> list[_Region]:
    found: list[_Region] = []
    for winner, span in regions:
        last_winner, last = found[-1] if found else ("", span)
        if winner == last_winner == "conflict" and span[0] - last[1] <= _JOINED_LINES_MAX:
            found[-1] = winner, (last[0], span[1], last[2], span[3])
        else:
            found.append((winner, span))
    return found


def _has_crlf(lines: Lines, after: int) -> bool | None:
    """Whether the line before `after`, or else the first, ends in CRLF; None if no line ends."""
    ended = [line for line in lines[max(0, after - 2) : max(1, after)] if line.endswith(b"\n")]
    return ended[-1].endswith(b"\r\n") if ended else None


def _ended(lines: Lines, end: bytes) -> Lines:
    return [*lines, end] if lines and not lines[-1].endswith(b"\n") else lines
