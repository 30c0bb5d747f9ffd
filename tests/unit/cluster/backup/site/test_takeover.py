"""A survivor's disk and the archive together lose nothing that either of them holds."""

import asyncio
import contextlib
import dataclasses
import shutil
from unittest import mock

import grpc
import pytest
from click.testing import CliRunner
from support.backup.archives import ArchivedGroup, failing_after_claim
from support.every_failpoint import at_every_failpoint
from support.state.prepared_states import create_state
from support.state.state_log import REPOSITORY, START_MS, replacement, transaction, update
from support.state.wrong_rows import change_rows

from quorepo.cluster.apply import DiskActions
from quorepo.cluster.backup.archive import succession
from quorepo.cluster.backup.archive.faults import ArchiveUnavailable
from quorepo.cluster.backup.archive.succession import lease_name
from quorepo.cluster.backup.archive.timelines import timeline_numbers
from quorepo.cluster.backup.backup_config import BackupSection
from quorepo.cluster.backup.fence_record import FenceRecord
from quorepo.cluster.backup.site import old_site
from quorepo.cluster.backup.site.takeover import Takeover, TakeoverSettings
from quorepo.cluster.disk.identity import NodeIdentity
from quorepo.cluster.members import safeguards
from quorepo.cluster.members.formation import voter
from quorepo.cluster.members.lost_majority import (
    RecoveryProgress,
    inspect_disk,
    refuse_unfinished_recovery,
)
from quorepo.cluster.raft.entries import COMMAND, encode_entry
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.state.database import connect_writer
from quorepo.cluster.state.generations import state_path
from quorepo.cluster.state.machine.lookups.pack_table import live_packs
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.checks import check_everything
from quorepo.cluster.state.sums.head import drop_sums
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.internal.v1.archive_pb2 import Safeguards
from quorepo.rpc.cli.common.failures import EXIT_REFUSED
from quorepo.rpc.cli.main import root
from quorepo.rpc.config import node_config
from quorepo.rpc.config.git_settings import GitSection
from quorepo.rpc.config.sections import StorageSection
from quorepo.storage import failpoints
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.lfs_files import store_lfs_files
from quorepo.storage.errors import Rejected
from quorepo.storage.limits import StorageLimits


class Lost:
    """A cluster that will be lost. Each letter is one push, and stands for its objects."""

    def __init__(self, directory, group, root):
        self.directory, self.group, self.root = directory, group, root
        directory.apply(log_pb2.ReservePath(path="app", repository_id=REPOSITORY, group=1))
        directory.write_segment()
        self.segments = {}

    def push(self, letters, *, archived=True, inline=True):
        for letter in letters:
            pack = self.group.pack(letter.encode(), inline=inline)
            self.group.push(update(f"refs/heads/{letter}", 1), packs=[pack])
            if archived:
                self.segments[letter] = self.root / self.group.write_segment()
                self.group.write_receipt()

    def merge(self, letters):
        merge = replacement([], [])
        merge.removed.extend(one.digest for one in live_packs(self.group.connection))
        merge.added.append(self.group.pack(letters.encode()))
        self.group.apply(merge)
        self.group.write_segment()

    def survivor(self, applied=1, name="n1", more=()):
        """A disk whose log has all entries until now, and `more`."""
        disk = self.root.with_name(name)
        disk.mkdir()
        identity = NodeIdentity.open(disk, name)
        members = [voter(name, identity.replica_id, "here"), voter("n9", "n9@0", "there")]
        identity.joined("tested", log_pb2.Configuration(replicas=members)).save(disk)
        with contextlib.closing(Journal.open(disk / "journal")) as journal:
            for entries in (self.directory.log.entries, [*self.group.log.entries, *more]):
                layout = GroupLayout(disk, entries[0].group)
                create_state(layout)
                for one in entries:
                    data = encode_entry(COMMAND, one.time_ms, one.data)
                    journal.append(one.group, one.index, one.term, data)
                with contextlib.closing(StateStore.open(layout)) as store:
                    store.apply_batch(entries[:applied], DiskActions(layout))
        return disk

    def takeover(self, disk, compared=(), **more):
        more = {"url": self.root.as_uri(), "cause": "recover"} | more
        settings = TakeoverSettings(peer_address="here", **more)
        own, *others = (asyncio.run(inspect_disk(one, (0, 1))) for one in (disk, *compared))
        return Takeover(own, settings, others)

    def recover(self, disk, **more):
        takeover = self.takeover(disk, **more)
        takeover.claim(print)
        return takeover.complete({})


@pytest.fixture
def lost(archive, group, root, tmp_path):
    with ArchivedGroup(archive, tmp_path / "directory", group=0) as directory:
        yield Lost(directory, group, root)


def pushes(disk):
    """The letters on a recovered disk; refs and packs must agree."""
    refuse_unfinished_recovery(disk)
    survivor, layout = asyncio.run(inspect_disk(disk, (0, 1))), GroupLayout(disk, 1)
    assert (survivor.timeline, survivor.others) == (2, ())
    assert all(one.applied_index == one.last_index for one in survivor.groups)
    with contextlib.closing(StateStore.open(layout)) as store:
        packs = store.read("", lambda state: list(live_packs(state)))
        refs = store.read("", lambda state: state.execute("SELECT name FROM refs").fetchall())
    objects = "".join(layout.pack_paths(REPOSITORY, one.digest)[0].read_text() for one in packs)
    assert sorted(objects) == sorted(chr(name[-1]) for (name,) in refs)
    return "".join(sorted(objects))


def test_takeover_adds_archived_pushes_even_if_their_packs_were_merged_since(lost, archive):
    lost.push("ab")
    disk = lost.survivor()
    lost.push("c", inline=False)
    lost.merge("abc")
    lost.push("d")
    lost.segments["a"].unlink()  # the disk has it
    assert lost.takeover(disk).preview({})["result"][1]["entries_added"] == 3
    assert timeline_numbers(archive) == [1]
    assert lost.recover(disk)["missing"] == []
    assert pushes(disk) == "abcd"


def test_takeover_preview_gives_the_same_result_with_and_without_a_scratch_folder(
    lost, tmp_path_factory
):
    lost.push("ab")
    disk, scratch = lost.survivor(), tmp_path_factory.mktemp("scratch")
    lost.push("c")
    assert asyncio.run(inspect_disk(disk, (0, 1), scratch)) == asyncio.run(
        inspect_disk(disk, (0, 1))
    )
    assert lost.takeover(disk).preview({}, scratch) == lost.takeover(disk).preview({})
    assert [path.name for path in scratch.iterdir()] == ["disk"], "both have used one copy"


def test_log_entries_newer_than_the_archive_are_kept(lost):
    lost.push("ab")
    lost.push("cd", archived=False)
    lost.recover(disk := lost.survivor())
    assert pushes(disk) == "abcd"


def test_batched_entry_in_the_log_tail_is_kept_and_each_transaction_is_listed(lost):
    members = [transaction(update(f"refs/heads/{letter}", 1)) for letter in "bc"]
    lost.push("a")
    packs = [lost.group.pack(b"bc", inline=True)]
    lost.group.apply_entry(lost.group.log.shared(*members, packs=packs))
    pending = asyncio.run(inspect_disk(disk := lost.survivor(), (0, 1))).groups[1].pending
    assert [(one.index, *one.refs) for one in pending] == [(2, "refs/heads/b"), (2, "refs/heads/c")]
    lost.recover(disk)
    assert pushes(disk) == "abc"


def test_longer_log_tail_that_conflicts_with_the_archive_is_replaced(lost):
    lost.push("a")
    tail = [dataclasses.replace(lost.group.log.entries[0], index=i) for i in range(2, 7)]
    disk = lost.survivor(more=tail)
    lost.group.apply_entry(lost.group.log.noop(term=2))
    lost.push("b")
    result = lost.recover(disk)["result"][1]
    assert (result["entries_added"], result["entries_replaced"]) == (2, 5)
    assert pushes(disk) == "ab"


@pytest.mark.parametrize(
    ("gone", "base", "kept"),
    [("b", False, "abcd"), ("c", False, "ab"), ("d", False, "abc"), ("c", True, "abcd")],
)
def test_missing_segment_is_reported_unless_the_disk_or_a_base_backup_covers_it(
    lost, gone, base, kept
):
    lost.push("ab")
    disk = lost.survivor()
    lost.push("cd")
    lost.segments[gone].unlink()
    if base:
        lost.group.write_base()
    assert bool(lost.recover(disk)["missing"]) == (kept != "abcd")
    assert pushes(disk) == kept


def test_a_pack_that_the_disk_lost_comes_from_the_archive(lost):
    lost.push("ab")
    disk = lost.survivor(applied=2)
    shutil.rmtree(GroupLayout(disk, 1).repository(REPOSITORY))
    lost.recover(disk)
    assert pushes(disk) == "ab"


def test_lfs_files_come_from_the_disk_or_the_archive(lost, root):
    lost.push("a")
    held = lost.group.upload(REPOSITORY, b"held")
    layout = GroupLayout(disk := lost.survivor(), 1)
    store_lfs_files(layout, {held: b"held"})
    later = lost.group.upload(REPOSITORY, b"later")
    lost.group.write_segment()
    next(root.glob(f"lfs/*/{held.hex()}*")).unlink()
    assert lost.recover(disk)["damaged"] == []
    assert [layout.lfs_path(oid).read_bytes() for oid in (held, later)] == [b"held", b"later"]


def test_pack_missing_from_disk_and_archive_is_reported_and_stops_a_planned_switch(lost, root):
    lost.push("a")
    disk = lost.survivor()
    lost.push("b", inline=False)
    shutil.rmtree(root / "packs")
    (takeover := lost.takeover(disk)).claim(print)
    with pytest.raises(Rejected, match=r"entries 3 to 7.*; app"):
        takeover.complete({1: 7}, must_be_whole=True)
    assert lost.recover(disk)["damaged"] == ["app"]


def test_purge_recorded_in_the_archive_is_applied_to_the_survivor(lost, archive):
    lost.push("a")
    archive.note_purge(REPOSITORY)
    assert lost.recover(disk := lost.survivor())["purged"] == [REPOSITORY]
    assert pushes(disk) == ""


def test_only_one_of_two_competing_takeovers_succeeds(lost):
    lost.push("a")
    winner, loser = lost.survivor(), lost.survivor(name="n2")
    racing = lost.takeover(loser)
    new_id = lost.recover(winner)["new_cluster_id"]
    with pytest.raises(Rejected, match=f"{new_id} has begun timeline 2 first"):
        racing.claim(print)
    refuse_unfinished_recovery(loser)
    with pytest.raises(Rejected, match="superseded by timeline 2"):
        lost.takeover(loser)


def test_unmounted_archive_stops_a_takeover_unless_without_archive_is_given(lost, root):
    lost.push("ab")
    shutil.rmtree(root)
    root.mkdir()
    disk = lost.survivor()
    with pytest.raises(ArchiveUnavailable):
        lost.takeover(disk)
    lost.recover(disk, without_archive=True)
    assert pushes(disk) == "ab"


class Killed(BaseException):
    pass


def test_recovery_killed_at_each_step_completes_on_retry(lost, archive):
    lost.push("ab")
    disk = lost.survivor()
    lost.push("c", inline=False)
    broken, report = set(), None

    def hit(name):
        steps = ("recover.", "site.", "restore.", "archive.", "state.install.")
        if name.startswith(steps) and name not in broken:
            broken.add(name)
            raise Killed

    while report is None:
        with at_every_failpoint(hit), contextlib.suppress(Killed):
            report = lost.recover(disk)
    assert {
        "site.after_claim",
        "restore.install.before_journal",
        "recover.before_prepared",
    } < broken
    assert timeline_numbers(archive) == [1, 2]
    assert pushes(disk) == "abc"


@pytest.fixture
def recover_command(lost, monkeypatch):
    """Runs `quorepo cluster recover`. Its argument maps addresses to the leaders they name."""
    lost.push("a")
    node = mock.Mock(limits=StorageLimits(), backup=BackupSection(url=lost.root.as_uri()))
    node.node.data_dir, node.advertise.peer_address = lost.survivor(), "elsewhere"
    node.git, node.storage = GitSection(), StorageSection()
    node.cluster.marker = None
    monkeypatch.setattr(node_config, "load_config", lambda path: node)
    monkeypatch.setattr(node_config, "load_peer_credentials", lambda node: None)

    def run(leaders, *more):
        def status(peer, *_):
            if (leader := leaders.get(peer[1])) is None:
                raise grpc.RpcError
            groups = [{"leader": leader, "replicas": [{"node": peer.node, "votes": True}]}]
            return core_pb2.CoreStatus(cluster_id="tested", node=peer.node, groups=groups)

        clients = mock.AsyncMock(**{"status.side_effect": status})
        monkeypatch.setattr(old_site, "PeerClients", lambda credentials, route: clients)
        options = ["--config", __file__, "--force", "--cluster-name=tested", *more]
        return CliRunner().invoke(root, ["cluster", "recover", *options])

    return run


def test_a_copy_of_a_disk_does_not_supersede_a_cluster_that_works(recover_command, archive):
    for leaders in ({"there": "n9"}, {"here": "n1"}):
        assert "still works" in recover_command(leaders).stderr
    assert timeline_numbers(archive) == [1]
    assert recover_command({"there": "n1"}).exit_code == 0  # it remembers the stopped survivor


class Watched:
    """The clock of a recovery's watch. The old cluster does `meanwhile` in the third second."""

    def __init__(self, monkeypatch, meanwhile=lambda: None, quiet_s=0):
        self.now_s, self._meanwhile = 0, meanwhile
        monkeypatch.setattr(succession, "time", self)
        monkeypatch.setattr(succession, "now_ms", lambda: START_MS + 1000 * quiet_s)

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += seconds
        if self.now_s == 3:
            self._meanwhile()


@pytest.mark.parametrize("sign", ["segment", "receipt"])
def test_recovery_is_refused_while_the_old_cluster_still_writes_to_the_archive(
    recover_command, lost, archive, monkeypatch, sign
):
    def advance():
        if sign == "segment":
            lost.push("b", archived=False)
            lost.group.write_segment()
        else:
            lost.group.log.now_ms += 1000
            lost.group.write_receipt()

    clock = Watched(monkeypatch, advance)
    refused = recover_command({})
    assert (refused.exit_code, clock.now_s) == (EXIT_REFUSED, 3)
    assert "still writes to its archive" in refused.stderr
    assert timeline_numbers(archive) == [1]
    refuse_unfinished_recovery(node_config.load_config(None).node.data_dir)


@pytest.mark.parametrize(("quiet_s", "watched_s"), [(60, 8), (3600, 0)])
def test_a_recovery_waits_only_for_an_archive_with_recent_writes(
    recover_command, monkeypatch, quiet_s, watched_s
):
    clock = Watched(monkeypatch, quiet_s=quiet_s)
    assert (recover_command({}).exit_code, clock.now_s) == (0, watched_s)


@pytest.mark.parametrize("what", ["take-over", "retry after the claim"])
def test_takeover_or_retried_recovery_proceeds_while_the_old_cluster_still_archives(
    lost, archive, what
):
    lost.push("a")
    disk = lost.survivor()
    if what == "take-over":
        takeover = lost.takeover(disk, cause="promote")
    else:
        lost.takeover(disk).claim(print)
        takeover = lost.takeover(disk)

    lost.push("b")
    takeover.claim(print)
    assert timeline_numbers(archive) == [1, 2]


@pytest.mark.parametrize("source", ["disk", "archive"])
def test_recovery_and_takeover_are_refused_if_settings_are_laxer_than_the_old_clusters(
    recover_command, lost, archive, source
):
    disk = node_config.load_config(None).node.data_dir
    if source == "disk":
        (disk / safeguards.FILE_NAME).write_text('{"members": {"n9": {"hiddenRefs": ["refs/a"]}}}')
    else:
        lost.directory.write_base(safeguards=Safeguards(hidden_refs=["refs/a"]))
    line = 'in [git]: hidden_refs = ["refs/a"]'
    take_over = ["cluster", "take-over", "--config", __file__]

    for refused in (recover_command({}), CliRunner().invoke(root, [*take_over, "--yes"])):
        assert refused.exit_code == EXIT_REFUSED
        assert line in refused.stderr
    assert line in CliRunner().invoke(root, [*take_over, "--dry-run"]).stdout
    assert timeline_numbers(archive) == [1]

    assert recover_command({}, "--allow-laxer-settings").exit_code == 0


def test_failure_after_the_timeline_claim_exits_as_unknown_and_can_be_retried(recover_command):
    with failpoints.enabled("recover.before_prepared", "error"):
        assert recover_command({}).exit_code == 4
    assert recover_command({}).exit_code == 0


@pytest.mark.parametrize("request_name", ["create", "listing"])
def test_store_failure_after_the_timeline_claim_exits_as_unknown_and_can_be_retried(
    recover_command, archive, request_name
):
    with failing_after_claim(request_name):
        result = recover_command({})
    assert (result.exit_code, timeline_numbers(archive)) == (4, [1, 2])
    assert "timeline 2 may have begun" in result.stderr
    assert recover_command({}).exit_code == 0


def test_a_store_that_refuses_writes_leaves_the_survivor_able_to_start(recover_command, archive):
    with failpoints.enabled("archive.create.before", "error"):
        assert recover_command({}).exit_code == 3
    assert timeline_numbers(archive) == [1]
    refuse_unfinished_recovery(node_config.load_config(None).node.data_dir)


def test_takeover_from_a_disk_with_a_damaged_state_is_refused_and_advises_accept_state(lost):
    lost.push("ab")
    disk = lost.survivor(applied=2)
    path = state_path(GroupLayout(disk, 1), 1)
    change_rows(path, "UPDATE refs SET oid = zeroblob(20)")
    with pytest.raises(Rejected, match=r"table refs.*--accept-state"):
        lost.takeover(disk)

    with contextlib.closing(connect_writer(path)) as state:
        drop_sums(state)
    lost.recover(disk)
    for group in (0, 1):
        with contextlib.closing(StateStore.open(GroupLayout(disk, group))) as store:
            store.read("checking", check_everything)


def test_takeover_from_a_superseded_disk_is_refused_unless_no_archive_is_configured(lost):
    lost.push("a")
    FenceRecord("tested", timeline=1, superseded_by=2).save(disk := lost.survivor())

    with pytest.raises(Rejected, match="superseded by timeline 2"):
        lost.takeover(disk, without_archive=True)
    assert not lost.takeover(disk, url="").is_prepared


def test_failed_retry_of_the_timeline_claim_keeps_the_recovery_marked_as_unfinished(lost):
    lost.push("a")
    lost.takeover(disk := lost.survivor()).claim(print)

    with failpoints.enabled("archive.create.before", "error"), pytest.raises(ArchiveUnavailable):
        lost.takeover(disk).claim(print)
    assert RecoveryProgress.read(disk) is not None


def test_a_planned_switch_with_all_entries_finishes_and_writes_the_new_cluster_id(lost, tmp_path):
    lost.push("a")
    (takeover := lost.takeover(lost.survivor(), marker=tmp_path / "marker")).claim(print)

    report = takeover.complete({1: 1}, must_be_whole=True)
    assert (tmp_path / "marker").read_text() == f"{report['new_cluster_id']}\n"


def test_takeover_is_refused_if_stricter_settings_are_archived_after_its_timeline_claim(lost):
    lost.push("a")
    (takeover := lost.takeover(lost.survivor())).claim(print)
    lost.directory.write_base(safeguards=Safeguards(never_prunes=True))

    with pytest.raises(Rejected, match="prune = false"):
        takeover.complete({})


@pytest.mark.parametrize(("without_archive", "archived"), [(False, [0, 1]), (True, [])])
def test_retry_of_a_half_finished_recovery_reuses_its_saved_decisions(
    lost, without_archive, archived
):
    lost.push("a")
    disk = lost.survivor()
    (disk / safeguards.FILE_NAME).write_text('{"members": {"n9": {"neverPrunes": true}}}')
    with failpoints.enabled("recover.after_group", "error"), pytest.raises(OSError):
        lost.recover(disk, without_archive=without_archive, allow_laxer_settings=True)

    progress = RecoveryProgress.read(disk)
    del progress.report["archived_groups"]  # as an older release has written it
    progress.save(disk)
    lost.push("b", archived=False)

    retry = lost.takeover(disk, [lost.survivor(name="n2")])
    report = retry.preview({})
    assert (report["result"], report["archived_groups"]) == (progress.report["result"], archived)
    retry.check(report)
    assert retry.most_advanced(report).data_dir == disk


def test_preview_reports_the_old_lease_and_the_entries_missing_from_the_archive(lost, archive):
    lost.push("a")
    disk = lost.survivor()
    lost.push("bc")
    lost.segments["b"].unlink()
    archive.create(lease_name(1, 7000))

    report = lost.takeover(disk).preview({1: 2})
    assert report["lease_s"] == 7
    assert "entries 2 to 3" in report["missing"][0]


def test_a_recovery_that_drops_no_entry_keeps_no_old_journal(lost):
    lost.push("a")
    assert lost.recover(lost.survivor())["kept_journal"] is None
