"""Finds the version of one file in a commit, and in the clean merge of several commits.

A merge has changed a file if its version is not the one that a three-way merge gives. So taking one
parent's outdated version is a change. Several merge bases are merged first, as git does, because
accepting any one of them would let a criss-cross merge undo a change. Renames are not followed.
"""

import enum
import functools
from collections.abc import Callable, Sequence
from typing import Final

from quorepo.storage.git.objects.tree_modes import FOLDER, ModeAndId
from quorepo.storage.history.history_source import History
from quorepo.storage.history.log.merge_base import merge_bases

_NESTED_BASES_MAX: Final = 50


class Conflict(enum.Enum):
    """The marker for a file that conflicts when several commits are merged. It equals no
    version.
    """

    CONFLICT = enum.auto()


type File = ModeAndId
type Version = File | None  # None: there is no file at the path
type Merged = Version | Conflict
type MergeFiles = Callable[[File, File, File], File | Conflict]  # base, ours, theirs


class FileVersions:
    """Looks up the (mode, blob id) that a file has in a commit, or would have in a merge of several
    commits. Without `merge_files`, changes of both sides conflict.
    """

    def __init__(self, history: History, merge_files: MergeFiles | None = None) -> None:
        self._history = history
        self._merge_files = merge_files
        self._bases = functools.cache(functools.partial(merge_bases, history))
        self._merged_bases: dict[tuple[tuple[bytes, ...], bytes], Merged] = {}

    def in_commit(self, commit: bytes, path: bytes) -> Version:
        """Returns (mode, id) of the file at `path` in a commit; None if there is no file."""
        entry = self._history.entry(self._history.commit(commit).tree, path.split(b"/"))
        return None if entry is None or entry[0] == FOLDER else entry

    def merged(self, commits: Sequence[bytes], path: bytes, depth: int = 0) -> Merged:
        """Returns the version of a file in the merge of these commits; None if there are no
        commits.
        """
        result: Merged = self.in_commit(commits[0], path) if commits else None
        for count, commit in enumerate(commits[1:], 1):
            theirs = self.in_commit(commit, path)
            if theirs != result:
                base = self._in_base(commit, tuple(commits[:count]), path, depth)
                result = self._three_way(base, result, theirs)
        return result

    def has_own_change(self, commit: bytes, other: bytes, path: bytes) -> bool:
        """Returns whether `commit` has changed the file since its merge base with `other`."""
        return self.in_commit(commit, path) != self._in_base(commit, (other,), path, 0)

    def _in_base(self, commit: bytes, others: tuple[bytes, ...], path: bytes, depth: int) -> Merged:
        if depth >= _NESTED_BASES_MAX:
            return Conflict.CONFLICT

        bases = tuple(self._bases(commit, others))
        if (bases, path) not in self._merged_bases:
            self._merged_bases[bases, path] = self.merged(bases, path, depth + 1)
        return self._merged_bases[bases, path]

    def _three_way(self, base: Merged, ours: Merged, theirs: Version) -> Merged:
        if isinstance(base, Conflict) or isinstance(ours, Conflict):
            return Conflict.CONFLICT
        if base == ours:
            return theirs
        if base == theirs:
            return ours
        if base and ours and theirs and self._merge_files:
            return self._merge_files(base, ours, theirs)
        return Conflict.CONFLICT
