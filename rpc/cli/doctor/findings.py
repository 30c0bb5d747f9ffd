"""The result type of `quorepo doctor`'s checks, and the input that they share.

The checks' numbers never change, because runbooks name them.
"""

import dataclasses
from pathlib import Path
from typing import Literal

from quorepo.rpc.config.node_config import NodeConfig

Severity = Literal["ok", "info", "skipped", "warning", "error"]

CHECKS = {
    1: "configuration",
    2: "data directory",
    3: "disk sync latency",
    4: "free space",
    5: "open-file limit",
    6: "secret files",
    7: "peer certificate",
    8: "listener certificates",
    9: "versions",
    10: "listening addresses",
    11: "peers, from here",
    12: "this node, from the peers",
    13: "clock against the peers",
    14: "the cluster, as this node sees it",
    15: "this machine",
    16: "backup archive",
    17: "tier",
    18: "load of the edge",
}


@dataclasses.dataclass(frozen=True, slots=True)
class Finding:
    """One result of a `quorepo doctor` check, with its severity and the next step.

    The severity "error" means that the node cannot work. "warning" means that it will not work for
    long, or only by luck. "skipped" means that the check could not run, and `what` says why.
    """

    number: int
    severity: Severity
    what: str
    next_step: str = ""

    def document(self) -> dict[str, object]:
        """Returns the finding as `-o json` shows it."""
        return {
            "number": self.number,
            "check": CHECKS[self.number],
            "severity": self.severity,
            "finding": self.what,
            "next_step": self.next_step or None,
        }


@dataclasses.dataclass(frozen=True, slots=True)
class Machine:
    """The input of `quorepo doctor`'s checks: the local node's configuration, pid and token.

    `core_pid` identifies the process that uses the data directory, and is None if the node is
    stopped. `token` authenticates requests to the other nodes, and may be empty.
    """

    config: NodeConfig
    config_file: Path
    core_pid: int | None
    token: str = dataclasses.field(repr=False, default="")
    timeout_s: float = 3.0

    @property
    def running(self) -> bool:
        """Whether the node's core process is running."""
        return self.core_pid is not None
