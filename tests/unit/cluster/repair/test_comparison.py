"""The comparison with the peers confirms, disputes or condemns a state, and costs little."""

import asyncio
import contextlib
from types import SimpleNamespace
from unittest import mock

import pytest
from support.state.state_log import Log, RecordingFiles, transaction, update
from support.state.watched_nodes import APPLIED, CLOCK, in_virtual_time

from quorepo.cluster.peer.clients import PeerAddress
from quorepo.cluster.repair import comparison
from quorepo.cluster.repair.record import DamageRecord
from quorepo.cluster.repair.scrub import StateScrub
from quorepo.cluster.repair.verdicts import Peer
from quorepo.cluster.state.generations import Origin
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.head import Trust
from quorepo.cluster.state.sums.tables import SUMS_VERSION
from quorepo.internal.v1.core_pb2 import CoreStatus
from quorepo.storage.disk.layout import GroupLayout

BATCHES = 20


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    layout, log = GroupLayout(tmp_path_factory.mktemp("state"), 1), Log()
    layout.create()
    with contextlib.closing(StateStore.open(layout)) as store:
        for number in range(BATCHES):
            entry = log.command(transaction(update(f"refs/tags/{number}", 1)))
            store.apply_batch([entry], RecordingFiles())
        yield store


@pytest.mark.parametrize(
    ("behind", "agrees", "copied"), [(0, True, 1), (9, True, 10), (9, False, 10), (-3, False, 1)]
)
async def test_comparison_with_peers_skips_checksums_older_than_the_slowest_peers_index(
    store, behind, agrees, copied
):
    index = store.applied_index - behind
    total = dict(store.totals())[index] if agrees else b"other"
    status = CoreStatus(node="b")
    status.condition.states.add(group=1, sums_version=SUMS_VERSION, totals={index: total})
    replica = SimpleNamespace(
        store=store, group=1, record=DamageRecord(), differs_from=[], voters=lambda: {"a", "b"}
    )
    comparisons = comparison.Comparisons("a", replica, mock.AsyncMock(), None)
    comparisons.decide = mock.AsyncMock()

    with mock.patch.object(comparison, "compare", wraps=comparison.compare) as compare:
        await comparisons.follow([Peer(PeerAddress("b", ""), status)])
    assert comparisons.decide.called != agrees
    assert len(compare.call_args.args[1]["a"].totals) == copied


@pytest.fixture
def scrub(node):
    return StateScrub(node.replica, 0)


@pytest.fixture
def comparisons(node, scrub):
    return comparison.Comparisons("a", node.replica, node.peers, scrub)


@pytest.fixture
def hear(node, network):
    """Returns the statuses of the named peers, each with the given total or the node's own."""

    async def hear(**totals):
        network.statuses.clear()
        for name, total in totals.items():
            own = dict(node.store.totals())[APPLIED]
            network.report(name, totals={APPLIED: own if total == "same" else total.encode()})
        peers = await node.peers.ask()
        network.asked.clear()
        return peers

    return hear


@in_virtual_time
async def test_state_that_a_majority_contradicts_is_marked_damaged_and_stops_serving(
    node, comparisons, hear
):
    await comparisons.follow(await hear(b="other", c="other"))

    assert node.replica.damage.outvoted_by == ["b", "c"]
    assert not node.replica.serves


@in_virtual_time
async def test_outdated_status_reports_alone_do_not_mark_a_state_as_damaged(
    node, comparisons, hear
):
    outdated = await hear(b="other", c="other")
    await hear(b="same", c="same")

    await comparisons.follow(outdated)

    assert (node.replica.damage, node.replica.differs_from) == (None, [])


@in_virtual_time
async def test_checksum_mismatch_with_a_peer_starts_one_local_scrub(node, comparisons, scrub, hear):
    checks = []
    for total in ("same", "other", "other"):
        scrub.is_busy = False
        await comparisons.decide(await hear(b=total))
        checks.append(scrub.is_busy)

    assert checks == [False, True, False]
    assert (node.replica.damage, node.replica.differs_from) == (None, ["b"])


@in_virtual_time
async def test_checksum_mismatch_is_cleared_when_the_peer_agrees_again(node, comparisons, hear):
    await comparisons.decide(await hear(b="other"))

    await comparisons.follow(await hear(b="same"))

    assert node.replica.differs_from == []


@in_virtual_time
async def test_lasting_mismatch_requests_all_checksums_only_every_few_seconds(
    network, comparisons, hear
):
    heard = await hear(b="other")
    for _ in range(6):
        await comparisons.follow(heard)
        await asyncio.sleep(1)

    assert network.asked.count("b") == 2


@pytest.mark.parametrize(
    ("trust", "origin", "agreeing", "is_confirmed"),
    [
        (Trust.UNCONFIRMED, None, "b", True),
        (Trust.UNCONFIRMED, None, "", False),
        (Trust.CONFIRMED, Origin.COPIED, "bc", True),
        (Trust.CONFIRMED, Origin.COPIED, "b", False),
        (Trust.SUSPENDED, Origin.COPIED, "bc", False),  # its rows do not match that total
    ],
)
@in_virtual_time
async def test_rebuilt_or_copied_state_is_confirmed_by_a_majority_of_independent_replicas(
    node, network, comparisons, hear, trust, origin, agreeing, is_confirmed
):
    node.store.set_trust(trust)
    node.replace_state(origin)
    heard = await hear(**dict.fromkeys(agreeing, "same"))

    await comparisons.follow(heard)
    assert bool(network.asked) == is_confirmed

    await comparisons.decide(heard)
    expected = (Trust.CONFIRMED, None) if is_confirmed else (trust, origin)
    assert (node.store.trust, node.store.origin) == expected


@in_virtual_time
async def test_a_snapshot_does_not_inherit_the_confirmation_of_the_state_that_it_replaces(
    node, comparisons, hear
):
    node.store.set_trust(Trust.UNCONFIRMED)
    heard = await hear(b="same")

    await asyncio.gather(
        node.replica.use_store(lambda _: node.replace_state(Origin.COPIED)),
        comparisons.decide(heard),
    )

    assert (node.store.trust, node.store.origin) == (Trust.UNCONFIRMED, Origin.COPIED)


@pytest.mark.parametrize("why", ["damaged", "recounting", "without sums"])
@in_virtual_time
async def test_state_without_usable_checksums_reports_no_mismatch_with_peers(
    node, comparisons, hear, why
):
    heard = await hear(b="other")
    await comparisons.decide(heard)
    if why == "damaged":
        await node.mark_damaged()
    elif why == "recounting":
        node.replica.recounts_until = CLOCK.monotonic() + 30
    else:
        node.store.drop_sums()

    await comparisons.decide(heard)

    assert node.replica.differs_from == []
