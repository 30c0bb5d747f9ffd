"""A leader that cannot read the members from its state changes neither them nor the level."""

from concurrent.futures import Future
from unittest.mock import AsyncMock, Mock

from prometheus_client import CollectorRegistry

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.members.formation import voter
from quorepo.cluster.members.membership import Membership
from quorepo.cluster.raft.interface import GroupStatus
from quorepo.cluster.state.member_levels import Levels
from quorepo.internal.v1 import log_pb2
from quorepo.storage.errors import Unavailable


async def reconcile(*replicas):
    """Runs one round on the leader n1. Returns its Raft host and its proposal driver."""
    confirmed = Future()
    confirmed.set_result(1)
    configuration = log_pb2.Configuration(replicas=[voter("n1", "n1@a", "n1:1"), *replicas])
    host = Mock()
    host.status.return_value = GroupStatus(0, "leader", "n1@a", 1, 1, 1, 1, configuration, ())
    host.read_index.return_value = host.change_configuration.return_value = confirmed
    members, driver = AsyncMock(), AsyncMock()
    members.desired_members.side_effect = Unavailable("the state is busy")
    metrics = ClusterMetrics(CollectorRegistry())

    await Membership(
        host, [0], "n1@a", members=members, driver=driver, metrics=metrics, levels=Levels()
    ).reconcile()
    return host, driver


async def test_level_does_not_rise_while_the_member_table_is_unreadable():
    _, driver = await reconcile(voter("n2", "n2@b", "n2:1"))
    driver.propose_own.assert_not_called()


async def test_drained_node_stays_ineligible_to_lead_while_the_member_table_is_unreadable():
    drained = voter("n2", "n2@b", "n2:1")
    drained.may_lead = False
    host, _ = await reconcile(drained)
    host.change_configuration.assert_not_called()
