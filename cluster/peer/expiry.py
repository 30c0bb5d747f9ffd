"""Reports when a node's certificate expires: always as a metric, and near the end as a daily
warning.

An expired certificate does not break open connections; only new connections are refused. Without
this warning a cluster would look healthy until a node restarts.
"""

from __future__ import annotations

import asyncio
import datetime
import logging
from collections.abc import Callable

from prometheus_client import Gauge

from quorepo.cluster.peer.certificates import EXPIRY_WARNING, Credentials
from quorepo.storage.logs import fields

log = logging.getLogger(__name__)

_INTERVAL_S = 86_400.0


def _now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)


async def watch_certificate(
    credentials: Credentials,
    seconds_left: Gauge,
    now: Callable[[], datetime.datetime] = _now,
    interval_s: float = _INTERVAL_S,
) -> None:
    """Warns at intervals of an expiring certificate, for ever. The gauge `seconds_left` is computed
    when it is read, and is negative after the expiry."""
    expires_at = credentials.expires_at
    seconds_left.set_function(lambda: (expires_at - now()).total_seconds())
    while True:
        left = expires_at - now()
        if left < EXPIRY_WARNING:
            level = logging.WARNING if left > datetime.timedelta() else logging.ERROR
            log.log(
                level,
                "the certificate of this node, or its CA, expires soon or has expired; "
                "peers refuse an expired certificate; "
                "put a new one in cluster.tls.certificate_file and restart the node",
                extra=fields(expires_at=f"{expires_at:%Y-%m-%dT%H:%M:%SZ}", days_left=left.days),
            )
        await asyncio.sleep(interval_s)
