"""A folder that has held the archive, and is now empty, gets no writes until an operator acts."""

import asyncio
import contextlib
import functools
import os
from types import SimpleNamespace

import pytest
from support.backup.played_core import Node, back_up
from support.cli import runner
from support.core_parts import archive_feed
from support.every_failpoint import at_every_failpoint
from support.state.state_log import Machine

from quorepo.cluster.backup.archive import bucket as bucket_module
from quorepo.cluster.backup.archive.core_feed import FeedSettings
from quorepo.cluster.backup.archive.faults import ArchiveGone
from quorepo.cluster.backup.archiver.archiver_tasks import Archiver
from quorepo.cluster.backup.backup_config import BackupSection
from quorepo.cluster.backup.fence_record import FenceRecord
from quorepo.internal.v1 import archiver_pb2
from quorepo.storage.disk.checked_json import encode_checked

GONE = ArchiveGone("").cause


@pytest.fixture
def node(tmp_path, archive):
    with Machine() as machine:
        made = Node(tmp_path / "node", machine, archive)
        made.push()
        yield made


class Process:
    """The archiver of a node that leads. The test runs its threads in turn."""

    def __init__(self, node, root):
        self.node = node
        self.view = archiver_pb2.CoreBackup(cluster_id="own", groups={1: {"leading_term": 1}})
        node.wait = lambda _: self.view
        config = BackupSection(url=root.as_uri(), allow_unencrypted=True, segment_interval_s=1e-9)
        self.archiver = Archiver(config, node)

    def run(self):
        """Runs each thread once, and returns their problems."""
        self.view.groups[1].applied_index = self.node.read_index(1)
        for task in (self.archiver._upload, self.archiver._keep_restorable):
            self.archiver.threads.attempt(task.__name__, functools.partial(task, 1))
        return self.archiver.threads.problems()

    def now(self, *, base=False):
        """Returns what a request comes to."""
        del self.view.requests[:]
        request = self.view.requests.add(id=os.urandom(8), archive=True, base=base)
        for _ in range(3):
            if any(request.id in problem.refused for problem in self.run()):
                return "refused"
            if (led := self.archiver._current(1)) and request.id in led.progress().granted:
                return "done"
        return "waiting"


def unmount(root, *, is_mount_point=True):
    """Takes the folder away, and returns a function that brings it back."""
    away = root.rename(root.with_name("away"))
    if is_mount_point:
        root.mkdir()
    return lambda: away.replace(root)


@pytest.mark.parametrize("way_out", ["mount", "base"])
@pytest.mark.parametrize("is_mount_point", [True, False], ids=["empty", "missing"])
@pytest.mark.parametrize("witness", ["process", "disk", "peer", "peer's progress"])
def test_emptied_folder_gets_no_writes_until_it_is_remounted_or_a_base_is_requested(
    node, root, witness, is_mount_point, way_out
):
    process = Process(node, root)
    assert process.now() == "done"
    mount = unmount(root, is_mount_point=is_mount_point)
    if witness == "disk":
        node.reported.backup.had_archive = True
    elif witness == "peer":
        node.reported.views.add(backup={"had_archive": True})
    elif witness == "peer's progress":
        node.reported.views.add(backup={"groups": {1: {"progress": {"index": 1}}}})
    if witness != "process":
        process = Process(node, root)

    node.push()
    assert process.now() == "refused"
    assert {problem.what for problem in process.run()} == {GONE}
    assert (root.exists(), list(root.glob("*"))) == (is_mount_point, [])

    if way_out == "mount":
        mount()
    assert process.now(base=way_out == "base") == "done"
    assert not process.run()
    node.check_restores()


def test_temporary_unmount_leaves_no_gap_and_keeps_the_progress(node, root):
    process = Process(node, root)
    process.now()
    led, mount = process.archiver._current(1), unmount(root)
    node.first_index = 2
    node.push()
    for _ in range(2):
        process.run()
    assert (led.progress().index, led.progress().broken_ms) == (1, 0)

    mount()
    node.first_index = 1
    assert process.now() == "done"
    assert not led.progress().gap


def test_base_backup_requested_before_an_unmount_does_not_write_to_the_empty_folder(node, root):
    process, mounts = Process(node, root), []
    process.now()

    def vanish(failpoint):
        if failpoint == "archive.base.after_packs" and not mounts:
            mounts.append(unmount(root))

    with at_every_failpoint(vanish):
        assert process.now(base=True) == "waiting"
    assert not list(root.iterdir())


def test_unmount_during_a_write_fails_it_and_leaves_no_file_in_the_mount_point(
    node, root, monkeypatch
):
    back_up(node.lead())
    put = bucket_module.obstore.put

    def put_after_unmount(*arguments, **options):
        unmount(root)
        put(*arguments, **options)

    monkeypatch.setattr(bucket_module.obstore, "put", put_after_unmount)
    with pytest.raises(ArchiveGone):
        node.archive.create("log/name")
    assert not [path for path in root.rglob("*") if path.is_file()]


def test_peer_that_archived_to_another_url_does_not_block_backups_to_a_new_empty_folder(
    node, tmp_path
):
    node.reported.views.add(backup={"url": "file:///former", "had_archive": True})
    assert Process(node, tmp_path / "new").now() == "done"


@pytest.mark.parametrize(
    "line", ["verify --all", "expire --keep 1d --yes", "purge app --archive-only --yes"]
)
def test_command_on_an_empty_folder_fails_without_writing_or_advising_a_base_backup(
    root, tmp_path, line
):
    root.mkdir()
    result = runner(tmp_path, "")("backup", *line.split(), "--from", str(root), QUOREPO_TOKEN=None)
    assert result.exit_code == 1
    assert "--base" not in result.stderr
    assert not list(root.iterdir())


def test_node_remembers_archive_locations_across_upgrade_move_and_recovery(tmp_path):
    released = {"cluster_id": "old", "location": "file:///a", "timeline": 1, "superseded_by": 0}
    (tmp_path / "standing.json").write_bytes(encode_checked(released))
    assert FenceRecord.archive_locations(tmp_path) == {"file:///a"}

    FenceRecord("old", "file:///b", 1).save(tmp_path)
    FenceRecord("recovered").save(tmp_path)
    assert FenceRecord.archive_locations(tmp_path) == {"file:///a", "file:///b"}


async def test_core_persists_that_an_archive_exists_before_it_answers_the_archiver(tmp_path):
    status = SimpleNamespace(
        role="leader", leader="n1", term=1, commit_index=0, applied_index=0, first_index=1
    )
    host = SimpleNamespace(status=lambda _group: status)

    @contextlib.asynccontextmanager
    async def running():
        feed = archive_feed(FeedSettings("file:///a", 1000), host, [1], None, "own")
        task = asyncio.create_task(feed.run(tmp_path))
        while not feed._file:
            await asyncio.sleep(0)
        yield feed
        task.cancel()

    async with running() as feed:
        assert not feed.describe().had_archive
        await feed.report(archiver_pb2.ArchiverReport(groups={1: {"index": 1}}))
    async with running() as restarted:
        assert restarted.describe().had_archive
