"""What a node does regularly, or for one fork, does not cost more among many repositories; and work
in pages misses nothing. Costs are steps of SQLite and looks at the disk."""

import asyncio
import collections
import os
import sqlite3
from types import SimpleNamespace

import pytest
from prometheus_client import CollectorRegistry
from support.core_parts import apply_thread, pack_gate
from support.state.counted_checks import read_span
from support.state.state_log import REPOSITORY, Machine, RecordingFiles, pack, transaction, update
from support.state.swept_replica import GROUP, QUARANTINE_S, RETIRED_S, SweptReplica, stage_pack

from quorepo.cluster import apply
from quorepo.cluster.apply import DiskActions
from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.packs import pack_repair, rate_limit, sweep
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.packs.inline_packs import restore_packs
from quorepo.cluster.raft.entries import COMMAND, NO_OP
from quorepo.cluster.replica_maintenance import ReplicaMaintenance
from quorepo.cluster.state import tombstone_watch
from quorepo.cluster.state.machine.lookups import pack_table
from quorepo.cluster.state.reader import StateReader
from quorepo.cluster.state.sums.connection import StateConnection
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.storage.disk.inventory import repository_ids
from quorepo.storage.disk.layout import pack_copies
from quorepo.storage.errors import Unavailable

SHARED = pack(1)


class Template(SweptReplica):
    """A replica with one repository, and its forks."""

    def __init__(self, folder, forks):
        super().__init__(folder)
        self.forks = [f"f{number:04}" for number in range(forks)]
        self.stage(SHARED.digest)
        self.commit(transaction(update("refs/heads/main", 1), packs=[SHARED]))
        self.commit(*map(fork, self.forks))
        self.cut()

    def stage(self, digest):
        stage_pack(self.layout, digest)
        self.held.add(GROUP, digest)

    def commit(self, *bodies):
        for body in bodies:
            self.write(COMMAND, self.log.command(body))
        self.store.apply_batch(self.log.entries, DiskActions(self.layout))

    def cut(self):
        entry = self.log.noop()
        self.write(NO_OP, entry)
        self.commit()
        self.replica_log.drop_prefix(entry.index, entry.index)

    def repair(self, fetch=None):
        packs = SimpleNamespace(fetch=fetch)
        return pack_repair.PackRepair(
            layouts={GROUP: self.layout}, held=self.held, packs=packs, sources=lambda *_: [],
            files=SimpleNamespace(write=asyncio.to_thread),
            bytes_per_s=0, interval_s=60, metrics=ClusterMetrics(CollectorRegistry()),
        )  # fmt: skip


def fork(name):
    return log_pb2.ForkRepository(repository_id=name, source_id=REPOSITORY)


def delete(name):
    return log_pb2.DeleteRepository(repository_id=name)


@pytest.fixture
def template(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)  # no power is cut here
    made = []

    def make(forks):
        made.append(Template(tmp_path / str(len(made)), forks))
        return made[-1]

    yield make
    for replica in made:
        replica.close()


@pytest.fixture
def costs(monkeypatch):
    """Counts the steps of the connections that are opened from now on, and looks at the disk."""
    counted = collections.Counter()

    def counting(name, function):
        def call(*arguments, **options):
            counted[name] += 1
            return function(*arguments, **options)

        return call

    connect = sqlite3.connect

    def watched(*arguments, **options):
        connection = connect(*arguments, **options)
        connection.set_progress_handler(counting("steps", lambda: 0), 1)
        return connection

    monkeypatch.setattr(sqlite3, "connect", watched)
    monkeypatch.setattr(StateConnection, "check_span", read_span)
    for name in ("stat", "scandir", "listdir"):
        monkeypatch.setattr(os, name, counting(name, getattr(os, name)))
    return counted


def fork_and_delete(replica):
    replica.commit(fork("new"))
    replica.commit(delete("new"))


def sweep_abandoned_and_duplicate_packs(replica):
    replica.stage(pack(2).digest)
    replica.stage(SHARED.digest)
    replica.wait(2 * QUARANTINE_S)
    assert replica.sweep() == 4
    assert replica.held.digests(GROUP) == {SHARED.digest}


def restore_at_a_start(replica):
    restore_packs(replica.layout, replica.store, replica.journal)


def test_cost_of_start_sweep_and_fork_does_not_grow_with_the_number_of_forks(costs, template):
    def cost(work, replica):
        costs.clear()
        work(replica)
        assert costs["steps"]
        return dict(costs)

    few, many = template(3), template(30)
    for work in (restore_at_a_start, sweep_abandoned_and_duplicate_packs, fork_and_delete):
        large, small = cost(work, many), cost(work, few)
        # The writer may have to load another range of sums.
        assert large.pop("steps", 0) == pytest.approx(small.pop("steps", 0), abs=75), work.__name__
        assert large == small, work.__name__


def test_the_search_for_a_copy_of_a_pack_ends_at_the_first_fork(costs, template):
    layout = template(30).layout
    costs.clear()
    assert next(pack_copies(layout, SHARED.digest))[1].exists()
    assert 0 < costs.total() < 10


def test_cost_of_reserving_and_releasing_a_path_does_not_grow_with_the_path_count(costs):
    steps = []
    with Machine(0) as directory:
        for number in range(50):
            place = {"path": f"forks/{number:02}", "repository_id": f"f{number:02}"}
            directory.apply(log_pb2.ReservePath(**place, group=GROUP))
            costs.clear()
            directory.apply(log_pb2.ReservePath(path="a", repository_id="a", group=GROUP))
            directory.apply(log_pb2.ReleasePath(path="a", repository_id="a"))
            steps.append(costs["steps"])
    assert steps[-1] == steps[5] > 0


@pytest.mark.parametrize("digest", [None, SHARED.digest], ids=["all", "one digest"])
def test_paged_listing_misses_no_pack_while_repositories_are_created_and_deleted(
    template, costs, monkeypatch, digest
):
    monkeypatch.setattr(pack_table, "_PAGE_PACKS", 2)
    replica = template(12)
    reader = StateReader(replica.layout)
    seen, steps = [], []

    def next_page(connection):
        costs.clear()
        page = pack_table.live_packs_page(connection, seen[-1] if seen else None, digest)
        steps.append(costs["steps"])
        return page

    while page := reader.read(next_page):
        seen += page
        replica.commit(delete(page[-1].repository_id), fork(f"a{len(seen)}"))
    reader.close()
    assert [place.repository_id for place in seen] == [*replica.forks, REPOSITORY]
    assert steps[1] == steps[-3], "a page begins at its key"


async def test_repair_finds_a_lost_pack_on_every_page(template, monkeypatch):
    monkeypatch.setattr(pack_table, "_PAGE_PACKS", 2)
    replica = template(0)
    replica.stage(pack(2).digest)
    replica.stage(pack(3).digest)
    replica.commit(transaction(update("refs/heads/b", 2), packs=[pack(2), pack(3)]))
    replica.commit(fork("a"), fork("b"))  # pages end inside repositories
    for file in list(replica.layout.repositories.rglob("*.idx")):
        file.unlink()

    async def fetch(*_, pace):
        raise Unavailable("no node answers")

    repair, status = replica.repair(fetch), core_pb2.CoreGroupStatus(group=GROUP)
    await repair.scan(GROUP)
    repair.describe(status)
    repair.close()
    assert (status.packs_total, status.packs_missing) == (9, 9)
    assert status.missing_bytes == 3 * (3 * 1100 + 2 * (1 + 2 + 3))


async def test_repair_counts_the_packs_only_after_a_change(template, monkeypatch):
    replica = template(1)
    counts = []

    def count(connection):
        counts.append(pack_table.live_totals(connection)[0])
        return counts[-1], 0.0

    monkeypatch.setattr(pack_repair, "stored_totals", count)
    repair = replica.repair()
    for change in ((), (), (fork("new"),), ()):
        replica.commit(*change)
        await repair._count(GROUP)
    repair.close()
    assert counts == [2, 3]


def test_paged_sweep_removes_all_expired_forks_and_no_others(template, monkeypatch):
    monkeypatch.setattr(sweep, "_PAGE_ITEMS", 2)
    replica = template(7)
    *expired, recent, living = replica.forks
    replica.commit(*map(delete, expired), delete(REPOSITORY))
    replica.wait(2 * RETIRED_S)
    replica.commit(delete(recent))
    replica.cut()
    assert replica.sweep() == len(expired) + 1
    assert [folder.stem for folder in replica.layout.retired.glob("*.git")] == [recent]
    assert all(path.exists() for path in replica.layout.pack_paths(living, SHARED.digest))
    assert replica.held.has(GROUP, SHARED.digest)


def test_sweep_removes_each_deleted_repository_on_time_without_listing_the_folder(
    template, monkeypatch
):
    monkeypatch.setattr(tombstone_watch, "_FEW", 0)
    replica = template(4)
    early, late, purged, kept_longer = replica.forks

    def left_after(seconds, *changes):
        replica.wait(seconds)
        replica.commit(*changes, fork(f"at{replica.log.now_ms}"))
        replica.cut()
        replica.sweep()
        return {folder.stem for folder in replica.layout.retired.glob("*.git")}

    longer = log_pb2.DeleteRepository(repository_id=kept_longer, retention_ms=int(3000 * RETIRED_S))
    assert left_after(0, delete(early), longer) == {early, kept_longer}
    listed, names_in = [], sweep.names_in
    monkeypatch.setattr(sweep, "names_in", lambda *a: listed.append(a[0]) or names_in(*a))
    assert left_after(RETIRED_S + 9, delete(late), delete(purged)) == {late, purged, kept_longer}
    assert left_after(1, log_pb2.PurgeRepository(repository_id=purged)) == {late, kept_longer}
    assert left_after(RETIRED_S) == {kept_longer}
    replica.writes_base = lambda group: True
    assert left_after(RETIRED_S) == {kept_longer}
    replica.writes_base = lambda group: False
    assert left_after(1) == set()
    assert replica.layout.retired not in listed


def test_pack_is_kept_if_its_log_entry_arrives_between_two_pages_of_a_sweep(template, monkeypatch):
    monkeypatch.setattr(sweep, "_PAGE_ITEMS", 1)
    replica = template(0)
    staged = sorted(map(pack, (2, 3, 4)), key=lambda one: one.digest)
    for one in staged:
        replica.stage(one.digest)
    replica.wait(2 * QUARANTINE_S)
    remove, late = sweep.remove_files, [transaction(update("refs/heads/b", 2), packs=staged[2:])]

    def append_once(files):
        if late:
            replica.write(COMMAND, replica.log.command(late.pop()))
        return remove(files)

    monkeypatch.setattr(sweep, "remove_files", append_once)
    assert replica.sweep() == 4
    assert all(path.exists() for path in replica.layout.quarantine_paths(staged[2].digest))
    assert replica.held.has(GROUP, staged[2].digest)


def restart(replica):
    layouts = {GROUP: replica.layout}
    replica.held = DurablePacks.scan(layouts)
    thread = apply_thread({GROUP: replica.store}, layouts, pytest.fail, None, replica.held)
    thread.start(pytest.fail)
    thread.stop()
    return thread


def test_cost_of_a_node_start_does_not_grow_with_the_number_of_repositories(
    template, costs, monkeypatch
):
    monkeypatch.setattr(apply, "_TIDY_PAGE", 2)
    seen = []
    for replica in (template(3), template(30)):
        costs.clear()
        thread = restart(replica)
        seen.append(dict(costs))
        assert thread.retire_next_leftovers(GROUP)
    assert seen[1] == pytest.approx(seen[0], rel=0.1)


def test_after_a_restart_incomplete_damaged_and_absent_packs_count_as_missing(template):
    replica = template(0)
    _, half, damaged, _ = packs = [SHARED, pack(2), pack(3), pack(4)]
    for one in (half, damaged):
        replica.stage(one.digest)
    replica.commit(transaction(update("refs/heads/b", 2), packs=[half, damaged]))
    replica.layout.pack_paths(REPOSITORY, half.digest)[1].unlink()
    restart(replica)
    replica.held.discard(GROUP, damaged.digest)
    entry = replica.log.command(transaction(update("refs/heads/c", 3), packs=packs))
    needs = pack_gate(replica.held, None, None, None).missing(GROUP, entry.data)
    assert [need.digest for need in needs] == [one.digest for one in packs[1:]]


async def test_repository_folders_left_by_a_crash_are_retired_in_the_background(
    template, monkeypatch
):
    monkeypatch.setattr(apply, "_TIDY_PAGE", 2)
    replica = template(7)
    living, *deleted, pruned = repository_ids(replica.layout)
    merge = log_pb2.ReplacePacks(
        repository_id=pruned, removed=[SHARED.digest], added=[pack(2)],
        object_format=log_pb2.OBJECT_FORMAT_SHA1,
    )  # fmt: skip
    entries = [replica.log.command(body) for body in (merge, *map(delete, deleted))]
    replica.store.apply_batch(entries, RecordingFiles())  # moves no file
    thread = restart(replica)
    replica.store.apply_batch([replica.log.command(delete(pruned))], thread._actions[GROUP])
    assert not replica.layout.deleted_pack_paths(pruned, SHARED.digest)[0].exists()
    snapshots = SimpleNamespace(locks={GROUP: asyncio.Lock()})
    await ReplicaMaintenance._tidy(SimpleNamespace(_snapshots=snapshots, _apply=thread))
    assert list(repository_ids(replica.layout)) == [living]


@pytest.mark.parametrize("is_urgent", [False, True])
async def test_only_a_routine_scan_for_lost_packs_is_throttled(template, monkeypatch, is_urgent):
    rests = []

    async def rest(seconds):
        rests.append(seconds)

    monkeypatch.setattr(rate_limit, "_SCAN_FREE_S", 0)
    monkeypatch.setattr(asyncio, "sleep", rest)
    repair = template(1).repair()
    await repair.scan(GROUP, is_urgent=is_urgent)
    repair.close()
    assert bool(rests) is not is_urgent
