"""Each check finds its own kind of damage, and a lookup checks no more than it must."""

import contextlib
import sqlite3
from types import SimpleNamespace

import pytest
from support.state.state_log import REPOSITORY, Log, Machine, RecordingFiles, transaction, update
from support.state.summed_state import opened, with_sums

from quorepo.cluster.state.database import connect_reader, connect_writer, finding_damage
from quorepo.cluster.state.machine.schema.migrations import NEWEST_FORMAT, migrate
from quorepo.cluster.state.machine.schema.row_checks import (
    check_each,
    check_history,
    check_holders,
    check_indexed,
    check_page,
    check_rows,
    check_span,
)
from quorepo.cluster.state.sums import checks, writer
from quorepo.cluster.state.sums import connection as connection_module
from quorepo.cluster.state.sums.checks import check_everything, check_head, check_piece, check_total
from quorepo.cluster.state.sums.connection import SUSPECT_FILE
from quorepo.cluster.state.sums.head import Trust, drop_sums
from quorepo.cluster.state.sums.tables import encode_row, summed_tables
from quorepo.internal.v1 import log_pb2
from quorepo.storage.errors import DamagedState

PATHS = summed_tables()["paths"]
FILE = bytes(32)
OF_PATH = "WHERE name = 'paths' AND key1 = "


@pytest.fixture(scope="module")
def content():
    """A state in which each row has a range, with the paths `a` to `e` and an LFS file."""
    with Machine() as machine:
        machine.push(update("refs/heads/main", 1), repository_id="r")
        migrate(machine.connection, NEWEST_FORMAT)
        machine.connection.executemany("INSERT INTO paths VALUES (?1, ?1, 1, 0)", "abcde")
        machine.connection.executescript(
            "INSERT INTO lfs_files VALUES ('r', zeroblob(32), 1, 1);"
            "INSERT INTO removed_lfs_files VALUES ('r', zeroblob(32), 1, 1);"
            "INSERT INTO purged VALUES ('r', 1, 1, '')"
        )
        return with_sums(machine.connection)


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=1.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(connection_module, "time", clock)
    return clock


@pytest.fixture
def state(content, clock, tmp_path):
    with opened(content) as state:
        state.state_dir = tmp_path
        yield state


def spoil(state, path):
    state.execute("UPDATE paths SET group_id = 2 WHERE path = ?", (path,))


def is_refused(check, *arguments):
    try:
        check(*arguments)
    except DamagedState:
        return True
    return False


def is_reported(state):
    return (state.state_dir / SUSPECT_FILE).exists()


def tags(count):
    return transaction(*(update(f"refs/tags/{number}", 1) for number in range(count)))


@pytest.mark.parametrize(
    ("script", "check"),
    [
        ("PRAGMA application_id=1", check_head),
        ("UPDATE position SET applied_term = 7", check_head),
        ("UPDATE local_sums_head SET applied_index = 7", check_head),
        ("UPDATE local_sums_head SET total = zeroblob(8)", check_total),
        ("PRAGMA ignore_check_constraints=ON; UPDATE local SET singleton = 2;"
         " PRAGMA ignore_check_constraints=OFF", check_everything),
        ("DELETE FROM paths", check_everything),
    ],
)  # fmt: skip
def test_each_kind_of_damage_is_found_by_its_own_check_and_the_full_check(state, script, check):
    check_everything(state)
    state.executescript(script)

    assert is_refused(check, state)
    assert is_refused(check_everything, state)


def test_state_without_checksums_passes_all_checks(state):
    drop_sums(state)

    for check in (check_head, check_total, check_everything):
        check(state)
    check_rows(state, "paths", "c")


@pytest.mark.parametrize(
    ("script", "path"),
    [
        ("DELETE FROM local_sums WHERE name = 'paths'", "c"),
        (f"DELETE FROM local_sums {OF_PATH} ''", "a"),
        (f"UPDATE local_sums SET key1 = 7 {OF_PATH} ''", "a"),
        (f"UPDATE local_sums SET key1 = x'65' {OF_PATH} 'e'", "d"),
        (f"UPDATE local_sums SET key3 = 1 {OF_PATH} 'c'; DELETE FROM paths WHERE path = 'c'", "c"),
        ("PRAGMA application_id=1; DELETE FROM paths", "c"),
    ],
    ids=["no range", "no first range", "its start", "its end", "its padding", "the schema"],
)
def test_damaged_checksums_fail_a_lookup_instead_of_disabling_its_check(state, script, path):
    state.executescript(script)

    assert is_refused(check_rows, state, "paths", path)
    assert is_reported(state)


def test_checksum_search_that_returns_the_wrong_range_is_reported_as_damage(state, monkeypatch):
    def execute(query, values):
        return state.execute(query, [""] if "local_sums" in query else values)

    monkeypatch.setattr(checks, "_PIECE_BYTES", 1)

    assert is_refused(check_piece, SimpleNamespace(execute=execute), PATHS, ("d",), ())


def test_only_a_large_table_is_checked_in_pieces_and_up_to_its_end(state, monkeypatch):
    assert check_piece(state, PATHS, (), ()) == (("",), None, True)

    monkeypatch.setattr(checks, "_PIECE_BYTES", 1)
    spoil(state, "e")

    assert check_piece(state, PATHS, (), ()) == (("",), ("b",), False)
    assert is_refused(check_rows, state, "paths")


def test_a_check_stops_reading_once_it_has_seen_too_many_rows(state, monkeypatch):
    state.executemany("INSERT INTO paths VALUES ('c' || ?, '', 1, 0)", zip(range(1000)))
    read = []
    monkeypatch.setattr(checks, "encode_row", lambda row: read.append(row) or encode_row(row))

    assert is_refused(check_rows, state, "paths", "c")
    assert len(read) < 500


@pytest.mark.parametrize(
    ("check", "arguments", "checked"),
    [
        (check_rows, ("paths", "c"), "c"),
        (check_each, ("paths", "db"), "bd"),
        (check_each, ("paths", "bc"), "bc"),
        (check_page, ("paths", "path", ("b",), 1), "bc"),
        (check_page, ("paths", "path", ("b",), -1), "bcde"),
        (check_indexed, ("paths_by_repository", "d"), "d"),
        (check_span, ("paths", ("d",), ("b",)), "d"),
    ],
)
def test_checked_lookup_fails_only_for_damage_in_the_key_ranges_that_it_reads(
    content, check, arguments, checked
):
    found = ""
    for path in "abcde":
        with opened(content) as state:
            spoil(state, path)
            found += path * is_refused(check, state, *arguments)

    assert found == checked


def test_key_of_the_wrong_type_causes_a_check_of_the_whole_table(state):
    check_rows(state, "paths", "a")
    spoil(state, "e")

    assert is_refused(check_rows, state, "paths", b"from a damaged row")


@pytest.mark.parametrize(
    ("index", "change", "is_checked"),
    [
        ("lfs_files_by_oid", "DELETE FROM lfs_files", True),
        ("lfs_files_by_oid", "UPDATE position SET log_time_ms = 7", True),
        ("lfs_files_by_oid", "UPDATE repositories SET deleted_ms = 7", True),
        ("lfs_files_by_oid", "DELETE FROM purged", True),
        ("removed_lfs_files_by_oid", "UPDATE removed_lfs_files SET removed_ms = 7", True),
        ("lfs_files_by_oid", "UPDATE lfs_files SET size = 7", False),
    ],
)
def test_file_reference_check_covers_only_rows_that_decide_whether_the_file_is_needed(
    state, index, change, is_checked
):
    state.execute(change)

    assert is_refused(check_holders, state, index, FILE) == is_checked


@pytest.mark.parametrize(("after", "is_checked"), [(0, True), (2**63 - 1, False)])
def test_lost_history_rows_are_detected_unless_the_read_starts_after_the_maximum_revision(
    state, after, is_checked
):
    state.execute("DELETE FROM transactions")

    assert is_refused(check_history, state, "transactions", "r", after) == is_checked


@pytest.mark.parametrize("first_lookup", [("c",), (), ("e",)])
def test_verified_key_range_is_not_checksummed_again_for_one_second(state, clock, first_lookup):
    check_rows(state, "paths", *first_lookup)
    path = (*first_lookup, "c")[0]
    spoil(state, path)

    clock.now_s += 0.5
    assert not is_refused(check_rows, state, "paths", f"{path}/in the same range")
    clock.now_s += 0.5
    assert is_refused(check_rows, state, "paths", *first_lookup)


def test_cache_of_checked_ranges_is_bounded(state, monkeypatch):
    monkeypatch.setattr(connection_module, "_SPANS_REMEMBERED_MAX", 3)

    check_each(state, "paths", "abcde")

    assert len(state._trusted_spans) <= 3


def test_lookups_are_not_checked_while_checksums_are_suspended(state):
    state.execute("UPDATE local_sums_head SET trust = ?", (Trust.SUSPENDED,))
    spoil(state, "c")

    check_rows(state, "paths", "c")

    assert not is_reported(state)


def test_writer_without_checksums_can_read_its_own_changes(store):
    with contextlib.closing(connect_writer(store.path)) as state:
        state.execute("INSERT INTO paths VALUES ('a', 'a', 1, 0)")
        check_rows(state, "paths", "a")


def test_lookup_passes_in_a_table_that_is_missing_or_newer_than_the_checksums():
    with Machine() as machine, opened(with_sums(machine.connection)) as state:
        check_rows(state, "users", "ann")
        migrate(state, NEWEST_FORMAT)
        check_rows(state, "grants", "ann")


def test_a_read_that_fails_for_another_cause_is_not_reported_as_damage(state, monkeypatch):
    def read_rows(*_):
        raise sqlite3.OperationalError("interrupted")

    monkeypatch.setattr(checks, "read_rows", read_rows)

    with pytest.raises(sqlite3.OperationalError):
        check_rows(state, "paths", "c")

    assert not is_reported(state)


def test_commit_during_a_check_is_not_reported_as_damage(store):
    entries = [Log().command(tags(1))]

    def commit_before_the_rows(statement):
        if "FROM refs" in statement and entries:
            store.apply_batch([entries.pop()], RecordingFiles())

    with contextlib.closing(connect_reader(store.path, 0)) as reader:
        reader.set_trace_callback(commit_before_the_rows)
        check_rows(reader, "refs", REPOSITORY)

        assert (store.applied_index, reader.in_transaction) == (1, False)


def test_refs_of_a_large_fork_are_not_checksummed_one_by_one(store, monkeypatch):
    log, summed = Log(), []
    store.apply_batch([log.command(tags(200))], RecordingFiles())
    monkeypatch.setattr(writer, "encode_row", lambda row: summed.append(row) or encode_row(row))

    fork = log_pb2.ForkRepository(repository_id="fork", source_id=REPOSITORY)
    store.apply_batch([log.command(fork)], RecordingFiles())

    assert 0 < len(summed) < 50
    store.read("checking", check_everything)


@pytest.mark.parametrize(("offset", "cause"), [(0, "not a database"), (47, "file format")])
def test_flipped_bit_in_the_header_is_reported_as_damage(content, offset, cause):
    damaged = bytearray(content)
    damaged[offset] ^= 0x10

    with pytest.raises(DamagedState, match=cause), finding_damage(), opened(damaged) as state:
        state.execute("SELECT * FROM paths")


def test_invalid_utf_8_is_reported_as_damage_without_quoting_the_text(state):
    with pytest.raises(DamagedState) as raised, finding_damage():
        state.execute("SELECT CAST('secret' || x'ff' AS TEXT) AS name").fetchall()

    assert "secret" not in str(raised.value)
