"""The results of `client.webhooks`. protos/quorepo/v1/webhook.proto says more of each field."""

import dataclasses
from datetime import datetime

__all__ = ["Delivery", "Webhook"]


@dataclasses.dataclass(frozen=True, slots=True)
class Webhook:
    """A webhook: a URL that is notified of the changes of a path."""

    id: str
    path: str
    url: str
    events: tuple[str, ...]
    ref_patterns: tuple[str, ...]
    owner: str
    problem: str
    repository_id: str
    warnings: tuple[str, ...]


@dataclasses.dataclass(frozen=True, slots=True)
class Delivery:
    """The delivery of one event to one webhook.

    `state` is "delivered", "failing", "skipped" or "lost".
    """

    id: str
    event: str
    repository: str
    ref: str
    state: str
    error: str
    attempts: int
    time: datetime
