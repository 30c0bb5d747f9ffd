"""`client.events`: streams committed changes in log order, and resumes after a failover."""

import contextlib
from collections.abc import AsyncIterator

from quorepo.rpc.client import codecs
from quorepo.rpc.client.asynchronous.calls import Calls
from quorepo.rpc.client.types import Event
from quorepo.v1 import event_pb2 as pb


class Events:
    """The client's methods for watching committed changes. They call EventService."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def watch(
        self,
        repository: str = "",
        *,
        cursor: bytes = b"",
        from_beginning: bool = False,
        ref_prefix: str | bytes = b"",
        timeout_s: float | None = None,
    ) -> AsyncIterator[Event]:
        """Yields changes as they are committed, endlessly; each arrives at least once.

        Keep the cursor of the last event that was handled and begin with it the next time. A
        stream that breaks continues from the last cursor, on whatever node serves.

        Args:
            repository: a path; empty: all.
            cursor: empty: from now on, or `from_beginning`.
            timeout_s: ends the iteration after so long; None: never.

        Raises:
            CursorOutOfRange
            Unavailable: no node serves, for as long as the client's timeout.
        """
        request = pb.WatchRequest(
            cursor=cursor,
            from_beginning=from_beginning,
            repository=repository,
            ref_prefix=codecs.to_bytes(ref_prefix),
        )
        following = self._calls.follow(request, timeout_s=timeout_s)
        async with contextlib.aclosing(following) as messages:
            async for message in messages:
                if message.HasField("event"):
                    yield codecs.event(message.cursor, message.event)
