"""Resolves `@{before}` and `@{after}`, the names for the tips before and after a pending push, with
which a callback lists its new commits.

Each stands for many commits, so a page token does not hold them: a preview never changes.
"""

from collections.abc import Sequence

from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.errors import InvalidArgument
from quorepo.storage.history.history_source import History

AFTER = b"@{after}"  # among the revisions: all refs as they would be
BEFORE = b"@{before}"  # among the exclusions: all refs as they are


def preview_ends(
    history: History, view: RepositoryView, revisions: Sequence[bytes], exclusions: Sequence[bytes]
) -> tuple[list[bytes], list[bytes]]:
    """Expands `@{after}` to the tips that a pending push adds, and `@{before}` to the tips before
    it. Hidden refs do not count.

    Raises:
        InvalidArgument: the view is no preview.
    """
    if AFTER not in revisions and BEFORE not in exclusions:
        return [], []
    if not view.is_preview:
        raise InvalidArgument("@{after} and @{before} need the token that a callback was sent")
    history.spend(len(view.refs_before) + len(view.refs))
    before = dict.fromkeys(view.refs_before.values() if BEFORE in exclusions else ())
    after = (*view.refs.values(), view.row.detached_head) if AFTER in revisions else ()
    tips = history.reader.roots(oid for oid in after if oid and oid not in before)
    return tips.commits, history.reader.roots(before).commits
