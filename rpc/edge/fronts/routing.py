"""Decides for each request and each SSH command whether a front serves it or relays it.

A front serves a read if it knows the repository and the caller by itself. In any doubt it relays,
so the edge alone asks other servers.
"""

import asyncio
import dataclasses
import functools
import itertools
import logging
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler

from quorepo.cluster.state.levels import LEVEL
from quorepo.rpc.common.git_over_ssh import parse_command
from quorepo.rpc.common.methods import Method, all_methods
from quorepo.rpc.common.option_levels import paths_up_to
from quorepo.rpc.edge.access.cookies import Cookies
from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.fronts import messages
from quorepo.rpc.edge.fronts.channels import ChannelSender
from quorepo.rpc.edge.fronts.handover import Handover
from quorepo.rpc.edge.fronts.link import Call, Link, LinkClosed
from quorepo.rpc.edge.fronts.relay import Relay
from quorepo.rpc.edge.fronts.remote_parts import NoUpstream
from quorepo.rpc.edge.http.go_import import asks_for_go_import
from quorepo.rpc.edge.http.http_server import mark_connection_busy
from quorepo.rpc.edge.http.smart_http import Pages
from quorepo.rpc.edge.lfs.tokens import SCHEME, TransferTokens
from quorepo.rpc.edge.reads.advertisement import UPLOAD_PACK
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.edge.shared_calls import Notify
from quorepo.rpc.edge.ssh.commands import FAILED, Session, SshCommands
from quorepo.rpc.edge.ssh.ssh_client import Streams, pieces
from quorepo.storage.errors import QuorepoError
from quorepo.storage.moments import path_of
from quorepo.storage.names import AT

log = logging.getLogger(__name__)

# Workers do their work. An archive may have to ask a forge, and a merge needs the write path.
_READS_OF_EDGE = frozenset({"GetArchive", "MergeCheck"})


@functools.cache
def front_methods() -> dict[str, Method]:
    """Returns the API methods that fronts serve, by path: the reads of repositories."""
    return {
        path: method
        for method in all_methods()
        if "consistency" in method.request.DESCRIPTOR.fields_by_name
        and not (method.changes or method.descriptor.name in _READS_OF_EDGE)
        for path in paths_up_to(method.path, LEVEL)
    }


async def can_authenticate(logins: Logins, authorization: str | None) -> bool:
    """Returns whether a front can verify an `Authorization` header by itself. The edge may know one
    that it does not.
    """
    try:
        return (await logins.by_header(authorization)).proof is not None
    except QuorepoError:
        return False


@dataclasses.dataclass(eq=False, repr=False)
class HttpRouting:
    """Decides for each HTTP request whether the front serves it or relays it to the edge."""

    cookies: Cookies
    handover: Handover
    logins: Logins
    relay: Relay
    site: Pages | None
    sources: NoUpstream
    tokens: TransferTokens

    def install(self, application: web.Application, reads: list[web.RouteDef]) -> None:
        """Sets up a front's aiohttp application to serve the routes in `reads` where it can, and to
        relay all other requests to the edge.
        """

        async def leave_to_edge(_request: web.Request) -> None:
            """Sends no `100 Continue`."""

        @web.middleware
        async def route(request: web.Request, handler: Handler) -> web.StreamResponse:
            mark_connection_busy(request)
            if not await self._is_local(request):
                return await self.relay.serve(request)  # the edge logs and counts it
            with self.handover.running():
                return await handler(request)

        application.add_routes(
            web.route(each.method, each.path, each.handler, expect_handler=leave_to_edge)
            for each in (*reads, web.route("*", "/{other:(?s:.*)}", self.relay.serve))
        )
        application.middlewares.insert(0, route)

    async def _is_local(self, request: web.Request) -> bool:
        if request.match_info.http_exception is not None:  # it names no path, as in CONNECT
            return True
        if "Expect" in request.headers:
            return False
        header = request.headers.get("Authorization")
        if "call" in request.match_info:
            return request.path in front_methods() and await can_authenticate(self.logins, header)
        try:
            if "page" in request.match_info:
                return await self._is_local_page(request, header)
            return await self._is_local_fetch(request, header)
        except QuorepoError:
            return False

    async def _is_local_page(self, request: web.Request, header: str | None) -> bool:
        assert self.site is not None
        path = self.site.repository_of(request)
        if asks_for_go_import(request) or not self.sources.is_plain(path):
            return False
        if header:
            return await can_authenticate(self.logins, header)
        await self.cookies.holder(request.cookies)  # raises if an issuer's keys must be fetched
        return True

    async def _is_local_fetch(self, request: web.Request, header: str | None) -> bool:
        asked = request.match_info.get("path")
        if asked is None or asked.find(".git/") != asked.find(AT):  # a file may be `info/refs`
            return False
        if request.path.endswith("/info/refs") and request.query.get("service") != UPLOAD_PACK:
            return not header  # every push begins with this 401
        if not self.sources.is_plain(path := path_of(asked)):
            return False
        if header and header.startswith(SCHEME):
            identity = await self.tokens.holder(header, path, "download")
            return identity.proof is not None  # only the edge knows a guest's rights
        return not header or await can_authenticate(self.logins, header)


@dataclasses.dataclass(eq=False, repr=False)
class SshRouting:
    """Decides for each SSH command whether the front serves it or relays it to the edge."""

    commands: SshCommands
    handover: Handover
    link: Link
    sources: NoUpstream

    def __post_init__(self) -> None:
        self._numbers = itertools.count()
        self._relayed: dict[int, Streams] = {}

    async def serve(
        self, identity: Identity, session: Session, streams: Streams, notify: Notify
    ) -> int:
        """Serves one SSH command, such as git-upload-pack, in this front or relays it to the edge,
        and returns its exit status.
        """
        if identity.proof is not None and self._is_local(identity, session.command):
            with self.handover.running():
                return await self.commands.serve(identity, session, streams, notify)
        self._relayed[number := next(self._numbers)] = streams
        task = asyncio.current_task()
        assert task is not None
        passing = asyncio.create_task(self._pass_input(streams, number, task))
        try:
            return await self.link.call(messages.RunCommand(number, session), notify)
        except LinkClosed:  # the outcome is unknown
            return FAILED
        except QuorepoError as error:
            notify(f"quorepo: {error}\n")
            return FAILED
        finally:
            passing.cancel()
            del self._relayed[number]

    async def write(self, asked: messages.ChannelData, _call: Call) -> None:
        """Sends the SSH client the output of a command that the edge runs for this front, and waits
        while the client is slow.
        """
        if (streams := self._relayed.get(asked.channel)) is None:
            raise ConnectionResetError("the client is gone")
        await streams.send(asked.data)

    async def _pass_input(self, streams: Streams, number: int, command: asyncio.Task[Any]) -> None:
        outflow = ChannelSender(self.link, number)
        try:
            async for piece in pieces(streams):
                await outflow.send(piece)
            await outflow.send(b"")
        except Exception as error:
            log.debug("the input of an ssh command broke off", exc_info=error)
            command.cancel()

    def _is_local(self, identity: Identity, command: str) -> bool:
        try:
            if lfs := self.commands.lfs_commands.parse(identity, command, "", ""):
                return lfs.operation == "download" and self.sources.is_plain(path_of(lfs.path))
            return self.sources.is_plain(path_of(parse_command(command, [UPLOAD_PACK])[1]))
        except QuorepoError:
            return False
