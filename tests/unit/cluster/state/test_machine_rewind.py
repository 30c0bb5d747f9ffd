"""What setting log time back does to a state."""

import pytest
from support.state.state_log import REPOSITORY, Machine, result_of, transaction, update

from quorepo.cluster.state.database import FORMAT_VERSION
from quorepo.cluster.state.lookups.rewinds import last_trusted_ms
from quorepo.cluster.state.lookups.undo import log_time_ms
from quorepo.cluster.state.machine.apply import apply_entries
from quorepo.cluster.state.machine.lookups.credentials import login_period
from quorepo.cluster.state.machine.rewind import _PAST
from quorepo.cluster.state.machine.schema.migrations import migrate
from quorepo.internal.v1 import log_pb2
from quorepo.internal.v1.access_pb2 import ChangeAccess

HOUR = 3_600_000
YEAR = 365 * 24 * HOUR
EXPIRED = log_pb2.REJECTION_REASON_REQUEST_EXPIRED
PUSH = transaction(update("refs/heads/main", 1, any_old=True))


@pytest.fixture
def machine():
    with Machine() as made:
        made.apply(PUSH)
        yield made
        with Machine() as replica:  # all entries in one batch
            apply_entries(replica.connection, made.log.entries)
            assert replica.export() == made.export()


def step(machine, ms):
    machine.log.now_ms += ms
    machine.apply_entry(machine.log.noop())


def rewind(machine, **fields):
    return machine.rejection(
        log_pb2.RewindTime(**{"number": 1, "to_ms": machine.log.now_ms, **fields})
    )


def test_log_time_is_rewound_once_after_a_clock_jump_and_only_to_the_majoritys_time(machine):
    step(machine, YEAR)
    machine.apply(log_pb2.CreateRepository(repository_id="new", object_format=1, end={"in_ms": 9}))
    step(machine, -YEAR)
    for wrong_ms in (machine.log.now_ms - HOUR, 2**63 - 1, -(2**63)):
        assert rewind(machine, to_ms=wrong_ms) == log_pb2.REJECTION_REASON_NOT_DUE
    assert machine.rejection(PUSH) == EXPIRED
    now_ms = machine.log.now_ms
    assert not rewind(machine)
    assert not machine.rejection(PUSH)
    assert machine.repository("new")["created_ms"] == now_ms
    assert machine.connection.execute("SELECT end_ms FROM ends").fetchone() == (now_ms + 9,)
    step(machine, YEAR)
    step(machine, -YEAR)
    assert not rewind(machine)  # a late duplicate
    assert log_time_ms(machine.connection) > now_ms + YEAR


@pytest.mark.parametrize("jump_ms", [5 * HOUR, YEAR])
def test_retried_request_is_not_applied_twice_after_log_time_is_rewound(machine, jump_ms):
    seen = {}
    for request, step_ms in enumerate((0, jump_ms, 3 * HOUR)):
        step(machine, step_ms)
        seen[request] = machine.log.now_ms
        last = result_of(machine.apply(PUSH, request=request))
        machine.push(update("refs/heads/main", 2, any_old=True))
    step(machine, -jump_ms)
    rewind(machine)
    for step_ms in (0, jump_ms - 3 * HOUR):
        step(machine, step_ms)
        for request in (0, 1):
            assert machine.rejection(PUSH, request=request, first_seen_ms=seen[request]) == EXPIRED
        assert result_of(machine.apply(PUSH, request=2, first_seen_ms=seen[2])) == last
    assert machine.refs() == {"main": 2}


@pytest.mark.parametrize("lead_ms", [0, HOUR])
def test_refused_request_is_not_applied_when_retried_after_a_rewind(machine, lead_ms):
    stale, seen_ms = transaction(update("refs/heads/main", 3, old=2)), machine.log.now_ms + lead_ms
    machine.apply(stale, request=1, first_seen_ms=seen_ms)
    step(machine, YEAR)
    step(machine, -YEAR)
    rewind(machine)
    assert machine.rejection(stale, request=1, first_seen_ms=seen_ms) == EXPIRED


def test_short_rewind_does_not_expire_requests_within_the_retry_window(machine):
    step(machine, HOUR)
    step(machine, -HOUR)
    rewind(machine)
    assert not machine.rejection(PUSH, first_seen_ms=machine.log.now_ms - HOUR // 2)


@pytest.mark.parametrize("story", ["intact", "not proven", "cut", "purged"])
def test_rewind_allows_an_undelete_again_only_if_all_data_remains(machine, story):
    machine.apply(log_pb2.DeleteRepository(repository_id=REPOSITORY, retention_ms=HOUR))
    step(machine, YEAR)
    if story == "cut":
        machine.apply(log_pb2.CutHistory(before_ms=machine.log.now_ms))
    if story == "purged":
        machine.apply(log_pb2.PurgeRepository(repository_id=REPOSITORY))
    step(machine, -YEAR)
    rewind(machine, intact=[REPOSITORY] * (story != "not proven"))
    refusal = machine.rejection(log_pb2.UndeleteRepository(repository_id=REPOSITORY))
    assert refusal == (0 if story == "intact" else log_pb2.REJECTION_REASON_RETENTION_OVER)


def test_rewind_restarts_the_retention_of_a_deletion_made_during_a_clock_jump(machine):
    step(machine, YEAR)
    machine.apply(log_pb2.DeleteRepository(repository_id=REPOSITORY, retention_ms=HOUR))
    step(machine, -YEAR)
    rewind(machine)
    assert machine.repository()["purge_ms"] == log_time_ms(machine.connection) + HOUR


def test_last_log_time_before_a_clock_jump_is_still_found_after_hours_of_further_writes(machine):
    before_ms = log_time_ms(machine.connection)
    for step_ms in (5 * HOUR, *[HOUR] * 8):
        step(machine, step_ms)
        machine.push(update("refs/heads/main", machine.log.now_ms, any_old=True))
    assert last_trusted_ms(machine.connection, machine.log.now_ms - 5 * HOUR) == before_ms


def test_login_period_begun_during_a_clock_jump_starts_at_the_new_log_time_after_a_rewind():
    token = {"user": "alice", "kind": "token", "digest": b"a" * 32, "expires_ms": 1}
    with Machine(0) as machine:
        machine.apply(log_pb2.RaiseLevel(level=14))
        machine.apply(ChangeAccess(add_user={"token": token}))
        step(machine, YEAR)
        machine.apply(ChangeAccess(add_credential={**token, "digest": b"b" * 32}))
        step(machine, -YEAR)
        rewind(machine)
        [period] = login_period(machine.connection, "alice")
        assert period.since_ms == log_time_ms(machine.connection)


def test_every_time_column_is_rewound_or_a_listed_exception():
    with Machine() as machine:
        migrate(machine.connection, FORMAT_VERSION)
        columns = machine.connection.execute(
            "SELECT t.name, c.name FROM sqlite_schema t, pragma_table_info(t.name) c"
            " WHERE c.name GLOB '*_ms'"
        ).fetchall()
    others = {f"{t}.{c}" for t, c in columns if c not in _PAST.get(t, ())}
    assert others == {
        # by statements of their own
        *("position.log_time_ms", "transactions.time_ms", "repositories.purge_ms", "ends.end_ms"),
        *("revocations.revoked_ms", "join_tokens.expires_ms"),
        # kept on purpose
        *("requests.age_ms", "users.created_ms", "credentials.expires_ms", "landing_turns.turn_ms"),
    }
