"""The edge's queues serve the newest request first once a client has timed out in them."""

import math
from unittest import mock

import pytest
from support.load.virtual_bursts import Job, serve

from quorepo.rpc.config.sections import CallbacksSection
from quorepo.rpc.edge.callbacks.callback_sender import Sender
from quorepo.rpc.edge.lfs.transfer_slots import TransferSlots
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads import query_workers
from quorepo.rpc.edge.request.read_slots import ReadSlots
from quorepo.rpc.edge.request.slots import queue_hooks, walk_slots
from quorepo.rpc.edge.writes import transaction_gate

# Each function returns a way to take a slot, and how many slots one user can get.


def callbacks(metrics):
    sender = Sender(None, None, metrics, CallbacksSection(concurrent_max=1), None)
    callback = mock.Mock(timeout_s=60)
    return lambda: sender._turn(callback, "push", "team/"), 1


def rules(metrics):
    slots = walk_slots(1, metrics)
    return lambda: transaction_gate._turn(slots.for_caller("ci")), 1


def queries(metrics):
    hooks = queue_hooks(metrics, "queries")
    return query_workers.QueryWorkers(mock.MagicMock(), 2, 100, None, None, hooks).one, 2


def lfs(metrics):
    slots = TransferSlots(1, metrics)
    return lambda: slots.take("upload"), 2


def downloads(metrics):
    slots = ReadSlots(100, 1, queue_hooks(metrics, "downloads"))
    return lambda: slots.take("large files"), 5


@pytest.mark.parametrize("queue", [callbacks, rules, queries, lfs, downloads])
def test_queue_turns_lifo_after_a_client_gives_up_on_a_long_wait(queue):
    take, count = queue(metrics := EdgeMetrics())
    holders = [Job(0, work_s=work_s, timeout_s=math.inf) for work_s in [17, *[99] * (count - 1)]]
    late = Job(10, attempts=1, work_s=5)  # it gets the first free slot, and leaves a second later
    older, newer = Job(11, timeout_s=math.inf), Job(12, timeout_s=math.inf)

    serve(lambda _: take(), [*holders, late, older, newer])

    assert newer.done_s < older.done_s < math.inf
    labels = {"queue": queue.__name__}
    assert metrics.registry.get_sample_value("quorepo_queue_overtakes_total", labels) == 1
