"""The trial merge behind a comparison, whose result is returned to the caller and never stored.

A diff from a merge base can lack changes that a merge makes: the merge uses all bases, and
follows renames.
"""

from __future__ import annotations

from pathlib import Path

from msgspec import Struct

from quorepo.storage.history.history_jobs import Query
from quorepo.storage.history.history_source import History, UnstoredTree
from quorepo.storage.operations.merging import NOBODY, Conflicts, Merge, check_merge
from quorepo.storage.operations.new_objects import NewObjects

_MERGED_BYTES_MAX = 8 * 1024 * 1024  # of the new trees and blobs, which the edge holds
_OBJECT_BYTES = 100  # for an object's id and type


class Trial(Struct):
    """The result of a trial merge. Without `merged`, it has conflicts or exceeded its budget."""

    merged: UnstoredTree | None = None
    conflict_count: int = 0


class TryMerge(Query[Trial]):
    """The job that merges the commit `head` into `base` as the API's merge would.

    It raises Rejected where that merge would be refused.
    """

    label = "trial_merge"
    starts_in = "worker"
    base: bytes
    head: bytes
    folder: Path  # the merge creates and removes it

    def answer(self, history: History) -> Trial:
        objects = NewObjects(history.objects)
        merge = Merge(self.base, self.head, "any", NOBODY, NOBODY, b"")
        found = check_merge(objects, merge, self.folder)
        if isinstance(found, Conflicts):
            return Trial(conflict_count=found.count)

        made = objects.made
        if sum(len(content) + _OBJECT_BYTES for _, content in made.values()) > _MERGED_BYTES_MAX:
            return Trial()
        return Trial(UnstoredTree(found.tree, dict(made)))

    def abandoned_files(self) -> list[Path]:
        return [self.folder]
