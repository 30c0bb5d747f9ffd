"""Downloads or uploads a batch of LFS files at another server (git-lfs's docs/api/batch.md).

It asks only the LFS API below the source's own URL. The links in the answer may lead anywhere, so
they pass the same address checks, and the import's credential stays with the source's origin. A
link may hold a secret, and no message shows it. The receiver checks each file's hash.

As in git-lfs, a batch goes in rounds: each asks for new links to the files that have failed so far.
A download continues where it was cut. An upload counts only if the server confirms it.
"""

import contextlib
import hashlib
import os
import re
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from io import BufferedRandom
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs

import msgspec
import urllib3
from urllib3.exceptions import HTTPError, URLSchemeUnknown
from urllib3.util import parse_url

from quorepo.rpc.common.retry_after import retry_after_s
from quorepo.rpc.features.imports.source_common import (
    AS_GIT_LFS,
    ByteCounter,
    RequestFailed,
    Retries,
    connections,
    failure_of,
    in_one_line,
    is_transient_status,
    refusal,
    report,
    send_request,
)
from quorepo.rpc.features.imports.source_messages import (
    FindMissingLfs,
    LfsReason,
    LfsTransferred,
    LocalLfsFile,
    ProgressReport,
    RemoteSettings,
    TransferLfs,
    api_url,
)

TYPE = "application/vnd.git-lfs+json"
_THREADS = 4
_STACK_BYTES = 1024 * 1024  # stacks count for imports.memory_bytes_max
_ANSWER_BYTES_MAX = 8 * 1024 * 1024
_PIECE_BYTES = 256 * 1024
_GONE = (404, 410)
_EXPIRED = (400, 401, 403, *_GONE)  # what various servers answer to an expired link
# LFS is unknown, switched off or over its quota there, so a retry would not help.
_NOT_SERVED = (*_GONE, 402, 403, 405, 406, 422, 501, 507, 509)
_NOT_ABOUT_RANGE = (401, 408, 429, 502, 503, 504)  # the whole file would get the same answer
_OF_ONE_ORIGIN = ("authorization", "cookie", "host", "proxy-authorization")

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
    authenticated: bool | None = None  # its links need no credential
    actions: _Actions | None = None
    links: _Actions | None = msgspec.field(default=None, name="_links")  # the former name
    error: _Problem | None = None

    @property
    def offered(self) -> _Actions:
        return self.actions or self.links or _Actions()


class _Answer(msgspec.Struct):
    objects: list[_Object]


class _Content:
    """A file as a request's body. Each request reads it from the start, also after a redirect."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def __iter__(self) -> Iterator[bytes]:
        with open(self._path, "rb") as content:
            while piece := content.read(_PIECE_BYTES):
                yield piece


class _LinkRefused(RequestFailed):
    """Raised for an HTTP status that may only mean that the link has expired, so a new link must be
    tried.
    """


class _FileRefused(RequestFailed):
    """Raised when a batch's answer has no download link for a file, or the content is wrong."""

    def __init__(self, reason: LfsReason) -> None:
        super().__init__("SourceFailed", reason.words)
        self.reason = reason


def transfer_files(
    settings: RemoteSettings, request: TransferLfs, send: Callable[[ProgressReport], None]
) -> LfsTransferred:
    """Downloads or uploads the request's LFS files.

    A download's failures are part of the result, so that the files that came are kept. An upload
    raises RequestFailed.
    """
    counter = ByteCounter(sys.maxsize, send)
    batch = _Batch(settings, request, counter)
    threading.stack_size(_STACK_BYTES)
    threads = ThreadPoolExecutor(_THREADS)

    failure = None
    try:
        batch.run(threads)
    except RequestFailed as failed:
        failure = failed
    finally:
        threads.shutdown(wait=False, cancel_futures=True)

    if request.is_upload and (failed_upload := failure or next(iter(batch.failed.values()), None)):
        raise failed_upload
    reasons = [_reason(batch.failed.get(file)) for file in request.files]
    return LfsTransferred(reasons, counter.received, report(settings, failure) if failure else None)


def _reason(failed: RequestFailed | None) -> LfsReason:
    if failed is None:
        return LfsReason()
    if isinstance(failed, _FileRefused):
        return failed.reason
    is_gone = isinstance(failed, _LinkRefused) and failed.status in _GONE
    return LfsReason(str(failed), is_gone, is_gone, failed.is_transient)


def find_missing_files(settings: RemoteSettings, request: FindMissingLfs) -> list[bytes]:
    """Returns the ids of the requested LFS files that the remote server lacks. Raises
    RequestFailed.

    It offers uploads, because some servers give a link for any download.
    """
    offer = TransferLfs([], is_mirror=True, is_upload=True)
    batch = _Batch(settings, offer, ByteCounter(0, lambda _: None))
    found = batch.ask(request.files)
    return [oid for oid, _ in request.files if not _is_stored(found.get(oid.hex()))]


def _is_stored(found: _Object | None) -> bool:
    """Returns whether the answer to an offered upload says that the server has the file."""
    return not (found is None or found.error or found.offered.upload)


def _check_outage(settings: RemoteSettings, found: _Object | None) -> None:
    """Raises a transient RequestFailed if a batch's answer reports an outage for this file."""
    if found and found.error and is_transient_status(found.error.code):
        words = f"{parse_url(settings.url).host} has a fault at an LFS file"
        code = max(found.error.code, 500)  # one file's 429 says nothing about the credential
        raise RequestFailed(
            "SourceDown", f"{words} {_describe(settings, found.error)}", status=code
        )


def _too_short() -> RequestFailed:
    words = "the source sends fewer bytes than a pointer says"
    return RequestFailed("SourceDown", words, status=200)


def _first_byte(response: urllib3.BaseHTTPResponse) -> int | None:
    """Returns the offset in the file of the answer to a range request; None if it is unusable."""
    stated = response.headers.get("Content-Range", "")
    if response.status == 200 and not stated:
        return 0
    is_encoded = response.headers.get("Content-Encoding", "identity") != "identity"
    first = re.match(r"bytes ([0-9]{1,19})-", stated)
    return int(first[1]) if first and response.status in (200, 206) and not is_encoded else None


def _is_page(response: urllib3.BaseHTTPResponse) -> bool:
    """Returns whether an unread response is a web page. Some buckets call an empty one HTML."""
    is_html = "text/html" in response.headers.get("Content-Type", "")
    return is_html and response.length_remaining != 0


def _describe(settings: RemoteSettings, problem: _Problem) -> str:
    said = in_one_line(settings, str(problem.message or "").encode())
    return f"({problem.code}): {said}" if said else f"({problem.code})"


class _Batch:
    """Sends LFS batch requests to another server, and transfers their files."""

    def __init__(
        self, settings: RemoteSettings, request: TransferLfs, counter: ByteCounter
    ) -> None:
        self._settings = settings
        self._request = request
        self._counter = counter
        self._lock = threading.Lock()  # of `_reached`, and the counter, which writes frames
        self._retries = Retries.of(settings, is_mirror=request.is_mirror, is_lfs=True)
        self._reached: Counter[LocalLfsFile] = Counter()  # the furthest offset of each download
        self._host = str(parse_url(settings.url).host)
        self._halt: RequestFailed | None = (
            None  # the rest of the round fails with it, without a request
        )
        self._challenged: set[str] = set()  # the starts of links that have asked for a credential
        # The last failure of each file that has not been transferred.
        self.failed = dict.fromkeys(
            request.files, RequestFailed("SourceFailed", "it was not tried")
        )

    def run(self, threads: ThreadPoolExecutor) -> None:
        """Transfers the files, and leaves the failures of single files in `failed`.

        Raises RequestFailed for a cause that the next batch would meet too.
        """
        pending = list(self.failed)
        retried = 0
        is_first = True
        while pending:
            has_progress = self._round(threads, pending)

            # Links may expire during other transfers, so only the refusal of a new one is final.
            # For the same reason, a round that makes progress uses up no retry.
            may_have_expired = is_first or has_progress
            retried = 0 if has_progress else retried
            is_first = False
            pending = [file for file in pending if self._may_pass(file, may_have_expired)]
            if not pending or retried == self._retries.count:
                break

            retry_after_s = max(self.failed[file].retry_after_s for file in pending)
            time.sleep(self._retries.pause_s(retried, retry_after_s))
            retried += 1

        has_none = len(self.failed) == len(set(self._request.files))
        for failed in self.failed.values():
            is_unreachable = failed.is_transient and not failed.status
            if failed.wait_s or (has_none and is_unreachable):
                raise failed

    def _may_pass(self, file: LocalLfsFile, may_have_expired: bool) -> bool:
        failed = self.failed.get(file)
        if isinstance(failed, _LinkRefused):
            return may_have_expired
        return failed is not None and self._retries.covers(failed)

    def _round(self, threads: ThreadPoolExecutor, files: list[LocalLfsFile]) -> bool:
        """Tries each file once with a new link. Returns whether any was transferred, or a download
        got further than before.
        """
        reached = self._reached.total()
        found = self.ask([(file.oid, file.size) for file in files])
        self._halt = None
        outcomes = list(threads.map(lambda one: self._try(found.get(one.oid.hex()), one), files))

        for file, failed in zip(files, outcomes, strict=True):
            if failed:
                self.failed[file] = failed
            else:
                del self.failed[file]

        for failed in filter(self._ends_batch, filter(None, outcomes)):
            raise failed
        return None in outcomes or self._reached.total() > reached

    def _ends_batch(self, failed: RequestFailed) -> bool:
        """Returns whether a file's failure is a long pause, or one like a forbidden address."""
        is_of_one_file = isinstance(failed, _FileRefused) or failed.status or failed.is_transient
        return failed.wait_s > self._retries.wait_s_max or not is_of_one_file

    def _try(self, found: _Object | None, file: LocalLfsFile) -> RequestFailed | None:
        if self._halt:
            return self._halt
        move = self._put if self._request.is_upload else self._get
        try:
            with self._translating_errors():
                _check_outage(self._settings, found)
                move(found, file)
        except RequestFailed as failed:
            # Each further file would wait as long, or count as one more failed login.
            if failed.wait_s or failed.is_timeout or failed.status == 401:
                self._halt = failed
            return failed
        return None

    @contextlib.contextmanager
    def _translating_errors(self) -> Iterator[None]:
        """Raises RequestFailed for an error of the network, of a link or of the server's answer."""
        try:
            yield
        except URLSchemeUnknown:
            raise RequestFailed(
                "SourceNotAllowed", "an LFS link has a scheme that is not allowed"
            ) from None
        except msgspec.MsgspecError, ValueError, RecursionError:  # whose message may quote a link
            raise RequestFailed(
                "SourceFailed", f"the LFS answer of {self._host} is malformed"
            ) from None
        except (HTTPError, OSError) as error:
            raise failure_of(
                error, "the source's LFS server", self._settings.idle_timeout_s
            ) from None

    def ask(self, files: Iterable[tuple[bytes, int]]) -> dict[str, _Object]:
        """Sends a batch request for these ids and sizes, with retries. Raises RequestFailed."""
        operation = "upload" if self._request.is_upload else "download"
        objects = [{"oid": oid.hex(), "size": size} for oid, size in files]
        body = {"operation": operation, "transfers": ["basic"], "objects": objects}
        return self._retries.run(lambda: self._ask_once(msgspec.json.encode(body)))

    def _ask_once(self, body: bytes) -> dict[str, _Object]:
        url = batch_url(self._settings.url)
        headers = _with_credential(self._settings, {"Accept": TYPE, "Content-Type": TYPE})
        with self._translating_errors(), self._open("POST", url, headers, body) as (_, response):
            status = response.status
            is_page = status == 200 and "text/html" in response.headers.get("Content-Type", "")
            if status != 200 or is_page:
                verb = "refuses" if status in (401, 403) else "serves no"
                words = "" if is_transient_status(status) else f"{self._host} {verb} LFS there"
                failed = refusal(self._settings, response, self._host, words)
                if not retry_after_s(response.headers):
                    failed.serves_no_lfs = is_page or status in _NOT_SERVED
                raise failed
            return objects_of(response)

    def _get(self, found: _Object | None, file: LocalLfsFile) -> None:
        """Downloads one file. Raises RequestFailed."""
        link = found and found.offered.download
        if not (found and link):
            problem = found.error if found and found.error else _Problem(404)
            verb = "lacks" if problem.code in _GONE else "refuses"
            is_lacked = bool(found and found.error) and problem.code in _GONE
            words = f"the source {verb} a file {_describe(self._settings, problem)}"
            raise _FileRefused(LfsReason(words, problem.code in _NOT_SERVED, is_lacked))

        file.path.touch()
        with open(file.path, "r+b") as target:
            if target.seek(0, os.SEEK_END) and self._resume(found, link, file, target):
                return

            headers = _own_headers(self._settings, link)
            with self._follow("GET", found, link, headers) as (_, response):
                if response.status != 200:
                    raise self._link_refusal(response, link, "a download failed")
                target.seek(0)  # without truncating, so that an earlier cut loses nothing
                self._receive(response, file, target)
            target.truncate()

    def _resume(
        self, found: _Object, link: _Link, file: LocalLfsFile, target: BufferedRandom
    ) -> bool:
        """Downloads what follows the end of `target`. Raises RequestFailed.

        Returns False if the server refuses the range or answers it wrongly, so that only a request
        for the whole file can help.
        """
        if (start := target.tell()) < file.size:
            headers = _own_headers(self._settings, link) | {"range": f"bytes={start}-"}
            with self._follow("GET", found, link, headers) as (_, response):
                if response.status in _NOT_ABOUT_RANGE:
                    raise self._link_refusal(response, link, "a download failed")
                if (first := _first_byte(response)) is None or first > start:
                    return False
                target.seek(first)
                try:
                    self._receive(response, file, target)
                except _FileRefused:
                    target.truncate(0)
                    return False
            if response.status == 206 and start < target.tell() < file.size:  # it limits a range
                raise _too_short()

        target.seek(0)
        if hashlib.file_digest(target, "sha256").digest() == file.oid:
            return True
        target.truncate(0)
        return False

    def _receive(
        self, response: urllib3.BaseHTTPResponse, file: LocalLfsFile, target: BufferedRandom
    ) -> None:
        """Writes a response's body to `target`. Raises RequestFailed."""
        # `read` would drop the last, incomplete piece before a cut.
        while piece := response.read1(_PIECE_BYTES):
            if target.tell() + len(piece) > file.size:
                raise _FileRefused(LfsReason("the source sends more bytes than a pointer says"))
            target.write(piece)
            with self._lock:
                self._counter.add(len(piece))
                self._reached[file] = max(self._reached[file], target.tell())

        # Without a length, the end of a lost connection looks like the end of the file.
        if target.tell() < file.size and response.length_remaining is None:
            raise _too_short()

    def _put(self, found: _Object | None, file: LocalLfsFile) -> None:
        """Uploads a file. No link means that the server already has it. Raises RequestFailed."""
        if found is None or found.error:
            cause = (
                _describe(self._settings, found.error) if found and found.error else "(no answer)"
            )
            raise RequestFailed("SourceFailed", f"{self._host} refuses an LFS file {cause}")
        upload, verify = found.offered.upload, found.offered.verify
        if not upload:
            return

        kind = "application/octet-stream"
        doubt = self._deliver("PUT", found, upload, kind, _Content(file.path), file.size)
        if verify:  # it has its own retries, because the next round may offer no action at all
            body = msgspec.json.encode({"oid": found.oid, "size": file.size})
            post = partial(self._deliver, "POST", found, verify, TYPE, body, len(body))
            doubt = self._retries.run(post) or doubt

        # Only now, because some servers list a file only once it is verified.
        if doubt and not _is_stored(self.ask([(file.oid, file.size)]).get(found.oid)):
            words = f"{self._host} did not store an LFS file ({doubt})"
            raise RequestFailed("SourceDown", words, status=409)

    def _deliver(
        self, method: str, found: _Object, link: _Link, kind: str, body: bytes | _Content, size: int
    ) -> str:
        """Sends a body. Returns "" if the server confirmed it, and else the reason for doubt: only
        another batch can then show whether it was stored.
        """
        headers = {"content-type": kind, "accept": TYPE}
        headers |= _own_headers(self._settings, link)
        headers.pop("transfer-encoding", None)  # Gitea asks for chunks, and takes a length too
        headers["content-length"] = str(size)
        request = self._follow(method, found, link, headers, body)
        with self._translating_errors(), request as (url, answer):
            if (method, answer.status) == ("PUT", 409):  # a slow quorepo begins its answer so
                answer.read(_ANSWER_BYTES_MAX)  # keepalives, until the upload has ended
                return "409"
            if answer.status // 100 != 2:
                raise self._link_refusal(answer, link, "an LFS upload failed")
            if url != link.href:
                return "its link redirects, perhaps to a sign-in page"
            return "its link leads to a web page" if _is_page(answer) else ""

    def _link_refusal(
        self, response: urllib3.BaseHTTPResponse, link: _Link, words: str
    ) -> RequestFailed:
        """Returns the failure without the server's message, which may quote the link."""
        settings = self._settings
        failed = refusal(settings, response, self._host, words, may_quote=False)
        if failed.status not in _EXPIRED or failed.wait_s:
            return failed

        message = str(failed)
        has_own = "authorization" in _own_headers(settings, link)
        if (
            failed.status == 401
            and settings.authorization
            and not (has_own or _is_home(settings, link))
        ):
            message += (
                f": its link leads to {parse_url(link.href).netloc}, "
                "and the credential goes only to the URL's own origin"
            )
        return _LinkRefused(failed.kind, message, status=failed.status)

    @contextlib.contextmanager
    def _follow(
        self,
        method: str,
        found: _Object,
        link: _Link,
        headers: dict[str, str],
        body: bytes | _Content | None = None,
    ) -> Iterator[tuple[str, urllib3.BaseHTTPResponse]]:
        """Sends a link's request. Like git-lfs, it adds the credential only where it was asked for.

        A bucket refuses a presigned link that comes with a credential.
        """
        settings, start = self._settings, link.href.partition(found.oid)[0]
        may_add = _may_add_credential(settings, found, link)
        is_api = link is found.offered.verify or _is_below_api(settings, link)

        if not (may_add and (is_api or start in self._challenged)):
            with self._open(method, link.href, headers, body) as (url, response):
                if not (may_add and response.status == 401):
                    yield url, response
                    return
            self._challenged.add(start)

        with self._open(method, link.href, _with_credential(settings, headers), body) as answer:
            yield answer

    @contextlib.contextmanager
    def _open(
        self, method: str, url: str, headers: dict[str, str], body: bytes | _Content | None = None
    ) -> Iterator[tuple[str, urllib3.BaseHTTPResponse]]:
        """Sends a request, and yields its last URL and response. As in git-lfs, no credential
        follows a redirect to another origin.
        """
        settings = self._settings
        if not hasattr(_own, "connections"):
            _own.connections = connections(settings)
        if "user-agent" not in headers:
            headers = headers | AS_GIT_LFS

        def headers_for(target: str) -> dict[str, str]:
            if same_origin(target, url):
                return headers
            kept = _without_echo(settings, headers)
            return {name: kept[name] for name in kept if name.lower() not in _OF_ONE_ORIGIN}

        last, response = send_request(_own.connections, settings, method, url, headers_for, body)
        with contextlib.closing(response):
            yield last, response


def download_actions(
    settings: RemoteSettings, found: Iterable[_Object]
) -> dict[bytes, dict[str, object]]:
    """Returns the forge's LFS download links and headers by file id, for a cache's client.

    Raises RequestFailed if the server reports an outage for a file.
    """
    actions: dict[bytes, dict[str, object]] = {}
    for one in found:
        _check_outage(settings, one)
        if link := one.offered.download:
            headers = _own_headers(settings, link)
            # The reader cannot answer a 401, so a link gets the credential unless it may be signed.
            is_unsigned = _is_below_api(settings, link) or not parse_url(link.href).query
            if is_unsigned and _may_add_credential(settings, one, link):
                headers = _with_credential(settings, headers)
            actions[bytes.fromhex(one.oid)] = {"href": link.href, "header": headers}
    return actions


def _own_headers(settings: RemoteSettings, link: _Link) -> dict[str, str]:
    """Returns a link's headers in lower case, without a credential echoed for another origin."""
    headers = {name.lower(): value for name, value in (link.header or {}).items()}
    return headers if _is_home(settings, link) else _without_echo(settings, headers)


def _without_echo(settings: RemoteSettings, headers: dict[str, str]) -> dict[str, str]:
    secret = settings.authorization
    return {name: value for name, value in headers.items() if not (secret and secret in value)}


def _may_add_credential(settings: RemoteSettings, found: _Object, link: _Link) -> bool:
    """Returns whether a link leads to the source's origin, and has no authorization of its own."""
    has_token = "token" in parse_qs(parse_url(link.href).query or "")
    has_own = found.authenticated or has_token or "authorization" in _own_headers(settings, link)
    return bool(settings.authorization) and _is_home(settings, link) and not has_own


def _with_credential(settings: RemoteSettings, headers: dict[str, str]) -> dict[str, str]:
    return (
        (headers | {"Authorization": settings.authorization}) if settings.authorization else headers
    )


def _is_home(settings: RemoteSettings, link: _Link) -> bool:
    return same_origin(link.href, settings.url)


def _is_below_api(settings: RemoteSettings, link: _Link) -> bool:
    return link.href.startswith(f"{api_url(settings.url)}/")


def batch_url(url: str) -> str:
    """Returns the URL of a repository's batch API."""
    return f"{api_url(url)}/objects/batch"


def objects_of(response: urllib3.BaseHTTPResponse) -> dict[str, _Object]:
    """Parses an LFS batch response into its entries by file id. Raises MsgspecError."""
    answer = msgspec.json.decode(response.read(_ANSWER_BYTES_MAX), type=_Answer)
    return {one.oid: one for one in answer.objects}


def same_origin(url: str, other: str) -> bool:
    """Returns whether two URLs have one scheme, host and port, as urllib3 parses them."""
    return _origin_of(url) == _origin_of(other)


def _origin_of(url: str) -> tuple[str | None, str | None, int]:
    parts = parse_url(url)
    return parts.scheme, parts.host, parts.port or (443 if parts.scheme == "https" else 80)
