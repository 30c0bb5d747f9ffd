"""An archive in a folder that several users and machines share."""

import os

import pytest
from support.cli import runner

from quorepo.cluster.backup.archive.bucket import Bucket
from quorepo.cluster.backup.archive.faults import ArchiveRefused
from quorepo.cluster.backup.archive.maintenance.overview import overview
from quorepo.cluster.backup.archive.timelines import claim
from quorepo.cluster.backup.archiver.archiver_tasks import ArchiveScanner
from quorepo.cluster.backup.fence_record import FenceRecord
from quorepo.cluster.backup.site.inquiry import TakeoverCheck
from quorepo.internal.v1.archive_pb2 import Timeline


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives a folder away")
@pytest.mark.parametrize(
    ("line", "code"), [("purge gone --yes", 1), ("expire --keep 1d --yes", 1), ("verify", 0)]
)
def test_backup_commands_run_as_root_write_nothing_to_another_users_archive_and_advise_sudo(
    site, root, tmp_path, line, code
):
    site.work()
    os.chown(root / "timelines", 54321, 54321)
    before = sorted(root.rglob("*"))
    result = runner(tmp_path, "")("backup", *line.split(), "--from", str(root), QUOREPO_TOKEN=None)
    assert result.exit_code == code
    assert "sudo -u '#54321'" in result.stderr
    assert sorted(root.rglob("*")) == before


def test_writes_succeed_on_a_file_server_that_maps_all_users_to_one(site, archive, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 54321)
    assert archive.create("name")


def test_archive_scan_ignores_unrelated_folders_such_as_lost_and_found(site, archive, root):
    site.push("app", b"one")
    size_bytes = sum(path.stat().st_size for path in site.files())
    (foreign := root / "lost+found").mkdir()
    (foreign / "loop").symlink_to(foreign)  # a walk fails on it, also as root
    assert overview(archive).size_bytes == ArchiveScanner(archive).scan([]).size_bytes == size_bytes


def test_nothing_is_written_to_a_bare_mount_point(root, monkeypatch):
    root.mkdir()
    mounts = {root}
    monkeypatch.setattr(os.path, "ismount", mounts.__contains__)
    bucket = Bucket(root.as_uri())
    mounts.clear()
    with pytest.raises(ArchiveRefused, match="no longer mounted"):
        bucket.create("name", b"")
    assert not list(root.iterdir())
    mounts.add(root)
    assert bucket.create("name", b"")


def test_new_cluster_taking_over_the_archive_is_detected_despite_cached_negative_lookups(
    archive, root, monkeypatch
):
    claim(archive, Timeline(number=1, cluster_id="old"))
    ask = TakeoverCheck(root.as_uri(), None, 0)
    known = ask(FenceRecord("old"))
    claim(archive, Timeline(number=2, cluster_id="new"))
    monkeypatch.setattr(Bucket, "exists", lambda *_: False)
    assert ask(known).superseded_by == 2
