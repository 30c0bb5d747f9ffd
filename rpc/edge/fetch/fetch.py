"""Serves `git fetch` and `git clone` for HTTP, SSH and gRPC: the read path of rpc/DESIGN.md.

    choose the repository -> open it -> read the command -> answer it

Each request chooses a `StoredRepository` or a `CachedRepository` once. That object decides where
refs come from, and when the request waits for the read index.
"""

import asyncio

from quorepo.cluster.state.lookups.purges import last_erasure_index
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.fetch.cached_repository import CachedRepository
from quorepo.rpc.edge.fetch.parts import FetchDependencies
from quorepo.rpc.edge.fetch.repository import ClientOptions, ServedRepository
from quorepo.rpc.edge.fetch.stored_repository import StoredRepository
from quorepo.rpc.edge.reads.advertisement import UPLOAD_PACK, Advertisement
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.reply import Keepalive, Reply, write_answer
from quorepo.rpc.edge.request.request_context import error_to_report, note_failure
from quorepo.rpc.edge.request.uploads import Incoming
from quorepo.rpc.edge.shared_calls import Notify
from quorepo.storage.errors import InvalidArgument, QuorepoError, Unauthenticated
from quorepo.storage.git.builder.base_bundle import bundle_uri_answer
from quorepo.storage.git.protocol.advertise import CAPABILITY_KEEPALIVE
from quorepo.storage.git.protocol.fetch_answer import refusal
from quorepo.storage.git.protocol.fetch_request import (
    BundleUriRequest,
    FetchRequest,
    LsRefsRequest,
    ObjectInfoRequest,
    V2Request,
)
from quorepo.storage.git.protocol.object_info import object_info_answer
from quorepo.storage.git.protocol.pktline import FLUSH, error_packet


class Fetches(FetchDependencies):
    """Serves clones and fetches over HTTP, SSH and gRPC."""

    async def advertise(
        self,
        path: str,
        version: int,
        preamble: bytes = b"",
        *,
        may_be_old: bool = False,
        notify: Notify | None = None,
    ) -> Advertisement:
        """Returns the advertisement that begins a fetch: `preamble` and the refs, or in git's
        protocol 2 only the capabilities.

        `may_be_old`: the client is served without a majority, too (`StaleReads`).
        `notify` writes to the client's terminal, if the protocol has a channel for that.

        Raises:
            NotFound, Unavailable
        """
        self.metrics.advertisements.labels(UPLOAD_PACK).inc()
        repository = await self._repository(path, ClientOptions(may_be_old, notify))
        body = await repository.advertise(version, preamble)
        return Advertisement(body, repository.view)

    async def send_capabilities(self, path: str, capabilities: bytes, reply: Reply) -> None:
        """Sends the capabilities of protocol 2, with keepalives while a new mirror makes its first
        download.

        Otherwise `ls-refs` would wait for that run, and its response cannot carry a keepalive.

        Raises:
            NotFound, Unavailable: nothing was written to `reply`.
        """
        unsent = capabilities.removesuffix(FLUSH)

        def take_unsent() -> bytes:
            nonlocal unsent
            taken, unsent = unsent, b""
            return taken

        try:
            async with Keepalive(reply, CAPABILITY_KEEPALIVE, before=take_unsent):
                await self.reads.sources.refresh(path, "stored")
        except QuorepoError as error:
            if unsent:
                raise
            note_failure(error)
            self.metrics.errors.labels(error.reason).inc()
            unsent = error_packet(str(error))
        await reply.write_last(unsent + FLUSH)

    async def upload_pack(
        self,
        path: str,
        version: int,
        incoming: Incoming,
        reply: Reply,
        *,
        has_url: bool = False,
        may_be_old: bool = False,
        warning: str = "",
        notice: str = "",
        notify: Notify | None = None,
    ) -> RepositoryView:
        """Serves one git-upload-pack request, and reports most errors within git's protocol.

        Args:
            path: normalized; it may name a moment.
            version: of the protocol: 0, 1 or 2.
            has_url: the client came over HTTP, where it finds bundles, too.
            may_be_old: it is served without a majority, too (`StaleReads`).
            warning, notice: lines to show before the pack, on old refs and on anything else.
            notify: as for `advertise`.

        Returns:
            The repository as the answer shows it.

        Raises:
            NotFound: no such repository. Nothing was written to `reply`.
            Unavailable: this node cannot open it now. Nothing was written to `reply`.
            Unauthenticated: a caller without a credential is refused an object, or a cache's forge
                asks for another credential.
            ConnectionError, CancelledError: the client is gone.
        """
        incoming.expect(self.limits.request_bytes_per_s_min)
        client = ClientOptions(may_be_old, notify, has_url, warning, notice)
        repository = await self._repository(path, client)
        await repository.open()

        try:
            command = await repository.read_command(version, incoming)
            result = await self._dispatch(repository, command.request)
        except (QuorepoError, asyncio.CancelledError) as caught:
            if isinstance(caught, Unauthenticated) and repository.asks_for_credential:
                raise
            await self._refuse(error_to_report(caught), incoming, reply)
            return repository.view

        if isinstance(result, FetchRequest):
            return await repository.fetch(command, result, reply)
        with Phase("send"):
            await write_answer(reply, result)
        return repository.view

    async def _repository(self, path: str, client: ClientOptions) -> ServedRepository:
        if cache := await self.reads.sources.cache(path):
            return CachedRepository(self, path, client, cache)
        return StoredRepository(self, path, client)

    async def _dispatch(
        self, repository: ServedRepository, request: V2Request
    ) -> list[bytes] | FetchRequest:
        """Returns a command's answer in pieces, or a fetch with its ref names resolved."""
        if isinstance(request, LsRefsRequest):
            self.metrics.advertisements.labels("ls-refs").inc()
            return await repository.ls_refs(request)

        if isinstance(request, ObjectInfoRequest):
            return [object_info_answer(request, await repository.object_infos(request))]

        if isinstance(request, BundleUriRequest):
            if not self.git.bundle_uri:
                raise InvalidArgument("invalid command 'bundle-uri'")
            return [bundle_uri_answer(await repository.bundle_uri())]

        return await repository.resolve_wanted_refs(request)

    async def _refuse(self, error: QuorepoError, incoming: Incoming, reply: Reply) -> None:
        note_failure(error)
        self.metrics.errors.labels(error.reason).inc()
        if not await incoming.drain(self.limits.fetch_request_bytes_max):
            reply.close_after()
        await reply.write(refusal(str(error)))

    def job(self) -> BackgroundJob:
        """Returns the background job that clears the fetch caches after a purge or an erasure.

        It drops all entries, because a key does not show its repository. It runs as often as the
        core's sweep.
        """
        known, doomed = 0, set[bytes]()

        async def step() -> None:
            nonlocal known, doomed
            found = sum(
                await self.reads.states.in_every_group(lambda state: [last_erasure_index(state)])
            )
            if found != known:
                self.small_replies.clear()
                self.memory.erase()
                known, doomed = found, self.fetch_cache.keys()
            if doomed:
                doomed = self.fetch_cache.drop_idle(doomed)

        return BackgroundJob("purged answers", step, self.storage_config.sweep_interval_s)
