"""Finds what `BASE...HEAD` shows: the changes that a merge of HEAD would make to BASE.

Nothing is stored or cached. The merge reads only the two commits and their ancestors, so its result
reveals nothing new to a visitor who may read both.
"""

import uuid
from collections.abc import Sequence
from typing import NamedTuple

from quorepo.rpc.config.sections import ApiSection, NodeSection
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.features.web.optional_answers import optional_answer
from quorepo.storage.history.history_source import UnstoredTree
from quorepo.storage.history.queries import MergeBases
from quorepo.storage.operations.conflicts import Conflict
from quorepo.storage.operations.trial_merges import Trial, TryMerge

_WAIT_S = 10.0
_UNCHECKED = "the trial merge failed or exceeded its limits, so its warnings are missing"


class DiffSides(NamedTuple):
    """What the compare page diffs: the commit `old` against the tree of a trial merge (`merged`),
    or, without one, against the compared head commit.
    """

    old: bytes
    is_related: bool = True
    merged: UnstoredTree | None = None
    warning: str = ""  # why the diff may lack changes of a merge
    conflicts: Sequence[Conflict] = ()  # the first ones
    conflict_count: int = 0
    merge_warnings: Sequence[str] = ()  # as the API's merge gives them


class MergePreviews:
    """Runs the trial merges of the compare page and its downloads."""

    def __init__(self, history: HistoryReads, api: ApiSection, node: NodeSection) -> None:
        self._history = history
        self._api = api
        self._folder = node.data_dir / "tmp"

    async def of(
        self, view: RepositoryView, base: bytes, head: bytes, dots: bytes, *, warns: bool = False
    ) -> DiffSides:
        """Returns the two sides of the diff for `BASE...HEAD` or `BASE..HEAD`; for three dots it
        tries a merge of `head` into `base`. Two dots and unrelated commits are compared directly.

        With `warns`, it also tries a fast-forward, which only its warnings need.
        """
        query = MergeBases([base, head])
        bases = await self._history.ask(
            view, MergeBases, lambda _: query, lambda _, found: found, self._api.read_timeout_s
        )
        if dots == b".." or not bases:
            return DiffSides(base, is_related=bool(bases))
        if head in bases or (base in bases and not warns):  # there is nothing to merge
            return DiffSides(bases[0])

        job = TryMerge(base, head, self._folder / f"merge-{uuid.uuid4().hex}")
        answer = await optional_answer(self._history, view, job, _WAIT_S)
        trial = answer[0] if answer else Trial()
        if base in bases:
            return DiffSides(base, merge_warnings=trial.warnings if answer else [_UNCHECKED])
        if trial.merged:
            return DiffSides(base, merged=trial.merged, merge_warnings=trial.warnings)
        return DiffSides(
            bases[0],
            warning=_warning(trial.conflict_count, len(bases)),
            conflicts=trial.conflicts,
            conflict_count=trial.conflict_count,
            merge_warnings=trial.warnings,
        )


def _warning(conflict_count: int, base_count: int) -> str:
    cause = "the trial merge failed or exceeded its limits"
    if conflict_count:
        cause = f"the merge has {conflict_count:,} conflict{'s' * (conflict_count > 1)}"
    if base_count > 1:
        cause += f", and the diff uses only one of {base_count:,} merge bases"
    return f"This diff may be incomplete: {cause}. Merge the base into the head, and compare again."
