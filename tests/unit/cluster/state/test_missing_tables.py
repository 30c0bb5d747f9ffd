"""A state that an older release wrote lacks the tables of later formats. Writers add them, and
readers do without."""

import contextlib
import itertools
import shutil
import sqlite3
import subprocess
import sys

import pytest
from support.state.damage import flip_bit
from support.state.lfs_files import adding
from support.state.older_state import drop_later_tables
from support.state.state_log import REPOSITORY, Machine, transaction, update
from support.state.stopped_node import DIRECTORY, STORAGE, Files, StoppedNode
from support.state.wrong_rows import change_rows

from quorepo.cluster.backup.archiver.archiver_node import OwnNode
from quorepo.cluster.backup.site.longest_log import ScratchState
from quorepo.cluster.disk.stopped_disk import StoppedDisk
from quorepo.cluster.state import store as store_module
from quorepo.cluster.state.database import check_file, connect_writer
from quorepo.cluster.state.machine.export import export_lines
from quorepo.cluster.state.machine.lookups.lfs import lfs_totals
from quorepo.cluster.state.machine.schema.formats import format_of
from quorepo.cluster.state.machine.schema.recovery import uses_access
from quorepo.cluster.state.nonblocking_reader import NonblockingReader
from quorepo.cluster.state.reader import StateReader
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.head import Trust, drop_sums, read_head
from quorepo.internal.v1.access_pb2 import ChangeAccess
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.errors import DamagedState, FatalError

KILLED_HALFWAY = """
import os, sys, pathlib
from quorepo.cluster.state.database import add_missing_tables, connect_writer
state = connect_writer(pathlib.Path(sys.argv[1]))
state.execute("PRAGMA cache_size=1")  # so that the unfinished transaction reaches the disk
state.set_trace_callback(lambda sql: "SET schema_crc" in sql and os._exit(9))
add_missing_tables(state)
"""


@pytest.fixture
def node(tmp_path):
    """A stopped node of an older release, whose states have format 2."""
    node = StoppedNode(tmp_path / "node")
    node.logs[DIRECTORY].noop()
    node.storage(transaction(update("refs/heads/main", 1)))
    node.apply()
    node.write_journal()
    for group in node.logs:
        drop_later_tables(node.path(group))
    return node


def opened(node):
    return contextlib.closing(StateStore.open(node.layouts[STORAGE]))


def schema_of(node):
    return node.rows(STORAGE, "SELECT type, name FROM sqlite_schema")


def run(node, script):
    with contextlib.closing(sqlite3.connect(node.path(STORAGE))) as state:
        state.executescript(script)


def export(state):
    return b"".join(export_lines(state))


def lfs_files(state):
    return lfs_totals(state, REPOSITORY).files


def test_open_adds_empty_tables_with_checksums_but_no_triggers_or_format_change(node):
    before = schema_of(node)
    with contextlib.closing(StateReader(node.layouts[STORAGE])) as reader:
        rows, head = reader.read(export), reader.read(read_head)

    with opened(node) as store:
        assert store.export() == rows
        assert store.read("testing", format_of) == 2
        assert (store.trust, store.totals()) == (Trust.CONFIRMED, [head[:2]])
    check_file(node.path(STORAGE))

    added = schema_of(node) - before
    assert {("table", "users"), ("table", "backlog"), ("index", "lfs_files_by_oid")} <= added
    assert ("index", "removed_packs_by_digest") not in added
    assert "trigger" not in dict(added)

    change_rows(node.path(STORAGE), "INSERT INTO access_unused VALUES (1)")
    with pytest.raises(DamagedState, match="table access_unused"):
        check_file(node.path(STORAGE))


def test_reader_sees_missing_tables_as_empty_without_writing_and_later_sees_their_new_rows(node):
    layout, content = node.layouts[STORAGE], node.path(STORAGE).read_bytes()
    with (
        contextlib.closing(StateReader(layout)) as reader,
        contextlib.closing(NonblockingReader(layout)) as nonblocking,
    ):
        assert reader.read(lfs_files) == 0
        assert nonblocking.version() is not None
        assert nonblocking.read(lfs_files) is None  # its callers then ask the other reader
        with pytest.raises(FatalError, match="readonly"):
            reader.read(lambda state: state.execute("DELETE FROM lfs_files"))
        assert reader.read(lfs_files) == 0
        assert node.path(STORAGE).read_bytes() == content
        assert not node.path(STORAGE).with_suffix(".sqlite3-wal").read_bytes()

        with opened(node) as store:
            store.apply_batch([node.storage(adding(b"file"))], Files())
        assert reader.read(lfs_files) == 1
        assert nonblocking.version() is not None
        assert nonblocking.read(lfs_files) == 1


def test_archiver_reads_and_copies_a_state_that_still_lacks_the_new_tables(node, tmp_path):
    archiver = OwnNode(node.folder / "no-core", node.folder, DiskReserve(node.folder, 0))
    assert archiver.read(STORAGE, lfs_files) == 0
    assert archiver.copy_state(STORAGE, tmp_path / "copy") == 1
    assert ("table", "lfs_files") not in schema_of(node)


def test_scratch_copy_of_an_older_state_gets_the_missing_tables_and_passes_its_checks(
    node, tmp_path
):
    shutil.copy(node.path(STORAGE), tmp_path / "copy")
    with contextlib.closing(ScratchState(tmp_path / "copy")) as scratch:
        assert lfs_files(scratch.state) == 0
    check_file(tmp_path / "copy")


def test_full_disk_while_adding_tables_leaves_the_state_unchanged(node, monkeypatch):
    before, spare_pages = schema_of(node), itertools.count(0, 20)

    def connect_full(path):
        connection = connect_writer(path)
        (pages,) = connection.execute("PRAGMA page_count").fetchone()
        connection.execute(f"PRAGMA max_page_count={pages + next(spare_pages)}")
        return connection

    monkeypatch.setattr(store_module, "connect_writer", connect_full)
    for _ in range(3):
        with pytest.raises(FatalError) as raised:
            opened(node)
        assert raised.value.exit_code == FatalError.EXIT_NO_SPACE
        assert schema_of(node) == before
        check_file(node.path(STORAGE))

    monkeypatch.undo()
    node.apply()


def test_spare_space_is_released_to_create_the_tables_on_a_full_disk(node, monkeypatch):
    connection = connect_writer(node.path(STORAGE))
    connection.execute("PRAGMA max_page_count=1")  # SQLite raises it to the current size
    monkeypatch.setattr(store_module, "connect_writer", lambda path: connection)
    monkeypatch.setattr(
        store_module, "reclaim_space", lambda _: connection.execute("PRAGMA max_page_count=999")
    )
    with opened(node) as store:
        assert store.read("testing", lfs_files) == 0


def test_crash_while_adding_tables_leaves_the_state_unchanged(node):
    before, path = schema_of(node), node.path(STORAGE)
    killed = subprocess.run([sys.executable, "-c", KILLED_HALFWAY, path], check=False)
    assert killed.returncode == 9
    assert path.with_suffix(".sqlite3-wal").stat().st_size

    assert schema_of(node) == before
    node.apply()


@pytest.mark.parametrize("table", ["lfs_files", "backlog"], ids=["in use", "created early"])
def test_dropped_table_is_reported_as_damage(node, table):
    node.storage(adding(b"file"))
    node.apply()
    run(node, f"DROP TABLE {table}")

    with pytest.raises(DamagedState, match="schema"):
        opened(node)
    assert ("table", table) not in schema_of(node)


def test_lost_table_is_not_recreated_empty_even_without_checksums(node):
    node.storage(adding(b"file"))
    node.apply()
    with contextlib.closing(connect_writer(node.path(STORAGE))) as state:
        drop_sums(state)
        state.execute("DROP TABLE lfs_totals")

    with contextlib.closing(ScratchState(node.path(STORAGE))):
        assert ("table", "lfs_totals") not in schema_of(node)
    with (
        contextlib.closing(StateReader(node.layouts[STORAGE])) as reader,
        pytest.raises(FatalError, match="no such table"),
    ):
        reader.read(lfs_files)


def test_altered_schema_is_still_reported_as_damage_after_missing_tables_are_added(node):
    run(node, "ALTER TABLE refs RENAME COLUMN oid TO oie")
    ScratchState(node.path(STORAGE)).close()
    with pytest.raises(DamagedState, match="schema"):
        check_file(node.path(STORAGE))


@pytest.mark.parametrize("can_grow", [True, False])
def test_state_of_a_stopped_node_is_read_completely_and_stays_unchanged(node, tmp_path, can_grow):
    node.storage(transaction(update("refs/heads/late", 2)))
    node.write_journal()
    if not can_grow:  # the header now counts free pages that do not exist
        flip_bit(node.path(STORAGE), 32, 6)
        flip_bit(node.path(STORAGE), 39, 0)
    content = node.path(STORAGE).read_bytes()

    with contextlib.ExitStack() as stack:
        disk = StoppedDisk(node.folder, [STORAGE], tmp_path / "scratch", stack)
        state = disk.state(STORAGE)
        assert b"refs/heads/late".hex().encode() in export(state)
        assert bool(state.execute("SELECT 1 FROM temp.sqlite_master").fetchall()) != can_grow
        assert len(disk.faults) == (0 if can_grow else 1)
    assert node.path(STORAGE).read_bytes() == content


def test_an_older_state_is_salvaged_whole_and_keeps_its_format(node):
    change_rows(node.path(STORAGE), "UPDATE local_sums SET sum = x'' WHERE name = 'refs'")
    assert node.accept() == ""
    assert node.path(STORAGE).name == "state.2.sqlite3"
    assert node.rows(STORAGE, "SELECT name FROM refs") == {(b"refs/heads/main",)}
    assert node.rows(STORAGE, "PRAGMA user_version") == {(2,)}


def test_wrong_format_number_does_not_disable_access_rules():
    with Machine(DIRECTORY) as directory:
        assert not uses_access(directory.connection)
        rule = {"kind": "rule", "scope": "/", "name": "*", "record": b"\x08\x01"}
        directory.apply(ChangeAccess(set_policy=rule))
        directory.connection.execute("PRAGMA user_version=2")
        assert uses_access(directory.connection)
