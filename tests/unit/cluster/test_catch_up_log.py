"""Every replica keeps the entries that another member lacks, until a limit or an erasure. It also
keeps those that the backup or a snapshot needs."""

import asyncio
import contextlib
import functools
import logging
from pathlib import Path
from types import SimpleNamespace

import pytest
from prometheus_client import CollectorRegistry
from support.edge import edge_config
from support.raft import raft_cluster
from support.raft.raft_cluster import Cluster, Command, voter
from support.raft.raft_config import raft_config
from support.raft.raft_disk import MemoryJournal

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.disk import compaction
from quorepo.cluster.raft.interface import LogExtent, Outcome
from quorepo.cluster.raft.journal import Journal

GROUPS = (0, 1)
CONFIG = raft_config(
    compaction_entries_min=8,
    compaction_bytes_min=2000,
    trailing_entries=2,
    catch_up_bytes_max=100_000,
)


class WatchedJournal:
    """A real journal. The cluster's rules check a copy of it, which is never compacted."""

    def __init__(self, real, copy):
        self.real, self.copy, self.log = real, copy, copy.log

    def __getattr__(self, name):
        if name in ("append", "truncate_from", "sync"):
            return lambda *given: [getattr(one, name)(*given) for one in (self.real, self.copy)]
        return getattr(self.real, name)


class Site(Cluster):
    """Three voters in virtual time, each with a real compactor."""

    def __init__(self):
        super().__init__(1, groups=GROUPS, config=CONFIG)
        self.registry = CollectorRegistry()
        self.metrics = ClusterMetrics(self.registry)
        self.away, *self.others = self.alive()
        self.snapshot_pin = None
        self.state_syncs = 0
        self.write(3)

    def write(self, count, text="x" * 400):
        self.run(3.0)
        for group in GROUPS:
            leader = self.wait_for_leader(group)
            names = [f"{len(self.proposed) + number} {text}" for number in range(count)]
            proposed = [self.propose(leader, name, group) for name in names]
            self.run(0.3)
            assert {one.verdict.outcome for one in proposed} == {Outcome.APPLIED}

    def compactor(self, node, free_bytes=10**9, is_low=False, config=CONFIG, **more):
        def stepped(future):
            self.step(node)
            return future

        def sync(group):
            self.state_syncs += 1
            return len(node.disk.state[group])

        return compaction.Compactor(
            host=SimpleNamespace(
                extents=lambda: stepped(node.host.extents()),
                run_on=lambda *given: stepped(node.host.run_on(*given)),
            ),
            layouts={},
            stores={g: SimpleNamespace(sync=functools.partial(sync, g)) for g in GROUPS},
            locks={group: asyncio.Lock() for group in GROUPS},
            pinned_index=lambda group: self.snapshot_pin,
            space=SimpleNamespace(
                low=lambda: is_low, free_bytes=lambda: free_bytes, reserve_bytes=50_000
            ),
            config=config,
            metrics=self.metrics,
            **more,
        )

    def compact(self, **how):
        """Compacts the logs of the nodes that stay, and returns their lengths."""
        for node in self.others:
            asyncio.run(self.compactor(node, **how).compact_due())
        logs = [node.group(group).log for node in self.others for group in GROUPS]
        return [log.last_index - log.first_index for log in logs]

    def miss(self, count):
        self.partition(self.others)
        self.write(count)


@pytest.fixture
def site(tmp_path, monkeypatch):
    with contextlib.ExitStack() as stack:

        @functools.cache
        def journal(disk, rng):
            real = Journal.open(tmp_path / str(id(disk)), segment_bytes_max=4096)
            return WatchedJournal(stack.enter_context(real), MemoryJournal(disk, rng))

        monkeypatch.setattr(raft_cluster, "MemoryJournal", journal)
        yield Site()


def test_an_absent_member_catches_up_from_the_logs_of_later_leaders(site):
    site.miss(20)
    assert min(site.compact()) >= 20
    site.partition()  # the next leaders have never heard from the absent member
    site.run(3.0)
    site.miss(20)
    assert min(site.compact()) >= 40
    assert site.registry.get_sample_value("quorepo_raft_catch_up_entries", {"group": "1"}) >= 40
    site.partition([node for node in site.alive() if node is not site.leader(1)])
    site.write(1)
    site.heal()
    site.write(1)
    for group in GROUPS:
        site.check_at_rest(group)  # this cluster has no snapshots
    assert max(site.compact()) <= 2


@pytest.mark.parametrize(
    ("how", "reason"),
    [
        ({"config": CONFIG.model_copy(update={"catch_up_bytes_max": 9000})}, "raft.catch_up"),
        ({"archive_bytes_max": 24_000}, "backup.journal_bytes_max"),
        ({"free_bytes": 60_000}, "low disk space"),
        ({"is_low": True}, "low disk space"),
        ({}, "too many entries"),
    ],
)
def test_log_kept_for_an_absent_member_is_compacted_once_too_large_or_disk_space_is_low(
    site, monkeypatch, caplog, how, reason
):
    caplog.set_level(logging.INFO, compaction.log.name)
    site.miss(20)
    if not how:
        monkeypatch.setattr(compaction, "_CATCH_UP_ENTRIES_MAX", 19)
    assert max(site.compact(**how)) <= 2
    assert all(node.journal.extent()[0] < 9000 for node in site.others)
    assert caplog.records[-1].fields["reason"].startswith(reason)


def test_log_is_kept_for_a_far_behind_member_only_once_it_fetches_a_snapshot(site):
    site.miss(20)
    site.compact(is_low=True)
    site.write(20)
    assert max(site.compact()) <= 2
    site.heal()
    site.write(20)
    assert min(site.compact()) >= 20


def test_log_after_a_new_members_snapshot_is_kept_until_the_member_is_removed(site):
    def change_members(*more):
        for group in GROUPS:
            site.result(site.change(site.leader(group), [*site.founding.replicas, *more], group))

    site.write(20)
    assert max(site.compact()) <= 2
    site.add_node("n3@1")
    change_members(voter("n3@1", votes=False))
    site.write(20)
    assert min(site.compact()) >= 20
    change_members()
    site.partition([site.away, *site.others])
    site.write(1)
    assert max(site.compact()) <= 2


def test_an_absent_member_does_not_delay_an_erasure(site, tmp_path, caplog):
    def has_secret():
        return any(b"secret" in path.read_bytes() for path in tmp_path.rglob("*.segment"))

    site.miss(10)
    assert site.apply(site.leader(1), "secret").outcome is Outcome.APPLIED
    index = site.apply(site.leader(1), "purge").index
    site.write(10)
    site.compact()
    assert has_secret()
    caplog.set_level(logging.INFO, compaction.log.name)
    for node in site.others:
        asyncio.run(site.compactor(node).compact_before(1, index))
        asyncio.run(site.compactor(node).wipe_before(1, index))
    site.compact()
    assert not has_secret()
    assert "removal of files" in [record.fields.get("reason") for record in caplog.records]


def test_log_entries_are_not_resent_to_a_catching_up_member_for_each_pack_that_it_lacks():
    cluster = Cluster(1, config=raft_config(append_batch_bytes_max=5000, replayed_entries_max=999))
    leader = cluster.wait_for_leader()
    away = next(node for node in cluster.alive() if node is not leader)
    cluster.crash(away)
    for number in range(100):
        packs = () if number % 5 else (b"pack%d" % number,)
        leader.disk.packs.update(packs)
        assert cluster.apply(leader, Command(f"{number:05000}", packs)).outcome is Outcome.APPLIED
    before = cluster.bytes_sent
    cluster.restart(away)
    cluster.run_until(lambda: len(away.disk.state[1]) > 100, 60.0)
    assert cluster.bytes_sent - before < 4 * 100 * 5000


def test_compaction_for_a_sweep_keeps_the_entries_that_a_member_lacks(site, caplog):
    caplog.set_level(logging.INFO, compaction.log.name)
    site.miss(20)
    for node in site.others:
        asyncio.run(site.compactor(node).compact_before(1, 3))
        assert 3 <= node.group(1).log.first_index <= site.away.group(1).log.last_index
    assert "past a member" not in caplog.text


def test_compaction_keeps_entries_the_backup_needs_and_skips_the_state_sync_if_it_drops_none(site):
    site.write(20)
    site.compact(archive_pin=lambda group, extent: 5)
    assert {node.group(group).log.first_index for node in site.others for group in GROUPS} == {5}

    site.state_syncs = 0
    site.compact(archive_pin=lambda group, extent: 5)
    assert site.state_syncs == 0


def test_compaction_to_free_files_drops_only_archived_entries(site):
    def first_index_with(pin):
        asyncio.run(site.compactor(node, archive_pin=lambda *_: pin).compact_before(1, 10))
        return node.group(1).log.first_index

    site.write(20)
    node = site.others[0]
    assert first_index_with(pin=8) == 8
    assert first_index_with(pin=9) == 10, "the pin is one entry before the last archived one"


def test_compaction_with_nothing_to_drop_does_not_sync_the_state(site):
    site.write(20)
    node = site.others[0]
    asyncio.run(site.compactor(node).compact_before(1, 1))
    assert (node.group(1).log.first_index, site.state_syncs) == (1, 0)


def test_log_is_not_pinned_if_no_member_lacks_entries(site):
    extent = LogExtent(10, 99, 99, 1000, 1000, journal_segments=1, needed_index=0)
    assert site.compactor(site.away).member_pin(extent) is None


def test_short_log_is_not_compacted_although_the_journal_has_several_segments(site):
    site.write(20)
    patient = CONFIG.model_copy(
        update={"compaction_entries_min": 1000, "compaction_bytes_min": 10**6}
    )
    assert min(site.compact(config=patient)) >= 20


def test_only_a_compaction_that_drops_entries_is_counted(site):
    site.write(20)
    for site.snapshot_pin, cuts in (1, None), (None, 2):
        site.compact()
        name = "quorepo_raft_compactions_total"
        assert site.registry.get_sample_value(name, {"group": "1"}) == cuts


def test_index_up_to_which_files_may_be_deleted_waits_for_state_sync_snapshots_and_backup(site):
    def settled(**how):
        return asyncio.run(site.compactor(node, **how).settled_index(1))

    node = site.others[0]
    durable = len(node.disk.state[1])
    assert settled() == settled(archive_pin=lambda *_: None) == durable
    assert settled(archive_pin=lambda *_: 2) == 3 < durable
    site.snapshot_pin = 2
    assert settled(archive_pin=lambda *_: 2) == 2


def test_log_is_not_compacted_while_a_snapshot_is_installed(site):
    site.write(20)
    raft = next(node for node in site.others if node is not site.leader(1)).group(1)
    applied = raft.engine.applied_index
    assert raft.snapshots.begin_install(applied + 100, raft.engine.current_term)
    assert raft.snapshots.compact(applied, None, unwanted=applied) == 1


@pytest.mark.parametrize(
    ("raft", "size_bytes"),
    [
        ({}, 3 * 1024**3),
        ({"trailing_entries": 10_000}, 0),
        ({"compaction_entries_min": 20_000}, 0),
        ({"compaction_bytes_min": 1000}, 0),
        ({"compaction_bytes_min": 1000, "catch_up_bytes_max": 5}, 5),
    ],
)
def test_log_bytes_kept_for_lagging_members_default_to_zero_if_a_compaction_limit_is_set(
    raft, size_bytes
):
    assert edge_config(Path("/nowhere/data"), raft=raft).raft.catch_up_bytes == size_bytes
