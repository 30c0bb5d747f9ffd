"""Which slow node stays in the balancer."""

import random

import pytest

from quorepo.internal.v1 import core_pb2
from quorepo.rpc.edge.health.slow_service import SlowService


def status(**fields):
    return core_pb2.CoreStatus(**{"ready": True, "phase": "serving"} | fields)


@pytest.mark.parametrize(
    ("fields", "stays"),
    [
        ({}, True),
        ({"condition": {"write_stalled_ms": 20_000, "pack_write_ms": 20_000}}, True),
        ({"condition": {"lag_ms": 5000}}, True),
        ({"ready": False}, False),
        ({"serves_without_majority": True}, False),
        ({"condition": {"disk_lacks": "bytes", "disk_full": True}}, False),
        ({"condition": {"apply_wait_ms": 20_000}}, False),
        ({"condition": {"lacks_majority": True}}, False),
        ({"condition": {"states": [{"damage": "rows"}]}}, False),
        ({"access": {"workers_stalled": True}}, False),
    ],
)
def test_slow_node_stays_in_service_only_if_it_has_no_other_problem(fields, stays):
    assert (
        SlowService(reads_in_time=True).stays_in_service(status(**fields), has_caught_up=True)
        == stays
    )


def test_alternately_slow_nodes_never_all_leave_service_on_stale_health_checks():
    for seed in range(200):
        chance = random.Random(seed)
        nodes = [SlowService() for _ in range(3)]
        quick = {0, 1, 2}
        for _ in range(30):
            number = chance.randrange(3)
            node, event = nodes[number], chance.choice(["slow", "quick", "health check"])
            if event == "slow":
                quick.discard(number)
                node.reads_in_time = True
            elif event == "quick":
                quick.add(number)
                node.note_no_longer_slow()
            else:
                node.is_outdone = bool(quick) and number not in quick

            assert quick or any(
                one.stays_in_service(status(), has_caught_up=True) for one in nodes
            ), seed
