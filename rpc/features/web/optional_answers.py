"""Runs the queries for optional parts of a web page, such as highlighting, Markdown and trial
merges, so that the page still renders if they fail.
"""

import asyncio
import logging

from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.errors import QuorepoError, WorkerBug
from quorepo.storage.history.history_jobs import Query
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

# The jobs end themselves sooner. This limit is for busy workers, and for native code.
_WAIT_S = 6.0


async def optional_answer[T](
    history: HistoryReads, view: RepositoryView, query: Query[T], wait_s: float | None = None
) -> tuple[T] | None:
    """Runs a query for an optional part of a page, and returns its result in a 1-tuple; logs a
    failure or timeout and returns None.
    """
    wait_s = wait_s or _WAIT_S
    try:
        async with asyncio.timeout(wait_s):
            return await history.ask(
                view, type(query), lambda _: query, lambda _, found: (found,), 2 * wait_s
            )
    except (TimeoutError, QuorepoError) as error:
        cause = str(error) or f"no answer within {wait_s:g} s"
        about = fields(part=query.label, repository=view.path, error=cause)
        is_ours = isinstance(error, WorkerBug) or getattr(error, "http_status", 0) == 500
        log.log(
            logging.ERROR if is_ours else logging.INFO,
            "optional part of a page omitted",
            extra=about,
        )
        return None
