"""Finishes a fork whose client has left, so that the client's retry need not start over.

Clients up to 0.12 cancel each attempt of a fork after 10 s, which a callback or a queue may exceed.
"""

import asyncio
from collections.abc import Callable, Coroutine, Hashable
from typing import Any, Final

from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.request.request_context import user_served
from quorepo.rpc.edge.request.tasks import Tasks
from quorepo.rpc.edge.writes.rule_checks import RefsRefused
from quorepo.storage.processes.tasks import shielded
from quorepo.storage.workers.shares import Shares

_FORKS_MAX: Final = 64  # api.calls_max no longer counts them


class UnattendedForks:
    """Keeps fork operations running after their clients have disconnected."""

    def __init__(self, tasks: Tasks) -> None:
        self._tasks = tasks
        self._shares = Shares(_FORKS_MAX)
        self._running: dict[Hashable, asyncio.Task[Any]] = {}

    async def run[T](self, origin: Origin, fork: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Runs `fork` in a task that can outlive its client, after waiting for any abandoned
        earlier attempt of the same request.

        If that attempt made the fork, `fork` finds its stored result. Raises what `fork` raises,
        or the earlier attempt's RefsRefused.
        """
        assert origin.ctx is not None
        key = origin.actor, origin.request_id, origin.ctx.request_digest
        if (earlier := self._running.get(key)) is not None:
            await asyncio.wait([earlier])
            if not earlier.cancelled() and isinstance(error := earlier.exception(), RefsRefused):
                raise error

        task = self._tasks.begin(fork(), "fork")
        try:
            return await shielded(task)
        except asyncio.CancelledError:
            is_ended_by_node = origin.ctx.ended_by is not None  # as after a revocation
            if is_ended_by_node or not self._keep(key, task):
                task.cancel()
            raise

    def _keep(self, key: Hashable, task: asyncio.Task[Any]) -> bool:
        """Lets an attempt continue, unless the same request does so already, or too many do."""
        user = user_served()
        if key in self._running or not self._shares.take(user):
            return False

        def forget(_task: object) -> None:
            del self._running[key]
            self._shares.release(user)

        self._running[key] = task
        task.add_done_callback(forget)
        return True
