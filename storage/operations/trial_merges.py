"""Merges two commits without storing the result, so that a comparison can show what merging them
would change.

A diff from a merge base can lack changes that a merge makes: the merge uses all bases, and
follows renames.
"""

from pathlib import Path

from msgspec import Struct

from quorepo.storage.errors import Rejected
from quorepo.storage.history.history_jobs import Query
from quorepo.storage.history.history_source import History, UnstoredTree
from quorepo.storage.operations.conflicts import Conflict
from quorepo.storage.operations.merging import NOBODY, Conflicts, Merge, check_merge
from quorepo.storage.operations.new_objects import NewObjects

_MERGED_BYTES_MAX = 8 * 1024 * 1024  # of the new trees and blobs, which the edge holds
_OBJECT_BYTES = 100  # for an object's id and type
_CONFLICTS_MAX = 100


class Trial(Struct):
    """The result of merging two commits in memory, to preview a merge: the merged tree, or the
    conflicts. Without `merged`, it has conflicts or exceeded its budget.
    """

    merged: UnstoredTree | None = None
    conflict_count: int = 0
    conflicts: list[Conflict] = []  # the first ones
    warnings: list[str] = []


class TryMerge(Query[Trial]):
    """The job that merges the commit `head` into `base` as the API's merge would.

    Where that merge would be refused, the first warning says why.
    """

    label = "trial_merge"
    starts_in = "worker"
    base: bytes
    head: bytes
    folder: Path  # the merge creates and removes it

    def answer(self, history: History) -> Trial:
        """Merges two commits without storing the result, for a comparison to show."""
        objects = NewObjects(history.objects)
        merge = Merge(self.base, self.head, "any", NOBODY, NOBODY, b"", checks_folders=True)
        try:
            found = check_merge(objects, merge, self.folder)
        except Rejected as refusal:
            if refusal.reason != Rejected.reason:  # a limit or a failure, and no fault of the merge
                raise
            return Trial(warnings=[f"the API refuses this merge, because {refusal.message}"])

        if isinstance(found, Conflicts):
            return Trial(None, found.count, found.first[:_CONFLICTS_MAX], found.warnings)

        trial, made = Trial(warnings=found.answer.get("warnings", [])), objects.made
        if sum(len(content) + _OBJECT_BYTES for _, content in made.values()) <= _MERGED_BYTES_MAX:
            trial.merged = UnstoredTree(found.tree, dict(made))
        return trial

    def abandoned_files(self) -> list[Path]:
        """Returns the files to delete if the job's worker is killed."""
        return [self.folder]
