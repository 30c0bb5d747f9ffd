"""What the optional features (`rpc/features/`) report to the node's status and health."""

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.storage.errors import QuorepoError


class RunningImport(Protocol):
    """The interface through which `quorepo top` shows and cancels an import."""

    ctx: RequestContext | None  # of the call that began it
    phase: str
    proposed: bool

    def stop(self, reason: QuorepoError) -> None:
        """Cancels the import, unless it has ended or its Raft entry is already proposed."""


class FeatureChecks(NamedTuple):
    """The functions that return the features' current work and problems. None of them blocks."""

    running_imports: Callable[[], Sequence[RunningImport]]
    troubled_mirrors: Callable[[], list[str]]  # their paths
    stuck_webhooks: Callable[[], list[str]]  # their names, paths and problems
