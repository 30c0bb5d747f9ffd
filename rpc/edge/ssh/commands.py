"""Runs the command of an SSH session, and logs its outcome."""

import contextlib
import dataclasses
import logging
import time
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from quorepo.rpc.common.git_over_ssh import ARCHIVE, TRANSFERS, parse_command
from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.access.refused_logins import RefusedLogins
from quorepo.rpc.edge.audit.auditor import Auditor
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.advertisement import RECEIVE_PACK
from quorepo.rpc.edge.request.failures import Failures
from quorepo.rpc.edge.request.record import Change
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.edge.shared_calls import Notify
from quorepo.rpc.edge.ssh.lfs_session import LfsCommand, LfsCommands, TransferDeclined
from quorepo.rpc.edge.ssh.ssh_client import Streams
from quorepo.rpc.edge.ssh.ssh_session import GitCommand, GitCommands
from quorepo.storage.errors import FatalError, QuorepoError, Unauthenticated
from quorepo.storage.moments import path_of
from quorepo.storage.processes.logs import fields

log = logging.getLogger("quorepo.rpc.edge.ssh.ssh_server")  # users may filter by this name

FAILED = 128  # as git's own commands end


class Session(NamedTuple):
    """The command that an authenticated SSH client has sent, with its key and address."""

    key: bytes  # the public key whose signature was checked
    command: str
    version: str  # the variable GIT_PROTOCOL
    peer: str
    agent: str


Serve = Callable[[Identity, Session, Streams, Notify], Awaitable[int]]


@dataclasses.dataclass(eq=False, repr=False)
class SshCommands:
    """Serves the commands of git and git-lfs."""

    auditor: Auditor
    git_commands: GitCommands
    lfs_commands: LfsCommands
    logins: Logins
    refused_logins: RefusedLogins
    failures: Failures
    metrics: EdgeMetrics

    def __post_init__(self) -> None:
        self.lfs_uploads: set[LfsCommand] = set()  # between two files they have no context

    async def serve(
        self, identity: Identity, session: Session, streams: Streams, notify: Notify
    ) -> int:
        """Serves one command, and returns its exit status. `notify` writes to standard error."""
        _key, asked, version, peer, agent = session
        started = time.monotonic()
        command: GitCommand | LfsCommand | None = None  # until it is parsed
        change: Change | None = None  # only for a push
        result = "cancelled"  # stays if the task is cancelled or the client disconnects

        try:
            command = self.lfs_commands.parse(identity, asked, peer, agent)
            if command:
                result = await self._run_lfs(command, streams)
            else:
                identity = await _at_path(identity, asked)
                command = self.git_commands.parse(identity, asked, version, agent, notify)
                if command.service == RECEIVE_PACK:
                    change = Change("push", "ssh", peer, agent)
                    change.identity = identity
                    change.path = command.path
                result = await self._in_request(identity, peer, command, change, streams)
        except TransferDeclined as declined:
            result = "declined"
            notify(f"quorepo: {declined}\n")
        except QuorepoError as error:
            # A guest's key is checked for each path, so its login can fail as late as here.
            if command is None and isinstance(error, Unauthenticated):
                self.refused_logins.report("ssh", peer)
            result = error.reason
            self.metrics.errors.labels(result).inc()
            notify(f"quorepo: {error}\n")
        except ConnectionError:
            raise  # nobody is left to read a message
        except FatalError as error:
            self.failures.on_fatal(error)
            raise
        except Exception as error:  # the client gets an answer  # noqa: BLE001
            result = QuorepoError.reason
            failure = self.failures.report(
                log, "ssh command failed", command.path if command else "", error
            )
            notify(f"quorepo: {failure}\n")
        finally:
            # A push has a line of its own.
            log.log(
                logging.DEBUG if change is not None and change.has_line else logging.INFO,
                "ssh command",
                extra=fields(
                    service=command.service if command else "",
                    path=command.path if command else "",
                    user=identity.user,
                    result=result,
                    seconds=round(time.monotonic() - started, 4),
                    client=peer,
                    agent=agent,
                ),
            )

        return 0 if result == "ok" else FAILED

    async def _run_lfs(self, command: LfsCommand, streams: Streams) -> str:
        if command.operation == "upload":
            self.lfs_uploads.add(command)
        try:
            return await command.run(streams)
        finally:
            self.lfs_uploads.discard(command)

    async def _in_request(
        self,
        identity: Identity,
        peer: str,
        command: GitCommand,
        change: Change | None,
        streams: Streams,
    ) -> str:
        identity = self.logins.revalidate(identity)  # the connection may be days old
        ctx = self.auditor.request_context(identity, command.service, "ssh", peer, change)
        with change or contextlib.nullcontext(), ctx:
            return await command.run(streams)


async def _at_path(identity: Identity, command: str) -> Identity:
    """Returns the caller's identity for the command's path, on which a guest's rights depend."""
    if identity.revalidator is None:
        return identity
    _service, path = parse_command(command, (*TRANSFERS, ARCHIVE))
    return await identity.revalidator.renewed(path_of(path))
