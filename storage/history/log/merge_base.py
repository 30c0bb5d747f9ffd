"""Answers ancestry queries: is-ancestor, merge bases, and which tips contain a commit.

The walks go by generation, highest first, so no commit is visited before its descendants, or twice.
`ancestors.py` has the walk for ancestry, and `diverging.py` that for merge bases.
Source of what a merge base is: git-merge-base(1); git's own walk goes by date and cleans up
afterwards, the results are the same.
"""

from collections.abc import Iterable, Sequence

from quorepo.storage.git.tables.pack_changes import closed_pack_with
from quorepo.storage.history.history_source import History
from quorepo.storage.history.log.diverging import best_common_ancestors
from quorepo.storage.history.log.ranked_walks import reaching


def is_ancestor(history: History, ancestor: bytes, descendant: bytes) -> bool:
    """Returns whether `descendant` reaches `ancestor`; a commit reaches itself."""
    if ancestor == descendant:
        return True
    history.require_commit_graph()
    return history.reaches(descendant, ancestor)


def merge_bases(history: History, one: bytes, rest: Sequence[bytes]) -> list[bytes]:
    """Returns the best common ancestors of `one` and any of `rest` (as if those were merged), the
    newest first: as `git merge-base --all ONE REST...`.
    """
    commit = history.commit
    found = best_common_ancestors(history, [one], rest)
    return sorted(found, key=lambda oid: (-commit(oid).date, -commit(oid).generation, oid))


def containing(history: History, target: bytes, tips: Iterable[bytes]) -> set[bytes]:
    """Returns those of the commits `tips` that reach `target`."""
    history.require_commit_graph()
    commit = history.commit
    oldest = commit(target).generation
    closed = closed_pack_with(history.objects, [target])
    ranks: dict[bytes, int] = {}  # of the commits in the closed pack at which the walk ends
    reached: dict[bytes, int] = {}  # the generations of the others
    pending = list(dict.fromkeys(tips))
    wanted = set(pending)
    while pending:
        oid = pending.pop()
        if oid in reached or oid in ranks:
            continue
        history.spend()
        if closed and (rank := closed[1].rank(oid)) is not None:
            ranks[oid] = rank
            continue
        reached[oid] = commit(oid).generation
        if reached[oid] > oldest:
            pending += commit(oid).parents

    have = {target}
    if closed:
        have |= reaching(history, closed[1], target, ranks)
    for oid in sorted(reached, key=reached.__getitem__):
        if reached[oid] > oldest and not have.isdisjoint(commit(oid).parents):
            have.add(oid)
    return have & wanted
