"""All repositories are compared among the members, however many, in calls that end in time."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable, Collection
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import grpc
import pytest
from prometheus_client import CollectorRegistry
from support.state.state_log import Log, RecordingFiles, transaction, update

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.disk.divergence import (
    ComparisonRequests,
    RepositoryKey,
    fingerprints,
    watch_divergence,
)
from quorepo.cluster.members import member_calls
from quorepo.cluster.members.member_calls import MemberCalls
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.packs.sweep import Retention
from quorepo.cluster.peer.clients import PeerAddress
from quorepo.cluster.raft.interface import RaftConfig
from quorepo.cluster.replica_maintenance import ReplicaMaintenance
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.head import drop_sums
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.schedules import Schedule

GROUP = 1
PAGE = 2
IDS = [letter * 32 for letter in "abcde"]
DELETED = "b1" * 16


class Node:
    """One with five repositories; its peers lose patience when it tells of more than a page."""

    def __init__(self, folder: Path) -> None:
        self.name = folder.name
        self.layout = GroupLayout(folder, GROUP)
        self.layout.create()
        self.knows_pages = True
        self.asked: list[core_pb2.CoreVerifyRequest] = []
        log = Log()
        for name in (*IDS, DELETED):
            log.command(transaction(update("refs/heads/main", 1), repository_id=name))
        log.command(log_pb2.DeleteRepository(repository_id=DELETED))
        store = StateStore.open(self.layout)
        store.apply_batch(log.entries, RecordingFiles())
        store.close()

    def edit(self, *repositories: str) -> None:
        """Behind the log's back."""
        (state,) = self.layout.state_dir.glob("state.*.sqlite3")
        with sqlite3.connect(state) as connection:
            drop_sums(connection)  # only states without sums are compared by revision
            for name in repositories:
                statement = "UPDATE repositories SET checksum = x'00' WHERE repository_id = ?"
                connection.execute(statement, (name,))
        connection.close()

    async def verify(self, request: core_pb2.CoreVerifyRequest) -> core_pb2.CoreNodeVerification:
        asked = core_pb2.CoreVerifyRequest()
        asked.CopyFrom(request)
        self.asked.append(asked)
        answer = core_pb2.CoreNodeVerification(node=self.name)
        if request.fingerprints:
            layouts = {GROUP: self.layout}
            known = request if self.knows_pages else None
            answer.fingerprints.extend(fingerprints(layouts, known))
        return answer

    @property
    def started(self) -> list[list[str]]:
        """The repositories that each start was about."""
        return [[one.repository_id for one in r.repositories] for r in self.asked if r.start]


class Cluster:
    """Three nodes; stands in for their peer clients."""

    def __init__(self, folder: Path) -> None:
        self.nodes = {name: Node(folder / name) for name in ("n1", "n2", "n3")}
        self.silent: set[str] = set()  # when they are to tell of repositories

    def calls(self, name: str) -> MemberCalls:
        clients: Any = self
        calls = MemberCalls(name, dict.fromkeys(self.nodes, "address"), clients)
        calls.verify_here = self.nodes[name].verify
        return calls

    async def verify(
        self, peer: PeerAddress, request: core_pb2.CoreVerifyRequest, _timeout_s: float
    ) -> core_pb2.CoreNodeVerification:
        node = self.nodes[peer.node]
        answer = await node.verify(request)
        too_long = node.knows_pages and len(answer.fingerprints) > PAGE
        if too_long or (peer.node in self.silent and request.fingerprints):
            raise grpc.RpcError("deadline exceeded")
        return answer


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    monkeypatch.setattr(member_calls, "_PAGE", PAGE, raising=False)
    return Cluster(tmp_path)


async def verified(calls: MemberCalls) -> core_pb2.CoreVerifyResponse:
    """As the command does it."""
    answer = await calls.verify(core_pb2.CoreVerifyRequest(start=True))
    while any(node.running for node in answer.nodes):
        await asyncio.sleep(0)
        answer = await calls.verify(core_pb2.CoreVerifyRequest())
    return answer


def wrong(answer: core_pb2.CoreVerifyResponse) -> dict[str, list[str]]:
    return {n.node: [f.repository_id for f in n.faults] for n in answer.nodes if n.faults}


def test_pages_have_every_repository_once(cluster: Cluster) -> None:
    layouts = {GROUP: cluster.nodes["n1"].layout}
    asked = core_pb2.CoreVerifyRequest(limit=PAGE)
    pages = []
    while page := fingerprints(layouts, asked):
        pages.append([one.repository_id for one in page])
        asked.after.CopyFrom(page[-1])
    assert pages == [IDS[:2], IDS[2:4], IDS[4:]]


async def test_a_node_finds_that_its_last_repository_is_not_that_of_the_others(
    cluster: Cluster,
) -> None:
    cluster.nodes["n3"].edit(IDS[-1])
    assert [f.repository_id for f in await cluster.calls("n3").own_divergence()] == [IDS[-1]]


async def test_verify_names_a_node_for_its_last_repository(cluster: Cluster) -> None:
    cluster.nodes["n3"].edit(IDS[-1])
    answer = await verified(cluster.calls("n1"))
    assert wrong(answer) == {"n3": [IDS[-1]]}
    assert not answer.unreachable
    assert all(node.started == [[]] for node in cluster.nodes.values())


async def test_verify_answers_before_all_are_compared(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It took as long as the comparison, and whoever asked gave up."""
    monkeypatch.setattr(member_calls, "_STATUS_TIMEOUT_S", 0)
    cluster.nodes["n3"].edit(IDS[-1])
    calls, here = cluster.calls("n1"), cluster.nodes["n1"]
    proceed = asyncio.Event()

    async def slow(request: core_pb2.CoreVerifyRequest) -> core_pb2.CoreNodeVerification:
        if request.fingerprints:
            await proceed.wait()
        return await here.verify(request)

    calls.verify_here = slow
    async with asyncio.timeout(60):
        answer = await calls.verify(core_pb2.CoreVerifyRequest(start=True))
        assert [node.node for node in answer.nodes if node.running] == ["n1"]
        assert not cluster.nodes["n3"].started  # which could end it before it was compared
        proceed.set()
        assert wrong(await verified(calls)) == {"n3": [IDS[-1]]}


async def test_who_falls_silent_is_named_and_the_others_are_compared_to_the_end(
    cluster: Cluster,
) -> None:
    """Nobody was told that a node had not been compared."""
    cluster.nodes["n3"].edit(IDS[-1])
    for name in ("n4", "n5"):
        cluster.nodes[name] = Node(cluster.nodes["n1"].layout.data_dir.with_name(name))
    cluster.silent = {"n4"}
    answer = await verified(cluster.calls("n1"))
    assert list(answer.unreachable) == ["n4"]
    assert wrong(answer) == {"n3": [IDS[-1]]}
    assert len([request for request in cluster.nodes["n4"].asked if request.fingerprints]) == 1


async def test_only_what_has_an_unknown_outcome_is_compared(cluster: Cluster) -> None:
    cluster.nodes["n1"].edit(IDS[2], IDS[4])
    assert not await cluster.calls("n3").own_divergence([(GROUP, IDS[2])])
    others = (cluster.nodes["n1"], cluster.nodes["n2"])
    compared = [[o.repository_id for o in n.asked[0].repositories] for n in others]
    assert compared == [[IDS[2]]] * 2
    assert cluster.nodes["n1"].started == [[IDS[2]]]  # it is to look at that for itself
    assert not cluster.nodes["n2"].started


async def test_nodes_of_the_version_before_are_compared_too(cluster: Cluster) -> None:
    """They know no pages, and tell of everything."""
    for name in ("n2", "n3"):
        cluster.nodes[name].knows_pages = False
    cluster.nodes["n3"].edit(IDS[-1])
    assert wrong(await verified(cluster.calls("n1"))) == {"n3": [IDS[-1]]}


async def test_not_more_faults_are_told_than_an_answer_holds(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(member_calls, "_FAULTS_MAX", 3)
    cluster.nodes["n3"].edit(*IDS)
    assert wrong(await verified(cluster.calls("n1"))) == {"n3": IDS[:3]}


async def test_a_node_tells_of_a_page_and_compares_what_differed_when_it_applied(
    tmp_path: Path,
) -> None:
    apply, nothing = SimpleNamespace(), cast("Any", None)
    node = Node(tmp_path / "n1")
    disk: Any = SimpleNamespace(
        layouts={GROUP: node.layout}, stores={}, held=DurablePacks(), space=DiskReserve(tmp_path, 0)
    )
    maintenance = ReplicaMaintenance(
        replica_id="n1@d1", founding=log_pb2.Configuration(), disk=disk,
        apply=cast("Any", apply), packs=nothing, clients=nothing, raft=RaftConfig(),
        retention=Retention(sweep=False, retired_s=0, quarantine_s=0), on_fatal=nothing,
        metrics=ClusterMetrics(CollectorRegistry()), pack_sources=lambda group, replica: [],
        files=nothing,
    )  # fmt: skip
    assert maintenance.is_damaged(GROUP)  # until the states are watched
    assert maintenance.is_in_doubt(GROUP)

    maintenance.work(nothing, SimpleNamespace(left_s=float), backup=None)
    page = core_pb2.CoreVerifyRequest(fingerprints=True, limit=PAGE)
    told = (await maintenance.verify(page)).fingerprints
    assert [one.repository_id for one in told] == IDS[:PAGE]
    apply.on_difference(GROUP, IDS[1])
    await asyncio.sleep(0)
    assert list(maintenance.compare_now.take()) == [(GROUP, IDS[1])]
    await maintenance.verify(core_pb2.CoreVerifyRequest(start=True, repositories=told))
    assert sorted(maintenance.compare_now.take()) == [(GROUP, name) for name in IDS[:PAGE]]


async def watched(
    now: ComparisonRequests,
    schedule: Schedule,
    done: Callable[[list[Collection[RepositoryKey]]], bool],
    *faults: core_pb2.CorePackFault,
) -> list[Collection[RepositoryKey]]:
    """What is compared until it is `done`; each time these `faults` are found."""
    compared: list[Collection[RepositoryKey]] = []
    ended = asyncio.Event()

    async def compare(places: Collection[RepositoryKey]) -> list[core_pb2.CorePackFault]:
        compared.append(places)
        if done(compared):
            ended.set()
            await asyncio.Event().wait()
        return list(faults)

    task = asyncio.create_task(watch_divergence(compare, now, schedule, lambda found: None))
    async with asyncio.timeout(60):
        await ended.wait()
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    return compared


async def test_a_difference_has_only_its_repository_compared_and_confirmed(tmp_path):
    now = ComparisonRequests()
    now.name((GROUP, IDS[0]))
    now.name((GROUP, IDS[1]))
    now.set()
    fault = core_pb2.CorePackFault(group=GROUP, repository_id=IDS[1])
    compared = await watched(
        now, Schedule(tmp_path, "comparison", 0), lambda compared: len(compared) == 2, fault
    )
    assert [sorted(places) for places in compared] == [
        [(GROUP, IDS[0]), (GROUP, IDS[1])],
        [(GROUP, IDS[1])],
    ]


async def test_everything_is_compared_when_that_was_asked_for_beside_a_difference(tmp_path):
    now = ComparisonRequests()
    now.name()
    now.name((GROUP, IDS[0]))
    now.set()
    assert await watched(now, Schedule(tmp_path, "comparison", 0), lambda compared: True) == [()]


async def test_differences_do_not_put_off_the_comparison_of_everything(tmp_path):
    now = ComparisonRequests()

    def again(compared: list[Collection[RepositoryKey]]) -> bool:
        now.name((GROUP, IDS[0]))
        now.set()
        return not compared[-1]

    assert again([[(GROUP, IDS[0])]]) is False
    assert not (await watched(now, Schedule(tmp_path, "comparison", 0.01), again))[-1]
