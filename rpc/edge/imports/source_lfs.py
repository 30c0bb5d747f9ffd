"""Moves one batch of LFS files, in the process of an import (git-lfs's docs/api/batch.md).

It asks only the LFS API below the source's own URL. The links in the answer may lead anywhere, so
they pass the same address checks, and the import's credential stays with the source's origin. A
link may hold a secret, and no message shows it. The receiver checks each file's hash.
"""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, BinaryIO

import msgspec
import urllib3
from urllib3.exceptions import HTTPError, URLSchemeUnknown
from urllib3.util import parse_url

from quorepo.rpc.common.retry_after import retry_after_s
from quorepo.rpc.edge.imports.source_common import (
    AS_GIT_LFS,
    Failed,
    Tally,
    connections,
    failure_of,
    in_one_line,
    patient,
    refusal,
)
from quorepo.rpc.edge.imports.source_messages import (
    FindLackedLfs,
    LfsReason,
    LfsTransferred,
    ProgressReport,
    Terms,
    TransferLfs,
)

TYPE = "application/vnd.git-lfs+json"
_THREADS = 4
_STACK_BYTES = 1024 * 1024  # stacks count for imports.memory_bytes_max
_ANSWER_BYTES_MAX = 8 * 1024 * 1024
_PIECE_BYTES = 256 * 1024
_BUSY = (429, 502, 503, 504)
_GONE = (404, 410)
# LFS is unknown, switched off or over its quota there, so a retry would not help.
_NOT_SERVED = (*_GONE, 402, 403, 405, 406, 422, 501, 507, 509)

_own = threading.local()


class _Link(msgspec.Struct):
    href: str
    header: dict[str, str] | None = None


class _Problem(msgspec.Struct):
    code: int = 0
    message: Any = None  # an odd one must not spoil the whole answer


class _Actions(msgspec.Struct):
    download: _Link | None = None
    upload: _Link | None = None
    verify: _Link | None = None


class _Object(msgspec.Struct):
    oid: str
    actions: _Actions | None = None
    error: _Problem | None = None


class _Answer(msgspec.Struct):
    objects: list[_Object]


def transfer_files(
    terms: Terms, request: TransferLfs, send: Callable[[ProgressReport], None]
) -> LfsTransferred:
    """Downloads or uploads the request's LFS files.

    A download raises Failed only for a cause that the next batch would meet too. A link's request
    for a pause is part of the result, so that the files that came are kept. In an upload, any
    failure raises.
    """
    tally = Tally(sys.maxsize, send)
    batch = _Batch(terms, request, tally)
    threading.stack_size(_STACK_BYTES)
    threads = ThreadPoolExecutor(_THREADS)

    try:
        with batch.translating_errors():
            found = batch.ask(
                [{"oid": file.oid.hex(), "size": file.size} for file in request.files]
            )
            move = batch.put if request.is_upload else batch.get
            moved = threads.map(
                lambda file: move(found.get(file.oid.hex()), file.size, file.path), request.files
            )
            reasons = list(moved)  # waits for the threads
        return LfsTransferred(reasons, tally.received, batch.pause)
    finally:
        threads.shutdown(wait=False, cancel_futures=True)


def find_lacked(terms: Terms, request: FindLackedLfs) -> list[bytes]:
    """Returns the ids of the files that the server lacks. Raises Failed.

    It offers uploads, because some servers give a link for any download.
    """
    offer = TransferLfs([], is_mirror=True, is_upload=True)
    batch = _Batch(terms, offer, Tally(0, lambda _: None))
    with batch.translating_errors():
        found = batch.ask([{"oid": oid.hex(), "size": size} for oid, size in request.files])
    return [oid for oid, _ in request.files if not _is_stored(found.get(oid.hex()))]


def _is_stored(found: _Object | None) -> bool:
    """Returns whether the answer to an offered upload says that the server has the file."""
    return not (found is None or found.error or (found.actions and found.actions.upload))


class _Batch:
    """Sends one LFS batch request to another server, and transfers its files."""

    def __init__(self, terms: Terms, request: TransferLfs, tally: Tally) -> None:
        self._terms = terms
        self._request = request
        self._tally = tally
        self._lock = threading.Lock()  # of the tally, which writes frames
        self._url = batch_url(terms.url)
        self.host = str(parse_url(terms.url).host)
        self.pause: tuple[str, float] | None = None  # the words and the seconds

    @contextlib.contextmanager
    def translating_errors(self) -> Iterator[None]:
        """Raises Failed for an error of the network, of a link or of the server's answer."""
        try:
            yield
        except URLSchemeUnknown:
            raise Failed(
                "SourceNotAllowed", "an LFS link has a scheme that is not allowed"
            ) from None
        except msgspec.MsgspecError, ValueError, RecursionError:  # whose words may quote a link
            raise Failed("SourceFailed", f"the LFS answer of {self.host} is malformed") from None
        except (HTTPError, OSError) as error:
            raise failure_of(error, "the source's LFS server", self._terms.idle_timeout_s) from None

    def ask(self, objects: list[dict[str, Any]]) -> dict[str, _Object]:
        operation = "upload" if self._request.is_upload else "download"
        body = {"operation": operation, "transfers": ["basic"], "objects": objects}
        headers = {"Accept": TYPE, "Content-Type": TYPE}
        with self._open("POST", self._url, headers, msgspec.json.encode(body)) as response:
            status = response.status
            is_page = status == 200 and "text/html" in response.headers.get("Content-Type", "")
            if status != 200 or is_page:
                verb = "refuses" if status in (401, 403) else "serves no"
                is_outage = status >= 500 and status not in _NOT_SERVED
                words = "" if is_outage else f"{self.host} {verb} LFS there"
                failed = refusal(self._terms, response, self.host, words)
                if not retry_after_s(response.headers):
                    failed.serves_no_lfs = is_page or status in _NOT_SERVED
                raise failed
            return objects_of(response)

    def get(self, found: _Object | None, size: int, path: Path) -> LfsReason:
        """Downloads one file, unless the server has asked for a pause."""
        if self.pause:
            return LfsReason(self.pause[0])
        link = found and found.actions and found.actions.download
        if not link:
            problem = found.error if found and found.error else _Problem(404)
            verb = "lacks" if problem.code in _GONE else "refuses"
            is_lacked = bool(found and found.error) and problem.code in _GONE
            words = f"the source {verb} a file {self._describe(problem)}"
            return LfsReason(words, problem.code in _NOT_SERVED, is_lacked)
        with self._open("GET", link.href, link.header or {}) as response, open(path, "wb") as file:
            if response.status != 200:
                failed = self._link_refusal(response, "a download failed")
                if failed.wait_s:
                    self.pause = str(failed), failed.wait_s
                # A link's 403 may only mean that it has expired.
                is_gone = response.status in _GONE
                return LfsReason(str(failed), is_gone, is_gone)
            for piece in response.stream(_PIECE_BYTES):
                if file.tell() + len(piece) > size:
                    return LfsReason("the source sends more bytes than a pointer says")
                file.write(piece)
                with self._lock:
                    self._tally.add(len(piece))
        return LfsReason()

    def put(self, found: _Object | None, size: int, path: Path) -> LfsReason:
        """Uploads a file. No link means that the server has it already. Raises Failed."""
        if found is None or found.error:
            cause = self._describe(found.error) if found and found.error else "(no answer)"
            raise Failed("SourceFailed", f"{self.host} refuses an LFS file {cause}")
        actions = found.actions or _Actions()
        if actions.upload:
            asked = {"oid": found.oid, "size": size}
            with open(path, "rb") as file:
                is_sure = self._deliver(
                    "PUT", actions.upload, "application/octet-stream", file, size
                )
            if not (is_sure or _is_stored(self.ask([asked]).get(found.oid))):
                raise Failed("SourceFailed", f"{self.host} did not store an LFS file (409)")
            if actions.verify:
                body = msgspec.json.encode(asked)
                self._deliver("POST", actions.verify, TYPE, body, len(body))
        return LfsReason()

    def _describe(self, problem: _Problem) -> str:
        said = in_one_line(self._terms, str(problem.message or "").encode())
        return f"({problem.code}): {said}" if said else f"({problem.code})"

    def _deliver(
        self, method: str, link: _Link, kind: str, body: bytes | BinaryIO, size: int
    ) -> bool:
        """Sends a body. Returns False if only another batch can tell whether it was stored."""
        headers = {"content-type": kind, "accept": TYPE}
        headers |= {name.lower(): value for name, value in (link.header or {}).items()}
        headers.pop("transfer-encoding", None)  # Gitea asks for chunks, and takes a length too
        headers["content-length"] = str(size)
        with self._open(method, link.href, headers, body) as response:
            if (method, response.status) == ("PUT", 409):  # a slow quorepo begins its answer so
                response.read(_ANSWER_BYTES_MAX)  # keepalives, until the upload has ended
                return False
            if response.status // 100 != 2:
                raise self._link_refusal(response, "an LFS upload failed")
        return True

    def _link_refusal(self, response: urllib3.BaseHTTPResponse, words: str) -> Failed:
        """The failure without the server's words, which may quote the link."""
        return refusal(self._terms, response, self.host, words, may_quote=False)

    def _open(
        self, method: str, url: str, headers: dict[str, str], body: bytes | BinaryIO | None = None
    ) -> contextlib.closing[urllib3.BaseHTTPResponse]:
        """Sends a request, with the credential only if it goes to the source's origin.

        urllib3 drops `Authorization` when a redirect leaves the origin.
        """
        headers = link_headers(self._terms, url, headers)
        if not hasattr(_own, "connections"):
            _own.connections = connections(self._terms)
        if "user-agent" not in map(str.lower, headers):
            headers = headers | AS_GIT_LFS
        retries = patient(self._terms, _BUSY, is_mirror=self._request.is_mirror)
        response = _own.connections.request(
            method, url, headers=headers, body=body, retries=retries, preload_content=False
        )
        return contextlib.closing(response)


def link_headers(terms: Terms, url: str, headers: dict[str, str]) -> dict[str, str]:
    """Returns a link's headers, with the credential only if it leads to the source's origin."""
    credential = terms.authorization
    if credential and origin_of(url) != origin_of(terms.url):  # a source may echo it in a link
        return {name: value for name, value in headers.items() if credential not in value}
    if credential and "authorization" not in map(str.lower, headers):
        return {**headers, "Authorization": credential}
    return headers


def api_url(url: str) -> str:
    """Returns the URL of a repository's LFS API, as git-lfs derives it."""
    return url.rstrip("/").removesuffix(".git") + ".git/info/lfs"


def batch_url(url: str) -> str:
    """Returns the URL of a repository's batch API."""
    return f"{api_url(url)}/objects/batch"


def objects_of(response: urllib3.BaseHTTPResponse) -> dict[str, _Object]:
    """Reads the answer to a batch, by file id. Raises MsgspecError."""
    answer = msgspec.json.decode(response.read(_ANSWER_BYTES_MAX), type=_Answer)
    return {one.oid: one for one in answer.objects}


def origin_of(url: str) -> tuple[str | None, str | None, int]:
    """Returns a URL's origin, using the parser that also decides where the connection goes."""
    parts = parse_url(url)
    return parts.scheme, parts.host, parts.port or (443 if parts.scheme == "https" else 80)
