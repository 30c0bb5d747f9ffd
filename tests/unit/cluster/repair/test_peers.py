"""Whose answers count, and how long a repair waits for that of another member."""

import asyncio

import pytest
from support.state.watched_nodes import in_virtual_time


@in_virtual_time
async def test_answers_from_another_cluster_are_ignored(network):
    network.report("b")
    network.report("c").cluster_id = "another"

    assert [peer.node for peer in await network.peers_of("a").ask()] == ["b"]


@pytest.mark.parametrize("is_starting", [False, True], ids=["silent", "starting"])
@in_virtual_time
async def test_a_damaged_member_that_restarts_holds_up_other_repairs_for_a_minute(
    network, is_starting
):
    peers = network.peers_of("a")
    network.report("b", damage="rows")
    await peers.ask()

    status = network.statuses.pop("b")
    if is_starting:
        status.ClearField("groups")
        status.ClearField("condition")
        network.statuses["b"] = status

    await asyncio.sleep(59)
    assert peers.is_any_repairing(await peers.ask())
    await asyncio.sleep(2)
    assert not peers.is_any_repairing(await peers.ask())
