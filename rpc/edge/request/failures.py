"""Handles unexpected and fatal errors for every protocol."""

import logging
import os
from collections.abc import Callable

from quorepo.rpc.config.sections import NodeSection
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.storage.errors import FatalError, QuorepoError
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)


def exit_immediately(error: FatalError) -> None:
    """Ends the process without any cleanup."""
    log.critical("fatal error; this process exits", exc_info=error)
    os._exit(error.exit_code)


class Failures:
    """Reports unexpected errors, and passes on the errors that must end the process."""

    def __init__(
        self, metrics: EdgeMetrics, node: NodeSection, on_fatal: Callable[[FatalError], None]
    ) -> None:
        self._metrics = metrics
        self._node = node
        self.on_fatal = on_fatal

    def report(self, log: logging.Logger, what: str, path: str, error: Exception) -> str:
        """Logs and counts an unexpected error; returns the error for the client."""
        incident = os.urandom(4).hex()
        log.error(what, extra=fields(path=path, incident=incident), exc_info=error)
        self._metrics.errors.labels(QuorepoError.reason).inc()
        return f"internal error {incident} on node {self._node.name}, see its log"
