"""A recount among real states: whose sums are rebuilt, suspended, dropped or left alone."""

import asyncio

import pytest
from support.state.watched_nodes import APPLIED, CLOCK, in_virtual_time
from support.state.wrong_rows import change_rows

from quorepo.cluster.state.database import check_file
from quorepo.cluster.state.sums.head import Trust
from quorepo.internal.v1.core_pb2 import Recount
from quorepo.storage.errors import DamagedState, Unavailable


@pytest.fixture
def voters(make_node, network):
    for name in "abc":
        network.report(name)
    return [make_node(name) for name in "abc"]


async def raise_alarm(*nodes):
    """Gives the nodes the same rows that fail their sums, at which apply has stopped."""
    for node in nodes:
        node.spoil_refs()
        node.apply.error = DamagedState("rows")
        await node.mark_damaged()


async def recount(leader):
    await leader.recounts.lead(await leader.peers.ask())
    await asyncio.sleep(1)


def conditions(nodes):
    """Returns each node's trust, whether it is damaged, and whether it serves."""
    return [(one.store.trust, one.replica.damage is not None, one.replica.serves) for one in nodes]


REBUILT = (Trust.UNCONFIRMED, False, True)
SUSPENDED = (Trust.SUSPENDED, True, True)
STILL_DAMAGED = (Trust.CONFIRMED, True, False)
SOUND = (Trust.CONFIRMED, False, True)
UNCHECKED = (None, False, True)


@in_virtual_time
async def test_checksums_are_rebuilt_if_they_fail_on_all_voters_but_the_rows_are_equal(voters):
    await raise_alarm(*voters)

    await recount(voters[0])

    assert conditions(voters) == [REBUILT] * 3
    for node in voters:
        check_file(node.store.path)
        assert (node.apply.halts, node.replica.is_recounting) == (set(), False)


@in_virtual_time
async def test_rehash_compares_a_lagging_voter_at_a_common_index_without_advancing_its_state(
    voters,
):
    a, b, _ = voters
    b.apply_up_to(APPLIED + 2)
    await a.mark_damaged()

    await recount(a)

    assert conditions(voters) == [REBUILT] * 3
    assert a.store.applied_index == APPLIED


@in_virtual_time
async def test_real_damage_is_not_hidden_by_rebuilding_checksums(voters):
    await raise_alarm(voters[0])

    await recount(voters[0])

    assert conditions(voters) == [STILL_DAMAGED, SOUND, SOUND]


@pytest.mark.parametrize("third", ["older release", "repairing", "other rows"])
@in_virtual_time
async def test_checksums_are_suspended_not_rebuilt_if_only_a_majority_has_equal_rows(
    voters, network, third
):
    a, _, c = voters
    await raise_alarm(*voters)
    if third == "older release":
        del network.recounts["c"]
    elif third == "repairing":
        c.replica.is_repairing = True
    else:
        change_rows(c.store.path, "DELETE FROM refs")

    await recount(a)

    assert conditions(voters) == [SUSPENDED, SUSPENDED, STILL_DAMAGED]


@in_virtual_time
async def test_peer_of_an_older_release_gives_no_answer_to_a_rehash_request(node, network):
    network.report("b")
    [older] = await node.peers.ask()
    assert await node.peers.recount(older, Recount(step=Recount.STEP_HALT), 1) is None


@in_virtual_time
async def test_second_false_alarm_disables_checksums_only_on_the_affected_replica(voters):
    a, b, _ = voters
    for alarmed in (a, a, b):
        await alarmed.mark_damaged()
        await recount(a)

    assert conditions(voters) == [UNCHECKED, UNCHECKED, REBUILT]


async def conclude(node, verdict):
    hashed = await node.recounts.take_step(Recount(step=Recount.STEP_HASH, index=APPLIED))
    await node.recounts.take_step(Recount(step=verdict, index=APPLIED, total=hashed.total))


@pytest.mark.parametrize("trust", [None, Trust.SUSPENDED])
@in_virtual_time
async def test_suspending_checksums_does_not_retry_an_apply_that_failed_for_another_reason(
    node, trust
):
    """Its failure was not due to the sums."""
    if trust is None:
        node.store.drop_sums()
    else:
        node.store.set_trust(trust)
    await raise_alarm(node)

    await conclude(node, Recount.STEP_SUSPEND)

    assert conditions([node]) == [(trust, True, False)]


@in_virtual_time
async def test_apply_resumes_if_the_coordinator_of_the_rehash_dies(node):
    halted = await node.recounts.take_step(Recount(step=Recount.STEP_HALT))
    assert (halted.index, node.apply.halts) == (APPLIED, {"recount"})

    await asyncio.sleep(11)
    assert not node.apply.halts


@in_virtual_time
async def test_timeout_of_an_earlier_rehash_does_not_resume_apply_during_the_next(node):
    for _ in range(2):
        await node.recounts.take_step(Recount(step=Recount.STEP_HALT))
        await asyncio.sleep(8)
    assert node.apply.halts


@in_virtual_time
async def test_rehash_waits_briefly_for_the_requested_index_and_never_hashes_uncommitted_entries(
    node,
):
    request = Recount(step=Recount.STEP_HASH, index=APPLIED + 1)
    node.raft.commit_index = APPLIED
    began = CLOCK.monotonic()
    with pytest.raises(Unavailable):
        await node.recounts.take_step(request)
    assert CLOCK.monotonic() < began + 4

    asyncio.get_running_loop().call_later(1, setattr, node.raft, "commit_index", APPLIED + 1)
    assert (await node.recounts.take_step(request)).total
