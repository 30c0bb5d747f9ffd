"""Serves fetches from a cache of a forge."""

from __future__ import annotations

import contextlib

from quorepo.rpc.edge.fetch.fetch_handler import FetchHandler
from quorepo.rpc.edge.fetch.parts import FetchParts
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.sources import Cache, NoSpace
from quorepo.rpc.edge.request.reply import Liveness, Reply
from quorepo.storage.errors import DamagedPack, NotFound, Unavailable
from quorepo.storage.git.protocol.fetch_answer import (
    EARLY_KEEPALIVE,
    fetch_epilogue,
    fetch_preamble,
    progress_frames,
    sends_pack,
    warning_frames,
)
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation


class CacheFetchHandler(FetchHandler):
    """A fetch from a cache, which serves only what the forge shows to this client."""

    def __init__(
        self,
        parts: FetchParts,
        cache: Cache,
        view: RepositoryView,
        request: FetchRequest,
        reply: Reply,
        notice: str,
    ) -> None:
        super().__init__(parts, parts.stale_reads.open, view, request, reply, None, "")
        self._cache, self._notice = cache, notice

    async def _answer(self) -> int:
        request, sent_bytes = self._request, 0
        try:
            return await super()._answer()
        except NoSpace:
            if self._answering:
                raise
        async with contextlib.aclosing(self._cache.pass_fetch(request)) as parts:
            async for part in parts:
                if isinstance(part, Negotiation):
                    self._answering = sends_pack(request, part)
                    notice = warning_frames(request, self._notice) if self._answering else b""
                    await self._reply.write(fetch_preamble(request, part) + notice)
                elif part:
                    sent_bytes += len(part)
                    await self._reply.write(part)
        await self._reply.write_last(fetch_epilogue(request) if self._answering else b"")
        return sent_bytes

    async def _reopened(self) -> RepositoryView:
        view, self._request = await self._cache.prepare(self._request)
        self._warning = self._cache.warning + self._notice
        return view

    async def _negotiate_or_pull(self) -> tuple[bytes, Negotiation]:
        keepalive = EARLY_KEEPALIVE if self._request.sideband_all else b""
        async with Liveness(self._reply, keepalive) as alive:
            alive.say(progress_frames(self._request, "Fetching from the forge\n"))
            with contextlib.suppress(DamagedPack):  # the packs have just been replaced
                return await self._negotiate()
            return await self._negotiate()

    async def _negotiate(self) -> tuple[bytes, Negotiation]:
        self._view = await self._reopened()
        try:
            return await self._negotiate_with(self._view)
        except NotFound as error:
            if warning := self._cache.warning:  # the forge may well have it
                raise Unavailable(f"{error.message}; {warning.strip()}") from error
            raise

    async def _tips_for_checkout(self, view: RepositoryView) -> list[bytes]:
        return []
