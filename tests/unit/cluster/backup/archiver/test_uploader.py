"""The archiver of one group, with a real state, disk and archive. The test plays the core."""

import dataclasses
import errno
import itertools
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from support.backup.archives import flip_byte
from support.backup.played_core import Node, back_up
from support.backup.s3_servers import fake_s3
from support.every_failpoint import at_every_failpoint
from support.state.state_log import REPOSITORY, Machine, pruning

from quorepo.cluster.backup.archive import bases
from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.archived_log import ArchivedLog, Stamp
from quorepo.cluster.backup.archive.blob_copies import PACKS
from quorepo.cluster.backup.archive.core_feed import now_ms, writes_base
from quorepo.cluster.backup.archive.faults import (
    ArchiveDamaged,
    ArchiveUnavailable,
    ArchiveUnusable,
)
from quorepo.cluster.backup.archive.maintenance.archive_purge import purge
from quorepo.cluster.backup.archive.maintenance.marked_objects import listed_copies
from quorepo.cluster.backup.archive.sealing import Sealer
from quorepo.cluster.backup.archive.timelines import read_timeline
from quorepo.cluster.backup.archiver import archiver_node, led_group, needed_objects, own_timeline
from quorepo.cluster.backup.archiver.archiver_node import CoreUnavailable
from quorepo.cluster.backup.archiver.archiver_tasks import Archiver
from quorepo.cluster.backup.archiver.led_group import GroupBackup, PacksLost
from quorepo.cluster.backup.archiver.log_upload import LogUpload
from quorepo.cluster.backup.archiver.own_timeline import OwnTimeline
from quorepo.cluster.backup.backup_config import BackupSection
from quorepo.cluster.repair.record import DamageRecord, save_record
from quorepo.cluster.state.sums.head import Trust
from quorepo.internal.v1 import archiver_pb2, core_pb2, log_pb2
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.errors import StorageFull


@pytest.fixture
def node(tmp_path, archive):
    with Machine() as machine:
        made = Node(tmp_path / "node", machine, archive)
        made.push()
        yield made


@pytest.fixture
def log(archive):
    return ArchivedLog(archive, 1, 1)


def objects(root):
    return sorted(path for path in root.rglob("*") if path.is_file())


class Killed(BaseException):
    pass


@pytest.mark.parametrize("fault", [Killed(), OSError(errno.ENOSPC, "full")], ids=["kill", "full"])
def test_backup_interrupted_at_any_failpoint_is_completed_by_the_next_attempt(node, root, fault):
    passed = []

    def hit(name):
        passed.append(name)
        if len(passed) > allowed:
            raise fault

    for allowed in itertools.count():  # noqa: B007 - `hit` reads it
        shutil.rmtree(root)
        node.archive.bucket.begin_again()
        passed.clear()
        led = None
        try:
            with at_every_failpoint(hit):
                back_up(led := node.lead())
            break
        except Killed, OSError, ArchiveUnavailable:
            back_up(led if led and isinstance(fault, OSError) else node.lead())
        node.check_restores()
    assert set(passed) == {
        *("archive.create.before", "archive.create.after", "archive.segment.after_packs"),
        *("archive.receipt.before", "archive.base.after_packs", "archive.base.before_record"),
    }


@pytest.mark.parametrize("how", ["erased", "purged"])
@pytest.mark.parametrize("is_view_old", [False, True])
def test_a_new_archive_gets_no_pack_that_was_erased_or_purged(node, root, how, is_view_old):
    led, machine, secret = node.lead(), node.machine, node.push()
    led.view.applied_index = node.read_index(1)
    if how == "erased":
        prune = pruning([], [], computed_from=2, before_ms=machine.log.now_ms)
        prune.removed.append(secret)
        assert not machine.rejection(prune)
        assert not machine.rejection(log_pb2.EndRetention(repository_id=REPOSITORY))
    else:
        assert not machine.rejection(log_pb2.DeleteRepository(repository_id=REPOSITORY))
        assert not machine.rejection(log_pb2.PurgeRepository(repository_id=REPOSITORY))

    if is_view_old:
        led.upload()
    back_up(led)

    assert not list(root.rglob(f"{secret.hex()}*"))
    node.check_restores()


def test_two_concurrent_uploaders_produce_one_restorable_log(node, log):
    rivals = [node.lead(), node.lead()]
    with ThreadPoolExecutor(2) as pool:
        for number in range(8):
            for led in rivals[:: 1 if number % 2 else -1]:
                node.push()
                led.view.applied_index = node.read_index(1)
            list(pool.map(GroupBackup.upload, rivals))
    assert not log.bases()
    node.check_restores()


@pytest.fixture
def in_bucket(node, root, monkeypatch):
    """Moves the node's archive into a bucket, whose objects are the files in `root`."""
    with fake_s3(root, monkeypatch) as store:
        node.archive = Archive.open(store.url)
        yield


@pytest.mark.parametrize("kind", ["segments", "packs", "lfs", "bases", "states", "timelines", "*"])
@pytest.mark.parametrize("leader", ["same", "lists", "next"])
def test_backup_now_replaces_what_the_store_lost(node, root, kind, leader, monkeypatch, request):
    if kind == "*":
        request.getfixturevalue("in_bucket")
    if leader == "lists":
        monkeypatch.setattr(needed_objects, "_SINGLE_LOOKUPS_MAX", 0)
    led = back_up(node.lead())
    node.push()
    node.upload()
    back_up(led)
    for folder in [path for path in root.rglob(kind) if path.is_dir()]:
        shutil.rmtree(folder, ignore_errors=True)
    back_up(node.lead() if leader == "next" else led)
    node.check_restores()
    assert read_timeline(node.archive, 1).cluster_id == "own"


@pytest.mark.parametrize("kind", ["segments", "packs", "bases", "states", "*"])
@pytest.mark.parametrize("looks", ["at all", "at a sample"])
def test_objects_lost_by_the_store_trigger_a_new_base_backup(
    node, root, kind, looks, monkeypatch, request
):
    if kind == "*":
        request.getfixturevalue("in_bucket")
    pause_s = 0 if looks == "at all" else 3600
    monkeypatch.setattr(needed_objects, "_PAUSE_PER_LOOKUP_S", pause_s)
    monkeypatch.setattr(needed_objects, "_SAMPLE", 16 if pause_s else 0)
    led = back_up(node.lead())
    node.push()
    back_up(led)
    for folder in [path for path in root.rglob(kind) if path.is_dir()]:
        shutil.rmtree(folder, ignore_errors=True)
    node.tick(led)
    assert "the store has lost objects" in led.progress().gap
    assert not led.progress().broken_ms
    node.check_restores()


@pytest.mark.usefixtures("in_bucket")
def test_next_leader_reports_that_the_bucket_was_emptied(node, root):
    node.reported.backup.had_archive = True
    view = archiver_pb2.CoreBackupGroup(progress=back_up(node.lead()).progress())
    shutil.rmtree(root)
    root.mkdir()
    timeline = OwnTimeline(node.archive, node, "own", [1], allow_unencrypted=True)
    node.tick(led := GroupBackup(timeline, 1, view, BackupSection(), lambda: None))
    assert "the store has lost objects" in led.progress().gap
    node.check_restores()


@pytest.mark.parametrize("kind", ["segments/", "packs/"])
def test_an_acknowledged_upload_that_never_arrived_is_noticed(node, kind, monkeypatch):
    led, create = back_up(node.lead()), node.archive.bucket.create
    node.push()
    with monkeypatch.context() as patch:
        patch.setattr(node.archive.bucket, "create", lambda n, d: kind in n or create(n, d))
        led.view.applied_index = 2
        led.upload()
        if kind == "packs/":  # no base can help while the store goes on losing them
            with pytest.raises(ArchiveDamaged):
                back_up(led)
            assert led.progress().broken_ms
    node.tick(led)
    assert "may not be restorable" in led.progress().gap
    node.check_restores()


@pytest.mark.parametrize("kind", ["segment", "base", "catalog", "timeline"])
def test_backup_stays_restorable_after_a_segment_or_metadata_object_is_damaged(
    node, root, log, kind
):
    back_up(node.lead())
    catalog = log.base(log.bases()[0]).catalog.digest.hex()
    names = {
        "segment": log.segment_name(1),
        "base": log.base_name(log.bases()[0]),
        "catalog": f"states/{catalog[:2]}/{catalog}.0.0",
        "timeline": "timelines/1",
    }
    flip_byte(root / names[kind])
    for _ in range(2):
        back_up(node.lead())
        node.check_restores()
        node.push()


def test_compacted_unarchived_entries_are_a_gap_until_a_base_backup_succeeds(node, monkeypatch):
    led = back_up(node.lead())
    node.push()
    node.push()
    node.first_index = 3
    with monkeypatch.context() as patch:
        patch.setattr(node, "_space", DiskReserve(node.layout.data_dir, 1 << 60))
        with pytest.raises(StorageFull):
            node.tick(led)
    assert led.progress().broken_ms
    assert "entries 2 to 3 of log/1/1 were never archived" in led.progress().gap
    node.tick(led)
    assert not led.progress().broken_ms
    node.check_restores()


@pytest.mark.parametrize("how", ["ahead", "differs", "belongs to", "not encrypted", "damaged"])
def test_archive_with_a_diverged_history_gets_no_writes(node, root, how):
    node.push()
    back_up(node.lead())
    entries, before = node.machine.log.entries, objects(root)
    if how == "ahead":
        entries.pop()
    if how in ("differs", "damaged"):
        entries[-1] = dataclasses.replace(entries[-1], time_ms=entries[-1].time_ms + 1)
        node.push()
    if how == "damaged":
        flip_byte(root / "timelines/1")
    if how == "not encrypted":
        node.archive = Archive(node.archive.bucket, Sealer([bytes(32)]))
    with pytest.raises(ArchiveUnusable, match=how):
        back_up(node.lead("other" if how == "belongs to" else "own"))
    assert objects(root) == before


@pytest.mark.parametrize(("cause", "former"), [("restore", "own"), ("recover", "outsider")])
def test_only_a_successor_of_the_archives_cluster_may_start_the_next_timeline(node, cause, former):
    back_up(node.lead())
    node.machine.apply(log_pb2.BeginTimeline(number=2, cause=cause, former_cluster_id=former))
    with pytest.raises(ArchiveUnusable, match="belongs to cluster own"):
        node.lead("new")
    node.machine.apply(log_pb2.BeginTimeline(number=3, cause="promote", former_cluster_id="own"))
    assert not back_up(node.lead("new")).progress().gap
    assert read_timeline(node.archive, 3).parent == 1
    assert not ArchivedLog(node.archive, 3, 1).segment(1).entries
    node.check_restores(3)


def test_cluster_recovered_offline_takes_over_the_archive_only_if_the_old_one_stops_writing(
    node, root, log, monkeypatch
):
    back_up(node.lead())
    node.machine.log.now_ms = recovered_ms = now_ms() + 1000
    node.machine.apply(log_pb2.BeginTimeline(number=2, cause="recover", former_cluster_id="own"))
    node.wait = lambda _: archiver_pb2.CoreBackup(cluster_id="new", groups={1: {"leading_term": 1}})

    def start_after(seconds):
        monkeypatch.setattr(own_timeline, "now_ms", lambda: recovered_ms + 1000 * seconds)
        Archiver(BackupSection(url=root.as_uri()), node)._upload(1)

    with pytest.raises(CoreUnavailable, match="about to write"):
        start_after(5)

    receipt = log.receipt_name(log.receipts()[-1]._replace(made_ms=recovered_ms + 6000))
    node.archive.create(receipt)
    before = objects(root)
    with pytest.raises(ArchiveUnusable, match="old cluster has written"):
        start_after(86_400)
    assert objects(root) == before

    node.archive.bucket.delete(receipt)
    start_after(10)
    assert read_timeline(node.archive, 2).cluster_id == "new"


def test_a_lost_pack_fails_backup_now_until_it_is_back(node, log):
    digest = node.push()
    pack = node.layout.quarantine_paths(digest)[0]
    away, led = pack.rename(pack.with_name("away")), node.lead()
    for _ in range(4):
        with pytest.raises(PacksLost):
            back_up(led)
    assert len(log.bases()) <= 2
    away.rename(node.layout.retired_pack_paths(digest)[0])  # its index has not moved yet
    node.tick(led)
    node.check_restores()


def test_leader_cut_off_from_the_majority_writes_no_progress_receipt_to_the_archive(
    node, log, monkeypatch
):
    """The receipt would vouch for writes that a new leader has acknowledged meanwhile."""
    upload = LogUpload(log, node, on_progress=lambda: None, on_gap=pytest.fail)
    upload.write_receipt()
    receipts = log.receipts()

    def without_majority(group):
        raise CoreUnavailable("no majority confirms the leader")

    node.push()
    monkeypatch.setattr(node, "read_index", without_majority)
    with pytest.raises(CoreUnavailable):
        upload.write_receipt()
    assert log.receipts() == receipts


def test_after_the_last_push_is_archived_one_receipt_is_written_and_then_no_more_objects(
    node, root, log
):
    led = back_up(node.lead())
    node.push()
    node.tick(led)
    node.tick(led)
    assert log.receipts()[-1].log_index == 2
    before = objects(root)
    node.tick(led)
    assert objects(root) == before


def test_a_full_segment_does_not_wait_for_the_interval(node):
    node.tick(led := node.lead(segment_interval_s=3600))
    node.push()
    for led.view.segment_full, index in ((False, 1), (True, 2)):
        node.tick(led)
        assert led.progress().index == index


def test_base_backup_is_triggered_by_log_size_interval_failed_verification_or_request(
    node, log, monkeypatch
):
    def after_pushes(led, count):
        for _ in range(count):
            node.push()
            node.tick(led)
        return [stamp.log_index for stamp in log.bases()]

    monkeypatch.setattr(led_group, "_BASE_ENTRIES_MIN", 2)
    led = back_up(node.lead())
    assert after_pushes(led, 3) == [1, 3]
    monkeypatch.setattr(led_group, "_SMALL_BASE_BYTES", 0)  # now the state outweighs its log
    assert after_pushes(led, 1) == [1, 3]
    assert after_pushes(node.lead(base_interval_s=1e-9), 1) == [1, 3, 6]
    node.archive.create(f"verifications/{now_ms() + 3_600_000}-failed")
    assert after_pushes(led, 2) == [1, 3, 6, 7]
    assert after_pushes(back_up(led, base=True), 0) == [1, 3, 6, 7, 8]


def test_purge_is_recorded_before_its_segment_is_uploaded(node):
    back_up(node.lead())
    node.machine.apply(log_pb2.DeleteRepository(repository_id=REPOSITORY))
    node.machine.apply(log_pb2.PurgeRepository(repository_id=REPOSITORY))
    noted = {}
    with at_every_failpoint(lambda name: noted.setdefault(name, node.archive.purged())):
        back_up(node.lead())
    assert noted["archive.segment.after_packs"] == {REPOSITORY}


def test_no_purge_is_recorded_in_an_archive_that_a_cluster_copy_has_continued(node):
    node.push()
    led = back_up(node.lead())
    node.archive.create(ArchivedLog(node.archive, 1, 1).receipt_name(Stamp(99, 1, now_ms())))
    node.machine.apply(log_pb2.DeleteRepository(repository_id=REPOSITORY))
    node.machine.apply(log_pb2.PurgeRepository(repository_id=REPOSITORY))
    with pytest.raises(ArchiveUnusable, match=r"copies of the disks.*loses every write"):
        back_up(led)
    assert not node.archive.purged()


def upload_as_leader(node, root, was_unencrypted=False, **config):
    """Runs one round of a new archiver process."""
    node.wait = lambda _: archiver_pb2.CoreBackup(cluster_id="own", groups={1: {"leading_term": 1}})
    Archiver(
        BackupSection(url=root.as_uri(), **config), node, was_unencrypted=was_unencrypted
    )._upload(1)


@pytest.mark.parametrize("is_restored", [False, True])
def test_backup_to_a_new_archive_is_refused_without_an_encryption_key(node, root, is_restored):
    if is_restored:
        node.machine.apply(log_pb2.BeginTimeline(number=2, cause="restore"))
    with pytest.raises(ArchiveUnusable, match=r"needs a key.*backup\.allow_unencrypted"):
        upload_as_leader(node, root)
    assert not objects(root)


@pytest.mark.parametrize("why", ["key", "allowed", "running", "new url"])
def test_unencrypted_archive_needs_consent_unless_the_previous_one_was_unencrypted(
    node, root, tmp_path, why
):
    config = {"allow_unencrypted": why == "allowed"}
    if why == "key":
        config["key_file"] = key = tmp_path / "key"
        key.touch(0o600)
        key.write_text("ab" * 32)
    elif why == "running":
        node.lead()

    upload_as_leader(node, root, was_unencrypted=why == "new url", **config)

    assert list(root.glob("log/*/1/receipts/*"))


def test_follower_detects_that_it_does_not_share_the_leaders_backup_folder(node, root, tmp_path):
    view = archiver_pb2.CoreBackup(groups={1: {"progress": back_up(node.lead()).progress()}})
    node.wait = lambda _: view
    Archiver(BackupSection(url=root.as_uri()), node)._upload(1)
    with pytest.raises(ArchiveDamaged, match="must share the folder"):
        Archiver(BackupSection(url=(tmp_path / "own").as_uri()), node)._upload(1)


@pytest.mark.parametrize("new_leader", [False, True])
def test_purging_a_repository_from_the_archive_alone_causes_no_backup_gap_report(
    node, archive, tmp_path, new_leader
):
    led = back_up(node.lead())
    assert purge(archive, REPOSITORY, tmp_path).copies
    assert not back_up(node.lead() if new_leader else led).progress().gap


def test_backup_to_another_clusters_archive_stays_refused_while_the_node_leads(node, root):
    back_up(node.lead())
    before = objects(root)
    view = archiver_pb2.CoreBackup(cluster_id="other", groups={1: {"leading_term": 1}})
    node.wait = lambda _: view
    archiver = Archiver(BackupSection(url=root.as_uri()), node)
    with pytest.raises(ArchiveUnusable):
        archiver._upload(1)
    with pytest.raises(CoreUnavailable, match="still refused"):
        archiver._keep_restorable(1)
    assert objects(root) == before
    view.groups[1].leading_term = 0
    archiver._upload(1)
    archiver._keep_restorable(1)


def test_progress_shows_a_running_base_backup(node):
    led, told = node.lead(), {}

    def signs():
        return led.progress().writes_base, writes_base(node.layout.data_dir, 1)

    with at_every_failpoint(lambda name: told.update({name: signs()})):
        back_up(led)
    assert (told["archive.base.after_packs"], signs()) == ((True, True), (False, False))


def test_slow_base_backup_uploads_again_the_packs_that_an_expiry_marked_meanwhile(
    node, monkeypatch
):
    upload_packs, clock = bases.upload_packs, SimpleNamespace(now_s=0, time_ns=time.time_ns)
    clock.monotonic = lambda: clock.now_s

    def slowly(*arguments):
        if not clock.now_s:
            clock.now_s = 7200
            for name in listed_copies(node.archive, PACKS):
                node.archive.mark(name, "expired")
        return upload_packs(*arguments)

    node.push()
    monkeypatch.setattr(bases, "time", clock)
    monkeypatch.setattr(bases, "upload_packs", slowly)
    back_up(node.lead())
    copies, marks = listed_copies(node.archive, PACKS).keys(), node.archive.marks().keys()
    assert len(copies - marks) == len(copies & marks) > 0


def test_damaged_state_accepted_by_the_operator_triggers_one_base_backup_once_confirmed(
    node, log, monkeypatch
):
    led = back_up(node.lead())
    save_record(node.layout, DamageRecord(base_after=node.read_index(1)))
    counts = []
    for trust in (Trust.UNCONFIRMED, Trust.CONFIRMED, Trust.CONFIRMED):
        head = SimpleNamespace(trust=trust)
        monkeypatch.setattr(archiver_node, "read_head", lambda _, head=head: head)
        node.push()
        node.tick(led)
        counts.append(len(log.bases()))

    assert counts == [1, 2, 2]


def test_base_backup_records_each_change_of_the_members_hidden_refs(node, log, monkeypatch):
    monkeypatch.setattr(led_group, "GROUP_DIRECTORY", log.group)
    led = node.lead()

    def recorded_with(*prefixes, incomplete=False):
        members = {prefix: {"hidden_refs": [prefix]} for prefix in prefixes}
        known = {"members": members, "incomplete": incomplete}
        node.status = lambda: core_pb2.CoreStatus(safeguards=known)
        node.push()
        node.tick(led)
        return ["+".join(log.base(one).safeguards.hidden_refs) for one in log.bases()]

    assert recorded_with("a", "b") == recorded_with("b", "a") == ["a+b"]
    assert recorded_with("a", incomplete=True) == ["a+b"]
    assert recorded_with("a") == ["a+b", "a"]
