"""Runs the child process that contacts another git server for an import or a mirror.

It sends the process its requests, limits its time, and converts its failures into our errors.
"""

import asyncio
import contextlib
import dataclasses
import logging
import os
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Protocol
from urllib.parse import urlsplit

from msgspec import DecodeError

from quorepo.rpc.config.sections import ImportsSection
from quorepo.rpc.edge.outbound_urls import check_url
from quorepo.rpc.features.imports.source_messages import (
    AnyReport,
    FailureReport,
    FetchAll,
    FetchChosen,
    Fetched,
    ProgressReport,
    RemoteSettings,
    SourceRequest,
    TransferLfs,
)
from quorepo.storage.errors import InvalidArgument, LimitExceeded, QuorepoError, Rejected
from quorepo.storage.processes.logs import log_child_line
from quorepo.storage.workers.child_process import error_lines, receive_message, start_child
from quorepo.storage.workers.job_frames import encode, framed

log = logging.getLogger(__name__)

_AUTHORIZATION_CHARACTERS_MAX = 4096
_LINES_KEPT = 20
_CHARACTERS_SHOWN = 500
_TRY_LATER = "try again later; a mirror does so by itself"
_FIRST_RETRY_S = 0.25  # as in git-lfs
_REUSED_S = 60.0  # a process reads the CAs only once
# What the process may see of this one's environment: nothing secret, and no proxy.
_ENVIRONMENT = (
    *("LANG", "LC_ALL", "LD_LIBRARY_PATH", "PATH", "PYTHONPATH", "TZ", "VIRTUAL_ENV"),
    *("QUOREPO_RUNTIME_DIR", "NO_PROXY", "no_proxy"),
)


class SendRequest(Protocol):
    """A function that sends requests, one at a time, to the child process that talks to another git
    server.
    """

    async def __call__[T](
        self, request: SourceRequest[T], on_progress: Callable[[int, int], None]
    ) -> T:
        """Sends a request, reports its progress, and returns its result."""


class _EndedError(Exception):
    """Raised when an import's child process exits, or sends a malformed frame."""


class SourceFailed(Rejected):
    """Raised when a remote server is unreachable, refuses the request, or is not a git server.

    Nothing was created.
    """

    reason = "SOURCE_FAILED"
    status = 0  # of the HTTP answer that refused; 0: there was none
    wait_s = 0.0  # the pause that the server asks for
    is_page = False  # a web page came instead of git's answer: for maintenance, or for a login
    serves_no_lfs = False  # and a retry would not change that

    @classmethod
    def transient(cls, message: str, next_step: str = _TRY_LATER) -> SourceFailed:
        """Returns an error marked as transient, for a cause such as an outage."""
        error = cls(message, next_step=next_step)
        error.is_transient = True
        return error

    @property
    def is_refusal(self) -> bool:
        """Whether the remote server denied access to the repository (HTTP 401, 403, 404 or 410).
        Forges hide some behind a 404.
        """
        return self.status in (401, 403, 404, 410) and not self.wait_s

    @property
    def is_outage(self) -> bool:
        """Whether the server is unreachable, too slow or broken."""
        return not 0 < self.status < 500


class SourceNotAllowed(Rejected):
    """Raised when a remote server has, or redirects to, an address that this node may not call."""

    reason = "SOURCE_NOT_ALLOWED"


@dataclasses.dataclass(frozen=True, slots=True)
class Source:
    """The URL and credential of another git server's repository. `repr` hides the credential."""

    url: str
    authorization: str = dataclasses.field(default="", repr=False)

    @property
    def host(self) -> str:
        """The URL's host, which is safe to log."""
        return urlsplit(self.url).hostname or ""

    def check(self, config: ImportsSection) -> None:
        """Validates the URL and the credential, without a network request.

        Raises InvalidArgument or SourceNotAllowed.
        """
        check_url(self.url, "put them into `authorization` (--authorization-file)")
        if urlsplit(self.url).scheme == "http" and not config.allow_http:
            raise SourceNotAllowed(
                "sources are contacted over https only",
                next_step="use https://, or ask the operator for imports.allow_http",
            )
        value = self.authorization
        if len(value) > _AUTHORIZATION_CHARACTERS_MAX or not value.isascii():
            raise InvalidArgument("authorization is too long or not ASCII")
        if value and not value.isprintable():
            raise InvalidArgument("authorization has a character that is not allowed in a header")


async def fetch(
    source: Source,
    pack: Path,
    config: ImportsSection,
    proxy_url: str,
    refs_max: int,
    on_progress: Callable[[int, int], None],
) -> Fetched:
    """Fetches all branches, tags and notes of a source into the file `pack`.

    Args:
        on_progress: gets bytes received and objects to come (0: not known yet); may raise.

    Raises:
        SourceFailed, SourceNotAllowed, LimitExceeded; CancelledError. The process is gone then.
    """
    async with source_process(source, config, proxy_url, "; nothing was made") as ask:
        return await ask(FetchAll(pack, refs_max), on_progress)


async def fetch_chosen(
    ask: SendRequest,
    starts: Sequence[bytes],
    refs_max: int,
    names: Sequence[bytes] = (),
    haves: Sequence[bytes] = (),
    pack: Path = Path(os.devnull),
    on_progress: Callable[[int, int], None] = lambda _bytes, _objects: None,
) -> Fetched:
    """Lists a remote repository's refs with the prefixes `starts`, and fetches the refs `names`
    into the file `pack`.

    The file `pack` gets the objects that those refs need beyond the history of `haves`.
    """
    request = FetchChosen(pack, refs_max, list(starts), list(names), list(haves))
    return await ask(request, on_progress)


class _Process:
    """A child process that runs `source.py`. It keeps only CA certificates between requests."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process, self.started = process, time.monotonic()
        self.said: deque[str] = deque(maxlen=_LINES_KEPT)
        self.listening = asyncio.create_task(_listen(process, self.said), name="import's lines")
        self.is_idle = True  # it has finished its last request, and no thread of it works on

    @classmethod
    async def start(cls) -> _Process:
        return cls(await start_child("quorepo.rpc.features.imports.source", _ENVIRONMENT))

    async def end(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            self.process.kill()
        await self.listening
        await self.process.wait()


class SpareProcesses:
    """A pool of the idle child processes that talk to other git servers, for reuse by later mirror
    runs.

    Starting a process costs far more than polling a remote for changes.
    """

    def __init__(self) -> None:
        self._idle: deque[tuple[float, _Process]] = deque()  # since when; the oldest first

    def take(self) -> _Process | None:
        """Takes the most recently used idle child process from the pool, so that surplus ones
        expire; None if there is none.
        """
        while self._idle:
            if (spare := self._idle.pop()[1]).process.returncode is None:
                return spare
        return None

    def keep(self, spare: _Process) -> None:
        """Returns an idle process to the pool."""
        self._idle.append((time.monotonic(), spare))

    async def kill_idle(self, idle_s: float) -> None:
        """Kills the processes that have been idle for `idle_s`. The owner calls it now and then."""
        while self._idle and self._idle[0][0] <= time.monotonic() - idle_s:
            await self._idle.popleft()[1].end()


@contextlib.asynccontextmanager
async def source_process(
    source: Source,
    config: ImportsSection,
    proxy_url: str,
    outcome: str = "",
    spares: SpareProcesses | None = None,
) -> AsyncIterator[SendRequest]:
    """Starts or reuses the child process (`source.py`) that talks to a remote repository, and
    yields a function that sends it requests.

    The block may take `imports.timeout_s`. `outcome` is appended to the messages about the source's
    failures. Raises as `fetch`.
    """
    running = (spares and spares.take()) or await _Process.start()
    running.said.clear()

    async def ask[T](request: SourceRequest[T], on_progress: Callable[[int, int], None]) -> T:
        settings = remote_settings(source, config, proxy_url)
        return await _exchange(running, settings, request, on_progress, outcome)

    try:
        async with asyncio.timeout(config.timeout_s):
            yield ask
    except _EndedError as error:
        await running.listening  # to the last line, which says why
        last = "\n".join(running.said)[-_CHARACTERS_SHOWN:]
        last = last or "it was probably killed because this node ran out of memory"
        raise QuorepoError(f"the import process exited: {last}") from error.__cause__
    except TimeoutError:
        raise LimitExceeded(
            f"the source took longer than imports.timeout_s ({config.timeout_s:g} s)",
            limit="imports.timeout_s",
        ) from None
    finally:
        if spares and running.is_idle and time.monotonic() < running.started + _REUSED_S:
            spares.keep(running)
        else:
            await running.end()


async def _listen(process: asyncio.subprocess.Process, said: deque[str]) -> None:
    """Logs the process's standard error, and keeps the last lines in `said`."""
    assert process.stderr is not None
    async for line in error_lines(process.stderr):
        said.append(line)
        log_child_line(log, "import process", line, pid=process.pid)


def remote_settings(source: Source, config: ImportsSection, proxy_url: str) -> RemoteSettings:
    """Combines a remote repository's URL and credential with the `[imports]` limits into the
    settings of a request to it.
    """
    return RemoteSettings(
        url=source.url,
        authorization=source.authorization,
        allow_http=config.allow_http,
        allow_private=config.allow_private,
        ca_file=config.ca_file,
        proxy_url=proxy_url,
        bytes_max=config.bytes_max,
        redirects_max=config.redirects_max,
        idle_timeout_s=config.idle_timeout_s,
        memory_bytes_max=config.memory_bytes_max,
        first_retry_s=_FIRST_RETRY_S,
    )


async def _exchange[T](
    running: _Process,
    settings: RemoteSettings,
    request: SourceRequest[T],
    on_progress: Callable[[int, int], None],
    outcome: str,
) -> T:
    """Sends one request, and reads reports until it ends. Raises as `fetch`, or _EndedError."""
    process = running.process
    assert process.stdin is not None
    assert process.stdout is not None
    running.is_idle = False

    try:
        process.stdin.writelines([*framed(encode(settings)), *framed(encode(request))])
        await process.stdin.drain()

        while True:
            report: AnyReport = await receive_message(process.stdout, AnyReport)
            if not isinstance(report, ProgressReport):
                break
            on_progress(report.received, report.objects)

        if isinstance(report, FailureReport):
            # The limit may be that of its memory, and the threads of an LFS batch may still run.
            is_spent = report.kind == "LimitExceeded" or isinstance(request, TransferLfs)
            running.is_idle = not is_spent
            raise error_of(report, outcome)

        result = request.decode_result(report.result)
    except (asyncio.IncompleteReadError, OSError, ValueError, DecodeError) as error:
        with contextlib.suppress(ProcessLookupError):
            process.kill()  # a process that sends no frames may continue
        raise _EndedError from error

    running.is_idle = True
    return result


def no_progress(_received: int, _objects: int) -> None:
    """Ignores a progress report; the callback for callers that show no progress."""


def error_of(failure: FailureReport, outcome: str = "") -> QuorepoError:
    """Converts the failure report of the child process that talks to another git server into an
    error whose message ends with `outcome`.
    """
    message = failure.message + outcome
    if failure.kind == "LimitExceeded":
        return LimitExceeded(message, limit=failure.limit)
    if failure.kind == "SourceNotAllowed":
        return SourceNotAllowed(
            message, next_step="use a public address, or ask the operator for imports.allow_private"
        )

    if failure.kind == "SourceDown":
        error = SourceFailed.transient(message)
    elif failure.kind == "Unreachable":
        error = SourceFailed.transient(message, "check the url, or try again later")
    elif failure.kind == "ProxyFailed":
        advice = "check the url, or ask the operator about the proxy"
        error = SourceFailed(message, next_step=advice)
    elif failure.status == HTTPStatus.OK and not failure.is_page:
        # The server has accepted the URL and the credential, and then refused in git's protocol.
        error = SourceFailed(message, next_step="show the message to the source's operator")
    else:
        error = SourceFailed(message, next_step="check the url and the authorization")

    error.status = failure.status
    error.wait_s = failure.wait_s
    error.is_page = failure.is_page
    error.serves_no_lfs = failure.serves_no_lfs
    return error
