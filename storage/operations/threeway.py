"""Three-way merges of trees, path by path, as git's merge-ort does them.

This module decides about paths that both sides changed. `storage/operations/moves.py` finds moved
files, and `storage/operations/line_merges.py` merges lines. Only folders that differ are read.
"""

import dataclasses
import functools
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

from quorepo.storage.errors import InvalidArgument, Rejected
from quorepo.storage.git.objects.tree_modes import FOLDER
from quorepo.storage.history.diff.changed_paths import Change, Side
from quorepo.storage.history.files.attributes import Attributes
from quorepo.storage.history.revisions import shown
from quorepo.storage.operations.carried_edits import CarriedEdit, FileRule, prohibited, refusal
from quorepo.storage.operations.clones import pointers_moved_out
from quorepo.storage.operations.conflicts import (
    TEXT_BYTES_MAX,
    Conflict,
    Kind,
    NoText,
    Resolution,
    Resolved,
    Texts,
    check_no_markers,
    named,
)
from quorepo.storage.operations.content_merges import ContentMerger
from quorepo.storage.operations.edited_tree import Entry
from quorepo.storage.operations.line_merges import merge_lines
from quorepo.storage.operations.moves import (
    LeftBehind,
    Move,
    RenameBudget,
    find_left_behind,
    find_moves,
    folders_above,
)
from quorepo.storage.operations.new_objects import NewObjects
from quorepo.storage.operations.rewriting import rewritten
from quorepo.storage.operations.target_moves import TargetMoves
from quorepo.storage.packs.packfile import BLOB

_KIND, _FILE, _LINK = 0o170000, 0o100000, 0o120000
_ANCESTOR, _OURS, _THEIRS = range(3)
_UNLIKE_ALL = b"This path was in conflict when the merge bases were merged.\n"
_BASE_LABELS = b"Temporary merge branch 1", b"Temporary merge branch 2"
_MARKER_SIZE, _MARKER_SIZE_MAX = 7, 1000
_SNIFFED_BYTES = 8000  # git takes a file with a NUL among them for binary
_Sides = list[Entry | None]  # of the ancestor, ours, theirs


class ThreeWay:
    """Merges trees three-way, path by path. One instance does all merges of an operation.

    With `checks_folders`, a new file in a moved folder is a conflict where it is one for git.
    Otherwise it stays, with a warning.
    """

    def __init__(
        self, objects: NewObjects, contents: ContentMerger, file_rules: Sequence[FileRule] = (), *,
        checks_folders: bool = False,
    ) -> None:  # fmt: skip
        self.warnings: list[str] = []  # of all calls of `merge`
        self._objects = objects
        self._contents = contents
        self._budget = RenameBudget()
        self._folder_budget = RenameBudget()  # so that no edit conflicts because of that search
        self._checks_folders = checks_folders
        self._moved_folders: set[bytes] = set()  # in which a merge has left files
        self._file_rules = file_rules
        self._carried: dict[CarriedEdit, str] = {}  # the last merge's prohibited edits
        self._carried_in_bases: list[CarriedEdit] = []

    def merge(
        self,
        ancestor: bytes,
        ours: bytes,
        theirs: bytes,
        resolved: Resolved | None = None,
        texts: Texts | None = None,
        known: TargetMoves | None = None,
        moved: Mapping[bytes, bytes] | None = None,
    ) -> bytes | list[Conflict]:
        """Merges the trees, and returns the id of the result, or else the conflicts sorted by path.

        The attributes of `ours` apply, because git reads them from the work tree. `moved` has the
        new paths of files that the caller has moved in `theirs`. Call `check_carried_edits` before
        the tree goes into a commit. Raises InvalidArgument or Rejected if `resolved` does not
        settle the conflicts.
        """
        merge = _Merge(self._objects, self._contents, ours, ours, is_base=False)
        tree = merge.run(ancestor, theirs, self._budget, known)
        left = merge.left_behind(theirs, self._folder_budget)
        stopping = {p: one for p, one in left.items() if one.is_conflict and self._checks_folders}
        merge.refuse_left_behind(stopping)
        self._moved_folders.update(one.folder for p, one in left.items() if p not in stopping)
        self._warn_of_folders({*left, *merge.added(_THEIRS)} - stopping.keys())

        edits = merge.carried_edits(moved or {}) + self._deciding(ours, theirs)
        self._carried = prohibited(self._file_rules, edits)
        if resolved is not None:
            tree = merge.completed(resolved, {edit.new for edit in self._carried})
            chosen = {resolution.path for resolution in resolved.resolutions}
            self._carried = {e: rule for e, rule in self._carried.items() if e.new not in chosen}
            places = {p: one.other_path for p, one in merge.conflicts.items() if one.other_path}
            self.warnings += pointers_moved_out(self._objects.history, tree, places, ours, theirs)
            return tree

        self.warnings += [
            f"{named(olds)} may have moved to {named(news)}; a resolution can give content for "
            "the new path"
            for olds, news in merge.ambiguous_moves()
        ]
        conflicts = [merge.conflicts[path] for path in sorted(merge.conflicts)]
        return (conflicts if texts is None else merge.with_texts(conflicts, texts)) or tree

    def merge_bases(self, ancestor: bytes, ours: bytes, theirs: bytes, work_tree: bytes) -> bytes:
        """Merges two merge bases into a virtual ancestor tree, as git's recursive merge does when a
        merge has several bases. As in git, a conflict gets content that neither side of the outer
        merge has. `work_tree` is ours of that merge.
        """
        merge = _Merge(self._objects, self._contents, ours, work_tree, is_base=True)
        tree = merge.run(ancestor, theirs, self._budget)
        self._carried_in_bases += merge.carried_edits({})
        return tree

    def check_carried_edits(self) -> None:
        """Raises PermissionDenied if rename detection in the last `merge` applied the edit of an
        unprotected file to a protected one.
        """
        if self._carried:
            raise refusal(self._carried)

    def _warn_of_folders(self, added: set[bytes]) -> None:
        """Warns of the `added` files that stay in a moved folder. In a rebase, the first such file
        brings the folder back, so later merges would not find the move themselves."""
        found = defaultdict(list)
        for path in sorted(added) if self._moved_folders else ():
            if folder := next((f for f in folders_above(path) if f in self._moved_folders), None):
                found[folder].append(path)
        self.warnings += [
            f"one side moved the folder {shown(folder)}, but what the other side added stays "
            f"there: {named(paths)}"
            for folder, paths in found.items()
        ]

    def _deciding(self, ours: bytes, theirs: bytes) -> list[CarriedEdit]:
        """Returns the edits in the merged bases that can decide between the sides' versions.

        An ancestor that was edited to equal the newer version makes the older one win.
        """

        def agree(path: bytes) -> bool:
            entry, names = self._objects.history.entry, path.split(b"/")
            own = entry(ours, names)
            # If both sides have moved the file, the ancestor still decides at its next path.
            return own is not None and own[0] != FOLDER and own == entry(theirs, names)

        return [edit for edit in self._carried_in_bases if not agree(edit.new)]


class _Merge:
    def __init__(
        self, objects: NewObjects, contents: ContentMerger, ours: bytes, work_tree: bytes, *,
        is_base: bool,
    ) -> None:  # fmt: skip
        self.conflicts: dict[bytes, Conflict] = {}
        self._changes: dict[int, Sequence[Change]] = {}  # by side
        self._moves: list[tuple[bytes, Move]] = []
        self._history = objects.history
        self._work_tree = work_tree
        self._objects = objects
        self._contents = contents
        self._ours = ours
        self._is_base = is_base
        self._paths: dict[bytes, _Sides] = {}
        self._before: dict[bytes, Entry | None] = {}  # what ours has
        self._old_paths: dict[tuple[bytes, int], bytes] = {}  # by new path and the unmoved side
        self._refused: set[bytes] = set()
        self._deleted_paths: dict[bytes, bytes] = {}  # by the path that the other side moved it to
        self._alternatives: set[bytes] = set()  # where a side's new file of a moved folder can go
        self._moved_alike: dict[tuple[int, int], bool] = {}
        self._results: dict[bytes, Entry | None] = {}

    def run(
        self, ancestor: bytes, theirs: bytes, budget: RenameBudget, known: TargetMoves | None = None
    ) -> bytes:
        """Merges the trees and returns the result's id. With conflicts, the tree is incomplete.

        In a rebase, `known` can often narrow our changes and moves to those that matter to theirs,
        which saves a comparison of the whole trees for each commit.
        """
        history, ours = self._history, self._ours
        of_theirs = self._objects.changes(ancestor, theirs)
        narrowed = known.narrowed(ancestor, ours, theirs, of_theirs) if known else None
        of_ours = narrowed[0] if narrowed else self._objects.changes(ancestor, ours)

        # A side that did not change a path has the ancestor's entry.
        self._changes = {_OURS: of_ours, _THEIRS: of_theirs}
        for side, changes in self._changes.items():
            for change in changes:
                sides = self._paths.setdefault(change.path, [_entry(change.old)] * 3)
                sides[side] = _entry(change.new)
        self._before = {path: sides[_OURS] for path, sides in self._paths.items()}

        # Renames come first, so that an edit is merged at the file's new path.
        our_paths = {change.path: change for change in of_ours}
        their_paths = {change.path: change for change in of_theirs}
        mine = narrowed[1] if narrowed else find_moves(history, ours, of_ours, their_paths, budget)
        others = find_moves(history, theirs, of_theirs, our_paths, budget)
        self._moves = [*mine.items(), *others.items()]
        for path in sorted(mine.keys() | others.keys()):
            self._follow(path, mine.get(path), others.get(path))
        self._resolve()

        tree, in_the_way = self._written()
        for path in in_the_way:
            if self._is_base:  # as in git, so that the outer merge sees what each side did with it
                self._results[path + b"~" + _BASE_LABELS[0]] = self._results.get(path)
            self._refuse(path, Kind.FILE_FOLDER, None)
        if in_the_way and self._is_base:
            tree, _ = self._written()
        return tree

    def added(self, side: int) -> list[bytes]:
        """Returns the paths that a side has added, after `run`."""
        return [change.path for change in self._changes[side] if change.old is None]

    def left_behind(self, theirs: bytes, budget: RenameBudget) -> dict[bytes, LeftBehind]:
        """Returns the new files of both sides in folders that the other has moved, after `run`."""
        of_ours, of_theirs = self._changes[_OURS], self._changes[_THEIRS]
        found = find_left_behind(self._history, self._ours, of_ours, of_theirs, budget)
        return found | find_left_behind(self._history, theirs, of_theirs, of_ours, budget)

    def refuse_left_behind(self, left: Mapping[bytes, LeftBehind]) -> None:
        """Records a conflict for each file in `left`, after `run`.

        As in git, the conflict is at the file's new path, so that choosing its side moves it. If
        that path is uncertain or taken, or the file conflicts anyway, it is where the file is.
        """
        claims = Counter(one.new_path for one in left.values())
        for path, one in left.items():
            place, other = path, one.new_path
            is_free = claims[other] == 1 and not self._is_taken(other)
            if is_free:
                self._paths[other] = self._paths[path]
                self._alternatives |= {path, other}

            if path not in self.conflicts:
                if is_free and one.is_certain:
                    place, other = other, place
                self._refuse_at(path, place)
            self.conflicts[place] = dataclasses.replace(self.conflicts[place], other_path=other)

    def _refuse_at(self, path: bytes, place: bytes) -> None:
        """Takes a new file out of the result, and records a conflict for it at `place`."""
        merged = self._results[path]
        self._results[path] = None
        self._refuse(place, Kind.RENAME, None)

        # If both sides have the file, one has renamed it. Choosing its place must lose no edit.
        sides = self._paths[path]
        sides[_OURS:] = [side and merged for side in sides[_OURS:]]

    def _is_taken(self, path: bytes) -> bool:
        return path in self._paths or self._history.entry(self._ours, path.split(b"/")) is not None

    def ambiguous_moves(self) -> list[tuple[list[bytes], list[bytes]]]:
        """The old paths that conflict, in groups with their possible new paths, after `run`."""
        found: dict[int, tuple[list[bytes], list[bytes]]] = {}
        for path, move in self._moves:
            if path in self.conflicts:
                if id(move) not in found:  # thousands of files may share their moves
                    news = [new.path for new in move.targets if new.path not in self.conflicts]
                    found[id(move)] = [], news
                found[id(move)][0].append(path)
        return [group for group in found.values() if group[1]]

    def carried_edits(self, moved: Mapping[bytes, bytes]) -> list[CarriedEdit]:
        """Returns the edits that have changed a file at its new path, after `run`."""
        old_paths = self._old_paths | {(new, _THEIRS): old for old, new in moved.items()}
        found = []
        for (new, edited_side), old in old_paths.items():
            _, ours, theirs = self._paths.get(new, [None] * 3)
            unedited = ours if edited_side == _THEIRS else theirs
            if self._results.get(new) != unedited:
                found.append(CarriedEdit(old, new, "file" if _file(unedited) else "link"))
        return found

    def completed(self, resolved: Resolved, carried: set[bytes]) -> bytes:
        """The tree with the resolutions in place of the conflicts, after `run`.

        The `carried` paths may have a resolution too, as if they conflicted.
        """
        new_paths = {path for _, news in self.ambiguous_moves() for path in news}
        new_paths.update(one.other_path for one in self.conflicts.values() if one.other_path)
        optional = (carried | self._alternatives) & {one.path for one in resolved.resolutions}
        resolved.check_paths(self.conflicts.keys() | optional, new_paths)
        for resolution in resolved.resolutions:
            self._results[resolution.path] = self._chosen(resolution, resolved.allow_markers)
        tree, in_the_way = self._written()
        if in_the_way:
            raise Rejected(
                f"file/folder conflict: {shown(in_the_way[0])} would be a file and a folder",
                unchanged=True,
                next_step="resolve that path with delete, which keeps the folder; to keep the "
                "file, rename one of the two on its branch and merge again",
            )
        return tree

    def with_texts(self, conflicts: list[Conflict], texts: Texts) -> list[Conflict]:
        """The conflicts, each with its text or with the cause why it has none, after `run`."""
        found, remaining = [], TEXT_BYTES_MAX
        for conflict in conflicts:
            is_wanted = not texts.paths or conflict.path in texts.paths
            text = self._text(conflict, texts.labels, remaining if is_wanted else 0)
            if isinstance(text, bytes):
                remaining -= len(text)
                found.append(dataclasses.replace(conflict, text=text))
            else:
                found.append(dataclasses.replace(conflict, no_text=text))
        return found

    def _written(self) -> tuple[bytes, list[bytes]]:
        before = self._before
        files = {path: new for path, new in self._results.items() if new != before.get(path)}
        return rewritten(self._objects, self._ours, files)

    def _follow(self, path: bytes, mine: Move | None, others: Move | None) -> None:
        """Carries one side's change of a file to the path to which the other side renamed it."""
        old, ours, theirs = self._paths[path]
        if ours is None and theirs is None:
            self._follow_removed(path, mine, others)
            return
        move, other = (mine, _THEIRS) if ours is None else (others, _OURS)
        assert move is not None
        edited = ours or theirs
        assert edited is not None
        sides = self._paths[move.targets[0].path]
        is_same_kind = _kind(edited) == move.targets[0].mode & _KIND
        if move.is_certain and is_same_kind and sides[other] is None:
            sides[_ANCESTOR], sides[other] = old, edited
            self._old_paths[move.targets[0].path, other] = path
            self._paths[path] = [None] * 3
        # Or it stays a file that one side removed and the other one changed: a conflict.

    def _follow_removed(self, path: bytes, mine: Move | None, others: Move | None) -> None:
        """Handles a file that each side renamed or deleted: follows it, or marks a conflict."""
        key = (id(mine), id(others))  # thousands of files may share their moves
        if key not in self._moved_alike:
            self._moved_alike[key] = self._is_moved_alike(mine, others)
        if self._moved_alike[key]:
            return
        moves = [move for move in (mine, others) if move is not None and move.targets]
        if not all(move.is_certain for move in moves):
            self._refused.add(path)
            return
        targets = {move.targets[0].path for move in moves}
        if len(moves) == 2 and len(targets) == 1:
            self._paths[targets.pop()][_ANCESTOR] = self._paths[path][_ANCESTOR]
        elif len(moves) == 2:
            self._refused |= {path, *targets}  # moved to two places
        else:  # moved and deleted: git reports the new path alone
            self._refused |= targets
            self._deleted_paths |= dict.fromkeys(targets, path)
            self._paths[targets.pop()][_ANCESTOR] = self._paths[path][_ANCESTOR]

    def _is_moved_alike(self, mine: Move | None, others: Move | None) -> bool:
        """Whether both sides moved the file alike, and agree at each of its possible new paths."""
        moves = [move for move in (mine, others) if move is not None]
        targets = {new.path for move in moves for new in move.targets}
        is_same = mine == others or not all(move.targets for move in moves)
        return is_same and all(self._paths[n][_OURS] == self._paths[n][_THEIRS] for n in targets)

    def _resolve(self) -> None:
        """Records each path's merged entry or conflict. Merges lines where both sides changed."""
        for path, (old, ours, theirs) in self._paths.items():
            if path in self._refused:
                instead = None if ours is theirs is None else self._unlike_all()
                self._refuse(path, Kind.RENAME, instead)
            elif ours == theirs or old == theirs:
                self._results[path] = ours
            elif old == ours:
                self._results[path] = theirs
            elif ours is None or theirs is None:
                self._refuse(path, Kind.MODIFY_DELETE, old)
            elif not _kind(ours) == _kind(theirs) == _FILE:
                self._refuse(path, Kind.SPECIAL, old)
            elif merged := self._merged(path, _file(old), ours, theirs):
                self._results[path] = merged
            else:
                instead = old or self._unlike_all(ours[0])  # git keeps the mode of ours
                self._refuse(path, Kind.CONTENT if old else Kind.ADD_ADD, instead)

    @functools.cached_property
    def _attributes(self) -> Attributes:
        return Attributes(self._history, self._work_tree)

    def _merged(self, path: bytes, old: Entry | None, ours: Entry, theirs: Entry) -> Entry | None:
        """Merges mode and content of one file; returns None for a conflict."""
        old_mode, old_oid = old or (0, b"")
        mode = _changed(old_mode, ours[0], theirs[0])
        oid = _changed(old_oid, ours[1], theirs[1])
        if mode is None:
            return None
        if oid is not None:
            return mode, oid
        lines = self._merged_lines(path, _BASE_LABELS if self._is_base else None)
        if lines is None or not (lines[1] or self._is_base):
            return None
        return mode, self._objects.add(BLOB, lines[0])

    def _merged_lines(
        self, path: bytes, labels: Sequence[bytes] | None
    ) -> tuple[bytes, bool] | None:
        """The text of a file that both sides have, and whether it is clean. None: the file is
        binary, or it conflicts and is too large for a text. A conflict has a text only with
        `labels`."""
        # Any other name is that of a driver that is not configured, for which git merges text.
        driver = self._attributes.of(path).get(b"merge")
        if driver in (False, b"binary"):
            return None
        files = map(_file, self._paths[path])
        versions = [self._history.blob(file[1]) if file else b"" for file in files]
        if any(b"\0" in text[:_SNIFFED_BYTES] for text in versions):
            return None
        is_union = driver == b"union"
        if max(map(len, versions)) > TEXT_BYTES_MAX:
            large = self._contents.merge(*versions, with_markers=self._is_base, is_union=is_union)
            return None if large is None else (large, True)
        # git lengthens the markers in a merge of merge bases, so that they equal no others.
        size = self._marker_size(path) + 2 * self._is_base
        return merge_lines(versions, labels, size, is_union=is_union)

    def _marker_size(self, path: bytes) -> int:
        value = self._attributes.of(path).get(b"conflict-marker-size")
        size = int(value[:9]) if isinstance(value, bytes) and value.isdigit() else 0
        return min(size, _MARKER_SIZE_MAX) or _MARKER_SIZE

    def _text(self, conflict: Conflict, labels: Sequence[bytes], remaining: int) -> bytes | NoText:
        path = conflict.path
        if conflict.kind not in (Kind.CONTENT, Kind.ADD_ADD):
            return NoText.NO_LINES
        size = max(self._history.size(file[1]) for file in map(_file, self._paths[path]) if file)
        if size <= remaining:
            names = [self._old_paths.get((path, side), path) for side in (_OURS, _THEIRS)]
            if names[0] != names[1]:
                labels = [b"%b:%b" % pair for pair in zip(labels, names, strict=True)]
            lines = self._merged_lines(path, labels)
            if lines is None:
                return NoText.BINARY
            if (size := len(lines[0])) <= remaining:
                return lines[0]
        return NoText.TOO_LARGE if size > TEXT_BYTES_MAX else NoText.LEFT_OUT

    def _chosen(self, resolution: Resolution, allow_markers: bool) -> Entry | None:
        old, ours, theirs = self._paths.get(resolution.path, [None] * 3)
        if resolution.choice != "content":
            return {"ours": ours, "theirs": theirs, "delete": None}[resolution.choice]
        present = [side for side in (ours, theirs) if side]
        # Between links alone the content is the target.
        files = [s for s in present if _file(s)] or [s for s in present if _kind(s) == _LINK]
        if present and not files:
            raise InvalidArgument(
                f"{shown(resolution.path)} is a submodule, which takes no content",
                unchanged=True,
                next_step="resolve it with ours, theirs or delete",
            )
        if not allow_markers:
            small = [oid for _, oid in files if self._history.size(oid) <= TEXT_BYTES_MAX]
            sides = [self._history.blob(oid) for oid in small]
            check_no_markers(resolution, sides, self._marker_size(resolution.path))
        modes = [mode for mode, _ in files] or [_FILE | 0o644]
        mode = _changed(old[0] if old else 0, modes[0], modes[-1]) or modes[0]
        return mode, self._objects.add(BLOB, resolution.content)

    def _refuse(self, path: bytes, kind: Kind, instead: Entry | None) -> None:
        """Records a conflict at `path`. A merge of merge bases puts `instead` there."""
        sides = self._paths.get(path, [None] * 3)
        blobs = tuple(None if side is None else side[1] for side in sides)
        deleted_path = self._deleted_paths.get(path, b"")
        self.conflicts[path] = Conflict(path, blobs, kind, deleted_path=deleted_path)
        self._results[path] = instead

    def _unlike_all(self, mode: int = _FILE | 0o644) -> Entry:
        return mode, self._objects.add(BLOB, _UNLIKE_ALL)


def _entry(side: Side | None) -> Entry | None:
    return None if side is None else (side.mode, side.oid)


def _kind(entry: Entry) -> int:
    return entry[0] & _KIND


def _file(entry: Entry | None) -> Entry | None:
    """The entry, unless it is a link or a submodule."""
    return entry if entry and _kind(entry) == _FILE else None


def _changed[T](old: T, ours: T, theirs: T) -> T | None:
    """Merges one value three ways; None if the two sides changed it differently."""
    if ours in (theirs, old):
        return theirs
    return ours if theirs == old else None
