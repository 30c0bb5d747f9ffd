"""Merges, cherry-picks, reverts and rebases.

Owns the commits: what is merged with what, and who made it. The trees are threeway.py's matter.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from quorepo.storage.errors import InvalidArgument, LimitExceeded, Rejected
from quorepo.storage.failpoints import failpoint
from quorepo.storage.history.history_source import Caches, History
from quorepo.storage.history.log_walk import LogQuery, commits_of
from quorepo.storage.history.merge_base import merge_bases
from quorepo.storage.operations.commit_words import words_of
from quorepo.storage.operations.content_merges import Contents
from quorepo.storage.operations.new_objects import NewObjects
from quorepo.storage.operations.threeway import Conflict, ThreeWay
from quorepo.storage.packs.pack_set import TREE

__all__ = ["KINDS"]

_CONFLICTS_MAX = 1000
_BASE_MERGES_MAX = 200  # where histories cross again and again
_Made = tuple[bytes, dict[str, Any]]


class _Conflicted(Exception):
    def __init__(self, answer: dict[str, Any]) -> None:
        super().__init__("conflict")
        self.answer = answer


class _Merger:
    def __init__(self, objects: NewObjects, folder: Path) -> None:
        self.objects = objects
        self._history = History(objects.packs, Caches())
        self._trees = ThreeWay(objects, Contents(folder))
        self._base_merges_left = _BASE_MERGES_MAX

    def bases(self, one: bytes, *others: bytes) -> list[bytes]:
        return merge_bases(self._history, one, others)

    def merged(self, ours: bytes, theirs: bytes) -> bytes:
        """The tree of a merge of two commits. Raises _Conflicted."""
        tree_of = self.objects.tree_of
        base = self._base_tree(self.bases(ours, theirs))
        return self.applied(base, tree_of(ours), tree_of(theirs), theirs)

    def _base_tree(self, bases: list[bytes]) -> bytes:
        """Where histories cross there are several merge bases: git merges them, oldest first."""
        if not bases:
            return self.empty_tree()
        if len(bases) > self._base_merges_left:
            raise Rejected(
                f"more than {_BASE_MERGES_MAX} merge bases would have to be merged first",
                next_step="merge in a clone, and push",
            )
        self._base_merges_left -= len(bases) - 1
        *rest, first = bases
        tree, merged = self.objects.tree_of(first), [first]
        for commit in reversed(rest):
            below = self._base_tree(self.bases(commit, *merged))
            tree = self._trees.merge_bases(below, tree, self.objects.tree_of(commit))
            merged.append(commit)
        return tree

    def applied(self, ancestor: bytes, ours: bytes, theirs: bytes, commit: bytes) -> bytes:
        """The tree `ours` with what changed from tree `ancestor` to tree `theirs`."""
        made = self._trees.merge(ancestor, ours, theirs)
        if isinstance(made, bytes):
            return made
        raise _conflicted(made, commit)

    def parent_tree(self, commit: bytes, mainline: int) -> bytes:
        """The tree to compare a commit with. Raises InvalidArgument."""
        parents = self.objects.parents_of(commit)
        if len(parents) > 1 and not mainline:
            raise InvalidArgument(f"commit {commit.hex()} is a merge: mainline is needed")
        if mainline > len(parents) or (mainline and len(parents) == 1):
            raise InvalidArgument(f"commit {commit.hex()} has {len(parents)} parents")
        if not parents:
            return self.empty_tree()
        return self.objects.tree_of(parents[max(0, mainline - 1)])

    def empty_tree(self) -> bytes:
        """A tree without entries."""
        return self.objects.add(TREE, b"")

    def commits_behind(self, tip: bytes, upstream: bytes) -> list[bytes]:
        """What `tip` has and `upstream` has not, parents before their children."""
        query = LogQuery((tip,), (upstream,), topological=True)
        return list(commits_of(self._history, query))[::-1]


def _conflicted(found: list[Conflict], commit: bytes) -> _Conflicted:
    sides = sorted(
        (c.path.hex(), *("" if side is None else side.hex() for side in c.sides)) for c in found
    )
    return _Conflicted(
        {
            "conflicts": [list(each) for each in sides[:_CONFLICTS_MAX]],
            "count": len(sides),
            "commit": commit.hex(),
        }
    )


def _raw(spec: Mapping[str, Any], key: str) -> bytes:
    return bytes.fromhex(spec[key])


def _merge(merger: _Merger, spec: Mapping[str, Any]) -> _Made:
    ours, theirs, mode = _raw(spec, "ours"), _raw(spec, "theirs"), spec["mode"]
    bases = merger.bases(ours, theirs)
    if theirs in bases:
        return ours, {"outcome": "up_to_date", "commit": ours.hex()}
    if ours in bases and mode in ("any", "ff"):
        return theirs, {"outcome": "fast_forward", "commit": theirs.hex()}
    if mode == "ff":
        raise Rejected("the branch can't be fast-forwarded", next_step="merge with a commit")
    if not bases:
        raise Rejected("refusing to merge unrelated histories")
    if not spec["author"]:
        raise InvalidArgument("author is required: a commit has to be made")
    tree = merger.merged(ours, theirs)
    parents = [ours] if mode == "squash" else [ours, theirs]
    commit = merger.objects.add_commit(
        tree, parents, _raw(spec, "author"), _raw(spec, "committer"), _raw(spec, "message")
    )
    return commit, {"outcome": "commit", "commit": commit.hex()}


def _check(merger: _Merger, spec: Mapping[str, Any]) -> _Made:
    ours, theirs = _raw(spec, "ours"), _raw(spec, "theirs")
    bases = merger.bases(ours, theirs)
    answer: dict[str, Any] = {
        "bases": [base.hex() for base in bases],
        "up_to_date": theirs in bases,
        "fast_forward": ours in bases,
    }
    answer["tree"] = merger.merged(ours, theirs).hex()
    return ours, answer


def _pick(merger: _Merger, spec: Mapping[str, Any]) -> _Made:
    """A cherry-pick, or with `revert` the opposite."""
    ours, commit = _raw(spec, "ours"), _raw(spec, "commit")
    old_tree, tree = merger.objects.tree_of(ours), merger.objects.tree_of(commit)
    parent = merger.parent_tree(commit, spec["mainline"])
    before, after = (tree, parent) if spec["revert"] else (parent, tree)
    made = merger.applied(before, old_tree, after, commit)
    if made == old_tree and not spec["allow_empty"]:
        raise Rejected("the commit would change nothing", next_step="set allow_empty to want that")
    author, message, encoding = words_of(merger.objects.get(commit)[1])
    if spec["revert"]:
        subject = message.split(b"\n", 1)[0]
        message = b'Revert "%b"\n\nThis reverts commit %b.\n' % (subject, commit.hex().encode())
        author = _raw(spec, "author")
    message = _raw(spec, "message") or message
    new = merger.objects.add_commit(
        made, [ours], author, _raw(spec, "committer"), message, encoding
    )
    return new, {"commit": new.hex(), "tree": made.hex()}


def _rebase(merger: _Merger, spec: Mapping[str, Any]) -> _Made:
    ours, onto, upstream = _raw(spec, "ours"), _raw(spec, "onto"), _raw(spec, "upstream")
    commits = merger.commits_behind(ours, upstream)
    if len(commits) > spec["commits_max"]:
        raise LimitExceeded(
            f"{len(commits)} commits to replay, api.rebase_commits_max is {spec['commits_max']}",
            limit="api.rebase_commits_max",
        )
    parents = {commit: len(merger.objects.parents_of(commit)) for commit in commits}
    linear = all(count == 1 for count in parents.values())
    if upstream == onto and linear and onto in merger.bases(ours, onto):
        return ours, {"commit": ours.hex(), "replayed": 0, "dropped": 0}
    tip, tree, replayed, dropped = onto, merger.objects.tree_of(onto), 0, 0
    for commit in commits:
        if parents[commit] > 1:
            continue
        before, after = merger.parent_tree(commit, 0), merger.objects.tree_of(commit)
        made = merger.applied(before, tree, after, commit)
        if made == tree and before != after:
            dropped += 1
            continue
        author, message, encoding = words_of(merger.objects.get(commit)[1])
        tip = merger.objects.add_commit(
            made, [tip], author, _raw(spec, "committer"), message, encoding
        )
        tree, replayed = made, replayed + 1
    return tip, {"commit": tip.hex(), "replayed": replayed, "dropped": dropped}


def _run(
    function: Callable[[_Merger, Mapping[str, Any]], _Made],
) -> Callable[[NewObjects, Mapping[str, Any], Mapping[str, Any], Path], _Made]:
    def run(
        objects: NewObjects, spec: Mapping[str, Any], repository: Mapping[str, Any], folder: Path
    ) -> _Made:
        folder.parent.mkdir(mode=0o700, exist_ok=True)
        folder.mkdir(mode=0o700)
        try:
            tip, answer = function(_Merger(objects, folder), spec)
            failpoint("operations.merge.before_keep")
            objects.keep_only(tip)
        except _Conflicted as conflict:
            objects.drop()
            return bytes.fromhex(spec["ours"]), conflict.answer
        finally:
            shutil.rmtree(folder, ignore_errors=True)
        return tip, answer

    return run


KINDS = {
    "merge": _run(_merge),
    "check": _run(_check),
    "pick": _run(_pick),
    "rebase": _run(_rebase),
}
