"""Replays commits for a rebase or a landing, and detects those whose change the target branch
already has, or had and reverted.

git skips a commit if the target ever had its patch, and so drops a change that is made again on
purpose. Here only the target's present tree decides what is skipped. Its history shows where a new
file has moved, and which commits undo a revert: those are refused, or replayed with a warning on
request. Only a rebase that conflicts is tried again without the `copies`, and only if it `may_skip`
each of them.
"""

import contextlib
import functools
import itertools
from collections import Counter, defaultdict
from collections.abc import Sequence, Set

from quorepo.storage.errors import Rejected
from quorepo.storage.history.diff.changed_paths import Change, PathFilter, Side, changed_paths
from quorepo.storage.history.history_source import History
from quorepo.storage.history.log.log_walk import LogQuery, commits_of
from quorepo.storage.history.text.commit_text import commit_text
from quorepo.storage.operations.conflicts import Conflict, named
from quorepo.storage.operations.content_merges import ContentMerger
from quorepo.storage.operations.edited_tree import Entry
from quorepo.storage.operations.new_objects import NewObjects
from quorepo.storage.operations.rewriting import rewritten
from quorepo.storage.operations.target_moves import ExactPaths, TargetMoves
from quorepo.storage.operations.threeway import ThreeWay
from quorepo.storage.packs.packfile import TREE
from quorepo.storage.packs.read_budget import TooMuchWork

# The search for squashed or moved changes goes beyond git's, so it may end early.
_SEARCH_STEPS_MAX = 10_000
_SEARCH_MERGES_MAX = 20
# The search for what git would skip must be complete, but must not hold up the other landings.
_FULL_SEARCH_STEPS_MAX = 1_000_000
_STEPS_PER_MERGE = 100

# The bytes that a change adds, by changed path. Equal patches have equal growth.
Growth = dict[bytes, int]
_ByGrowth = dict[frozenset[tuple[bytes, int]], list[bytes]]  # commits


class Replay:
    """Applies the commits of a rebase or a landing, oldest first, to the target branch, and
    collects warnings about them.
    """

    def __init__(
        self, objects: NewObjects, contents: ContentMerger, commits: Sequence[bytes], onto: bytes,
        known: bytes, growths: dict[bytes, Growth],
    ) -> None:  # fmt: skip
        """Prepares to replay `commits` on `onto`. The search for reverts skips what commit `known`
        reaches. `growths` is a cache by commit, which replays onto one branch share."""
        self.warnings: list[str] = []
        self._undone: dict[bytes, bytes] = {}  # the target's commit, by the one that repeats it
        self._objects = objects
        self._trials = ThreeWay(objects, contents)
        self._commits = commits
        self._onto = onto
        self._known = known
        self._growths = growths
        self._paths_by_commit: dict[bytes, frozenset[bytes]] = {}
        self._skipped_until = 0
        self._has_applied = False
        self._replayed_paths: set[bytes] = set()
        # The commits so far. Sizes are slow to read, so `_total` gets them only when it is needed.
        self._total_paths: set[bytes] = set()
        self._total: Counter[bytes] = Counter()
        self._not_in_total: list[bytes] = []
        self._merges_left = _SEARCH_MERGES_MAX

    def apply(self, trees: ThreeWay, index: int, tree: bytes) -> bytes | list[Conflict] | None:
        """Merges the change of the replayed commit number `index` into `tree`, and returns the new
        tree or the conflicts; None if `tree` has that change already.

        Raises as `ThreeWay.check_carried_edits`.
        """
        commit = self._commits[index]
        before, after = self._before(commit), self._objects.tree_of(commit)
        if before == after:
            return tree
        self._total_paths.update(self._paths(commit))
        self._not_in_total.append(commit)
        self._follows_replayed(commit)
        if index < self._skipped_until:
            return None
        warned = len(trees.warnings)
        made = self._merge(trees, before, tree, after)
        if moved := self._moved_additions(before, tree, after):
            trees.warnings.append(
                f"commit {commit.hex()[:12]} does not add {named(list(moved))} again: the target "
                f"took that, and moved it to {named(list(moved.values()))}"
            )
        if made == tree:
            return None
        # A search from every commit would be quadratic. This way at most two searches fail.
        may_begin = not (self._has_applied and isinstance(made, bytes))
        if may_begin and (count := self._series(self._commits[index:], tree, made)):
            del trees.warnings[warned:]
            self._skipped_until = index + count
            last = self._commits[index + count - 1]
            self.warnings.append(
                f"skipped the commits from {commit.hex()[:12]} to {last.hex()[:12]}: "
                "the target already has their result"
            )
            return None
        self._has_applied = True
        self._replayed_paths.update(self._paths(commit))
        if isinstance(made, bytes):
            trees.check_carried_edits()
            self._warn_of_revert(commit)
        return made

    def check_not_undone(self, commit: bytes, next_step: str, **metadata: str) -> None:
        """Raises Rejected if a replayed commit would restore a change that the target branch has
        reverted.

        git would skip the commit, but only its author knows whether the change is wanted again.
        """
        try:
            if not (original := self._undone_original(commit)):
                return
            cause = _undoes(commit, original)
        except TooMuchWork:
            cause = (
                f"commit {commit.hex()[:12]} is too far behind to check that it undoes no revert"
            )
        raise Rejected(cause, next_step=next_step, unchanged=False, **metadata)

    def _undone_original(self, commit: bytes) -> bytes | None:
        """Returns the target's commit that had the change of an applied commit, if it was undone.

        Unlike the warning, this covers all commits that git compares. Raises TooMuchWork.
        """
        if commit in self._undone or not (paths := self._paths(commit)):
            return self._undone.get(commit)
        if not (by_growth := self._by_paths.get(paths)):
            return None
        tree_of = self._objects.tree_of
        before, after = self._before(commit), tree_of(commit)
        for old in by_growth.get(frozenset(self._growth(commit).items()), ()):
            self._full_search.spend(_STEPS_PER_MERGE)
            if self._has(tree_of(old), before, after):
                return None if self._has(tree_of(self._onto), before, after) else old
        return None

    @functools.cached_property
    def _full_search(self) -> History:
        return History(self._objects.packs, budget=_FULL_SEARCH_STEPS_MAX)

    @functools.cached_property
    def _by_paths(self) -> dict[frozenset[bytes], _ByGrowth]:
        """The target's commits, also of merged branches, by which of the replayed paths they
        change, and then by their growth there."""
        history, only = self._full_search, ExactPaths(list(self._moves.versions))
        found: dict[frozenset[bytes], _ByGrowth] = defaultdict(lambda: defaultdict(list))
        for old in commits_of(history, LogQuery((self._onto,), (self._known,), parents_max=1)):
            history.spend()
            growth = self._growths.get(old) or self._measured(self._changes(old, history, only))
            found[frozenset(growth)][frozenset(growth.items())].append(old)
        return found

    def may_skip(self, commit: bytes, tree: bytes) -> bool:
        """Returns whether a rebase may skip a commit that has an equivalent on the target branch
        (`copies`), without losing its change.

        It can if `tree` has the change, or if the target itself has changed those lines again. A
        change that still applies was undone, and only the author knows whether it is wanted.
        """
        follows_replayed = self._follows_replayed(commit)
        before, at = self._before(commit), self._moves.at
        made = self._merge(self._trials, before, tree, self._objects.tree_of(commit))
        if isinstance(made, bytes) or follows_replayed:
            return made == tree
        # A conflict in one file must not hide that another file was reverted.
        return all(at(tree, path) != at(before, path) for path in self._paths(commit))

    def _follows_replayed(self, commit: bytes) -> bool:
        """Returns whether a commit changes a file that a replayed commit has changed. Its other
        paths then count as such too, because it may rename that file."""
        if follows := not self._replayed_paths.isdisjoint(self._paths(commit)):
            self._replayed_paths.update(self._paths(commit))
        return follows

    @functools.cached_property
    def copies(self) -> dict[bytes, bytes]:
        """Maps each commit being rebased to an equivalent commit that the target branch already has
        (same author, time and change), if there is one.
        """
        found: dict[bytes, bytes] = {}
        tree_of, own = self._objects.tree_of, defaultdict(list)
        for commit in filter(self._paths, self._commits):
            own[self._author(commit)].append(commit)
        query = LogQuery((self._onto,), (self._known,), parents_max=1)
        for old in commits_of(self._objects.history, query):
            for commit in own.get(self._author(old), ()):
                is_alike = commit not in found and self._growth(commit) == self._growth(old)
                if is_alike and self._has(tree_of(old), self._before(commit), tree_of(commit)):
                    found[commit] = old
                    break
        return found

    def _author(self, commit: bytes) -> bytes:
        """Returns the author and the time, without the zone, which a copy may have lost."""
        line = commit_text(self._objects.get(commit)[1], len(commit)).author or b""
        return line.rpartition(b" ")[0]

    def _series(self, commits: Sequence[bytes], tree: bytes, made: bytes | list[Conflict]) -> int:
        """Returns the length of the shortest series at the start of `commits` whose result `tree`
        has, or 0. `made` is the outcome of the first commit alone."""
        start, touched = self._before(commits[0]), set(self._paths(commits[0]))
        differing = self._differing(tree, made) & touched
        for count, (parent, commit) in enumerate(itertools.pairwise(commits), 2):
            end = self._objects.tree_of(commit)
            if end == start or self._objects.parents_of(commit) != [parent]:
                break
            touched.update(self._paths(commit))
            differing.difference_update(self._paths(commit))
            if differing:
                continue
            made = self._merge(self._trials, start, tree, end)
            if made == tree:
                # The sum hides a commit that takes back an earlier one, which `tree` may have.
                steps = map(self._before, commits[1:count])
                return count if all(self._has(tree, step, end) for step in steps) else 0
            differing = self._differing(tree, made) & touched
        return 0

    def _warn_of_revert(self, commit: bytes) -> None:
        """Warns if the target had the change, alone or squashed with those before, and lost it."""
        if not any(map(self._were_changed_together, (self._total_paths, self._paths(commit)))):
            return
        for earlier in self._not_in_total:
            self._total.update(self._growth(earlier))
        self._not_in_total.clear()

        tree_of = self._objects.tree_of
        after = tree_of(commit)
        for first, growth in {self._commits[0]: self._total, commit: self._growth(commit)}.items():
            before = self._before(first)
            moved = {self._moves.new_paths.get(path, path): size for path, size in growth.items()}
            alike = dict.fromkeys(
                old
                for wanted in (growth, moved)
                for old, grown in self._changers.get(next(iter(wanted), b""), {}).items()
                if wanted.items() <= grown.items()
            )
            for old in list(alike)[: self._merges_left]:
                self._merges_left -= 1
                had = self._has(tree_of(old), before, after)
                if had and not self._has(tree_of(self._onto), before, after):
                    self._undone[commit] = old
                    self.warnings.append(_undoes(commit, old))
                    return

    def _were_changed_together(self, paths: Set[bytes]) -> bool:
        """Returns whether one of the target's commits changes all `paths`, or their new paths."""
        moved = {self._moves.new_paths.get(path, path) for path in paths}
        return any(
            wanted <= grown.keys()
            for wanted in (paths, moved)
            for grown in self._changers.get(next(iter(wanted), b""), {}).values()
        )

    @functools.cached_property
    def _changers(self) -> dict[bytes, dict[bytes, Growth]]:
        """The target's latest own commits, newest first, by the paths that they change."""
        query = LogQuery((self._onto,), (self._known,), first_parent=True)
        commits = commits_of(History(self._objects.packs), query)
        found: dict[bytes, dict[bytes, Growth]] = defaultdict(dict)
        whole, narrow = (History(self._objects.packs, budget=_SEARCH_STEPS_MAX) for _ in range(2))
        only = ExactPaths([*self._moves.versions, *self._moves.new_paths.values()])
        with contextlib.suppress(TooMuchWork):
            for commit in commits:
                try:
                    whole.spend()
                    growth = self._growth(commit, whole)
                except TooMuchWork:  # a large move must not hide the commits before it
                    narrow.spend()
                    growth = self._measured(self._changes(commit, narrow, only))
                for path in growth:
                    found[path][commit] = growth
        return found

    @functools.cached_property
    def _moves(self) -> TargetMoves:
        history, start = self._objects.history, self._before(self._commits[0])
        changes = (change for commit in self._commits for change in self._own_changes(commit))
        return TargetMoves(history, start, self._objects.tree_of(self._onto), changes)

    @functools.cached_property
    def _taken(self) -> dict[bytes, bytes]:
        """Finds the files that the replayed commits add, but the target already had and has moved.

        Returns the new path for each old path.
        """
        moves, tree_of = self._moves, self._objects.tree_of
        start, onto = self._before(self._commits[0]), tree_of(self._onto)
        removed = defaultdict(list)
        for path, versions in moves.versions.items():
            if not (moves.at(start, path) or moves.at(onto, path)):
                olds = list(self._changers.get(path, ()))
                # Before an earlier removal, the path held another file.
                held = itertools.takewhile(bool, (moves.at(tree_of(old), path) for old in olds[1:]))
                if not versions.isdisjoint(held):
                    removed[olds[0]].append(path)
        found: dict[bytes, bytes] = {}
        for old, paths in removed.items():
            found |= moves.follow(self._before(old), tree_of(old), paths)
        moves.new_paths |= found
        return found

    def _moved_additions(self, before: bytes, tree: bytes, after: bytes) -> dict[bytes, bytes]:
        """Returns where `tree` has the `_taken` files that are new in `after`."""
        at = self._moves.at
        changes = self._objects.changes(before, after) if self._taken else []
        return {
            change.path: new
            for change in changes
            if change.old is None and (new := self._taken.get(change.path))
            if at(tree, new) and not (at(tree, change.path) or at(before, new) or at(after, new))
        }

    def _merge(
        self, trees: ThreeWay, before: bytes, tree: bytes, after: bytes
    ) -> bytes | list[Conflict]:
        """Merges a change into `tree`, with its new files at the paths that `tree` has for them."""
        if moved := self._moved_additions(before, tree, after):
            files: dict[bytes, Entry | None] = dict.fromkeys(moved)
            for change in changed_paths(self._objects.history, None, after, ExactPaths(moved)):
                assert change.new is not None
                files[moved[change.path]] = change.new.mode, change.new.oid
            renamed, in_the_way = rewritten(self._objects, after, files)
            after = after if in_the_way else renamed
        return trees.merge(before, tree, after, known=self._moves, moved=moved)

    def _has(self, tree: bytes, before: bytes, after: bytes) -> bool:
        return self._merge(self._trials, before, tree, after) == tree

    def _differing(self, tree: bytes, made: bytes | list[Conflict]) -> set[bytes]:
        """Returns the paths that a merge changes or refuses, with their old paths."""
        found: Sequence[Change | Conflict] = (
            self._objects.changes(tree, made) if isinstance(made, bytes) else made
        )
        paths = {one.path for one in found}
        return paths | {old for old, new in self._moves.new_paths.items() if new in paths}

    def _before(self, commit: bytes) -> bytes:
        return self._parent_tree(commit) or self._objects.add(TREE, b"")

    def _parent_tree(self, commit: bytes) -> bytes | None:
        parents = self._objects.parents_of(commit)
        return self._objects.tree_of(parents[0]) if parents else None

    def _growth(self, commit: bytes, history: History | None = None) -> Growth:
        if commit not in self._growths:
            changes = self._changes(commit, history) if history else self._own_changes(commit)
            self._growths[commit] = self._measured(changes)
        return self._growths[commit]

    def _paths(self, commit: bytes) -> frozenset[bytes]:
        """Returns the paths that a replayed commit changes."""
        if commit not in self._paths_by_commit:
            self._paths_by_commit[commit] = frozenset(c.path for c in self._own_changes(commit))
        return self._paths_by_commit[commit]

    def _own_changes(self, commit: bytes) -> Sequence[Change]:
        """Like `_changes`, but cached, and without a limit on the work."""
        return self._objects.changes(self._parent_tree(commit), self._objects.tree_of(commit))

    def _changes(
        self, commit: bytes, history: History, only: PathFilter | None = None
    ) -> list[Change]:
        changes = changed_paths(
            history, self._parent_tree(commit), self._objects.tree_of(commit), only
        )
        history.spend(len(changes))
        return changes

    def _measured(self, changes: Sequence[Change]) -> Growth:
        return {change.path: self._size(change.new) - self._size(change.old) for change in changes}

    def _size(self, side: Side | None) -> int:
        return self._objects.size(side.oid) if side and side.is_regular else 0


def _undoes(commit: bytes, original: bytes) -> str:
    return (
        f"commit {commit.hex()[:12]} undoes a revert, or repeats what has moved: the target had "
        f"its change in {original.hex()[:12]}, and no longer has it at that place"
    )
