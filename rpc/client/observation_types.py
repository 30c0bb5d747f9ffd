"""The results of `client.observation`. protos/quorepo/v1/observation.proto describes the fields."""

import dataclasses

__all__ = ["Activity", "ActivityNode", "Cancellation", "RunningRequest", "Usage"]


@dataclasses.dataclass(frozen=True, slots=True)
class RunningRequest:
    """A request that a node is serving."""

    id: str
    node: str
    user: str
    repository: str
    action: str
    via: str
    client: str
    phase: str
    age_s: float
    cpu_s: float
    received_bytes: int
    sent_bytes: int
    cancellable: bool


@dataclasses.dataclass(frozen=True, slots=True)
class Usage:
    """The CPU time and traffic that the requests of one repository or one user have used."""

    name: str
    requests: int
    cpu_s: float
    received_bytes: int
    sent_bytes: int


@dataclasses.dataclass(frozen=True, slots=True)
class ActivityNode:
    """How many requests run on a node, or why that is not known."""

    name: str
    problem: str
    requests: int


@dataclasses.dataclass(frozen=True, slots=True)
class Activity:
    """The cluster's current load, as `quorepo top` shows it.

    It has the running requests, the oldest first, and the busiest repositories and users of the
    last `window_s` seconds.
    """

    requests: tuple[RunningRequest, ...]
    repositories: tuple[Usage, ...]
    users: tuple[Usage, ...]
    nodes: tuple[ActivityNode, ...]
    window_s: int


@dataclasses.dataclass(frozen=True, slots=True)
class Cancellation:
    """The result of trying to cancel a running request.

    If not `cancelled`, the request may have changed something already, and runs on.
    """

    cancelled: bool
    request: RunningRequest
