"""The repository that a call names, for a login that depends on it
(`rpc/edge/access/guests.py`)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any, Self

from quorepo.storage.errors import Unavailable

_HEADER_TIMEOUT_S = 10.0


class Requests:
    """A stream of requests whose first message can be looked at before the service reads it."""

    def __init__(self, requests: AsyncIterator[Any]) -> None:
        # Not iterated yet: gRPC warns of an iterator that a refused call never reads.
        self._requests = requests
        self._held: Any = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        held, self._held = self._held, None
        return await anext(self._requests) if held is None else held

    async def first(self) -> Any:
        """None: the stream is empty. Raises Unavailable if nothing comes."""
        try:
            async with asyncio.timeout(_HEADER_TIMEOUT_S):
                self._held = await anext(self, None)
        except TimeoutError:
            raise Unavailable(f"no request came within {_HEADER_TIMEOUT_S:g} s") from None
        return self._held


async def named_repository(request: Any) -> str:
    """The path as the caller wrote it; of a batch, the first path. Empty: the call names none."""
    if isinstance(request, Requests):
        request = getattr(await request.first(), "header", None)
    request = next(iter(getattr(request, "requests", ())), request)
    path = getattr(request, "repository", getattr(request, "path", ""))
    return path if isinstance(path, str) else ""
