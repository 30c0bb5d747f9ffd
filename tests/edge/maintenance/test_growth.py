"""Automatic maintenance keeps growing repositories small, and forks shared.

The tests run each job's step themselves.
"""

import asyncio
import contextlib
import random
import time
from unittest import mock

import pygit2
import pytest
from support.git import WorkTree, clone, git, use_ref_files
from support.grpc_api import serving_api
from support.load.operators import ADA
from support.repositories.merging import missing_bases, tangled_pack
from support.repositories.packing import git_bytes
from support.waiting import eventually

from quorepo.rpc.edge.background import IDLE
from quorepo.rpc.edge.maintenance import busy_periods, consolidation, derivation, pace
from quorepo.storage.git.tables.pack_changes import pack_changes
from quorepo.storage.maintenance.delta_search import SearchOptions
from quorepo.storage.maintenance.search_marks import mark_searched
from quorepo.types import FileAction

SIZE, PACKS_MAX, DAY_S = 200_000, 10, 86_400
NOISE = random.Random(1).randbytes(SIZE)


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    storage = {"packs_max": PACKS_MAX, "prune": False, "prune_grace_s": 0.0}
    storage["consolidation_interval_s"] = 0.001  # no repack waits for the pushes to pause
    with serving_api(tmp_path_factory.mktemp("node") / "data", storage=storage) as api:
        yield api


class Repositories:
    def __init__(self, server, client):
        self.server = server
        self.client = client
        self.maintenance = server.edge.maintenance.consolidation
        self.maintain()

    def write(self, path, name, *contents, branch="main"):
        if not self.client.repositories.exists(path):
            self.client.repositories.create(path, default_branch="main")
        for content in contents:
            actions = [FileAction("write", name, content)]
            self.client.operations.commit_files(path, branch, actions, message=path, author=ADA)

    def edit(self, path, count):
        self.write(path, "file", *(NOISE + random.randbytes(9) for _ in range(count)))

    def maintain(self):
        self.write("clock", "now", random.randbytes(9))  # all other packs are old by log time
        self.server.do(self.maintenance._due.changed())
        self.server.do(self.maintenance._search())
        while self.maintenance._due.to_repack or self.maintenance._due.to_untangle:
            self.server.do(self.maintenance._repack_next())

    def maintain_days_later(self):
        self.maintain()
        later = mock.Mock(now_ms=lambda: int(1000 * (time.time() + 2 * DAY_S)))
        with mock.patch.object(self.maintenance, "clock", later):
            self.server.do(self.maintenance._search())
        self.maintain()

    def is_prune_due_later(self, path):
        pruning, view = self.server.edge.maintenance.pruning, self.view(path)
        use = mock.Mock(repository_id=view.repository_id, counter=view.row.counter)
        settings = mock.Mock(prune=True, prune_interval_s=DAY_S)
        with mock.patch.multiple(
            pruning, storage_config=settings, _now_s=lambda: time.time() + 2 * DAY_S
        ):
            return pruning.is_due(use, since_s=0)

    def view(self, path):
        return self.server.do(self.server.edge.replica.reads.open(path))

    def packs(self, *paths):
        return {row.digest: row.pack_bytes for path in paths for row in self.view(path).pack_rows}

    def size(self, *paths):
        return sum(self.packs(*paths).values())


@pytest.fixture
def repos(api, client):
    return Repositories(api.under_test, client)


@pytest.fixture
def bloated(repos, path):
    """One pack without deltas, as an earlier release made it."""
    repos.edit(path, 4)
    with mock.patch.object(consolidation, "SearchOptions", return_value=SearchOptions(cpu_s_max=0)):
        repos.client.repositories.optimize(path)
    view = repos.view(path)
    next(view.layout.repository(view.repository_id).rglob("*.searched")).unlink()
    assert repos.size(path) > 4 * SIZE
    return path


def test_api_commits_are_delta_compressed_before_the_pack_limit_is_reached(repos, path, tmp_path):
    repos.edit(path, 8)
    shallow = clone(repos.server.url(path), tmp_path / "shallow", "--depth=5")
    assert SIZE < sum(pack.stat().st_size for pack in shallow.rglob("*.pack")) < 1.1 * SIZE
    repos.maintain()
    assert repos.size(path) < 1.1 * SIZE
    clone(repos.server.url(path), tmp_path / "clone")


@pytest.mark.parametrize("cause", ["pace", "burst"])
def test_under_load_a_quick_pack_merge_defers_delta_compression_to_a_repack(repos, path, cause):
    repos.edit(path, PACKS_MAX + 1)
    repos.server.do(repos.maintenance._due.changed())
    with contextlib.ExitStack() as stack:
        if cause == "pace":
            paced = repos.maintenance._short_search_pace
            stack.enter_context(mock.patch.object(paced, "pause_s", return_value=1))
            stack.enter_context(mock.patch.object(busy_periods, "_BURST_MS", 0))
        repos.server.do(repos.maintenance._merge_short(repos.view(path).repository_id))
    assert max(repos.packs(path).values()) > 7 * SIZE
    repos.maintain()
    assert repos.size(path) < 1.1 * SIZE


def test_under_load_a_scheduled_pack_merge_defers_delta_compression_to_a_repack(repos, path):
    repos.edit(path, PACKS_MAX + 1)
    repos.server.do(repos.maintenance._due.changed())
    repos.server.do(repos.maintenance._search())
    assert max(repos.packs(path).values()) > 7 * SIZE
    repos.maintain()
    assert repos.size(path) < 1.1 * SIZE


def test_merged_pack_gets_its_changes_table_immediately(repos, path, work, monkeypatch):
    monkeypatch.setattr(derivation, "CHANGES_OBJECTS_MIN", 1)
    for version in range(2):
        work.commit("files", {f"f{n}": b"%d %d" % (n, version) for n in range(40)})
        work.git("push", "--quiet", repos.server.url(path), "main")
    repos.client.repositories.optimize(path)
    view = repos.view(path)
    assert pack_changes(view.packs, *view.packs.packs).commit_count == 2

    check = repos.server.edge.maintenance.derivation.check
    with mock.patch.object(derivation, "_listing", wraps=derivation._listing) as listing:
        for _ in range(2):
            check(view)
            repos.server.do(asyncio.sleep(0))
    assert listing.call_count == 1  # not after every later push


def push_edits(repos, path, work, count):
    """Pushes thin packs, each of which is stored with a whole copy of the file."""
    for _ in range(count):
        work.commit("edit", {"file": (NOISE + random.randbytes(9)).hex()})
        git("push", repos.server.url(path), "HEAD:refs/heads/main", cwd=work.path)


@pytest.mark.parametrize("thin", [False, True])
def test_small_packs_are_merged_without_rewriting_the_large_history_pack(
    repos, path, tmp_path, thin
):
    work = WorkTree(tmp_path / "work")
    work.commit("many objects", {f"{number}": f"{number}" for number in range(200)})
    push_edits(repos, path, work, 1)
    (history,) = repos.packs(path)
    if thin:
        push_edits(repos, path, work, 8)
    else:
        repos.edit(path, 8)
    repos.maintain()
    assert history in repos.packs(path)
    assert len(repos.packs(path)) == 2


def test_burst_of_thin_packs_is_merged_without_a_delta_search(repos, path, tmp_path):
    push_edits(repos, path, WorkTree(tmp_path / "work"), PACKS_MAX + 1)
    switch = repos.server.edge.maintenance.pack_switch
    with mock.patch.object(switch, "build", wraps=switch.build) as build:
        repos.server.do(repos.maintenance._merge_short(repos.view(path).repository_id))
    assert build.call_args.args[0].options.cpu_s_max == 0
    assert max(repos.packs(path).values()) < 1.3 * SIZE


def test_maintenance_pause_grows_with_the_duration_of_the_work():
    work = pace.Pace()
    with mock.patch.object(pace, "time") as clock:
        for began_s, length_s, pause_s in ((0, 1, 0), (100, 10, 80), (1000, 9000, 3600)):
            clock.monotonic.return_value = began_s
            with work.timed():
                clock.monotonic.return_value += length_s
            assert work.pause_s() == pause_s


def test_optimize_shrinks_a_single_pack_once(repos, bloated):
    assert repos.client.repositories.optimize(bloated).bytes_added < 1.1 * SIZE
    assert repos.size(bloated) < 1.1 * SIZE
    assert repos.client.repositories.optimize(bloated).packs_removed == 0


def test_repack_of_an_old_pack_waits_for_its_schedule_disk_space_and_a_local_copy(repos, bloated):
    edge, before = repos.server.edge, repos.packs(bloated)
    repos.maintain()
    with mock.patch.object(
        edge.replica.disk, "free_bytes", return_value=2 * edge.replica.disk.reserve_bytes + 8 * SIZE
    ):
        repos.maintain_days_later()
    with mock.patch.object(
        edge.maintenance.pack_switch, "is_here", mock.AsyncMock(return_value=False)
    ):
        repos.maintain_days_later()
    assert repos.packs(bloated) == before
    (arrived_ms,) = (row.arrived_ms for row in repos.view(bloated).pack_rows)
    repos.maintain_days_later()
    (row,) = repos.view(bloated).pack_rows
    assert (row.pack_bytes < 1.1 * SIZE, row.arrived_ms) == (True, arrived_ms)


def test_repack_does_not_combine_old_packs_with_recent_ones(repos, bloated):
    repos.edit(bloated, 1)
    young = repos.view(bloated).pack_rows[-1]
    due = repos.maintenance.repacks.due(repos.view(bloated).repository_id, has_turn=True)
    assert [pack.arrived_ms < young.arrived_ms for pack in repos.server.do(due)] == [True]


def test_repack_of_incompressible_packs_is_attempted_only_once(repos, path):
    repos.write(path, "picture", *(random.randbytes(SIZE) for _ in range(8)))
    switch, before = repos.server.edge.maintenance.pack_switch, repos.packs(path)
    with mock.patch.object(switch, "build", wraps=switch.build) as build:
        repos.maintain_days_later()
    assert [call.args[0].old for call in build.call_args_list].count(set(before)) == 1
    assert repos.packs(path) == before


def test_fork_uses_disk_space_only_for_its_own_writes(repos, path):
    repos.edit(path, 7)
    forks = [f"{path}-fork{number}" for number in range(2)]
    for fork in forks:
        repos.client.repositories.fork(path, fork)
        repos.write(fork, "notes", *(b"%d" % number for number in range(PACKS_MAX + 1)))
    repos.maintain_days_later()
    repos.client.repositories.optimize(forks[0], incremental=True)
    assert repos.size(*forks) < 7.1 * SIZE
    assert [len(repos.packs(fork)) for fork in forks] == [7 + 1] * 2


def test_repack_of_a_growing_source_does_not_duplicate_packs_shared_with_forks(repos, path):
    repos.edit(path, 1)
    forks = [f"{path}-fork{number}" for number in range(5)]
    for fork in forks:
        repos.client.repositories.fork(path, fork)
        repos.write(path, "notes", *(random.randbytes(9) for _ in range(PACKS_MAX)))
        repos.maintain()
        assert len(repos.packs(path)) <= PACKS_MAX
    assert repos.size(path, *forks) < 1.5 * SIZE


def test_forks_of_forks_have_a_bounded_number_of_packs(repos, path):
    repos.edit(path, 1)
    (large,) = repos.packs(path)
    for _ in range(5):
        repos.client.repositories.fork(path, path := f"{path}-fork")
        repos.write(path, "notes", *(random.randbytes(9) for _ in range(PACKS_MAX - 1)))
        repos.maintain()
    assert len(repos.packs(path)) <= 3 * PACKS_MAX
    assert large in repos.packs(path)


def test_an_automatic_prune_copies_no_pack_that_a_fork_shares(repos, path):
    edge, fork = repos.server.edge, f"{path}-fork"
    repos.edit(path, 1)
    repos.write(path, "other", random.randbytes(SIZE), branch="topic")
    repos.client.repositories.optimize(path)
    repos.client.repositories.fork(path, fork)
    repos.client.operations.delete_branch(fork, "topic")

    def size_after_a_prune():
        repos.maintain()
        fork_id = repos.view(fork).repository_id
        repos.server.do(
            edge.maintenance.pruning.prune_if_worthwhile(fork_id, fork, edge.base.origins.new("n1"))
        )
        return repos.size(fork)

    assert size_after_a_prune() == repos.size(path, fork) > 2 * SIZE
    repos.client.repositories.delete(path)
    assert repos.is_prune_due_later(fork)  # although the fork itself has not changed
    assert size_after_a_prune() < 1.1 * SIZE


def push_mirror(repos, path, folder, crossing):
    """Pushes main, a tag and a pull request; returns a function that counts the missing bases."""
    pack, (_, *tips) = tangled_pack(520, crossing)
    git("init", "--bare", "--object-format=sha1", cwd=folder)
    git_bytes("index-pack", "--stdin", cwd=folder, stdin=pack)
    for name, oid in zip(("heads/main", "tags/next", "pull/1/head"), tips, strict=True):
        git("update-ref", f"refs/{name}", oid.hex(), cwd=folder)
    repos.client.repositories.create(path, default_branch="main")
    git("-c", "pack.window=0", "push", "--mirror", repos.server.url(path), cwd=folder)
    return lambda: sum(missing_bases(repos.view(path).packs, folder, tip) for tip in tips[:2])


def forget_as_after_a_restart(repos):
    repos.server.do(repos.maintenance._due.changed())
    repos.maintenance._due.to_untangle.clear()
    repos.maintenance.repacks._checked.clear()
    repos.maintenance._turns_since_s = None


@pytest.mark.parametrize("event", ["none", "restart", "upgrade"])
def test_pack_that_violates_delta_islands_is_rewritten_once_and_not_in_forks(
    repos, path, tmp_path, event
):
    missing = push_mirror(repos, path, tmp_path, 520)
    pushed, fork = repos.packs(path), f"{path}-fork"
    repos.client.repositories.fork(path, fork)
    repos.edit(fork, 3)
    repos.write(path, "notes", b"the tip is in another pack")
    assert missing() == 2 * 520
    if event == "restart":
        forget_as_after_a_restart(repos)
    if event == "upgrade":  # the earlier release discarded its repack
        pack = max(repos.view(path).packs.packs, key=lambda pack: pack.pack_bytes)
        mark_searched(pack, pack.pack_bytes)
        repos.maintain()
        assert missing()
        repos.maintain_days_later()
    repos.maintain()
    assert missing() == 0
    assert (
        'runs_total{kind="untangle",result="done"}'
        in repos.server.edge.base.metrics.text().decode()
    )
    untangled = repos.packs(path)
    for mark in (
        repos.view(path).layout.repository(repos.view(path).repository_id).rglob("*.searched")
    ):
        mark.unlink()
    forget_as_after_a_restart(repos)
    repos.maintain_days_later()
    assert repos.packs(path) == untangled
    assert pushed.keys() < repos.packs(fork).keys()


def test_libgit2_pack_with_ref_deltas_is_rewritten_once_without_them(repos, path, tmp_path):
    """libgit2 names every base by its id, and a clone would rewrite each of those deltas."""
    pack, (*_, head) = tangled_pack(520, 0)
    git("init", "--bare", "--object-format=sha1", cwd=tmp_path)
    use_ref_files(tmp_path)
    git_bytes("index-pack", "--stdin", cwd=tmp_path, stdin=pack)
    git("update-ref", "refs/heads/main", head.hex(), cwd=tmp_path)
    repos.client.repositories.create(path, default_branch="main")
    source = pygit2.Repository(tmp_path)
    source.remotes.create("origin", repos.server.url(path)).push(["refs/heads/main"])
    assert [pack.has_ref_deltas() for pack in repos.view(path).packs.packs] == [True]

    repos.maintain()
    assert [pack.has_ref_deltas() for pack in repos.view(path).packs.packs] == [False]
    rewritten = repos.packs(path)
    repos.maintain_days_later()
    assert repos.packs(path) == rewritten


def test_pack_with_few_delta_island_violations_is_checked_once_and_kept(repos, path, tmp_path):
    missing = push_mirror(repos, path, tmp_path, 20)
    switch = repos.server.edge.maintenance.pack_switch
    with mock.patch.object(switch, "build", wraps=switch.build) as build:
        for content in (b"1", b"2"):
            repos.write(path, "notes", content)
            repos.maintain()
    built = [call.args[1].repository_id for call in build.call_args_list]  # also of "clock"
    assert (built.count(repos.view(path).repository_id), missing()) == (1, 2 * 20)


def test_delta_island_repack_is_deferred_until_disk_space_and_its_inputs_are_available(
    repos, path, tmp_path
):
    edge, maintenance = repos.server.edge, repos.maintenance
    paths = path, f"{path}-second"
    counts = [push_mirror(repos, one, tmp_path, 520) for one in paths]
    turned_off = maintenance.storage_config.model_copy(update={"consolidate": False})

    def tangled_after_a_step():
        ids = [repos.view(one).repository_id for one in paths]
        repos.server.do(maintenance._due.recount_packs(ids))
        repos.server.do(maintenance._repack_next())
        return sum(missing() > 0 for missing in counts)

    for obstacle in (
        mock.patch.object(maintenance._due, "_storage_config", turned_off),
        mock.patch.object(
            edge.replica.disk,
            "free_bytes",
            return_value=2 * edge.replica.disk.reserve_bytes + 8 * SIZE,
        ),
        mock.patch.object(
            edge.maintenance.pack_switch, "is_here", mock.AsyncMock(return_value=False)
        ),
        mock.patch.object(edge.maintenance.derivation, "waiting", 1),
    ):
        with obstacle:
            assert tangled_after_a_step() == 2
    with mock.patch.object(maintenance._repack_pace, "pause_s", return_value=1):
        assert tangled_after_a_step() == 1
    for one in paths:
        repos.client.repositories.optimize(one)
    assert [missing() for missing in counts] == [0, 0]


def test_quick_pack_merge_job_goes_idle_once_nothing_is_left_to_merge(repos, path):
    (job,) = (job for job in repos.maintenance.jobs() if job.name == "short merges")
    repos.write(path, "notes", *(b"%d" % number for number in range(PACKS_MAX + 1)))
    assert repos.server.do(job.step()) is not IDLE
    eventually(lambda: repos.server.do(job.step()) is IDLE, what="a rest")
    assert len(repos.packs(path)) <= PACKS_MAX
