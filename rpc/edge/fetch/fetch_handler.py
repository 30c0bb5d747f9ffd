"""Answers git's `fetch` command: negotiates the common commits, and sends the pack.

    local view -> negotiate -> build the pack, or take a cached one -> send it

A fetch names exact objects, so this node answers it from what it has. But the client may have
listed the refs on another node, so the node waits for the read index before it refuses an object
that it does not know.
"""

import asyncio
import contextlib
import dataclasses
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

from quorepo.rpc.edge.fetch.builds import PackPin, PackSource
from quorepo.rpc.edge.fetch.fetch_cache import ResponsePack
from quorepo.rpc.edge.fetch.fetch_keys import (
    is_cheap,
    negotiation_key,
    pack_key,
    source_digest,
    view_digest,
    weighted_lines,
)
from quorepo.rpc.edge.fetch.pack_stream import send_pack, small_reply
from quorepo.rpc.edge.fetch.parts import FetchDependencies
from quorepo.rpc.edge.fetch.small_replies import SmallReply
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.phases import Phase, spent_s
from quorepo.rpc.edge.request.reply import Keepalive, Reply
from quorepo.rpc.edge.request.request_context import error_to_report, note_failure, required_request
from quorepo.storage.errors import (
    DamagedPack,
    NotFound,
    QuorepoError,
    Unauthenticated,
    Unavailable,
    WorkerBug,
)
from quorepo.storage.git.builder.fetch_jobs import BuildPack, Negotiate
from quorepo.storage.git.builder.negotiation import try_negotiate_inline
from quorepo.storage.git.builder.reachability import not_our_ref
from quorepo.storage.git.builder.small_fetch import small_pack
from quorepo.storage.git.protocol.fetch_answer import (
    EARLY_KEEPALIVE,
    KEEPALIVE,
    error_frames,
    fetch_epilogue,
    fetch_preamble,
    pack_frames,
    progress_frames,
    request_error,
    sends_pack,
    warning_frames,
)
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.protocol.upload_pack import excluded_tips, included_tags
from quorepo.storage.git.tables.fork_reach import UNREADABLE_STEP
from quorepo.storage.packs.read_budget import ReadBudget, TooMuchWork, run_with_budget, spend
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_STEPS_PER_LINE = 0.2  # of the read budget, for hashing or sorting a request's object ids
Opener = Callable[[str], Awaitable[RepositoryView]]


class _CredentialWanted(Unauthenticated):
    """Raised when an anonymous fetch of a public repository is refused an object.

    The error results in a 401, because git sends its credential only after that status.
    """


class FetchHandler:
    """Serves one `fetch` command, from its negotiation to the last byte of its pack."""

    def __init__(
        self,
        parts: FetchDependencies,
        open_current: Opener,
        view: RepositoryView,
        request: FetchRequest,
        reply: Reply,
        reply_key: tuple[int, int, bytes] | None,
        warning: str,
    ) -> None:
        """`reply_key` is the rest of the key in `SmallReplies`; None if it is not cached."""
        self._reply_key = reply_key
        self._parts = parts
        self._open_current = open_current
        self._warning = warning
        self._view = view
        self._request = request
        self._reply = reply
        self._preamble = b""  # what has to be written before the pack, as long as it is not
        self._answering = False  # with a pack: an ERR packet would come too late
        self._has_sent_progress = False  # a status would come too late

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
            self._parts.metrics.errors.labels(error.reason).inc()
            # The negotiation found the wants, so an object that is missing later suggests damage.
            if isinstance(error, WorkerBug) or (self._answering and isinstance(error, NotFound)):
                self._suspect_packs()
            await self._notify(str(error))
        except Exception as fault:  # the client gets an answer  # noqa: BLE001
            result = "failed"
            note_failure(fault)
            self._suspect_packs()
            await self._notify(
                self._parts.failures.report(log, "fetch failed", self._view.path, fault)
            )
        finally:
            queued_s = spent_s("queue") - queued_before_s
            if queued_s:
                self._parts.metrics.fetch_phase("queue")(queued_s)
            if self._answering:  # a round of negotiation alone does not count as a fetch
                self._record(kind, result, sent_bytes, time.monotonic() - started)
        return self._view

    def _record(self, kind: str, result: str, sent_bytes: int, seconds: float) -> None:
        """Counts and logs a fetch or clone that has ended."""
        self._parts.metrics.fetches.labels(kind, result).inc()
        self._parts.metrics.fetch_seconds.observe(seconds)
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
        """Requests a checksum check of all the repository's packs, because corrupt bytes can break
        a build in any way.
        """
        packs = ((row.digest, row.pack_bytes) for row in self._view.pack_rows)
        self._parts.reads.used_files.failed.note_packs(self._view, packs)

    def _phase(self, name: str) -> Phase:
        return Phase(name, self._parts.metrics.fetch_phase(name))

    async def _send_small(self, reply: SmallReply, source: str) -> int:
        self._answering = True
        self._parts.metrics.answers.labels(source).inc()
        with self._phase("send"):
            await self._reply.write_last(reply.data)
        self._parts.metrics.answer_bytes.labels(source).inc(reply.pack_bytes)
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
            self._parts.reads.loads.expire_pin(view.group, view.repository_id)
            seen = await self._parts.reads.states.in_thread(lambda: view_digest(view))
            return await self._send(seen, negotiation)

    async def _reopened(self) -> RepositoryView:
        return await self._parts.reads.open(self._view.address, consistency="local")

    async def _load(self) -> None:
        """Loads evicted packs from the tier, with progress. A cached pack needs them, too."""
        loads, request = self._parts.reads.loads, self._request
        if not loads.is_on or loads.is_pinned(repository := self._view.describe()):
            return

        def preamble() -> bytes:
            self._answering |= bool(self._preamble)
            return self._before_progress()

        keepalive = KEEPALIVE if request.side_band else b""
        if request.sideband_all:
            keepalive = EARLY_KEEPALIVE
        async with Keepalive(self._reply, keepalive, before=preamble) as alive:
            await loads.need(repository, lambda text: alive.say(progress_frames(request, text)))

    async def _send(self, seen: bytes, negotiation: Negotiation) -> int:
        """Sends the pack, from the cache or newly built, and returns its size in bytes.

        `seen` is the digest of the view that the client may see.
        Raises DamagedPack only while at most the preamble has been written.
        """
        await self._load()
        request, view = self._request, self._view
        key = await self._off_loop(
            lambda: pack_key(source_digest(view, request), request, negotiation)
        )

        async with self._parts.builds.pin(key, seen, view.pack_digests) as pin:
            answer, source = pin.answer, pin.source
            must_build = source == "built"  # it is neither cached nor being built for others
            pack = self._pack_on_loop(negotiation) if must_build else None
            if pack is not None:
                preamble = self._take_preamble()
                data = preamble + pack_frames(request, pack) + fetch_epilogue(request)
                reply = self._small_reply(seen, data, len(pack), is_whole=bool(preamble))
                return await self._send_small(reply, source)

            if must_build and not self._answering:
                await pin.check_capacity()  # a busy node says so in an ERR packet, while it can
            self._answering = True
            if answer is None:
                with self._phase("pack"):
                    answer = await self._build(pin, negotiation)
                    if not answer.fits(seen, view.pack_digests):  # it was begun for another view
                        await pin.narrow()
                        answer = await self._build(pin, negotiation)

            preamble = self._take_preamble()
            used_files = self._parts.reads.used_files
            try:
                small = small_reply(request, answer, preamble)
                if small is not None:
                    used_files.sent.note_packs(view, answer.unchecked)
                    reply = self._small_reply(
                        seen, small, answer.pack_bytes, is_whole=bool(preamble)
                    )
                    return await self._send_small(reply, source)

                self._parts.metrics.answers.labels(source).inc()
                with self._phase("send"), used_files.sending(partial(answer.note_use, view)):
                    await send_pack(self._reply, request, answer, preamble)
                self._parts.metrics.answer_bytes.labels(source).inc(answer.pack_bytes)
            except DamagedPack:
                self._preamble = preamble  # it was not written, and a second attempt needs it
                await pin.drop()
                raise
            except Unavailable:
                await pin.drop()
                raise
        return answer.pack_bytes

    def _small_reply(
        self, seen: bytes, data: bytes, pack_bytes: int, *, is_whole: bool
    ) -> SmallReply:
        """Returns `data` as a reply, and caches it for identical requests if `is_whole`. It is not
        whole if its preamble was sent earlier to report progress."""
        reply = SmallReply(self._request, data, pack_bytes)
        if is_whole and self._reply_key is not None:
            self._parts.small_replies.put((seen, *self._reply_key), reply)
        return reply

    def _pack_on_loop(self, negotiation: Negotiation) -> bytes | None:
        """Builds a small fetch's pack on the event loop; returns None if it needs a worker."""
        request, view = self._request, self._view
        is_plain = not (request.filter or request.deepens or request.client_shallow)
        if not (is_plain and negotiation.common and is_cheap(view, request)):
            return None
        if not self._parts.reads.are_open(view, with_graph=True):
            return None

        def make() -> bytes:
            tags = included_tags(request, view.git_view())
            return small_pack(view.packs, request, negotiation, tags)

        with contextlib.suppress(TooMuchWork):
            return run_with_budget(make, ReadBudget())
        return None

    def _take_preamble(self) -> bytes:
        preamble, self._preamble = self._preamble, b""
        return preamble

    def _before_progress(self) -> bytes:
        self._has_sent_progress = True
        return self._take_preamble()

    async def _negotiate_or_pull(self) -> tuple[bytes, Negotiation]:
        """Negotiates the fetch. A mirrored folder asks its source before it refuses a want."""
        request, sources, path = self._request, self._parts.reads.sources, self._view.address
        try:
            return await self._negotiate()
        except NotFound as refusal:
            keepalive = EARLY_KEEPALIVE if request.sideband_all else b""
            async with Keepalive(self._reply, keepalive, before=self._before_progress) as alive:
                waited = await sources.refresh(
                    path, "missing", lambda text: alive.say(progress_frames(request, text))
                )
            if not waited and not sources.warning(path):
                self._ask_for_credential(refusal)
                raise
        try:
            return await self._negotiate()
        except NotFound as error:
            if warning := sources.warning(path):  # the source may well have it
                raise Unavailable(f"{error.message}; {warning.strip()}") from error
            self._ask_for_credential(error)
            raise

    def _ask_for_credential(self, refusal: NotFound) -> None:
        """Raises _CredentialWanted if an anonymous caller was refused a want. It does so for every
        id, because asking only where a login helps would confirm that the object exists.
        """
        is_anonymous = not required_request().identity.user
        if is_anonymous and "want" in refusal.metadata and not self._has_sent_progress:
            raise _CredentialWanted(
                refusal.message, next_step="log in: only users with a grant get older commits"
            ) from refusal

    async def _negotiate(self) -> tuple[bytes, Negotiation]:
        """Negotiates the fetch, and returns the digest of the view and the outcome.

        The first attempt confirms only what the present refs reach, so all callers share its
        result. If it fails, this node may lag, packs may have been replaced, or the wants may lie
        in the past.
        """
        is_moment = self._view.address != self._view.path  # which has only its own refs
        with contextlib.suppress(NotFound, DamagedPack):
            return await self._negotiate_with(self._view, reads_all_trees=is_moment)

        self._view = await self._open_current(self._view.address)
        try:
            return await self._negotiate_with(
                self._view, () if is_moment else await self._checked()
            )
        except NotFound:
            if self._parts.stale_reads.age_ms is not None:
                await self._parts.reads.states.confirm()  # others may have it
            raise

    async def _checked(self) -> list[bytes]:
        """Returns the wants that are no tips. Raises NotFound for the first one that the caller may
        not read, whether or not it exists.
        """
        view, wants = self._view, self._request.wants
        others = await self._off_loop(lambda: sorted(set(wants).difference(view.git_view().tips())))
        seen = await self._parts.visible_refs.fetched_by(required_request().identity, view)
        readable = await self._parts.fork_walks.readable(seen, others)
        for oid in others:
            if oid not in readable:
                raise not_our_ref(oid, UNREADABLE_STEP)
        return others

    async def _negotiate_with(
        self, view: RepositoryView, checked: Sequence[bytes] = (), *, reads_all_trees: bool = True
    ) -> tuple[bytes, Negotiation]:
        """Negotiates the fetch, and returns the view's digest and the result. The wants `checked`
        count as tips. `reads_all_trees` is as in `check_wants`.
        """
        request = self._request
        if checked:
            self._reply_key = None  # a cached reply is sent without a check of its caller

        def keys() -> tuple[bytes, bytes]:
            seen = view_digest(view)
            return seen, negotiation_key(seen, request, checked, reads_all_trees)

        def find(request: FetchRequest) -> Negotiation | Negotiate:
            refs = view.git_view()
            tips = [*refs.tips(), *checked]
            is_plain = not (request.haves or request.deepens or request.client_shallow)
            if self._parts.reads.loads.is_on and is_plain and set(request.wants).issubset(tips):
                return Negotiation()  # without packs, so that their load can show progress
            found = try_negotiate_inline(view.packs, request, tips)
            return found or Negotiate(request, tips, excluded_tips(request, refs), reads_all_trees)

        async def ask() -> Negotiation:
            own = await self._without_unreached(view, request)
            found = await self._off_loop(lambda: find(own))
            if isinstance(found, Negotiation):
                return found
            return await self._parts.builds.negotiate(key, found, view.describe())

        seen, key = await self._off_loop(keys)
        return seen, await self._parts.fetch_cache.negotiation(key, ask)

    async def _off_loop[T](self, function: Callable[[], T]) -> T:
        """Calls `function` on the event loop if its work is small, and otherwise in a thread."""
        if is_cheap(self._view, self._request):
            with contextlib.suppress(TooMuchWork):
                return run_with_budget(function, ReadBudget())

        def charged() -> T:
            spend(_STEPS_PER_LINE * weighted_lines(self._request))
            return function()

        return await self._parts.reads.states.in_thread(charged)

    async def _build(self, pin: PackPin, negotiation: Negotiation) -> ResponsePack:
        """Builds the answer, and reports the progress to the client."""
        request, view = self._request, self._view

        def prepare(out: Path) -> BuildPack:
            refs = view.git_view()
            tags = included_tags(request, refs)
            return BuildPack(request, negotiation, refs.tips(), tags, out, by_reference=True)

        keepalive = KEEPALIVE if request.side_band else b""
        # The preamble is sent with the pack, unless that takes long: one packet, not three.
        async with Keepalive(self._reply, keepalive, before=self._take_preamble) as alive:
            # A worker may wait in the queue, or derive a missing file, before it counts anything.
            alive.say(progress_frames(request, "Enumerating objects: 0\r"))
            return await pin.build(
                PackSource.of(view),
                lambda out: self._off_loop(lambda: prepare(out)),
                lambda text: alive.say(progress_frames(request, text)),
            )

    async def _notify(self, message: str) -> None:
        """Sends an error in a form that the client can still read, or aborts the response."""
        if not self._answering:
            await self._reply.write(request_error(self._request, message))
        elif frames := error_frames(self._request, message):
            await self._reply.write(self._take_preamble() + frames)
        else:
            self._reply.abort()

    async def _without_unreached(self, view: RepositoryView, request: FetchRequest) -> FetchRequest:
        """Leaves out the client's commits that only a fork's source had. An acknowledgement would
        confirm such a commit, and a thin pack would name its files as the bases of deltas."""
        withheld = await self._parts.fork_walks.unreached(view, request.haves)
        if not withheld:
            return request
        haves = tuple(oid for oid in request.haves if oid not in withheld)
        return dataclasses.replace(request, haves=haves)
