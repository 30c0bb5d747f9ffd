"""Serves fetches from a repository whose refs the cluster stores: an ordinary one, or a mirror.

A command that shows the values of refs is linearizable: it waits for the read index. A fetch of
object ids is answered from this node's state. The calls to `sources` update a mirror from its
source, and do nothing for other repositories.
"""

from quorepo.rpc.edge.fetch.commands import Command, read_command
from quorepo.rpc.edge.fetch.fetch_handler import FetchHandler
from quorepo.rpc.edge.fetch.parts import FetchDependencies
from quorepo.rpc.edge.fetch.repository import (
    ClientOptions,
    ServedRepository,
    needs_deferred_read_index,
)
from quorepo.rpc.edge.reads.advertisement import UPLOAD_PACK, encoded_refs
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.sources import Need
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.reply import Reply
from quorepo.rpc.edge.request.request_context import required_request
from quorepo.rpc.edge.request.uploads import Incoming
from quorepo.storage.errors import Unavailable
from quorepo.storage.git.builder.fetch_jobs import ObjectInfos
from quorepo.storage.git.protocol.advertise import (
    advertise_capabilities_v2,
    advertise_upload_pack_v0,
)
from quorepo.storage.git.protocol.fetch_request import (
    FetchRequest,
    LsRefsRequest,
    ObjectInfoRequest,
    V2Request,
)
from quorepo.storage.git.protocol.object_info import ObjectInfo
from quorepo.storage.git.protocol.upload_pack import ls_refs, resolve_wanted_refs
from quorepo.storage.moments import path_of
from quorepo.storage.names import AT


class StoredRepository(ServedRepository):
    """Serves one fetch request from an ordinary repository or a mirror, whose refs the cluster
    stores. See `ServedRepository`.
    """

    asks_for_credential = False

    def __init__(self, parts: FetchDependencies, path: str, client: ClientOptions) -> None:
        super().__init__(parts, path, client)
        self._warning = client.warning
        self._warns_in_reply = client.may_be_old and not client.notify  # SSH warns by itself
        self._owes_read_index = False
        self._format_may_be_outdated = False

    async def advertise(self, version: int, preamble: bytes) -> bytes:
        """Returns `preamble` and the repository's refs, or in protocol 2 only the capabilities."""
        reads = self._parts.reads
        need: Need = "repository" if version == 2 else "refs"
        await reads.sources.refresh(self._path, need, self._client.notify)
        self.view = await self._open_for_advertisement(version)

        if version == 2:
            bundle_uri = self._parts.git.bundle_uri
            return advertise_capabilities_v2(self.view.object_format, bundle_uri=bundle_uri)
        return await encoded_refs(
            reads.states,
            self.view,
            f"{UPLOAD_PACK} {version} {len(preamble)}",
            lambda refs: preamble + advertise_upload_pack_v0(refs, version),
        )

    async def open(self) -> None:
        """Finds the requested repository in this node's state, and waits for a read index only if
        it is not there.
        """
        self._owes_read_index = needs_deferred_read_index()
        local = await self._parts.reads.find(path_of(self._path), consistency="local")
        # This node may lag behind the first push, which decides the object format.
        self._format_may_be_outdated = local is not None and local.row.is_undecided
        self.view = local or await self._open_current(path_of(self._path))

    async def read_command(self, version: int, incoming: Incoming) -> Command:
        """Reads and parses an upload-pack request, and brings the repository's view as up to date
        as that command requires.
        """
        if self._format_may_be_outdated:
            self.view = await self._open_current(path_of(self._path))
        if AT in self._path:
            self.view = await self._open_moment()

        # A cached reply, which other clients share, contains no warning.
        may_share = not (self._client.warning or self._client.notice)
        command = await read_command(self._parts, self.view, version, incoming, may_share=may_share)

        await self._update_mirror(command)
        may_owe_warning = self._warns_in_reply and self._parts.stale_reads.may_miss_outage
        if self._owes_read_index or may_owe_warning or _shows_refs(command.request):
            await self._catch_up()
            command.bypass_reply_cache()
        return command

    async def _update_mirror(self, command: Command) -> None:
        """Updates a mirror as far as the command needs, and warns if it may still be behind."""
        sources, request, notify = self._parts.reads.sources, command.request, self._client.notify
        if isinstance(request, LsRefsRequest):
            await sources.refresh(self._path, "listing", notify, request.prefixes)
        else:
            names = request.want_refs if isinstance(request, FetchRequest) else ()
            await sources.refresh(self._path, "refs" if names else "stored", notify, names)

        if not notify and (warning := sources.warning(self._path)):
            self._warning += warning
            command.bypass_reply_cache()

    async def _catch_up(self) -> None:
        """Replaces the view after a read index, and warns if no majority gave one."""
        current = await self._open_current(self._path)
        if current.object_format is not self.view.object_format:  # the command is parsed already
            raise Unavailable("the object format has just changed", next_step="try again")
        self.view = current

        if self._warns_in_reply and not self._warning:
            self._warning = self._parts.stale_reads.warning()

    async def ls_refs(self, request: LsRefsRequest) -> list[bytes]:
        """Returns the answer to `ls-refs` from the repository's visible refs, in pieces."""
        reads, view = self._parts.reads, self.view
        with Phase("refs"):
            answer = await reads.states.in_thread(lambda: ls_refs(request, view.git_view()))
        return reads.sources.corrected(view.address, answer)

    async def object_infos(self, request: ObjectInfoRequest) -> list[ObjectInfo | None]:
        """Returns each object's size and type; None if the client could not fetch it."""
        parts, view = self._parts, self.view
        if AT in self._path:
            return await self._infos_by_refs(view, request)

        seen = await parts.visible_refs.fetched_by(required_request().identity, view)
        oids = list(await parts.fork_walks.readable(seen, request.oids))
        infos = await parts.builds.run(ObjectInfos(tuple(oids), oids), view.describe())
        return list(map(dict(zip(oids, infos, strict=True)).get, request.oids))

    async def bundle_uri(self) -> str | None:
        """Returns the URL of a Git bundle that can begin a clone; None if this client gets none."""
        if not self._client.has_url or AT in self._path:  # a bundle's URL names no moment
            return None
        return await self._parts.bundles.uri(self.view)

    async def resolve_wanted_refs(self, request: FetchRequest) -> FetchRequest:
        """Returns the request with its `want-ref` names resolved to object ids."""
        return resolve_wanted_refs(request, self.view.resolve)

    async def fetch(self, command: Command, request: FetchRequest, reply: Reply) -> RepositoryView:
        """Negotiates a fetch and sends its pack, and returns the repository view that it used."""
        shown = self._warning + self._client.notice
        handler = FetchHandler(
            self._parts, self._open_current, self.view, request, reply, command.reply_key, shown
        )
        return await handler.run(command.cached)


def _shows_refs(request: V2Request) -> bool:
    """Returns whether the response to a request contains ref values, as for `ls-refs` and
    `want-ref`.
    """
    if isinstance(request, FetchRequest):
        return bool(request.want_refs)
    return isinstance(request, LsRefsRequest)
