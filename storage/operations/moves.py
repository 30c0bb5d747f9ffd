"""Finds the new paths of files that one side of a merge removed and the other side changed, and
from such renames the folders that have moved.

It pairs files by git's rules (merge-ort.c, diffcore-rename.c): equal content first, then names,
then similarity. Among several equal files git takes the first, in an order that depends on hash
tables, and can put an edit into the wrong file. Here a pairing that depends on order is a conflict,
because a wrong guess would go unnoticed.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from quorepo.storage.git.objects.tree_modes import FOLDER
from quorepo.storage.history.diff.changed_paths import Change, Side
from quorepo.storage.history.diff.similarity import SCORE_MAX, Similarity
from quorepo.storage.history.history_source import History
from quorepo.storage.packs.read_budget import TooMuchWork

_ALIKE = SCORE_MAX // 2
_ALIKE_BY_NAME = SCORE_MAX * 3 // 4
_INACCURACY = SCORE_MAX // 100  # of git's scores, see similarity.py
_EQUAL_TRIED_MAX = 100  # git looks no further among equal files
_CANDIDATES_PER_FILE = 4  # old ones that git remembers for a new one
_BLOB_BYTES_MAX = 16 * 1024 * 1024  # larger files have moved only where they are equal
COMPARED_BYTES_MAX = 1024**3  # of files, for seconds of work; git's limit is 7000 x 7000 files
_PAIR_BYTES = 16  # what it costs to find that two files differ too much in size

_Pair = tuple[int, Side, Side]  # the score of an old and a new file


@dataclass(frozen=True, slots=True)
class Move:
    """The paths to which one side of a merge may have renamed a file.

    If `is_certain`, there is exactly one target. Empty `targets` mean that both sides removed the
    file, and that this side either deleted it or renamed it to a path that both sides have.
    """

    targets: tuple[Side, ...]
    is_certain: bool


@dataclass(frozen=True, slots=True)
class LeftBehind:
    """A file that one side of a merge added below a `folder` that the other side has moved."""

    folder: bytes
    new_path: bytes
    is_certain: bool  # more of the folder's files went there than to any other place
    # git stops only if a removed folder got a file directly, and not just new subfolders.
    is_conflict: bool


class RenameBudget:
    """The work budget for rename detection in one operation; a rebase's many merges share it."""

    def __init__(self) -> None:
        self._left = COMPARED_BYTES_MAX

    def spend(self, compared_bytes: int) -> None:
        """Deducts the bytes that rename detection has compared from its work budget. Raises
        TooMuchWork.
        """
        self._left -= compared_bytes
        if self._left < 0:
            raise TooMuchWork


def find_moves(
    history: History,
    tree: bytes,
    changes: Sequence[Change],
    others: Mapping[bytes, Change],
    budget: RenameBudget,
) -> dict[bytes, Move]:
    """Detects renames on one side of a merge, and returns them by old path. It considers the files
    that `changes`, which lead to `tree`, delete and that the other side's changes `others` touch. A
    file that is not in the result was not renamed.
    """
    empty = history.objects.object_format.object_id(b"blob", b"")
    sources = [c.old for c in changes if c.new is None and c.old and c.old.oid != empty]
    targets = [c.new for c in changes if c.old is None and c.new and c.new.oid != empty]
    if not targets or not any(source.path in others for source in sources):
        return {}
    search = _Search(history, tree, others, budget)
    search.run(sources, targets)
    return {path: move for path, move in search.moves.items() if path in others}


def find_left_behind(
    history: History,
    tree: bytes,
    changes: Sequence[Change],
    others: Sequence[Change],
    budget: RenameBudget,
) -> dict[bytes, LeftBehind]:
    """Finds the files that one side's changes `others` add to folders that the other side's
    `changes`, which lead to `tree`, have moved; returns them by path.

    As in git, a folder has moved if it is gone, and some of its files were renamed.
    """
    added = [change.path for change in others if change.old is None]
    deleted = [change for change in changes if change.new is None]
    shared = folders_of(added) & folders_of(change.path for change in deleted)
    gone = {folder for folder in shared if not _has_folder(history, tree, folder)}
    if not gone:
        return {}

    inside = (change for change in deleted if not gone.isdisjoint(folders_above(change.path)))
    as_edits = {change.path: Change(change.old, change.old) for change in inside}
    moves = find_moves(history, tree, changes, as_edits, budget)
    moved = _new_folders(moves, gone)

    found = {}
    got_files = gone.intersection(map(_folder, added))
    for path in added:
        if folder := next((one for one in folders_above(path) if one in moved), None):
            new_folder, is_certain = moved[folder]
            new_path = (new_folder + path.removeprefix(folder)).removeprefix(b"/")
            is_conflict = not got_files.isdisjoint([folder, *folders_above(folder)])
            found[path] = LeftBehind(folder, new_path, is_certain, is_conflict)
    return found


def _new_folders(
    moves: Mapping[bytes, Move], folders: Collection[bytes]
) -> dict[bytes, tuple[bytes, bool]]:
    """Returns where most of the renamed files of each of `folders` went, and whether that is
    certain. The rename of a/x/f to b/x/f counts for a/x and for a, but one to b/y/f only for a/x.
    """
    sure: dict[bytes, Counter[bytes]] = defaultdict(Counter)
    unsure: dict[bytes, Counter[bytes]] = defaultdict(Counter)
    for path, move in moves.items():
        counts = sure if move.is_certain else unsure
        for old, new in zip(folders_above(path), folders_above(move.targets[0].path), strict=False):
            if old in folders:
                counts[old][new] += 1
            if _name(old) != _name(new):
                break

    found = {}
    for old, places in (unsure | sure).items():
        (new, most), (_, second) = [*places.most_common(2), (b"", 0)][:2]
        found[old] = new, old in sure and most > second
    return found


def _has_folder(history: History, tree: bytes, folder: bytes) -> bool:
    entry = history.entry(tree, folder.split(b"/"))
    return entry is not None and entry[0] == FOLDER


class _Search:
    def __init__(
        self, history: History, tree: bytes, others: Mapping[bytes, Change], budget: RenameBudget
    ) -> None:
        self.moves: dict[bytes, Move] = {}
        self._history = history
        self._tree = tree
        self._others = others
        self._budget = budget
        self._similarity = Similarity(history, _BLOB_BYTES_MAX)
        self._contested: set[bytes] = set()  # targets that an equal file may have gone to
        self._claimed: set[tuple[bytes, bytes]] = set()  # pairs that git may find by name
        # Old and new folders that git may pair because of equal files; None is any folder.
        self._hints: set[tuple[bytes, bytes | None]] = set()

    def run(self, sources: list[Side], targets: list[Side]) -> None:
        """Detects renames from `sources` to `targets`, and records them in `moves`."""
        groups: dict[tuple[bytes, int], tuple[list[Side], list[Side]]] = {}
        for index, sides in enumerate((sources, targets)):
            for side in sides:
                kind = 0 if side.is_regular else side.mode
                groups.setdefault((side.oid, kind), ([], []))[index].append(side)
        for olds, news in groups.values():
            if olds and news:
                self._pair_equal(olds, news)
        sources, targets = self._open(sources, targets)
        if not targets or not any(self._wanted(sources)):
            return
        for path, move in self.moves.items():
            above = folders_above(path)
            if move.is_certain:
                self._hints.update(zip(above, folders_above(move.targets[0].path), strict=False))
            else:
                self._hints.update((folder, None) for folder in above)
        try:
            self._pair_by_name(sources, targets)
            sources, targets = self._open(sources, targets)
            self._pair_alike(sources, targets)
        except TooMuchWork:
            anywhere = Move(tuple(targets), is_certain=False)
            self.moves.update((old.path, anywhere) for old in list(self._wanted(sources)))

    def _open(self, sources: list[Side], targets: list[Side]) -> tuple[list[Side], list[Side]]:
        """Returns the sources and targets that are not part of a certain rename yet."""
        gone = {old: move.targets[0].path for old, move in self.moves.items() if move.is_certain}
        taken = set(gone.values())
        return (
            [side for side in sources if side.path not in gone],
            [side for side in targets if side.path not in taken],
        )

    def _wanted(self, sources: list[Side]) -> Iterable[Side]:
        """Returns the rename sources that the other side changed, and that have no match yet."""
        return (s for s in sources if s.path in self._others and s.path not in self.moves)

    def _pair_equal(self, olds: list[Side], news: list[Side]) -> None:
        """Records renames among files of equal content. git gives each new file, in some order, an
        old file of the same name or else the first."""
        names, by_name = Counter(_name(old.path) for old in olds), _by_name(news)
        finds_names = len(olds) <= _EQUAL_TRIED_MAX and all(
            len(same) <= names[name] for name, same in by_name.items()
        )
        is_only = len(olds) == len(news) == 1
        anywhere = Move(tuple(news), is_certain=is_only)
        moves = dict.fromkeys(names, anywhere)
        if finds_names:  # one object for all files of a name: there may be thousands
            moves = {n: Move(tuple(same), names[n] == 1) for n, same in by_name.items()}
        for old in olds:
            if (move := moves.get(_name(old.path))) is not None:
                self.moves[old.path] = move
        for move in moves.values() if finds_names else (anywhere,):
            if not move.is_certain:
                self._contested.update(new.path for new in move.targets)

    def _pair_by_name(self, sources: list[Side], targets: list[Side]) -> None:
        """Records renames among files of the same base name. git tries these first if the name is
        unique, or if the new file lies where most files of the old folder went."""
        by_path = {new.path: new for new in targets}
        claims = self._candidates_by_name(sources, by_path)

        for path, olds in claims.items():
            new = by_path[path]
            is_certain = len(olds) == 1 and path not in self._contested
            for old in olds:
                score = self._score(old, new, _ALIKE_BY_NAME - _INACCURACY)
                if is_certain and score >= _ALIKE_BY_NAME:
                    self.moves[old.path] = Move((new,), is_certain=True)
                elif score >= _ALIKE_BY_NAME - _INACCURACY:
                    self._claimed.add((old.path, path))

    def _candidates_by_name(
        self, sources: list[Side], targets: dict[bytes, Side]
    ) -> dict[bytes, list[Side]]:
        """Returns, by new path, the old files that git compares with it because of their name.

        Pairs that git compares only in some orders of the files are added to `_claimed` instead.
        """
        names = Counter(_name(old.path) for old in sources)
        sure_names = Counter(_name(old.path) for old in sources if old.path not in self.moves)
        by_name = _by_name(targets.values())
        folders = self._folders_of_moves()

        claims: dict[bytes, list[Side]] = defaultdict(list)
        for old in self._wanted(sources):
            name = _name(old.path)
            same = by_name.get(name, ())
            if names[name] == 1 and len(same) == 1:
                claims[same[0].path].append(old)
                continue

            # The name may be unique for git, depending on how it has paired the equal files.
            if sure_names[name] == 1 and sum(n.path not in self._contested for n in same) <= 1:
                self._claimed.update((old.path, new.path) for new in same)

            places = [folder + b"/" + name for folder in self._folders_for(old.path, folders)]
            if len(places) == 1 and places[0] in targets:
                claims[places[0]].append(old)
            else:
                self._claimed.update((old.path, place) for place in places if place in targets)
        return claims

    def _folders_of_moves(self) -> dict[bytes, tuple[Counter[bytes], Counter[bytes]]]:
        """Counts, by old folder, the certain and the possible renames into each new folder."""
        found: dict[bytes, tuple[Counter[bytes], Counter[bytes]]] = {}
        together = Counter((_folder(path), id(move)) for path, move in self.moves.items())
        moves = {id(move): move for move in self.moves.values()}
        for (folder, key), count in together.items():
            counts = found.setdefault(folder, (Counter(), Counter()))[not moves[key].is_certain]
            counts.update(dict.fromkeys((_folder(n.path) for n in moves[key].targets), count))
        return found

    def _folders_for(
        self, path: bytes, folders: Mapping[bytes, tuple[Counter[bytes], Counter[bytes]]]
    ) -> list[bytes]:
        """Returns where git may look for a file whose folder is gone; several folders if unsure."""
        folder = _folder(path)
        if folder not in folders:
            return []
        sure, unsure = folders[folder]
        if not folder or _has_folder(self._history, self._tree, folder):
            return []
        (first, most), (_, second) = [*sure.most_common(2), (b"", 0), (b"", 0)][:2]
        if most > second + sum(unsure.values()):
            return [first] if first else []
        # In doubt it may be no folder at all: b"" is where no file is looked for.
        return list({*sure, *unsure} if sure else {b"", *unsure})

    def _pair_alike(self, sources: list[Side], targets: list[Side]) -> None:
        new_here = [new for new in targets if not self._is_on_both_sides(new)]
        gone = [old for old in self._wanted(sources) if self._others[old.path].new is None]
        moved = {old.path for _, old, _ in self._alike(gone, new_here)}
        for old in gone:
            if old.path not in moved:  # nor to a file that is too large to be compared with
                large = tuple(n for n in new_here if self._similarity.may_be_alike(old, n))
                self.moves[old.path] = Move(large, is_certain=False)
        pairs = self._alike(self._wanted(sources), targets)
        reached = {new.path: new for _, _, new in pairs}
        searched = {old.path for _, old, _ in pairs}
        rest = [old for old in sources if old.path not in searched]
        self._choose(pairs, self._alike(rest, reached.values()))

    def _is_on_both_sides(self, new: Side) -> bool:
        other = self._others.get(new.path)
        return other is not None and other.new == new

    def _alike(self, olds: Iterable[Side], news: Collection[Side]) -> list[_Pair]:
        """Returns the pairs that may be similar enough for a rename. Raises TooMuchWork."""
        least = _ALIKE - _INACCURACY
        found: list[_Pair] = []
        for old in olds:
            for new in news:
                if (score := self._score(old, new, least)) >= least:
                    found.append((score, old, new))
        return found

    def _score(self, old: Side, new: Side, least: int) -> int:
        """Returns the similarity of two files, and charges the budget. Raises TooMuchWork."""
        before = self._similarity.compared_bytes
        score = self._similarity.score(old, new, least)
        self._budget.spend(self._similarity.compared_bytes - before + _PAIR_BYTES)
        return score

    def _choose(self, pairs: list[_Pair], rivals: list[_Pair]) -> None:
        """Records renames, most similar first. A pair with a close rival stays uncertain."""
        around: dict[tuple[bool, bytes], list[_Pair]] = defaultdict(list)
        for pair in (*pairs, *rivals):
            around[False, pair[1].path].append(pair)
            around[True, pair[2].path].append(pair)
        gone: set[tuple[bool, bytes]] = set()

        def is_open(pair: _Pair) -> bool:
            return (False, pair[1].path) not in gone and (True, pair[2].path) not in gone

        pairs.sort(key=lambda pair: -pair[0])
        for pair in pairs:
            score, old, new = pair
            if score < _ALIKE or new.path in self._contested or not is_open(pair):
                continue
            ends = ((False, old.path), (True, new.path))
            others = (other for end in ends for other in around[end] if other is not pair)
            if any(is_open(other) and self._is_rival(other, pair) for other in others):
                continue
            if sum(other[0] > score for other in around[ends[1]]) < _CANDIDATES_PER_FILE:
                self.moves[old.path] = Move((new,), is_certain=True)
                gone.update(ends)
        ambiguous: dict[bytes, list[Side]] = defaultdict(list)
        for pair in pairs:
            if is_open(pair):
                ambiguous[pair[1].path].append(pair[2])
        self.moves.update((path, Move(tuple(n), is_certain=False)) for path, n in ambiguous.items())

    def _is_rival(self, pair: _Pair, best: _Pair) -> bool:
        """Returns whether git's rename detection might prefer `pair` to `best`."""
        score, old, new = pair
        if (old.path, new.path) in self._claimed:
            return True
        # Names go first. Among several files of one name, that takes a hint from a moved folder.
        if _has_same_name(pair) and score >= _ALIKE_BY_NAME - _INACCURACY:
            hints = {(_folder(old.path), folder) for folder in (_folder(new.path), None)}
            if hints & self._hints or not _has_same_name(best):
                return True
        if (old.oid, new.oid) == (best[1].oid, best[2].oid):
            return _has_same_name(pair) or not _has_same_name(best)
        return score >= best[0] - _INACCURACY


def _has_same_name(pair: _Pair) -> bool:
    return _name(pair[1].path) == _name(pair[2].path)


def _by_name(sides: Iterable[Side]) -> dict[bytes, list[Side]]:
    found: dict[bytes, list[Side]] = defaultdict(list)
    for side in sides:
        found[_name(side.path)].append(side)
    return found


def _name(path: bytes) -> bytes:
    return path.rpartition(b"/")[2]


def _folder(path: bytes) -> bytes:
    return path.rpartition(b"/")[0]


def folders_of(paths: Iterable[bytes]) -> set[bytes]:
    """Returns all folders above the paths, without the root."""
    parents = set(map(_folder, paths))
    return parents.union(*map(folders_above, parents)) - {b""}


def folders_above(path: bytes) -> Iterator[bytes]:
    """Yields the parent folders of a path, from the nearest to the root."""
    while path:
        yield (path := _folder(path))
