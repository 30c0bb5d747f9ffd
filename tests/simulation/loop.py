"""An event loop in virtual time, so that the product's coroutines run in a schedule.

Work for a thread is one event, after a delay. So coroutines interleave wherever they wait, but two
threads never interleave within their functions.
"""

import asyncio
import contextvars
import functools
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from quorepo.storage.errors import QuorepoError

if TYPE_CHECKING:
    from simulation.node import Node


class VirtualLoop(asyncio.AbstractEventLoop):
    """The core's loop in one life of a node. Its tasks stop where they are when that life ends."""

    def __init__(self, node: Node) -> None:
        self._node, self._life = node, node.life
        self._tasks: list[asyncio.Task[Any]] = []

    def spawn(self, work: Coroutine[Any, Any, object]) -> asyncio.Task[Any]:
        """An exception of the work ends the schedule."""
        task = self.create_task(work)
        task.add_done_callback(asyncio.Task.result)
        return task

    def close(self) -> None:
        """Ends the tasks now, and not whenever their garbage is collected."""
        for task in self._tasks:
            task.get_coro().close()  # type: ignore[union-attr]

    def create_task(self, coro: Any, **_: Any) -> asyncio.Task[Any]:  # type: ignore[override]
        self._tasks.append(task := asyncio.Task(coro, loop=self))
        return task

    def time(self) -> float:
        return self._node.events.now

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Any, *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)

        def call() -> None:
            if self._node.life == self._life and not handle.cancelled():
                asyncio._set_running_loop(self)
                try:
                    self._node.work_beside(functools.partial(callback, *args))
                finally:
                    asyncio._set_running_loop(None)

        self._node.events.after(delay, call)
        return handle

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> asyncio.Handle:  # type: ignore[override]
        return self.call_later(0.0, callback, *args, context=context)

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def run_in_executor(  # type: ignore[override]
        self, executor: object, function: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        future, rng = self.create_future(), self._node.rng

        def run() -> None:
            if future.cancelled():  # no thread had begun it
                return
            try:
                future.set_result(function(*args))
            except (QuorepoError, OSError) as error:
                future.set_exception(error)

        self.call_later(rng.random() * (0.3 if rng.random() < 0.04 else 0.004), run)
        return future

    def get_debug(self) -> bool:
        return False

    def is_closed(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Hears only of the tasks that the end of a life has left behind."""
