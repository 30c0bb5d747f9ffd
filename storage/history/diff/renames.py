"""Finds which added files are renames or copies of others.

Owns git's method (diffcore-rename.c): equal content first, then files whose name is unique on both
sides, then the most similar pairs. `storage/history/diff/similarity.py` scores the pairs.
"""

from collections import Counter, defaultdict, deque
from dataclasses import dataclass
from itertools import islice

from quorepo.storage.history.diff.changed_paths import (
    CHANGES_PER_STEP,
    Change,
    PathFilter,
    Side,
    changed_paths,
)
from quorepo.storage.history.diff.similarity import SCORE_MAX, Similarity
from quorepo.storage.history.history_source import History

_CANDIDATES_PER_FILE = 4
_IDENTICAL_TRIED_MAX = 100


@dataclass(frozen=True)
class RenameOptions:
    """The options of rename and copy detection.

    `similarity` is in percent; `pairs_max` is the square of git's diff.renameLimit.
    """

    similarity: int = 50
    copies: bool = False
    pairs_max: int = 1000 * 1000
    blob_bytes_max: int = 16 * 1024 * 1024  # larger files are renames only of equal ones


class _Source:
    def __init__(self, side: Side, is_used: bool) -> None:
        self.side = side
        self.is_used = is_used


def find_renames(
    history: History, changes: list[Change], options: RenameOptions
) -> tuple[list[Change], bool]:
    """Returns the changes with matching deletions and additions joined into renames.

    Also returns whether it skipped the search for similar files because of too many pairs.
    """
    finder = _Finder(history, changes, options)
    finder.find()
    return finder.result(), finder.gave_up


def find_source(
    history: History, old: bytes, new: bytes, path: bytes, options: RenameOptions
) -> Side | None:
    """Returns the file of the tree `old` that `new` has renamed to `path`, if there is one."""
    changes = changed_paths(history, old, new, PathFilter([path]))
    added = [change for change in changes if change.status == "A" and change.path == path]
    if not added:
        return None
    deleted = changed_paths(history, old, new, deletions_only=True)
    history.spend(len(deleted))
    found, _ = find_renames(history, added + deleted, options)
    return next((c.old for c in found if c.status == "R" and c.path == path), None)


class _Finder:
    def __init__(self, history: History, changes: list[Change], options: RenameOptions) -> None:
        self.gave_up = False
        self._similarity = Similarity(history, options.blob_bytes_max)
        self._history = history
        self._changes = changes
        self._options = options
        self._min_score = options.similarity * SCORE_MAX // 100
        self._targets = [change.new for change in changes if change.old is None and change.new]
        self._sources = [
            _Source(change.old, change.new is not None)
            for change in changes
            if change.old is not None and (change.new is None or options.copies)
        ]
        self._found: dict[bytes, tuple[_Source, int, bool]] = {}  # by the path of the target

    def find(self) -> None:
        if not self._targets or not self._sources:
            return
        self._find_identical()
        if self._min_score >= SCORE_MAX:
            return
        if not self._options.copies:
            self._find_by_name()
        self._find_similar()

    def result(self) -> list[Change]:
        # A source that stays, or that has more than one target, is copied to all but the last.
        uses = Counter(source.side.path for source, _, _ in self._found.values())
        kept = {c.old.path for c in self._changes if c.old is not None and c.new is not None}
        result = []
        for change in self._changes:
            found = self._found.get(change.path) if change.old is None else None
            if found is not None:
                source, score, _ = found
                uses[source.side.path] -= 1
                is_copy = source.side.path in kept or uses[source.side.path] > 0
                percent = score * 100 // SCORE_MAX
                change = change.renamed_from(source.side, percent, is_copy=is_copy)
            elif change.new is None and change.path in uses:
                continue
            result.append(change)
        return result

    def _record(self, target: Side, source: _Source, score: int) -> None:
        self._found[target.path] = (source, score, source.is_used)
        source.is_used = True

    def _find_identical(self) -> None:
        by_content: defaultdict[tuple[bytes, int], deque[_Source]] = defaultdict(deque)
        for source in self._sources:
            by_content[_content(source.side)].append(source)
        for target in self._targets:
            sources = by_content.get(_content(target))
            if not sources:
                continue
            self._history.spend(min(len(sources), _IDENTICAL_TRIED_MAX) // CHANGES_PER_STEP)
            best, best_score = sources[0], -1
            for source in islice(sources, _IDENTICAL_TRIED_MAX):
                score = (not source.is_used) + _same_name(source.side.path, target.path)
                if score > best_score:
                    best, best_score = source, score
                if score == 2:
                    break
            self._record(target, best, SCORE_MAX)
            if not self._options.copies:
                sources.remove(best)

    def _find_by_name(self) -> None:
        """Pairs the unmatched files whose base name is unique, under a higher minimum score."""
        sources = _by_unique_name([(s.side.path, s) for s in self._sources if not s.is_used])
        targets = _by_unique_name([(t.path, t) for t in self._open_targets()])
        min_score = self._min_score + (SCORE_MAX - self._min_score) // 2
        for name, source in sources.items():
            target = targets.get(name)
            if target is None or target.path in self._found:
                continue
            score = self._similarity.score(source.side, target, min_score)
            if score >= min_score:
                self._record(target, source, score)

    def _find_similar(self) -> None:
        targets = self._open_targets()
        sources = [s for s in self._sources if self._options.copies or not s.is_used]
        if len(targets) * len(sources) > self._options.pairs_max:
            self.gave_up = True
            return
        pairs = []
        sides = [source.side for source in sources]
        for target, numbers in self._similarity.candidates(sides, targets, self._min_score):
            best = []
            for number in numbers:
                source = sources[number]
                score = self._similarity.score(source.side, target, self._min_score)
                if score >= self._min_score:
                    same_name = _same_name(source.side.path, target.path)
                    best.append((-score, -same_name, target, source))
            best.sort(key=lambda pair: pair[:2])
            pairs += best[:_CANDIDATES_PER_FILE]
        pairs.sort(key=lambda pair: pair[:2])
        for uses_again in (False, True) if self._options.copies else (False,):
            for score, _, target, source in pairs:
                if target.path not in self._found and (uses_again or not source.is_used):
                    self._record(target, source, -score)

    def _open_targets(self) -> list[Side]:
        return [target for target in self._targets if target.path not in self._found]


def _content(side: Side) -> tuple[bytes, int]:
    """Returns what identical files share: the object, and the type without the executable bit."""
    return side.oid, side.mode & 0o170000


def _by_unique_name[T](items: list[tuple[bytes, T]]) -> dict[bytes, T]:
    names = Counter(_name(path) for path, _ in items)
    return {_name(path): item for path, item in items if names[_name(path)] == 1}


def _name(path: bytes) -> bytes:
    return path.rpartition(b"/")[2]


def _same_name(one: bytes, other: bytes) -> bool:
    return _name(one) == _name(other)
