"""Bounds the pushes and the fetches that a node serves at a time."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator

from quorepo.rpc.edge.request.visits import user_served
from quorepo.storage.errors import Unavailable
from quorepo.storage.workers.shares import Shares


class TakesNothing(Unavailable):
    """This node was asked to take no new work: it is drained, or it is stopping."""


class Slots:
    """How many requests of one kind are served at a time; more of them are refused, not queued."""

    def __init__(self, kind: str, count_max: int, stopping: asyncio.Event) -> None:
        self._kind = kind
        self._shares = Shares(count_max)
        self._stopping = stopping
        self.drained = False  # an operator wants no more of them here
        self.problem = ""  # why this node can take none, for people; empty: it can

    def check_open(self) -> None:
        """Raises Unavailable when this node takes none at all, whether or not one is free."""
        if self._stopping.is_set():
            raise TakesNothing("this node is shutting down", next_step="try again")
        if self.drained:
            raise TakesNothing(
                f"this node is drained and takes no {self._kind}; nothing was changed",
                next_step="use another node",
            )
        if self.problem:
            raise Unavailable(
                f"{self.problem}: it takes no {self._kind}; nothing was changed",
                next_step="use another node, and tell its operator: quorepo cluster health",
            )

    @contextlib.contextmanager
    def take(self) -> Iterator[None]:
        """Holds one slot. Raises Unavailable when none is free for the current user."""
        self.check_open()
        user = user_served()
        if not self._shares.take(user):
            raise Unavailable(
                f"this node is busy: it serves {self._shares.taken} {self._kind} already "
                "(workers.queue_max)",
                next_step="try again later, or try another node",
            )
        try:
            yield
        finally:
            self._shares.give_back(user)
