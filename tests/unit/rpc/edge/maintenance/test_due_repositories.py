"""Maintenance reads what changed, and all other repositories a few at a time."""

from types import SimpleNamespace

import pytest
from support.state.state_log import Log, RecordingFiles, pack, transaction, update

from quorepo.cluster.state.reader import StateReader
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.config.sections import StorageSection
from quorepo.rpc.edge.maintenance import busy_periods, due_repositories
from quorepo.rpc.edge.maintenance.due_repositories import DueRepositories
from quorepo.storage.disk.layout import GroupLayout

IDS = [f"{number:032x}" for number in range(50)]


class State:
    """50 repositories of one pack each, and a count of the repositories that a reader reads."""

    def __init__(self, store, reader):
        self.store, self.reader, self.log = store, reader, Log(store.group)
        self.pushes = self.read = 0
        for repository_id in IDS:
            self.push(repository_id, 1)
        reader.read = self.counted(reader.read)

    def counted(self, read):
        def counting(*arguments):
            found = read(*arguments)
            self.read += len(found)
            return found

        return counting

    def apply(self, body):
        self.store.apply_batch([self.log.command(body)], RecordingFiles())

    def push(self, repository_id, count):
        for _ in range(count):
            self.pushes += 1
            branch, packs = update(f"refs/heads/{self.pushes}", 1), [pack(self.pushes)]
            self.apply(transaction(branch, repository_id=repository_id, packs=packs))


@pytest.fixture
def state(tmp_path, monkeypatch):
    monkeypatch.setattr(due_repositories, "_PAGE", 4)
    monkeypatch.setattr(due_repositories, "_SEARCHED_MIN", 8)
    layout = GroupLayout(tmp_path, 1)
    layout.create()
    store, reader = StateStore.open(layout), StateReader(layout)
    yield State(store, reader)
    reader.close()
    store.close()


async def test_scan_reads_only_the_repositories_that_changed(state):
    due = DueRepositories(state.reader, StorageSection(packs_max=3))
    assert await due.changed() == set()
    state.push(IDS[7], 9)
    state.push(IDS[8], 1)
    assert await due.changed() == {IDS[7], IDS[8]}
    assert (list(due.to_merge), due.surplus_packs) == ([IDS[7]], 7)
    assert await due.changed() == set()
    assert state.read == 2
    state.apply(log_pb2.DeleteRepository(repository_id=IDS[7]))
    await due.changed()
    assert (due.to_merge, due.surplus_packs) == ({}, 0)


async def test_scan_queries_the_transaction_history_only_once(state):
    due = DueRepositories(state.reader, StorageSection())
    await due.changed()
    state.push(IDS[7], 3)
    with state.reader._reading() as (_, connection):
        connection.set_trace_callback((statements := []).append)

    assert await due.changed() == {IDS[7]}

    assert sum("transactions" in one for one in statements) == 1


@pytest.mark.parametrize(
    ("prune_interval_s", "searches"),
    [(86_400.0, [8, 8, 8, 8, 8, 8, 2]), (150.0, [20, 20, 10]), (30.0, [50])],
)
async def test_first_scan_reads_all_repositories_and_later_scans_each_read_a_share(
    state, prune_interval_s, searches
):
    state.push(IDS[-1], 3)  # before the start
    settings = StorageSection(packs_max=3, prune_interval_s=prune_interval_s, prune_grace_s=0)
    due, rounds = DueRepositories(state.reader, settings), []

    async def search():
        return [use.repository_id async for use in due.search(rounds.append, 0)]

    assert await search() == IDS
    assert list(due.to_merge) == [IDS[-1]]
    found = [await search() for _ in searches]
    assert [len(ids) for ids in found] == searches
    assert [one for ids in found for one in ids] == IDS
    assert rounds == [set(IDS), set(IDS)]


async def test_prune_scan_skips_repositories_whose_packs_are_too_recent(state):
    state.log.now_ms += 7_200_000
    state.push(IDS[0], 1)
    state.push("young", 4)
    due = DueRepositories(state.reader, StorageSection(packs_max=3, prune_grace_s=3600))
    assert [use.repository_id async for use in due.search(lambda known: None, 0)] == IDS
    assert list(due.to_merge) == ["young"]


async def test_each_repository_is_due_for_a_repack_once_a_day_after_startup(state, monkeypatch):
    monkeypatch.setattr(due_repositories, "REPACK_BYTES_MIN", 1)
    monkeypatch.setattr(due_repositories, "_SEARCHED_MIN", 100)
    due, by_hour = DueRepositories(state.reader, StorageSection()), []
    for hour in range(48, 73):
        [_ async for _ in due.search(lambda known: None, state.log.now_ms // 1000 + 3600 * hour)]
        by_hour.append(list(due.to_repack))
        due.to_repack.clear()
    assert (by_hour[0], max(map(len, by_hour)) < 10) == ([], True)
    assert sorted(one for ids in by_hour for one in ids) == IDS


async def test_first_pass_over_very_many_repositories_is_spread_over_several_scans(
    state, monkeypatch
):
    monkeypatch.setattr(due_repositories, "_FIRST_SEARCHED_MIN", 20)
    monkeypatch.setattr(due_repositories, "_ASSUMED_REPOSITORIES", 100)
    due = DueRepositories(state.reader, StorageSection())
    [_ async for _ in due.search(lambda known: None, 0)]
    assert (state.read, due.is_between_rounds) == (20, False)


@pytest.fixture
def clock(monkeypatch):
    """Owns the time of busy repositories, and makes any repository large enough for a repack."""
    clock = SimpleNamespace(now_s=0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(due_repositories, "time", clock)
    monkeypatch.setattr(due_repositories, "REPACK_BYTES_MIN", 1)
    monkeypatch.setattr(due_repositories, "PACKS_MIN", 1)
    return clock


async def repack_times(state, clock, busy_s):
    """Pushes every 20 seconds for a while, and returns the times at which repacks may start."""
    due, times = DueRepositories(state.reader, StorageSection()), []
    await due.changed()
    for clock.now_s in range(0, busy_s + 100, 20):
        state.push(IDS[0], int(clock.now_s <= busy_s))
        await due.changed()
        times += [clock.now_s for _ in due.take_repacks()]
    return times


@pytest.mark.parametrize(("busy_s", "times"), [(0, [40]), (200, [240]), (700, [600, 740])])
async def test_repack_waits_up_to_ten_minutes_for_the_repository_to_become_idle(
    state, clock, busy_s, times
):
    assert await repack_times(state, clock, busy_s) == times


async def test_repack_stops_waiting_for_idle_time_once_growth_exceeds_a_limit(
    state, clock, monkeypatch
):
    monkeypatch.setattr(busy_periods, "_GROWTH_BYTES_MAX", 1)
    assert await repack_times(state, clock, 60) == [20, 60]


async def test_busy_repository_stays_queued_for_repack_and_delays_no_other(state, clock):
    due = DueRepositories(state.reader, StorageSection())
    await due.recount_packs(IDS[:2])
    due.to_repack |= {IDS[1]: True, IDS[2]: False}
    assert list(due.take_repacks()) == [(IDS[1], True), (IDS[2], False)]
    assert due.to_repack == {IDS[0]: False}
