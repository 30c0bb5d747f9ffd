"""Checks whether a recovery may truncate a log at an entry that cannot be applied, without losing
an acknowledged write.

A node acknowledges an entry only after it has applied it. So if no node has, then neither that
entry nor a later one of its group was acknowledged. But a node of another release may have applied
it, and only its disk or the archive shows that.
"""

import contextlib
import dataclasses
import shutil
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from quorepo.cluster.backup.archive.archived_log import ArchivedLog, Hole
from quorepo.cluster.disk.pending import PendingChange, revocations_first
from quorepo.cluster.members.lost_majority import Survivor
from quorepo.cluster.peer.roster import node_of_replica
from quorepo.cluster.state.failing_entry import REMEDY, FailingEntry
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import Rejected

KEPT_FOLDER = "before-recover"  # in the data directory; nothing but the operator deletes there

Cuts = Mapping[int, int]  # by group: the index of its failing entry on the first survivor


def check_drop(cuts: Cuts, survivors: Sequence[Survivor], lost: Collection[str]) -> None:
    """Raises Rejected if a member may have applied the log entries that a recovery would drop,
    which begin at each group's index in `cuts`.

    Each member must be among the `lost` nodes, or be a survivor that has not applied them.
    """
    if not cuts:
        raise Rejected(
            "this release can apply every entry on this disk, so there is none to drop",
            unchanged=True,
            next_step="start all nodes with this release",
        )

    for survivor in survivors:
        for group, index in cuts.items():
            if survivor.trails[group].certain_index >= index:
                raise Rejected(
                    f"{survivor.node} ({survivor.data_dir}) has applied entry {index} of group "
                    f"{group}, so it may have been acknowledged",
                    unchanged=True,
                    next_step=f"run {survivor.node}'s release on all nodes, or recover on "
                    f"{survivor.node} without --drop-failing-entry",
                )

    members = {replica_id for one in survivors for replica_id in one.members}
    if strangers := set(lost).difference(map(node_of_replica, members)):
        raise Rejected(f"--lost {min(strangers)!r} names no member", unchanged=True)

    # An older copy of a disk does not show what that disk has applied since.
    compared = {one.replica_id for one in survivors if not one.refused}
    if unseen := sorted(set(map(node_of_replica, members - compared)).difference(lost)):
        raise Rejected(
            f"the current disk of {', '.join(unseen)} was not compared, and a node of another "
            "release may have acknowledged the failing entry",
            unchanged=True,
            next_step="pass a copy of each data directory as --compare DIR; only if one is "
            f"permanently lost, name its node with --lost NAME. It is safer to {REMEDY}",
        )


def check_archive(log: ArchivedLog, failing: FailingEntry) -> None:
    """Raises Rejected unless the archived log ends before the entry that fails to apply.

    The archive holds only entries that a node has applied.
    """
    index = failing.index
    with contextlib.closing(log.walk(index - 1)) as segments:
        found = next(segments, None)
    is_dated = any(one.log_index >= index for one in (*log.receipts(index), *log.bases()))

    if isinstance(found, Hole) and not is_dated:
        raise applied_in_archive(failing, f"cannot show that no node has applied it ({found.why})")
    if found is not None or is_dated:
        raise applied_in_archive(failing)


def applied_in_archive(
    failing: FailingEntry, finding: str = "shows that a node has applied it"
) -> Rejected:
    """Builds the error that forbids a recovery to discard a log entry that fails to apply, because
    the backup has, or may have, that entry.
    """
    return Rejected(
        f"{failing}; the archive {finding}, so it may have been acknowledged",
        next_step="use the quorepo that wrote the archive, or a newer one",
    )


def dropped_changes(cuts: Cuts, survivors: Sequence[Survivor]) -> list[PendingChange]:
    """Lists the changes that a recovery loses by truncating each group's log at its index in
    `cuts`, including those that only other surviving nodes have.
    """
    changes: dict[tuple[int, int, int, str], PendingChange] = {}
    for survivor in survivors:
        for summary in survivor.groups:
            if _has_failing_entry(survivor, summary.group, cuts, survivors[0]):
                for one in summary.pending:
                    if one.index >= cuts[summary.group]:
                        changes.setdefault((one.group, one.index, one.term, one.request_id), one)
    return revocations_first(changes.values())


def without_dropped(cuts: Cuts, survivors: Sequence[Survivor]) -> list[Survivor]:
    """Returns the surviving nodes' summaries as if each group's log were truncated before its index
    in `cuts`, the entry that fails to apply.
    """
    shortened = []
    for survivor in survivors:
        trails = dict(survivor.trails)
        for group, index in cuts.items():
            if _has_failing_entry(survivor, group, cuts, survivors[0]):
                trails[group] = trails[group].before(index)
        shortened.append(dataclasses.replace(survivor, trails=trails))
    return shortened


def _has_failing_entry(survivor: Survivor, group: int, cuts: Cuts, first: Survivor) -> bool:
    if group not in cuts:
        return False
    return survivor.trails[group].marks.get(cuts[group]) == first.trails[group].marks[cuts[group]]


def keep_journal(survivor: Survivor, dropped: Sequence[PendingChange]) -> Path:
    """Saves a copy of a stopped node's journal, and a list of the changes that a recovery drops
    from it, and returns their folder.

    The caller syncs the file system.
    """
    (survivor.data_dir / KEPT_FOLDER).mkdir(mode=0o700, exist_ok=True)
    kept = survivor.data_dir / KEPT_FOLDER / survivor.cluster_id
    if exists(kept):  # of an interrupted run, which has not changed the journal
        shutil.rmtree(kept)

    shutil.copytree(survivor.data_dir / "journal", kept / "journal")
    lines = (f"entry {one.index} of group {one.group}: {one}\n" for one in dropped)
    (kept / "dropped.txt").write_text("".join(lines), encoding="utf-8")
    return kept
