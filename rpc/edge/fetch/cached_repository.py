"""Serves fetches from a cache of a forge: the forge's refs, and the objects that it would send.

The stored repository may have older refs, and objects that the forge would not give to this client.
So refs come from `Cache.refs`, and objects from the view that `Cache.prepare` returns. For the same
reason a cache offers no bundles, and shares no replies between clients.
"""

import contextlib
from collections.abc import Sequence
from functools import partial

from quorepo.rpc.edge.fetch.commands import Command, read_command
from quorepo.rpc.edge.fetch.fetch_handler import FetchHandler
from quorepo.rpc.edge.fetch.parts import FetchDependencies
from quorepo.rpc.edge.fetch.repository import (
    ClientOptions,
    ServedRepository,
    needs_deferred_read_index,
)
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.sources import Cache, NoSpace
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.reply import Keepalive, Reply
from quorepo.rpc.edge.request.uploads import Incoming
from quorepo.storage.errors import DamagedPack, NotFound, Unavailable
from quorepo.storage.git.protocol.advertise import (
    RefsView,
    advertise_capabilities_v2,
    advertise_upload_pack_v0,
)
from quorepo.storage.git.protocol.fetch_answer import (
    EARLY_KEEPALIVE,
    fetch_epilogue,
    fetch_preamble,
    progress_frames,
    sends_pack,
    warning_frames,
)
from quorepo.storage.git.protocol.fetch_request import (
    FetchRequest,
    LsRefsRequest,
    Negotiation,
    ObjectInfoRequest,
)
from quorepo.storage.git.protocol.object_info import ObjectInfo
from quorepo.storage.git.protocol.upload_pack import ls_refs, resolve_wanted_refs
from quorepo.storage.moments import path_of
from quorepo.storage.names import AT


class CachedRepository(ServedRepository):
    """Serves one fetch request from a cache of a forge. See `ServedRepository`."""

    asks_for_credential = True  # the forge may refuse one, and git sends another only after a 401

    def __init__(
        self, parts: FetchDependencies, path: str, client: ClientOptions, cache: Cache
    ) -> None:
        super().__init__(parts, path, client)
        self._cache = cache
        self._format_may_be_outdated = False

    async def advertise(self, version: int, preamble: bytes) -> bytes:
        """Returns `preamble` and the forge's refs, or in protocol 2 only the capabilities."""
        self.view = self._cache.stand_in or await self._open_for_advertisement(version)
        if version == 2:
            self.view = await self._cache.in_forge_format(self.view)
            return advertise_capabilities_v2(self.view.object_format, bundle_uri=False)

        encode = partial(advertise_upload_pack_v0, await self._forge_refs(()), version)
        return preamble + await self._parts.reads.states.in_thread(encode)

    async def open(self) -> None:
        """Finds the repository that caches the forge's objects, or uses an empty placeholder if the
        cache was too full to create it.
        """
        # No later step gets a read index, so one that the capabilities skipped is due here.
        local = None
        if not needs_deferred_read_index():
            local = await self._parts.reads.find(path_of(self._path), consistency="local")

        if self._cache.stand_in:
            self.view = self._cache.stand_in
            return
        # This node may lag behind the first write, which decides the object format.
        self._format_may_be_outdated = local is not None and local.row.is_undecided
        self.view = local or await self._open_current_or_old()

    async def read_command(self, version: int, incoming: Incoming) -> Command:
        """Reads and parses an upload-pack request, in the object format of the upstream forge."""
        if self._format_may_be_outdated:
            self.view = await self._open_current_or_old()
        self.view = await self._cache.in_forge_format(self.view)
        if AT in self._path:
            self.view = await self._open_moment()
        return await read_command(self._parts, self.view, version, incoming, may_share=False)

    async def _open_current_or_old(self) -> RepositoryView:
        """Opens the cache's repository even without a majority; stale local refs do no harm,
        because the client gets the forge's.
        """
        parts = self._parts
        return await parts.guard.open_following_rename(parts.stale_reads.open, path_of(self._path))

    async def ls_refs(self, request: LsRefsRequest) -> list[bytes]:
        """Returns the answer to `ls-refs` from the upstream forge's refs, in pieces."""
        refs = await self._forge_refs(request.prefixes)
        with Phase("refs"):
            return await self._parts.reads.states.in_thread(lambda: ls_refs(request, refs))

    async def object_infos(self, request: ObjectInfoRequest) -> list[ObjectInfo | None]:
        """Describes the objects that the forge shows, after downloading the missing ones."""
        view, _ = await self._cache.prepare(FetchRequest(2, request.oids))
        return await self._infos_by_refs(view, request)

    async def bundle_uri(self) -> str | None:
        """Returns None, because a cache of a forge offers no bundle to begin a clone."""
        return None

    async def resolve_wanted_refs(self, request: FetchRequest) -> FetchRequest:
        """Returns the request with its `want-ref` names resolved to the forge's object ids."""
        if not request.want_refs:
            return request
        refs = await self._forge_refs(request.want_refs)
        return resolve_wanted_refs(request, refs.resolve)

    async def fetch(self, command: Command, request: FetchRequest, reply: Reply) -> RepositoryView:
        """Answers a fetch from the cache, downloading missing objects from the forge, and returns
        the repository view that it used.
        """
        notice = self._client.notice
        handler = _CacheFetchHandler(self._parts, self._cache, self.view, request, reply, notice)
        return await handler.run(None)

    async def _forge_refs(self, prefixes: Sequence[bytes]) -> RefsView:
        refs = await self._cache.refs(prefixes)
        if self._client.notify and self._cache.warning:
            self._client.notify(self._cache.warning)
        return refs


class _CacheFetchHandler(FetchHandler):
    """A fetch from a cache, which serves only what the forge shows to this client."""

    def __init__(
        self,
        parts: FetchDependencies,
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
        async with contextlib.aclosing(self._cache.proxy_fetch(request)) as parts:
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
        async with Keepalive(self._reply, keepalive) as alive:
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
