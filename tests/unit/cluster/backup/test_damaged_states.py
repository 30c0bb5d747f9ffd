"""A damaged state gets into no base, and into no restore or export unnoticed."""

import contextlib
import sqlite3
from pathlib import Path

import pytest
from support.state.older_state import drop_later_tables
from support.state.state_log import Log, update
from support.state.wrong_rows import change_rows

from quorepo.cluster.apply import DiskActions
from quorepo.cluster.backup.archive.bases import write_base
from quorepo.cluster.backup.archiver.archiver_node import OwnNode
from quorepo.cluster.disk.exporting import export_node
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.state.generations import out_of_service_file
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.checks import check_everything
from quorepo.cluster.state.sums.connection import SUSPECT_FILE
from quorepo.cluster.state.sums.head import read_head
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import DamagedState


def written_state(disk, entries):
    layout = GroupLayout(disk, entries[0].group)
    layout.create()
    with contextlib.closing(StateStore.open(layout)) as store:
        store.apply_batch(entries, DiskActions(layout))
        return store.path


def test_the_archiver_copies_no_damaged_state(group, tmp_path):
    group.push(update("refs/heads/main", 1))
    disk = tmp_path / "node"
    path = written_state(disk, group.log.entries)
    node = OwnNode(disk / "no-core", disk, DiskReserve(disk, 0))
    assert node.copy_state(1, tmp_path / "sound") == len(group.log.entries)

    change_rows(path, "DELETE FROM refs")
    with pytest.raises(DamagedState, match="table refs"):
        node.copy_state(1, tmp_path / "damaged")
    assert path.with_name(SUSPECT_FILE).exists()

    Path(out_of_service_file(GroupLayout(disk, 1))).touch()
    with pytest.raises(DamagedState, match="out of service"):
        node.read(1, lambda state: None)


def test_restore_skips_a_base_backup_with_wrong_checksums(group, tmp_path):
    group.push(update("refs/heads/main", 1))
    group.write_segment()
    path = written_state(tmp_path / "node", group.log.entries)
    change_rows(path, "DELETE FROM refs")
    write_base(group.archived, path, group.places, 1000)

    with group.rebuilt() as rebuilt:
        assert rebuilt.state.execute("SELECT name FROM refs").fetchall() == [(b"refs/heads/main",)]
        assert "damaged state from a node" in rebuilt.passed_over[0]


def test_base_backup_without_newer_tables_is_not_treated_as_damaged(group, tmp_path):
    group.push(update("refs/heads/main", 1))
    group.write_segment()
    path = written_state(tmp_path / "node", group.log.entries)
    drop_later_tables(path)
    write_base(group.archived, path, group.places, 1000)

    with group.rebuilt() as rebuilt:
        assert rebuilt.passed_over == []
        assert rebuilt.state.execute("SELECT * FROM lfs_files").fetchall() == []
        check_everything(rebuilt.state)
        assert read_head(rebuilt.state) is not None  # so this is the base, with no entry applied


def test_an_export_continues_after_an_unreadable_page(tmp_path):
    disk, directory, storage = tmp_path / "node", Log(0), Log(1)
    names = [f"{number:032x}" for number in range(12)]
    for name in names:
        directory.command(log_pb2.ReservePath(path=name, repository_id=name, group=1))
        storage.command(log_pb2.CreateRepository(repository_id=name, object_format=1))
        storage.command(log_pb2.UpdateRepository(repository_id=name, description="x" * 800))
    written_state(disk, directory.entries)
    path = written_state(disk, storage.entries)
    Journal.open(disk / "journal").close()

    with contextlib.closing(sqlite3.connect(path)) as state:
        query = "SELECT pageno, ncell FROM dbstat WHERE name = 'repositories' AND pagetype = 'leaf'"
        page, lost = state.execute(query).fetchone()
    with path.open("r+b") as file:
        file.seek((page - 1) * 4096)
        file.write(bytes(4096))

    export = export_node(disk, (0, 1), tmp_path / "export")
    assert [one.path for one in export.repositories][-5:] == names[-5:]
    assert "the state of group 1 is damaged" in export.faults[0]
    assert all(name in "".join(export.faults) for name in names[:lost])
