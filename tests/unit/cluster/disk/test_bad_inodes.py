"""A file that cannot be read never passes for one that is absent."""

import contextlib
import errno
import os
import shutil

import pytest
from support.backup.stopped_cluster import History, StoppedCluster
from support.bad_inodes import make_unreadable, with_bad_inodes

from quorepo.cluster.backup.restore.target_disk import TargetDisk
from quorepo.cluster.disk.identity import RESTORING, NodeIdentity
from quorepo.cluster.members.lost_majority import refuse_unfinished_recovery
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.raft.votes import VoteFile
from quorepo.cluster.snapshot.staging import finish_interrupted
from quorepo.cluster.state.reader import StateReader
from quorepo.cluster.state.store import StateStore
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import FatalError, Unavailable
from quorepo.storage.processes.process import run_process

SEGMENT, STATE = "journal/*.segment", "groups/1/state.*.sqlite3"


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    """Its node n1 has applied the push of a. The pushes of b and c are only in the journal."""
    (tmp_path / "site").mkdir()
    cluster = StoppedCluster(tmp_path / "site", monkeypatch)
    cluster.write("n1", History().push("abc"), applied={1: 2})
    return cluster


def file_of(cluster, pattern):
    (path,) = (cluster.folder / "n1").glob(pattern)
    return path


def export(cluster, target):
    """Returns the lines about the whole disk, and the names of the saved branches."""
    done = cluster.run("n1", "node", "export", target)
    assert done.exit_code == 6
    (refs,) = target.glob("**/packed-refs")
    faults = [line for line in done.stdout.splitlines() if "may be missing" in line]
    return "\n".join(faults), "".join(name[-1] for name in refs.read_text().split()[1::2])


@pytest.mark.parametrize(
    ("pattern", "saved"),
    [
        (SEGMENT, "a"),
        ("journal", "a"),
        ("groups/1/CURRENT", "abc"),
        ("groups/0/state.*.sqlite3", "abc"),
        ("groups/0", "abc"),
    ],
)
def test_export_reports_a_bad_ext4_inode_and_saves_the_other_files(
    cluster, tmp_path, pattern, saved
):
    bad = file_of(cluster, pattern)
    with with_bad_inodes(cluster.folder, bad) as cluster.folder:
        faults, branches = export(cluster, tmp_path / "out")
    assert (str(bad) in faults, branches) == (True, saved)


def test_export_saves_the_packs_of_an_unreadable_state(cluster, tmp_path):
    pack, _index = GroupLayout(cluster.folder / "n1", 1).pack_paths("b2", bytes(32))
    pack.parent.mkdir(parents=True)
    pack.write_bytes(b"PACK")
    bad = make_unreadable(file_of(cluster, STATE))
    done = cluster.run("n1", "node", "export", tmp_path / "out")
    assert (done.exit_code, str(bad) in done.stdout) == (6, True)
    assert [one.read_bytes() for one in tmp_path.glob("out/unnamed/b2.git/**/*.pack")] == [b"PACK"]


def test_export_names_an_unreadable_journal_and_saves_the_state(cluster, tmp_path):
    bad = make_unreadable(file_of(cluster, SEGMENT))
    faults, branches = export(cluster, tmp_path / "out")
    assert (str(bad) in faults, branches) == (True, "a")


@pytest.mark.parametrize("pattern", [SEGMENT, STATE])
def test_export_saves_the_data_before_a_bad_block(cluster, tmp_path, monkeypatch, pattern):
    bad, copyfile, pread = file_of(cluster, pattern), shutil.copyfile, os.pread
    offset = -(-bad.stat().st_size // 4096) * 4096
    os.truncate(bad, offset + 4096)

    def failing_copy(source, target):
        if source == bad:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        copyfile(source, target)

    def failing_read(descriptor, size, at):
        if at == offset and os.path.samestat(os.fstat(descriptor), bad.stat()):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return pread(descriptor, size, at)

    monkeypatch.setattr(shutil, "copyfile", failing_copy)
    monkeypatch.setattr(os, "pread", failing_read)
    faults, branches = export(cluster, tmp_path / "out")
    assert (str(bad) in faults, branches) == (True, "abc")


@pytest.mark.parametrize("name", [SEGMENT, RESTORING])
@pytest.mark.parametrize("options", [["--dry-run"], []], ids=["dry", "real"])
def test_recovery_refuses_a_disk_with_an_unreadable_file(cluster, name, options):
    bad = file_of(cluster, name) if name == SEGMENT else cluster.folder / "n1" / name
    make_unreadable(bad)

    done = cluster.recover("n1", *options)
    assert done.exit_code != 0
    assert bad.name in done.stderr
    assert cluster.is_unchanged("n1")


def test_node_does_not_start_if_a_recovery_marker_or_vote_file_is_unreadable(cluster):
    disk = cluster.folder / "n1"
    layout = GroupLayout(disk, 1)
    (layout.state_dir / "snapshot.tmp").mkdir()
    for name in (RESTORING, "recovering", "groups/1/snapshot.tmp/SWITCH", "1.vote"):
        make_unreadable(disk / name)

    with pytest.raises(OSError, match=RESTORING):
        NodeIdentity.open(disk, "n1")
    with pytest.raises(OSError, match="recovering"):
        refuse_unfinished_recovery(disk)
    with pytest.raises(FatalError, match="cannot read"):
        VoteFile(disk / "1.vote")
    with (
        contextlib.closing(StateStore.open(layout)) as store,
        Journal.open(disk / "journal") as journal,
        pytest.raises(OSError, match="SWITCH"),
    ):
        finish_interrupted(layout, store, journal)


def test_bad_ext4_inode_of_a_marker_file_exits_with_the_io_error_code(cluster, capfd):
    (marker := cluster.folder / "n1" / RESTORING).touch()
    with with_bad_inodes(marker.parent, marker) as disk:
        code = run_process("core", lambda: NodeIdentity.open(disk, "n1"))
    assert code == FatalError.EXIT_IO_ERROR
    assert f"{RESTORING}'; check the disk" in capfd.readouterr().err


@pytest.mark.parametrize("name", ["journal", "groups"])
def test_restore_does_not_take_an_unreadable_folder_for_an_empty_one(tmp_path, name):
    make_unreadable(tmp_path / name)
    with pytest.raises(OSError, match=name):
        TargetDisk(tmp_path, "n1", "n1:1").refuse_data((0, 1), may_write=True)


@pytest.mark.parametrize("name", ["wrong-disk", "groups/1/out-of-service"])
def test_state_reader_is_unavailable_if_a_marker_file_is_unreadable(cluster, name):
    make_unreadable(cluster.folder / "n1" / name)
    reader = StateReader(GroupLayout(cluster.folder / "n1", 1))
    with contextlib.closing(reader), pytest.raises(Unavailable):
        reader.read(lambda state: None)
