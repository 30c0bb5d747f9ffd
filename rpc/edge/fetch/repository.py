"""Defines how an upload-pack request reads its repository, wherever the refs come from.

`Fetches` chooses an implementation once per request: `StoredRepository` if the cluster's own refs
count, and `CachedRepository` if the path is a cache, whose refs are those of its forge.
"""

import abc
import dataclasses
import time
from functools import partial
from typing import ClassVar

from quorepo.rpc.edge.fetch.commands import Command
from quorepo.rpc.edge.fetch.parts import FetchDependencies
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.reply import Reply
from quorepo.rpc.edge.request.request_context import current_request
from quorepo.rpc.edge.request.uploads import Incoming
from quorepo.rpc.edge.shared_calls import Notify
from quorepo.storage.git.builder.fetch_jobs import ObjectInfos
from quorepo.storage.git.protocol.fetch_request import (
    FetchRequest,
    LsRefsRequest,
    ObjectInfoRequest,
)
from quorepo.storage.git.protocol.object_info import ObjectInfo
from quorepo.storage.moments import path_of


@dataclasses.dataclass(slots=True)
class ClientOptions:
    """The options of one fetch request: whether it accepts stale refs or bundle URLs, and the
    warnings to show its client.
    """

    may_be_old: bool  # the client is served without a majority, too (`StaleReads`)
    notify: Notify | None  # writes to the client's terminal; without it, warnings go in the reply
    has_url: bool = False  # the client came over HTTP, where it can download bundles
    warning: str = ""  # lines to show before the pack, on old refs
    notice: str = ""  # likewise, on anything else


class ServedRepository(abc.ABC):
    """The interface through which one fetch request reads its repository, whether that is an
    ordinary one or a cache of a forge.

    A request calls either `advertise`, or `open`, `read_command` and the method for that command.
    """

    # Whether a command that raises Unauthenticated gets HTTP's 401, and not an ERR packet.
    asks_for_credential: ClassVar[bool]
    view: RepositoryView  # what the request is answered from; set by `advertise` or `open`

    def __init__(self, parts: FetchDependencies, path: str, client: ClientOptions) -> None:
        self._parts = parts
        self._path = path
        self._client = client

    @abc.abstractmethod
    async def advertise(self, version: int, preamble: bytes) -> bytes:
        """Returns `preamble` and the refs, or in protocol 2 only the capabilities."""

    @abc.abstractmethod
    async def open(self) -> None:
        """Looks up the repository that a fetch request names, before its body is read. HTTP reports
        the errors of this step as a status.
        """

    @abc.abstractmethod
    async def read_command(self, version: int, incoming: Incoming) -> Command:
        """Parses an upload-pack request, and brings the repository's view as up to date as that
        command requires.

        From this step on, errors are reported in git's protocol, where git shows their text.
        """

    @abc.abstractmethod
    async def ls_refs(self, request: LsRefsRequest) -> list[bytes]:
        """Returns the answer to `ls-refs`, in pieces."""

    @abc.abstractmethod
    async def object_infos(self, request: ObjectInfoRequest) -> list[ObjectInfo | None]:
        """Returns each object's size and type; None if the client could not fetch it."""

    @abc.abstractmethod
    async def bundle_uri(self) -> str | None:
        """Returns the URL of a bundle that can begin a clone; None if this client gets none."""

    @abc.abstractmethod
    async def resolve_wanted_refs(self, request: FetchRequest) -> FetchRequest:
        """Returns the request with the object ids of its `want-ref` lines."""

    @abc.abstractmethod
    async def fetch(self, command: Command, request: FetchRequest, reply: Reply) -> RepositoryView:
        """Negotiates a fetch, sends its pack, and returns the view that it used.

        `request` is the result of `resolve_wanted_refs`.
        """

    async def _infos_by_refs(
        self, view: RepositoryView, request: ObjectInfoRequest
    ) -> list[ObjectInfo | None]:
        """Describes the objects that the view's own refs reach."""
        tips = await self._parts.reads.states.in_thread(lambda: view.git_view().tips())
        return await self._parts.builds.run(ObjectInfos(request.oids, tips), view.describe())

    async def _open_for_advertisement(self, version: int) -> RepositoryView:
        return await self._defer_read_index(version) or await self._open_current(self._path)

    async def _defer_read_index(self, version: int) -> RepositoryView | None:
        """Returns this node's view for the capabilities, if the client's next command can get the
        read index. A node that may have no majority must say so here, where balancers see it."""
        reads, path, ctx = self._parts.reads, self._path, current_request()
        if not (ctx and ctx.conversation and ctx.conversation.begin()):
            return None
        if version == 2:
            ctx.conversation.greeted_at = time.monotonic() - ctx.phases.age_s()

        is_fresh = time.monotonic() < reads.states.confirmations.fresh_until
        if version != 2 or not is_fresh or path != path_of(path):
            return None
        view = await reads.find_decided(path)
        ctx.conversation.owes_confirmation = view is not None
        return view

    async def _open_current(self, address: str) -> RepositoryView:
        """Opens the repository after a read index, or without a majority if the client accepts."""
        parts = self._parts
        opener = parts.stale_reads.open if self._client.may_be_old else parts.reads.open_alone
        return await parts.guard.open_following_rename(opener, address)

    async def _open_moment(self) -> RepositoryView:
        """Opens the past state that the path names.

        This belongs in `read_command`, so that git shows a refusal. For example, a prune may have
        removed the state's objects since its refs were listed.
        """
        opener = partial(self._parts.reads.open, consistency="local")
        return await self._parts.guard.open_following_rename(opener, self._path)


def needs_deferred_read_index() -> bool:
    """Returns whether this fetch command must first get a Raft read index, because the capability
    advertisement on its connection was sent without one. It also records that a command has begun
    on the connection.
    """
    ctx = current_request()
    if ctx is None or (conversation := ctx.conversation) is None:
        return False
    conversation.begin()
    owes, conversation.owes_confirmation = conversation.owes_confirmation, False
    return owes
