"""Empties the caches of fetches after a purge. Their keys do not tell the repository."""

from __future__ import annotations

import asyncio
import logging

from quorepo.cluster.state.purge_lookups import last_purge_index
from quorepo.rpc.edge.context import EdgeContext
from quorepo.storage.errors import Unavailable
from quorepo.storage.logs import fields

log = logging.getLogger(__name__)


async def drop_purged_answers(edge: EdgeContext) -> None:
    """Runs for ever, as often as the core's sweep."""
    known, doomed = 0, set[bytes]()
    while True:
        await asyncio.sleep(edge.config.storage.sweep_interval_s)
        try:
            found = sum(await edge.reads.in_every_group(lambda state: [last_purge_index(state)]))
        except Unavailable as error:
            log.debug("purges are not known yet", extra=fields(error=str(error)))
            continue
        if found != known:
            known, doomed = found, edge.fetch_cache.keys()
            edge.small_replies.clear()
        if doomed:
            doomed = edge.fetch_cache.drop_idle(doomed)
