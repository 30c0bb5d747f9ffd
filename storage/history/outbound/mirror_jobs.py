"""The worker jobs that split a push mirror's work into pushes that its remote accepts."""

from collections.abc import Sequence

from quorepo.storage.git.tables.walk import commits_between
from quorepo.storage.history.history_jobs import Query
from quorepo.storage.history.history_source import History
from quorepo.storage.history.revisions import peel
from quorepo.storage.packs.packfile import COMMIT


class PushSteps(Query[list[bytes]]):
    """The query that splits a large push to a mirror into steps: the intermediate values of the
    remote's ref between `old` and `tip`.

    `held` has the values of all the remote's refs. If the whole change is a fast-forward, each step
    is one too.
    """

    label = "mirror_steps"
    starts_in = "worker"
    has_long_result = True
    tip: bytes
    old: bytes | None
    held: list[bytes]

    def answer(self, history: History) -> list[bytes]:
        """Returns the commits through which a mirror's remote ref can be pushed step by step,
        oldest first and ending with the new tip.
        """
        steps = [self.tip]
        if history.objects.object_type(self.tip) != COMMIT:
            return steps

        held = filter(None, (_commit_of(history, oid) for oid in self.held))
        usable = set(commits_between(history.reader, steps, held).new)
        old = self.old and _commit_of(history, self.old)
        if old and self.tip in (later := _descendants(history, steps, old)):
            usable &= later

        while parent := next((p for p in history.commit(steps[-1]).parents if p in usable), None):
            steps.append(parent)
        return steps[::-1]


class TipsContaining(Query[set[bytes]]):
    """The query for those of `tips` whose history contains the commit `oid`; a tag is peeled to its
    commit.
    """

    label = "mirror_tips"
    starts_in = "worker"
    oid: bytes
    tips: list[bytes]

    def answer(self, history: History) -> set[bytes]:
        """Returns the query's tips whose history contains the given commit, or a tag's commit."""
        if (commit := _commit_of(history, self.oid)) is None:
            return set()

        commits = {tip: _commit_of(history, tip) for tip in self.tips}
        later = _descendants(history, list(filter(None, commits.values())), commit)
        return {tip for tip, own in commits.items() if own in later}


def _commit_of(history: History, oid: bytes) -> bytes | None:
    """Returns the commit that an object leads to; None if it is not stored, or leads to none."""
    if oid not in history.objects:
        return None
    peeled, kind = peel(history, oid)
    return peeled if kind == COMMIT else None


def _descendants(history: History, tips: Sequence[bytes], commit: bytes) -> set[bytes]:
    """Returns a commit and its descendants in the history of the tips."""
    found = {commit}
    for oid in reversed(commits_between(history.reader, tips, [commit]).new):
        if not found.isdisjoint(history.commit(oid).parents):
            found.add(oid)
    return found
