"""The estimate with which a scan for dead objects puts off its walk."""

import random
from unittest import mock

import pytest
from msgspec.structs import replace
from support.jobs import run_job
from support.lfs_pointers import oid as lfs_oid
from support.lfs_pointers import pointer
from support.repositories.merging import merge, prune_job, pushed_in_steps, switch, three_commits
from support.repositories.packing import PackStore, PackWriter, commit, git_bytes, object_id, tree

from quorepo.storage.errors import DamagedPack
from quorepo.storage.git.builder.fetch_jobs import Derive
from quorepo.storage.lfs_pointer import Pointer
from quorepo.storage.maintenance import maintenance_jobs
from quorepo.storage.maintenance.dead_estimate import Estimate
from quorepo.storage.maintenance.maintenance_jobs import Pruned
from quorepo.storage.maintenance.maintenance_plan import TURNS_PER_WALK, turns_without_walk
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE

NEVER = 10**12  # a threshold


def scan(store, tips, recent=(), **changes):
    changes = {"may_estimate": True, "dead_bytes_min": NEVER, **changes}
    return run_job(replace(prune_job(store, tips, list(recent)), **changes), store.description())


def assert_equals_the_walk(store, tips, recent=(), **changes):
    """Returns the estimate."""
    estimate = scan(store, tips, recent, **changes)
    walk = scan(store, tips, recent, **changes, may_estimate=False)
    assert not walk.is_estimate
    assert estimate == replace(walk, is_estimate=True)
    return estimate


@pytest.fixture(scope="module")
def long_history(tmp_path_factory):
    """A store with tables for its one pack, and its commits from the oldest on."""
    store = PackStore(tmp_path_factory.mktemp("data"))
    writer, commits = PackWriter(), []
    for number in range(1000):
        writer.whole(BLOB, blob := b"version %d" % number)
        writer.whole(TREE, root := tree(("100644", b"file", object_id(BLOB, blob))))
        writer.whole(COMMIT, content := commit(object_id(TREE, root), commits[-1:]))
        commits.append(object_id(COMMIT, content))
    store.add(writer.finish())
    run_job(Derive(store.digests[0]), store.description())
    return store, commits


@pytest.mark.parametrize("seed", range(3))
def test_estimated_dead_bytes_match_a_full_walk(tmp_path, seed):
    store, source = pushed_in_steps(tmp_path, seed, 6)
    listed = git_bytes("rev-list", "--all", cwd=source).decode().split()
    commits, chance = list(map(bytes.fromhex, listed)), random.Random(seed)
    pruned_before = bytes(20)

    for count in range(4):
        tips, recent = chance.sample(commits, count), [*chance.sample(commits, 1), pruned_before]
        assert_equals_the_walk(store, tips, recent)
    assert assert_equals_the_walk(store, []).dead_bytes > 0


@pytest.mark.parametrize("tip", [999, 950])
def test_estimate_from_precomputed_tables_reads_few_objects(long_history, tip):
    store, commits = long_history
    with mock.patch.object(PackSet, "get_at", autospec=True, side_effect=PackSet.get_at) as reads:
        scan(store, [commits[tip]])
    assert reads.call_count < 10

    assert (assert_equals_the_walk(store, [commits[tip]]).dead_bytes > 0) == (tip < 999)


def test_recent_packs_do_not_count_as_dead(tmp_path):
    store = PackStore(tmp_path)
    first, _, _ = three_commits(store)
    estimate = assert_equals_the_walk(store, [first], old=frozenset(store.digests[:1]))
    assert estimate.dead_bytes == 0


def test_an_estimate_that_reaches_the_threshold_leads_to_the_prune(tmp_path):
    store = PackStore(tmp_path)
    first, _, _ = three_commits(store)
    dead_bytes = scan(store, [first]).dead_bytes

    assert scan(store, [first], dead_bytes_min=dead_bytes + 1).is_estimate
    assert scan(store, [first], dead_bytes_min=dead_bytes).dropped == 6


@pytest.mark.parametrize("outcome", [Estimate(NEVER, False), DamagedPack("a table"), MemoryError()])
def test_high_or_failed_estimate_falls_back_to_the_full_walk(tmp_path, monkeypatch, outcome):
    store = PackStore(tmp_path)
    tips = three_commits(store)
    monkeypatch.setattr(maintenance_jobs, "estimate_dead", mock.Mock(side_effect=[outcome]))
    assert scan(store, tips, dead_bytes_min=1) == Pruned(0)


def test_shared_pack_counts_as_dead_only_if_all_its_objects_are(tmp_path):
    store = PackStore(tmp_path)
    first, _, _ = three_commits(store)
    switch(store, merge(store), list(store.digests))
    shared = frozenset(store.digests)

    spared = assert_equals_the_walk(store, [first], shared=shared)
    assert (spared.dead_bytes, spared.spares_shared) == (0, True)
    assert assert_equals_the_walk(store, [], shared=shared).dead_bytes > 0


def test_lfs_file_counts_as_dead_if_its_pointer_is_unreachable(tmp_path):
    store, writer = PackStore(tmp_path), PackWriter()
    for name in b"live", b"dead", b"young":
        writer.whole(BLOB, pointer(name))
    writer.whole(TREE, root := tree(("100644", b"file", object_id(BLOB, pointer(b"live")))))
    store.add(writer.finish())
    tips = [object_id(TREE, root)]
    files = [Pointer(lfs_oid(name), 10**6) for name in (b"live", b"dead", b"unnamed")]

    assert assert_equals_the_walk(store, tips, old_files=files).dead_bytes // 10**6 == 1

    unnamed = [lfs_oid(b"unnamed")]
    assert scan(store, tips, old_files=files, unnamed=unnamed).files == unnamed


@pytest.mark.parametrize("created", [-1000, 0, 7, 1000])
@pytest.mark.parametrize("step", [1, 2, 59, 60, 500])
def test_full_reachability_walks_run_periodically_however_often_maintenance_scans(created, step):
    """Each scan knows only when the one before it ran."""
    turns = range(0, 1500, step)
    walks = [turn for turn in turns[1:] if turn not in turns_without_walk(created, turn - step)]

    gaps = [later - earlier for earlier, later in zip([0, *walks], [*walks, 1500], strict=True)]
    allowed = 2 * TURNS_PER_WALK if created > 0 else TURNS_PER_WALK  # its creation owes no walk
    assert max(gaps) < allowed + step
    assert len(walks) <= 1500 // TURNS_PER_WALK


def test_new_repositorys_first_full_walk_is_scheduled_from_its_creation():
    assert turns_without_walk(created=100, covered=90).stop == 100 + TURNS_PER_WALK
