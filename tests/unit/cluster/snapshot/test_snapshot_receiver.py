"""What a replica does with a snapshot that it is offered and must not take."""

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from prometheus_client import CollectorRegistry
from support.core_parts import apply_thread, snapshot_receiver

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.raft.interface import RaftConfig
from quorepo.cluster.repair.watch import StateWatch
from quorepo.cluster.snapshot import receiver as module
from quorepo.cluster.snapshot.receiver import SnapshotReceiver
from quorepo.cluster.snapshot.staging import FORMAT_VERSION
from quorepo.cluster.state.machine.lookups.pack_table import PackLocation
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import core_pb2, log_pb2, peer_pb2
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import StorageFull, Unavailable
from quorepo.storage.objectformat import ObjectFormat

GROUP = 1
LEADER = log_pb2.Replica(
    replica_id="n1@d1", node="n1", peer_address="127.0.0.1:1", votes=True, stores_packs=True
)


class Source:
    """The leader's peer port: one manifest, and nobody may read behind it."""

    def __init__(self, manifest: peer_pb2.SnapshotManifest) -> None:
        self._manifest = manifest
        self.opened = 0

    def stub(self, _peer: object, bulk=False) -> Source:
        return self

    async def OpenSnapshot(self, *_: object, **__: object) -> peer_pb2.SnapshotManifest:
        self.opened += 1
        return self._manifest


def reported_error(receiver: SnapshotReceiver, layout: GroupLayout) -> str:
    """Returns what the node's status tells health of its snapshots."""
    replica = mock.Mock(group=GROUP, layout=layout)
    replica.describe.return_value = core_pb2.CoreState(group=GROUP)
    [report] = StateWatch("n2", [replica], mock.Mock(), list, receiver, 0, mock.Mock()).describe()
    return report.snapshot_error


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"format_version": FORMAT_VERSION + 1}, "bring all nodes to one version of quorepo"),
        ({"group": 7}, "offers a snapshot that does not match the request"),
        ({"index": 5}, "offers a snapshot that does not match the request"),
        ({"database_bytes": 0}, "offers a snapshot that does not match the request"),
    ],
)
async def test_snapshot_of_a_newer_format_or_another_group_is_not_received(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    changes: dict[str, Any],
    words: str,
) -> None:
    """The node goes on with what it has, says why, and looks again at the next offer."""
    monkeypatch.setattr(module, "_RETRY_INTERVAL_S", 0.0)
    offered: dict[str, Any] = {
        "format_version": FORMAT_VERSION, "group": GROUP, "index": 10, "term": 2,
        "database_bytes": 4096,
    }  # fmt: skip
    source = Source(peer_pb2.SnapshotManifest(**{**offered, **changes}))
    layout = GroupLayout(tmp_path, GROUP)
    layout.create()
    before = sorted(tmp_path.rglob("*"))
    fatal: list[BaseException] = []
    nothing: Any = None
    space: Any = SimpleNamespace(check_new=lambda size=0: None)
    clients: Any = source
    stores: Any = {GROUP: SimpleNamespace(applied_index=0)}
    receiver = snapshot_receiver(
        replica_id="n2@d2", layouts={GROUP: layout}, stores=stores, locks={}, apply=nothing,
        packs=nothing, files=nothing, held=nothing, clients=clients, space=space,
        config=RaftConfig(), metrics=ClusterMetrics(CollectorRegistry()), on_fatal=fatal.append,
        is_damaged=lambda group: False,
    )  # fmt: skip
    configuration = log_pb2.Configuration(replicas=[LEADER])
    with caplog.at_level(logging.WARNING):
        for number in (1, 2, 3):
            assert not receiver.persistent_error(GROUP)
            receiver.offered(GROUP, 8, configuration, LEADER.replica_id)
            async with asyncio.timeout(10):
                while source.opened < number or receiver.active(GROUP):
                    await asyncio.sleep(0.005)
    message = "could not receive a snapshot; will retry"
    told = [record for record in caplog.records if record.message == message]
    assert len(told) == 3
    assert receiver.persistent_error(GROUP)
    assert reported_error(receiver, layout) == receiver.persistent_error(GROUP)
    stores[GROUP].applied_index = 8  # from the log of another leader
    assert not receiver.persistent_error(GROUP)
    assert all(words in str(vars(record)) for record in told)
    assert fatal == []
    assert sorted(tmp_path.rglob("*")) == before
    await receiver.close()


async def test_packs_that_the_disk_lost_are_noticed_before_the_snapshot_is_installed(
    tmp_path: Path,
) -> None:
    """A switch that found one missing ended the node, and nothing started it again."""
    layout = GroupLayout(tmp_path, GROUP)
    layout.create()
    place = PackLocation("r" * 32, ObjectFormat.SHA1, b"d" * 32, b"i" * 32, 500, 100)
    held = DurablePacks()
    held.add(GROUP, place.digest)
    fatal: list[BaseException] = []
    nothing: Any = None
    receiver = snapshot_receiver(
        replica_id="n2@d2", layouts={GROUP: layout}, stores={}, locks={GROUP: asyncio.Lock()},
        apply=nothing, packs=nothing, files=nothing, held=held, clients=nothing, space=nothing,
        config=RaftConfig(), metrics=ClusterMetrics(CollectorRegistry()), on_fatal=fatal.append,
        is_damaged=lambda group: False, host=lambda: SimpleNamespace(run_on=run_on),
    )  # fmt: skip

    def run_on(group: int, errand: Callable[[Any], None]) -> Future[None]:
        done: Future[None] = Future()
        errand(None)  # the engine is not there: nothing may be asked of it
        done.set_result(None)
        return done

    staged: Any = SimpleNamespace(manifest=peer_pb2.SnapshotManifest(group=GROUP, index=10, term=2))
    with pytest.raises(Unavailable, match="1 packs of a snapshot were lost here"):
        await receiver._install(GROUP, staged, [place])
    assert not held.has(GROUP, place.digest), "the next offer would not fetch it"
    assert fatal == []


async def test_receiver_with_a_full_disk_waits_for_evictions_before_requesting_the_snapshot() -> (
    None
):
    def check_new(size: int) -> None:
        raise StorageFull("no room")

    source, evicted = Source(peer_pb2.SnapshotManifest()), asyncio.Event()
    parts: Any = dict.fromkeys(("layouts", "stores", "locks", "apply", "packs", "held", "on_fatal"))
    parts |= {"files": None, "clients": source, "space": SimpleNamespace(check_new=check_new)}
    parts["is_damaged"] = lambda group: False
    metrics = ClusterMetrics(CollectorRegistry())

    async def await_space(size: int) -> None:
        assert not source.opened
        evicted.set()

    receiver = snapshot_receiver(
        replica_id="n2@d2", config=RaftConfig(), metrics=metrics, await_space=await_space, **parts
    )
    receiver.offered(GROUP, 8, log_pb2.Configuration(replicas=[LEADER]), LEADER.replica_id)
    await asyncio.wait_for(evicted.wait(), 10)
    assert source.opened == 1
    await receiver.close()


async def test_folder_lock_is_held_while_a_snapshot_is_installed(tmp_path: Path) -> None:
    layout = GroupLayout(tmp_path, GROUP)
    layout.create()
    layouts, stores, held = {GROUP: layout}, {GROUP: StateStore.open(layout)}, DurablePacks()
    metrics = ClusterMetrics(CollectorRegistry())
    apply = apply_thread(stores, layouts, pytest.fail, metrics, held)
    nothing: Any = None
    receiver = snapshot_receiver(
        replica_id="n2@d2", layouts=layouts, stores=stores, locks={}, apply=apply, packs=nothing,
        held=held, clients=nothing, space=nothing, config=RaftConfig(), metrics=metrics,
        files=nothing, on_fatal=pytest.fail,
        is_damaged=lambda group: False,
    )  # fmt: skip
    seen = []
    staged: Any = SimpleNamespace(activate=lambda _: seen.append(apply._folders[GROUP].locked()))
    receiver._switch(GROUP, staged, frozenset())
    stores[GROUP].close()
    assert (seen, apply._folders[GROUP].locked()) == ([True], False)
