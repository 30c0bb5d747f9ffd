"""Request ids: a repeat gets the first answer, whatever happened since, until the window ends."""

from collections.abc import Iterator

import pytest
from support.state.state_log import (
    START_MS,
    Machine,
    command,
    pack,
    result_of,
    statuses,
    transaction,
    update,
)

from quorepo.cluster.state.machine.apply import FIRST_SEEN_AHEAD_MS_MAX, REQUEST_WINDOW_MS
from quorepo.internal.v1 import log_pb2

MAIN = "refs/heads/main"
EXPIRED = log_pb2.REJECTION_REASON_REQUEST_EXPIRED
HOUR_MS = 3_600_000


@pytest.fixture
def machine() -> Iterator[Machine]:
    with Machine() as machine:
        machine.apply_entry(machine.log.noop())
        yield machine


def kept(machine: Machine) -> int:
    count: int = machine.connection.execute("SELECT count(*) FROM requests").fetchone()[0]
    return count


def test_request_ids_are_kept_for_an_hour_even_with_a_clock_skew_of_an_hour(
    machine: Machine,
) -> None:
    assert REQUEST_WINDOW_MS >= HOUR_MS
    for number, skew_ms in enumerate((-HOUR_MS, HOUR_MS)):
        result = machine.push(update(f"refs/heads/{number}", 1))
        assert statuses(result) == ["ok"]
        body = transaction(update(f"refs/heads/skew{number}", 1))
        assert machine.rejection(body, first_seen_ms=machine.log.now_ms + skew_ms) == 0


def test_retry_gets_the_first_result_and_changes_nothing(machine: Machine) -> None:
    body = transaction(update(MAIN, 1), packs=[pack(1)])
    first = machine.apply(body, request=7, first_seen_ms=START_MS)
    machine.push(update(MAIN, 2, 1))
    before = machine.refs(), machine.repository()
    repeat = machine.apply(body, request=7, first_seen_ms=START_MS)
    assert repeat.result == first.result
    assert (repeat.promote, repeat.retire) == ((), ())
    assert (machine.refs(), machine.repository()) == before


def test_retry_of_a_rejected_request_gets_the_same_rejection(machine: Machine) -> None:
    missing = transaction(update(MAIN, 1), create=False)
    first = machine.apply(missing, request=7, first_seen_ms=START_MS)
    machine.push(update(MAIN, 1))
    assert machine.apply(missing, request=7, first_seen_ms=START_MS).result == first.result


def test_same_request_id_is_applied_once_per_repository(machine: Machine) -> None:
    for repository_id in ("a", "b"):
        body = transaction(update(MAIN, 1), repository_id=repository_id)
        assert result_of(machine.apply(body, request=7)).transaction.created


def test_push_rejected_because_of_a_prune_succeeds_when_reverified_with_the_same_request_id(
    machine: Machine,
) -> None:
    machine.push(update(MAIN, 1))
    machine.connection.execute("UPDATE repositories SET prune_epoch = 3")
    old = transaction(update(MAIN, 2, 1), prune_epoch=0)
    new = transaction(update(MAIN, 2, 1), prune_epoch=3)
    reverify = log_pb2.REJECTION_REASON_REVERIFY
    assert machine.rejection(old, request=7, first_seen_ms=START_MS) == reverify
    done = machine.apply(new, request=7, first_seen_ms=START_MS)
    assert statuses(result_of(done).transaction) == ["ok"]
    # A late duplicate of the first attempt learns what became of the request.
    late = machine.apply(old, request=7, first_seen_ms=START_MS)
    assert late.result == done.result


def test_new_request_older_than_the_retry_window_is_rejected_as_expired(machine: Machine) -> None:
    body = transaction(update(MAIN, 1))
    edge = machine.log.now_ms - REQUEST_WINDOW_MS
    assert machine.rejection(body, request=7, first_seen_ms=edge - 1) == EXPIRED
    assert machine.repository() == {}
    machine.log.now_ms = edge + REQUEST_WINDOW_MS
    assert machine.rejection(body, request=8, first_seen_ms=edge) == 0


def test_request_from_the_far_future_is_answered_as_expired(machine: Machine) -> None:
    body = transaction(update(MAIN, 1))
    limit = machine.log.now_ms + FIRST_SEEN_AHEAD_MS_MAX
    assert machine.rejection(body, request=7, first_seen_ms=limit + 1) == EXPIRED
    assert kept(machine) == 0


@pytest.mark.parametrize("ahead_ms", [0, HOUR_MS, FIRST_SEEN_AHEAD_MS_MAX])
def test_request_result_is_kept_until_a_retry_would_be_rejected_as_expired(
    machine: Machine, ahead_ms: int
) -> None:
    """Also when the clock of the node that saw the request first is ahead of log time."""
    first_seen_ms = machine.log.now_ms + ahead_ms
    body = transaction(update(MAIN, 1))
    first = machine.apply(body, request=7, first_seen_ms=first_seen_ms)
    machine.log.now_ms = first_seen_ms + REQUEST_WINDOW_MS
    machine.apply_entry(machine.log.noop())  # forgets what it may
    machine.log.now_ms = first_seen_ms + REQUEST_WINDOW_MS
    assert machine.apply(body, request=7, first_seen_ms=first_seen_ms).result == first.result
    machine.log.now_ms += 1
    machine.apply_entry(machine.log.noop())
    assert kept(machine) == 0
    assert machine.rejection(body, request=7, first_seen_ms=first_seen_ms) == EXPIRED


def test_result_is_kept_for_the_retry_window_after_it_was_applied(machine: Machine) -> None:
    """Also when the clock of the node that saw the request first is behind log time."""
    first_seen_ms = machine.log.now_ms - HOUR_MS
    body = transaction(update(MAIN, 1))
    applied_ms = machine.log.now_ms
    first = machine.apply(body, request=7, first_seen_ms=first_seen_ms)
    for _ in range(2):
        machine.log.now_ms = applied_ms + REQUEST_WINDOW_MS
        machine.apply_entry(machine.log.noop())
    machine.log.now_ms = applied_ms + REQUEST_WINDOW_MS
    assert machine.apply(body, request=7, first_seen_ms=first_seen_ms).result == first.result


def test_each_entry_deletes_at_most_eight_expired_results(machine: Machine) -> None:
    for number in range(50):
        machine.push(update(f"refs/heads/{number}", 1))
    machine.log.now_ms += REQUEST_WINDOW_MS + 1
    counts = [kept(machine)]
    while counts[-1]:
        machine.apply_entry(machine.log.noop())
        counts.append(kept(machine))
    assert counts == [50, 42, 34, 26, 18, 10, 2, 0]


def test_batched_entry_deletes_eight_expired_results_per_transaction(machine: Machine) -> None:
    def tags(numbers):
        return (transaction(update(f"refs/tags/{number}", 1)) for number in numbers)

    machine.apply_entry(machine.log.shared(*tags(range(30))))
    machine.log.now_ms += REQUEST_WINDOW_MS + 1
    machine.apply_entry(machine.log.shared(*tags(range(30, 33))))
    assert kept(machine) == 30 - 3 * 8 + 3


@pytest.mark.parametrize("digest", [b"", b"first"], ids=["older release", "with a digest"])
def test_request_id_reused_by_another_user_is_rejected_only_if_the_command_had_a_digest(
    machine: Machine, digest
) -> None:
    """A replica of an older release must store the same answer as this one."""

    def ask(actor: str, request_digest: bytes) -> log_pb2.Result:
        request = command(transaction(update(MAIN, 1)), 7, first_seen_ms=START_MS)
        request.actor, request.request_digest = actor, request_digest
        return result_of(machine.apply_entry(machine.log.raw(request.SerializeToString())))

    assert ask("alice", digest).HasField("asker") == bool(digest)
    machine.log.now_ms += HOUR_MS
    foreign = log_pb2.REJECTION_REASON_FOREIGN_REQUEST
    for asked in digest, b"second":
        assert ask("bob", asked).rejection.reason == (foreign if digest else 0)


def test_retry_of_a_directory_command_gets_the_first_result() -> None:
    with Machine(group=0) as directory:
        body = log_pb2.ReservePath(path="app", repository_id="a1", group=1)
        first = directory.apply(body, request=7, first_seen_ms=START_MS)
        assert result_of(first).path.created
        repeat = directory.apply(body, request=7, first_seen_ms=START_MS)
        assert repeat.result == first.result
