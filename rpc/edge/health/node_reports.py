"""What the nodes report about the users that they let in.

Each edge reports to its core, and the cores exchange the reports with their status. The digest of a
file of users stays among the nodes, because a client could test guessed tokens against it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING

from quorepo.internal.v1 import core_pb2
from quorepo.v1 import cluster_pb2

if TYPE_CHECKING:
    from quorepo.rpc.edge.context import EdgeContext


_CORE_TIMEOUT_S = 4.0
_EDIT_KNOWN_S = 2.0  # by then a node has read its edited file and told its core
_POLL_S = 0.2


async def report_to_core(edge: EdgeContext, status: core_pb2.CoreStatus) -> None:
    """Sends this edge's report if the core's status shows another. Raises Unavailable."""
    own = _own_report(edge)
    if status.access != own:
        request = core_pb2.ReportAccessRequest(access=own, file_users=list(edge.file_users.roles))
        await edge.core.report_access(request, _CORE_TIMEOUT_S)


def add_reports(
    edge: EdgeContext, nodes: Iterable[cluster_pb2.NodeStatus], status: core_pb2.CoreStatus
) -> None:
    """Adds each node's report to its status, with a small number in place of the digest."""
    reports = {view.node: view.access for view in status.views if view.access.users_digest}
    reports[edge.config.node.name] = _own_report(edge)
    variants = list(dict.fromkeys(reports[name].users_digest for name in sorted(reports)))
    for node in nodes:
        if (report := reports.get(node.name)) is not None:
            node.users_file_variant = variants.index(report.users_digest) + 1
            node.users_file_unusable = report.users_file_unusable
            node.file_users_only = report.file_users_only


async def nodes_with_file_user(edge: EdgeContext, user: str) -> list[str]:
    """The nodes that answer and whose file lets a user in. Raises Unavailable.

    Waits a moment for a file that was just edited, and for a core that has just started.
    """
    own, ends = edge.config.node.name, time.monotonic() + _EDIT_KNOWN_S
    while True:
        status = await edge.core.status(_CORE_TIMEOUT_S, file_user=user)
        others = [view for view in status.views if view.node != own]
        nodes = [view.node for view in others if view.access.has_file_user]
        if user in edge.file_users.roles:
            nodes.append(own)
        is_clear = not nodes and all(view.access.users_digest for view in others)
        if is_clear or time.monotonic() > ends:
            return sorted(nodes)
        await asyncio.sleep(_POLL_S)


def _own_report(edge: EdgeContext) -> core_pb2.CoreAccess:
    directory = edge.guard.directory
    return core_pb2.CoreAccess(
        users_digest=edge.file_users.digest,
        users_file_unusable=bool(edge.users_file_problem),
        file_users_only=directory.is_stale and directory.is_in_use,
        fresh_ms=edge.old_reads.learner_fresh_ms,
    )
