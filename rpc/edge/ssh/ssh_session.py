"""One command of an SSH client: a fetch, a push or an archive, from the first byte to the last.

Owns how errors are told: in an `ERR` packet, which git shows as `remote error: …`. Must not know
who the client is, or how it proved that.
"""

from __future__ import annotations

from collections.abc import Callable

from quorepo.rpc.common.stateful import ARCHIVE, TRANSFERS, parse_command
from quorepo.rpc.edge.audit.auditor import AuditedVisit
from quorepo.rpc.edge.context import EdgeContext
from quorepo.rpc.edge.fetch.fetch import upload_pack
from quorepo.rpc.edge.reads.advertisement import (
    UPLOAD_PACK,
    advertise_fetches,
    advertise_pushes,
    protocol_version,
)
from quorepo.rpc.edge.request.record import current_change
from quorepo.rpc.edge.request.reply import Reply
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.edge.request.visits import current_visit
from quorepo.rpc.edge.ssh.fetches import serve_stateful
from quorepo.rpc.edge.ssh.ssh_client import Client, SshReply, Streams, whole
from quorepo.rpc.edge.ssh.upload_archive import send_archive
from quorepo.rpc.edge.writes.push import receive_pack
from quorepo.storage.errors import QuorepoError
from quorepo.storage.git.advertise import PushClient
from quorepo.storage.git.pktline import FLUSH, error_packet
from quorepo.storage.names import normalize_path


class GitCommand:
    """`git-upload-pack PATH`, `git-receive-pack PATH` or `git-upload-archive PATH`."""

    def __init__(
        self,
        edge: EdgeContext,
        identity: Identity,
        command: str,
        version: str,
        agent: str,
        tell: Callable[[str], None],
    ) -> None:
        """`version`: the variable GIT_PROTOCOL. `agent`: the program that connected. `tell` shows a
        line at the client's terminal.

        Raises:
            InvalidArgument: it is something else.
        """
        self._edge = edge
        self._identity = identity
        self._tell = tell
        self._agent = agent
        self._version = protocol_version(version)
        self.service, self.path = parse_command(command, (*TRANSFERS, ARCHIVE))

    async def run(self, streams: Streams) -> str:
        """Serves the client until it ends; gives the reason of what went wrong, or "ok".

        Raises:
            ConnectionError, CancelledError: the client is gone.
        """
        limits, metrics = self._edge.config.limits, self._edge.metrics
        idle_s = limits.request_idle_s
        reply = SshReply(streams, idle_s, metrics.bytes_sent.labels(self.service).inc)
        received = metrics.bytes_received.labels(self.service).inc
        client = Client(streams, idle_s, limits.fetch_request_bytes_max, received)
        try:
            with metrics.in_flight.labels(self.service).track_inprogress():
                path = normalize_path(self.path)
                if self.service == UPLOAD_PACK:
                    await self._fetch(path, client, reply)
                elif self.service == ARCHIVE:
                    await self._edge.guard.authorize("read", path)
                    await send_archive(self._edge, path, await client.section(), reply)
                else:
                    await self._push(path, client, reply)
        except QuorepoError as error:
            self._edge.guard.tell_new_path(self._identity, error)
            if (change := current_change()) is not None:
                change.failed(error)
            metrics.errors.labels(error.reason).inc()
            await reply.write(error_packet(str(error)))
            return error.reason
        return "ok"

    async def _fetch(self, path: str, client: Client, reply: SshReply) -> None:
        edge, version = self._edge, self._version
        await edge.guard.authorize("read", path)
        await reply.write((await advertise_fetches(edge, path, version, may_be_old=True)).body)
        if isinstance(visit := current_visit(), AuditedVisit):
            visit.note_read()  # the client decides how long the session lasts
        if warning := edge.old_reads.warning():
            # Sent once, at this point, so that `git ls-remote` and an empty fetch show it too.
            self._tell(f"remote: {warning}")

        async def answer(body: bytes, to: Reply) -> None:
            request = whole(body, edge.config.limits.request_idle_s)
            await upload_pack(edge, path, version, request, to, may_be_old=True)

        if version != 2:
            await serve_stateful(client, reply, answer)
            return
        while not reply.is_last and (request := await client.section()):
            if request != FLUSH:  # git ends with one
                await answer(request, reply)

    async def _push(self, path: str, client: Client, reply: SshReply) -> None:
        edge = self._edge
        await edge.guard.authorize("write", path)
        # git runs OpenSSH, so git's version is unknown, and so is its support for the offer.
        program: PushClient = "git" if "OpenSSH" in self._agent else "any"
        told = await advertise_pushes(edge, path, self._version, client=program)
        await reply.write(told.body)
        await client.wait()
        commands = await client.section()
        if commands not in (b"", FLUSH):
            await receive_pack(edge, self._identity, path, await client.push(commands), reply)
            return
        if commands == b"" and told.view is None:  # git says goodbye, unless it did not understand
            self._tell(
                "quorepo: nothing was pushed or created; git 2.40 and older can't create a SHA-256 "
                f"repository over SSH: quorepo repo create {path} --object-format sha256\n"
            )
        if (change := current_change()) is not None:
            change.is_read = True  # git had nothing to push
