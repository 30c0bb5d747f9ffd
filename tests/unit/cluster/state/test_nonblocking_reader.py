"""A look that never waits: it sees what a reader sees, and tells when nothing changed."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from support.state.state_log import REPOSITORY, Log, RecordingFiles, transaction, update

from quorepo.cluster.state.changes import Changes
from quorepo.cluster.state.generations import install, state_path
from quorepo.cluster.state.nonblocking_reader import NonblockingReader
from quorepo.cluster.state.reader import StateReader
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.wrong_disk import record_wrong_disk
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.reads.nonblocking_reads import Found, NonblockingReads
from quorepo.storage.disk.layout import GroupLayout

MAIN = "refs/heads/main"


class Writer:
    """A store and its log."""

    def __init__(self, layout: GroupLayout) -> None:
        self.store = StateStore.open(layout)
        self._log = Log(self.store.group)

    def apply(self, body: object) -> None:
        self.store.apply_batch([self._log.command(body)], RecordingFiles())  # type: ignore[arg-type]


@pytest.fixture
def glance(layout: GroupLayout) -> Iterator[NonblockingReader]:
    glance = NonblockingReader(layout)
    yield glance
    glance.close()


@pytest.fixture
def writer(layout: GroupLayout) -> Iterator[Writer]:
    writer = Writer(layout)
    yield writer
    writer.store.close()


def reserve(path: str, repository: str = REPOSITORY) -> log_pb2.ReservePath:
    return log_pb2.ReservePath(path=path, repository_id=repository, group=1)


def test_reads_return_none_before_a_state_exists(glance: NonblockingReader) -> None:
    assert glance.version() is None
    assert glance.repository(REPOSITORY) is None


def test_a_closed_reader_opens_no_file_again(writer, glance):
    assert glance.version() is not None
    glance.close()
    assert glance.version() is None


def test_version_changes_with_every_commit_and_not_between_commits(
    writer: Writer, glance: NonblockingReader, reader: StateReader
) -> None:
    writer.apply(transaction(update(MAIN, 1)))
    seen = []
    for number in range(2, 6):
        moment = glance.version()
        assert moment is not None
        assert glance.version() == moment
        assert glance.repository(REPOSITORY) == reader.repository(REPOSITORY)
        seen.append(moment)
        writer.apply(transaction(update(MAIN, number, number - 1)))
    assert len(set(seen)) == len(seen)
    assert glance.version() not in seen


def test_ref_snapshot_is_none_above_the_ref_limit_or_after_deletion(
    writer: Writer, glance: NonblockingReader, reader: StateReader
) -> None:
    writer.apply(transaction(update(MAIN, 1), update("refs/heads/other", 2)))
    assert glance.version() is not None
    assert glance.snapshot(REPOSITORY, refs_max=2) == reader.snapshot(REPOSITORY)
    assert glance.snapshot(REPOSITORY, refs_max=1) is None
    writer.apply(transaction(update(MAIN, 3, 1)))  # no transaction was left open
    assert glance.snapshot(REPOSITORY, refs_max=2) == reader.snapshot(REPOSITORY)
    writer.apply(log_pb2.DeleteRepository(repository_id=REPOSITORY))
    assert glance.snapshot(REPOSITORY, refs_max=2) is None


def test_reader_switches_to_a_newly_installed_generation(
    writer: Writer, glance: NonblockingReader, layout: GroupLayout
) -> None:
    writer.apply(transaction(update(MAIN, 1)))
    copy = layout.state_dir / "copy.sqlite3"
    writer.store.copy_to(copy)
    writer.apply(transaction(update(MAIN, 2, 1)))
    before, old = glance.version(), glance.repository(REPOSITORY)
    assert old is not None
    assert old.counter == 2
    assert install(layout, 1, copy) == 2
    assert glance.version() not in (None, before)
    new = glance.repository(REPOSITORY)
    assert new is not None
    assert new.counter == 1


def test_read_returns_none_for_a_damaged_current_file_missing_state_or_wrong_disk(
    writer: Writer, glance: NonblockingReader, layout: GroupLayout
) -> None:
    writer.apply(transaction(update(MAIN, 1)))
    assert glance.version() is not None
    (layout.state_dir / "CURRENT").write_bytes(b"rubbish\n")
    assert glance.version() is None
    (layout.state_dir / "CURRENT").write_bytes(b"state.7.sqlite3\n")
    assert glance.version() is None
    assert not state_path(layout, 7).exists()
    (layout.state_dir / "CURRENT").write_bytes(b"state.1.sqlite3\n")
    moment = glance.version()
    assert moment is not None
    record_wrong_disk(layout.data_dir, "older-start", "an old copy", "n2")
    assert glance.version() is None


def test_a_path_stays_cached_until_the_change_counter_advances(
    layout: GroupLayout, writer: Writer, tmp_path: Path
) -> None:
    directory_layout = GroupLayout(layout.data_dir, 0)
    directory_layout.create()
    directory = Writer(directory_layout)
    with (tmp_path / "changes").open("w+b") as file:
        core, edge = Changes(file.fileno()), Changes(file.fileno())
    asked = NonblockingReads(
        {0: NonblockingReader(directory_layout), 1: NonblockingReader(layout)}, directory=0
    )
    told = NonblockingReads(
        {0: NonblockingReader(directory_layout), 1: NonblockingReader(layout)},
        directory=0,
        changes=edge,
    )
    directory.apply(reserve("a/b"))
    assert told.lookup("a/b") is None
    writer.apply(transaction(update(MAIN, 1)))  # what is not there is asked for every time
    for number in range(2, 5):
        found = told.lookup("a/b")
        assert found == asked.lookup("a/b")
        writer.apply(transaction(update(MAIN, number, number - 1)))
        assert told.lookup("a/b") is found  # nobody was told of it yet
        core.increment()
    record_wrong_disk(layout.data_dir, "older-start", "an old copy", "n2")
    core.increment()
    assert told.lookup("a/b") is None
    for glances in (asked, told):
        glances.close()
    directory.store.close()


def test_path_lookup_follows_changes_of_the_directory_and_the_storage_group(
    layout: GroupLayout, writer: Writer
) -> None:
    directory_layout = GroupLayout(layout.data_dir, 0)
    directory_layout.create()
    directory = Writer(directory_layout)
    glances = NonblockingReads(
        {0: NonblockingReader(directory_layout), 1: NonblockingReader(layout)}, directory=0
    )
    assert glances.lookup("a/b") is None
    directory.apply(reserve("a/b"))
    assert glances.lookup("a/b") is None  # reserved, and no repository yet
    writer.apply(transaction(update(MAIN, 1)))
    first = glances.lookup("a/b")
    assert isinstance(first, Found)
    assert glances.lookup("a/b") is first
    directory.apply(reserve("other", "another"))  # changes nothing here
    again = glances.lookup("a/b")
    assert again is not None
    assert again.row is first.row
    writer.apply(transaction(update(MAIN, 2, 1)))
    moved = glances.lookup("a/b")
    assert moved is not None
    assert moved.row.counter == 2
    writer.apply(log_pb2.DeleteRepository(repository_id=REPOSITORY))
    assert glances.lookup("a/b") is None
    directory.apply(log_pb2.ReleasePath(path="a/b", repository_id=REPOSITORY))
    assert glances.lookup("a/b") is None
    glances.close()
    directory.store.close()


def test_path_lookup_returns_none_if_the_storage_groups_state_is_unreadable(
    layout: GroupLayout, writer: Writer, glance: NonblockingReader
) -> None:
    directory_layout = GroupLayout(layout.data_dir, 0)
    directory_layout.create()
    directory = Writer(directory_layout)
    directory.apply(reserve("a/b"))
    writer.apply(transaction(update(MAIN, 1)))
    paths = NonblockingReader(directory_layout)
    assert NonblockingReads({0: paths}, directory=0).lookup("a/b") is None

    reads = NonblockingReads({0: paths, 1: glance}, directory=0)
    assert reads.lookup("a/b") is not None
    glance.close()
    assert reads.lookup("a/b") is None  # although it was cached

    reads.close()
    directory.store.close()
