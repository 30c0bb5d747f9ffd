"""Tells the core which revisions the running requests read, so that a short disk frees no merged
pack under them (cluster/packs/merged_packs.py). With a tier, the leases of loads.py do that."""

from __future__ import annotations

from collections.abc import Collection

from quorepo.cluster.state.machine import load_position
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.reads.states import GROUP_STORAGE, States
from quorepo.rpc.edge.request.visits import Visit
from quorepo.storage.errors import Unavailable

_INTERVAL_S = 2.0
_TIMEOUT_S = 5.0


def readers_job(core: Core, states: States, visits: Collection[Visit]) -> BackgroundJob:
    """Returns the job that sends the reports. `visits` always has the running requests."""
    # From the step before, because a request notes its revision only after it has read the state.
    applied_index = 0

    async def step() -> None:
        nonlocal applied_index
        if await states.has_tier():
            return
        readers = core_pb2.PackReaders(applied_index=applied_index)
        for visit in visits:
            for key, counter in visit.counters.items():
                readers.counters[key] = min(counter, readers.counters.get(key, counter))
        await core.load(core_pb2.LoadRequest(readers=readers), _TIMEOUT_S)
        applied_index = (await states.in_group(GROUP_STORAGE, load_position)).applied_index

    return BackgroundJob("readers of packs", step, _INTERVAL_S, expected=(Unavailable,))
