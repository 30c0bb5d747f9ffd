"""Serves one git command of an SSH client: a fetch, a push or an archive.

Errors are sent in an `ERR` packet, which git shows as `remote error: …`.
"""

import dataclasses
from collections.abc import Callable

from quorepo.rpc.common.git_over_ssh import ARCHIVE, TRANSFERS, parse_command
from quorepo.rpc.config.listener_config import AdvertiseSection
from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.access.former_paths import advise_new_url, rename_notice
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.audit.auditor import AuditedRequest
from quorepo.rpc.edge.fetch.fetch import Fetches
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.advertisement import UPLOAD_PACK, is_blank_sha1, protocol_version
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.stale_reads import StaleReads
from quorepo.rpc.edge.request.conversation import Conversation
from quorepo.rpc.edge.request.record import current_change
from quorepo.rpc.edge.request.reply import Reply
from quorepo.rpc.edge.request.request_context import current_request, note_failure
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.edge.ssh.fetches import serve_stateful
from quorepo.rpc.edge.ssh.ssh_client import Client, SshReply, Streams, buffered_request
from quorepo.rpc.edge.ssh.upload_archive import send_archive
from quorepo.rpc.edge.writes.push import Pushes
from quorepo.storage.errors import QuorepoError
from quorepo.storage.git.protocol.advertise import PushClient
from quorepo.storage.git.protocol.pktline import FLUSH, error_packet
from quorepo.storage.limits import StorageLimits
from quorepo.storage.moments import normalize_address, path_of
from quorepo.storage.names import normalize_path


@dataclasses.dataclass(eq=False, repr=False)
class GitCommands:
    """Parses the git commands of SSH clients, and holds what they need to run."""

    fetches: Fetches
    guard: Guard
    history: HistoryReads
    pushes: Pushes | None  # None in a front
    reads: Reads
    stale_reads: StaleReads
    metrics: EdgeMetrics
    advertise: AdvertiseSection
    api: ApiSection
    limits: StorageLimits

    def parse(
        self,
        identity: Identity,
        command: str,
        version: str,
        agent: str,
        notify: Callable[[str], None],
    ) -> GitCommand:
        """Parses the command line that a client has sent. Raises InvalidArgument."""
        return GitCommand(self, identity, command, version, agent, notify)


class GitCommand:
    """Runs one `git-upload-pack`, `git-receive-pack` or `git-upload-archive` over SSH."""

    def __init__(
        self,
        commands: GitCommands,
        identity: Identity,
        command: str,
        version: str,
        agent: str,
        notify: Callable[[str], None],
    ) -> None:
        """Parses a git command. `version` is the variable GIT_PROTOCOL, `agent` is the program that
        connected, and `notify` shows a line at the client's terminal.

        Raises:
            InvalidArgument: the command is not a supported git command.
        """
        self._commands = commands
        self._identity = identity
        self._notify = notify
        self._agent = agent
        self._version = protocol_version(version)
        self.service, self.path = parse_command(command, (*TRANSFERS, ARCHIVE))

    async def run(self, streams: Streams) -> str:
        """Serves the command, and returns "ok" or the `reason` of the error that ended it.

        Raises:
            ConnectionError, CancelledError: the client is gone.
        """
        limits, metrics = self._commands.limits, self._commands.metrics
        idle_s = limits.request_idle_s
        reply = SshReply(streams, idle_s, metrics.bytes_sent.labels(self.service).inc)
        received = metrics.bytes_received.labels(self.service).inc
        client = Client(streams, idle_s, limits.fetch_request_bytes_max, received)
        if (ctx := current_request()) is not None:
            ctx.conversation = Conversation()
        if self._identity.warning:
            self._remark(f"{self._identity.warning}\n")
        try:
            with metrics.in_flight.labels(self.service).track_inprogress():
                path = normalize_address(self.path)
                if self.service == UPLOAD_PACK:
                    await self._fetch(await self._authorize_fetch(path), client, reply)
                elif self.service == ARCHIVE:
                    path = await self._authorize_fetch(path)
                    await self._commands.reads.sources.refresh(path, "refs", self._remark)
                    await send_archive(
                        self._commands.reads,
                        self._commands.history,
                        self._commands.api,
                        path,
                        await client.section(),
                        reply,
                    )
                else:
                    await self._push(normalize_path(self.path), client, reply)
        except QuorepoError as error:
            self._commands.guard.add_new_path(self._identity, error)
            advise_new_url(error, self._commands.advertise.ssh_url)
            note_failure(error)
            if (change := current_change()) is not None:
                change.failed(error)
            metrics.errors.labels(error.reason).inc()
            await reply.write(error_packet(str(error.for_user(self._identity.user))))
            return error.reason
        return "ok"

    async def _authorize_fetch(self, asked: str) -> str:
        """Authorizes a read, and returns the address to serve. Notifies the client of a rename."""
        present = await self._commands.guard.authorize_fetch(asked)
        if present != asked:
            self._remark(rename_notice(path_of(asked), present, self._commands.advertise.ssh_url))
        return present

    def _remark(self, text: str) -> None:
        self._notify(f"remote: {text}")

    def _warn(self) -> bool:
        """Warns the client if it may get stale refs, also in `git ls-remote` and an empty fetch."""
        if warning := self._commands.stale_reads.warning():
            self._remark(warning)
        return bool(warning)

    async def _fetch(self, path: str, client: Client, reply: SshReply) -> None:
        version = self._version
        advertised = await self._commands.fetches.advertise(
            path, version, may_be_old=True, notify=self._remark
        )
        await reply.write(advertised.body)
        if isinstance(ctx := current_request(), AuditedRequest):
            ctx.note_read()  # the client decides how long the session lasts
        warned = self._warn()

        async def answer(body: bytes, to: Reply) -> None:
            nonlocal warned
            request = buffered_request(body, self._commands.limits.request_idle_s)
            await self._commands.fetches.upload_pack(
                path, version, request, to, may_be_old=True, notify=self._remark
            )
            warned = warned or self._warn()

        if version != 2:
            await serve_stateful(client, reply, answer)
            return
        while not reply.is_last and (request := await client.fetch_request()):
            if request != FLUSH:  # git ends with one
                await answer(request, reply)

    async def _push(self, path: str, client: Client, reply: SshReply) -> None:
        assert self._commands.pushes is not None, "a front relays pushes"
        await self._commands.guard.authorize("write", path)
        # git runs OpenSSH, so git's version is unknown, and so is its support for the offer.
        program: PushClient = "git" if "OpenSSH" in self._agent else "any"
        advertised = await self._commands.pushes.advertise(path, self._version, client=program)
        await reply.write(advertised.body)
        await client.wait()
        commands = await client.section()
        if commands not in (b"", FLUSH):
            await self._commands.pushes.receive_pack(
                self._identity, path, await client.push(commands), reply
            )
            return
        # git says goodbye, unless it did not understand
        if commands == b"" and advertised.view is None:
            self._notify(
                "quorepo: nothing was pushed or created; git 2.40 and older can't create a SHA-256 "
                f"repository over SSH: quorepo repo create {path} --object-format sha256\n"
            )
        elif commands == b"" and advertised.view and advertised.view.row.is_undecided:
            self._notify(
                "quorepo: nothing was pushed; git 2.40 and older can't make the first push of a "
                "SHA-256 history over SSH: push once over HTTP, or with a newer git\n"
            )
        elif commands == b"" and advertised.view and is_blank_sha1(advertised.view):
            self._notify(
                "quorepo: nothing was pushed; this empty repository has SHA-1, and a SHA-256 "
                "history needs one from: quorepo repo create PATH --object-format sha256\n"
            )
        if (change := current_change()) is not None:
            change.is_read = True  # git had nothing to push
