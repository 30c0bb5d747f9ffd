"""When a damaged replica takes a snapshot, from whom, and what it does without a source."""

import asyncio
import time
from unittest import mock

import pytest
from support.state.watched_nodes import APPLIED, CLOCK, configuration, in_virtual_time

from quorepo.cluster.repair.fetching import stop_if_recurring
from quorepo.cluster.repair.record import Damage, Repair, read_record
from quorepo.cluster.repair.repairer import Repairer
from quorepo.storage.errors import FatalError

DAY_MS = 86_400_000


class Steps:
    """Drives a node's repairer, and notes its restarts and the peers of its recounts."""

    def __init__(self, node):
        self.restart = mock.Mock()
        self.recounts = []
        self._repairer = Repairer(
            node.name, node.replica, node.peers, self, node.downloads, self.restart
        )

    async def lead(self, peers):
        self.recounts.append("".join(peer.node for peer in peers))

    async def take(self, seconds=5):
        """Takes a step each second, as the watch does."""
        for _ in range(seconds):
            await self._repairer.step()
            await asyncio.sleep(1)


@pytest.fixture
def steps(node):
    return Steps(node)


@in_virtual_time
async def test_repair_downloads_one_up_to_date_snapshot_and_restarts_the_node(node, network, steps):
    network.report("b", applied_index=APPLIED - 1)
    network.report("c")
    await node.mark_damaged()

    await steps.take(10)

    assert node.downloads.attempts == [("c", APPLIED)]
    assert read_record(node.layout).damage.is_staged
    assert (steps.restart.call_count, node.replica.serves) == (1, False)


@in_virtual_time
async def test_repair_downloads_the_snapshot_from_the_next_peer_if_the_most_up_to_date_one_fails(
    node, network, steps
):
    network.report("b")
    network.report("c", applied_index=APPLIED + 1)
    node.downloads.failing = "c"
    await node.mark_damaged()

    await steps.take()

    assert node.downloads.attempts == [("cb", APPLIED), ("bc", APPLIED)]
    assert steps.restart.called


@in_virtual_time
async def test_repair_waits_a_few_seconds_for_peers_to_report_the_same_false_alarm(
    node, network, steps
):
    network.report("b")
    await node.mark_damaged()

    await steps.take(3)
    assert not steps.restart.called
    await steps.take(1)
    assert steps.restart.called


@in_virtual_time
async def test_no_repair_begins_during_a_rehash_or_after_it_has_cleared_the_damage(
    node, network, steps
):
    network.report("b")
    await node.mark_damaged()
    node.replica.recounts_until = CLOCK.monotonic() + 5

    await steps.take()
    await node.replica.mark_intact()
    await steps.take()

    assert node.downloads.attempts == []


@in_virtual_time
async def test_repair_is_abandoned_if_the_damage_is_cleared_just_before_the_download(
    node, network, steps
):
    network.report("b")
    node.downloads.cancel = lambda group: node.replica.mark_intact()
    await node.mark_damaged()

    await steps.take()

    assert node.downloads.attempts == []
    assert (node.replica.is_repairing, node.replica.serves) == (False, True)


@in_virtual_time
async def test_damaged_replica_keeps_serving_while_its_repair_source_catches_up(
    node, network, steps
):
    network.report("b", applied_index=APPLIED - 1)
    await node.mark_damaged()

    await steps.take()

    assert (steps.restart.called, steps.recounts, node.replica.serves) == (False, [], True)


@in_virtual_time
async def test_recurring_damage_stops_no_node_while_another_member_is_being_repaired(
    node, network, steps
):
    network.report("b")
    network.report("c")
    network.report("d", damage="rows", repairing=True)
    repaired(node, days_ago=1)
    await node.mark_damaged()

    await steps.take()

    assert node.downloads.attempts == []


@in_virtual_time
async def test_failed_repairs_back_off_until_another_source_appears(node, network, steps):
    network.report("b")
    node.downloads.failing = "b"
    await node.mark_damaged()

    await steps.take(40)
    assert len(node.downloads.attempts) == 5  # with pauses of 2, 4, 8 and 16 seconds
    assert not steps.restart.called

    network.report("c")
    await steps.take(1)
    assert steps.restart.called


def repaired(node, days_ago):
    time_ms = round(time.time() * 1000 - days_ago * DAY_MS)
    node.replica.record.repair = Repair(time_ms, Damage(0, "earlier"))


@in_virtual_time
async def test_damage_within_a_week_of_a_repair_stops_the_node_and_is_repaired_after_a_restart(
    node, network, steps
):
    network.report("b")
    network.report("c")
    repaired(node, days_ago=6)
    await node.mark_damaged()

    with pytest.raises(FatalError) as stop:
        await steps.take()
    assert stop.value.exit_code == FatalError.EXIT_IO_ERROR
    assert node.downloads.attempts == []

    node.replica.record = read_record(node.layout)  # as after the operator's restart
    await steps.take()
    assert steps.restart.called


@pytest.mark.parametrize(("days_ago", "sound"), [(8, "bc"), (1, "b")])
@in_virtual_time
async def test_recurring_damage_is_repaired_at_once_after_a_week_or_if_another_voter_is_down(
    node, network, steps, days_ago, sound
):
    for name in sound:
        network.report(name)
    repaired(node, days_ago)
    await node.mark_damaged()

    await steps.take()

    assert steps.restart.called


@in_virtual_time
async def test_recent_repair_without_new_damage_does_not_stop_the_node(node, network):
    network.report("b")
    network.report("c")
    repaired(node, days_ago=1)

    await stop_if_recurring("a", node.layout, node.replica.record, await node.peers.ask())

    assert not node.replica.record.repair.has_stopped_node


@pytest.mark.parametrize(
    ("others", "voters", "recounts"),
    [
        ({"c": "damaged"}, "abc", ["c"]),
        ({"a": "damaged", "c": "damaged"}, "abc", []),
        ({"a": "unconfirmed", "c": "damaged"}, "abc", ["ac"]),
        ({"a": "without Raft", "c": "damaged"}, "abc", ["c"]),
        ({"a": "older release"}, "abc", []),
        ({"d": "damaged"}, "abc", []),  # a learner
        ({"d": "damaged"}, "b", []),
    ],
)
@in_virtual_time
async def test_first_damaged_member_coordinates_a_rehash_if_a_majority_can_take_part(
    make_node, network, others, voters, recounts
):
    node = make_node("b")
    node.raft.configuration = configuration(voters, learners="d")
    for name, kind in others.items():
        status = network.report(name, confirmed=False, damage="" if kind == "unconfirmed" else "x")
        if kind == "without Raft":
            status.ClearField("groups")
        elif kind == "older release":
            status.ClearField("condition")
    await node.mark_damaged()
    steps = Steps(node)

    await steps.take()

    assert (steps.recounts, node.replica.lacks_source) == (recounts, True)


@in_virtual_time
async def test_rehash_rounds_back_off_until_another_member_answers(node, network, steps):
    network.report("b", damage="rows")
    await node.mark_damaged()

    await steps.take(60)
    assert steps.recounts == ["b"] * 3  # with pauses of 15 and 30 seconds

    network.report("c", damage="rows")
    await steps.take(1)
    assert steps.recounts[3:] == ["bc"]
