"""Builds the edge's worker processes, and the slots that limit the node's concurrent requests."""

import dataclasses

from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.fetch.builds import EdgeBuilds
from quorepo.rpc.edge.lfs.transfer_slots import TransferSlots
from quorepo.rpc.edge.reads.query_workers import QueryWorkers, anonymous_slots
from quorepo.rpc.edge.request.log_turns import LogTurns
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.read_slots import ReadSlots
from quorepo.rpc.edge.request.request_context import cpu_account, user_served
from quorepo.rpc.edge.request.slots import PushSlots, RequestSlots, queue_hooks
from quorepo.rpc.edge.wiring.base import BaseParts, ReplicaParts
from quorepo.storage.workers.worker_pool import WorkerPool


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class PoolParts:
    """The pool of worker processes, and the slots that limit concurrent pushes, fetches and reads.

    A node has them once, so fronts use those of the edge.
    """

    push_slots: PushSlots
    fetch_slots: RequestSlots
    log_turns: LogTurns
    workers: WorkerPool
    queries: QueryWorkers
    builds: EdgeBuilds
    read_slots: ReadSlots
    transfer_slots: TransferSlots


def wire_pools(config: NodeConfig, base: BaseParts, replica: ReplicaParts) -> PoolParts:
    """Builds the pool of worker processes, and the slots that limit concurrent requests.

    No worker process starts yet.
    """
    count, queue_max = config.workers.count, config.workers.queue_max
    push_slots = PushSlots(
        queue_max, base.stopping, base.metrics, config.push.waiting_max, config.push.wait_s
    )
    fetch_slots = RequestSlots(
        count_max=queue_max,
        stopping=base.stopping,
        metrics=base.metrics,
        waiting_max=config.push.waiting_max,
        wait_s=config.limits.worker_timeout_s,
    )
    log_turns = LogTurns(config.push, base.metrics)

    on_refusal = base.metrics.busy_refusals.labels("workers.queue_max").inc
    workers = WorkerPool(
        size=count,
        limits=config.limits,
        queue_max=queue_max,
        on_wait=base.metrics.worker_wait_seconds.observe,
        caller=user_served,
        on_refusal=on_refusal,
        account=cpu_account,
        waiting=lambda: Phase("queue"),
        around=replica.loads.held,
        has_spares=count > 1,
        hooks=queue_hooks(base.metrics, "workers"),
    )
    queries = QueryWorkers(
        workers,
        count,
        queue_max,
        config.limits,
        on_refusal,
        queue_hooks(base.metrics, "queries"),
    )
    builds = EdgeBuilds(
        cache=replica.fetch_cache,
        disk=replica.disk,
        loads=replica.loads,
        slots=fetch_slots,
        workers=workers,
        metrics=base.metrics,
        limits=config.limits,
    )

    read_slots = ReadSlots(
        config.api.calls_max, anonymous_slots(count), queue_hooks(base.metrics, "downloads")
    )
    transfer_slots = TransferSlots(queue_max, base.metrics)
    return PoolParts(
        push_slots, fetch_slots, log_turns, workers, queries, builds, read_slots, transfer_slots
    )
