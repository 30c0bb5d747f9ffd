"""Reports to the core which revisions are being read, so that it does not delete their replaced
packs when disk space is low (cluster/packs/merged_packs.py).

With a tier, the leases of loads.py do that.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.machine.apply import load_position
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.storage.errors import Unavailable

_INTERVAL_S = 2.0
_TIMEOUT_S = 5.0


class Readers:
    """Reports which revisions of repositories one process may be reading, so that the core keeps
    their packs.
    """

    def __init__(self, states: States, contexts: Collection[RequestContext]) -> None:
        """`contexts` always has the running requests."""
        self._states, self._contexts = states, contexts
        # From the report before: a request notes its revision only after it has read the state.
        self._applied_index = 0
        self._read_at: int | None = None  # a `change_number`

    async def report(self) -> core_pb2.PackReaders:
        """Returns, for each repository, the oldest revision that this process's requests may be
        reading. Raises Unavailable.
        """
        readers = core_pb2.PackReaders(applied_index=self._applied_index)
        for ctx in self._contexts:
            _lower(readers, ctx.counters)

        seen = self._states.change_number
        if seen is None or seen != self._read_at:
            position = await self._states.in_group(GROUP_STORAGE, load_position)
            self._applied_index = position.applied_index
            self._read_at = seen
        return readers


def readers_job(
    core: Core,
    states: States,
    contexts: Collection[RequestContext],
    of_fronts: Callable[[], Awaitable[list[core_pb2.PackReaders]]],
) -> BackgroundJob:
    """Returns the job that reports to the core which revisions the edge and fronts still read."""
    own = Readers(states, contexts)

    async def step() -> None:
        if await states.has_tier():
            return
        readers = await own.report()
        for other in await of_fronts():
            readers.applied_index = min(readers.applied_index, other.applied_index)
            _lower(readers, other.counters)
        await core.load(core_pb2.LoadRequest(readers=readers), _TIMEOUT_S)

    return BackgroundJob("readers of packs", step, _INTERVAL_S, expected=(Unavailable,))


def _lower(readers: core_pb2.PackReaders, counters: Mapping[str, int]) -> None:
    for key, counter in counters.items():
        readers.counters[key] = min(counter, readers.counters.get(key, counter))
