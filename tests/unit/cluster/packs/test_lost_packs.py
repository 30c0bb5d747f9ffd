"""Packs that a disk lost while the node runs: apply goes on without them, and they come back."""

import asyncio
import shutil
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry
from support.core_parts import apply_thread
from support.state.state_log import REPOSITORY, Body, Log, pack, transaction, update

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.packs.pack_repair import PackRepair
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import core_pb2, log_pb2, peer_pb2
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import DamagedPack, Unavailable
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.pack_set import describe

GROUP = 1
OTHER = "s" * 32
LOST = pack(1)
DAY_MS = 86_400_000
DELETE = log_pb2.DeleteRepository(repository_id=REPOSITORY, retention_ms=DAY_MS)


class Others:
    """Stands in for PackReceiver and FileThreads; others have the pack once `reachable`."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.reachable = True
        self.fetched = self.refused = 0

    async def fetch(self, _: object, header: peer_pb2.PackHeader, *, pace: object) -> None:
        if not self.reachable:
            self.refused += 1
            raise Unavailable("no node answers")
        self._node.stage(header.digest)
        self.fetched += 1

    async def write(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return await asyncio.to_thread(function, *arguments)


class Node:
    """One process of a node after the other, on one disk."""

    def __init__(self, folder: Path) -> None:
        self.layout = GroupLayout(folder, GROUP)
        self.layout.create()
        self.log = Log(GROUP)
        self.others = Others(self)
        self.fatal: list[BaseException] = []
        self.start()

    def start(self, *, repairs: bool = True) -> None:
        self.store = StateStore.open(self.layout)
        self.held = DurablePacks.scan({GROUP: self.layout})
        self.repair = self._repair() if repairs else None
        observer: Any = type("Observer", (), {"applied": lambda *_: None})()
        self._apply = apply_thread(
            {GROUP: self.store}, {GROUP: self.layout}, self._end, observer, self.held
        )
        self._done = threading.Semaphore(0)
        self._apply.start(lambda *_: self._done.release())

    def _repair(self) -> PackRepair:
        return PackRepair(
            layouts={GROUP: self.layout}, held=self.held, packs=self.others, files=self.others,
            sources=lambda group, replica: [], bytes_per_s=0, interval_s=3600,
            metrics=ClusterMetrics(CollectorRegistry()),
        )  # fmt: skip

    def _end(self, error: BaseException) -> None:
        self.fatal.append(error)
        self._done.release()

    def stop(self) -> None:
        if self.repair is not None:
            self.repair.close()
        self._apply.stop()
        self.store.close()

    def stage(self, digest: bytes) -> None:
        for path in self.layout.quarantine_paths(digest):
            path.write_bytes(path.suffix.encode())
        self.held.add(GROUP, digest)

    def commit(self, body: Body) -> None:
        self._apply.submit(GROUP, [self.log.command(body)])
        assert self._done.acquire(timeout=60)

    def missing(self) -> int:
        assert self.repair is not None
        status = core_pb2.CoreGroupStatus(group=GROUP)
        self.repair.describe(status)
        return status.packs_missing

    def scan(self) -> None:
        assert self.repair is not None
        asyncio.run(self.repair.scan(GROUP))

    def stored(self, repository_id: str) -> bool:
        return all(p.exists() for p in self.layout.pack_paths(repository_id, LOST.digest))

    def kept(self) -> bool:
        """By the deleted repository."""
        folder = self.layout.retired / f"{REPOSITORY}.git/objects/pack"
        return len(list(folder.glob(f"pack-{LOST.digest.hex()}.*"))) == 2


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    node = Node(tmp_path)
    node.stage(LOST.digest)
    node.commit(push(REPOSITORY))
    assert node.stored(REPOSITORY)
    yield node
    node.stop()


def push(repository_id: str) -> log_pb2.Transaction:
    return transaction(update("refs/heads/main", 1), packs=[LOST], repository_id=repository_id)


def lose(paths: Sequence[Path]) -> None:
    for path in paths:
        path.unlink()


FORK = log_pb2.ForkRepository(repository_id=OTHER, source_id=REPOSITORY)
UNDELETE = log_pb2.UndeleteRepository(repository_id=REPOSITORY)


@pytest.mark.parametrize(
    ("before", "body", "into"),
    [
        pytest.param([], FORK, OTHER, id="fork"),
        pytest.param([], push(OTHER), OTHER, id="push"),
        pytest.param([DELETE], UNDELETE, REPOSITORY, id="undelete"),
    ],
)
def test_an_entry_that_needs_a_lost_pack_is_applied_and_the_pack_fetched_at_once(
    node: Node, caplog: pytest.LogCaptureFixture, before: list[Body], body: Body, into: str
) -> None:
    """The node ended, and each later start at the same entry."""
    for each in before:
        node.commit(each)
    lose([p for p in node.layout.state_dir.rglob(f"*{LOST.digest.hex()}*") if p.is_file()])

    async def run() -> None:
        assert node.repair is not None
        running = asyncio.create_task(node.repair.run())
        node.others.reachable = False
        async with asyncio.timeout(60):
            while not node.others.refused:  # by the look at the start: nobody asked for one yet
                await asyncio.sleep(0.01)
            assert node.missing()
            node.others.reachable = True
            await asyncio.to_thread(node.commit, body)
            while not node.stored(into) or node.missing():
                await asyncio.sleep(0.01)
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)

    asyncio.run(run())
    assert node.fatal == []
    assert "this disk lost a pack" in caplog.text
    assert node.held.has(GROUP, LOST.digest)
    assert node.stored(REPOSITORY)


def test_lost_pack_counts_as_missing_and_fails_reads_until_it_is_fetched(
    node: Node,
) -> None:
    node.others.reachable = False
    lose(node.layout.pack_paths(REPOSITORY, LOST.digest))
    node.commit(FORK)
    assert not node.held.has(GROUP, LOST.digest)
    packs = describe(node.layout, OTHER, [LOST.digest], ObjectFormat.SHA1).open()
    with pytest.raises(DamagedPack):
        packs.get(bytes(20))
    node.stop()
    node.start()  # a restart knows it by the state
    node.scan()
    assert node.missing() == 2
    node.others.reachable = True
    node.scan()
    assert node.missing() == 0
    assert node.stored(REPOSITORY)
    assert node.stored(OTHER)
    assert node.others.fetched == 1


async def test_the_disk_is_not_searched_again_and_again_while_nothing_is_missing(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With 100,000 packs each search took seconds from the process that orders commits."""
    repair = node.repair
    assert repair is not None
    looks: list[int] = []
    scan = repair.scan

    async def counted(group: int, **how) -> None:
        looks.append(group)
        await scan(group, **how)

    monkeypatch.setattr(repair, "scan", counted)
    monkeypatch.setattr(repair, "interval_s", 0.001)
    running = asyncio.create_task(repair.run())

    def total() -> int:
        status = core_pb2.CoreGroupStatus(group=GROUP)
        repair.describe(status)
        return status.packs_total

    async def until(condition: Callable[[], object]) -> None:
        async with asyncio.timeout(60):
            while not condition():
                await asyncio.sleep(0.001)

    await until(lambda: total() == 1)
    await asyncio.to_thread(node.commit, FORK)
    await until(lambda: total() == 2)
    assert looks == [GROUP]
    for repository_id in (REPOSITORY, OTHER):
        lose(node.layout.pack_paths(repository_id, LOST.digest))
    node.others.reachable = False
    node.held.on_lost()  # type: ignore[misc]
    await until(lambda: node.others.refused > 5)
    assert looks == [GROUP, GROUP], "a retry asks only for the packs that are missing"
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


def test_entry_that_needs_a_lost_pack_is_fatal_if_repair_is_off(node: Node) -> None:
    node.stop()
    node.start(repairs=False)
    lose(node.layout.pack_paths(REPOSITORY, LOST.digest))
    applied = node.store.applied_index
    node.commit(FORK)
    assert len(node.fatal) == 1
    assert node.store.applied_index == applied


def test_scan_finds_no_missing_pack_in_a_deleted_repository_and_leaves_it_retired(
    node: Node,
) -> None:
    """Its folder came back within a minute, and the sweep never found it."""
    node.commit(DELETE)
    node.scan()
    assert node.missing() == 0
    assert node.kept()
    assert not node.layout.repository(REPOSITORY).exists()


@pytest.mark.parametrize("whole", [False, True], ids=["pack", "folder"])
def test_lost_pack_of_a_deleted_repository_is_restored_to_its_retired_folder(
    node: Node, *, whole: bool
) -> None:
    """It can be undeleted, and this may be one of the last copies."""
    node.commit(DELETE)
    folder = node.layout.retired / f"{REPOSITORY}.git"
    if whole:
        shutil.rmtree(folder)
    else:
        lose(list((folder / "objects/pack").iterdir()))
    node.scan()
    assert node.missing() == 0
    assert node.kept()
    assert not node.layout.repository(REPOSITORY).exists()
    node.commit(UNDELETE)
    assert node.fatal == []
    assert node.stored(REPOSITORY)
    assert (node.layout.repository(REPOSITORY) / "HEAD").exists()
