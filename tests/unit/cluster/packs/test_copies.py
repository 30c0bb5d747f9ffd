"""Which slow copies of a file continue, and what they outlast."""

import asyncio
import math
from types import SimpleNamespace

import pytest
from grpc import aio

from quorepo.cluster.packs import transfers
from quorepo.cluster.packs.copies import Copies
from quorepo.cluster.packs.transfers import Progress, Watchdog
from quorepo.internal.v1 import log_pb2

MB = 10**6


@pytest.fixture
async def copies():
    """The copies of 20 MB to two other voters, which end when the test says so."""
    replicas = [
        log_pb2.Replica(replica_id=name, node=name, votes=True, stores_packs=True)
        for name in ("me", "leader", "other")
    ]
    status = SimpleNamespace(leader="leader", configuration=SimpleNamespace(replicas=replicas))

    def copy(*_):
        return asyncio.Future()

    copies = Copies(lambda: status, asyncio.ensure_future, {"me"}, "pack", copy, copy, 20 * MB)
    copies.start_missing()
    return copies


def send_slowly(progress, size_mb):
    for _ in range(4 * size_mb):
        progress.wrote(MB // 4, seconds=0.5)


@pytest.mark.parametrize(
    ("leader_mb", "other_mb", "kept"), [(2, 3, "leader"), (1, 5, "other"), (6, 11, "other")]
)
async def test_two_slow_pack_transfers_to_peers_run_one_after_the_other(
    copies, leader_mb, other_mb, kept
):
    send_slowly(copies.running["leader"].progress, leader_mb)
    send_slowly(copies.running["other"].progress, other_mb)
    copies.update()
    assert set(copies.running) == {kept}
    copies.running[kept].task.set_result(None)
    copies.update()
    assert set(copies.running) == {"leader", "other"} - {kept}


async def test_copy_to_the_leader_is_not_paused_for_a_hung_peer_with_large_buffers(copies):
    send_slowly(copies.running["leader"].progress, 1)
    hung = copies.running["other"].progress
    hung.wrote(8 * MB, seconds=0)
    hung.is_alive = True
    hung.write_began_at = -math.inf
    copies.update()
    assert "leader" in copies.running


@pytest.mark.parametrize(
    ("leader_s", "other_s", "is_spared"),
    [(0.12, 0.01, True), (0, 0.01, True), (0.3, 0.05, False), (0.003, 0.002, False), (0, 0, False)],
)
async def test_copy_to_a_much_nearer_node_is_not_paused_for_a_slow_copy_to_the_leader(
    copies, leader_s, other_s, is_spared
):
    copies.round_trip_s = {"leader": leader_s, "other": other_s}.get
    for copy in copies.running.values():
        send_slowly(copy.progress, 2)
    copies.update()
    assert ("other" in copies.running) == is_spared


@pytest.mark.parametrize("leader", ["leader", None])
async def test_push_waits_for_a_progressing_copy_while_raft_reconnects(copies, leader):
    copies.running["other"].task.set_result(None)
    copies.update()
    copies.status().leader = leader
    assert not copies.may_succeed()
    send_slowly(copies.running["leader"].progress, 18)
    assert copies.may_succeed()


async def test_progressing_pack_transfer_survives_a_short_loss_of_the_raft_connection(monkeypatch):
    monkeypatch.setattr(transfers, "_POLL_INTERVAL_S", 0)
    checks = []

    def is_unreached(node):
        checks.append(node)
        return True

    send_slowly(progress := Progress(), 5)
    with pytest.raises(aio.AioRpcError):
        await Watchdog("n1", math.inf, is_unreached, {}, progress).wait(asyncio.Future())
    assert 10 < len(checks) < 30
