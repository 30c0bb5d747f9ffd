"""Builds the status and the health problems of cold storage, from this node's state and the cores'
reports. Pure.
"""

from collections.abc import Iterator, Sequence
from sqlite3 import Connection

from quorepo.cluster.backup.archiver.backup_status import describe_silent_archiver
from quorepo.cluster.node_phase import NodePhase
from quorepo.cluster.problem_kinds import Kind
from quorepo.cluster.state.machine.lookups.tier import backlog_after, tier_of
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.common.units import size_text
from quorepo.v1 import tier_pb2 as pb

SAME_SECTION = "give every node the same [tier] section, and restart the nodes one at a time"

_PUT_IT_BACK = (
    "put the [tier] section back, and restart the nodes: only the store has the evicted "
    'repositories. To stop using the tier: docs/tier.md, "Leave the tier"'
)
_AFTER_A_LOSS = (
    "do not empty any disk; start all nodes; quorepo tier status names the repositories to admins. "
    "Restore the objects to the store, or else replace the repositories from clones: "
    'docs/tier.md, "When files are lost"'
)
_SILENT_MS_MAX = 30_000
_FAILED_LOAD_SHOWN_MS = 300_000
_BACKLOG_SHARE_MAX = 0.75  # the uploader hurries from a half on
_WAIT_S_MAX = 7200.0  # a file is due after an hour
_STANDSTILL_MS = 900_000

_Views = Sequence[core_pb2.CoreNodeView]


def status_from_state(now_ms: int, state: Connection) -> pb.TierStatus:
    """Returns the part of the cold storage status that comes from the replicated state: stored and
    pending files and bytes. Reads two rows.
    """
    if (tier := tier_of(state)) is None:
        return pb.TierStatus()
    since_ms = [max(one.arrived_ms, tier.enabled_ms) for one in backlog_after(state, limit=1)]
    return pb.TierStatus(
        enabled=True,
        stored_bytes=tier.stored_bytes,
        stored_files=tier.stored_files,
        backlog_bytes=tier.backlog_bytes,
        backlog_files=tier.backlog_files,
        new_backlog_bytes=tier.new_bytes,
        backlog_age_s=(now_ms - min([now_ms, *since_ms])) / 1000,
    )


def members_of(status: core_pb2.CoreStatus) -> _Views:
    """Returns the status reports of the cluster's members that have answered this node, sorted by
    name.
    """
    views = (view for view in status.views if view.groups and view.phase != NodePhase.REMOVED)
    return sorted(views, key=lambda view: view.node)


def url_differences(views: _Views) -> Iterator[str]:
    """Yields a sentence for each way in which the nodes disagree about the tier's location."""
    variants: dict[str, list[str]] = {}
    for view in views:
        variants.setdefault(view.tier.url, []).append(view.node)
    yield from (f"{node} has no tier.url" for node in variants.pop("", ()))
    if len(variants) > 1:
        sides = " versus ".join(", ".join(nodes) for nodes in variants.values())
        yield f"tier.url differs between the nodes: {sides}"


def add_reports(
    tier: pb.TierStatus, status: core_pb2.CoreStatus, *, for_admin: bool = False
) -> None:
    """Adds each node's cold storage counters, such as loads and evictions, and its problems to the
    tier's status. Only admins get the store's own messages.
    """
    views = members_of(status)
    tier.has_backup = tier.has_backup or any(view.backup.url for view in views)
    if not tier.enabled:
        return

    for view in views:
        node_tier = view.tier
        tier.nodes.add(
            name=view.node,
            loads=node_tier.loads,
            failed_loads=node_tier.failed_loads,
            loaded_bytes=node_tier.loaded_bytes,
            evictions=node_tier.evictions,
            evicted_bytes=node_tier.evicted_bytes,
            backlog_bytes_max=node_tier.report.backlog_bytes_max,
            process_id=node_tier.report.process_id,
            was_outdated=node_tier.was_outdated,
        )
        tier.problems.extend(_of_node(view, for_admin))

    limits = filter(None, (node.backlog_bytes_max for node in tier.nodes))
    tier.backlog_bytes_max = min(limits, default=0)

    _add_checks(tier, views)
    tier.problems.extend(_of_location(views))
    tier.problems.extend(_of_backlog(tier, views))

    if not tier.has_backup:
        what = "there is no backup, so cold data has one copy"
        step = "set backup.url on every node, to a store separate from the tier"
        tier.problems.add(kind=Kind.TIER_ONE_COPY, severity="info", what=what, next_step=step)


def refusing_pushes(tier: pb.TierStatus) -> list[str]:
    """Returns the nodes that refuse pushes because the upload backlog of cold storage exceeds their
    limit (rule S5 of cluster/tier/DESIGN.md).
    """
    return [node.name for node in tier.nodes if 0 < node.backlog_bytes_max < tier.new_backlog_bytes]


def _problem(kind: Kind, what: str, next_step: str) -> pb.TierProblem:
    return pb.TierProblem(kind=kind, severity="warning", what=what, next_step=next_step)


def _add_checks(tier: pb.TierStatus, views: _Views) -> None:
    """Adds the results of the nodes' checks of the store, and a problem if files are lost."""
    checks = [view.tier.report.check for view in views]
    tier.checked_epoch = max((check.epoch for check in checks), default=0)

    # Several nodes may know of one loss, so their counts cannot be added.
    named = {file.name for check in checks for file in check.lost}
    tier.lost_files = max([len(named), *(check.lost_files for check in checks)])
    if not tier.lost_files:
        return

    files = "1 stored file is" if tier.lost_files == 1 else f"{tier.lost_files} stored files are"
    what = f"{files} lost: neither the tier, a backup nor a reachable node has a good copy"
    tier.problems.add(kind=Kind.TIER_LOST, severity="critical", what=what, next_step=_AFTER_A_LOSS)


def _of_location(views: _Views) -> Iterator[pb.TierProblem]:
    """Yields a problem if the nodes disagree on tier.url, or another cluster has used it."""
    step = SAME_SECTION if any(view.tier.url for view in views) else _PUT_IT_BACK
    for what in url_differences(views):
        yield _problem(Kind.TIER_DIFFERS, what, step)

    if any(view.tier.report.has_copied_cluster for view in views):
        what = "a cluster made from copies of the disks used the tier, so expiry deletes nothing"
        step = 'stop the copy; then see docs/tier.md, "Copies of the cluster"'
        yield _problem(Kind.TIER_SHARED, what, step)


def _of_node(view: core_pb2.CoreNodeView, for_admin: bool) -> Iterator[pb.TierProblem]:
    node, node_tier = view.node, view.tier
    if node_tier.silent_ms > _SILENT_MS_MAX:
        what, step = describe_silent_archiver(node, node_tier.silent_ms)
        yield _problem(Kind.TIER_FAILING, what, step)
    for one in node_tier.report.problems:
        problem = _problem(Kind.TIER_FAILING, f"tier on {node}: {one.what}", one.next_step)
        problem.detail = one.detail if for_admin else ""
        yield problem
    if node_tier.eviction_problem:
        yield _problem(
            Kind.TIER_NO_ROOM,
            f"{node} is low on disk space and cannot evict anything: {node_tier.eviction_problem}",
            f"fix that cause, or enlarge the disk; delete nothing in the data directory of {node}",
        )
    if (
        node_tier.load_failed_ms
        and view.condition.clock_ms - node_tier.load_failed_ms < _FAILED_LOAD_SHOWN_MS
    ):
        yield _problem(
            Kind.TIER_LOADS_FAIL,
            f"a load failed on {node} within the last five minutes: {node_tier.load_problem}",
            f"the log of {node} has the details; the next request retries the load",
        )


def _of_backlog(tier: pb.TierStatus, views: _Views) -> Iterator[pb.TierProblem]:
    new, limit = tier.new_backlog_bytes, tier.backlog_bytes_max
    figures = f"{size_text(new)} of new files are not stored, and the limit is {size_text(limit)}"
    step = (
        "fix the store and the backup, or the link to them; raise tier.backlog_bytes_max only if "
        "every disk has that much free space"
    )
    if refusing := refusing_pushes(tier):
        what = f"pushes are refused at {', '.join(refusing)}: {figures}"
        severity = "critical" if len(refusing) == len(tier.nodes) else "warning"
        yield pb.TierProblem(kind=Kind.TIER_FULL, severity=severity, what=what, next_step=step)
    elif limit and new > _BACKLOG_SHARE_MAX * limit:
        yield _problem(Kind.TIER_BACKLOG, f"pushes will soon be refused: {figures}", step)
    # The first upload of a large cluster takes days, and is no problem while it moves.
    moves = any(
        view.condition.clock_ms - view.tier.report.stored_ms < _STANDSTILL_MS for view in views
    )
    if tier.backlog_age_s > _WAIT_S_MAX and not moves:
        yield _problem(
            Kind.TIER_BEHIND,
            f"a file has waited for the tier for {tier.backlog_age_s / 3600:.0f} hours",
            "check the log of the leader of group 1, which stores the files",
        )
