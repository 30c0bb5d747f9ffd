"""Serves the SSH commands of git-lfs: `git-lfs-transfer` and `git-lfs-authenticate`.

The first carries files and locks itself. The second only sends git-lfs to HTTP with a transfer
token. A session may last for hours, so each of its requests gets its own context, as over HTTP.
"""

import contextlib
import dataclasses
import json
import re
import time
from collections.abc import AsyncIterator

from quorepo.cluster.state.machine.lookups.locks import LockRow
from quorepo.rpc.config.listener_config import AdvertiseSection
from quorepo.rpc.edge.access.former_paths import advise_new_url
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.audit.auditor import Auditor
from quorepo.rpc.edge.lfs.content import LfsFile, checked_oid
from quorepo.rpc.edge.lfs.files import LfsFiles
from quorepo.rpc.edge.lfs.links import lfs_url
from quorepo.rpc.edge.lfs.locks import LfsLocks, locked_at, locked_message
from quorepo.rpc.edge.lfs.tokens import Operation, TransferTokens
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.request.record import Change, current_change
from quorepo.rpc.edge.request.rights import Identity, Resource
from quorepo.rpc.edge.request.uploads import Incoming
from quorepo.rpc.edge.ssh.lfs_messages import Request, Requests, answer, data, text
from quorepo.rpc.edge.ssh.ssh_client import SshReply, Streams, pieces
from quorepo.storage.errors import (
    InvalidArgument,
    QuorepoError,
    Rejected,
    RepositoryNotFound,
    Unavailable,
)
from quorepo.storage.git.protocol.pktline import DELIM, FLUSH
from quorepo.storage.limits import StorageLimits
from quorepo.storage.moments import normalize_address, path_of

# git-lfs does not quote the path, which may hold spaces.
_COMMAND = re.compile(r"(git-lfs-(?:authenticate|transfer)) (.+) (download|upload)")
_NUMBER = re.compile(r"[0-9]{1,19}")
_MESSAGE_CHARACTERS_MAX = 4000
# JGit reuses a login for `expires_in` milliseconds less 500, even a download's login for an upload.
# With this value it never does. The token lasts longer, because a batch's links carry it too.
_LOGIN_REUSE_S = 500


class TransferDeclined(Rejected):
    """Raised to refuse `git-lfs-transfer`, so that git-lfs falls back to HTTP.

    git-lfs always tries SSH first, so this is no failure.
    """


@dataclasses.dataclass(eq=False, repr=False)
class LfsCommands:
    """Parses the SSH commands of git-lfs, and holds what they need to run."""

    auditor: Auditor
    files: LfsFiles
    guard: Guard
    locks: LfsLocks
    logins: Logins
    tokens: TransferTokens
    metrics: EdgeMetrics
    advertise: AdvertiseSection
    limits: StorageLimits
    offers_transfer: bool

    def parse(self, identity: Identity, command: str, peer: str, agent: str) -> LfsCommand | None:
        """Parses a git-lfs command; returns None for any other. Raises InvalidArgument."""
        if not command.startswith("git-lfs-"):
            return None
        if (found := _COMMAND.fullmatch(command)) is None:
            raise InvalidArgument(
                f"{command[:64]!a} is neither a download nor an upload of git-lfs"
            )
        operation: Operation = "upload" if found[3] == "upload" else "download"
        path = normalize_address(found[2])  # the guard refuses, with a reason, writes to the past
        return LfsCommand(self, identity, found[1], path, operation, peer, agent)


@dataclasses.dataclass(eq=False, repr=False)
class LfsCommand:
    """Runs one `git-lfs-authenticate PATH OPERATION` or `git-lfs-transfer PATH OPERATION`."""

    parts: LfsCommands
    identity: Identity
    service: str
    path: str
    operation: Operation
    peer: str
    agent: str
    began_at: float = dataclasses.field(default_factory=time.perf_counter)

    async def run(self, streams: Streams) -> str:
        """Serves one git-lfs command over SSH until the session ends, and returns "ok".

        Raises:
            QuorepoError: the session cannot continue; git-lfs shows the standard error.
            ConnectionError, CancelledError: the client is gone.
        """
        if self.service == "git-lfs-transfer" and not self.parts.offers_transfer:
            # git-lfs 3.3 and 3.7 close this session after the first ref, whatever `quit` answers,
            # and then fail on the second. Only a refusal before the greeting sends them to HTTP.
            raise TransferDeclined(
                "LFS files go over HTTP here (listen.lfs_over_ssh)",
                next_step="remove lfs.sshtransfer from git's configuration",
            )
        metrics, idle_s = self.parts.metrics, self.parts.limits.request_idle_s
        reply = SshReply(streams, idle_s, metrics.bytes_sent.labels("lfs").inc)
        if self.service == "git-lfs-authenticate":
            await reply.write(await self._link())
        else:
            incoming = Incoming(pieces(streams), idle_s, metrics.bytes_received.labels("lfs").inc)
            await _Transfer(self, Requests(incoming), reply).run()
        return "ok"

    @contextlib.asynccontextmanager
    async def request_context(self, action: str, *, is_change: bool = False) -> AsyncIterator[str]:
        """Runs the `with` block as one audited LFS request, after revalidating the caller, and
        yields the repository path to serve.

        A download at a former path gets the present one. `LfsFiles` and `LfsLocks` check the
        caller's other rights.
        """
        if self.identity.revalidator is not None:  # a guest's rights depend on the repository
            self.identity = await self.identity.revalidator.renewed(path_of(self.path))
        self.identity = self.parts.logins.revalidate(self.identity)
        change = None
        if is_change:
            change = Change(action, "ssh", self.peer, self.agent)
            change.identity, change.path = self.identity, self.path
        ctx = self.parts.auditor.request_context(self.identity, action, "ssh", self.peer, change)
        ctx.began_at = self.began_at
        try:
            with change or contextlib.nullcontext(), ctx:
                if self.operation == "download":
                    yield await self.parts.guard.authorize_fetch(self.path)
                else:
                    yield self.path
        except RepositoryNotFound as error:
            advise_new_url(error, self.parts.advertise.ssh_url)
            raise

    @contextlib.asynccontextmanager
    async def audited_read(self, action: str) -> AsyncIterator[str]:
        """Revalidates the caller, audits the block as one read-only LFS request, and yields the
        repository path to serve.

        In an upload session, only a refusal is recorded.
        """
        async with self.request_context(action, is_change=self.operation == "upload") as path:
            if (change := current_change()) is not None:
                change.is_read = True
            yield path

    async def _link(self) -> bytes:
        files = self.parts.files
        async with self.audited_read("lfs_authenticate") as path:
            open_it = files.writable if self.operation == "upload" else files.readable
            view = await open_it(path)
            resource = Resource(path, "" if view is None else view.repository_id)
            is_fork = bool(view and view.row.forked_from)
            ticket = await self.parts.tokens.issue_headers(
                self.identity, resource, self.operation, with_source=is_fork
            )
        href = lfs_url(self.parts.advertise.base_url, path)
        response = {"href": href, "header": ticket.header, "expires_in": _LOGIN_REUSE_S}
        return json.dumps(response).encode() + b"\n"


class _Transfer:
    """One session of `git-lfs-transfer`."""

    def __init__(self, command: LfsCommand, requests: Requests, reply: SshReply) -> None:
        self._command = command
        self._path = command.path
        self._files, self._locks = command.parts.files, command.parts.locks
        self._requests = requests
        self._reply = reply
        self._is_sending = False  # a file, so that an error can no longer be the answer

    async def run(self) -> None:
        await self._reply.write(text(["version=1", "locking"]) + FLUSH)
        while (request := await self._requests.next()) is not None:
            try:
                response = await self._answer(request)
            except QuorepoError as error:
                if self._is_sending:
                    raise
                response = answer(_status_of(error), lines=[str(error)[:_MESSAGE_CHARACTERS_MAX]])
                try:
                    await self._requests.skip_rest()
                except InvalidArgument:  # a timeout or a revocation has also ended the input
                    raise error from None
                self._command.parts.metrics.errors.labels(error.reason).inc()
            await self._requests.skip_rest()
            await self._reply.write(response)
            if request.verb == "quit":
                return

    async def _answer(self, request: Request) -> bytes:
        """Serves one request, and returns the part of its answer that is not sent yet."""
        match request.verb, self._command.operation:
            case "version", _ if request.subject == "1":
                return answer(200, lines=[])
            case "quit", _:
                return answer(200)
            case "batch", _:
                return await self._batch(request)
            case "list-lock" | "list-locks", _:  # git-lfs 3.3 uses both words
                return await self._list_locks(request)
            case "get-object", "download":
                return await self._get(request)
            case "put-object", "upload":
                return await self._put(request)
            case "verify-object", "upload":
                return await self._verify(request)
            case "lock", "upload":
                return await self._lock(request)
            case "unlock", "upload":
                return await self._unlock(request)
        asked = f"{request.verb} {request.subject}".strip()[:80]
        raise InvalidArgument(f"a session for {self._command.operation}s does not allow {asked!a}")

    async def _batch(self, request: Request) -> bytes:
        if (algorithm := request.arguments.get("hash-algo", "sha256")) != "sha256":
            raise InvalidArgument(f"hash-algo {algorithm[:32]!a} is not supported; use 'sha256'")
        files = [_file(*line.split(" ")[:2]) for line in await self._requests.lines()]
        async with self._command.audited_read("lfs_batch") as path:
            if self._command.operation == "download":
                # git-lfs would pass over a `noop` in silence, so `get-object` names missing files.
                await self._files.to_download(path, files, with_source=True)
                actions = ["download"] * len(files)
            else:
                verdicts = (await self._files.to_upload(path, files, with_source=True)).verdicts
                for verdict in verdicts:  # this protocol has no error for a single file
                    if isinstance(verdict, QuorepoError):
                        raise verdict
                actions = ["upload" if verdict else "noop" for verdict in verdicts]
        lines = [f"{f.oid.hex()} {f.size} {what}" for f, what in zip(files, actions, strict=True)]
        return answer(200, ["hash-algo=sha256"], lines)

    async def _get(self, request: Request) -> bytes:
        oid = checked_oid(request.subject)
        async with (
            self._command.request_context("lfs_download") as path,
            self._files.open(path, oid, with_source=True) as file,
        ):
            self._is_sending = True
            await self._reply.write(text(["status 200", f"size={file.size}"]) + DELIM)
            async for piece in file.buffers():
                await self._reply.write(data(piece))
        self._is_sending = False
        return FLUSH

    async def _put(self, request: Request) -> bytes:
        limits = self._command.parts.limits
        async with self._command.request_context("lfs_upload", is_change=True):
            file = _file(request.subject, request.arguments.get("size", ""))
            body = Incoming(self._requests, limits.request_idle_s)
            body.expect(limits.request_bytes_per_s_min)
            await self._files.receive(self._path, file, body)
        return answer(200, lines=[])

    async def _verify(self, request: Request) -> bytes:
        file = _file(request.subject, request.arguments.get("size", ""))
        async with self._command.audited_read("lfs_batch"):
            checked = await self._files.to_download(self._path, [file], with_source=False)
            [verdict] = checked.verdicts
            if isinstance(verdict, QuorepoError):
                raise verdict
        return answer(200)

    async def _lock(self, request: Request) -> bytes:
        async with self._command.request_context("lfs_lock", is_change=True):
            lock, is_new = await self._locks.lock(self._path, request.arguments.get("path", ""))
        return (
            answer(201, _lock_arguments(lock))
            if is_new
            else answer(409, _lock_arguments(lock), [locked_message(lock)])
        )

    async def _unlock(self, request: Request) -> bytes:
        force = request.arguments.get("force") == "true"
        async with self._command.request_context("lfs_unlock", is_change=True):
            lock = await self._locks.unlock(self._path, lock_id=request.subject, force=force)
        return answer(200, _lock_arguments(lock))

    async def _list_locks(self, request: Request) -> bytes:
        asked = request.arguments
        async with self._command.audited_read("lfs_locks") as repository:
            locks, cursor = await self._locks.page(
                repository,
                path=asked.get("path", ""),
                lock_id=asked.get("id", ""),
                cursor=asked.get("cursor", ""),
                limit=_number(asked.get("limit", "0"), "limit"),
                to_push=self._command.operation == "upload",
            )
        lines = []
        for lock in locks:
            owner = "ours" if lock.owner == self._command.identity.user else "theirs"
            values = {"path": lock.path, "locked-at": locked_at(lock), "ownername": lock.owner}
            lines.append(f"lock {lock.lock_id}")
            lines += [f"{key} {lock.lock_id} {value}" for key, value in values.items()]
            lines.append(f"owner {lock.lock_id} {owner}")
        return answer(200, [f"next-cursor={cursor}"] if cursor else [], lines)


def _file(oid: str, size: str = "") -> LfsFile:
    return LfsFile.checked(oid, _number(size, "size"))


def _number(word: str, name: str) -> int:
    if not _NUMBER.fullmatch(word):
        raise InvalidArgument(f"{name} {word[:32]!a} is not a number")
    return int(word)


def _lock_arguments(lock: LockRow) -> list[str]:
    return [
        f"id={lock.lock_id}",
        f"path={lock.path}",
        f"locked-at={locked_at(lock)}",
        f"ownername={lock.owner}",
    ]


def _status_of(error: QuorepoError) -> int:
    """Returns an error's status. git-lfs retries an upload on 429, and expects a lock with 409."""
    if isinstance(error, Unavailable):
        return 429
    return 400 if error.http_status == 409 else error.http_status
