"""What the rest of the core learns about a node's states, and what `cluster verify` reports."""

import asyncio
import time
from unittest import mock

import pytest
from support.state.state_log import command, transaction, update
from support.state.watched_nodes import APPLIED, CLOCK, in_virtual_time, running

from quorepo.cluster.repair.record import Damage, Repair, keep_state, kept_folder
from quorepo.cluster.repair.watch import StateWatch
from quorepo.cluster.state.sums.head import Trust
from quorepo.internal.v1 import log_pb2
from quorepo.internal.v1.core_pb2 import CoreNodeVerification, Recount
from quorepo.storage.errors import DamagedState, NotFound

PUSH = transaction(update("refs/tags/1", 9, any_old=True))


@pytest.fixture
def heard():
    return []


@pytest.fixture
def restart():
    return mock.Mock()


@pytest.fixture
def watch(node, heard, restart):
    return StateWatch("a", [node.replica], node.peers, lambda: heard, node.downloads, 0, restart)


def at_work(watch):
    return running(*(work() for work in watch.work().values()))


@in_virtual_time
async def test_a_failure_of_apply_leads_to_a_repair(node, network, watch, restart):
    network.report("b")
    async with at_work(watch):
        await asyncio.sleep(10)
        assert not watch.is_damaged(1)

        node.apply.error = DamagedState("found by apply")
        await asyncio.sleep(10)

    assert watch.is_damaged(1)
    assert node.replica.damage.finding == "found by apply"
    assert restart.called


@in_virtual_time
async def test_matching_checksums_in_status_reports_confirm_a_state(node, network, watch, heard):
    node.store.set_trust(Trust.UNCONFIRMED)
    network.report("b", totals=dict(node.store.totals()))
    heard += await node.peers.ask()

    async with at_work(watch):
        await asyncio.sleep(2)

    assert node.store.trust == Trust.CONFIRMED


@in_virtual_time
async def test_state_is_in_doubt_while_it_is_damaged_or_differs_from_a_peer(node, watch):
    assert not watch.is_in_doubt(1)

    node.replica.differs_from = ["b"]
    assert watch.is_in_doubt(1)

    await node.mark_damaged()
    assert watch.is_in_doubt(1)


def encode(body):
    """Returns a command of the present time, since apply refuses an old one unread."""
    return command(body, 1, first_seen_ms=time.time_ns() // 1_000_000).SerializeToString()


@in_virtual_time
async def test_a_state_that_is_out_of_service_refuses_the_requests_of_its_group(node, watch):
    watch.require_service([0, 1])

    await node.mark_damaged(["b", "c"])

    watch.require_service([0])
    with pytest.raises(DamagedState):
        watch.require_service([0, 1])
    with pytest.raises(DamagedState):
        await watch.admit(1, encode(PUSH))


@in_virtual_time
async def test_a_damaged_state_admits_only_commands_that_would_not_stop_apply(node, watch):
    node.replace_state(None)  # the former connection trusts the rows that it has just checked
    node.spoil_refs()
    await node.mark_damaged()

    await watch.admit(1, encode(log_pb2.RaiseLevel(level=2)))
    with pytest.raises(DamagedState):
        await watch.admit(1, encode(PUSH))
    assert node.store.applied_index == APPLIED


@in_virtual_time
async def test_undamaged_state_admits_commands_without_a_trial_apply(node, watch):
    with mock.patch.object(node.store, "try_entries") as trial:
        await watch.admit(1, encode(PUSH))
    assert not trial.called


@in_virtual_time
async def test_rehash_request_for_an_unknown_group_gets_not_found(watch):
    assert (await watch.recount(Recount(group=1, step=Recount.STEP_HALT))).index == APPLIED
    with pytest.raises(NotFound):
        await watch.recount(Recount(group=7, step=Recount.STEP_HALT))


@pytest.mark.parametrize(
    ("catches_up_s", "uncompared", "waited_s_max"), [(1, set(), 2), (60, {"b"}, 6)]
)
@in_virtual_time
async def test_comparison_waits_a_few_seconds_for_peers_to_reach_a_common_index(
    node, network, watch, catches_up_s, uncompared, waited_s_max
):
    totals = dict(node.store.totals())
    network.report("b", totals={99: b"ahead"})
    asyncio.get_running_loop().call_later(catches_up_s, lambda: network.report("b", totals=totals))
    began = CLOCK.monotonic()

    assert await watch.compare() == uncompared
    assert CLOCK.monotonic() < began + waited_s_max


def verification(watch):
    answer = CoreNodeVerification()
    watch.report_verification(answer)
    return answer


@in_virtual_time
async def test_cluster_verify_reports_running_until_the_comparison_with_peers_has_ended(
    network, watch
):
    network.report("b", totals={99: b"ahead"})
    assert not verification(watch).running

    async with at_work(watch):
        for _ in range(2):
            watch.start_verification()
            await asyncio.sleep(3)
            assert verification(watch).running

            watch.start_verification()  # it joins the comparison that is under way
            await asyncio.sleep(3)
            assert verification(watch) == CoreNodeVerification()


@pytest.mark.parametrize(("fault", "words"), [("damage", "table refs"), ("dispute", "those of b")])
@in_virtual_time
async def test_verification_reports_damage_and_checksum_mismatches(
    node, network, watch, fault, words
):
    if fault == "damage":
        node.spoil_refs()
    else:
        network.report("b", totals={APPLIED: b"other"})

    async with at_work(watch):
        watch.start_verification()
        await asyncio.sleep(1)

    [found] = verification(watch).faults
    assert (found.group, found.kind) == (1, "diverged")
    assert words in found.problem


@in_virtual_time
async def test_replaced_state_file_is_deleted_if_its_repair_record_is_lost(node, watch):
    keep_state(node.layout, node.store.generation)

    await watch.work()["expire state 1"]()

    assert not kept_folder(node.layout).exists()


@in_virtual_time
async def test_task_that_deletes_the_pre_repair_state_file_ends_at_once_if_the_file_is_gone(
    node, watch
):
    node.replica.record.repair = Repair(time.time_ns() // 1_000_000, Damage(0, "rows"))
    await asyncio.wait_for(watch.work()["expire state 1"](), 1)
