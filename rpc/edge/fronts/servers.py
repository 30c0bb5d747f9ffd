"""A front's HTTP and SSH servers, which get their connections from the edge and stop with it."""

import asyncio
import dataclasses
import socket
from typing import TYPE_CHECKING

from aiohttp import web

from quorepo.rpc.edge.access.tls_context import SwitchingContext
from quorepo.rpc.edge.fronts import messages
from quorepo.rpc.edge.fronts.handover import HTTP, SSH, Endpoint, Handover
from quorepo.rpc.edge.fronts.link import Call
from quorepo.rpc.edge.http.http_server import stop_listening
from quorepo.rpc.edge.request.tasks import Tasks
from quorepo.rpc.edge.request.traces import Traces

if TYPE_CHECKING:  # a node without listen.ssh does not load that library
    from quorepo.rpc.edge.ssh.ssh_server import SshServer

READS_GRACE_S = 10.0


@dataclasses.dataclass(eq=False, repr=False)
class FrontServers:
    """A front's HTTP and SSH servers, which take accepted connections from the edge and tell it how
    many have finished their handshake.
    """

    handover: Handover
    http: web.AppRunner
    tls: SwitchingContext | None
    ssh: SshServer | None
    stopping: asyncio.Event
    tasks: Tasks
    traces: Traces | None

    def start(self) -> None:
        """Starts serving the HTTP and SSH connections that the edge passes to this front."""
        assert self.http.server is not None
        self._endpoints = {HTTP: Endpoint(self.http.server, self.tls)}
        self._adopted = [0, 0]
        if self.ssh is not None:
            self._endpoints[SSH], self.ssh.on_login_end = Endpoint(self.ssh.protocol), self._publish
            self.ssh.checks_limit = False
        asyncio.get_running_loop().add_reader(self.handover.channel.fileno(), self._take)

    async def use_credentials(self, asked: messages.UseCredentials, _call: Call) -> None:
        """Serves new HTTPS connections with the edge's certificate and client CAs."""
        assert self.tls is not None
        self.tls.current = asked.credentials.context("http.tls")

    async def stop(self, asked: messages.Stop, _call: Call) -> None:
        """Performs in this front one step of the node's graceful shutdown: stops listening, closes
        connections, or flushes traces (rpc/node/edge_stop.py).
        """
        if asked.step == "stop_listening":
            await stop_listening(self.http)
            if self.ssh is not None:
                self.ssh.stop_listening()
        elif asked.step == "close":
            self.stopping.set()
            ssh = [] if self.ssh is None else [self.ssh.stop(READS_GRACE_S)]
            await asyncio.gather(self.http.cleanup(), *ssh)
        elif asked.step == "flush" and self.traces is not None:
            await self.traces.close()

    def _take(self) -> None:
        try:
            data, descriptors, _flags, _address = socket.recv_fds(self.handover.channel, 2, 1)
        except BlockingIOError:
            return
        if data:
            self.tasks.spawn(self._adopt(data[0], descriptors, is_extra=bool(data[1])), "handshake")
        else:  # the edge has ended
            asyncio.get_running_loop().remove_reader(self.handover.channel.fileno())

    async def _adopt(self, kind: int, descriptors: list[int], *, is_extra: bool) -> None:
        try:
            for descriptor in descriptors:  # none if this process has too many open files
                await self._endpoints[kind].adopt(socket.socket(fileno=descriptor))
                if is_extra and self.ssh is not None:
                    self.ssh.drop_login()
        finally:
            self._adopted[kind] += 1
            self._publish()

    def _publish(self) -> None:
        self.handover.counters[HTTP] = self._adopted[HTTP]
        if self.ssh is not None:
            self.handover.counters[SSH] = self._adopted[SSH] - len(self.ssh.logging_in)
