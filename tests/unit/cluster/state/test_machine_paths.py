"""State format 5: what the directory records of renames, from when, and until when."""

import json

import pytest
from support.state.state_log import Machine

from quorepo.cluster.state.lookups import paths
from quorepo.cluster.state.machine.schema.recovery import uses_access
from quorepo.internal.v1 import log_pb2

DAY_MS = 86_400_000


@pytest.fixture
def directory():
    with Machine(0) as directory:
        directory.apply(log_pb2.RaiseLevel(level=7))
        directory.apply(log_pb2.ReservePath(path="a", repository_id="r1", group=1))
        yield directory


def rename(directory, old, new, key="r1"):
    directory.apply(log_pb2.RenamePath(path=old, new_path=new, repository_id=key))


def rows(directory, table):
    lines = map(json.loads, directory.export().splitlines())
    return [line[1:] for line in lines if line[0] == table]


def test_raising_the_feature_level_to_7_migrates_the_state_and_starts_recording_former_paths():
    with Machine(0) as directory:
        directory.apply(log_pb2.RaiseLevel(level=6))
        directory.apply(log_pb2.ReservePath(path="a", repository_id="r1", group=1))
        rename(directory, "a", "b")
        assert directory.connection.execute("PRAGMA user_version").fetchone() == (2,)
        for _ in range(2):
            directory.apply(log_pb2.RaiseLevel(level=7))
        assert directory.connection.execute("PRAGMA user_version").fetchone() == (5,)
        assert not uses_access(directory.connection)
        rename(directory, "b", "c")
        assert rows(directory, "old_paths") == [["b", "r1"]]


def test_a_former_path_resolves_to_the_repository_last_renamed_from_it(directory):
    rename(directory, "a", "b")
    rename(directory, "b", "a")
    assert paths.renamed_from(directory.connection, "a") is None
    assert paths.renamed_from(directory.connection, "b") == ("a", "r1")
    directory.apply(log_pb2.ReservePath(path="b", repository_id="r2", group=1))
    rename(directory, "b", "c", "r2")
    assert paths.renamed_from(directory.connection, "b") == ("c", "r2")


def test_former_path_can_be_reserved_only_by_naming_the_repository_that_left_it(directory):
    rename(directory, "a", "b")

    def reserve(**fence):
        command = log_pb2.ReservePath(path="a", repository_id="r2", group=1, **fence)
        return directory.apply(command).result

    for other in ("", "r3"):
        assert reserve(moved_id=other).rejection.reason == log_pb2.REJECTION_REASON_REVERIFY
    assert reserve(moved_id="r1").path.created
    assert reserve(moved_id="").path.repository_id == "r2"  # it is no longer free


def test_no_former_path_is_kept_for_a_temporary_import_path_or_a_deletion_at_an_old_level(
    directory,
):
    directory.apply(log_pb2.ReservePath(path=".importing/x", repository_id="r2", group=1))
    rename(directory, ".importing/x", "imported", "r2")
    rename(directory, "a", "b")
    assert rows(directory, "old_paths") == [["a", "r1"]]
    directory.apply(log_pb2.ReleasePath(path="b", repository_id="r1"))
    assert rows(directory, "old_paths") == []


@pytest.mark.parametrize(("level", "is_kept"), [(17, False), (18, True)])
@pytest.mark.parametrize("is_released", [True, False])
def test_a_deletion_keeps_the_former_paths_from_level_18(directory, level, is_kept, is_released):
    directory.apply(log_pb2.RaiseLevel(level=level))
    rename(directory, "a", "b")
    if is_released:
        directory.apply(log_pb2.ReleasePath(path="b", repository_id="r1"))
        assert paths.renamed_from(directory.connection, "a") == (("", "r1") if is_kept else None)

    directory.apply(log_pb2.ReservePath(path="c", repository_id="r1", group=1, tombstone=3))
    assert paths.renamed_from(directory.connection, "a") == (("c", "r1") if is_kept else None)


def test_undelete_to_a_new_path_records_the_release_of_the_still_reserved_old_path(directory):
    directory.apply(log_pb2.ReservePath(path="b", repository_id="r1", group=1, tombstone=3))
    assert paths.release_after(directory.connection, "r1", 2).old_path == "a"


def test_history_truncation_deletes_old_renames_but_keeps_former_paths(directory):
    rename(directory, "a", "b")
    ((index, *_),) = rows(directory, "path_changes")
    directory.log.now_ms += 10 * DAY_MS
    rename(directory, "b", "c")
    directory.apply(log_pb2.CutHistory(before_ms=2**62))
    assert [row[-2:] for row in rows(directory, "path_changes")] == [["b", "c"]]
    assert rows(directory, "renames_cut") == [[1, index]]
    assert paths.renamed_from(directory.connection, "a") == ("c", "r1")


def test_history_truncation_removes_a_path_release_without_noting_that_renames_were_removed(
    directory,
):
    directory.apply(log_pb2.ReleasePath(path="a", repository_id="r1"))
    assert rows(directory, "path_changes")
    directory.log.now_ms += 10 * DAY_MS
    directory.apply(log_pb2.CutHistory(before_ms=2**62))
    assert rows(directory, "path_changes") == rows(directory, "renames_cut") == []
