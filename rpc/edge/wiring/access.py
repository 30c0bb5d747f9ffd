"""Builds the components that authorize and audit requests, for the edge and for each front."""

import dataclasses
from collections.abc import Awaitable, Callable

from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.access_changes import AccessChanges
from quorepo.rpc.edge.access.cookies import Cookies
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.access.refused_logins import RefusedLogins
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.access.visible_repositories import VisibleRepositories
from quorepo.rpc.edge.audit.auditor import Auditor
from quorepo.rpc.edge.audit.trail import AuditTrail
from quorepo.rpc.edge.lfs.tokens import TransferTokens
from quorepo.rpc.edge.reads.fork_walks import ForkWalks
from quorepo.rpc.edge.reads.past import Past
from quorepo.rpc.edge.reads.query_workers import Queries
from quorepo.rpc.edge.request.timings import Timings
from quorepo.rpc.edge.request.traces import Traces, open_traces
from quorepo.rpc.edge.wiring.base import BaseParts, ReplicaParts


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class AccessParts:
    """The components that authenticate, authorize and audit requests."""

    logins: Logins
    guard: Guard
    past: Past
    visible_repositories: VisibleRepositories
    access_changes: AccessChanges
    lfs_tokens: TransferTokens
    trail: AuditTrail
    traces: Traces | None
    auditor: Auditor
    fork_walks: ForkWalks
    visible_refs: VisibleRefs
    cookies: Cookies
    refused_logins: RefusedLogins


def wire_access(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    queries: Queries,
    logins: Logins,
    *,
    collect_records: Callable[[], Awaitable[None]] | None = None,
    refused_logins: RefusedLogins | None = None,
) -> AccessParts:
    """Builds the components that authorize requests and record them in the audit.

    The edge passes `collect_records`, which brings its fronts' records. A front passes
    `refused_logins`, which sends those to the edge.
    """
    guard = Guard(replica.directory, logins, replica.reads, replica.stale_reads, base.metrics)
    past = Past(guard.authorize_past, base.core, base.memory, replica.reads, base.clock)
    replica.reads.at_moment = past.view
    visible_repositories = VisibleRepositories(replica.directory, guard, replica.reads)
    fork_walks = ForkWalks(queries, replica.reads, base.metrics, config.limits)
    visible_refs = VisibleRefs(fork_walks, guard, config.git)

    trail = AuditTrail(
        config.node.data_dir / "audit",
        config.audit.bytes_max,
        replica.disk,
        base.clock.now_ms,
        collect_records,
    )
    traces = open_traces(config.node.name, base.metrics.trace_problems.inc)
    timings = Timings(config.log.slow_s, traces)
    auditor = Auditor(replica.directory, guard, timings, trail)
    if refused_logins is None:
        refused_logins = RefusedLogins(on_each=auditor.login_refused)

    access_changes = AccessChanges(
        base.core,
        replica.directory,
        guard,
        logins,
        replica.reads,
        base.clock,
        config.node,
        auditor.unrecorded,
    )
    lfs_tokens = TransferTokens(access_changes, replica.directory, logins)
    cookies = Cookies(access_changes, replica.directory, logins, base.users_file, base.origins)
    return AccessParts(
        logins=logins,
        guard=guard,
        past=past,
        visible_repositories=visible_repositories,
        access_changes=access_changes,
        lfs_tokens=lfs_tokens,
        trail=trail,
        traces=traces,
        auditor=auditor,
        fork_walks=fork_walks,
        visible_refs=visible_refs,
        cookies=cookies,
        refused_logins=refused_logins,
    )
