"""What a replica reports about its state, and when it counts as damaged."""

import asyncio

import pytest
from support.state.state_log import RecordingFiles
from support.state.watched_nodes import APPLIED, CLOCK, configuration, in_virtual_time

from quorepo.cluster.repair.record import read_record
from quorepo.cluster.state.generations import Origin
from quorepo.cluster.state.sums.head import Trust
from quorepo.cluster.state.sums.tables import SUMS_VERSION
from quorepo.storage.errors import DamagedState


@pytest.mark.parametrize("origin", [None, *Origin])
def test_report_says_whether_the_state_was_copied_or_accepted_by_the_operator(node, origin):
    node.replace_state(origin)

    report = node.replica.describe(all_totals=False)

    assert (report.copied, report.accepted) == (origin is Origin.COPIED, origin is Origin.ACCEPTED)


def test_state_without_checksums_is_not_reported_as_confirmed(node):
    before = node.replica.describe(all_totals=False)
    node.store.drop_sums()
    after = node.replica.describe(all_totals=False)

    assert (before.sums_version, before.confirmed) == (SUMS_VERSION, True)
    assert (after.sums_version, after.confirmed) == (0, False)


def test_routine_status_report_has_the_last_8_state_checksums_and_the_one_at_index_256(node):
    while len(node.log.entries) < 256:
        node.log.noop()
    node.store.apply_batch(node.log.entries[APPLIED:], RecordingFiles())
    for _ in range(10):
        node.store.apply_batch([node.log.noop()], RecordingFiles())

    assert sorted(node.replica.describe(all_totals=False).totals) == [256, *range(259, 267)]
    assert node.replica.describe(all_totals=True).totals == dict(node.store.totals())


def test_no_checksums_are_reported_during_a_rehash(node):
    node.replica.recounts_until = CLOCK.monotonic() + 30
    assert not node.replica.describe(all_totals=True).totals


def test_learner_is_not_listed_among_the_voters(node):
    node.raft.configuration = configuration("ab", learners="c")
    assert node.replica.voters() == {"a", "b"}


@in_virtual_time
async def test_damaged_replica_avoids_leadership(node):
    await node.mark_damaged()
    assert node.raft.elections.is_reluctant

    await node.replica.mark_intact()
    assert not node.raft.elections.is_reluctant


@in_virtual_time
async def test_replica_that_finds_damage_in_its_own_state_keeps_serving_and_applying(node):
    await node.mark_damaged()
    assert (node.replica.serves, node.apply.halts) == (True, set())


@in_virtual_time
async def test_replica_that_the_majority_contradicts_neither_applies_nor_reads_until_cleared(node):
    await node.mark_damaged(["b", "c"])
    assert node.apply.halts
    with pytest.raises(DamagedState):
        node.store.export()

    await node.replica.mark_intact()
    assert not node.apply.halts
    assert node.store.export()


@in_virtual_time
async def test_later_local_damage_does_not_overwrite_the_record_of_a_majority_mismatch(node):
    await node.mark_damaged(["b", "c"])
    await node.mark_damaged()
    assert read_record(node.layout).damage.outvoted_by == ["b", "c"]


HINDRANCES = {
    "staged": lambda replica: setattr(replica.damage, "is_staged", True),
    "repair": lambda replica: setattr(replica, "is_repairing", True),
    "recount": lambda replica: setattr(replica, "recounts_until", CLOCK.monotonic() + 30),
    "out of service": lambda replica: setattr(replica, "is_in_service", False),
}


@pytest.mark.parametrize("hindrance", HINDRANCES)
@in_virtual_time
async def test_passing_check_does_not_clear_damage_during_a_repair_or_rehash(node, hindrance):
    await node.mark_damaged()
    HINDRANCES[hindrance](node.replica)

    await node.replica.clear_damage_after_check(node.replica.epoch)

    assert node.replica.damage is not None
    assert node.store.trust == Trust.CONFIRMED


@in_virtual_time
async def test_check_that_began_before_the_damage_does_not_clear_it(node):
    epoch = node.replica.epoch
    await node.replica.mark_intact()
    await node.mark_damaged()

    await node.replica.clear_damage_after_check(epoch)

    assert node.replica.damage is not None


@in_virtual_time
async def test_undamaged_state_stays_confirmed_after_a_passing_check(node):
    await node.replica.clear_damage_after_check(node.replica.epoch)
    assert (node.store.trust, node.replica.record.repair) == (Trust.CONFIRMED, None)


@pytest.mark.parametrize("hindrance", ["repair", "recount"])
@in_virtual_time
async def test_damage_stays_if_a_repair_or_rehash_begins_just_as_a_check_passes(node, hindrance):
    async def begin():
        HINDRANCES[hindrance](node.replica)

    await node.mark_damaged()
    await asyncio.gather(node.replica.clear_damage_after_check(node.replica.epoch), begin())

    assert node.replica.damage is not None


@in_virtual_time
async def test_damage_cleared_just_as_a_check_passes_is_not_recorded_as_a_repair(node):
    replica = node.replica
    await node.mark_damaged()

    await asyncio.gather(replica.clear_damage_after_check(replica.epoch), replica.mark_intact())

    assert (replica.damage, replica.record.repair) == (None, None)


@in_virtual_time
async def test_damage_is_not_cleared_if_a_full_disk_prevents_marking_the_state_unconfirmed(
    node, monkeypatch
):
    """Otherwise it would repair others before the voters have compared it again."""
    monkeypatch.setattr(node.store, "set_trust", lambda trust: None)
    await node.mark_damaged()

    await node.replica.clear_damage_after_check(node.replica.epoch)

    assert node.replica.damage is not None
