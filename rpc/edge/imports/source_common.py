"""What the process of an import uses for git and for LFS alike: connections, progress, failures."""

from __future__ import annotations

import re
import ssl
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import urllib3
from urllib3.exceptions import MaxRetryError, TimeoutError, URLSchemeUnknown

from quorepo.rpc.edge.allowed_connections import AddressRefused, pool_manager

_PROGRESS_INTERVAL_S = 0.5


class Failed(Exception):
    """The report to the parent: the class of an error, the words, a limit."""

    def __init__(self, kind: str, message: str, limit: str = "") -> None:
        super().__init__(message)
        self.kind, self.limit = kind, limit


class Tally:
    """What was received, reported to the parent now and then."""

    def __init__(self, bytes_max: int, send: Callable[[dict[str, Any]], None]) -> None:
        self._bytes_max = bytes_max
        self._send = send
        self._told_at = 0.0
        self.received = 0
        self.objects = 0

    def add(self, count: int) -> None:
        """Raises Failed above the limit."""
        self.received += count
        if self.received > self._bytes_max:
            raise Failed(
                "LimitExceeded",
                f"the source sent more than imports.bytes_max ({self._bytes_max} bytes)",
                "imports.bytes_max",
            )
        if time.monotonic() - self._told_at >= _PROGRESS_INTERVAL_S:
            self._told_at = time.monotonic()
            self._send({"received": self.received, "objects": self.objects})


def connections(request: dict[str, Any]) -> urllib3.PoolManager:
    """Connections under the rules of `[imports]`."""
    ca_file = request["ca_file"]
    return pool_manager(
        allow_http=request["allow_http"],
        allow_private=request["allow_private"],
        redirects_max=request["redirects_max"],
        idle_timeout_s=request["idle_timeout_s"],
        ca_file=Path(ca_file) if ca_file else None,
    )


def failure_of(error: BaseException, host: str, idle_timeout_s: float) -> Failed:
    """What urllib3 and dulwich wrapped, in our words."""
    for seen in _wrapped(error):
        if isinstance(seen, AddressRefused):
            return Failed("SourceNotAllowed", f"{seen}, which is not public")
        if isinstance(seen, URLSchemeUnknown):
            return Failed("SourceNotAllowed", f"{host} redirects to a scheme that is not allowed")
        if isinstance(seen, MaxRetryError) and "redirect" in str(seen.reason):
            return Failed(
                "LimitExceeded",
                f"{host} redirects more often than imports.redirects_max allows",
                "imports.redirects_max",
            )
        if isinstance(seen, TimeoutError):
            words = f"{host} said nothing for {idle_timeout_s:g} s (imports.idle_timeout_s)"
            return Failed("SourceFailed", words)
        if isinstance(seen, ssl.SSLCertVerificationError):
            words = f"the certificate of {host} is not trusted: {seen.verify_message}"
            return Failed("SourceFailed", f"{words}; imports.ca_file may name other CAs")
        if isinstance(seen, OSError) and seen.strerror:
            return Failed("SourceFailed", f"{host} can't be reached: {seen.strerror}")
    if found := re.match(r"unexpected http resp (5\d\d)", str(seen)):  # dulwich's words
        return server_down(host, int(found[1]))
    return Failed("SourceFailed", f"{host}: {short(seen)}")


def server_down(host: str, status: int) -> Failed:
    """For a status from 500 on, which no other URL or credential cures."""
    return Failed("SourceDown", f"{host} is down or has a fault ({status})")


def _wrapped(error: BaseException) -> Iterator[BaseException]:
    """An error and its causes, outermost first."""
    seen: BaseException | None = error
    while seen is not None:
        yield seen
        told = (getattr(seen, "reason", None), *seen.args)  # as urllib3's errors have it
        inner = next((one for one in told if isinstance(one, BaseException)), None)
        seen = inner or seen.__cause__ or seen.__context__


def without_credential(request: dict[str, Any], text: str) -> str:
    """A server may quote the credential that it refuses, and its words are stored and logged."""
    for secret in request["authorization"].split()[-1:]:
        text = text.replace(secret, "***")
    return text


def short(error: BaseException) -> str:
    """An error in one line."""
    return " ".join(f"{type(error).__name__}: {error}".split())[:300]
