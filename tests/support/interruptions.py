"""Ends a request of an edge under test between two of its log entries."""

import asyncio
import contextlib
import itertools
import threading
from unittest import mock

from quorepo.rpc.edge.request.request_context import current_request
from quorepo.storage.errors import OutcomeUnknown, Unavailable


class Interruption:
    """Within `with`, the task that proposes entry number `step` ends right after it is applied.

    After a "crash" no later entry is applied either, so nothing can be cleaned up.
    """

    def __init__(self, server, how, step):
        self._server, self._how, self.steps_left = server, how, step
        self._propose, self._stack = server.core.propose, contextlib.ExitStack()
        self.cancelled = threading.Event()

    def __enter__(self):
        self._stack.enter_context(mock.patch.object(self._server.core, "propose", self._counted))
        self._stack.callback(self._server.settle)

    def __exit__(self, *_error):
        self._stack.close()

    async def _counted(self, group, command, timeout_s):
        if self.steps_left <= 0 and self._how == "crash":
            raise Unavailable("the node is down")
        if current_request() is None:  # a background job, which nothing would start again
            return await self._propose(group, command, timeout_s)
        try:
            return await self._propose(group, command, timeout_s)
        finally:
            self.steps_left -= 1
            if self.steps_left == 0:
                if self._how == "crash":
                    raise OutcomeUnknown("the node is down")
                asyncio.current_task().cancel()
                self.cancelled.set()
                await asyncio.sleep(0)


def at_every_step(server, how):
    """Yields an `Interruption` for each step, and a last one that comes too late."""
    for step in itertools.count(1):
        yield (interruption := Interruption(server, how, step))
        if interruption.steps_left > 0:
            assert step > 2, "the operation has no two steps"
            return
