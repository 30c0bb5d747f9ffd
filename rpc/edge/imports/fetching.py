"""Starts the child process of an import, reads its reports and stops it.

Owns how long it may take and what its end means. Must not know repositories or gRPC.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
import sys
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from quorepo.rpc.config.sections import ImportsSection
from quorepo.storage.errors import InvalidArgument, LimitExceeded, QuorepoError, Rejected
from quorepo.storage.logs import level_of_workers, pass_on
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.workers.job_frames import (
    FRAME_BYTES_MAX,
    FRAME_HEADER,
    decode_frame,
    encode_frame,
)

log = logging.getLogger(__name__)

_URL_CHARACTERS_MAX = 2048
_AUTHORIZATION_CHARACTERS_MAX = 4096
_LINES_KEPT, _LINE_CHARACTERS_MAX = 20, 2000
_CHARACTERS_SHOWN = 500
TRY_LATER = "try again later; a mirror does so by itself"
_REUSED_S = 60.0  # a process reads the CAs only once
# What the process may see of this one's environment: nothing secret, and no proxy.
_ENVIRONMENT = (
    *("LANG", "LC_ALL", "LD_LIBRARY_PATH", "PATH", "PYTHONPATH", "TZ", "VIRTUAL_ENV"),
    *("QUOREPO_RUNTIME_DIR", "NO_PROXY", "no_proxy"),
)

# Sends the process a request, passes on its progress, and gives its answer.
Ask = Callable[[dict[str, Any], Callable[[int, int], None]], Awaitable[dict[str, Any]]]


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

    @property
    def is_refusal(self) -> bool:
        """Whether the credential may not read the repository. Forges hide some behind a 404."""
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
    """Where an import comes from; `repr` never shows the authorization."""

    url: str
    authorization: str = dataclasses.field(default="", repr=False)

    @property
    def host(self) -> str:
        """The URL's host, which is safe to log."""
        return urlsplit(self.url).hostname or ""

    def check(self, config: ImportsSection) -> None:
        """Raises InvalidArgument or SourceNotAllowed for faults that show without a network
        request."""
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


def check_url(url: str, instead_of_password: str) -> None:
    """Raises InvalidArgument unless this is an HTTP(S) URL without a place for a secret."""
    if len(url) > _URL_CHARACTERS_MAX or not url.isascii():
        raise InvalidArgument(f"url must be at most {_URL_CHARACTERS_MAX} ASCII characters")
    try:
        parts = urlsplit(url)
        _port = parts.port
    except ValueError:  # which may quote a password
        why = "it seems to hold a password" if "@" in url else "its host or its port is wrong"
        advice = instead_of_password if "@" in url else ""
        raise InvalidArgument(f"url can't be read: {why}", next_step=advice) from None
    if not url.isprintable() or " " in url or "\\" in url:
        raise InvalidArgument("url has a character that is not allowed in a URL")
    if parts.scheme not in ("https", "http") or not parts.hostname:
        raise InvalidArgument("url must begin with https:// or http:// and a host")
    if parts.username is not None or parts.password is not None:
        raise InvalidArgument("url holds a user or a password", next_step=instead_of_password)
    if parts.query or parts.fragment:
        raise InvalidArgument("url must not have a query or a fragment")


@dataclasses.dataclass(frozen=True, slots=True)
class Fetched:
    """What an import fetched: branches and tags with raw ids, and HEAD as a name or as an id."""

    object_format: ObjectFormat
    refs: list[tuple[bytes, bytes]]
    head: bytes
    head_id: bytes | None
    objects: int
    received: int


async def fetch(
    source: Source,
    pack: Path,
    config: ImportsSection,
    proxy_url: str,
    refs_max: int,
    on_progress: Callable[[int, int], None],
) -> Fetched:
    """Fetches all branches and tags of a source; its pack is in the file `pack` then.

    Args:
        on_progress: gets bytes received and objects to come (0: not known yet); may raise.

    Raises:
        SourceFailed, SourceNotAllowed, LimitExceeded; CancelledError. The process is gone then.
    """
    async with source_process(source, config, proxy_url, "; nothing was made") as ask:
        found = await ask({"pack": str(pack), "refs_max": refs_max}, on_progress)
    return _fetched(found)


async def fetch_chosen(
    ask: Ask,
    starts: Sequence[bytes],
    refs_max: int,
    names: Sequence[bytes] = (),
    haves: Sequence[bytes] = (),
    pack: Path = Path(os.devnull),
    on_progress: Callable[[int, int], None] = lambda _bytes, _objects: None,
) -> Fetched:
    """Lists the refs that begin with one of `starts`. The file `pack` gets the objects that the
    refs `names` need beyond the history of `haves`."""
    lists = {"starts": starts, "names": names, "haves": haves}
    request = {key: [value.hex() for value in values] for key, values in lists.items()}
    return _fetched(await ask({"pack": str(pack), "refs_max": refs_max, **request}, on_progress))


class _Process:
    """A child process that runs `source.py`. It keeps only CA certificates between requests."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process, self.started = process, time.monotonic()
        self.said: deque[str] = deque(maxlen=_LINES_KEPT)
        self.listening = asyncio.create_task(_listen(process, self.said), name="import's lines")
        self.is_idle = True  # it has finished its last request, and no thread of it works on

    @classmethod
    async def start(cls) -> _Process:
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-P",  # the working directory never shadows a module
            "-m",
            "quorepo.rpc.edge.imports.source",
            str(os.getpid()),
            level_of_workers(),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            cwd="/",
            env={name: os.environ[name] for name in _ENVIRONMENT if name in os.environ},
        )
        return cls(process)

    async def end(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            self.process.kill()
        await self.listening
        await self.process.wait()


class SpareProcesses:
    """A pool of idle child processes that later mirror runs reuse.

    Starting a process costs far more than polling a remote for changes.
    """

    def __init__(self) -> None:
        self._idle: deque[tuple[float, _Process]] = deque()  # since when; the oldest first

    def take(self) -> _Process | None:
        """Takes the most recently used idle process, so that surplus ones expire; else None."""
        while self._idle:
            if (spare := self._idle.pop()[1]).process.returncode is None:
                return spare
        return None

    def keep(self, spare: _Process) -> None:
        """Takes over a process that is idle."""
        self._idle.append((time.monotonic(), spare))

    async def end_idle(self, idle_s: float) -> None:
        """Ends the processes that have been idle for `idle_s`. The owner calls it now and then."""
        while self._idle and self._idle[0][0] <= time.monotonic() - idle_s:
            await self._idle.popleft()[1].end()


@contextlib.asynccontextmanager
async def source_process(
    source: Source,
    config: ImportsSection,
    proxy_url: str,
    outcome: str = "",
    spares: SpareProcesses | None = None,
) -> AsyncIterator[Ask]:
    """Runs `source.py` for the block, which may take `imports.timeout_s`. Raises as `fetch`.

    `outcome` ends the messages about the source's failures.
    """
    running = (spares and spares.take()) or await _Process.start()
    running.said.clear()
    try:
        async with asyncio.timeout(config.timeout_s):
            yield lambda request, on_progress: _converse(
                running, terms_of(source, config, proxy_url) | request, on_progress, outcome
            )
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
    while chunk := await process.stderr.read(65536):
        for line in chunk.decode("utf-8", "backslashreplace").splitlines():
            said.append(line[:_LINE_CHARACTERS_MAX])
            pass_on(log, "import process", said[-1], pid=process.pid)


def terms_of(source: Source, config: ImportsSection, proxy_url: str) -> dict[str, Any]:
    """Returns the source and the limits in the form that requests to it take."""
    return {
        "url": source.url,
        "authorization": source.authorization,
        "allow_http": config.allow_http,
        "allow_private": config.allow_private,
        "ca_file": "" if config.ca_file is None else str(config.ca_file),
        "proxy_url": proxy_url,
        "bytes_max": config.bytes_max,
        "redirects_max": config.redirects_max,
        "idle_timeout_s": config.idle_timeout_s,
        "memory_bytes_max": config.memory_bytes_max,
    }


async def _converse(
    running: _Process,
    request: dict[str, Any],
    on_progress: Callable[[int, int], None],
    outcome: str,
) -> dict[str, Any]:
    process, running.is_idle = running.process, False
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        process.stdin.write(encode_frame(request))
        await process.stdin.drain()
        found: dict[str, Any] = {}
        while True:
            frame = await _frame(process.stdout)
            if "error" in frame:
                running.is_idle = frame["error"] != "LimitExceeded" and "files" not in request
                raise error_of(frame, outcome)
            if "refs" in frame:
                found = frame
            elif "done" in frame:
                running.is_idle = True
                return found | frame
            else:
                on_progress(frame["received"], frame["objects"])
    except (asyncio.IncompleteReadError, OSError, ValueError, KeyError) as error:
        with contextlib.suppress(ProcessLookupError):
            process.kill()  # a process that sends no frames may continue
        raise _EndedError from error


async def _frame(stream: asyncio.StreamReader) -> dict[str, Any]:
    (size,) = FRAME_HEADER.unpack(await stream.readexactly(FRAME_HEADER.size))
    if size > FRAME_BYTES_MAX:
        raise ValueError(f"frame of {size} bytes")
    return decode_frame(await stream.readexactly(size))


def _fetched(found: dict[str, Any]) -> Fetched:
    object_format = ObjectFormat.from_name(found["object_format"])
    return Fetched(
        object_format=object_format,
        refs=[(bytes.fromhex(name), bytes.fromhex(oid)) for name, oid in found["refs"]],
        head=bytes.fromhex(found["head"]),
        head_id=bytes.fromhex(found["head_id"]) or None,
        objects=found["objects"],
        received=found["received"],
    )


def error_of(frame: dict[str, Any], outcome: str = "") -> QuorepoError:
    """Converts the result of `source_common.report` into an error."""
    message = frame["message"] + outcome
    if frame["error"] == "LimitExceeded":
        return LimitExceeded(message, limit=frame["limit"])
    if frame["error"] == "SourceNotAllowed":
        return SourceNotAllowed(
            message, next_step="use a public address, or ask the operator for imports.allow_private"
        )
    next_step = {
        "SourceDown": TRY_LATER,
        "ProxyFailed": "check the url, or ask the operator about the proxy",
    }.get(frame["error"], "check the url and the authorization")
    error = SourceFailed(message, next_step=next_step)
    error.status, error.wait_s = frame.get("status", 0), frame.get("wait_s", 0.0)
    error.serves_no_lfs = frame.get("serves_no_lfs", False)
    error.is_page = frame.get("is_page", False)
    return error
