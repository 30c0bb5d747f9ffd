"""A false alarm ends, whatever the other tasks and members do meanwhile."""

import asyncio
import contextlib
import errno
import os
from types import SimpleNamespace
from unittest import mock

import pytest
from support.state.state_log import Log, RecordingFiles, transaction, update

from quorepo.cluster.peer.clients import PeerAddress
from quorepo.cluster.repair import record, recount, repairer
from quorepo.cluster.repair.fetching import stage_snapshot
from quorepo.cluster.repair.peers import Peers
from quorepo.cluster.repair.replica import Replica
from quorepo.cluster.repair.verdicts import Peer
from quorepo.cluster.state.generations import out_of_service_file
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import log_pb2
from quorepo.internal.v1.core_pb2 import CoreStatus, Recount
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import Unavailable


@pytest.fixture
async def replica(tmp_path):
    """The damaged follower `a` of three voters, which has applied 5 entries."""
    layout, log = GroupLayout(tmp_path, 1), Log()
    layout.create()
    for number in range(5):
        log.command(transaction(update(f"refs/heads/b{number}", 1)))

    host = mock.Mock()
    voters = log_pb2.Configuration(replicas=[{"node": one, "votes": True} for one in "abc"])
    host.status.return_value = SimpleNamespace(
        role="follower", configuration=voters, commit_index=5
    )
    host.run_on.return_value.result.return_value = []  # the log has no further entries

    with contextlib.closing(StateStore.open(layout)) as store:
        store.apply_batch(log.entries, RecordingFiles())
        disk = SimpleNamespace(layouts={1: layout}, stores={1: store})
        replica = Replica(1, disk, asyncio.Lock(), host, mock.Mock())
        await replica.mark_damaged(replica.epoch, "rows")
        yield replica


def peer(name, **state):
    status = CoreStatus(node=name, groups=[{"group": 1}])
    status.condition.states.add(group=1, confirmed=True, **state)
    return Peer(PeerAddress(name, ""), status)


async def test_damage_found_before_the_checksum_rebuild_is_not_reported_again(replica):
    recounts = recount.Recounts("a", replica, mock.Mock())
    hashed = await recounts.take_step(Recount(step=Recount.STEP_HASH, index=5))
    verdict = Recount(step=Recount.STEP_REBUILD, index=5, total=hashed.total)

    # The watch reports apply's failure every second, also while the rebuild has the lock.
    await asyncio.gather(recounts.take_step(verdict), replica.mark_damaged(replica.epoch, "old"))
    assert replica.damage is None

    await replica.mark_damaged(replica.epoch, "new")
    assert replica.damage.finding == "new"


@pytest.mark.parametrize("other", [{"index": 4}, {"total": b"other"}], ids=["index", "total"])
async def test_request_to_rebuild_checksums_is_refused_unless_it_matches_the_replicas_last_rehash(
    replica, other
):
    recounts = recount.Recounts("a", replica, mock.Mock())
    hashed = await recounts.take_step(Recount(step=Recount.STEP_HASH, index=5))
    own = {"step": Recount.STEP_REBUILD, "index": 5, "total": hashed.total}

    with pytest.raises(Unavailable):
        await recounts.take_step(Recount(**own | other))
    assert replica.damage is not None

    await recounts.take_step(Recount(**own))
    assert replica.damage is None


@pytest.mark.parametrize(
    ("indexes", "is_recounted"), [((0, 0, 0), True), ((2, 2, 2), True), ((1, 2, 3), False)]
)
async def test_healthy_peer_delays_the_rehash_only_while_it_catches_up(
    replica, monkeypatch, indexes, is_recounted
):
    now = replica.damaged_at
    monkeypatch.setattr(repairer, "time", SimpleNamespace(monotonic=lambda: now))
    peers, recounts = mock.AsyncMock(), mock.AsyncMock()
    steps = repairer.Repairer("a", replica, peers, recounts, mock.Mock(), mock.Mock())

    for index in indexes:
        now += 10
        peers.ask.return_value = [peer("b", damage="rows"), peer("c", applied_index=index)]
        await steps.step()

    assert (recounts.lead.called, replica.lacks_source) == (is_recounted, is_recounted)


async def test_staging_a_repair_snapshot_fails_if_the_disk_is_too_full_to_update_the_damage_record(
    replica, monkeypatch
):
    monkeypatch.setattr(record, "write_durably", mock.Mock(side_effect=OSError(errno.ENOSPC, "")))
    download = SimpleNamespace(staged=lambda *_: contextlib.nullcontext())

    error = await stage_snapshot(download, replica.layout, replica.record, [peer("b")], 5)

    assert "no disk space" in error
    assert not replica.damage.is_staged


async def test_report_shows_no_repair_source_instead_of_the_last_error_if_the_only_peer_is_damaged(
    replica,
):
    replica.damaged_at -= 60
    replica.repair_error = "the snapshot could not be made"
    peers = mock.AsyncMock()
    peers.ask.return_value = [peer("b", damage="rows")]

    await repairer.Repairer("a", replica, peers, mock.AsyncMock(), mock.Mock(), mock.Mock()).step()

    report = replica.describe(all_totals=False)
    assert (report.lacks_source, report.repair_error) == (True, "")


async def try_repair(replica, monkeypatch, answers, staged=lambda *_: contextlib.nullcontext()):
    """Takes one step without its pauses. `answers` returns the peers' statuses at each question."""
    monkeypatch.setattr(repairer, "_CATCH_UP_S", 0)
    monkeypatch.setattr(repairer, "_RANDOM", SimpleNamespace(random=lambda: 0))
    replica.damaged_at -= 60

    peers = Peers("", None, list)
    peers.ask = mock.AsyncMock(side_effect=answers)
    receiver = SimpleNamespace(cancel=mock.AsyncMock(), staged=staged)
    await repairer.Repairer("a", replica, peers, mock.AsyncMock(), receiver, mock.Mock()).step()


@pytest.mark.parametrize(("outvoted_by", "serves"), [([], True), (["b", "c"], False)])
async def test_replica_overruled_by_the_majority_stays_out_of_service_after_a_failed_repair(
    replica, monkeypatch, outvoted_by, serves
):
    """No lookup would notice its wrong rows, because they match their sums."""
    replica.damage.outvoted_by = outvoted_by
    await replica.set_in_service(serves)
    download = mock.Mock(side_effect=Unavailable("no snapshot"))

    await try_repair(replica, monkeypatch, lambda: [peer("b", applied_index=5)], download)

    assert replica.repair_error == "no snapshot"
    assert replica.is_in_service == serves
    assert os.path.exists(out_of_service_file(replica.layout)) != serves


@pytest.mark.parametrize("has_rival", [False, True])
async def test_repair_yields_to_a_simultaneous_repair_on_another_replica(
    replica, monkeypatch, has_rival
):
    """Two replicas that are out of service at once would leave no majority."""

    def answers():
        is_announced = replica.describe(all_totals=False).repairing
        other = peer("c", damage="rows", repairing=has_rival and is_announced)
        return [peer("b", applied_index=5), other]

    await try_repair(replica, monkeypatch, answers)

    assert replica.is_in_service == has_rival
    assert replica.is_repairing == replica.damage.is_staged == (not has_rival)
