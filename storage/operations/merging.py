"""Merges, cherry-picks, reverts and rebases.

This module chooses the commits to merge and writes the new commits.
`storage/operations/threeway.py` merges the trees.
"""

import contextlib
import re
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TypedDict

from msgspec import Struct

from quorepo.storage.errors import InvalidArgument, LimitExceeded, Rejected
from quorepo.storage.failpoints import failpoint
from quorepo.storage.history.log.log_walk import LogQuery, commits_of
from quorepo.storage.history.log.merge_base import merge_bases
from quorepo.storage.history.rules.signed_commits import is_by_server
from quorepo.storage.history.text.commit_text import commit_text
from quorepo.storage.history.text.encodings import in_utf8
from quorepo.storage.operations.carried_edits import FileRule
from quorepo.storage.operations.clones import (
    WRITE_LFS_FILE,
    check_checkout,
    check_pointers,
    dirty_files,
    has_pointer,
)
from quorepo.storage.operations.conflicts import Conflict, Resolved, Texts, first_warnings
from quorepo.storage.operations.content_merges import ContentMerger
from quorepo.storage.operations.new_objects import NewObjects
from quorepo.storage.operations.portability import unportable_paths
from quorepo.storage.operations.replays import Replay
from quorepo.storage.operations.threeway import ThreeWay
from quorepo.storage.packs.packfile import TREE

_TO_REAPPLY = "rebase in a clone to skip it, or set reapply_cherry_picks to apply it again"
_CONFLICTS_MAX = 1000
_BASE_MERGES_MAX = 200  # where histories cross again and again
_CHANGE_ID = re.compile(rb"^change-id (.*)", re.MULTILINE)
NOBODY = b"quorepo <check@quorepo.invalid> 0 +0000"  # makes the commit that a check discards


class OperationResponse(TypedDict, total=False):
    """The response to the client of a commit, tag or merge operation; ids are hex.

    The log stores it as JSON for repeated requests, so the keys must not change.
    """

    commit: str
    tree: str
    oid: str
    target: str
    created: bool
    outcome: str
    replayed: int
    dropped: int
    warnings: list[str]


_TipAndResponse = tuple[bytes, OperationResponse]


class Merge(Struct, tag=True):
    """The operation that merges `theirs` into `ours`."""

    ours: bytes
    theirs: bytes
    mode: str  # any, ff, commit, squash
    author: bytes
    committer: bytes
    message: bytes
    allow_unrelated: bool = False
    resolved: Resolved | None = None
    checks_folders: bool = False  # as in `ThreeWay`


class Pick(Struct, tag=True):
    """The operation that cherry-picks `commit` onto `ours`, or with `revert` undoes it."""

    ours: bytes
    commit: bytes
    mainline: int
    revert: bool
    author: bytes
    committer: bytes
    message: bytes
    allow_empty: bool
    resolved: Resolved | None = None
    checks_folders: bool = False  # as in `ThreeWay`


class Rebase(Struct, tag=True):
    """The operation that replays the commits of `ours` that `upstream` lacks on top of `onto`."""

    ours: bytes
    onto: bytes
    upstream: bytes
    committer: bytes
    commits_max: int
    checks_folders: bool = False  # as in `ThreeWay`
    checks_reverts: bool = False  # refuses a commit that undoes a revert of `onto`


class Conflicts(Struct, tag=True):
    """The result of a merge, cherry-pick or rebase in which `commit` conflicts.

    `count` is the total number of conflicts. `first` lists the first of them, sorted by path.
    """

    commit: bytes
    first: list[Conflict]
    count: int
    bases: list[bytes] = []  # only a check of a merge names them
    warnings: list[str] = []


class CleanMerge(Struct, tag=True):
    """The result of a merge's dry run without conflicts: the merge bases, the new tip and tree, and
    the response for the client.
    """

    bases: list[bytes]
    tip: bytes
    tree: bytes
    answer: OperationResponse


class _Conflicted(Exception):
    def __init__(self, commit: bytes, found: list[Conflict]) -> None:
        super().__init__("conflict")
        self.conflicts = Conflicts(commit, found[:_CONFLICTS_MAX], len(found))


class _Merger:
    def __init__(
        self, objects: NewObjects, folder: Path, texts: Texts | None,
        file_rules: Sequence[FileRule], checks_folders: bool,
    ) -> None:  # fmt: skip
        self.objects = objects
        self._texts = texts
        self._history = objects.stored
        self.contents = ContentMerger(folder)
        self.trees = ThreeWay(objects, self.contents, file_rules, checks_folders=checks_folders)
        self._bases: dict[tuple[bytes, ...], list[bytes]] = {}
        self._base_merges_left = _BASE_MERGES_MAX

    def bases(self, one: bytes, *others: bytes) -> list[bytes]:
        key = (one, *others)
        if key not in self._bases:
            self._bases[key] = merge_bases(self._history, one, others)
        return self._bases[key]

    def merged(self, ours: bytes, theirs: bytes, resolved: Resolved | None = None) -> bytes:
        """The tree of a merge of two commits. Raises _Conflicted."""
        tree_of = self.objects.tree_of
        base = self._base_tree(self.bases(ours, theirs), tree_of(ours))
        return self.applied(base, tree_of(ours), tree_of(theirs), theirs, resolved)

    def _base_tree(self, bases: list[bytes], work_tree: bytes) -> bytes:
        """Returns the ancestor tree of a merge. Like git, merges several bases, oldest first."""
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
            below = self._base_tree(self.bases(commit, *merged), work_tree)
            tree = self.trees.merge_bases(below, tree, self.objects.tree_of(commit), work_tree)
            merged.append(commit)
        return tree

    def applied(
        self, ancestor: bytes, ours: bytes, theirs: bytes, commit: bytes,
        resolved: Resolved | None = None,
    ) -> bytes:  # fmt: skip
        """Merges the trees `ours` and `theirs` with the base `ancestor`. Raises _Conflicted."""
        made = self.trees.merge(ancestor, ours, theirs, resolved, self._texts)
        if not isinstance(made, bytes):
            raise _Conflicted(commit, made)
        if resolved:
            # If no side has a pointer, taking one brings no new bytes, and warns as a move does.
            paths = [
                one.path
                for one in resolved.resolutions
                if one.choice == "content"
                or any(has_pointer(self._history, side, one.path) for side in (ours, theirs))
            ]
            check_pointers(
                self.objects, made, paths, None, [ours, theirs],
                next_step=f"take a side that has a pointer, or delete it; then {WRITE_LFS_FILE}",
            )  # fmt: skip
        self.trees.check_carried_edits()
        return made

    def parent_tree(self, commit: bytes, mainline: int) -> bytes:
        """The tree to compare a commit with. Raises InvalidArgument."""
        parents = self.objects.parents_of(commit)
        if len(parents) > 1 and not mainline:
            raise InvalidArgument(f"commit {commit.hex()} is a merge: mainline is needed")
        if mainline > max(1, len(parents)):
            raise InvalidArgument(f"commit {commit.hex()} has no parent number {mainline}")
        if not parents:
            return self.empty_tree()
        return self.objects.tree_of(parents[max(0, mainline - 1)])

    def empty_tree(self) -> bytes:
        """A tree without entries."""
        return self.objects.add(TREE, b"")

    def commits_behind(self, tip: bytes, upstream: bytes) -> list[bytes]:
        """Returns the commits of `upstream..tip`, parents before their children."""
        query = LogQuery((tip,), (upstream,), topological=True)
        return list(commits_of(self._history, query))[::-1]

    def underlying(self, copied: list[bytes], onto: bytes) -> list[bytes]:
        """Returns the ancestors whose signatures must be verified before the server signs `copied`.

        A user signs a whole tree. The server signs only a change, into which a rename can carry
        unsigned files from an ancestor.
        """
        if self.objects.signer and any(is_by_server(self.objects.get(oid)[1]) for oid in copied):
            return self.commits_behind(copied[-1], onto)
        return []


def _merge(merger: _Merger, spec: Merge) -> _TipAndResponse:
    """Merges in the requested mode. Returns the branch's new tip and the answer."""
    ours, theirs, mode = spec.ours, spec.theirs, spec.mode
    bases = merger.bases(ours, theirs)

    # If one side contains the other, nothing conflicts, so any resolution is refused.
    if spec.resolved and (theirs in bases or ours in bases):
        spec.resolved.check_paths(())
    if theirs in bases:
        return ours, {"outcome": "up_to_date", "commit": ours.hex()}
    if ours in bases and mode in ("any", "ff"):
        return theirs, {"outcome": "fast_forward", "commit": theirs.hex()}

    if not bases and not spec.allow_unrelated:
        raise Rejected(
            "refusing to merge unrelated histories",
            next_step="set allow_unrelated_histories to allow that",
            needs_field="allow_unrelated_histories",
        )
    if mode == "ff":
        raise Rejected("the branch can't be fast-forwarded", next_step="merge with a commit")
    if not spec.author:
        raise InvalidArgument("author is required: a commit has to be made", needs_field="author")

    tree = merger.merged(ours, theirs, spec.resolved)
    if mode == "squash" and tree == merger.objects.tree_of(ours):
        merger.trees.warnings.append("the squash changes nothing, so its commit is empty")

    parents = [ours] if mode == "squash" else [ours, theirs]
    # A squash copies the changes of their commits, so the signer must know those commits.
    is_copy = merger.objects.signer and mode == "squash"
    commit = merger.objects.add_commit(
        tree, parents, spec.author, spec.committer, spec.message,
        copied=merger.commits_behind(theirs, ours) if is_copy else (),
        is_derived=not (spec.resolved and spec.resolved.resolutions),
    )  # fmt: skip
    return commit, {"outcome": "commit", "commit": commit.hex()}


def _pick(merger: _Merger, spec: Pick) -> _TipAndResponse:
    """Cherry-picks or reverts a commit. Returns the new commit's id and the answer."""
    ours, commit = spec.ours, spec.commit
    old_tree, tree = merger.objects.tree_of(ours), merger.objects.tree_of(commit)
    parent = merger.parent_tree(commit, spec.mainline)
    before, after = (tree, parent) if spec.revert else (parent, tree)
    made = merger.applied(before, old_tree, after, commit, spec.resolved)
    if made == old_tree and not spec.allow_empty:
        raise Rejected(
            "the commit would change nothing",
            next_step="set allow_empty to allow that",
            needs_field="allow_empty",
        )
    author, message, encoding = _author_and_message(merger.objects, commit, spec.revert)
    if spec.revert:
        subject = message.split(b"\n", 1)[0]
        message = b'Revert "%b"\n\nThis reverts commit %b.\n' % (subject, commit.hex().encode())
        author = spec.author
    message = spec.message or message
    copied = [] if spec.revert else [commit]
    parents = merger.objects.parents_of(commit)
    if copied and parents[1:] and merger.objects.signer:  # a merge brings its side's changes
        copied = merger.commits_behind(commit, parents[spec.mainline - 1])
    new = merger.objects.add_commit(
        made, [ours], author, spec.committer, message, encoding,
        copied=copied + merger.underlying(copied, ours),
        # A revert brings back content of a parent, which nobody may have signed.
        is_derived=not (spec.revert or (spec.resolved and spec.resolved.resolutions)),
    )  # fmt: skip
    return new, {"commit": new.hex(), "tree": made.hex()}


def _rebase(merger: _Merger, spec: Rebase, conflict: _Conflicted | None = None) -> _TipAndResponse:
    """Rebases a branch. Returns its new tip and the answer.

    If a commit conflicts and the target has copies of some commits, a second pass skips those.
    `conflict` is then the first pass's conflict, which is raised if skipping would lose a change.
    """
    ours, onto, upstream = spec.ours, spec.onto, spec.upstream
    commits = merger.commits_behind(ours, upstream)
    if len(commits) > spec.commits_max:
        raise LimitExceeded(
            f"{len(commits)} commits to replay, api.rebase_commits_max is {spec.commits_max}",
            limit="api.rebase_commits_max",
        )

    # A branch without merges that is on top of the target already keeps its commits.
    parents = {commit: len(merger.objects.parents_of(commit)) for commit in commits}
    linear = all(count == 1 for count in parents.values())
    if upstream == onto and linear and onto in merger.bases(ours, onto):
        return ours, {"commit": ours.hex(), "replayed": 0, "dropped": 0}

    tip, tree = onto, merger.objects.tree_of(onto)
    underlying = merger.underlying(commits, onto)
    commits = [commit for commit in commits if parents[commit] <= 1]  # merges are left out
    replay = Replay(merger.objects, merger.contents, commits, onto, ours, {})

    replayed = dropped = 0
    for index, commit in enumerate(commits):
        made = None
        if conflict is None or commit not in replay.copies:
            made = replay.apply(merger.trees, index, tree)
        elif not replay.may_skip(commit, tree):
            merger.trees.warnings[:] = conflict.conflicts.warnings
            raise conflict
        if made is None:  # skipped, or the tree has its change already
            dropped += 1
            continue

        if not isinstance(made, bytes):
            found = _Conflicted(commit, made)
            if conflict or not replay.copies:
                raise found
            # This pass's warnings stay with its conflict; the second pass has its own.
            found.conflicts.warnings = merger.trees.warnings.copy()
            merger.trees.warnings[:] = [
                f"skipped commit {one.hex()[:12]}: the target took it as {copy.hex()[:12]}, "
                "and may have changed it since"
                for one, copy in replay.copies.items()
            ]
            return _rebase(merger, spec, found)

        if spec.checks_reverts:
            replay.check_not_undone(commit, _TO_REAPPLY, needs_field="reapply_cherry_picks")

        author, message, encoding = _author_and_message(merger.objects, commit)
        copied = [commit] if replayed else [commit, *underlying]  # the others descend from it
        tip = merger.objects.add_commit(
            made, [tip], author, spec.committer, message, encoding,
            change_id=_change_id(merger.objects, commit), copied=copied, is_derived=True,
        )  # fmt: skip
        tree = made
        replayed += 1

    merger.trees.warnings[:0] = replay.warnings
    return tip, {"commit": tip.hex(), "replayed": replayed, "dropped": dropped}


def combine(
    objects: NewObjects,
    spec: Merge | Pick | Rebase,
    folder: Path,
    file_rules: Sequence[FileRule] = (),
) -> _TipAndResponse | Conflicts:
    """Runs a merge, cherry-pick or rebase, and adds the new commits to `objects`; returns the new
    tip and the response, or the conflicts.

    Raises PermissionDenied if a rename carries an edit into the files of one of `file_rules`.
    """
    with _merger(objects, spec, folder, file_rules=file_rules) as merger:
        return _combine(merger, spec)


def check_merge(
    objects: NewObjects, spec: Merge | Pick, folder: Path, texts: Texts | None = None
) -> CleanMerge | Conflicts:
    """Tries a merge or cherry-pick as a dry run, with the same code as the real one (`combine`), so
    that the two cannot disagree.
    """
    with _merger(objects, spec, folder, texts) as merger:
        made = _combine(merger, spec)
        bases = merger.bases(spec.ours, spec.theirs) if isinstance(spec, Merge) else []
        if isinstance(made, Conflicts):
            made.bases = bases
            return made
        tip, answer = made
        return CleanMerge(bases, tip, objects.tree_of(tip), answer)


def _combine(merger: _Merger, spec: Merge | Pick | Rebase) -> _TipAndResponse | Conflicts:
    try:
        match spec:
            case Merge():
                tip, answer = _merge(merger, spec)
            case Pick():
                tip, answer = _pick(merger, spec)
            case Rebase():
                tip, answer = _rebase(merger, spec)
    except _Conflicted as error:
        error.conflicts.warnings = first_warnings(merger.trees.warnings)
        return error.conflicts
    warnings = first_warnings(merger.trees.warnings)
    objects, history = merger.objects, merger.objects.history
    if tip != spec.ours:
        start = objects.tree_of(spec.onto if isinstance(spec, Rebase) else spec.ours)
        tree = objects.tree_of(tip)
        changed = {
            change.path: (change.new.mode, change.new.oid) if change.new else None
            for change in objects.changes(start, tree)
        }
        check_checkout(objects, changed)
        warnings += dirty_files(history, tree, changed, _branch_tree(objects, spec))
        warnings += unportable_paths(history, start, tree)
    if warnings:
        answer["warnings"] = warnings
    objects.keep_only(tip)
    return tip, answer


def _branch_tree(objects: NewObjects, spec: Merge | Pick | Rebase) -> bytes | None:
    """Returns the tree of the branch that is merged or rebased; None for a single commit."""
    if isinstance(spec, Pick):
        return None
    return objects.tree_of(spec.theirs if isinstance(spec, Merge) else spec.ours)


@contextlib.contextmanager
def _merger(
    objects: NewObjects,
    spec: Merge | Pick | Rebase,
    folder: Path,
    texts: Texts | None = None,
    file_rules: Sequence[FileRule] = (),
) -> Iterator[_Merger]:
    """Yields a merger whose scratch `folder` is removed after the block."""
    try:
        yield _Merger(objects, folder, texts, file_rules, spec.checks_folders)
        failpoint("operations.merge.before_keep")
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _change_id(objects: NewObjects, commit: bytes) -> bytes:
    """Returns the header by which Jujutsu recognizes a rebased commit; empty if there is none.

    A rebase copies no other unknown header, because it may be a signature or describe the old tree.
    """
    found = _CHANGE_ID.search(objects.get(commit)[1].partition(b"\n\n")[0])
    return found[1] if found else b""


def _author_and_message(
    objects: NewObjects, commit: bytes, may_lack_author: bool = False
) -> tuple[bytes, bytes, bytes]:
    """Returns a commit's (author as `Name <mail> seconds +hhmm`, message, encoding).

    Converts them to UTF-8, as git does (pretty.c, logmsg_reencode()).
    `encoding` is empty for UTF-8, and where a commit names none; what can't be converted stays as
    it is, with its encoding. Raises Rejected for a commit without an author, as git does.
    """
    text = commit_text(objects.get(commit)[1], len(commit))
    if text.author is None and not may_lack_author:
        raise Rejected(
            f"commit {commit.hex()} has no author, so it cannot be copied",
            next_step="merge or squash it instead",
        )
    author, message, encoding = text.author or b"", text.message, text.encoding.partition(b"\n")[0]
    if not encoding:
        return author, message, b""
    if in_utf8(encoding, b"<>") != [b"<>"]:  # UTF-16 would garble the author, whose syntax is ASCII
        return author, message, encoding
    words = in_utf8(encoding, author, message)
    if words and b"\n" not in words[0] and not any(b"\0" in part for part in words):
        return words[0], words[1], b""
    return author, message, encoding
