"""When the status reports a gap. The core's feed, the archiver and the archive are real."""

import asyncio
import contextlib
import errno
import functools
from concurrent.futures import Future
from types import SimpleNamespace

import pytest
from support.backup.played_core import Node
from support.core_parts import archive_feed
from support.every_failpoint import at_every_failpoint
from support.state.state_log import REPOSITORY, Machine

from quorepo.cluster.backup.archive import core_feed
from quorepo.cluster.backup.archive.archived_log import ArchivedLog
from quorepo.cluster.backup.archive.core_feed import ArchiveFeed, FeedSettings, now_ms
from quorepo.cluster.backup.archive.saved_progress import GroupProgress, SavedProgress
from quorepo.cluster.backup.archiver import led_group
from quorepo.cluster.backup.archiver.archiver_tasks import Archiver
from quorepo.cluster.backup.archiver.backup_status import GAP_SHOWN_MS, backup_status
from quorepo.cluster.backup.backup_config import BackupSection
from quorepo.cluster.problem_kinds import Kind
from quorepo.internal.v1 import core_pb2, log_pb2


class Polled(Exception):
    """Ends the feed's loop after one round."""


class Leader:
    """The node that leads group 1. The test plays Raft, and runs the archiver's threads in turn."""

    def __init__(self, node, url):
        self.node, self.url, self.term, self.is_store_up = node, url, 0, True
        node.wait = lambda _: self.feed.describe()
        node.report = lambda report: asyncio.run(self.feed.report(report))
        self._start()

    def _start(self, *peers):
        self.term += 1
        self.config = BackupSection(
            url=self.url, allow_unencrypted=True, segment_interval_s=1e-9, base_interval_s=1e-9
        )
        (no_backlog := Future()).set_result(([], False))
        host = SimpleNamespace(status=self._raft_status, run_on=lambda *_: no_backlog)
        self.feed = archive_feed(FeedSettings(self.url, 1000), host, [1], None, "own")
        self.feed.update_from_peers(peers)
        self.archiver = Archiver(self.config, self.node)

    def _raft_status(self, _group):
        index = self.node.read_index(1)
        return SimpleNamespace(
            role="leader", leader="n1", term=self.term, commit_index=index, applied_index=index,
            first_index=max(1, self.node.first_index - 1),
        )  # fmt: skip

    def _run(self, task):
        def fail_writes(failpoint):
            if failpoint == "archive.create.before" and not self.is_store_up:
                raise OSError(errno.EIO, "the store is down")

        self.archiver.view = self.feed.describe()
        with at_every_failpoint(fail_writes):
            self.archiver.threads.attempt(task.__name__, functools.partial(task, 1))
        self.archiver._report()

        async def save_once(file):
            await ArchiveFeed._save(self.feed, file)
            raise Polled

        self.feed._save = save_once
        with contextlib.suppress(Polled):
            asyncio.run(self.feed.run(self.node.layout.data_dir))

    def push(self):
        self.node.push()

    def upload(self):
        self._run(self.archiver._upload)

    def base(self):
        self._run(self.archiver._keep_restorable)

    def outage(self):
        self.is_store_up = False

    def back(self):
        self.is_store_up = True

    def compaction(self):
        self.node.push()
        self.node.push()
        self.node.first_index = self.node.read_index(1) + 1

    def election(self):
        self._start(core_pb2.CoreStatus(backup=self.feed.describe()))
        self.upload()

    def restart(self):
        """All nodes restart, so no peer knows the progress."""
        self._start()
        self.upload()
        self.base()

    def play(self, story):
        for event in story.split():
            getattr(self, event)()

    def gaps(self, after_ms=0):
        """Returns the severity of each reported gap."""
        views = [{"node": "n1", "groups": [{}], "backup": self.feed.describe()}]
        status = core_pb2.CoreStatus(
            groups=[{"group": 1}], views=views, condition={"clock_ms": now_ms() + after_ms}
        )
        problems = backup_status(status, self.config).problems
        return [one.severity for one in problems if one.kind == Kind.BACKUP_GAP]


@pytest.fixture
def leader(tmp_path, archive, root):
    with Machine() as machine:
        node = Node(tmp_path / "node", machine, archive)
        node.push()
        yield Leader(node, root.as_uri())


def stories():
    """Yields an outage that ends with either thread, with a change of leader at each point."""
    for story in ("outage compaction back upload base", "outage compaction upload back base"):
        yield story
        events = story.split()
        for change in ("election", "restart"):
            for point in range(1 if "back upload" in story else 3, len(events) + 1):
                yield " ".join([*events[:point], change, *events[point:]])
    yield "outage compaction back upload outage restart back upload base"
    yield "outage compaction back base push upload base restart"


@pytest.mark.parametrize("story", list(stories()))
def test_backup_gap_is_reported_as_soon_as_unarchived_log_entries_are_compacted(leader, story):
    leader.play("upload base push upload")
    is_lost = False
    for event in story.split():
        leader.play(event)
        is_lost |= event == "compaction"
        assert len(leader.gaps()) == is_lost, event
        if is_lost and not leader.is_store_up:
            assert leader.gaps() == ["warning"], event

    leader.play("upload base base")
    assert leader.gaps() == ["info"]
    assert not leader.gaps(after_ms=GAP_SHOWN_MS)
    leader.node.check_restores()


@pytest.mark.parametrize("change", ["", "election", "restart"])
def test_a_gap_before_the_first_base_is_reported(leader, change):
    leader.play(f"upload outage compaction back upload push upload {change} base base")
    assert leader.gaps() == ["info"]


def test_log_gap_left_by_a_former_leader_during_a_base_backup_is_reported(leader, monkeypatch):
    leader.play("upload base push upload push push")
    former, copy_state = leader.node.lead(), leader.node.copy_state

    def after_the_former_leader(*arguments):
        leader.node.first_index = 5
        former.upload()
        leader.push()
        former.view.applied_index = 5
        former.upload()
        leader.node.first_index = 1
        leader.archiver._led[1]._upload._chain = None  # as after any failed request
        return copy_state(*arguments)

    monkeypatch.setattr(leader.node, "copy_state", after_the_former_leader)
    leader.play("base base")
    assert leader.gaps() == ["info"]


def test_check_before_a_base_backup_reports_no_log_gap_that_begins_after_the_base(leader):
    leader.play("upload base push upload")
    index, led = leader.node.read_index(1), leader.archiver._led[1]
    leader.compaction()
    successor = leader.node.lead()
    successor.view.applied_index = leader.node.read_index(1)
    successor.upload()

    led._check_log(index)
    assert not led.progress().gap
    led._check_log(index + 1)
    assert "never archived" in led.progress().gap


@pytest.mark.parametrize(("first_index", "span"), [(2, "moments before"), (3, "moments from")])
def test_gap_report_has_a_start_time_only_if_the_gap_begins_after_the_checked_entries(
    leader, archive, first_index, span
):
    leader.play("push upload base")
    led = leader.archiver._led[1]
    led._note_hole(ArchivedLog(archive, 1, 1).gap(first_index, 5))
    assert span in led.progress().gap


def test_base_backups_stop_recording_a_log_gap_once_its_reporting_period_ends(
    leader, archive, monkeypatch
):
    leader.play("upload base outage compaction back upload base base")
    monkeypatch.setattr(led_group, "now_ms", lambda: now_ms() + GAP_SHOWN_MS)
    leader.play("push upload base restart")

    log = ArchivedLog(archive, 1, 1)
    assert [bool(log.base(one).gap) for one in log.bases()] == [False, True, False]
    assert not leader.gaps()


@pytest.mark.parametrize("why", ["purge", "timeline", "older cluster", "new url"])
def test_archive_that_starts_after_the_first_log_entry_reports_no_gap(leader, tmp_path, why):
    machine = leader.node.machine
    if why == "purge":
        assert not machine.rejection(log_pb2.DeleteRepository(repository_id=REPOSITORY))
        assert not machine.rejection(log_pb2.PurgeRepository(repository_id=REPOSITORY))
    elif why == "timeline":
        machine.apply(log_pb2.BeginTimeline(number=2, cause="restore"))
    elif why == "older cluster":
        leader.compaction()
    else:
        leader.play("upload base compaction")
        leader.url = (tmp_path / "new").as_uri()
        leader._start()

    for event in ("outage", "restart", "back", "upload", "election", "base", "restart"):
        leader.play(event)
        assert not leader.gaps(), event
    assert leader.feed.describe().groups[1].progress.base_name


def test_outage_leaves_no_gap_if_the_journal_still_has_the_entries(leader):
    leader.play("upload base push push")
    leader.node.first_index = leader.node.read_index(1) - 1
    leader.upload()
    leader.node.first_index = leader.node.read_index(1) + 1
    for event in ("upload", "outage", "push", "upload", "restart", "back", "upload", "base"):
        leader.play(event)
        assert not leader.gaps(), event


def test_stale_saved_progress_causes_a_gap_warning_only_if_the_archiver_stays_silent(
    leader, monkeypatch
):
    leader.play("upload compaction")
    leader._start()
    leader.base()  # it does nothing before the first upload
    assert not leader.gaps()

    monkeypatch.setattr(core_feed, "_FIRST_REPORT_MS", -1)
    assert leader.gaps() == ["warning"]


def test_a_damaged_saved_progress_is_replaced(leader):
    leader.upload()
    file = leader.node.layout.data_dir / "backup-progress.json"
    content = file.read_bytes()
    file.write_bytes(bytes(len(content)))
    leader.restart()
    assert file.read_bytes() == content


def test_a_reused_disk_ignores_the_progress_of_another_cluster_or_archive(tmp_path):
    groups = {1: GroupProgress(7)}
    assert SavedProgress(tmp_path, "s3://a", "old").write(groups)
    assert SavedProgress(tmp_path, "s3://a", "old").read() == groups
    assert SavedProgress(tmp_path, "s3://a", "restored").read() == {}
    assert SavedProgress(tmp_path, "s3://b", "old").read() == {}
