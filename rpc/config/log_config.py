"""The section [log] of a node's configuration: what its processes write on standard error."""

from __future__ import annotations

from pydantic import Field

from quorepo.cluster.config_section import Section
from quorepo.storage.logs import LogFormat, LogLevel, configure_logging


class LogSection(Section):
    """The log lines of all processes of the node, on standard error."""

    level: LogLevel = Field(
        "info",
        description="The lowest level that is logged. `info` has the record of changes "
        "(docs/logs.md), `warning` and `error` do not; `debug` tells what each node did with a "
        "request.",
    )
    format: LogFormat = Field(
        "text", description="`text`: `key=value`. `json`: one object a line, with the same keys."
    )


def start_logging(process: str, node: str, section: LogSection) -> None:
    """Logging of one process of `node`, as its configuration has it."""
    configure_logging(process, node, section.level, section.format)
