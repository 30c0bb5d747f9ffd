"""The fixes of an accepted state change what apply would fail on, and nothing else."""

import pytest
from support.state.state_log import Machine, update

from quorepo.cluster.repair.consistency import make_consistent
from quorepo.cluster.state.levels import LEVEL
from quorepo.cluster.state.machine.schema.migrations import NEWEST_FORMAT, migrate
from quorepo.cluster.state.machine.schema.policy_kinds import (
    ACTOR_LABEL,
    REWIND,
    VALID_SINCE,
    WEBHOOK,
)
from quorepo.internal.v1 import log_pb2
from quorepo.storage.errors import DamagedState

FIRST_REWIND = log_pb2.Rewind(number=1).SerializeToString()


@pytest.fixture
def state():
    with Machine() as machine:
        machine.push(update("refs/heads/main", 1))
        migrate(machine.connection, NEWEST_FORMAT)
        yield machine.connection


def values(state, query):
    return [value for (value,) in state.execute(query)]


@pytest.mark.parametrize("number", range(2, NEWEST_FORMAT + 1))
def test_a_sound_state_of_any_format_needs_no_fix(number):
    with Machine() as machine:
        machine.push(update("refs/heads/main", 1))
        migrate(machine.connection, number)

        assert make_consistent(machine.connection, ()) == []


def test_a_state_that_has_lost_the_id_of_its_tier_is_refused(state):
    state.execute("INSERT INTO stored VALUES (zeroblob(32), zeroblob(32), 1, 1)")

    with pytest.raises(DamagedState, match="tier"):
        make_consistent(state, ())


@pytest.mark.parametrize(("suspect", "level"), [("cluster_level", LEVEL), ("users", LEVEL + 1)])
def test_repair_lowers_an_unknown_feature_level_only_if_its_row_may_be_damaged(
    state, suspect, level
):
    state.execute("INSERT INTO cluster_level VALUES (1, ?, 1, 0)", (LEVEL + 1,))

    make_consistent(state, [suspect])

    assert values(state, "SELECT level FROM cluster_level") == [level]


@pytest.mark.parametrize("result", [b"", b"\xff"])
def test_repair_replaces_a_malformed_request_result_with_a_rejection_as_expired(state, result):
    state.execute("UPDATE requests SET result = ?", (result,))

    make_consistent(state, ())

    [fixed] = map(log_pb2.Result.FromString, values(state, "SELECT result FROM requests"))
    assert fixed.rejection.reason == log_pb2.REJECTION_REASON_REQUEST_EXPIRED


@pytest.mark.parametrize(
    ("kind", "name", "record", "is_kept"),
    [
        (VALID_SINCE, "ann", b"1700", True),
        (VALID_SINCE, "ann", b"17p0", False),
        (WEBHOOK, "hook", b"", True),
        (WEBHOOK, "hook", b"\xff", False),
        (REWIND, "0000000001", FIRST_REWIND, True),
        (REWIND, "0000000002", FIRST_REWIND, False),
        (ACTOR_LABEL, "ann", b"\xff", True),
    ],
)
def test_repair_removes_a_policy_row_only_if_the_state_machine_would_fail_to_parse_it(
    state, kind, name, record, is_kept
):
    state.execute("INSERT INTO policies VALUES (?, '/', ?, ?)", (kind, name, record))

    fixes = make_consistent(state, ())

    assert values(state, "SELECT name FROM policies") == [name] * is_kept
    assert [fix.names for fix in fixes] == ([] if is_kept else [[f"{kind} {name}"]])


@pytest.mark.parametrize(
    ("table", "row"),
    [
        ("configurations", "2, 0, x''"),
        ("incarnations", "(SELECT repository_id FROM repositories), 1, 1"),
        ("lfs_files", "(SELECT repository_id FROM repositories), x'00', 1, 1"),
        ("refs", "'unknown', x'00', zeroblob(20)"),
    ],
    ids=["a future entry", "the end of the current timeline", "a short digest", "no repository"],
)
def test_consistency_repair_removes_an_invalid_row_from_its_state_table(state, table, row):
    before = state.execute(f"SELECT * FROM {table}").fetchall()
    state.execute(f"INSERT INTO {table} VALUES ({row})")

    assert make_consistent(state, ())

    assert state.execute(f"SELECT * FROM {table}").fetchall() == before
