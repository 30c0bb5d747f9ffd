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
import contextlib
import dataclasses
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

from quorepo.cluster.state.lookups.purges import last_erasure_index
from quorepo.rpc.config.git_settings import GitSection
from quorepo.rpc.config.sections import StorageSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.fetch.builds import Builds, Claim, PackSource
from quorepo.rpc.edge.fetch.bundles import Bundles
from quorepo.rpc.edge.fetch.fetch_cache import Answer, FetchCache
from quorepo.rpc.edge.fetch.fetch_keys import (
    answer_key,
    has_digest,
    is_cheap,
    negotiation_key,
    source_digest,
    view_digest,
    weighted_lines,
)
from quorepo.rpc.edge.fetch.pack_stream import send_pack, small_reply
from quorepo.rpc.edge.fetch.small_replies import SmallReplies, SmallReply
from quorepo.rpc.edge.memory_caches import MemoryCaches
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.advertisement import UPLOAD_PACK, Advertisement, encoded_refs
from quorepo.rpc.edge.reads.fork_walks import ForkWalks
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.sources import Cache, NoSpace
from quorepo.rpc.edge.reads.stale_reads import StaleReads
from quorepo.rpc.edge.request.failures import Failures
from quorepo.rpc.edge.request.phases import Phase, spent_s
from quorepo.rpc.edge.request.reply import Liveness, Reply, write_answer
from quorepo.rpc.edge.request.request_context import current_request, error_to_report, note_failure
from quorepo.rpc.edge.request.uploads import Bodies, Incoming
from quorepo.rpc.edge.shared_calls import Notify
from quorepo.storage.errors import (
    DamagedPack,
    InvalidArgument,
    NotFound,
    QuorepoError,
    RepositoryNotFound,
    Unauthenticated,
    Unavailable,
    WorkerBug,
)
from quorepo.storage.git.builder.base_bundle import bundle_uri_answer
from quorepo.storage.git.builder.fetch_jobs import BuildPack, Negotiate, ObjectInfos
from quorepo.storage.git.builder.negotiation import negotiate_at_once
from quorepo.storage.git.builder.small_fetch import small_pack
from quorepo.storage.git.protocol.advertise import (
    CAPABILITY_KEEPALIVE,
    RefsView,
    advertise_capabilities_v2,
    advertise_upload_pack_v0,
)
from quorepo.storage.git.protocol.fetch_answer import (
    EARLY_KEEPALIVE,
    KEEPALIVE,
    error_frames,
    fetch_epilogue,
    fetch_preamble,
    pack_frames,
    progress_frames,
    refusal,
    request_error,
    sends_pack,
    warning_frames,
)
from quorepo.storage.git.protocol.fetch_parser import parse_v0_request, parse_v2_request
from quorepo.storage.git.protocol.fetch_request import (
    BundleUriRequest,
    FetchRequest,
    LsRefsRequest,
    Negotiation,
    ObjectInfoRequest,
    V2Request,
)
from quorepo.storage.git.protocol.object_info import object_info_answer
from quorepo.storage.git.protocol.pktline import FLUSH, error_packet
from quorepo.storage.git.protocol.upload_pack import (
    excluded_tips,
    included_tags,
    ls_refs,
    resolve_wanted_refs,
)
from quorepo.storage.git.tables.commit_reader import existing
from quorepo.storage.limits import StorageLimits
from quorepo.storage.moments import path_of
from quorepo.storage.names import AT
from quorepo.storage.packs.pack_set import healed_ns
from quorepo.storage.packs.read_budget import ReadBudget, TooMuchWork, at_once, spend, take_long
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

# A request of that size is parsed in less time than a thread takes to begin.
_PARSED_AT_ONCE_BYTES = 8 * 1024
# A request above that size is a long read, and its reply is not cached under its bytes.
_LARGE_BODY_BYTES = 1024 * 1024
_STEPS_PER_LINE = 0.2  # of the read budget, for hashing or sorting a request's object ids
_FORMER_WANTS_MAX = 1000  # searched for in history; a request with more is refused
_CHECKOUT_GRACE_S = 3600.0  # for which a partial clone gets the files of a former tip
Opener = Callable[[str], Awaitable[RepositoryView]]


@dataclasses.dataclass(slots=True)
class _Command:
    """A parsed upload-pack request, and what it is answered from."""

    request: V2Request
    view: RepositoryView
    reply_key: tuple[int, int, bytes] | None  # its key in `SmallReplies`, after the view's digest
    cached: SmallReply | None  # the cached reply to an identical request
    warning: str = ""

    def bypass_reply_cache(self) -> None:
        """Makes the request neither use a cached reply nor store its own."""
        self.reply_key = None
        self.cached = None


@dataclasses.dataclass(eq=False, repr=False)
class Fetches:
    """Serves clones and fetches for every protocol."""

    builds: Builds
    bundles: Bundles
    fetch_cache: FetchCache  # a front's holds only negotiations
    fork_walks: ForkWalks
    guard: Guard
    memory: MemoryCaches
    reads: Reads
    small_replies: SmallReplies
    stale_reads: StaleReads
    failures: Failures
    metrics: EdgeMetrics
    git: GitSection
    limits: StorageLimits
    storage_config: StorageSection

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
            command = await self._read_command(view, version, incoming, may_share=may_share)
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
            return await _CacheFetch(self, cache, view, result, reply, notice).run(None)
        shown = command.warning + notice
        fetch = _Fetch(self, open_current, view, result, reply, command.reply_key, shown)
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

    async def _read_command(
        self, view: RepositoryView, version: int, incoming: Incoming, *, may_share: bool
    ) -> _Command:
        """Reads a request's body. Parses it unless a shared reply to the same bytes is cached."""
        body = await incoming.read_all(
            self.limits.fetch_request_bytes_max, "limits.fetch_request_bytes_max"
        )

        if len(body) > _LARGE_BODY_BYTES:
            with Bodies.holding(body):
                parse = partial(self._parse_large, view, version, body)
                return _Command(await self.reads.states.in_thread(parse), view, None, None)

        reply_key = (healed_ns(view.layout), version, body) if may_share else None
        cached = None
        if reply_key and has_digest(view):  # computing the digest could block the event loop
            cached = self.small_replies.get((view_digest(view), *reply_key))

        parse = partial(self._parse, view, version, body)
        if cached:
            request: V2Request = cached.request
        elif len(body) <= _PARSED_AT_ONCE_BYTES:
            request = parse()
        else:
            request = await self.reads.states.in_thread(parse)
        return _Command(request, view, reply_key, cached)

    async def _catch_up(
        self,
        command: _Command,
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

    def _parse(self, view: RepositoryView, version: int, body: bytes) -> V2Request:
        bounds = {
            "lines_max": self.limits.negotiation_lines_max,
            "filters_max": self.limits.filters_combined_max,
        }
        if version == 2:
            return parse_v2_request(body, view.object_format, **bounds)
        return parse_v0_request(body, view.object_format, version=version, **bounds)

    def _parse_large(self, view: RepositoryView, version: int, body: bytes) -> V2Request:
        """Parses a request as a long read, and replaces its wants with the view's equal objects.

        The request stays in memory during the whole download. Shared ids take a ninth of the space.
        """
        take_long()
        request = self._parse(view, version, body)
        if not isinstance(request, FetchRequest):
            return request
        tips = {oid: oid for oid in view.git_view().tips()}
        return dataclasses.replace(request, wants=tuple(tips.get(w, w) for w in request.wants))

    async def _refuse(self, error: QuorepoError, incoming: Incoming, reply: Reply) -> None:
        note_failure(error)
        self.metrics.errors.labels(error.reason).inc()
        if not await incoming.drain(self.limits.fetch_request_bytes_max):
            reply.close_after()
        await reply.write(refusal(str(error)))


class _CredentialWanted(Unauthenticated):
    """Raised when an anonymous fetch of a public repository wants a commit that needs a login.

    The error results in a 401, because git sends its credential only after that status.
    """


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


class _Fetch:
    """One fetch request, from its negotiation to the last byte of its pack."""

    def __init__(
        self,
        fetches: Fetches,
        open_current: Opener,
        view: RepositoryView,
        request: FetchRequest,
        reply: Reply,
        reply_key: tuple[int, int, bytes] | None,
        warning: str,
    ) -> None:
        """`reply_key` is the rest of the key in `SmallReplies`; None if it is not cached."""
        self._reply_key = reply_key
        self._fetches = fetches
        self._open_current = open_current
        self._warning = warning
        self._view = view
        self._request = request
        self._reply = reply
        self._preamble = b""  # what has to be written before the pack, as long as it is not
        self._answering = False  # with a pack: an ERR packet would come too late

    async def run(self, cached: SmallReply | None) -> RepositoryView:
        """Answers the fetch, records its outcome, and returns the view that it answered from.
        `cached` is the cached reply to an identical request."""
        started = time.monotonic()
        queued_before_s = spent_s("queue")  # SSH has several requests
        kind = "fetch" if self._request.haves else "clone"
        result = "cancelled"
        sent_bytes = 0

        try:
            sent_bytes = await (self._send_small(cached, "hit") if cached else self._answer())
            result = "ok"
        except ConnectionError, _CredentialWanted:
            raise
        except (QuorepoError, asyncio.CancelledError) as caught:
            error = error_to_report(caught)
            result = "failed" if error is caught else "cancelled"
            note_failure(error)
            self._fetches.metrics.errors.labels(error.reason).inc()
            # The negotiation found the wants, so an object that is missing later suggests damage.
            if isinstance(error, WorkerBug) or (self._answering and isinstance(error, NotFound)):
                self._suspect_packs()
            await self._notify(str(error))
        except Exception as fault:  # the client gets an answer  # noqa: BLE001
            result = "failed"
            note_failure(fault)
            self._suspect_packs()
            await self._notify(
                self._fetches.failures.report(log, "fetch failed", self._view.path, fault)
            )
        finally:
            queued_s = spent_s("queue") - queued_before_s
            if queued_s:
                self._fetches.metrics.fetch_phase("queue")(queued_s)
            if self._answering:  # a round of negotiation alone does not count as a fetch
                self._record(kind, result, sent_bytes, time.monotonic() - started)
        return self._view

    def _record(self, kind: str, result: str, sent_bytes: int, seconds: float) -> None:
        """Counts and logs a fetch or clone that has ended."""
        self._fetches.metrics.fetches.labels(kind, result).inc()
        self._fetches.metrics.fetch_seconds.observe(seconds)
        log.info(
            kind,
            extra=fields(
                path=self._view.path,
                version=self._request.version,
                result=result,
                wants=len(self._request.wants),
                haves=len(self._request.haves),
                bytes=sent_bytes,
                seconds=round(seconds, 4),
            ),
        )

    def _suspect_packs(self) -> None:
        """Asks for a check of all packs, because wrong bytes can break a build in any way."""
        packs = ((row.digest, row.pack_bytes) for row in self._view.pack_rows)
        self._fetches.reads.used_files.failed.note_packs(self._view, packs)

    def _phase(self, name: str) -> Phase:
        return Phase(name, self._fetches.metrics.fetch_phase(name))

    async def _send_small(self, reply: SmallReply, source: str) -> int:
        self._answering = True
        self._fetches.metrics.answers.labels(source).inc()
        with self._phase("send"):
            await self._reply.write_last(reply.data)
        self._fetches.metrics.answer_bytes.labels(source).inc(reply.pack_bytes)
        return reply.pack_bytes

    async def _answer(self) -> int:
        """Negotiates and sends the pack; returns its size in bytes, or 0 if none was sent."""
        request = self._request
        if not request.wants and not request.haves:
            await self._reply.write(fetch_preamble(request, Negotiation()))
            return 0
        if request.sideband_all:  # other clients have no band before the pack
            await self._load()
        with self._phase("negotiate"):
            seen, negotiation = await self._negotiate_or_pull()
        request = self._request  # a cache may have left some of it out
        preamble = await self._off_loop(lambda: fetch_preamble(request, negotiation))
        if not sends_pack(request, negotiation):
            await self._reply.write_last(preamble)
            return 0
        self._preamble = preamble + warning_frames(request, self._warning)
        try:
            return await self._send(seen, negotiation)
        except DamagedPack:
            # Packs are replaced now and then; what was negotiated holds for their successors. If
            # the packs are unchanged, the cached answer itself may be damaged.
            view = self._view = await self._reopened()
            self._fetches.reads.loads.give_up(view.group, view.repository_id)
            seen = await self._fetches.reads.states.in_thread(lambda: view_digest(view))
            return await self._send(seen, negotiation)

    async def _reopened(self) -> RepositoryView:
        return await self._fetches.reads.open(self._view.address, consistency="local")

    async def _load(self) -> None:
        """Loads the packs, with progress. A cached answer names their files, too."""
        loads, request = self._fetches.reads.loads, self._request
        if not loads.is_on or loads.is_leased(repository := self._view.describe()):
            return

        def preamble() -> bytes:
            self._answering |= bool(self._preamble)
            return self._take_preamble()

        keepalive = KEEPALIVE if request.side_band else b""
        if request.sideband_all:
            keepalive = EARLY_KEEPALIVE
        async with Liveness(self._reply, keepalive, before=preamble) as alive:
            await loads.need(repository, lambda text: alive.say(progress_frames(request, text)))

    async def _send(self, seen: bytes, negotiation: Negotiation) -> int:
        """Sends the pack, from the cache or newly built, and returns its size in bytes.

        `seen` is the digest of the view that the client may see.
        Raises DamagedPack only while at most the preamble has been written.
        """
        await self._load()
        request, view = self._request, self._view
        key = await self._off_loop(
            lambda: answer_key(source_digest(view, request), request, negotiation)
        )

        async with self._fetches.builds.claim(key, seen, view.pack_digests) as claim:
            answer, source = claim.answer, claim.source
            must_build = source == "built"  # it is neither cached nor being built for others
            pack = self._pack_at_once(negotiation) if must_build else None
            if pack is not None:
                preamble = self._take_preamble()
                data = preamble + pack_frames(request, pack) + fetch_epilogue(request)
                reply = self._small_reply(seen, data, len(pack), is_whole=bool(preamble))
                return await self._send_small(reply, source)

            if must_build and not self._answering:
                await claim.check_capacity()  # a busy node says so in an ERR packet, while it can
            self._answering = True
            if answer is None:
                with self._phase("pack"):
                    answer = await self._build(claim, negotiation)
                    if not answer.fits(seen, view.pack_digests):  # it was begun for another view
                        await claim.narrow()
                        answer = await self._build(claim, negotiation)

            preamble = self._take_preamble()
            used_files = self._fetches.reads.used_files
            try:
                small = small_reply(request, answer, preamble)
                if small is not None:
                    used_files.sent.note_packs(view, answer.unchecked)
                    reply = self._small_reply(
                        seen, small, answer.pack_bytes, is_whole=bool(preamble)
                    )
                    return await self._send_small(reply, source)

                self._fetches.metrics.answers.labels(source).inc()
                with self._phase("send"), used_files.sending(partial(answer.note_use, view)):
                    await send_pack(self._reply, request, answer, preamble)
                self._fetches.metrics.answer_bytes.labels(source).inc(answer.pack_bytes)
            except DamagedPack:
                self._preamble = preamble  # it was not written, and a second attempt needs it
                await claim.drop()
                raise
            except Unavailable:
                await claim.drop()
                raise
        return answer.pack_bytes

    def _small_reply(
        self, seen: bytes, data: bytes, pack_bytes: int, *, is_whole: bool
    ) -> SmallReply:
        """Returns `data` as a reply, and caches it for identical requests if `is_whole`. It is not
        whole if its preamble was sent earlier to report progress."""
        reply = SmallReply(self._request, data, pack_bytes)
        if is_whole and self._reply_key is not None:
            self._fetches.small_replies.put((seen, *self._reply_key), reply)
        return reply

    def _pack_at_once(self, negotiation: Negotiation) -> bytes | None:
        """Builds a small fetch's pack on the event loop; returns None if it needs a worker."""
        request, view = self._request, self._view
        is_plain = not (request.filter or request.deepens or request.client_shallow)
        if not (is_plain and negotiation.common and is_cheap(view, request)):
            return None
        if not self._fetches.reads.are_open(view, with_graph=True):
            return None

        def make() -> bytes:
            tags = included_tags(request, view.git_view())
            return small_pack(view.packs, request, negotiation, tags)

        with contextlib.suppress(TooMuchWork):
            return at_once(make, ReadBudget())
        return None

    def _take_preamble(self) -> bytes:
        preamble, self._preamble = self._preamble, b""
        return preamble

    async def _negotiate_or_pull(self) -> tuple[bytes, Negotiation]:
        """Negotiates the fetch. A mirrored folder asks its source before it refuses a want."""
        request, sources, path = self._request, self._fetches.reads.sources, self._view.address
        try:
            return await self._negotiate()
        except NotFound:
            keepalive = EARLY_KEEPALIVE if request.sideband_all else b""
            async with Liveness(self._reply, keepalive) as alive:
                waited = await sources.refresh(
                    path, "missing", lambda text: alive.say(progress_frames(request, text))
                )
            if not waited and not sources.warning(path):
                raise
        try:
            return await self._negotiate()
        except NotFound as error:
            if warning := sources.warning(path):  # the source may well have it
                raise Unavailable(f"{error.message}; {warning.strip()}") from error
            raise

    async def _negotiate(self) -> tuple[bytes, Negotiation]:
        """Negotiates the fetch. Retries after a read index if this node does not know a want, or if
        packs have just been replaced.

        Returns what the client may see, as a digest, and the outcome.
        """
        try:
            return await self._negotiate_with(self._view)
        except NotFound, DamagedPack:
            self._view = await self._open_current(self._view.address)
        try:
            return await self._negotiate_with(self._view)
        except NotFound:
            if not (former := await self._former_tips()):
                if self._fetches.stale_reads.age_ms is not None:
                    # others may have it, and this node cannot tell
                    await self._fetches.reads.states.confirm()
                raise
            return await self._negotiate_with(self._view, former)

    async def _former_tips(self) -> list[bytes]:
        """Wants that were branch tips before a forced push. A client may have seen them earlier, or
        a job was queued for them. Some readers get them only for minutes."""
        if self._view.address != self._view.path:
            return []  # a moment has only its own refs
        ctx = current_request()
        assert ctx is not None, "every protocol serves its requests inside a context"
        since_ms = self._fetches.guard.readable_since_ms(ctx.identity, self._view)
        grace_s = self._fetches.storage_config.prune_grace_s
        others = set(self._request.wants[:_FORMER_WANTS_MAX])
        named_after = partial(self._fetches.reads.named_before, self._view, others, grace_s)
        former = await named_after(since_ms)
        if since_ms and not ctx.identity.user and await named_after(0) != former:
            raise _CredentialWanted(
                "no ref reaches this commit any more, so it needs a credential",
                next_step="use the token of a user who has a grant on the repository",
            )
        return former

    async def _tips_for_checkout(self, view: RepositoryView) -> list[bytes]:
        """Returns recent former tips if a partial clone asks for files, because somebody may have
        force-pushed since the clone began. This lookup cannot wait for a refusal, which reads
        every tree of the history."""
        request, reads, ctx = self._request, self._fetches.reads, current_request()
        if not (request.filter and request.wants and ctx) or view.address != view.path:
            return []
        if await self._off_loop(lambda: request.wants[0] in view.git_view().tips()):
            return []
        since_ms = self._fetches.guard.readable_since_ms(ctx.identity, view)
        grace_s = min(_CHECKOUT_GRACE_S, self._fetches.storage_config.prune_grace_s)
        former = await reads.named_before(view, None, grace_s, since_ms)
        # An early prune may have taken some.
        return former and await reads.states.in_thread(lambda: existing(view.packs, former))

    async def _negotiate_with(
        self, view: RepositoryView, former: Sequence[bytes] = ()
    ) -> tuple[bytes, Negotiation]:
        """Returns the view's digest and the negotiation. The `former` tips may be wanted too."""
        request = self._request
        if former := former or await self._tips_for_checkout(view):
            self._reply_key = None  # another caller, or a later one, may not get these tips

        def keys() -> tuple[bytes, bytes]:
            seen = view_digest(view)
            return seen, negotiation_key(seen, request, former)

        def find(request: FetchRequest) -> Negotiation | Negotiate:
            refs = view.git_view()
            tips = [*refs.tips(), *former]
            is_plain = not (request.haves or request.deepens or request.client_shallow)
            if self._fetches.reads.loads.is_on and is_plain and set(request.wants).issubset(tips):
                return Negotiation()  # without packs, so that their load can show progress
            found = negotiate_at_once(view.packs, request, tips)
            return found or Negotiate(request, tips, excluded_tips(request, refs))

        async def ask() -> Negotiation:
            own = await self._without_unreached(view, request)
            found = await self._off_loop(lambda: find(own))
            if isinstance(found, Negotiation):
                return found
            return await self._fetches.builds.negotiate(key, found, view.describe())

        seen, key = await self._off_loop(keys)
        return seen, await self._fetches.fetch_cache.negotiation(key, ask)

    async def _off_loop[T](self, function: Callable[[], T]) -> T:
        """Calls `function` on the event loop if its work is small, and otherwise in a thread."""
        if is_cheap(self._view, self._request):
            with contextlib.suppress(TooMuchWork):
                return at_once(function, ReadBudget())

        def charged() -> T:
            spend(_STEPS_PER_LINE * weighted_lines(self._request))
            return function()

        return await self._fetches.reads.states.in_thread(charged)

    async def _build(self, claim: Claim, negotiation: Negotiation) -> Answer:
        """Builds the answer, and reports the progress to the client."""
        request, view = self._request, self._view

        def prepare(out: Path) -> BuildPack:
            refs = view.git_view()
            tags = included_tags(request, refs)
            return BuildPack(request, negotiation, refs.tips(), tags, out, by_reference=True)

        keepalive = KEEPALIVE if request.side_band else b""
        # The preamble is sent with the pack, unless that takes long: one packet, not three.
        async with Liveness(self._reply, keepalive, before=self._take_preamble) as alive:
            # A worker may wait in the queue, or derive a missing file, before it counts anything.
            alive.say(progress_frames(request, "Enumerating objects: 0\r"))
            return await claim.build(
                PackSource.of(view),
                lambda out: self._off_loop(lambda: prepare(out)),
                lambda text: alive.say(progress_frames(request, text)),
            )

    async def _notify(self, message: str) -> None:
        if not self._answering:
            await self._reply.write(request_error(self._request, message))
        elif frames := error_frames(self._request, message):
            await self._reply.write(self._take_preamble() + frames)
        else:
            self._reply.abort()

    async def _without_unreached(self, view: RepositoryView, request: FetchRequest) -> FetchRequest:
        """Leaves out the client's commits that only a fork's source had. An acknowledgement would
        confirm such a commit, and a thin pack would name its files as the bases of deltas."""
        withheld = await self._fetches.fork_walks.unreached(view, request.haves)
        if not withheld:
            return request
        haves = tuple(oid for oid in request.haves if oid not in withheld)
        return dataclasses.replace(request, haves=haves)


class _CacheFetch(_Fetch):
    """A fetch from a cache, which serves only what the forge shows to this client."""

    def __init__(
        self,
        fetches: Fetches,
        cache: Cache,
        view: RepositoryView,
        request: FetchRequest,
        reply: Reply,
        notice: str,
    ) -> None:
        super().__init__(fetches, fetches.stale_reads.open, view, request, reply, None, "")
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
