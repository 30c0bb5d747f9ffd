"""The regular comparison copies only the totals that it needs, and still sees a difference."""

import contextlib
from types import SimpleNamespace
from unittest import mock

import pytest
from support.state.state_log import Log, RecordingFiles, transaction, update

from quorepo.cluster.peer.clients import PeerAddress
from quorepo.cluster.repair import comparison
from quorepo.cluster.repair.record import DamageRecord
from quorepo.cluster.repair.verdicts import Peer
from quorepo.cluster.state.store import StateStore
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
async def test_it_reaches_back_just_to_the_slowest_peer(store, behind, agrees, copied):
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
