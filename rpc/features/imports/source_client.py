"""A blocking client of git's smart HTTP (gitprotocol-http(5), gitprotocol-v2(5)).

Imports and mirrors run it in their memory-limited process, and caches in threads.
The server is not trusted: each answer is bounded, and a pack is verified elsewhere.
"""

import contextlib
import dataclasses
import re
import threading
from binascii import hexlify, unhexlify
from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from itertools import chain, islice
from urllib.parse import urlsplit

import msgspec
import urllib3
from urllib3.exceptions import HTTPError

from quorepo.rpc.features.imports import source_lfs
from quorepo.rpc.features.imports.source_common import (
    AS_GIT,
    AS_GIT_LFS,
    ByteCounter,
    RequestFailed,
    failure_of,
    in_one_line,
    refusal,
    send_request,
)
from quorepo.rpc.features.imports.source_messages import RemoteSettings
from quorepo.storage.errors import InvalidArgument, NotFound
from quorepo.storage.git.protocol.advertise import RefsView
from quorepo.storage.git.protocol.fetch_request import INFINITE_DEPTH
from quorepo.storage.git.protocol.pktline import DELIM, FLUSH, Marker, PktLineReader, encode
from quorepo.storage.objectformat import ObjectFormat

_Body = bytes | Iterator[bytes] | None

_UPLOAD_PACK = "git-upload-pack"
_LISTING_BYTES_MAX = 128 * 1024 * 1024  # 1.5 million refs
_PIECE_BYTES = 256 * 1024
_NAME = re.compile(rb"refs/[^\0- ]{1,4096}")
_PACK_OPTIONS = (b"thin-pack", b"ofs-delta", b"include-tag", b"no-progress")
_V0_OPTIONS = (b"multi_ack_detailed", b"multi_ack", b"side-band-64k")
_PACK_BAND = b"\1"


@dataclasses.dataclass(frozen=True, slots=True)
class Remote:
    """A repository's URL after redirects, with the capabilities that its server advertises."""

    url: str
    capabilities: dict[bytes, bytes]
    object_format: ObjectFormat
    is_moved: bool  # a redirect has led here
    advertised: list[bytes] | None = None  # the lines of refs, which protocol 0 sends unasked

    @property
    def is_v2(self) -> bool:
        """Whether the server speaks protocol 2."""
        return b"version 2" in self.capabilities


class SourceClient:
    """A smart HTTP client for one remote repository and one credential.

    Its methods raise what `convert` returns for a RequestFailed. A `counter` counts and limits the
    bytes of all responses.
    """

    def __init__(
        self,
        connections: urllib3.PoolManager,
        settings: RemoteSettings,
        counter: ByteCounter | None = None,
        service: str = _UPLOAD_PACK,
        convert: Callable[[RequestFailed], Exception] = lambda failed: failed,
    ) -> None:
        self._connections, self._settings, self._counter = connections, settings, counter
        self._host = urlsplit(settings.url).hostname or ""
        self._service, self._type = service, f"application/x-{service}-"
        self._convert = convert
        self.cancelled = threading.Event()

    def discover(self) -> Remote:
        """Gets the capabilities from info/refs, which also proves that the credential is valid."""
        home, query = self._settings.url.rstrip("/"), f"/info/refs?service={self._service}"
        with self.converting_errors():
            url, response = self._open_git(home + query, {}, is_v2=self._service == _UPLOAD_PACK)
            with response:
                lines = [line.rstrip(b"\n") for line in self._packets(response, _LISTING_BYTES_MAX)]
            if not url.endswith(query):
                raise ValueError("a redirect to no repository")
            words = lines = [line for line in lines if not line.startswith((b"#", b"version 1"))]
            if not (is_v2 := lines[:1] == [b"version 2"]) and lines:
                lines[0], _, joined = lines[0].partition(b"\0")
                words = joined.replace(b"symref=HEAD:", b"HEAD=").split()
            offers = {key: value for key, _, value in (word.partition(b"=") for word in words)}
            object_format = ObjectFormat.from_name(offers.get(b"object-format", b"sha1").decode())
        url = url.removesuffix(query)
        return Remote(url, offers, object_format, url != home, None if is_v2 else lines)

    def listing(
        self, remote: Remote, prefixes: Collection[bytes]
    ) -> tuple[bytes | None, dict[bytes, bytes]]:
        """Returns HEAD's branch, and the values of at least HEAD and the refs with these prefixes.

        The names are unchecked. `NAME^{}` has the peeled value of a tag. In protocol 0, the values
        are as old as `remote`.
        """
        with self.converting_errors():
            if remote.advertised is not None:
                return _parse_refs(remote.advertised, remote)
            arguments = [b"symrefs", b"peel"]
            if b"unborn" in remote.capabilities.get(b"ls-refs", b""):
                arguments.append(b"unborn")
            if b"" not in prefixes:
                arguments += [b"ref-prefix " + prefix for prefix in sorted({b"HEAD", *prefixes})]
            with self._post(remote, _command(remote, b"ls-refs", arguments)) as response:
                return _parse_refs(self._packets(response, _LISTING_BYTES_MAX), remote)

    def other_names(self, remote: Remote, known: tuple[bytes, ...], count_max: int) -> list[bytes]:
        """Lists at most `count_max` of the remote's ref names that have none of the prefixes
        `known`, without validating them, and discards the rest of the response.
        """

        def names_in(lines: Iterable[bytes]) -> list[bytes]:
            others = (line for line in lines if not line.partition(b" ")[2].startswith(known))
            return list(_parse_refs(islice(others, count_max), remote)[1])

        with self.converting_errors():
            if remote.advertised is not None:
                return names_in(remote.advertised)
            with self._post(remote, _command(remote, b"ls-refs", [])) as response:
                return names_in(self._packets(response, _LISTING_BYTES_MAX))

    def refs(self, remote: Remote, prefixes: Collection[bytes]) -> RefsView:
        """Lists the remote's refs, without names that are unsafe to send to our clients.

        HEAD's branch is among its refs.
        """
        head, values = self.listing(remote, prefixes)
        if head and b"HEAD" in values:
            values.setdefault(head, values.pop(b"HEAD"))
        names = sorted(n for n in values if _NAME.fullmatch(n) and not n.endswith(b"^{}"))
        rows = [(name, values[name], values.get(name + b"^{}")) for name in names]
        return RefsView(head, values.get(b"HEAD"), rows, remote.object_format)

    def fetch(
        self,
        remote: Remote,
        wants: Iterable[bytes],
        haves: Iterable[bytes],
        write: Callable[[bytes], object],
        options: Iterable[bytes] = _PACK_OPTIONS,
    ) -> None:
        """Fetches a pack, and passes its bytes to `write`.

        Raises NotFound if the server refuses a want.
        """
        has_pack, rest = False, [*_named(b"have", haves), b"done"]
        packets = self.exchange(remote, options, _named(b"want", wants), rest)
        with self.converting_errors(), contextlib.closing(packets):
            for packet in packets:
                if packet.startswith(_PACK_BAND):
                    has_pack |= len(packet) > 1
                    write(packet[1:])
            if not has_pack:
                raise RequestFailed("SourceFailed", f"{self._host} has sent no pack")

    def common(self, remote: Remote, tip: bytes, haves: Collection[bytes]) -> set[bytes]:
        """Returns those of the commits `haves` that the server acknowledges in a fetch negotiation.
        It may omit their ancestors.

        Older servers need a want. They get `tip`, which is a have too, so that the pack is empty.
        """
        if _waits_for_done(remote):
            answer = self.exchange(remote, [b"wait-for-done"], [], _named(b"have", haves))
        else:
            rest = _named(b"have", [*haves, tip]) + ([] if remote.is_v2 else [b"done"])
            answer = self.exchange(remote, [b"no-progress"], _named(b"want", [tip]), rest)
        # With `continue` or `ready`, protocol 0 also acknowledges what it lacks.
        return _among(answer, b"ACK %s" if remote.is_v2 else b"ACK %s common", haves)

    def deepened(
        self, remote: Remote, tip: bytes, shallow: Collection[bytes], *, is_relative: bool
    ) -> set[bytes]:
        """Asks the server which of the `shallow` boundary commits would get their parents in a
        fetch of `tip` with `--deepen` (if `is_relative`) or `--unshallow`.

        If the server cannot tell without sending their whole history, it returns all.
        """
        if not is_relative and _waits_for_done(remote):
            return self.common(remote, tip, shallow)
        if remote.is_v2:
            can_deepen = is_relative and b"shallow" in remote.capabilities.get(b"fetch", b"")
        else:
            can_deepen = (b"deepen-relative" if is_relative else b"shallow") in remote.capabilities
        if not can_deepen:
            return set(shallow)
        options, depth = ([b"deepen-relative"], 1) if is_relative else ([], INFINITE_DEPTH)
        wants = [*_named(b"want", [tip]), *_named(b"shallow", shallow), b"deepen %d" % depth]
        rest = [*_named(b"have", [tip, *shallow]), b"done"] if remote.is_v2 else []
        answer = self.exchange(remote, [b"thin-pack", b"no-progress", *options], wants, rest)
        return _among(answer, b"unshallow %s", shallow)

    def exchange(
        self, remote: Remote, options: Iterable[bytes], wants: list[bytes], haves: list[bytes]
    ) -> Generator[bytes]:
        """Sends an upload-pack request in the server's protocol, and yields the reply's packets."""
        if remote.is_v2:
            body = _command(remote, b"fetch", [*options, *wants, *haves])
        else:
            offered = [each for each in (*_V0_OPTIONS, *options) if each in remote.capabilities]
            first = b" ".join([wants[0], *offered, *_format_of(remote)])
            body = _lines([first, *wants[1:]]) + FLUSH + _lines(haves)
            body += FLUSH if haves and haves[-1] != b"done" else b""
        is_bare = bool(haves) and not (remote.is_v2 or b"side-band-64k" in remote.capabilities)
        with self.converting_errors(), self._post(remote, body) as response:
            limit = self._settings.bytes_max, "imports.bytes_max"
            yield from self._packets(response, *limit, has_bare_pack=is_bare)

    def lfs_files(self, files: Iterable[tuple[bytes, int]]) -> dict[bytes, dict[str, object]]:
        """Asks the server's LFS batch API for these (id, size) files, and returns the download link
        and headers of each that it would send, by id.

        It raises if the server reports an outage for any file, which must not be mistaken for a
        missing file.
        """
        objects = [{"oid": oid.hex(), "size": size} for oid, size in files]
        body = {"operation": "download", "transfers": ["basic"], "objects": objects}
        headers = {**AS_GIT_LFS, "Accept": source_lfs.TYPE, "Content-Type": source_lfs.TYPE}
        url = source_lfs.batch_url(self._settings.url)
        with (
            self.converting_errors(),
            self._open(url, headers, msgspec.json.encode(body))[1] as response,
        ):
            found = source_lfs.objects_of(response).values()
            return source_lfs.download_actions(self._settings, found)

    def _post(self, remote: Remote, body: bytes) -> urllib3.BaseHTTPResponse:
        return self.post(remote.url, body, len(body), is_v2=remote.is_v2)

    def post(
        self, url: str, body: bytes | Iterator[bytes], size: int, *, is_v2: bool = False
    ) -> urllib3.BaseHTTPResponse:
        """POSTs a body to the repository's upload-pack or receive-pack service.

        Use the answer within `converting_errors`.
        """
        headers = {"Content-Type": f"{self._type}request", "Accept": f"{self._type}result"}
        headers["Content-Length"] = str(size)
        return self._open_git(f"{url}/{self._service}", headers, body, is_v2=is_v2)[1]

    def _open_git(
        self, url: str, headers: dict[str, str], body: _Body = None, *, is_v2: bool
    ) -> tuple[str, urllib3.BaseHTTPResponse]:
        version = {"Git-Protocol": "version=2"} if is_v2 else {}
        url, response = self._open(url, AS_GIT | version | headers, body)
        if not response.headers.get("Content-Type", "").startswith(self._type):
            response.close()  # a maintenance page says nothing about the credential
            raise RequestFailed(
                "SourceFailed", f"{self._host} speaks no smart HTTP there", is_page=True
            )
        return url, response

    def _open(
        self, url: str, headers: dict[str, str], body: _Body = None
    ) -> tuple[str, urllib3.BaseHTTPResponse]:
        """Follows redirects, and returns the last URL with its response of status 200.

        The credential goes only to the origin of the repository's own URL. Raises RequestFailed.
        """
        settings = self._settings
        credential = settings.authorization

        def headers_for(url: str) -> dict[str, str]:
            may_have = credential and source_lfs.same_origin(url, settings.url)
            return headers | ({"Authorization": credential} if may_have else {})

        method = "POST" if body else "GET"
        url, response = send_request(self._connections, settings, method, url, headers_for, body)
        if response.status == 200:
            return url, response

        with response:
            is_withheld = credential and not source_lfs.same_origin(url, settings.url)
            if response.status == 401 and is_withheld:  # so it was not rejected
                words = (
                    f"{self._host} redirects to {urlsplit(url).hostname}, which asks for an "
                    "authorization (401); the credential goes only to the URL's own origin"
                )
                raise RequestFailed("SourceFailed", words, status=403)
            raise self._refusal(response, urlsplit(url).hostname or "")

    def _refusal(self, response: urllib3.BaseHTTPResponse, host: str) -> RequestFailed:
        verb = "refuses the" if self._settings.authorization else "asks for an"
        known = {401: f"{verb} authorization", 404: "has no git repository there"}
        if self._service != _UPLOAD_PACK:
            known |= {403: "refuses the push", 413: "takes no push of this size"}
        words = known.get(response.status, "")
        return refusal(self._settings, response, host, words and f"{host} {words}")

    def _pieces(
        self, response: urllib3.BaseHTTPResponse, bytes_max: int, limit: str
    ) -> Iterator[bytes]:
        size = 0
        while not self.cancelled.is_set() and (piece := response.read1(_PIECE_BYTES)):
            if self._counter:
                self._counter.add(len(piece))
            elif (size := size + len(piece)) > bytes_max:
                words = f"{self._host} sent more than {bytes_max} bytes ({limit})"
                raise RequestFailed("LimitExceeded", words, limit)
            yield piece

    def _packets(
        self,
        response: urllib3.BaseHTTPResponse,
        bytes_max: int,
        limit: str = "the size of a listing",
        *,
        has_bare_pack: bool = False,
    ) -> Iterator[bytes]:
        """Yields the data packets of a response. Raises if it reports an error, or is truncated.

        A pack from a server without side-band is yielded as if it had its band.
        """
        reader, is_whole, is_header = PktLineReader(), False, False
        pieces = self._pieces(response, bytes_max, limit)
        for piece in pieces:
            reader.feed(piece)
            while True:
                if has_bare_pack and reader.is_at_pack:
                    yield from (_PACK_BAND + each for each in chain([reader.take_rest()], pieces))
                    return
                if (packet := reader.next_packet()) is None:
                    break
                is_whole = packet is Marker.FLUSH and not is_header
                # The header has a flush of its own.
                is_header = isinstance(packet, bytes) and packet.startswith(b"# service=")
                if isinstance(packet, Marker):
                    continue
                if packet.startswith((b"ERR ", b"\3")):
                    said = in_one_line(self._settings, packet.removeprefix(b"ERR "))
                    if "not our ref" in said:
                        raise NotFound(said)
                    raise RequestFailed("SourceFailed", f"{self._host} says: {said}", status=200)
                yield packet
        if reader.pending_bytes or not is_whole:
            raise RequestFailed(
                "SourceDown", f"{self._host} closed the connection before its answer ended"
            )

    @contextlib.contextmanager
    def converting_errors(self) -> Iterator[None]:
        """Converts network, parsing and `RequestFailed` errors in the `with` block into the
        exception that this client's `convert` function returns for a `RequestFailed`.
        """
        try:
            yield
        except RequestFailed as error:
            failed = error
        except (HTTPError, OSError) as error:
            failed = failure_of(error, self._host, self._settings.idle_timeout_s)
        except InvalidArgument, ValueError, msgspec.MsgspecError, RecursionError:
            failed = RequestFailed("SourceFailed", f"the answer of {self._host} is malformed")
        else:
            return
        raise self._convert(failed)


def _waits_for_done(remote: Remote) -> bool:
    return b"wait-for-done" in remote.capabilities.get(b"fetch", b"")


def _among(answer: Iterable[bytes], form: bytes, oids: Iterable[bytes]) -> set[bytes]:
    """Returns the objects for which the answer has a line of this form."""
    lines = {form % hexlify(oid): oid for oid in oids}
    return {oid for packet in answer if (oid := lines.get(packet.rstrip(b"\n")))}


def _named(word: bytes, oids: Iterable[bytes]) -> list[bytes]:
    return [word + b" " + hexlify(oid) for oid in oids]


def _lines(lines: Iterable[bytes]) -> bytes:
    return b"".join(encode(line + b"\n") for line in lines)


def _format_of(remote: Remote) -> list[bytes]:
    name = remote.capabilities.get(b"object-format")
    return [b"object-format=" + name] if name else []


def _command(remote: Remote, name: bytes, arguments: Iterable[bytes]) -> bytes:
    return _lines([b"command=" + name, *_format_of(remote)]) + DELIM + _lines(arguments) + FLUSH


def _parse_refs(lines: Iterable[bytes], remote: Remote) -> tuple[bytes | None, dict[bytes, bytes]]:
    """Parses a listing of either protocol. Raises ValueError."""
    values: dict[bytes, bytes] = {}
    head = remote.capabilities.get(b"HEAD")
    for line in lines:
        value, name, *attributes = line.split(None, -1 if remote.is_v2 else 1)
        if value not in (b"unborn", b"shallow"):
            values[name] = unhexlify(value)
        for key, _, more in (each.partition(b":") for each in attributes):
            if key == b"peeled":
                values[name + b"^{}"] = unhexlify(more)
            elif key == b"symref-target" and name == b"HEAD":
                head = more
    is_sound = set(map(len, values.values())) <= {remote.object_format.hash_bytes}
    if not is_sound or (head and not _NAME.fullmatch(head)):
        raise ValueError("a bad id or name")
    return head, values
