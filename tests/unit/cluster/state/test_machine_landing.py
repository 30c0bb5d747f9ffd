"""What a landing stores: the pusher's old ids, and the line of nodes."""

from collections.abc import Iterator

import pytest
from support.state.state_log import REPOSITORY, Machine, oid, pack, transaction, update

from quorepo.cluster.state.lookups.landing import landed_among, turns_of
from quorepo.cluster.state.machine.export import export_lines
from quorepo.cluster.state.machine.landing import LANDED_KEPT_MS
from quorepo.internal.v1 import log_pb2

MAIN = b"refs/heads/main"


@pytest.fixture
def machine() -> Iterator[Machine]:
    with Machine() as machine:
        machine.push(update(MAIN, 1), packs=[pack(1)])
        yield machine


def land(
    machine: Machine, new: int, old: int, node: str = "n1", turn_ms: int = 1000, overtaken: str = ""
) -> None:
    """The pusher's id is 100 more than the new one."""
    command = transaction(update(MAIN, new, old), create=False)
    command.landing.commits.add(pushed_oid=oid(100 + new), landed_oid=oid(new))
    command.landing.node, command.landing.turn_ms = node, turn_ms
    command.landing.overtaken = overtaken
    machine.apply(command)


def landed(machine: Machine, tip: int) -> dict[bytes, bytes] | None:
    return landed_among(machine.connection, REPOSITORY, MAIN, oid(tip), map(oid, range(100, 110)))


def test_only_a_successful_server_side_rebase_records_old_and_new_commit_ids_which_expire(
    machine: Machine,
) -> None:
    land(machine, 2, 1)
    land(machine, 3, 1)
    assert (landed(machine, 2), landed(machine, 1)) == ({oid(102): oid(2)}, None)
    machine.log.now_ms += LANDED_KEPT_MS + 1000
    land(machine, 4, 2)
    assert landed(machine, 4) == {oid(104): oid(4)}


def test_nodes_that_lost_a_race_to_land_on_a_branch_queue_in_order_until_they_succeed(
    machine: Machine,
) -> None:
    for node in ("n3", "n2", "n3"):
        land(machine, 2, 9, node)
    assert [turn.node for turn in turns_of(machine.connection, REPOSITORY, MAIN)] == ["n3", "n2"]
    land(machine, 2, 1, "n3")
    assert [turn.node for turn in turns_of(machine.connection, REPOSITORY, MAIN)] == ["n2"]


@pytest.mark.parametrize(
    ("landing", "queue"),
    [
        ({"node": "n1", "turn_ms": 0}, ["n2"]),
        ({"node": "n3", "overtaken": "n1"}, ["n2", "n3"]),
        ({"node": ""}, ["n1", "n2"]),
    ],
    ids=["gives up", "is overtaken", "has no name"],
)
def test_queue_to_land_pushes_on_a_branch_holds_only_nodes_that_still_wait_for_their_turn(
    machine: Machine, landing, queue
) -> None:
    for node in ("n1", "n2"):
        land(machine, 2, 9, node)
    land(machine, 2, 9, **landing)
    assert [turn.node for turn in turns_of(machine.connection, REPOSITORY, MAIN)] == queue


def test_rows_of_server_side_rebases_are_in_state_exports_until_the_repository_is_purged(
    machine: Machine,
) -> None:
    def rows() -> int:
        return sum(line.startswith(b'["land') for line in export_lines(machine.connection))

    land(machine, 2, 1)
    land(machine, 3, 1, "n2")
    assert rows() == 2
    machine.apply(log_pb2.DeleteRepository(repository_id=REPOSITORY))
    machine.apply(log_pb2.PurgeRepository(repository_id=REPOSITORY))
    assert rows() == 0
