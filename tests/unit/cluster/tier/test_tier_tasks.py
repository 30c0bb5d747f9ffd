"""The uploader and the check, with a real state, disk, tier and archive."""

import itertools
import os
import shutil
import time
from unittest import mock

import pytest
from prometheus_client import CollectorRegistry
from support.backup.archives import flip_byte
from support.backup.played_core import Node, back_up
from support.backup.s3_servers import fake_s3, seaweedfs, use_keys
from support.every_failpoint import at_every_failpoint
from support.state.state_log import REPOSITORY, Machine, replacement, result_of, update

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.blob_copies import PIECE_BYTES, Blob, download
from quorepo.cluster.backup.archive.bucket import Bucket
from quorepo.cluster.backup.archive.faults import ArchiveUnusable, TierFails
from quorepo.cluster.backup.archive.maintenance.archive_expiry import expire, plan_expiry
from quorepo.cluster.backup.archive.maintenance.archive_purge import known_repositories
from quorepo.cluster.backup.archive.tier_store import Position, TierStore
from quorepo.cluster.backup.archive.timelines import claim
from quorepo.cluster.backup.archiver.archiver_node import CoreUnavailable
from quorepo.cluster.backup.archiver.led_group import StoredFilesLost
from quorepo.cluster.backup.archiver.own_timeline import OwnTimeline
from quorepo.cluster.backup.backup_config import StoreSection
from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.state.machine.lookups.tier import stored_after, stored_among, tier_of
from quorepo.cluster.tier import stores, tier_tasks, uploader
from quorepo.cluster.tier.stores import TierAndArchive
from quorepo.cluster.tier.tier_state import TierState
from quorepo.cluster.tier.tier_tasks import TierTasks
from quorepo.internal.v1 import archive_pb2, archiver_pb2, core_pb2, log_pb2


class TierNode(Node):
    """Its log's clock is long ago, so every file is old enough."""

    def __init__(self, folder, machine):
        archive = Archive.open((folder / "archive").as_uri(), create=True)
        super().__init__(folder / "node", machine, archive)
        self.folder, self.loaded = folder, []
        self.told = core_pb2.CoreStatus(
            cluster_id="own", groups=[{"group": 1, "role": "leader", "term": 1}]
        )

    def status(self, *, with_peers=False):
        self.told.groups[0].applied_index = self.read_index(1)
        return core_pb2.CoreStatus.FromString(self.told.SerializeToString())

    def report_tier(self, report):
        self.told.tier.report.CopyFrom(report)
        self.told.tier.silent_ms = 0

    def propose(self, group, command):
        return result_of(self.machine.apply(command.stored))

    def load(self, group, repository_id, digest):
        self.loaded.append(digest)

    def enable(self, url="", key_file=None, *, backup=False):
        self.section = StoreSection(url=url or (self.folder / "tier").as_uri(), key_file=key_file)
        self.backup = StoreSection(url=(self.folder / "archive").as_uri() if backup else "")
        self.tier = TierStore.open(self.section.url, key_file, create=True)
        self.machine.apply(log_pb2.EnableTier(tier_id=self.tier.claim("own")))
        if backup:
            back_up(self.lead())
        return self.start()

    def start(self, limit=2**40):
        """As a new process."""
        self.tasks = TierTasks(self, TierAndArchive(self.section, self.backup), self.layout, limit)
        return self

    def run(self, *names):
        """Runs each task until it rests, and returns the causes of the problems."""
        self.tasks.tick()
        for name in names or ("reach", "upload", "check"):
            while self.tasks.threads.attempt(name, getattr(self.tasks, name)):
                pass
        return "; ".join(problem.what for problem in self.tasks.report().problems)

    def stored(self):
        return {file.digest for file in stored_after(self.machine.connection, limit=10**6)}

    def blob(self, name):
        return Blob.of_pack(stored_among(self.machine.connection, [name])[0])

    def piece(self, name, store="tier"):
        return self.folder / store / f"{self.blob(name).name}.0.0"

    def has(self, store, name):
        """Whether an unmarked copy is whole. Raises unless a copy is sound."""
        blob = self.blob(name)
        download(store, blob, [self.folder / f"got{n}" for n in range(len(blob.files))])
        return TierStore.has_copy(store, blob)

    def evict(self, *names):
        for name in names:
            for path in next(self.places(1, REPOSITORY, name)):
                path.unlink(missing_ok=True)
            if len(name) == 32:
                for path in self.layout.quarantine_paths(name):
                    path.unlink()

    def lose(self, name):
        self.evict(name)
        for store in ("tier", "archive"):
            self.piece(name, store).unlink()

    def purge(self):
        self.machine.apply(log_pb2.DeleteRepository(repository_id=REPOSITORY, retention_ms=10**12))
        assert not self.machine.rejection(log_pb2.PurgeRepository(repository_id=REPOSITORY))

    def merge(self, *parts):
        """Replaces the packs by one that no segment holds."""
        with Machine() as other:
            machine, self.machine = self.machine, other
            merged = self.push()
            self.machine = machine
        command = replacement([], [])
        command.removed.extend(parts)
        command.added.add(
            digest=merged, index_digest=merged, pack_bytes=20, index_bytes=20, object_count=2,
            encoding=log_pb2.PACK_ENCODING_FILE,
        )  # fmt: skip
        assert not self.machine.rejection(command)
        return merged

    def release(self):
        tier_id = tier_of(self.machine.connection).tier_id
        self.machine.apply(log_pb2.Release(tier_id=tier_id))


@pytest.fixture
def node(tmp_path):
    with Machine() as machine:
        yield TierNode(tmp_path, machine)


@pytest.fixture
def later(monkeypatch):
    """Lets seconds pass for the pauses of the tasks."""
    passed, monotonic = [], time.monotonic

    class Time:
        time_ns = time.time_ns

        @staticmethod
        def monotonic():
            return monotonic() + sum(passed)

    for module in (uploader, tier_tasks):
        monkeypatch.setattr(module, "time", Time)
    return passed.append


def spoil_uploads(monkeypatch, spoil, folder="tier", times=1):
    """`spoil(path)` follows the first uploads of pieces to that store."""
    create, left = Bucket.create, [times]

    def spoiling(bucket, name, data):
        created = create(bucket, name, data)
        if name.startswith("packs/") and bucket.url.folder.name == folder and left[0] > 0:
            left[0] -= 1
            spoil(bucket.url.folder / name)
        return created

    monkeypatch.setattr(Bucket, "create", spoiling)
    return left


def test_cluster_reports_a_clone_of_itself_if_the_tier_has_a_later_position_under_its_id(
    node, later
):
    node.push()
    node.enable().run()
    later(60)
    node.run()
    assert (node.tier.positions("own")[-1], node.tier.clusters()) == ((1, 1), {"own"})
    node.tier.note_position("own", Position(1, 2))
    node.push()
    node.start().run("upload")  # it must look before it has stored as many files
    assert node.tier.clusters() == {"own", "own-copy"}
    assert node.tasks.report().has_copied_cluster


def test_lagging_node_does_not_mistake_its_own_cluster_for_a_duplicate(node, monkeypatch):
    node.enable().tasks.tick()
    node.tier.note_position("own", Position(2, 0))
    monkeypatch.setattr(node, "read_index", lambda group: node.release())
    node.tasks.reach()
    assert node.tier.clusters() == {"own"}


def test_node_that_waits_for_the_archive_still_answers_a_liveness_probe(node):
    node.told.condition.awaits_archive = True
    node.enable().tier.create("calls/token")
    node.run("answer")
    (answer,) = node.folder.glob("tier/answers/*")
    assert answer.name == f"token.own.{node.tasks.report().process_id}"


def test_backup_refuses_to_use_or_expire_a_tier_location(node, tmp_path):
    archive = Archive.open(node.enable().section.url)
    for attempt in (
        lambda: claim(archive, archive_pb2.Timeline(number=1, cluster_id="other")),
        OwnTimeline(archive, node, "other", [1]).find_or_create,
        lambda: plan_expiry(archive, tmp_path, now_ms=0, keep_ms=0),
        lambda: known_repositories(archive, tmp_path),
    ):
        with pytest.raises(ArchiveUnusable, match="is a cluster's tier"):
            attempt()
    assert not (node.folder / "tier/timelines").exists()


def test_idle_archiver_reads_no_state_and_reports_only_if_its_last_report_is_stale(
    node, monkeypatch
):
    node.push()
    node.enable().run()
    node.run()
    monkeypatch.setattr(node, "read", reads := mock.Mock(wraps=node.read))
    monkeypatch.setattr(node, "report_tier", reports := mock.Mock(wraps=node.report_tier))
    node.run()
    assert (reads.call_count, reports.call_count) == (0, 0)
    node.told.tier.silent_ms = 10_000
    node.run()
    node.told.ClearField("tier")  # the core has restarted
    node.run()
    assert (reads.call_count, reports.call_count) == (0, 2)
    name = node.push()
    node.run()
    assert name in node.stored()


# ---- storing


def test_packs_and_lfs_files_of_any_size_are_stored_encrypted(node, tmp_path):
    (key := tmp_path / "key").write_text(os.urandom(32).hex())
    key.chmod(0o600)
    names = {node.push(), node.push(PIECE_BYTES // 2 + 1), node.upload(), node.upload(0)}
    assert not node.enable(key_file=key, backup=True).run()
    assert node.stored() == names
    assert all(node.has(store, name) for store in (node.tier, node.archive) for name in names)
    report = node.tasks.report()
    assert (report.check.files, report.check.healed_files) == (4, 0)
    assert min(report.stored_ms, report.reached_ms) > 0
    node.section = StoreSection(url=node.section.url)
    node.push()
    assert "tier.key_file" in node.start().run()
    assert node.stored() == names


def test_new_files_are_uploaded_early_once_the_backlog_reaches_half_of_any_nodes_limit(node, later):
    node.enable()
    node.machine.log.now_ms = time.time_ns() // 1_000_000
    names = {node.push(), node.push()}
    node.start(limit=160).run()
    assert not node.stored()
    node.told.views.add().tier.report.backlog_bytes_max = 159
    later(60)
    node.run()
    assert node.stored() == names


@pytest.mark.parametrize("spoil", [os.unlink, flip_byte], ids=["lost", "damaged"])
def test_file_counts_as_stored_only_after_a_good_copy_was_read_back(
    node, monkeypatch, later, spoil
):
    name = node.push()
    spoil_uploads(monkeypatch, spoil, times=4)
    assert node.enable().run("upload")
    assert "lost or damaged 3 copies" in node.tasks.report().problems[0].detail
    assert node.run("upload")  # the problem stays until the next attempt
    assert not node.stored()
    later(60)
    assert not node.run("upload")
    assert node.has(node.tier, name)


def test_file_does_not_count_as_stored_if_the_archive_loses_its_upload(node, monkeypatch, later):
    node.enable(backup=True)
    name = node.push()
    spoil_uploads(monkeypatch, os.unlink, "archive")
    assert "the backup's store" in node.run("upload")
    assert not node.stored()
    later(60)
    assert not node.run("upload")
    assert node.has(node.archive, name)


def test_file_expired_between_upload_and_commit_is_uploaded_again(node):
    name, seen = node.push(), []

    def expiry(failpoint):
        if failpoint == "tier.store.before_command" and not seen:
            seen.extend((node.folder / "tier/packs").glob("*/*"))
            node.tier.mark(str(seen[0].relative_to(node.folder / "tier"))[:-2], "expired")
            node.release()
            seen[0].unlink()

    with at_every_failpoint(expiry):
        assert not node.enable().run("upload")
    assert seen
    assert node.has(node.tier, name)


def test_uploaded_file_is_not_read_back_from_the_tier_again_after_a_failed_commit(
    node, monkeypatch
):
    name = node.push()
    with monkeypatch.context() as patch:
        patch.setattr(node, "propose", mock.Mock(side_effect=CoreUnavailable("the disk is full")))
        node.enable().run("upload")
    monkeypatch.setattr(Bucket, "get", mock.Mock(side_effect=AssertionError))
    assert not node.run("upload")
    assert node.stored() == {name}


class Killed(BaseException):
    pass


def test_the_next_leader_completes_an_upload_that_was_killed_at_any_step(node):
    node.enable(backup=True)
    passed = []

    def hit(failpoint):
        passed.append(failpoint)
        if len(passed) > allowed:
            raise Killed

    for allowed in itertools.count():  # noqa: B007 - `hit` reads it
        passed.clear()
        name = node.push()
        try:
            with at_every_failpoint(hit):
                node.start().run("upload")
            break
        except Killed:
            assert name not in node.stored()
        assert not node.start().run("upload")
        assert node.has(node.tier, name)
        assert node.has(node.archive, name)
    assert {"tier.store.before_archive", "tier.store.before_command"} < set(passed)


def test_damaged_local_file_is_reported_and_does_not_block_other_uploads(node, later):
    lost, other = node.push(), node.push()
    flip_byte(pack := node.layout.quarantine_paths(lost)[0])
    assert not node.enable().run()
    assert node.stored() == {other}
    later(60)
    assert "1 files of the backlog cannot be stored" in node.run()
    flip_byte(pack)  # the repair
    later(60)
    assert not node.run()
    assert node.stored() == {lost, other}


def test_follower_registers_its_cluster_with_the_tier_unless_that_cluster_was_superseded(node):
    node.push()
    node.enable()
    node.told.cluster_id, node.told.condition.superseded_by = "successor", 2
    assert not node.run()
    assert (node.tier.clusters(), node.stored()) == ({"own"}, set())
    node.told.condition.superseded_by, node.told.groups[0].role = 0, "voter"
    assert not node.run()
    assert (node.tier.clusters(), node.stored()) == ({"own", "successor"}, set())


def test_unmounted_tier_folder_gets_no_uploads_and_is_reported_as_not_mounted(node, later):
    node.push()
    node.enable().run()
    node.push()
    (tier := node.folder / "tier").rename(node.folder / "away")
    tier.mkdir()
    assert "the folder is not mounted" in node.start().run()
    (problem,) = node.tasks.report().problems
    assert str(tier) not in problem.what + problem.next_step
    assert not list(tier.iterdir())
    (node.folder / "away").replace(tier)
    later(60)
    assert not node.run()
    assert len(node.stored()) == 2


def test_access_denied_report_shows_the_bucket_url_only_in_its_detail(
    node, tmp_path, monkeypatch, later
):
    denied, other = node.push(), node.push()
    with fake_s3(tmp_path / "s3", monkeypatch) as store:
        node.enable(store.url)
        store.refusal = lambda _, name: (403, "AccessDenied") if denied.hex() in name else None
        node.run("upload")
        assert node.stored() == {other}
        later(60)
        assert "the store denies access" in node.run("upload")
        (problem,) = node.tasks.report().problems
        assert ("s3://" in problem.detail, "s3://" in problem.what) == (True, False)
        store.refusal = lambda *_: None
        later(60)
        assert not node.run()
    assert node.stored() == {denied, other}


def test_upload_is_not_limited_by_the_timeout_for_client_reads(node, tmp_path, monkeypatch):
    name = node.push(100_000)
    monkeypatch.setattr(stores, "_TIMEOUT_S", 0.3)
    with fake_s3(tmp_path / "s3", monkeypatch) as store:
        node.enable(store.url)
        monkeypatch.setattr(TierAndArchive, "check", lambda *_: None)  # has a client's patience
        store.bytes_per_s = 400_000  # the pack and its index take half a second
        assert not node.run("upload")
    assert node.stored() == {name}


@pytest.mark.slow
def test_node_without_delete_permission_uploads_and_heals_on_seaweedfs(node, tmp_path, monkeypatch):
    names = [node.push(PIECE_BYTES), node.upload(0), *(node.push() for _ in range(50))]
    with seaweedfs(tmp_path / "weed", monkeypatch) as url:
        node.enable(url)
        node.tier.bucket.exists("tier")  # the operator's connection
        use_keys(monkeypatch, "node")
        assert not node.run()
        node.tier.bucket.delete(f"{node.blob(names[0]).name}.0.1")
        node.tier.bucket.replace(f"{node.blob(names[2]).name}.0.0", os.urandom(100))
        assert not node.start().run()
        assert node.tasks.report().check.healed_files == 2
        assert all(node.has(node.tier, name) for name in names)


# ---- the archive


@pytest.mark.parametrize("case", ["empty", "foreign", "superseded"])
def test_nothing_counts_as_stored_in_an_archive_that_is_not_this_cluster_s(node, case):
    node.enable(backup=True).push()
    if case != "superseded":
        shutil.rmtree(node.folder / "archive")
        node.archive = Archive.open(node.archive.bucket.url.location, create=True)
    if case != "empty":
        number = 1 if case == "foreign" else 2
        claim(node.archive, archive_pb2.Timeline(number=number, cluster_id="other"))
    assert "does not have this cluster's timeline" in node.run("upload")
    assert not node.stored()
    assert not (node.folder / "archive/packs").exists()


def test_the_files_of_a_repository_that_was_purged_from_the_archive_stay_out_of_it(node):
    node.enable(backup=True)
    name = node.push()
    node.machine.apply(log_pb2.DeleteRepository(repository_id=REPOSITORY, retention_ms=10**12))
    node.archive.note_purge(REPOSITORY)
    assert not node.run("upload")
    assert node.stored() == {name}
    assert not node.piece(name, "archive").exists()


def test_merged_pack_expired_from_the_archive_is_restored_by_the_next_base_backup(node, tmp_path):
    parts = node.push(), node.push()
    node.enable(backup=True)
    merged = node.merge(*parts)
    node.tick(led := node.lead(open_tier=lambda: node.tier))
    node.run("upload")
    node.evict(merged)
    # An older, unneeded copy stands for one that no kept segment names.
    node.archive.mark(f"{node.blob(merged).name}.0", "expired")
    node.piece(merged, "archive").unlink()
    back_up(led, base=True)
    for _ in range(2):
        now_ms = time.time_ns() // 1_000_000 + 1000
        expire(
            node.archive, plan_expiry(node.archive, tmp_path, now_ms=now_ms, keep_ms=0, wait_ms=0)
        )
    assert node.has(node.archive, merged)
    node.check_restores()


def test_backup_enabled_after_the_tier_reads_evicted_files_from_the_tier(node):
    names = node.push(), node.upload(), node.push(PIECE_BYTES // 2 + 1)
    node.enable().run()
    node.evict(*names)
    node.first_index = node.read_index(1) + 1
    led, tier = node.lead(open_tier=lambda: node.tier), node.folder / "tier"
    (tier / "tier").rename(tier / "away")
    with pytest.raises(TierFails):
        back_up(led)
    (tier / "away").rename(tier / "tier")
    flip_byte(node.piece(names[0]))
    with pytest.raises(StoredFilesLost, match="lack 1 of"):
        back_up(led)
    flip_byte(node.piece(names[0]))
    back_up(led)
    node.check_restores()


def test_lost_tier_file_does_not_block_backups_and_is_reported_until_the_purge(node):
    name = node.push()
    node.enable(backup=True).run()
    led = back_up(node.lead(open_tier=lambda: node.tier), base=True)
    node.lose(name)
    for request_id in (b"first", b"second"):
        with pytest.raises(StoredFilesLost, match="quorepo tier status"):
            led.keep_restorable([archiver_pb2.BackupWish(id=request_id, archive=True)])
        assert (led.progress().granted, led.progress().broken_ms) == ([request_id], 0)
    assert node.loaded == [name]
    node.purge()
    node.tick(led)
    node.check_restores()


# ---- the check


def test_tier_check_replaces_missing_expired_and_damaged_copies_from_disk_or_archive(node):
    names = [make() for make in (node.push, node.upload) for _ in range(8)]
    node.enable(backup=True).run()
    node.evict(*names[::2])
    faults = (
        lambda name: node.piece(name).unlink(),
        lambda name: node.tier.mark(f"{node.blob(name).name}.0", "expired"),
        lambda name: flip_byte(node.piece(name)),
        lambda name: os.truncate(node.piece(name), 5),
    )
    for number, name in enumerate(names):
        faults[number // 2 % 4](name)
    node.run()
    assert node.tasks.report().check.healed_files == 0  # it is not due
    node.tasks._schedule.finish(node.tasks._schedule.record.since_s - 86_400)
    assert not node.run()
    assert (node.tasks.report().check.healed_files, node.loaded) == (16, [])
    assert all(node.has(node.tier, name) for name in names)


def test_a_new_leader_names_a_lost_file_with_its_repositories_until_it_is_back(node, later):
    name, fork = node.push(), "f" * 32
    node.machine.apply(log_pb2.ForkRepository(repository_id=fork, source_id=REPOSITORY))
    node.enable().run()
    node.evict(name)
    node.piece(name).rename(node.folder / "kept")
    node.told.groups[0].term += 1
    node.run()
    (lost,) = node.tasks.report().check.lost
    assert (lost.name, set(lost.repository_ids), node.loaded) == (name, {REPOSITORY, fork}, [name])
    (node.folder / "kept").rename(node.piece(name))
    later(60)
    assert not node.run()
    assert not node.tasks.report().check.lost_files


def test_follower_reports_a_file_as_lost_from_its_failed_load_until_the_repository_is_purged(
    tmp_path, node
):
    name = node.push()
    node.enable(backup=True).run()
    node.lose(name)
    node.told.groups[0].role = "voter"
    core = TierState(mock.Mock(problem=""), ClusterMetrics(CollectorRegistry()), "", tmp_path)
    core.note_failed_load(core_pb2.LoadResponse(problem="lost", lost_names=[name]))
    node.told.tier.CopyFrom(core.describe())
    assert not node.told.tier.load_failed_ms  # that finding would advise another try
    for _ in range(2):
        node.run()
        assert [one.repository_ids for one in node.tasks.report().check.lost] == [[REPOSITORY]]
    assert node.loaded == [name]
    node.purge()
    node.run()
    assert not node.tasks.report().check.lost_files


def test_push_of_the_same_pack_to_a_new_repository_clears_the_loss_at_once(node):
    """The operator who replaces a repository must not be told that the new one is lost too."""
    name = node.push()
    node.enable(backup=True).run()
    kept = {path: path.read_bytes() for path in node.layout.quarantine_paths(name)}
    node.lose(name)
    node.start().run()
    assert node.tasks.report().check.lost_files == 1
    for path, data in kept.items():
        path.write_bytes(data)
    packs = stored_among(node.machine.connection, [name])
    node.machine.push(update("refs/heads/main", 1), repository_id="f" * 32, packs=packs)
    node.run()
    assert not node.tasks.report().check.lost_files
    assert node.has(node.tier, name)


def test_a_file_is_not_called_lost_while_the_archive_fails(node):
    name = node.push()
    node.enable(backup=True).run()
    node.evict(name)
    node.piece(name).unlink()
    (node.folder / "archive").rename(node.folder / "away")
    assert "the backup's store refuses" in node.start().run()
    (node.folder / "archive").mkdir()
    assert "not mounted" in node.run()
    assert not node.tasks.report().check.lost_files
    (node.folder / "away").rename(node.folder / "archive")
    assert not node.run()
    assert node.has(node.tier, name)


def test_tier_check_does_not_upload_a_file_that_no_repository_uses(node):
    parts = node.push(), node.push()
    node.enable().run()
    node.merge(*parts)
    node.piece(parts[0]).unlink()
    assert not node.start().run()
    assert not node.piece(parts[0]).exists()


def test_tier_id_is_restored_only_to_a_location_without_another_tier_or_a_backup(node, tmp_path):
    node.enable(backup=True)
    for store in (node.tier, TierStore.open(node.backup.url)):
        with pytest.raises(ArchiveUnusable):
            store.restore_id(b"other")
    flip_byte(tmp_path / "tier/tier")
    assert node.run()
    node.tier.restore_id(tier_of(node.machine.connection).tier_id)
    assert not node.run()
