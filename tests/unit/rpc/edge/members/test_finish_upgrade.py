"""Which members must serve before an operator may raise a held level."""

from unittest.mock import AsyncMock

import pytest

from quorepo.cluster.state.levels import BASE_LEVEL
from quorepo.cluster.state.lookups.members import DesiredMembers
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.edge.members.member_changes import MemberRequest, Members
from quorepo.storage.errors import Rejected
from quorepo.v1 import cluster_pb2


async def finish(reached, **running):
    """Plans the rise in a cluster of n1 to n3, of which these nodes run, each with its level."""
    core, reads = AsyncMock(), AsyncMock()
    core.status.return_value = core_pb2.CoreStatus(
        groups=[{"replicas": [{"node": name} for name in ("n1", "n2", "n3")]}],
        views=[{"node": name, "level": level} for name, level in running.items()],
    )
    reads.states.in_group.return_value = DesiredMembers(None, frozenset(), frozenset(), reached, ())
    nodes = [cluster_pb2.NodeStatus(name=n, level=at, ready=True) for n, at in running.items()]
    asked = MemberRequest("admin", b"", dry_run=True)
    return await Members(core, reads).finish_upgrade(nodes, asked)


async def test_finish_upgrade_ignores_stopped_members_but_rises_only_to_the_minimum_feature_level():
    rise = await finish(BASE_LEVEL - 1, n1=BASE_LEVEL + 1, n2=BASE_LEVEL)
    assert rise == (BASE_LEVEL - 1, BASE_LEVEL)


async def test_upgrade_to_the_base_level_is_refused_while_an_older_member_runs():
    with pytest.raises(Rejected, match="an older quorepo runs on n3"):
        await finish(BASE_LEVEL - 1, n1=BASE_LEVEL, n2=BASE_LEVEL, n3=BASE_LEVEL - 1)


async def test_upgrade_above_the_base_level_needs_every_member():
    with pytest.raises(Rejected, match="not serving: n3"):
        await finish(BASE_LEVEL, n1=BASE_LEVEL + 1, n2=BASE_LEVEL + 1)
