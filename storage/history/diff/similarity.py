"""Scores how similar two files are, by git's measure (diffcore-delta.c).

It is the share of the larger file's bytes that are in chunks (lines, and pieces of 64 bytes) of
both. git counts chunks by a hash of 17 bits, so its score can be a little higher than this one.
"""

import re
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from quorepo.storage.history.diff.changed_paths import Side
from quorepo.storage.history.history_source import History

SCORE_MAX = 60_000
_CHUNKS = re.compile(rb"[^\n]{0,63}+.|.+", re.DOTALL)
_BINARY_CHECK_BYTES = 8000
_BYTES_PER_STEP = 4096  # of a budget
_COST_OF_READING = 16  # comparisons; what is kept takes several times the memory of the file


class _Chunks(NamedTuple):
    """The chunks of a file. Most occur once, and sets intersect faster than counters."""

    distinct: frozenset[bytes]
    repeats: dict[bytes, int]  # how often a chunk occurs again


class Similarity:
    """Scores how similar two files are, for rename detection. It caches the chunks that it read."""

    def __init__(self, history: History, blob_bytes_max: int) -> None:
        """Creates a scorer, for which a file above `blob_bytes_max` is similar to no other."""
        self.compared_bytes = 0  # of the smaller files, and more for each that was read
        self._history = history
        self._blob_bytes_max = blob_bytes_max
        self._chunks: dict[bytes, _Chunks] = {}
        self._sizes: dict[bytes, int] = {}

    def score(self, old: Side, new: Side, min_score: int) -> int:
        """Returns the similarity of two files, from 0 to SCORE_MAX; 0 if their sizes rule out
        `min_score`.
        """
        self._history.spend()
        if not (old.is_regular and new.is_regular):
            return 0
        old_size, new_size = self._size(old), self._size(new)
        larger, smaller = max(old_size, new_size), min(old_size, new_size)
        if larger * (SCORE_MAX - min_score) < (larger - smaller) * SCORE_MAX:
            return 0
        if not new_size or larger > self._blob_bytes_max:
            return 0
        self._history.spend(smaller // _BYTES_PER_STEP)
        self.compared_bytes += smaller
        ours, theirs = self._chunks_of(old), self._chunks_of(new)
        copied = sum(map(len, ours.distinct & theirs.distinct))
        for chunk in ours.repeats.keys() & theirs.repeats.keys():
            copied += len(chunk) * min(ours.repeats[chunk], theirs.repeats[chunk])
        return copied * SCORE_MAX // larger

    def candidates(
        self, olds: Sequence[Side], news: Sequence[Side], min_score: int
    ) -> Iterator[tuple[Side, list[int]]]:
        """Yields each new file with the ascending indexes of the `olds` whose sizes allow a score
        of `min_score`, which must be positive. Raises TooMuchWork if they are too many to score."""
        news = [new for new in news if new.is_regular]
        numbers = [number for number, old in enumerate(olds) if old.is_regular]
        if not (news and numbers):
            return
        self._history.spend(len(news) + len(numbers))
        numbers.sort(key=lambda number: self._size(olds[number]))
        sizes = [self._size(olds[number]) for number in numbers]

        spans = [
            (
                bisect_left(sizes, size * min_score // SCORE_MAX),
                bisect_right(sizes, size * SCORE_MAX // min_score),
            )
            for size in map(self._size, news)
        ]
        self._history.require(sum(stop - first for first, stop in spans))  # a step for each score

        for new, (first, stop) in zip(news, spans, strict=True):
            yield new, sorted(numbers[first:stop])

    def may_be_alike(self, old: Side, new: Side) -> bool:
        """Returns whether two files are too large for rename detection to compare, yet close enough
        in size to be a rename.
        """
        if not (old.is_regular and new.is_regular):
            return False
        sizes = self._size(old), self._size(new)
        return self._blob_bytes_max < max(sizes) <= 2 * min(sizes)

    def _size(self, side: Side) -> int:
        size = self._sizes.get(side.oid)
        if size is None:
            size = self._sizes[side.oid] = self._history.size(side.oid)
        return size

    def _chunks_of(self, side: Side) -> _Chunks:
        """Splits a blob into chunks, and counts each distinct chunk."""
        chunks = self._chunks.get(side.oid)
        if chunks is None:
            content = self._history.blob(side.oid)
            self._history.charge_memory(_COST_OF_READING * len(content))
            self.compared_bytes += _COST_OF_READING * len(content)
            if b"\0" not in content[:_BINARY_CHECK_BYTES]:
                content = content.replace(b"\r\n", b"\n")
            counts = Counter(_CHUNKS.findall(content))
            repeats = {chunk: count - 1 for chunk, count in counts.items() if count > 1}
            chunks = self._chunks[side.oid] = _Chunks(frozenset(counts), repeats)
        return chunks
