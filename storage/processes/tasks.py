"""Awaits and cancels asyncio tasks that may outlive all their callers, and logs their failures."""

import asyncio
import logging
from collections.abc import Awaitable
from typing import Any

from quorepo.storage.errors import QuorepoError
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)


async def shielded[T](work: Awaitable[T]) -> T:
    """Awaits work that continues if the caller is cancelled.

    `asyncio.shield` logs a traceback for every error that comes after the caller has left,
    even if the task's owner handles it.
    """
    task = asyncio.ensure_future(work)
    try:
        if not task.done():
            await asyncio.wait([task])
    except asyncio.CancelledError:
        if task.done() and not task.cancelled():
            task.exception()  # both ended together; asyncio would log it as never retrieved
        raise
    return task.result()


async def cancel_and_wait(*tasks: asyncio.Future[Any]) -> None:
    """Cancels the tasks, and waits until all have ended. Their results and errors are dropped."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def log_failure(task: asyncio.Future[Any], name: str) -> None:
    """Logs the task's error once it ends: an expected one as a line, any other with a traceback.

    `shielded` does not retrieve the error for a caller that was cancelled. asyncio then logs
    a traceback, even for an error that only means "try again".
    """

    def ended(_: object) -> None:
        error = None if task.cancelled() else task.exception()
        if isinstance(error, QuorepoError):
            log.info("task failed", extra=fields(task=name, why=error.message))
        elif error is not None:
            log.error("task failed", extra=fields(task=name), exc_info=error)

    task.add_done_callback(ended)
