"""Apply, the sweep and the peers' readers on a disk whose stored packs are evicted."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest
from prometheus_client import CollectorRegistry
from support.state.lfs_files import adding, oid_of
from support.state.state_log import REPOSITORY, pack, replacement, transaction, update
from support.state.swept_replica import GROUP, RETIRED_S, SweptReplica, stage_pack

from quorepo.cluster.apply import DiskActions
from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.packs.pack_files import PackReader
from quorepo.cluster.packs.sweep import Retention, Sweeper
from quorepo.cluster.snapshot.sender import KEPT_S, KEPT_S_MIN, SnapshotSource
from quorepo.internal.v1 import log_pb2, peer_pb2
from quorepo.storage import failpoints
from quorepo.storage.disk import layout as layout_module
from quorepo.storage.disk.cold_folders import evict_pack, last_uses, pack_sizes
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.lfs_files import lfs_name
from quorepo.storage.errors import FatalError, NotFound

TIER = b"t" * 16
ONE, TWO, THREE = (pack(number).digest for number in (1, 2, 3))


class Replica(SweptReplica):
    """Has a repository with the stored packs 1 and 2. A pack that apply misses ends the test."""

    def apply(self, *bodies):
        files = DiskActions(self.layout, is_held=lambda digest: self.held.has(GROUP, digest))
        self.store.apply_batch([self.log.command(body) for body in bodies], files)

    def push(self, number, repository_id=REPOSITORY):
        stage_pack(self.layout, pack(number).digest)
        self.held.add(GROUP, pack(number).digest)
        ref = update(f"refs/heads/{number}", number)
        self.apply(transaction(ref, packs=[pack(number)], repository_id=repository_id))

    def evict(self, *digests, repository_id=REPOSITORY):
        for digest in digests:
            with contextlib.ExitStack() as opened:
                evict_pack(self.layout.repository(repository_id), digest, opened)
            self.held.discard(GROUP, digest)

    def packs(self, repository_id):
        return set(pack_sizes(self.layout.repository(repository_id)))


@pytest.fixture
def replica(tmp_path, monkeypatch):
    search = (pytest.fail("a search of all folders") for _ in range(1))
    monkeypatch.setattr(layout_module, "_all_folders", lambda _: search)
    with contextlib.closing(Replica(tmp_path / "node")) as replica:
        replica.store.apply_batch(replica.log.entries, DiskActions(replica.layout))
        replica.push(1)
        replica.push(2)
        replica.apply(log_pb2.EnableTier(tier_id=TIER), stored(ONE, TWO))
        yield replica


def stored(*names):
    return log_pb2.Stored(tier_id=TIER, epoch=1, names=names)


def fork(name, source=REPOSITORY):
    return log_pb2.ForkRepository(repository_id=name, source_id=source)


def undelete(replica):
    replica.apply(log_pb2.DeleteRepository(repository_id=REPOSITORY, retention_ms=10**9))
    query = "SELECT counter FROM repositories WHERE repository_id = ? AND deleted_ms IS NOT NULL"
    (counter,) = replica.store.read(
        "", lambda state: state.execute(query, (REPOSITORY,)).fetchone()
    )
    replica.apply(log_pb2.UndeleteRepository(repository_id=REPOSITORY, tombstone=counter))
    assert not replica.store.deleted_among([REPOSITORY])


def test_fork_and_undelete_of_an_evicted_repository_create_no_folder(replica):
    replica.evict(ONE, TWO)
    replica.apply(fork("a"), fork("b", "a"))
    undelete(replica)
    assert list(replica.layout.state_dir.glob("*/*.git")) == []


def test_peeled_tags_file_of_an_evicted_repository_survives_forks_and_undeletion(replica):
    (replica.layout.repository(REPOSITORY) / "peeled").write_bytes(b"tags")
    replica.evict(ONE, TWO)
    replica.apply(fork("a"))
    replica.apply(fork("b", "a"), fork("c", "b"), fork("d", "c"))  # as a node that lags does
    undelete(replica)
    for name in (REPOSITORY, *"abcd"):
        assert (replica.layout.repository(name) / "peeled").read_bytes() == b"tags"
    assert list(last_uses(replica.layout)) == []


def test_local_packs_of_a_partly_evicted_repository_survive_fork_and_undelete(replica):
    replica.evict(ONE)
    replica.push(3)
    replica.apply(fork("a"), fork("b", "a"))
    undelete(replica)
    assert replica.packs(REPOSITORY) == replica.packs("a") == {TWO, THREE}
    assert THREE in replica.packs("b")


def test_a_replay_finishes_a_fork_whose_source_was_evicted_after_the_crash(replica):
    replica.push(3)
    entries = [replica.log.command(fork("a"))]
    with failpoints.enabled("layout.repository.before_rename", "error"), pytest.raises(FatalError):
        replica.store.apply_batch(entries, DiskActions(replica.layout))
    replica.close()
    replica.start()
    replica.evict(ONE, TWO)
    replica.store.apply_batch(entries, DiskActions(replica.layout))
    assert replica.packs("a") == {THREE}


def test_pushed_pack_is_put_on_disk_although_the_tier_already_has_it(replica):
    replica.evict(ONE, TWO)
    replica.push(1, "other")
    assert replica.packs("other") == {ONE}


def test_evicted_repository_gets_the_new_pack_of_a_repack(replica):
    replica.evict(ONE, TWO)
    stage_pack(replica.layout, THREE)
    replica.apply(replacement([1, 2], [3]))
    assert replica.packs(REPOSITORY) == {THREE}


def test_only_lfs_files_that_the_tier_lacks_must_be_on_disk(replica):
    replica.apply(adding(b"old"), stored(lfs_name(oid_of(b"old"))))
    looked_for = []
    replica.store.on_lfs_files = looked_for.extend
    replica.push(3, "other")
    replica.apply(adding(b"old", b"new", repository_id="other"))
    assert looked_for == [oid_of(b"new")]


def test_sweep_frees_replaced_packs_that_only_an_evicted_fork_references(replica):
    replica.apply(fork("a"))
    replica.evict(ONE, TWO, repository_id="a")
    stage_pack(replica.layout, THREE)
    replica.apply(replacement([1, 2], [3]))
    replica.wait(2 * RETIRED_S)
    replica.apply(stored(THREE))
    replica.extents = lambda: replica.run_on(
        GROUP, lambda _: {GROUP: SimpleNamespace(first_index=10**6)}
    )
    assert replica.sweep() == 4
    assert list(replica.layout.retired_pack_folder.iterdir()) == []


def test_evicted_pack_is_served_from_a_fork_or_not_found_without_a_disk_scan(replica, monkeypatch):
    monkeypatch.setattr("quorepo.cluster.packs.pack_files.pack_copies", None)
    replica.apply(fork("a"))
    replica.evict(ONE)
    header = peer_pb2.PackHeader(digest=ONE, pack_bytes=9, index_bytes=9, repository_id=REPOSITORY)
    with contextlib.closing(PackReader(replica.layout, header)) as reader:
        reader.open()
        assert reader.read(100) == 2 * b"pretended"
    replica.evict(ONE, repository_id="a")
    with pytest.raises(NotFound):
        PackReader(replica.layout, header).open()


@pytest.mark.parametrize(("is_out_of_space", "kept_s"), [(False, KEPT_S), (True, KEPT_S_MIN)])
async def test_snapshot_lists_and_pins_only_packs_that_the_tier_lacks(
    replica, is_out_of_space, kept_s
):
    replica.push(3)
    now_s = 0.0
    parts = {
        "layouts": {GROUP: replica.layout},
        "stores": {GROUP: replica.store},
        "locks": {GROUP: asyncio.Lock()},
        "metrics": ClusterMetrics(CollectorRegistry()),
    }
    space, founding = DiskReserve(replica.folder, 0, 0), log_pb2.Configuration()
    source = SnapshotSource(
        **parts,
        founding=founding,
        space=space,
        is_in_doubt=lambda _: False,
        is_out_of_space=lambda: is_out_of_space,
        monotonic=lambda: now_s,
    )
    sweeper = Sweeper(
        **parts, host=replica, held=replica.held, wanted=lambda _: frozenset(), cut_log=None,
        retention=Retention(sweep=True, retired_s=0, quarantine_s=0), sent=source.pinned_files,
        pause_left_s=lambda: 0, writes_base=lambda _: False,
    )  # fmt: skip
    assert (await source.open(peer_pb2.OpenSnapshotRequest(group=GROUP))).pack_count == 1
    replica.apply(stored(THREE))
    now_s = kept_s - 1
    journal = await sweeper.packs_in_log(GROUP)
    assert await sweeper.release_unneeded(GROUP, {ONE, THREE}, *journal) == {ONE}
    now_s = kept_s
    assert await sweeper.release_unneeded(GROUP, {THREE}, *journal) == {THREE}
