"""Serves one request of a `git fetch` or `git clone`: the read path of rpc/DESIGN.md.

    parse -> ls-refs: read index, answer from the view
          -> fetch:   local view -> negotiate -> finished answer -> send it
                                    (worker)     (worker, or one that was finished before)

`ls-refs` is linearizable. The fetch after it names exact objects, so this node answers it from what
it has. The two requests may reach different nodes, so the node waits for the read index before it
refuses an object that it does not know.

Must not know HTTP: bytes come from an `Incoming` and go to a `Reply`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from functools import partial

from quorepo.cluster.state.lookups.purges import last_erasure_index
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.fetch.cached_repository import CacheFetchHandler
from quorepo.rpc.edge.fetch.commands import Command, read_command
from quorepo.rpc.edge.fetch.fetch_handler import FetchHandler, Opener
from quorepo.rpc.edge.fetch.parts import FetchParts
from quorepo.rpc.edge.reads.advertisement import UPLOAD_PACK, Advertisement, encoded_refs
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.sources import Cache
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.reply import Liveness, Reply, write_answer
from quorepo.rpc.edge.request.request_context import current_request, error_to_report, note_failure
from quorepo.rpc.edge.request.uploads import Incoming
from quorepo.rpc.edge.shared_calls import Notify
from quorepo.storage.errors import (
    InvalidArgument,
    QuorepoError,
    RepositoryNotFound,
    Unauthenticated,
    Unavailable,
)
from quorepo.storage.git.builder.base_bundle import bundle_uri_answer
from quorepo.storage.git.builder.fetch_jobs import ObjectInfos
from quorepo.storage.git.protocol.advertise import (
    CAPABILITY_KEEPALIVE,
    RefsView,
    advertise_capabilities_v2,
    advertise_upload_pack_v0,
)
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
from quorepo.storage.git.protocol.upload_pack import ls_refs, resolve_wanted_refs
from quorepo.storage.moments import path_of
from quorepo.storage.names import AT


class Fetches(FetchParts):
    """Serves clones and fetches for every protocol."""

    async def advertise(
        self,
        path: str,
        version: int,
        preamble: bytes = b"",
        *,
        may_be_old: bool = False,
        notify: Notify | None = None,
    ) -> Advertisement:
        """Begins a fetch: returns the refs, or in protocol 2 the capabilities without `preamble`.

        `may_be_old`: the client is served without a majority, too (`StaleReads`).
        `notify` writes to the client's terminal, if the protocol has a channel for that.

        Raises:
            NotFound, Unavailable
        """
        self.metrics.advertisements.labels(UPLOAD_PACK).inc()
        if (cache := await self.reads.sources.cache(path)) is None:
            await self.reads.sources.refresh(path, "repository" if version == 2 else "refs", notify)
        view = (cache.stand_in if cache else None) or await self._unconfirmed(path, version)
        view = view or await self._opener(may_be_old)(path)
        if version == 2:
            view = await cache.in_forge_format(view) if cache else view
            bundle_uri = self.git.bundle_uri and cache is None
            capabilities = advertise_capabilities_v2(view.object_format, bundle_uri=bundle_uri)
            return Advertisement(capabilities, view)
        if cache:
            encode = partial(
                advertise_upload_pack_v0, await _forge_refs(cache, (), notify), version
            )
            return Advertisement(preamble + await self.reads.states.in_thread(encode), view)
        body = await encoded_refs(
            self.reads.states,
            view,
            f"{UPLOAD_PACK} {version} {len(preamble)}",
            lambda refs: preamble + advertise_upload_pack_v0(refs, version),
        )
        return Advertisement(body, view)

    def _opener(self, may_be_old: bool) -> Opener:
        return partial(
            self._open_following, self.stale_reads.open if may_be_old else self.reads.open_alone
        )

    async def _open_following(self, open_current: Opener, address: str) -> RepositoryView:
        """Opens a repository, even if it was renamed after the request was authorized.

        An SSH session may outlast a rename, and this node may learn of one only by this read.
        """
        try:
            return await open_current(address)
        except RepositoryNotFound:
            present = await self.guard.follow(address)
            # A cache's stored refs are not the forge's, and this request did not begin as its read.
            if present is None or self.reads.sources.is_partial(path_of(present)):
                raise
        return await open_current(present)

    async def _unconfirmed(self, path: str, version: int) -> RepositoryView | None:
        """Returns this node's view for the capabilities, if the client's next command can get the
        read index. A node that may have no majority must say so here, where balancers see it."""
        ctx = current_request()
        if not (ctx and ctx.conversation and ctx.conversation.begin()):
            return None
        if version == 2:
            ctx.conversation.greeted_at = time.monotonic() - ctx.phases.age_s()
        is_fresh = time.monotonic() < self.reads.states.confirmations.fresh_until
        if version != 2 or not is_fresh or path != path_of(path):
            return None
        view = await self.reads.find_decided(path)
        ctx.conversation.owes_confirmation = view is not None
        return view

    async def send_capabilities(self, path: str, capabilities: bytes, reply: Reply) -> None:
        """Sends the advertisement of protocol 2, and keeps it open during a mirror's first run.

        Otherwise `ls-refs` would wait for that run, and its answer has no room for a keepalive.

        Raises:
            NotFound, Unavailable: nothing was written to `reply`.
        """
        unsent = capabilities.removesuffix(FLUSH)

        def take_unsent() -> bytes:
            nonlocal unsent
            taken, unsent = unsent, b""
            return taken

        try:
            async with Liveness(reply, CAPABILITY_KEEPALIVE, before=take_unsent):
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
        """Serves the body of one upload-pack request; what goes wrong is part of the answer.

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
            Unavailable: that can't be told now. Nothing was written to `reply`.
            Unauthenticated: a caller without a credential wants a former tip.
            ConnectionError, CancelledError: the client is gone.
        """
        incoming.expect(self.limits.request_bytes_per_s_min)
        cache = await self.reads.sources.cache(path)
        open_current = self._opener(may_be_old or bool(cache))
        must_confirm = _owes_confirmation()
        view = await self._local_view(path, cache, must_confirm)
        # This node may lag behind the first push, which decides the object format.
        may_be_outdated = view is not None and view.row.is_undecided
        if view is None:
            view = await open_current(path_of(path))

        try:
            if may_be_outdated and not (cache and cache.stand_in):
                view = await open_current(path_of(path))
            if cache:
                view = await cache.in_forge_format(view)

            # A moment is opened inside the `try`, so that git shows a refusal. For example, a prune
            # may have removed its objects since the refs were listed.
            if AT in path:
                view = await self._open_following(
                    partial(self.reads.open, consistency="local"), path
                )
                has_url = False  # a bundle's URL names no moment

            # A cached reply, which other clients share, contains no warning.
            may_share = not (warning or notice or cache)
            command = await read_command(self, view, version, incoming, may_share=may_share)
            command.warning = warning

            if not cache:  # a cache's refs are the forge's
                await self._catch_up(
                    command, path, notify, may_be_old=may_be_old, must_confirm=must_confirm
                )
                view = command.view
            result = await self._dispatch(command.request, view, cache, has_url, notify)
        except (QuorepoError, asyncio.CancelledError) as caught:
            if cache and isinstance(caught, Unauthenticated):
                raise  # git sends another credential only after a 401
            await self._refuse(error_to_report(caught), incoming, reply)
            return view

        if not isinstance(result, FetchRequest):
            with Phase("send"):
                await write_answer(reply, result)
            return view

        if cache:
            return await CacheFetchHandler(self, cache, view, result, reply, notice).run(None)
        shown = command.warning + notice
        fetch = FetchHandler(self, open_current, view, result, reply, command.reply_key, shown)
        return await fetch.run(command.cached)

    async def _local_view(
        self, path: str, cache: Cache | None, must_confirm: bool
    ) -> RepositoryView | None:
        """Returns the repository as this node has it; None if the read index is needed first."""
        view = None
        # A cache skips `_catch_up`, where other requests get the read index that they owe.
        if not (cache and must_confirm):
            view = await self.reads.find(path_of(path), consistency="local")

        if cache and cache.stand_in:
            return cache.stand_in
        return view

    async def _catch_up(
        self,
        command: Command,
        path: str,
        notify: Notify | None,
        *,
        may_be_old: bool,
        must_confirm: bool,
    ) -> None:
        """Refreshes a mirror, and gives the command a current view if it needs one.

        If the refs may still be old, a client without `notify` gets a warning in the reply.
        """
        request = command.request
        await self._refresh(path, request, notify)
        mirror_warning = "" if notify else self.reads.sources.warning(path)
        if mirror_warning:
            command.warning += mirror_warning
            command.bypass_reply_cache()

        # The client takes `want-ref`'s answer for the refs' values too.
        wants_refs = isinstance(request, FetchRequest) and request.want_refs
        if isinstance(request, LsRefsRequest) or wants_refs or must_confirm:
            open_current = self._opener(may_be_old)
            parsed_as = command.view.object_format
            command.view = await open_current(path)
            if command.view.object_format is not parsed_as:
                raise Unavailable("the object format has just changed", next_step="try again")
            command.bypass_reply_cache()
            if may_be_old and not notify and not command.warning:
                command.warning = self.stale_reads.warning()

    async def _dispatch(
        self,
        request: V2Request,
        view: RepositoryView,
        cache: Cache | None,
        has_url: bool,
        notify: Notify | None,
    ) -> list[bytes] | FetchRequest:
        """Returns a command's answer in pieces, or a fetch with its ref names resolved."""
        in_thread = self.reads.states.in_thread
        if isinstance(request, LsRefsRequest):
            self.metrics.advertisements.labels("ls-refs").inc()
            theirs = await _forge_refs(cache, request.prefixes, notify) if cache else None
            with Phase("refs"):
                answer = await in_thread(lambda: ls_refs(request, theirs or view.git_view()))
            return answer if cache else self.reads.sources.corrected(view.address, answer)
        if isinstance(request, ObjectInfoRequest):
            if cache:
                view, _ = await cache.prepare(FetchRequest(2, request.oids))
            job = ObjectInfos(request.oids, await in_thread(lambda: view.git_view().tips()))
            infos = await self.builds.run(job, view.describe())
            return [object_info_answer(request, infos)]
        if isinstance(request, BundleUriRequest):
            if not self.git.bundle_uri:
                raise InvalidArgument("invalid command 'bundle-uri'")
            uri = await self.bundles.uri(view) if has_url and not cache else None
            return [bundle_uri_answer(uri)]
        if cache and request.want_refs:
            refs = await _forge_refs(cache, request.want_refs, notify)
            return resolve_wanted_refs(request, refs.resolve)
        return resolve_wanted_refs(request, view.resolve)

    def job(self) -> BackgroundJob:
        """Returns the job that empties the caches after a purge or an erasure, because their keys
        do not tell the repository. It runs as often as the core's sweep."""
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

    async def _refresh(self, path: str, request: V2Request, notify: Notify | None) -> None:
        if isinstance(request, LsRefsRequest):
            await self.reads.sources.refresh(path, "listing", notify, request.prefixes)
        else:
            names = request.want_refs if isinstance(request, FetchRequest) else ()
            await self.reads.sources.refresh(path, "refs" if names else "stored", notify, names)

    async def _refuse(self, error: QuorepoError, incoming: Incoming, reply: Reply) -> None:
        note_failure(error)
        self.metrics.errors.labels(error.reason).inc()
        if not await incoming.drain(self.limits.fetch_request_bytes_max):
            reply.close_after()
        await reply.write(refusal(str(error)))


async def _forge_refs(cache: Cache, prefixes: Sequence[bytes], notify: Notify | None) -> RefsView:
    refs = await cache.refs(prefixes)
    if notify and cache.warning:
        notify(cache.warning)
    return refs


def _owes_confirmation() -> bool:
    """Notes a command; returns whether it must get the read index that the capabilities skipped."""
    ctx = current_request()
    if ctx is None or (conversation := ctx.conversation) is None:
        return False
    conversation.begin()
    owes, conversation.owes_confirmation = conversation.owes_confirmation, False
    return owes
