"""Limits and times of [raft] that refuse nothing: from the configuration to what each changes."""

import asyncio
import contextlib
import functools
import random
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from prometheus_client import CollectorRegistry
from support.configured_keys import configured_keys
from support.core_parts import snapshot_receiver
from support.edge import edge_config
from support.raft.raft_cluster import Cluster, voter
from support.raft.raft_config import raft_config

import quorepo.cluster.raft.journal
from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.disk.compaction import Compactor
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.raft.host import RaftHost
from quorepo.cluster.raft.interface import Entry, GroupStart, LogExtent, Outcome, RaftConfig
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.state.machine.lookups.pack_table import PackLocation
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.objectformat import ObjectFormat

GROUP = 1
OTHER = 0  # shares the journal in some tests
# The other keys, each with a file whose tests set it.
ELSEWHERE = {
    "append_batch_bytes_max": "unit/cluster/raft/test_group_replication.py",
    "append_inflight_max": "unit/cluster/raft/test_group_replication.py",
    "apply_backlog_max": "unit/cluster/raft/test_group_replication.py",
    "catch_up_bytes_max": "unit/cluster/test_catch_up_log.py",
    "command_bytes_max": "unit/cluster/raft/test_group_proposals.py",
    "proposal_queue_max": "unit/cluster/raft/test_group_proposals.py",
    "proposal_queue_bytes_max": "unit/cluster/raft/test_group_proposals.py",
    "snapshot_bytes_per_s": "system/cluster/raft/test_snapshot.py",
}


def configured(**raft: float) -> RaftConfig:
    """As the core gets it from a node's configuration, unless a fixed limit is changed."""
    if raft.keys() & RaftConfig.__class_vars__:
        return raft_config(**raft)
    return edge_config(Path("/nowhere/data"), raft=raft).raft


# ---- apply_backlog_bytes_max


def handed_over(config: RaftConfig, *, awaited: bool = True) -> tuple[int, int]:
    """Entries, and their bytes, that a replica whose apply stands still was handed of 50. Where
    nobody waits they are collected first."""
    cluster = Cluster(7, config=config)
    leader = cluster.wait_for_leader()
    slow = next(node for node in cluster.alive() if node is not leader)
    slow.apply_stalled = True
    for number in range(50):
        assert cluster.apply(leader, f"{number:0300}").outcome is Outcome.APPLIED
        if number == 0 and awaited:
            reader = cluster.read(slow, timeout_s=60.0)
    cluster.run(1.0)
    assert not awaited or not reader.done()
    held = [len(entry.data) for entry in slow.queues[GROUP]]
    slow.apply_stalled = False
    slow.apply(GROUP)
    cluster.run(1.0)
    cluster.check_at_rest()
    return len(held), sum(held)


@pytest.mark.parametrize("awaited", [True, False])
def test_apply_backlog_bytes_max_limits_the_bytes_queued_for_apply(awaited: bool) -> None:
    entries, size = handed_over(configured(apply_backlog_bytes_max=2000), awaited=awaited)
    assert 0 < entries < 10
    assert size < 2000 + 300, "what is one entry too many is the last"
    entries, _ = handed_over(configured())
    assert entries >= 50


# ---- election_timeout_s_max


def first_elections(config: RaftConfig) -> list[float]:
    """How long voters that are alone wait before they lead, in seconds."""
    waited = []
    for seed in range(20):
        cluster = Cluster(seed, voters=1, config=config)
        began = cluster.now
        cluster.wait_for_leader(seconds=60.0)
        waited.append(cluster.now - began)
    return waited


@pytest.mark.parametrize("longest_s", [1.0, 5.0, 20.0])
def test_election_timeout_s_max_bounds_the_wait_for_an_election(longest_s: float) -> None:
    waited = first_elections(
        configured(election_timeout_s_max=longest_s, leader_fallback_timeout_s=longest_s)
    )
    assert min(waited) >= 0.5
    assert 0.7 * longest_s < max(waited) < longest_s + 0.1  # of virtual time


@pytest.mark.parametrize("shortest_s", [0.5, 3.0, 8.0])
def test_election_timeout_s_min_is_waited_before_any_election(shortest_s: float) -> None:
    longest_s = shortest_s + 1.0
    waited = first_elections(
        configured(
            election_timeout_s_min=shortest_s,
            election_timeout_s_max=longest_s,
            leader_fallback_timeout_s=longest_s,
        )
    )
    assert shortest_s <= min(waited) < shortest_s + 0.5


# ---- heartbeat_interval_s, leader_fallback_timeout_s


@pytest.mark.parametrize("interval_s", [0.02, 0.1, 0.15])
def test_heartbeat_interval_s_is_the_time_between_a_leaders_heartbeats(interval_s: float) -> None:
    cluster = Cluster(3, config=configured(heartbeat_interval_s=interval_s))
    cluster.wait_for_leader()
    cluster.run(2.0)
    before = cluster.messages
    cluster.run(100 * interval_s)
    # To two followers, and their answers.
    assert 350 < cluster.messages - before < 500


@pytest.mark.parametrize("timeout_s", [1.0, 4.0])
def test_leader_fallback_timeout_s_is_when_a_leader_without_a_majority_steps_down(
    timeout_s: float,
) -> None:
    cluster = Cluster(3, config=configured(leader_fallback_timeout_s=timeout_s))
    leader = cluster.wait_for_leader()
    cluster.run(2.0)
    for node in cluster.alive():
        if node is not leader:
            cluster.crash(node)
    began = cluster.now
    cluster.run_until(lambda: not leader.group().engine.is_leader, 60.0)
    assert timeout_s - 0.2 < cluster.now - began < timeout_s + 0.2  # of virtual time


# ---- compaction_bytes_min, compaction_entries_min, trailing_entries


class OneReplica:
    """Groups of one voter with a real journal; the state of each is a list."""

    def __init__(
        self,
        folder: Path,
        config: RaftConfig,
        groups: Sequence[int] = (GROUP,),
        segment_bytes_max: int = 1 << 26,
    ) -> None:
        self.applied = dict.fromkeys(groups, 0)
        self.pinned: dict[int, int] = {}
        self._journal = Journal.open(folder / "journal", segment_bytes_max=segment_bytes_max)
        (folder / "votes").mkdir()
        self._pool = ThreadPoolExecutor(1)
        self.fatal: list[BaseException] = []
        self.host = RaftHost(
            replica_id="a@1",
            groups=dict.fromkeys(
                groups, GroupStart(log_pb2.Configuration(replicas=[voter("a@1")]), 0, 0, None)
            ),
            journal=self._journal,
            votes_dir=folder / "votes",
            sink=self,
            gate=SimpleNamespace(missing=lambda group, data: ()),
            transport=SimpleNamespace(
                send=lambda to_replica, messages: None, set_replicas=lambda replicas: None
            ),
            config=config,
            on_fatal=self.fatal.append,
            clock_ms=lambda: 1,
            rng=random.Random(1),
        )
        stores: Any = {
            group: SimpleNamespace(sync=functools.partial(self.applied.get, group))
            for group in groups
        }
        self.compactor = Compactor(
            host=self.host,
            layouts={group: GroupLayout(folder, group) for group in groups},
            stores=stores,
            locks={group: asyncio.Lock() for group in groups},
            pinned_index=self.pinned.get,
            space=DiskReserve(folder, 0),
            config=config,
            metrics=ClusterMetrics(CollectorRegistry()),
        )
        self.host.start()
        for group in groups:
            self.host.wait_for_leader(group, 60.0).result()

    def submit(self, group: int, entries: Sequence[Entry]) -> None:
        self._pool.submit(self._apply, group, entries)

    def _apply(self, group: int, entries: Sequence[Entry]) -> None:
        self.applied[group] = entries[-1].index
        results = {entry.index: entry.data for entry in entries}
        self.host.applied(group, self.applied[group], results)

    def extent(self, group: int = GROUP) -> LogExtent:
        return self.host.extents().result()[group]

    def grow(self, long_enough: Callable[[LogExtent], bool]) -> None:
        """Entry by entry, each applied."""
        while not long_enough(self.extent()):
            self.propose(GROUP, 500)

    def propose(self, group: int, size: int) -> None:
        verdict = self.host.propose(group, b"x" * size, 60.0).result()
        assert verdict.outcome is Outcome.APPLIED

    def close(self) -> None:
        self.host.stop()
        self._pool.shutdown()
        self._journal.close()


@contextlib.contextmanager
def one_replica(folder: Path, config: RaftConfig, **how: Any) -> Iterator[OneReplica]:
    replica = OneReplica(folder, config, **how)
    try:
        yield replica
    finally:
        replica.close()
    assert replica.fatal == []


def test_compaction_bytes_min_triggers_compaction_to_half_of_that_size(tmp_path: Path) -> None:
    with one_replica(tmp_path, configured(compaction_bytes_min=20_000)) as replica:
        replica.grow(lambda extent: extent.record_bytes >= 18_000)
        before = replica.extent()
        asyncio.run(replica.compactor.compact_due())
        assert replica.extent().first_index == before.first_index
        replica.grow(lambda extent: extent.record_bytes >= 20_000)
        asyncio.run(replica.compactor.compact_due())
        after = replica.extent()
        assert after.first_index > before.first_index
        assert 9_000 < after.record_bytes <= 10_000
        assert after.last_index == replica.applied[GROUP]


def test_compaction_entries_min_triggers_compaction_down_to_trailing_entries(
    tmp_path: Path,
) -> None:
    with one_replica(
        tmp_path, configured(compaction_entries_min=30, trailing_entries=7)
    ) as replica:
        replica.grow(lambda extent: extent.last_index == 29)
        asyncio.run(replica.compactor.compact_due())
        assert replica.extent().first_index == 1
        replica.grow(lambda extent: extent.last_index == 30)
        asyncio.run(replica.compactor.compact_due())
        assert (replica.extent().first_index, replica.extent().last_index) == (30 - 7, 30)


def test_log_is_compacted_no_further_than_its_state_is_durable(tmp_path: Path) -> None:
    """What a power cut takes from the state has to come from the log again."""
    with one_replica(
        tmp_path, configured(compaction_entries_min=30, trailing_entries=7)
    ) as replica:
        replica.grow(lambda extent: extent.last_index == 30)
        cut = replica.host.run_on(GROUP, lambda raft: raft.snapshots.compact(12, None))
        assert cut.result() == 12
        cut = replica.host.run_on(GROUP, lambda raft: raft.snapshots.compact(30, None))
        assert cut.result() == 30 - 7


@pytest.fixture
def little_is_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    """So that a log need not have a megabyte to keep old segments."""
    monkeypatch.setattr(quorepo.cluster.raft.journal, "_MOVED_BYTES_MAX", 512)


@pytest.mark.usefixtures("little_is_copied")
def test_idle_group_does_not_make_the_shared_journal_grow(tmp_path: Path) -> None:
    """That of the directory takes little, is always in use, and long in being cut by itself."""
    with one_replica(
        tmp_path,
        configured(compaction_bytes_min=20_000),
        groups=(OTHER, GROUP),
        segment_bytes_max=4096,
    ) as replica:
        longest = kept = 0
        for _ in range(200):
            replica.propose(OTHER, 50)
            replica.propose(GROUP, 2000)
            longest = max(longest, replica.extent().journal_bytes)
            kept = max(kept, replica.extent(OTHER).last_index - replica.extent(OTHER).first_index)
            asyncio.run(replica.compactor.compact_due())
        assert 80_000 < longest < 80_000 + 2 * 4096, "four times as long as one log may be"
        assert kept > 30, "nothing is cut while there is room"
        other = replica.extent(OTHER)
        assert other.last_index == replica.applied[OTHER]
        assert other.record_bytes < 20_000


@pytest.mark.usefixtures("little_is_copied")
def test_a_long_journal_is_removed_segment_by_segment(tmp_path: Path) -> None:
    """Each costs the Raft thread a wait for the disk, and an election timeout has room for few."""
    with one_replica(
        tmp_path, configured(compaction_bytes_min=20_000), segment_bytes_max=4096
    ) as replica:
        replica.pinned[GROUP] = 5  # by who pulls a snapshot
        for _ in range(100):
            replica.propose(GROUP, 2000)
        asyncio.run(replica.compactor.compact_due())
        assert replica.extent().first_index == 5
        before = replica.extent().journal_segments
        assert before > 40
        replica.pinned.clear()
        removed, step = [], replica.host.step

        def counted() -> float:
            segments = len(list(tmp_path.glob("journal/*.segment")))
            timeout_s = step()
            removed.append(segments - len(list(tmp_path.glob("journal/*.segment"))))
            return timeout_s

        replica.host.step = counted  # type: ignore[method-assign]
        asyncio.run(replica.compactor.compact_due())
        assert replica.extent().journal_segments < 10
        assert max(removed) == 1


# ---- replayed_entries_max


@pytest.mark.parametrize(("most", "entries", "offered"), [(20, 15, 0), (20, 40, 21), (0, 15, 2)])
def test_replayed_entries_max_is_the_longest_log_that_a_new_replica_is_sent(
    most: int, entries: int, offered: int
) -> None:
    """From its beginning: a snapshot names no packs that were merged since."""
    cluster = Cluster(5, voters=2, config=configured(replayed_entries_max=most))
    leader = cluster.wait_for_leader()
    for number in range(entries):
        assert cluster.apply(leader, f"{number}").outcome is Outcome.APPLIED
    cluster.run(1.0)
    newcomer = cluster.add_node("n9@1")
    offers: list[int] = []
    newcomer.group().snapshots.client = SimpleNamespace(
        offered=lambda group, index, configuration, leader: offers.append(index)
    )
    learner = log_pb2.Replica(replica_id="n9@1", node="n9", stores_packs=True)
    configuration = log_pb2.Configuration(
        replicas=[*leader.group().engine.history.current.replicas, learner]
    )
    assert leader.host is not None
    leader.host.change_configuration(GROUP, configuration, 10.0)
    cluster.poke(leader)
    cluster.run(2.0)
    assert set(offers) == ({offered} if offered else set())
    assert (newcomer.group().log.last_index > entries) == (not offered)


# ---- snapshot_fetches_max


@pytest.mark.parametrize(("key", "size", "at_once"), [(1, 10**6, 1), (3, 10**6, 3), (2, 100, 32)])
async def test_snapshot_fetches_max_is_how_many_packs_are_pulled_at_once(
    tmp_path: Path, key: int, size: int, at_once: int
) -> None:
    running, most, fetched = 0, 0, []
    full, release = asyncio.Event(), asyncio.Event()

    async def fetch(sources: Any, header: Any, *, pace: Any) -> None:
        nonlocal running, most
        running += 1
        most = max(most, running)
        if running == at_once:
            full.set()
        await release.wait()
        await asyncio.sleep(0)  # whoever waits for a place has its turn
        fetched.append(header.digest)
        running -= 1

    nothing: Any = None
    packs: Any = SimpleNamespace(fetch=fetch)
    space: Any = SimpleNamespace(check_new=lambda size=0: None)
    receiver = snapshot_receiver(
        replica_id="n2@d2", layouts={GROUP: GroupLayout(tmp_path, GROUP)}, stores={}, locks={},
        apply=nothing, packs=packs, held=DurablePacks(), clients=nothing, space=space,
        files=nothing, config=configured(snapshot_fetches_max=key),
        metrics=ClusterMetrics(CollectorRegistry()), on_fatal=lambda error: None,
        is_damaged=lambda group: False,
    )  # fmt: skip
    progress = receiver._progress[GROUP] = core_pb2.CatchUpProgress()
    places = [
        PackLocation("r", ObjectFormat.SHA1, bytes([number]) * 32, b"i" * 32, size, 10)
        for number in range(40)
    ]
    pull = asyncio.create_task(receiver._fetch_packs(GROUP, [], places, nothing))
    async with asyncio.timeout(60):
        await full.wait()
        release.set()
        await pull
    assert most == at_once
    assert sorted(fetched) == [place.digest for place in places]
    assert (progress.packs_done, progress.bytes_done) == (40, 40 * (size + 10))


def test_every_raft_config_key_has_a_test() -> None:
    """Of this module's, each is named after its key."""
    keys = RaftConfig.model_fields.keys() | RaftConfig.__class_vars__
    here = {key for key in keys for name in globals() if name.startswith(f"test_{key}_")} | {
        "trailing_entries"
    }
    assert here | ELSEWHERE.keys() == keys
    for key, file in ELSEWHERE.items():
        assert key in configured_keys(file)


@pytest.mark.parametrize("other_bytes", [10, 400_000], ids=["short", "too long to copy"])
def test_wipe_erases_compacted_entries_from_disk_and_keeps_the_remaining_entries(
    tmp_path, other_bytes
):
    def has_secret():
        return any(b"secret" in path.read_bytes() for path in tmp_path.rglob("*.segment"))

    async def wipe():
        await replica.compactor.compact_before(GROUP, index)
        await replica.compactor.wipe_before(GROUP, index)
        await replica.compactor.compact_due()

    groups = (GROUP, GROUP + 1)
    with one_replica(tmp_path, configured(), groups=groups) as replica:
        replica.host.propose(GROUP, b"secret", 60.0).result()
        replica.propose(GROUP, 10)
        for _ in range(4):
            replica.propose(GROUP + 1, other_bytes)
        index = replica.applied[GROUP]
        replica.pinned[GROUP] = index - 1
        asyncio.run(wipe())
        assert has_secret()
        replica.pinned.clear()
        asyncio.run(wipe())
        assert not has_secret()
        (segment,) = tmp_path.rglob("*.segment")
        asyncio.run(wipe())
        assert list(tmp_path.rglob("*.segment")) == [segment]
        extents = {group: replica.extent(group) for group in groups}
    with Journal.open(segment.parent) as journal:
        for group, extent in extents.items():
            kept = [index for _, index, _ in journal.read(group, extent.first_index, 99, 2**30)]
            assert kept == list(range(extent.first_index, replica.applied[group] + 1))
