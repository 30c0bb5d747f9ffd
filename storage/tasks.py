"""Logs the failure of an asyncio task that may outlive all its callers."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

from quorepo.storage.errors import QuorepoError
from quorepo.storage.logs import fields

log = logging.getLogger(__name__)


def log_failure(task: asyncio.Future[Any], name: str) -> None:
    """Logs the task's error once it ends: an expected one as a line, any other with a traceback.

    `asyncio.shield` does not retrieve the error for a caller that was cancelled. asyncio then logs
    a traceback, even for an error that only means "try again".
    """

    def ended(_: object) -> None:
        error = None if task.cancelled() else task.exception()
        if isinstance(error, QuorepoError):
            log.info("task failed", extra=fields(task=name, why=error.message))
        elif error is not None:
            log.error("task failed", extra=fields(task=name), exc_info=error)

    task.add_done_callback(ended)
