"""The pass over the stored packs, and the search for lost ones, over real files and a real state;
other nodes are played by a folder of good copies.
"""

import asyncio
import concurrent.futures
import errno
import hashlib
import itertools
import os
from collections.abc import Callable, Coroutine, Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from prometheus_client import CollectorRegistry
from support.bad_inodes import make_unreadable
from support.edge import edge_config
from support.every_failpoint import at_every_failpoint
from support.links import limit_links
from support.state.lfs_files import adding, oid_of
from support.state.state_log import REPOSITORY, Log, RecordingFiles, transaction, update
from support.state.swept_replica import stage_pack

from quorepo.cluster import core
from quorepo.cluster.apply import DiskActions
from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.core_settings import CoreSettings
from quorepo.cluster.packs import rate_limit, scrub
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.packs.pack_repair import PackRepair
from quorepo.cluster.packs.scrub import Scrubber
from quorepo.cluster.raft.interface import RaftConfig
from quorepo.cluster.replica_maintenance import ReplicaMaintenance
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import core_pb2, log_pb2, peer_pb2
from quorepo.rpc.config import node_config
from quorepo.rpc.node import core_main
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.layout import GroupLayout, ensure_repository, retire_repository
from quorepo.storage.disk.lfs_files import lfs_name, lfs_oid, store_lfs_files
from quorepo.storage.disk.schedules import Schedule
from quorepo.storage.disk.unreadable_packs import note_unreadable, take_unreadable, unmapped_marker
from quorepo.storage.errors import DamagedPack, Unavailable
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.pack_set import PackCache
from quorepo.storage.processes import garbage, logs

GROUP = 1
CONTENTS = [b"the first pack" * 1000, b"the second pack" * 2000]


def index_of(content: bytes) -> bytes:
    """As long as the pack; it ends with its own hash, as an index does."""
    start = content[:19:-1]
    return start + hashlib.sha1(start).digest()


class Others:
    """Stands in for PackReceiver and FileThreads: every other node has `copies`."""

    def __init__(self, layout: GroupLayout, held: DurablePacks) -> None:
        self._layout, self._held = layout, held
        self.copies: dict[bytes, tuple[bytes, ...]] = {}
        self.fetched: list[bytes] = []

    async def fetch(self, sources: Sequence[object], header: peer_pb2.PackHeader, *,
                    pace: Callable[[int], Coroutine[Any, Any, None]]) -> None:  # fmt: skip
        if header.digest not in self.copies:
            raise Unavailable("no node has it")
        oid = lfs_oid(header.digest)
        files = (
            [self._layout.lfs_path(oid)] if oid else self._layout.quarantine_paths(header.digest)
        )
        for path, content in zip(files, self.copies[header.digest], strict=True):
            await pace(len(content))
            path.write_bytes(content)
        self._held.add(GROUP, header.digest)
        self.fetched.append(header.digest)

    async def write(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return function(*arguments)


class Host:
    """Runs at once what is meant for the Raft thread."""

    def run_on(self, group: int, function: Callable[[Any], Any]) -> concurrent.futures.Future[Any]:
        done: concurrent.futures.Future[Any] = concurrent.futures.Future()
        done.set_result(function(None))
        return done


class Node:
    """A node with two packs, and what looks after them."""

    def __init__(self, folder: Path) -> None:
        self.layout = GroupLayout(folder, GROUP)
        self.layout.create()
        self.registry = CollectorRegistry()
        self.held = DurablePacks()
        self.others = Others(self.layout, self.held)
        self.digests = [self._store(content) for content in CONTENTS]
        self._log = Log()
        added = [self._addition(content) for content in CONTENTS]
        self.commit(transaction(update("refs/heads/main", 1), packs=added), request=1)
        metrics = ClusterMetrics(self.registry)
        self.repair = PackRepair(
            layouts={GROUP: self.layout}, held=self.held, packs=self.others, files=self.others,
            sources=lambda group, replica: [], bytes_per_s=0, interval_s=60, metrics=metrics,
        )  # fmt: skip
        self.scrubber = self.another_start(metrics)

    def another_start(
        self, metrics: ClusterMetrics, bytes_per_s: int = 0, interval_s: float = 0
    ) -> Scrubber:
        """What a start of the node makes of the same disk."""
        return Scrubber(
            node="n1", host=Host(), layouts={GROUP: self.layout},  # type: ignore[arg-type]
            held=self.held, packs=self.others, files=self.others, repair=self.repair,
            sources=lambda group, replica: [], bytes_per_s=bytes_per_s, metrics=metrics,
            schedule=Schedule(self.layout.data_dir, "scrub", interval_s), from_store=None,
        )  # fmt: skip

    def commit(self, body: Any, request: int | None = None) -> None:
        """Changes the state, and no file."""
        store = StateStore.open(self.layout)
        store.apply_batch([self._log.command(body, request=request)], RecordingFiles())
        store.close()

    def add_twin(self, repository_id: str, content: bytes = CONTENTS[0]) -> Path:
        """Gives another repository its own files of the first pack, and returns the pack's path."""
        ensure_repository(self.layout, repository_id, ObjectFormat.SHA1)
        pack, index = self.layout.pack_paths(repository_id, self.digests[0])
        pack.write_bytes(content)
        index.write_bytes(index_of(CONTENTS[0]))

        change, added = update("refs/heads/main", 1), [self._addition(CONTENTS[0])]
        self.commit(transaction(change, packs=added, repository_id=repository_id))
        return pack

    def store_in_tier(self, digest: bytes) -> None:
        self.commit(log_pb2.EnableTier(tier_id=b"t" * 16))
        self.commit(log_pb2.Stored(tier_id=b"t" * 16, epoch=1, names=[digest]))

    def damage_what_others_have(self) -> bytes:
        """Damages the first pack, and returns its new bytes."""
        self.others.copies[self.digests[0]] = (CONTENTS[0], index_of(CONTENTS[0]))
        return flip(self.paths(self.digests[0])[0])

    def _addition(self, content: bytes) -> log_pb2.PackAddition:
        index = index_of(content)
        return log_pb2.PackAddition(
            digest=hashlib.sha256(content).digest(), index_digest=hashlib.sha256(index).digest(),
            pack_bytes=len(content), index_bytes=len(index), object_count=1,
            encoding=log_pb2.PACK_ENCODING_FILE,
        )  # fmt: skip

    def _store(self, content: bytes) -> bytes:
        digest = hashlib.sha256(content).digest()
        ensure_repository(self.layout, REPOSITORY, ObjectFormat.SHA1)
        for path, data in zip(self.paths(digest), (content, index_of(content)), strict=True):
            path.write_bytes(data)
        self.held.add(GROUP, digest)
        return digest

    def paths(self, digest: bytes) -> Sequence[Path]:
        return self.layout.pack_paths(REPOSITORY, digest)

    def metric(self, name: str, **labels: str) -> float:
        return self.registry.get_sample_value(name, labels) or 0.0


async def one_pass(scrubber: Scrubber, *, asked: bool = True) -> core_pb2.CoreNodeVerification:
    """Until a pass ended; with `asked` an operator asked for it."""
    if asked:
        await scrubber.verify(core_pb2.CoreVerifyRequest(start=True))
    running = asyncio.create_task(scrubber.run())
    try:
        async with asyncio.timeout(60):
            while not (report := await scrubber.verify(core_pb2.CoreVerifyRequest())).passes:
                await asyncio.sleep(0.01)
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
    return report


@pytest.fixture
def configured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[..., Scrubber]]:
    """The scrubber of a node whose section [storage] says this: the core process's own entry
    reads it, and its maintenance makes the scrubber."""
    repairs: list[PackRepair] = []

    def made(node: Node, **storage: float) -> Scrubber:
        started: list[CoreSettings] = []
        config = edge_config(tmp_path / "data", storage=storage)
        monkeypatch.setattr(node_config, "load_config", lambda path: config)
        monkeypatch.setattr(node_config, "load_peer_credentials", lambda config: None)
        monkeypatch.setattr(logs, "configure_logging", lambda *_: None)
        monkeypatch.setattr(garbage, "freeze_imports", lambda: None)  # here nothing stays
        monkeypatch.setattr(core, "run", started.append)
        monkeypatch.setattr("sys.argv", ["core", "--config", "n1.toml", "--runtime-dir", "run"])
        core_main._run()
        nothing: Any = None
        disk: Any = SimpleNamespace(
            layouts={GROUP: node.layout}, stores={}, held=node.held, space=DiskReserve(tmp_path, 0)
        )
        host: Any = Host()
        packs: Any = node.others
        maintenance = ReplicaMaintenance(
            node="n1", disk=disk, host=host, apply=nothing, snapshots=mock.Mock(), states=nothing,
            packs=packs, files=packs, pack_sources=lambda group, replica: [], from_store=None,
            raft=RaftConfig(), retention=started[0].retention, safeguards=nothing,
            pause=SimpleNamespace(left_s=float), backup=None,
            metrics=ClusterMetrics(CollectorRegistry()),
        )  # fmt: skip
        repairs.append(maintenance._repair)
        return maintenance._scrub

    yield made
    for repair in repairs:
        repair.close()


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    node = Node(tmp_path)
    yield node
    node.repair.close()
    for reader in node.scrubber._readers.values():  # only `run` closes them
        reader.close()


def flip(path: Path) -> bytes:
    """One bit, as a disk does it."""
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
    return bytes(data)


def test_changing_a_returned_report_does_not_affect_the_next_report(node: Node) -> None:
    """What one caller added to it came back to the next one, as if the node had said it twice."""

    async def ask_twice() -> core_pb2.CoreNodeVerification:
        first = await node.scrubber.verify(core_pb2.CoreVerifyRequest())
        first.faults.add(group=GROUP)
        return await node.scrubber.verify(core_pb2.CoreVerifyRequest())

    assert not asyncio.run(ask_twice()).faults


def test_intact_packs_are_read_fully_and_left_unchanged(node: Node) -> None:
    report = asyncio.run(one_pass(node.scrubber))
    everything = 2 * sum(map(len, CONTENTS))
    assert (report.packs_checked, report.bytes_checked) == (2, everything)
    assert list(report.faults) == []
    assert node.metric("quorepo_scrub_bytes_total") == everything
    assert node.others.fetched == []


def test_every_byte_that_is_read_passes_the_throttle(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    made: list[int] = []
    used: list[int] = []

    class Counting:
        def __init__(self, bytes_per_s: int) -> None:
            made.append(bytes_per_s)

        async def __call__(self, size_bytes: int) -> None:
            used.append(size_bytes)

    monkeypatch.setattr(scrub, "RateLimit", Counting)
    asyncio.run(one_pass(node.another_start(ClusterMetrics(CollectorRegistry()), 12345)))
    assert made == [12345]
    assert sum(used) == 2 * sum(map(len, CONTENTS))


async def passes_of(scrubber: Scrubber) -> int:
    return (await scrubber.verify(core_pb2.CoreVerifyRequest())).passes


async def test_scrub_interval_s_is_the_time_between_two_passes(
    node: Node, configured: Callable[..., Scrubber]
) -> None:
    """Three come by themselves, while a node with 0, and one with the default of a week, wait."""
    often = configured(node, scrub_interval_s=0.01)
    others = [configured(node, scrub_interval_s=0), configured(node)]
    running = [asyncio.create_task(scrubber.run()) for scrubber in (often, *others)]
    try:
        async with asyncio.timeout(60):
            while await passes_of(often) < 3:
                await asyncio.sleep(0.01)
        assert [await passes_of(scrubber) for scrubber in others] == [0, 0]
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)


@pytest.mark.parametrize(("bytes_per_s", "takes_s"), [(1000, 88.0), (22_000, 4.0), (0, 0.0)])
async def test_scrub_bytes_per_s_is_how_fast_a_pass_reads(
    node: Node,
    configured: Callable[..., Scrubber],
    monkeypatch: pytest.MonkeyPatch,
    bytes_per_s: int,
    takes_s: float,
) -> None:
    """Two packs with their indexes, by a clock that nothing but the throttle moves."""
    assert 2 * sum(map(len, CONTENTS)) == 88_000
    clock = 1000.0

    async def sleep(delay_s: float) -> None:
        nonlocal clock
        clock += delay_s

    monkeypatch.setattr(
        rate_limit, "asyncio", SimpleNamespace(sleep=sleep, to_thread=asyncio.to_thread)
    )
    monkeypatch.setattr(
        scrub,
        "RateLimit",
        lambda bytes_per_s: rate_limit.RateLimit(bytes_per_s, monotonic=lambda: clock),
    )
    report = await one_pass(configured(node, scrub_bytes_per_s=bytes_per_s))
    assert report.packs_checked == 2
    assert clock - 1000.0 == pytest.approx(takes_s)


@pytest.mark.parametrize("part", [0, 1], ids=["pack", "index"])
def test_a_damaged_pack_is_put_aside_and_replaced_by_another_nodes_copy(
    node: Node, part: int
) -> None:
    digest = node.digests[1]
    node.others.copies[digest] = (CONTENTS[1], index_of(CONTENTS[1]))
    damaged = flip(node.paths(digest)[part])
    report = asyncio.run(one_pass(node.scrubber))
    assert [(f.digest, f.kind, f.healed) for f in report.faults] == [(digest, "damaged", True)]
    assert [path.read_bytes() for path in node.paths(digest)] == [
        CONTENTS[1],
        index_of(CONTENTS[1]),
    ]
    assert damaged in [path.read_bytes() for path in node.layout.damaged.iterdir()]
    assert node.metric("quorepo_scrub_faults_total", group="1", kind="damaged") == 1
    assert node.metric("quorepo_scrub_faults_left") == 0
    assert node.held.has(GROUP, digest)


def test_a_pack_that_stat_cannot_read_is_reported_and_the_pass_continues(node: Node) -> None:
    digest = node.digests[1]
    make_unreadable(node.paths(digest)[0])

    report = asyncio.run(one_pass(node.scrubber))
    assert [(fault.digest, fault.kind) for fault in report.faults] == [(digest, "damaged")]
    assert report.packs_checked == len(CONTENTS)


def test_unhealable_pack_stays_in_place_and_is_retried_after_a_restart(node: Node) -> None:
    """Most of it may be readable. The next start does not wait a week for the next pass."""
    digest = node.digests[0]
    damaged = flip(node.paths(digest)[0])
    report = asyncio.run(one_pass(node.scrubber))
    assert [(f.healed, f.problem) for f in report.faults] == [(False, "no node has it")]
    assert node.paths(digest)[0].read_bytes() == damaged
    assert node.metric("quorepo_scrub_faults_left") == 1
    assert node.scrubber.count_damaged(GROUP) == 1
    assert not node.held.has(GROUP, digest), "this node does not vouch for it"
    node.others.copies[digest] = (CONTENTS[0], index_of(CONTENTS[0]))
    started = node.another_start(ClusterMetrics(CollectorRegistry()))
    report = asyncio.run(one_pass(started, asked=False))
    assert [f.healed for f in report.faults] == [True]
    assert node.paths(digest)[0].read_bytes() == CONTENTS[0]


async def test_pack_reported_as_unreadable_is_healed_once_a_good_copy_is_reachable(
    node: Node, monkeypatch
) -> None:
    monkeypatch.setattr(scrub, "_SUSPECTS_INTERVAL_S", 0.01)
    monkeypatch.setattr(scrub, "_SUSPECT_AGAIN_S_MAX", 0.01)
    digest = node.digests[0]
    flip(node.paths(digest)[0])
    note_unreadable(node.layout, digest)
    running = asyncio.create_task(node.scrubber.run())
    async with asyncio.timeout(60):
        while not node.metric("quorepo_scrub_faults_left"):
            await asyncio.sleep(0.01)
        node.others.copies[digest] = (CONTENTS[0], index_of(CONTENTS[0]))
        while node.metric("quorepo_scrub_faults_left"):
            await asyncio.sleep(0.01)
    running.cancel()
    await asyncio.wait([running])
    assert node.paths(digest)[0].read_bytes() == CONTENTS[0]


async def test_pack_that_a_reader_found_damaged_is_healed_without_a_full_scrub(node: Node) -> None:
    """Whoever needed it failed on this node until the next pass, a week later."""
    good, damaged = node.digests
    for digest, content in zip(node.digests, CONTENTS, strict=True):
        node.others.copies[digest] = (content, index_of(content))
    flip(node.paths(damaged)[1])
    for digest in node.digests:  # neither index is one: a reader can blame the wrong pack
        (pack,) = PackCache().open(node.layout, REPOSITORY, [digest], ObjectFormat.SHA1).packs
        with pytest.raises(DamagedPack):
            pack.find(bytes(20))
    (node.layout.suspects / "README").touch()
    running = asyncio.create_task(node.scrubber.run())
    async with asyncio.timeout(60):
        while not (report := await node.scrubber.verify(core_pb2.CoreVerifyRequest())).faults:
            await asyncio.sleep(0.01)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    assert [(f.digest, f.kind, f.healed) for f in report.faults] == [(damaged, "damaged", True)]
    assert (report.passes, report.running) == (0, False)
    assert node.others.fetched == [damaged]
    assert good not in take_unreadable(node.layout)


def test_restart_after_a_clean_scrub_starts_no_new_scrub(node: Node) -> None:
    asyncio.run(one_pass(node.scrubber))

    async def started() -> bool:
        scrubber = node.another_start(ClusterMetrics(CollectorRegistry()))
        return await scrubber._in_thread(scrubber._was_interrupted)  # type: ignore[no-any-return]

    assert not asyncio.run(started())


def test_packs_that_are_missing_are_counted_until_they_are_back(node: Node) -> None:
    """quorepo_packs_missing is what the alert QuorepoPacksMissing looks at."""
    digest = node.digests[0]
    for path in node.paths(digest):
        path.unlink()
    asyncio.run(node.repair.scan(GROUP))
    assert node.metric("quorepo_packs_missing", group="1") == 1
    status = core_pb2.CoreGroupStatus(group=GROUP)
    node.repair.describe(status)
    assert (status.packs_total, status.packs_missing) == (2, 1)
    assert status.missing_bytes == 2 * len(CONTENTS[0])
    assert list(status.missing_digests) == [digest]
    node.others.copies[digest] = (CONTENTS[0], index_of(CONTENTS[0]))
    asyncio.run(node.repair.scan(GROUP))
    assert node.metric("quorepo_packs_missing", group="1") == 0
    assert node.metric("quorepo_packs_repaired_total", group="1", outcome="restored") == 1
    assert node.paths(digest)[0].read_bytes() == CONTENTS[0]


def test_scrub_finds_and_heals_a_missing_pack(node: Node) -> None:
    digest = node.digests[0]
    node.paths(digest)[0].unlink()
    node.others.copies[digest] = (CONTENTS[0], index_of(CONTENTS[0]))
    report = asyncio.run(one_pass(node.scrubber))
    assert [(f.kind, f.healed) for f in report.faults] == [("missing", True)]


def test_packs_of_a_deleted_repository_are_scrubbed_and_healed(node: Node) -> None:
    """It can be undeleted until its retention ends."""
    log = Log()
    log.command(transaction(update("refs/heads/main", 1)), request=1)
    gone = log_pb2.DeleteRepository(repository_id=REPOSITORY, retention_ms=86_400_000)
    log.command(gone, request=2)
    store = StateStore.open(node.layout)
    store.apply_batch(log.entries[1:], RecordingFiles())
    store.close()
    retire_repository(node.layout, REPOSITORY)
    kept = node.layout.deleted_pack_paths(REPOSITORY, node.digests[0])
    node.others.copies[node.digests[0]] = (CONTENTS[0], index_of(CONTENTS[0]))
    flip(kept[0])
    report = asyncio.run(one_pass(node.scrubber))
    assert [(f.kind, f.healed) for f in report.faults] == [("damaged", True)]
    assert kept[0].read_bytes() == CONTENTS[0]


def test_one_fetch_heals_all_forks_that_share_a_damaged_pack(node: Node, monkeypatch) -> None:
    """With more forks than a file has links."""
    limit_links(monkeypatch, 4)
    digest, forks = node.digests[0], [f"fork{number}" for number in range(3)]
    log = Log()
    log.noop()
    for name in forks:
        log.command(log_pb2.ForkRepository(repository_id=name, source_id=REPOSITORY))
    store = StateStore.open(node.layout)
    store.apply_batch(log.entries, DiskActions(node.layout))
    store.close()
    node.others.copies[digest] = (CONTENTS[0], index_of(CONTENTS[0]))
    damaged = flip(node.paths(digest)[0])
    report = asyncio.run(one_pass(node.scrubber))
    assert [fault.healed for fault in report.faults] == [True] * 4
    assert node.others.fetched == [digest]
    packs = [node.layout.pack_paths(name, digest)[0] for name in (REPOSITORY, *forks)]
    assert {pack.read_bytes() for pack in packs} == {CONTENTS[0]}
    assert len({pack.stat().st_ino for pack in packs}) == 2
    assert {path.read_bytes() for path in node.layout.damaged.glob("*.pack")} == {damaged}


async def stuck_at_second_pack(node, monkeypatch):
    """Starts a scheduled pass; returns its scrubber, its task and the event that releases it."""
    scrubber = node.another_start(ClusterMetrics(CollectorRegistry()), interval_s=0.2)
    check, reached, released = scrubber._check, asyncio.Event(), asyncio.Event()

    async def slow_check(group, location, report):
        if location.digest == max(node.digests):
            reached.set()
            await released.wait()
        await check(group, location, report)

    monkeypatch.setattr(scrubber, "_check", slow_check)
    task = asyncio.create_task(scrubber.run())
    await asyncio.wait_for(reached.wait(), 60)
    return scrubber, task, released


@pytest.mark.parametrize(("asked", "checked"), [(False, 1), (True, 2)])
async def test_scrub_resumes_after_a_restart_but_a_requested_scrub_checks_all_packs(
    tmp_path, monkeypatch, asked, checked
):
    node = Node(tmp_path)
    _, task, _ = await stuck_at_second_pack(node, monkeypatch)
    task.cancel()
    await asyncio.wait([task])
    scrubber, task, released = await stuck_at_second_pack(node, monkeypatch)
    monkeypatch.setattr(scrubber.schedule, "is_due", lambda: False)
    await scrubber.verify(core_pb2.CoreVerifyRequest(start=asked))
    released.set()
    async with asyncio.timeout(60):
        while (report := await scrubber.verify(core_pb2.CoreVerifyRequest())).running:
            await asyncio.sleep(0.01)
    task.cancel()
    await asyncio.wait([task])
    node.repair.close()
    assert (report.packs_checked, report.packs_total) == (checked, checked)
    assert report.passes == (1 if asked else 0), "only a pass that has read all packs counts"


@pytest.mark.parametrize("failing_read", [1, 2], ids=["counting", "checking"])
async def test_scrub_that_could_not_list_the_packs_does_not_count_as_completed(
    node, monkeypatch, failing_read
):
    scrubber, reads = node.scrubber, itertools.count(1)
    locations = scrubber._locations

    def listed(*arguments, **options):
        if next(reads) == failing_read:
            raise Unavailable("the state was replaced")
        return locations(*arguments, **options)

    monkeypatch.setattr(scrubber, "_locations", listed)
    await scrubber.verify(core_pb2.CoreVerifyRequest(start=True))
    await scrubber._pass("")

    report = await scrubber.verify(core_pb2.CoreVerifyRequest())
    assert (report.running, report.packs_checked, report.passes) == (False, 0, 0)


@pytest.mark.parametrize("twin", ["good", "damaged too"])
async def test_a_damaged_pack_is_healed_from_another_repository_on_this_disk(node, twin):
    digest, content = node.digests[0], CONTENTS[0]
    node.add_twin("restored", content if twin == "good" else content[1:])
    node.held.discard(GROUP, digest)  # as after a failed search among the other nodes
    node.paths(digest)[0].write_bytes(content[::-1])

    report = await one_pass(node.scrubber)

    is_healed = twin == "good"
    assert {fault.healed for fault in report.faults} == {is_healed}
    assert (node.paths(digest)[0].read_bytes() == content) == is_healed
    assert node.held.has(GROUP, digest) == is_healed


async def test_scrub_searches_once_for_a_good_copy_of_a_pack_damaged_in_several_repositories(
    node: Node, monkeypatch
):
    damaged = [node.add_twin(name, b"rotten") for name in ("a", "b")]
    monkeypatch.setattr(scrub, "stored_page", pages := mock.Mock(wraps=scrub.stored_page))
    await one_pass(node.scrubber)
    assert [path.read_bytes() for path in damaged] == [CONTENTS[0]] * 2
    assert [call.kwargs["digest"] for call in pages.call_args_list].count(node.digests[0]) == 1


async def test_copy_that_is_damaged_after_the_search_is_not_used_for_healing(node: Node) -> None:
    first, second = (node.add_twin(name, b"rotten") for name in ("a", "b"))
    good = node.paths(node.digests[0])[0]

    def spoil(failpoint):
        if failpoint == "scrub.heal.before_dir_fsync":
            good.unlink()
            good.write_bytes(b"worse")

    with at_every_failpoint(spoil):
        report = await one_pass(node.scrubber)
    assert (first.read_bytes(), second.read_bytes()) == (CONTENTS[0], b"rotten")
    assert [f.healed for f in report.faults if f.repository_id == "b"] == [False]


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_an_lfs_file_is_fetched_again_only_if_it_is_damaged(node: Node, is_damaged) -> None:
    content = b"a large file"
    oid = oid_of(content)
    store_lfs_files(node.layout, {oid: content})
    node.commit(adding(content))
    node.others.copies[lfs_name(oid)] = (content,)
    if is_damaged:
        flip(node.layout.lfs_path(oid))

    report = await one_pass(node.scrubber)
    assert [(f.kind, f.healed) for f in report.faults] == [("damaged", True)] * is_damaged
    assert node.others.fetched == [lfs_name(oid)] * is_damaged
    assert node.layout.lfs_path(oid).read_bytes() == content


@pytest.mark.parametrize("cause", ["deleted", "evicted"])
async def test_pack_removed_during_its_check_is_not_reported_as_a_fault(
    node: Node, monkeypatch, cause
):
    digest, read_ahead = node.digests[0], node.scrubber._read_ahead

    def after_the_removal(*arguments):
        if cause == "evicted":
            node.store_in_tier(digest)
        else:
            node.commit(log_pb2.DeleteRepository(repository_id=REPOSITORY))
        for path in node.paths(digest):
            path.unlink()
        return read_ahead(*arguments)

    monkeypatch.setattr(node.scrubber, "_read_ahead", after_the_removal)
    report = await one_pass(node.scrubber)
    assert (report.packs_checked, list(report.faults)) == (2, [])
    assert node.metric("quorepo_scrub_faults_total", group="1", kind="missing") == 0


@pytest.mark.parametrize("is_stored", [True, False])
async def test_damaged_pack_that_no_node_has_is_healed_from_the_tier(node: Node, is_stored) -> None:
    digest = node.digests[0]
    damaged = flip(node.paths(digest)[0])
    if is_stored:
        node.store_in_tier(digest)

    async def from_store(name):
        if is_stored:
            stage_pack(node.layout, name, CONTENTS[0], index_of(CONTENTS[0]))
        return is_stored

    node.scrubber.from_store = from_store
    report = await one_pass(node.scrubber)
    assert [fault.healed for fault in report.faults] == [is_stored]
    assert node.paths(digest)[0].read_bytes() == (CONTENTS[0] if is_stored else damaged)


async def test_scrub_report_lists_a_bounded_number_of_faults_but_the_metric_counts_all(
    node: Node, monkeypatch
) -> None:
    monkeypatch.setattr(scrub, "_FAULTS_MAX", 1)
    for digest in node.digests:
        flip(node.paths(digest)[0])
    assert len((await one_pass(node.scrubber)).faults) == 1
    assert node.metric("quorepo_scrub_faults_total", group="1", kind="damaged") == 2


@pytest.mark.parametrize("fate", ["healed", "missing", "still damaged"])
async def test_scrub_removes_a_packs_do_not_mmap_marker_unless_the_pack_is_still_damaged(
    node: Node, fate
):
    digest = node.digests[0]
    node.damage_what_others_have()
    if fate == "missing":
        node.paths(digest)[0].unlink()
    elif fate == "still damaged":
        node.others.copies.clear()
    note_unreadable(node.layout, digest)
    (marker := unmapped_marker(node.layout, digest)).touch()

    await one_pass(node.scrubber)
    assert marker.exists() == (fate == "still damaged")


async def test_scrub_reports_a_missing_pack_that_it_cannot_heal(node: Node) -> None:
    node.paths(node.digests[0])[0].unlink()
    report = await one_pass(node.scrubber)
    assert [(f.kind, f.healed, f.problem) for f in report.faults] == [("missing", False, "")]
    assert not list(node.layout.damaged.iterdir())


async def test_a_healed_pack_is_synced_into_its_folder(node: Node, monkeypatch) -> None:
    node.damage_what_others_have()
    monkeypatch.setattr(scrub, "fsync_dir", synced := mock.Mock())
    await one_pass(node.scrubber)
    synced.assert_any_call(node.paths(node.digests[0])[0].parent)


async def test_a_repository_may_be_deleted_while_its_pack_is_healed(node: Node) -> None:
    def delete(failpoint):
        if failpoint == "scrub.heal.before_dir_fsync":
            retire_repository(node.layout, REPOSITORY)

    node.damage_what_others_have()
    with at_every_failpoint(delete):
        report = await one_pass(node.scrubber)
    assert [(f.healed, f.problem) for f in report.faults] == [(True, "")]


async def test_damaged_pack_is_not_replaced_if_a_full_disk_prevents_setting_it_aside(
    node, monkeypatch
):
    damaged, link = node.damage_what_others_have(), os.link

    def link_without_space(source, target):
        if Path(target).parent == node.layout.damaged:
            raise OSError(errno.ENOSPC, "No space left on device")
        link(source, target)

    monkeypatch.setattr(os, "link", link_without_space)
    report = await one_pass(node.scrubber)
    assert [fault.healed for fault in report.faults] == [False]
    assert node.paths(node.digests[0])[0].read_bytes() == damaged
