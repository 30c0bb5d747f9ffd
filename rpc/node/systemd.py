"""Reports the node's state to systemd. Source: sd_notify(3)."""

import asyncio
import logging
import os
import socket

from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_TIMEOUT_S = 5.0
_WATCHDOG_US = 120_000_000
_FEEDS_PER_TIMEOUT = 12


def notify(*assignments: str) -> None:
    """Sends assignments such as `READY=1`, if a unit of `Type=notify` runs this process."""
    if not (address := os.environ.get("NOTIFY_SOCKET")):
        return
    if address.startswith("@"):  # the abstract namespace
        address = f"\0{address[1:]}"
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.settimeout(_TIMEOUT_S)
            manager.sendto("\n".join(assignments).encode(), address)
    except OSError as error:
        log.warning("cannot notify systemd", extra=fields(error=error))


async def feed_watchdog() -> None:
    """Turns systemd's watchdog on, and feeds it until cancelled. A unit's WatchdogSec= wins."""
    configured = os.environ.get("WATCHDOG_USEC", "")
    timeout_us = (int(configured) if configured.isdecimal() else 0) or _WATCHDOG_US
    while True:
        notify(f"WATCHDOG_USEC={timeout_us}", "WATCHDOG=1")
        await asyncio.sleep(timeout_us / 1e6 / _FEEDS_PER_TIMEOUT)
