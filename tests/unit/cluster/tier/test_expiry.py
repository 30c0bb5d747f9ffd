"""`tier expire` against the real state machine and a folder, with a rival at each of its steps."""

import contextlib
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import obstore
import pytest
from support.backup.archives import ArchivedGroup
from support.state.state_log import REPOSITORY, update
from support.waiting import PATIENCE_S

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.blob_copies import Blob, is_intact
from quorepo.cluster.backup.archive.faults import (
    ArchiveRefused,
    ArchiveUnavailable,
    ArchiveUnusable,
)
from quorepo.cluster.backup.archive.needed_files import needed_files
from quorepo.cluster.backup.archive.tier_store import Position, TierStore
from quorepo.cluster.state.machine.lookups.tier import (
    backlog_after,
    has_row,
    may_release,
    rows_after,
    stored_after,
    stored_among,
    tier_of,
)
from quorepo.cluster.tier import roll_call
from quorepo.cluster.tier.expiry import Expiry, OwnCluster, refuse_outdated
from quorepo.internal.v1 import log_pb2
from quorepo.storage import failpoints
from quorepo.storage.errors import NotFound, Rejected

OTHER = "f" * 32


class Killed(Exception):
    pass


class Cluster:
    """It has stored a pack and an LFS file of a repository."""

    def __init__(self, group, root):
        self.group, self.root, self.state = group, root, group.connection
        self.store = TierStore.open(root.as_uri(), create=True)
        self.id = self.store.claim("own")
        group.apply(log_pb2.EnableTier(tier_id=self.id))
        self.pack = self.push(REPOSITORY)
        group.upload(REPOSITORY, b"large")
        group.apply(self.upload())
        self.expiry = self.expiry_of("own")

    def expiry_of(self, cluster_id, wait_s=0, processes=()):
        own = OwnCluster(cluster_id, self.position, lambda: set(processes))
        return Expiry(self.store, self.id, own, wait_s)

    def position(self):
        tier = tier_of(self.state)
        return Position(tier.epoch, tier.stored_files)

    def push(self, key):
        pack = self.group.pack(b"pack")
        self.group.push(update("refs/heads/main", 1), repository_id=key, packs=[pack])
        return pack

    def upload(self):
        epoch, files = tier_of(self.state).epoch, backlog_after(self.state)
        for one in files:
            assert self.store.put(Blob.of_pack(one.file), self.group.places("", one.file.digest))
        names = [one.file.digest for one in files]
        return log_pb2.Stored(tier_id=self.id, epoch=epoch, names=names)

    def delete(self, key=REPOSITORY, *, purge=True):
        body = log_pb2.DeleteRepository(repository_id=key, path="app", retention_ms=10**9)
        assert not self.group.rejection(body)
        assert not (purge and self.group.rejection(log_pb2.PurgeRepository(repository_id=key)))

    def plan(self):
        rows, after, now_ms = [], b"", self.group.log.now_ms
        while page := rows_after(self.state, after, 1):
            ((after, is_stored),) = page
            is_free = is_stored and may_release(self.state, after, now_ms, 0)
            rows.append((after, not is_free))
        return self.expiry.plan(rows)

    def release(self, names):
        assert not self.group.rejection(log_pb2.Release(tier_id=self.id, names=names))
        return [name for name in names if not has_row(self.state, name)]

    def expire(self):
        return self.expiry.run(self.plan(), self.release)

    def pieces(self):
        return [path for kind in ("packs", "lfs") for path in self.root.glob(f"{kind}/*/*")]

    def check(self):
        """Each needed file that counts as stored can be read."""
        names = [file.digest for _, file in needed_files(self.state)]
        for blob in map(Blob.of_pack, stored_among(self.state, names)):
            assert any(is_intact(self.store, blob, f"{blob.name}.{copy}") for copy in range(3))


@pytest.fixture
def cluster(tmp_path):
    archive = Archive.open((tmp_path / "archive").as_uri(), create=True)
    with ArchivedGroup(archive, tmp_path / "disk") as group:
        yield Cluster(group, tmp_path / "tier")


def test_only_a_purge_frees_the_files_of_a_repository_that_can_be_undeleted(cluster):
    cluster.delete(purge=False)
    assert (cluster.expire(), cluster.store.marks()) == ([], {})
    cluster.group.apply(log_pb2.PurgeRepository(repository_id=REPOSITORY))
    cluster.pieces()[0].unlink()  # a row without a copy goes too
    assert len(cluster.expire()) == 2
    assert (cluster.pieces(), stored_after(cluster.state), cluster.expire()) == ([], [], [])


def test_files_of_a_fork_and_of_a_running_upload_are_not_expired(cluster):
    cluster.group.apply(log_pb2.ForkRepository(repository_id=OTHER, source_id=REPOSITORY))
    cluster.delete()
    cluster.group.upload(OTHER, b"new")
    stored = cluster.upload()
    assert (cluster.expire(), len(cluster.pieces())) == ([], 3)
    assert not cluster.group.rejection(stored)


@pytest.mark.parametrize("is_orphan", [False, True])
@pytest.mark.parametrize("stores_at", range(4))
@pytest.mark.parametrize("pushes_at", range(3))
def test_pack_pushed_again_at_any_step_of_an_expiry_is_kept(
    cluster, pushes_at, stores_at, is_orphan
):
    cluster.delete()
    if is_orphan:
        cluster.release([cluster.pack.digest])
    plan, proposals = cluster.plan(), []

    def step(number):
        if number == pushes_at:
            cluster.push(OTHER)
            proposals.append(cluster.upload())
        if number == max(pushes_at, stores_at):
            cluster.group.apply(proposals[0])

    def release(names):
        step(1)
        released = cluster.release(names)
        step(2)
        return released

    step(0)
    cluster.expiry.run(plan, release)
    step(3)
    cluster.check()
    cluster.group.apply(cluster.upload())
    cluster.expire()
    assert stored_among(cluster.state, [cluster.pack.digest])
    cluster.check()


def test_marking_a_file_as_uploaded_is_rejected_if_an_expiry_has_deleted_its_copy_since(cluster):
    cluster.delete()
    cluster.release([cluster.pack.digest])
    cluster.push(OTHER)
    late = cluster.upload()
    cluster.delete(OTHER)
    cluster.expire()
    cluster.push("e" * 32)
    assert cluster.group.rejection(late) == log_pb2.REJECTION_REASON_REVERIFY


def test_delayed_expiry_keeps_a_file_that_was_uploaded_again_after_another_expiry_deleted_it(
    cluster,
):
    cluster.delete()

    def release(names):
        released = cluster.release(names)
        cluster.expire()
        cluster.push(OTHER)
        cluster.group.apply(cluster.upload())
        return released

    cluster.expiry.run(cluster.plan(), release)
    assert len(cluster.pieces()) == 1
    cluster.check()


@pytest.mark.parametrize("is_released", [False, True])
def test_next_expiry_finishes_a_killed_expiry(cluster, is_released):
    cluster.delete()

    def release(names):
        cluster.release(names if is_released else [])
        raise Killed

    with contextlib.suppress(Killed):
        cluster.expiry.run(cluster.plan(), release)
    assert len(cluster.pieces()) == 2
    cluster.expire()
    assert (cluster.pieces(), stored_after(cluster.state)) == ([], [])


def test_restored_cluster_that_registers_during_an_expiry_stops_the_deletion(cluster):
    cluster.delete()

    def release(names):
        cluster.store.register("restored")
        return cluster.release(names)

    with pytest.raises(
        Rejected,
        match="other clusters may still need the files in this tier: restored",
    ):
        cluster.expiry.run(cluster.plan(), release)
    assert len(cluster.pieces()) == 2


def test_cluster_removed_by_tier_forget_cannot_expire_even_after_registering_again(cluster):
    cluster.delete()
    cluster.store.register("heir")
    heir = cluster.expiry_of("heir")
    with pytest.raises(Rejected, match="other clusters"):
        cluster.expire()
    with pytest.raises(Rejected, match="it needs the tier"):
        heir.forget("heir", cluster.release)
    with pytest.raises(NotFound):
        heir.forget("../tier", cluster.release)
    heir.forget("own", cluster.release)
    assert len(heir.plan([]).files) == 2
    cluster.store.register("own")
    for attempt in (cluster.expire, lambda: cluster.expiry.forget("heir", cluster.release)):
        with pytest.raises(Rejected, match="was forgotten"):
            attempt()
    assert list(cluster.store.marks()) == ["clusters/own"]
    cluster.id = b"other"
    with pytest.raises(ArchiveUnusable, match="another tier"):
        cluster.expiry_of("heir")


def test_expiry_refuses_a_tier_location_that_holds_a_backup(cluster):
    cluster.store.create("timelines/1")
    with pytest.raises(ArchiveUnusable, match="is a backup"):
        cluster.expiry_of("own")


@pytest.mark.parametrize("ahead", [Position(1, 3), Position(2, 0), Position(5, 9)])
def test_outdated_copy_of_a_cluster_cannot_expire_until_forced(cluster, ahead):
    cluster.delete()
    cluster.store.note_position("own", cluster.position())
    plan = cluster.plan()
    cluster.store.note_position("own", ahead)
    for attempt in (cluster.plan, lambda: cluster.expiry.run(plan, cluster.release)):
        with pytest.raises(Rejected, match="two clusters with this id"):
            attempt()
    cluster.store.register("own-copy")
    with pytest.raises(Rejected, match="would lose them"):
        cluster.expiry.forget("own-copy", cluster.release)
    assert (len(cluster.pieces()), cluster.store.marks()) == (2, {})
    cluster.expiry.forget("own-copy", cluster.release, is_forced=True)
    assert len(cluster.expire()) == 2
    (left,) = cluster.store.positions("own")
    assert left > ahead  # so the forgotten cluster is the older one from now on


def test_duplicate_cluster_id_blocks_the_expiry_until_tier_forget(cluster):
    cluster.delete()
    cluster.store.register("own-copy")
    with pytest.raises(Rejected, match="two clusters with this id") as refusal:
        cluster.expire()
    assert refusal.value.next_step.endswith("quorepo tier forget own-copy")

    cluster.expiry.forget("own-copy", cluster.release)  # the newer twin needs no force
    assert len(cluster.expire()) == 2


def test_tier_forget_unblocks_expiry_for_a_not_yet_detected_duplicate_of_the_cluster(cluster):
    cluster.delete()
    cluster.store.note_position("own", Position(2, 0))
    with pytest.raises(NotFound):
        cluster.expiry.forget("unknown", cluster.release, is_forced=True)

    cluster.expiry.forget("own-copy", cluster.release, is_forced=True)
    assert len(cluster.expire()) == 2


@pytest.mark.parametrize("has_twin", [False, True])
@pytest.mark.parametrize("was_outdated", [False, True])
def test_once_outdated_copy_of_a_cluster_stays_refused_after_catching_up(
    cluster, has_twin, was_outdated
):
    cluster.store.note_position("own", cluster.position())
    if has_twin:
        cluster.store.register("own-copy")
    own = OwnCluster("own", cluster.position, set, lambda: was_outdated)

    with pytest.raises(Rejected) if has_twin and was_outdated else contextlib.nullcontext():
        refuse_outdated(cluster.store, own)


@contextlib.contextmanager
def answering(store, **clusters):
    """A node for each of these clusters, which looks for calls all the time."""
    nodes, ended = {name: roll_call.Responder() for name in clusters}, threading.Event()

    def answer():
        while not ended.wait(0.005):
            for name, node in nodes.items():
                node.answer(store, clusters[name])

    with ThreadPoolExecutor() as threads:
        running = threads.submit(answer)
        try:
            yield {name: node.process_id for name, node in nodes.items()}
        finally:
            ended.set()
    running.result()


@pytest.fixture
def quick_calls(monkeypatch):
    monkeypatch.setattr(roll_call, "_POLL_S", 0.01)


@pytest.mark.usefixtures("quick_calls")
def test_expiry_is_refused_while_another_cluster_with_the_same_id_is_running(cluster):
    cluster.delete()
    with answering(cluster.store, mine="own", real="own") as ids:
        expiry = cluster.expiry_of("own", PATIENCE_S, [ids["mine"]])
        with pytest.raises(Rejected, match="another cluster with this id"):
            expiry.run(cluster.plan(), cluster.release)
    assert (len(cluster.pieces()), cluster.store.marks(), cluster.position()) == (2, {}, (1, 2))
    with answering(cluster.store, mine="own") as ids:
        expiry = cluster.expiry_of("own", 0.05, ids.values())
        assert len(expiry.run(cluster.plan(), cluster.release)) == 2
    assert not list(cluster.root.glob("calls/*"))


@pytest.mark.usefixtures("quick_calls")
def test_tier_forget_refuses_a_running_cluster_and_accepts_a_dead_one(cluster):
    for name in ("running", "dead"):
        cluster.store.register(name)
    with answering(cluster.store, mine="own", other="running") as ids:
        with pytest.raises(Rejected, match="a node of cluster running runs on"):
            cluster.expiry_of("own", PATIENCE_S, [ids["mine"]]).forget("running", cluster.release)
        cluster.expiry_of("own", 0.05, [ids["mine"]]).forget("dead", cluster.release)
    assert cluster.store.clusters() == {"own", "running"}
    assert list(cluster.store.marks()) == ["clusters/dead"]


@pytest.mark.usefixtures("quick_calls")
def test_tier_forget_refuses_a_running_cluster_with_the_same_id(cluster):
    cluster.store.register("own-copy")
    with answering(cluster.store, twin="own"), pytest.raises(Rejected, match="with this id"):
        cluster.expiry_of("own", PATIENCE_S, ["mine"]).forget("own-copy", cluster.release)
    assert cluster.store.clusters() == {"own", "own-copy"}


def test_expiry_probes_for_running_clusters_once_and_only_with_a_wait_and_files_to_delete(cluster):
    expiry = cluster.expiry_of("own", wait_s=1e-9)
    with failpoints.enabled("archive.create.before", "error"):
        cluster.expiry_of("own", wait_s=0).refuse_running()
        assert expiry.run(cluster.plan(), cluster.release) == []

    expiry.refuse_running()
    with failpoints.enabled("archive.create.before", "error"):
        expiry.refuse_running()


@pytest.mark.usefixtures("quick_calls")
def test_expiry_fails_if_not_even_its_own_nodes_answer_the_liveness_probe(cluster, monkeypatch):
    monkeypatch.setattr(roll_call, "WAIT_S", 0.02)
    cluster.delete()
    with pytest.raises(ArchiveUnavailable, match="no node has answered"):
        cluster.expiry_of("own", 0.01, ["mine"]).run(cluster.plan(), cluster.release)
    assert len(cluster.pieces()) == 2


@pytest.mark.parametrize(
    "answer",
    [
        "403 Forbidden: <Error><Code>RetentionPolicyNotMet</Code></Error>",
        "403 Forbidden: <Error><Code>ObjectLockedByBucketPolicy</Code></Error>",
        "409 This operation is not permitted as the blob is immutable due to a policy.",
    ],
)
def test_objects_under_bucket_retention_are_skipped_and_expired_by_a_later_run(
    cluster, monkeypatch, answer
):
    def delete(store, name, real=obstore.delete):
        if not name.startswith("packs/"):
            raise OSError(answer)
        real(store, name)

    for position in (Position(1, 0), cluster.position()):
        cluster.store.note_position("own", position)
    cluster.delete()
    cluster.expiry = cluster.expiry_of("own", wait_s=1e-9)
    with monkeypatch.context() as patch:
        patch.setattr(obstore, "delete", delete)
        assert cluster.expire() == [cluster.pack.digest]
    (young,) = cluster.expiry.retained
    cluster.expiry = cluster.expiry_of("own")
    assert (cluster.expire(), cluster.pieces()) == ([young], [])


def test_access_denied_on_delete_is_not_mistaken_for_bucket_retention(cluster, monkeypatch):
    def delete(_store, _name):
        raise OSError("403 Forbidden: <Error><Code>AccessDenied</Code></Error>")

    cluster.delete()
    monkeypatch.setattr(obstore, "delete", delete)
    with pytest.raises(ArchiveRefused, match="denies access"):
        cluster.expire()


@pytest.mark.parametrize("folder", ["incoming", roll_call.CALLS, roll_call.ANSWERS])
def test_old_leftover_objects_are_deleted_and_recent_ones_are_kept(cluster, folder):
    for name in ("old", "young"):
        cluster.store.create(f"{folder}/{name}")
    os.utime(cluster.root / folder / "old", (0, 0))

    cluster.expire()
    assert [path.name for path in (cluster.root / folder).iterdir()] == ["young"]


@pytest.mark.parametrize("name", ["notes.0.0", f"{'0' * 64}.0.bak"])
def test_a_foreign_object_among_the_packs_stays(cluster, name):
    cluster.store.create(foreign := f"packs/00/{name}")
    assert (cluster.expire(), cluster.store.marks()) == ([], {})
    assert cluster.store.bucket.exists(foreign)


def test_folder_placeholder_objects_in_a_bucket_are_ignored(tmp_path, monkeypatch):
    store = TierStore.open(tmp_path.as_uri())

    def listed(store, prefix, real=obstore.list, **options):
        yield [{"path": prefix or "", "size": 0, "last_modified": datetime.now(UTC)}]
        yield from real(store, prefix, **options)

    monkeypatch.setattr(obstore, "list", listed)
    store.claim("own")
    assert store.clusters() == {"own"}


def test_expiry_is_refused_for_a_cluster_that_is_not_registered_with_the_tier(cluster):
    cluster.delete()
    cluster.expiry = cluster.expiry_of("unregistered")
    with pytest.raises(Rejected, match="has not registered"):
        cluster.expire()
    assert len(cluster.pieces()) == 2


@pytest.mark.parametrize(("epoch", "cause"), [(0, "older quorepo"), (1, "another cluster")])
def test_expiry_is_refused_if_the_tier_records_a_later_position_than_the_cluster_has(
    cluster, epoch, cause
):
    cluster.store.note_position("own", Position(2, 0))
    refuse_outdated(cluster.store, OwnCluster("own", lambda: Position(2, 0), set))
    with pytest.raises(Rejected, match=cause):
        refuse_outdated(cluster.store, OwnCluster("own", lambda: Position(epoch, 0), set))
