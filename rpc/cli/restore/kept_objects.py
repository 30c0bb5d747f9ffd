"""Checks that the objects which a restore does not upload again are really in the cluster.

A plan assumes that a stored object brings all that it refers to. That is false once a pack is lost,
and a push cannot fill the gap, because it sends only what changed refs need.
"""

from quorepo import Client, errors
from quorepo.cluster.state.machine.lookups.pack_table import live_additions
from quorepo.rpc.cli.common.client import split_message
from quorepo.rpc.cli.restore.repository_plan import Plan
from quorepo.storage.errors import Rejected

_LOSSES = frozenset(("badRef", "damagedPack", "hashMismatch", "missingObject"))  # of fsck
_WAY_OUT = (
    "restore a copy: give a free path with --as, and a moment before the loss with --at; then "
    "rename this repository away, and the copy to its path"
)


def check_kept_objects(client: Client, plan: Plan, *, is_one_of_many: bool) -> None:
    """Checks with fsck that the existing repository still has the objects which its restore will
    not upload, if there is reason to doubt that.

    Raises Rejected if objects are lost and the restore changes no ref. If refs change, that may
    drop the broken history, so the plan only gets a warning.
    """
    if not _needs_fsck(client, plan, is_one_of_many=is_one_of_many):
        return

    try:
        report = client.repositories.fsck(plan.path)
    except (errors.PermissionDenied, errors.LimitExceeded) as error:
        plan.notes.append(f"warning: its objects were not checked: {split_message(error)[0]}")
        return

    if not any(problem.message_id in _LOSSES for problem in report.problems):
        if report.truncated:
            plan.notes.append("warning: not all its objects were checked: it has too many flaws")
        return

    finding = f"{plan.path!r} has lost objects, which a restore in place cannot bring back"
    if not plan.changes:
        raise Rejected(finding, next_step=_WAY_OUT)
    plan.notes.append(f"warning: {finding}; if a clone fails afterwards, {_WAY_OUT}")


def _needs_fsck(client: Client, plan: Plan, *, is_one_of_many: bool) -> bool:
    """Returns whether there is a reason for fsck, which takes minutes for a large repository."""
    if plan.live is None or plan.lacking:
        return False

    # The backup may have the same gap, so the counts prove nothing.
    if not plan.changes and not is_one_of_many:
        return True

    packs = live_additions(plan.former.group.state, plan.former.row.repository_id)
    return client.repositories.size(plan.path).objects < sum(pack.object_count for _, pack in packs)
