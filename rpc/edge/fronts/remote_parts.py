"""The proxies that a front process uses for components that exist only in the edge, such as the
worker pool.
"""

import asyncio
import base64
import contextlib
import dataclasses
import functools
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from pathlib import Path
from typing import Any

from quorepo.cluster.state.lookups.mirrors import mirrors_of
from quorepo.rpc.edge.access.guests import Credential
from quorepo.rpc.edge.access.mirror_records import decoded, folder_of
from quorepo.rpc.edge.fetch.builds import PackSource, Prepare
from quorepo.rpc.edge.fetch.fetch_cache import CachedPack, ResponsePack
from quorepo.rpc.edge.fronts import messages
from quorepo.rpc.edge.fronts.link import Link
from quorepo.rpc.edge.lfs.tokens import Operation
from quorepo.rpc.edge.lfs.transfer_slots import TransferSlots
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.sources import Need
from quorepo.rpc.edge.request.read_slots import ReadKind, ReadSlots
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.edge.shared_calls import Notify
from quorepo.storage.errors import QuorepoError, Unavailable
from quorepo.storage.git.builder.fetch_jobs import Negotiate
from quorepo.storage.git.protocol.fetch_request import Negotiation
from quorepo.storage.history.streams import WriteStream
from quorepo.storage.packs.pack_set import PackSetDescription
from quorepo.storage.workers.job_frames import encode
from quorepo.storage.workers.jobs import Job, JobHeader

_pins = itertools.count()


class NeedsEdge(Unavailable):
    """Raised when only the edge can serve a request. A client sees it only if its repository or
    credential has changed since the request was routed."""

    def __init__(self) -> None:
        super().__init__("the repository or its access changed meanwhile", next_step="try again")


@dataclasses.dataclass(eq=False, repr=False)
class RemoteBuilds:
    """Runs a front's worker jobs and pack builds in the edge; implements `Builds` and `Queries`."""

    link: Link

    async def run[T](
        self,
        job: Job[T],
        repository: PackSetDescription,
        progress: Notify | None = None,
        **how: Any,
    ) -> T:
        """Has the edge run a job in a worker, and returns its result."""
        asked = messages.RunJob(JobHeader.of(job, repository), encode(job), **how)
        asked.reports_progress = progress is not None
        try:
            return job.decode_result(await self.link.call(asked, progress))
        except asyncio.CancelledError:
            if isinstance(job, WriteStream):
                self.link.notify(messages.RemoveFiles(job.abandoned_files()))
            raise

    async def negotiate(
        self, key: bytes, job: Negotiate, repository: PackSetDescription
    ) -> Negotiation:
        """Has the edge negotiate a fetch; concurrent negotiations with the same `key` run once."""
        return await self.run(job, repository, negotiation_key=key)

    @contextlib.asynccontextmanager
    async def pin(
        self, key: bytes, seen: bytes, packs: Sequence[bytes]
    ) -> AsyncIterator[_RemotePin]:
        """Pins the entry `key` of the edge's cache of fetch responses during a `with` block, so
        that it is not dropped.
        """
        asked = messages.PinPack(next(_pins), key, seen, tuple(packs))
        async with self.link.holding(asked) as (source, cached):
            yield _RemotePin(self.link, asked.pin, source, cached)


class _RemotePack(ResponsePack):
    """A fetch's pack in the edge's cache, as a front sees it. The front reads its files, and the
    edge hashes them.
    """

    ask_trailer: Callable[[], Awaitable[bytes | None]]

    def start_trailer(self) -> None:
        """Does nothing, because the edge has begun."""

    async def trailer(self) -> bytes:
        return b"" if self.is_sealed else await self.ask_trailer() or b""


class _RemotePin:
    """Implements `PackPin` by calls to the edge."""

    def __init__(self, link: Link, number: int, source: str, cached: CachedPack | None) -> None:
        self._link, self._number, self.source = link, number, source
        self.answer = self._answer(cached) if cached else None

    async def check_capacity(self) -> None:
        await self._link.call(messages.UsePin(self._number, "check_capacity"))

    async def narrow(self) -> None:
        await self._link.call(messages.UsePin(self._number, "narrow"))

    async def drop(self) -> None:
        await self._link.call(messages.UsePin(self._number, "drop"))

    async def build(self, packs: PackSource, prepare: Prepare, notify: Notify) -> ResponsePack:
        asked = messages.BuildPinned(self._number, packs)
        while (cached := await self._link.call(asked, notify)) is None:
            asked.job = encode(await prepare(Path()))  # it lists all tips, so only one sends it
        return self._answer(cached)

    def _answer(self, cached: CachedPack) -> ResponsePack:
        answer = _RemotePack(**vars(cached))
        asked = messages.UsePin(self._number, "trailer")
        answer.ask_trailer = functools.partial(self._link.call, asked)
        return answer


class RemoteReadSlots(ReadSlots):
    """Acquires the edge's concurrency slots for a front's web pages and downloads."""

    def __init__(self, link: Link) -> None:
        self._link = link

    @contextlib.asynccontextmanager
    async def take_for(self, kind: ReadKind, address: str) -> AsyncIterator[None]:
        """Holds one of the edge's concurrency slots for web pages and downloads during a `with`
        block, for the client at `address`.
        """
        async with self._link.holding(messages.TakeReadSlot(kind, address)):
            yield


class RemoteTransferSlots(TransferSlots):
    """Limits a front's concurrent LFS downloads by acquiring the edge's slots, so that one limit
    applies to the whole node.
    """

    def __init__(self, link: Link, metrics: EdgeMetrics) -> None:
        self._link, self._metrics = link, metrics

    async def wait(self, stack: contextlib.AsyncExitStack, operation: Operation) -> None:
        """Acquires one of the edge's download slots until `stack` is closed."""
        assert operation == "download"
        await stack.enter_async_context(self._link.holding(messages.TakeSlot(operation)))


@dataclasses.dataclass(eq=False, repr=False)
class RemoteLogins:
    """Forwards to the edge those logins at a front that need an HTTP request to another server,
    such as a login callback, because the edge rate-limits those requests.
    """

    link: Link

    async def identify(self, credential: Credential, path: str) -> Identity:
        """Asks the edge to authenticate an unknown SSH key through the login callbacks, and returns
        the user's identity without any rights. Raises as `Guests`.
        """
        if credential.key is None or path:  # with a path, the key comes from a transfer token
            raise NeedsEdge
        return await _Guest(self.link, base64.b64decode(credential.key.split()[-1])).renewed()

    async def refuse(self, *_arguments: object) -> None:
        """Raises NeedsEdge in place of authenticating a caller at a token issuer or a forge, which
        only the edge does.
        """
        raise NeedsEdge


class _Guest:
    """A `Revalidator` that asks the edge whether a guest's SSH connection may stay open."""

    _verdict: Identity | QuorepoError

    def __init__(self, link: Link, key: bytes) -> None:
        self._link, self._key = link, key
        self._asking: asyncio.Task[None] | None = None

    def now(self) -> Identity:
        if self._asking is None or self._asking.done():
            self._asking = asyncio.create_task(self._ask(rest_s=0.5))
        return self._known()

    async def renewed(self, path: str = "") -> Identity:
        await self._ask()
        return self._known()

    def _known(self) -> Identity:
        if isinstance(self._verdict, QuorepoError):
            raise self._verdict
        return self._verdict

    async def _ask(self, rest_s: float = 0.0) -> None:
        try:
            user = await self._link.call(messages.CheckKey(self._key))
            self._verdict = Identity(user, "none", revalidator=self)
        except QuorepoError as error:
            self._verdict = error
        await asyncio.sleep(rest_s)


@dataclasses.dataclass(eq=False, repr=False)
class NoUpstream:
    """A front's stub for updating a mirror from its upstream server before a read; fronts serve
    only ordinary repositories, which need no such update.
    """

    directory: Directory

    def is_plain(self, path: str) -> bool:
        """Returns whether a repository exists, and reads of it never ask another server."""
        exists = bool(self.directory.resource(path).repository_id)
        return exists and not (folder_of(self.directory, path) or self.is_partial(path))

    def is_partial(self, path: str) -> bool:
        """Returns whether a mirrored folder created the repository, so that it may have to fetch
        what it lacks from upstream.
        """
        directory = self.directory
        if not directory.is_in_use:
            return False
        rows = directory.rows(mirrors_of, directory.resource(path).repository_id)
        return any(decoded(row.record).inherits for row in rows)

    async def cache(self, path: str) -> None:
        """Raises NeedsEdge if the repository may have to fetch from an upstream server."""
        if self.is_partial(path):  # an SSH session can outlast a rename
            raise NeedsEdge

    async def refresh(
        self,
        path: str,
        need: Need,
        notify: Notify | None = None,
        refs: Collection[bytes] | None = None,
    ) -> bool:
        """Returns False (not updated), because a front serves only ordinary repositories, which
        have no upstream server to fetch from. Raises NeedsEdge as `cache` does.
        """
        await self.cache(path)
        return False

    async def refresh_revision(self, path: str, revision: bytes) -> None:
        """Fetches nothing, but raises NeedsEdge if the repository may have to fetch from an
        upstream server.
        """
        await self.cache(path)

    def corrected(self, path: str, listing: list[bytes]) -> list[bytes]:
        """Returns an `ls-refs` response unchanged, because only a mirrored folder has outdated refs
        to remove from it.
        """
        return listing

    def warning(self, path: str) -> str:
        """Returns no warning, because an ordinary repository is never behind an upstream server."""
        return ""
