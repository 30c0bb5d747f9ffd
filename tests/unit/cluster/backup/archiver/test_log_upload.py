"""When the upload of a log writes receipts and notes, and how it notices another history."""

import dataclasses
import shutil
from types import SimpleNamespace

import pytest
from support.backup.played_core import Node
from support.state.state_log import START_MS, Machine, update

from quorepo.cluster.backup.archive.archived_log import ArchivedLog
from quorepo.cluster.backup.archive.chain import Chain
from quorepo.cluster.backup.archive.faults import ArchiveUnavailable
from quorepo.cluster.backup.archive.rivals import POLL_INTERVAL_S, OtherHistory
from quorepo.cluster.backup.archiver import log_upload
from quorepo.cluster.backup.archiver.log_upload import LogUpload
from quorepo.internal.v1 import log_pb2

HOUR_S = 3600
FIRST, SECOND = "a" * 32, "b" * 32


class Leader:
    """Uploads a node's log under a clock that only `step` moves."""

    def __init__(self, node):
        self.node = node
        self.now_s = 0.0
        self.gaps = []
        self.take_over()

    def take_over(self, timeline=1):
        """Continues as a new process, or the next leader."""
        self.log = ArchivedLog(self.node.archive, timeline, 1)
        self.upload = LogUpload(
            self.log, self.node, on_progress=lambda: None, on_gap=lambda: self.gaps.append(timeline)
        )

    def step(self, after_s=1):
        self.now_s += after_s
        self.upload.step(self.node.read_index(1), 0)

    def write(self):
        self.node.machine.apply_entry(self.node.machine.log.noop())

    def purge(self, repository_id):
        machine = self.node.machine
        machine.push(update("refs/heads/main", 1), repository_id=repository_id)
        assert not machine.rejection(log_pb2.DeleteRepository(repository_id=repository_id))
        assert not machine.rejection(log_pb2.PurgeRepository(repository_id=repository_id))

    def rewind(self, number):
        """Sets log time back, and returns the index of that entry."""
        machine = self.node.machine
        assert not machine.rejection(log_pb2.RewindTime(number=number, to_ms=machine.log.now_ms))
        return self.node.read_index(1)

    def let_a_copy_write(self, index):
        """Archives the entry `index` of a cluster that has started from copies of the disks."""
        last = self.node.machine.log.entries[-1]
        chain = Chain(self.log, self.upload.places)
        chain.find_end()
        chain.append([dataclasses.replace(last, index=index, time_ms=last.time_ms + 1000)])

    def receipts(self):
        return [stamp.log_index for stamp in self.log.receipts()]


@pytest.fixture
def leader(tmp_path, archive, monkeypatch):
    """Has archived one entry, with a receipt."""
    with Machine() as machine:
        made = Leader(Node(tmp_path / "node", machine, archive))
        monkeypatch.setattr(log_upload, "time", SimpleNamespace(monotonic=lambda: made.now_s))
        monkeypatch.setattr(log_upload, "now_ms", lambda: START_MS + int(made.now_s * 1000))
        made.write()
        made.step()
        yield made


@pytest.fixture
def requests(leader, archive, monkeypatch):
    """Records what the store is asked from now on, as "METHOD NAME"."""
    made = []

    def record(method):
        call = getattr(archive.bucket, method)

        def recorded(name, *rest):
            made.append(f"{method} {name}")
            return call(name, *rest)

        monkeypatch.setattr(archive.bucket, method, recorded)

    for method in ("create", "exists", "listing"):
        record(method)
    return made


def test_busy_log_is_archived_as_a_segment_each_round_with_a_progress_receipt_each_minute(leader):
    for _ in range(5):
        leader.write()
        leader.step(after_s=15)

    assert leader.log.segment_indexes() == [1, 2, 3, 4, 5, 6]
    assert leader.receipts() == [1, 5]


def test_idle_log_gets_a_progress_receipt_in_the_archive_each_hour(leader):
    leader.step(after_s=HOUR_S - 1)
    assert leader.receipts() == [1]

    leader.step()
    assert leader.receipts() == [1, 1]


def test_a_receipt_that_the_store_acknowledges_and_drops_is_an_error(leader, archive, monkeypatch):
    leader.now_s += 1
    monkeypatch.setattr(archive.bucket, "create", lambda *_: True)

    with pytest.raises(ArchiveUnavailable):
        leader.upload.write_receipt()


def test_idle_leader_checks_the_archive_for_a_next_segment_once_per_poll_interval(leader, requests):
    for _ in range(4):
        leader.step(after_s=POLL_INTERVAL_S / 2)

    assert requests == [f"exists {leader.log.segment_name(2)}"] * 2


def test_idle_cluster_detects_that_a_cluster_copy_writes_to_its_archive(leader):
    leader.let_a_copy_write(2)

    with pytest.raises(OtherHistory):
        leader.step(after_s=POLL_INTERVAL_S)
    assert leader.upload.index == 0


def test_no_receipt_is_written_for_a_segment_that_a_cluster_copy_wrote_first(leader):
    leader.let_a_copy_write(2)
    leader.write()

    with pytest.raises(OtherHistory):
        leader.upload.write_receipt()
    assert leader.receipts() == [1]
    assert leader.upload.index == 0


def test_a_new_leader_lists_only_the_last_segments(leader, archive, monkeypatch):
    monkeypatch.setattr(log_upload, "SEGMENT_ENTRIES_MAX", 2)
    for _ in range(4):
        leader.write()
        leader.step(after_s=60)
    listed, listing = [], archive.bucket.listing

    def recorded(*arguments):
        found = list(listing(*arguments))
        listed.extend(one.name for one in found)
        return found

    monkeypatch.setattr(archive.bucket, "listing", recorded)
    leader.take_over()
    leader.step()

    assert leader.log.segment_name(5) in listed
    assert leader.log.segment_name(2) not in listed


def test_new_leader_resumes_archiving_after_a_log_gap_longer_than_a_segment(leader, monkeypatch):
    monkeypatch.setattr(log_upload, "SEGMENT_ENTRIES_MAX", 2)
    for _ in range(5):
        leader.write()
    leader.node.first_index = 7
    leader.upload.write_receipt()

    leader.take_over()
    leader.write()
    leader.step()

    assert leader.log.segment_indexes() == [1, 2, 7]
    assert len(leader.gaps) == 1


def test_new_timeline_archives_only_its_own_entries_and_time_rewinds(leader):
    leader.rewind(1)
    leader.node.machine.apply(log_pb2.BeginTimeline(number=2, cause="restore"))
    leader.take_over(timeline=2)
    leader.step()

    index = leader.rewind(2)
    leader.step()

    assert not leader.log.segment(1).entries
    assert len(leader.log.segment(index).entries) == 1
    assert [stamp.log_index for stamp in leader.log.rewinds()] == [index]


def test_time_rewind_is_recorded_once_and_before_its_segment(leader, requests):
    leader.rewind(1)
    leader.step()
    leader.write()
    leader.step()

    created = [one.split("/")[3] for one in requests if one.startswith("create ")]
    assert created == ["rewinds", "segments", "segments"]


def test_lost_purge_and_rewind_records_are_rewritten_with_the_next_receipt(leader, archive, root):
    leader.purge(FIRST)
    index = leader.rewind(1)
    leader.step()
    shutil.rmtree(root / "purges")
    shutil.rmtree(root / leader.log.folder / "rewinds")

    leader.step()

    assert archive.purged() == {FIRST}
    assert [stamp.log_index for stamp in leader.log.rewinds()] == [index]


def test_purge_records_are_checked_less_often_when_there_are_many(
    leader, archive, root, monkeypatch
):
    monkeypatch.setattr(log_upload, "_FEW_PURGES", 0)
    monkeypatch.setattr(log_upload, "_RECHECK_S_PER_PURGE", HOUR_S)
    leader.purge(FIRST)
    leader.step()
    shutil.rmtree(root / "purges")

    leader.step()
    assert len(leader.receipts()) == 2
    assert not archive.purged()

    leader.step(after_s=HOUR_S)
    assert archive.purged() == {FIRST}


def test_leader_lists_purge_records_once_and_writes_only_new_ones(leader, requests):
    def about_purges():
        leader.upload.archive_up_to(leader.node.read_index(1))
        found = [one for one in requests if " purges" in one]
        requests.clear()
        return found

    assert about_purges() == []
    leader.purge(FIRST)
    assert about_purges() == ["listing purges", f"create purges/{FIRST}"]
    leader.purge(SECOND)
    assert about_purges() == [f"create purges/{SECOND}"]
    leader.take_over()
    assert about_purges() == ["listing purges"]
