"""Blame: finds which commit each line of a file comes from.

Owns the passing of lines from a commit to its parents, as git does it (blame.c): a parent with the
same content takes all; else each parent in turn takes the lines that a diff shows unchanged; a file
that is new in a commit is looked for under another name. Bounded by lines and by bytes of a file.
An ignored commit also passes on the lines that it changed, where a parent has a similar one.
"""

import collections
import heapq
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from msgspec import Struct

from quorepo.storage.git.objects.tree_modes import TYPE_BITS
from quorepo.storage.history.blame.similar_lines import similar_lines
from quorepo.storage.history.blame.versions import Versions
from quorepo.storage.history.diff.renames import RenameOptions, find_source
from quorepo.storage.history.history_source import History, Hunk
from quorepo.storage.packs.read_budget import TooMuchWork

# Lines that may descend from one line across an ignored commit. Merging them costs the square.
_DESCENDANTS_MAX = 64

FileVersion = tuple[bytes, bytes]  # a commit and a path
_Source = tuple[bytes, bytes, bool, FileVersion | None]


class WantedLines:
    """The lines that a blame still traces in one older version of a file, each mapped to its line
    number in the blamed file.

    `lines[i]` is the line of the blamed file that comes from line `start + i` of this version, or
    None if the blame does not need that line. Lines count from 0. Versions usually differ little,
    so `move` adapts the map to an older version in slices, not line by line.
    """

    __slots__ = ("count", "lines", "start")

    def __init__(self, start: int, lines: Iterable[int | None]) -> None:
        self.start = start
        self.lines = list(lines)
        self.count = len(self.lines) - self.lines.count(None)

    @classmethod
    def from_runs(cls, runs: Iterable[Sequence[int]]) -> WantedLines:
        """Builds a blame's line map from runs of (start in one version of the file, start in the
        blamed file, length).
        """
        lines: list[int | None] = []
        for start, line, count in runs:
            lines += [None] * (start - len(lines))
            lines += range(line, line + count)
        return cls(0, lines)

    def runs(self) -> list[tuple[int, int, int]]:
        """Returns the lines that a blame still traces in one version of a file, as runs of (start
        in that version, start in the blamed file, length).
        """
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
        """Renumbers the lines that a blame still traces to their positions in the file's previous
        version, given the diff hunks `changed`; removes and returns the lines that those hunks
        added.
        """
        lines, start = self.lines, self.start
        kept = []
        # From the end, so that the numbers of the lines before are still right.
        for _, old_lines, new_start, new_lines in reversed(changed):
            first = (new_start - 1 if new_lines else new_start) - start
            if first >= len(lines):
                continue
            after = first + new_lines
            if after > 0 and new_lines:
                low = max(first, 0)
                changed_lines = lines[low:after]
                if changed_lines.count(None) < len(changed_lines):
                    kept.append(WantedLines(start + low, changed_lines))
                    self.count -= kept[-1].count
            if first >= 0:
                lines[first:after] = [None] * old_lines
            else:
                del lines[: max(after, 0)]
                start += max(after, 0) + old_lines - new_lines
        self.start = start
        return kept


def add_lines(known: list[WantedLines], new: WantedLines) -> None:
    """Adds the lines that a blame still has to attribute in one version of a file to those already
    `known` for that version. Two lines of a file may descend from one line by different paths; that
    line is wanted twice, and appears in two items of `known`.
    """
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


class BlamedLines(Struct, frozen=True):
    """A run of lines in a blame, counted from 1, with the commit and path that they come from."""

    commit: bytes
    first_line: int
    line_count: int
    original_first_line: int
    original_path: bytes
    is_boundary: bool
    previous: FileVersion | None = None  # the file in that commit's parent, unless it was new

    @property
    def path_bytes(self) -> int:
        """The combined length of the file's paths in the blamed commit and in its parent. No limit
        bounds it.
        """
        return len(self.original_path) + (len(self.previous[1]) if self.previous else 0)


class _Origin(NamedTuple):
    commit: bytes
    path: bytes
    mode: int
    blob: bytes


class _Earlier(NamedTuple):
    """The version of a file that a commit's parent has."""

    parent: bytes
    origin: _Origin  # in the commit that introduced it, which may be much older


class BlameState(Struct):
    """The saved progress of an interrupted blame: the lines already attributed, and those still to
    trace in each version of the file.
    """

    found: list[BlamedLines]
    wanted: list[tuple[_Origin, list[list[tuple[int, int, int]]]]]


class BlameInterrupted(TooMuchWork):
    """Raised when a blame ran out of its work budget.

    Another thread or process can resume at `state`.
    """

    def __init__(self, state: BlameState) -> None:
        super().__init__()
        self.state = state


def blame(
    history: History,
    commit: bytes,
    path: bytes,
    first_line: int,
    last_line: int,
    bytes_max: int,
    tick: Callable[[], None] = lambda: None,
    begun: BlameState | None = None,
    ignored: Collection[bytes] = (),
) -> list[BlamedLines]:
    """Attributes the lines `first_line` to `last_line` (from 1, both included) to the commits that
    wrote them, in order.

    A version of the file that is larger than `bytes_max` takes the blame for what reached it.
    `tick` is called for every version that is looked at. When it or `history` raises TooMuchWork,
    this raises BlameInterrupted; pass its state as `begun` to resume. The commits in `ignored`
    keep only the lines that resemble no earlier line.
    """
    entry = history.entry(history.commit(commit).tree, path.split(b"/"))
    assert entry is not None
    work = _Work(history, bytes_max, last_line, ignored)
    if begun is not None:
        work.resume(begun)
    elif first_line <= last_line:
        wanted = WantedLines(first_line - 1, range(first_line - 1, last_line))
        work.suspect(work.introduced(_Origin(commit, path, *entry)), [wanted])
    try:
        while work.step():
            tick()
    except TooMuchWork:
        raise BlameInterrupted(work.state()) from None
    return work.found(first_line)


def count_lines(content: bytes) -> int:
    """Counts a file's lines, including a last one without a newline."""
    return content.count(b"\n") + (not content.endswith(b"\n") and bool(content))


class _Work:
    def __init__(
        self, history: History, bytes_max: int, last_line: int, ignored: Collection[bytes]
    ) -> None:
        self._ignored = frozenset(ignored)
        self._history = history
        self._versions = Versions(history)
        self._bytes_max = bytes_max
        # By line: (commit, path, whether the commit has no parents, the previous version), and
        # the line there, from 0.
        self._found: list[tuple[_Source, int] | None] = [None] * last_line
        self._suspects: dict[bytes, dict[_Origin, list[WantedLines]]] = {}
        self._queue: list[tuple[int, int, bytes]] = []
        self._number = 0
        self._sizes: dict[bytes, int] = {}

    def introduced(self, origin: _Origin) -> _Origin:
        """Returns the same version of the file in the commit that introduced it."""
        return _Origin(self._versions.since(origin.commit, origin.path, origin.blob), *origin[1:])

    def suspect(self, origin: _Origin, wanted: list[WantedLines]) -> None:
        """Queues lines to be blamed on `origin` or on one of its ancestors.

        `origin` must come from `introduced`. The order of commits does not affect the result.
        """
        if not wanted:
            return
        oid = origin.commit
        of_commit = self._suspects.setdefault(oid, {})
        if not of_commit:
            self._number += 1
            date = self._history.commit(oid).date
            heapq.heappush(self._queue, (-date, self._number, oid))
        known = of_commit.setdefault(origin, [])
        for lines in wanted:
            add_lines(known, lines)

    def state(self) -> BlameState:
        wanted = [
            (origin, [lines.runs() for lines in of_origin])
            for origins in self._suspects.values()
            for origin, of_origin in origins.items()
        ]
        return BlameState(self.found(1), wanted)

    def resume(self, state: BlameState) -> None:
        """Resumes an interrupted blame."""
        for part in state.found:
            source = part.commit, part.original_path, part.is_boundary, part.previous
            first, own = part.first_line - 1, part.original_first_line - 1
            for number in range(part.line_count):
                self._found[first + number] = source, own + number
        for origin, wanted in state.wanted:
            self.suspect(origin, [WantedLines.from_runs(runs) for runs in wanted])

    def found(self, first_line: int) -> list[BlamedLines]:
        """Returns the lines blamed so far, in order; joins consecutive lines of one origin."""
        result: list[BlamedLines] = []
        start, end = first_line - 1, len(self._found)
        while start < end:
            found = self._found[start]
            if found is None:  # not yet
                start += 1
                continue
            source, own = found
            after = start + 1
            while after < end and self._found[after] == (source, own + after - start):
                after += 1
            commit, path, is_boundary, previous = source
            result.append(
                BlamedLines(commit, start + 1, after - start, own + 1, path, is_boundary, previous)
            )
            start = after
        return result

    def step(self) -> bool:
        """Passes the lines of one version of the file on to its earlier versions; returns False
        when all lines are attributed.
        """
        while self._queue:
            oid = self._queue[0][2]
            origins = self._suspects[oid]
            if not origins:
                heapq.heappop(self._queue)
                continue
            origin = next(iter(origins))
            wanted = origins.pop(origin)
            if not origins:
                heapq.heappop(self._queue)
            self._pass_on(origin, wanted)
            return True
        return False

    def _pass_on(self, origin: _Origin, wanted: list[WantedLines]) -> None:
        parents = self._history.commit(origin.commit).parents
        key = origin, self._bytes_max
        try:
            self._history.spend()
            sources = self._history.cached_or_computed(key, lambda: self._earlier(origin, parents))
            for _, source in sources:
                if source.blob == origin.blob:
                    self.suspect(source, wanted)
                    return
                if wanted:
                    changed = self._differences(source.blob, origin.blob)
                    kept = [rest for lines in wanted for rest in lines.move(changed)]
                    self.suspect(source, [lines for lines in wanted if lines.count])
                    wanted = kept
            if origin.commit in self._ignored:
                for _, source in sources:
                    wanted = self._pass_similar(origin, source, wanted)
        except TooMuchWork:
            # The parents that have had their turn will take none of these lines the next time.
            self.suspect(origin, wanted)
            raise
        previous = (sources[0].parent, sources[0].origin.path) if sources else None
        of = origin.commit, origin.path, not parents, previous
        for lines in wanted:
            for own, line in enumerate(lines.lines, lines.start):
                if line is not None:
                    self._found[line] = of, own

    def _pass_similar(
        self, origin: _Origin, source: _Origin, wanted: list[WantedLines]
    ) -> list[WantedLines]:
        """Passes changed lines on to the similar lines of `source`, and returns the others."""
        if not wanted:
            return []
        changed = self._differences(source.blob, origin.blob)
        self._history.spend(sum(hunk[1] + hunk[3] for hunk in changed))
        new = self._history.blob(origin.blob)
        similar = similar_lines(self._history.blob(source.blob), new, changed)

        # A line that was split is wanted several times, once in each layer.
        layers: dict[int, dict[int, int]] = collections.defaultdict(dict)
        uses: collections.Counter[int] = collections.Counter()
        others = []
        for lines in wanted:
            rest = list(lines.lines)
            for place, line in enumerate(lines.lines):
                old = similar.get(lines.start + place)
                if line is not None and old is not None and uses[old] < _DESCENDANTS_MAX:
                    layers[uses[old]][old] = line
                    uses[old] += 1
                    rest[place] = None
            others.append(WantedLines(lines.start, rest))

        passed = [
            WantedLines(min(layer), map(layer.get, range(min(layer), max(layer) + 1)))
            for layer in layers.values()
        ]
        self.suspect(source, passed)
        return [lines for lines in others if lines.count]

    def _earlier(self, origin: _Origin, parents: tuple[bytes, ...]) -> list[_Earlier]:
        """Returns the versions that can take lines from `origin`."""
        sources = self._sources(origin, parents)
        if sources and sources[0].blob != origin.blob:
            sources = list(filter(self._is_small, sources)) if self._is_small(origin) else []
        return [_Earlier(source.commit, self.introduced(source)) for source in sources]

    def _differences(self, old: bytes, new: bytes) -> list[Hunk]:
        return self._history.cached_or_computed(old + new, lambda: self._compared(old, new))

    def _compared(self, old: bytes, new: bytes) -> list[Hunk]:
        from quorepo.storage.history.diff.hunks import hunks  # loads pygit2, which is slow

        # The newer one first: a pack usually stores the older one as a delta of it.
        text = self._history.blob(new)
        return hunks(self._history.blob(old), text)

    def _sources(self, origin: _Origin, parents: tuple[bytes, ...]) -> list[_Origin]:
        """Returns the file's versions in the parents, or only the first with equal content."""
        only = self._versions.before(origin.commit, origin.blob)
        if only is not None:
            return [_Origin(only[0], origin.path, origin.mode, only[1])]
        by_parent: dict[int, _Origin] = {}
        for find in (self._same_path, self._renamed):
            for number, parent in enumerate(parents):
                if number in by_parent:
                    continue
                source = find(origin, parent)
                if source is None:
                    continue
                if source.blob == origin.blob:
                    return [source]
                if all(other.blob != source.blob for other in by_parent.values()):
                    by_parent[number] = source
        return [by_parent[number] for number in sorted(by_parent)]

    def _same_path(self, origin: _Origin, parent: bytes) -> _Origin | None:
        entry = self._versions.at(parent, origin.path)
        if entry is None or (entry[0] ^ origin.mode) & TYPE_BITS:
            return None
        return _Origin(parent, origin.path, *entry)

    def _renamed(self, origin: _Origin, parent: bytes) -> _Origin | None:
        old, new = (self._history.commit(oid).tree for oid in (parent, origin.commit))
        options = RenameOptions(blob_bytes_max=self._bytes_max)
        side = find_source(self._history, old, new, origin.path, options)
        if side is None:
            return None
        return _Origin(parent, side.path, side.mode, side.oid)

    def _is_small(self, origin: _Origin) -> bool:
        size = self._sizes.get(origin.blob)
        if size is None:
            size = self._sizes[origin.blob] = self._history.objects.object_size(origin.blob)
        return size <= self._bytes_max
