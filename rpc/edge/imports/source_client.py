"""A blocking client of git's smart HTTP, for caches (gitprotocol-http(5), gitprotocol-v2(5)).

The server is not trusted: each answer is bounded, and a pack is verified elsewhere.
"""

from __future__ import annotations

import contextlib
import dataclasses
import re
import threading
from binascii import hexlify, unhexlify
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any
from urllib.parse import urljoin, urlsplit

import msgspec
import urllib3
from urllib3.exceptions import HTTPError

from quorepo.rpc.edge.imports import source_lfs
from quorepo.rpc.edge.imports.fetching import error_of
from quorepo.rpc.edge.imports.source_common import (
    AS_GIT,
    AS_GIT_LFS,
    Failed,
    failure_of,
    in_one_line,
    refusal,
    report,
)
from quorepo.storage.errors import InvalidArgument, NotFound
from quorepo.storage.git.advertise import RefsView
from quorepo.storage.git.pktline import DELIM, FLUSH, Marker, PktLineReader, encode
from quorepo.storage.objectformat import ObjectFormat

_DISCOVERY = "/info/refs?service=git-upload-pack"
_TYPE = "application/x-git-upload-pack-"
_LISTING_BYTES_MAX = 128 * 1024 * 1024  # 1.5 million refs
_PIECE_BYTES = 256 * 1024
_NAME = re.compile(rb"refs/[^\0- ]{1,4096}")
_PACK_OPTIONS = (b"thin-pack", b"ofs-delta", b"include-tag", b"no-progress")
_V0_OPTIONS = (b"multi_ack_detailed", b"multi_ack", b"side-band-64k", *_PACK_OPTIONS)


@dataclasses.dataclass(frozen=True, slots=True)
class Remote:
    """A repository's URL after redirects, with the capabilities that its server advertises."""

    url: str
    capabilities: dict[bytes, bytes]
    object_format: ObjectFormat
    is_moved: bool  # a redirect has led here

    @property
    def is_v2(self) -> bool:
        """Whether the server speaks protocol 2."""
        return b"version 2" in self.capabilities


class SourceClient:
    """Asks one repository with one credential. `terms` come from `fetching.terms_of`.

    Its methods raise SourceFailed, SourceNotAllowed and LimitExceeded.
    """

    def __init__(self, connections: urllib3.PoolManager, terms: dict[str, Any]) -> None:
        self._connections, self._terms = connections, terms
        self._host = urlsplit(terms["url"]).hostname or ""
        self.cancelled = threading.Event()

    def discover(self) -> Remote:
        """Gets the capabilities, which proves that the credential may read the repository."""
        with self._translated():
            return self._advertisement()[0]

    def refs(self, remote: Remote, prefixes: Collection[bytes]) -> RefsView:
        """Lists at least HEAD and the refs with these prefixes."""
        with self._translated():
            if not remote.is_v2:
                remote, lines = self._advertisement()
                return _refs_of(lines, remote)
            arguments = [b"symrefs", b"peel"]
            if b"unborn" in remote.capabilities.get(b"ls-refs", b""):
                arguments.append(b"unborn")
            if b"" not in prefixes:
                arguments += [b"ref-prefix " + prefix for prefix in sorted({b"HEAD", *prefixes})]
            with self._post(remote, _command(remote, b"ls-refs", arguments)) as response:
                return _refs_of(self._packets(response, _LISTING_BYTES_MAX), remote)

    def fetch(
        self,
        remote: Remote,
        wants: Iterable[bytes],
        haves: Iterable[bytes],
        write: Callable[[bytes], object],
    ) -> None:
        """Passes a thin pack to `write`. Raises NotFound if the server refuses a want."""
        wanted = [b"want " + hexlify(oid) for oid in wants]
        rest = [*(b"have " + hexlify(oid) for oid in haves), b"done"]
        if remote.is_v2:
            body = _command(remote, b"fetch", [*_PACK_OPTIONS, *wanted, *rest])
        else:
            options = [each for each in _V0_OPTIONS if each in remote.capabilities]
            wanted[0] = b" ".join([wanted[0], *options, *_format_of(remote)])
            body = _lines(wanted) + FLUSH + _lines(rest)
        has_pack = False
        with self._translated(), self._post(remote, body) as response:
            for packet in self._packets(response, self._terms["bytes_max"], "imports.bytes_max"):
                if packet.startswith(b"\1"):
                    has_pack |= len(packet) > 1
                    write(packet[1:])
            if not has_pack:
                raise Failed("SourceFailed", f"{self._host} has sent no pack")

    def lfs_files(self, files: Iterable[tuple[bytes, int]]) -> set[bytes]:
        """Returns the ids of those LFS files that the server would send."""
        objects = [{"oid": oid.hex(), "size": size} for oid, size in files]
        body = {"operation": "download", "transfers": ["basic"], "objects": objects}
        headers = {**AS_GIT_LFS, "Accept": source_lfs.TYPE, "Content-Type": source_lfs.TYPE}
        url = source_lfs.batch_url(self._terms["url"])
        with self._translated(), self._open(url, headers, msgspec.json.encode(body))[1] as response:
            found = source_lfs.objects_of(response).values()
            return {bytes.fromhex(one.oid) for one in found if one.actions and one.actions.download}

    def _advertisement(self) -> tuple[Remote, list[bytes]]:
        headers = {**AS_GIT, "Git-Protocol": "version=2"}
        url, response = self._open(self._terms["url"] + _DISCOVERY, headers)
        with response:
            lines = [line.rstrip(b"\n") for line in self._packets(response, _LISTING_BYTES_MAX)]
        words = lines = [line for line in lines if not line.startswith((b"#", b"version 1"))]
        if lines and lines[0] != b"version 2":
            lines[0], _, joined = lines[0].partition(b"\0")
            words = joined.replace(b"symref=HEAD:", b"HEAD=").split()
        capabilities = {key: value for key, _, value in (word.partition(b"=") for word in words)}
        object_format = ObjectFormat.from_name(capabilities.get(b"object-format", b"sha1").decode())
        url = url.removesuffix(_DISCOVERY)
        return Remote(url, capabilities, object_format, url != self._terms["url"]), lines

    def _post(self, remote: Remote, body: bytes) -> urllib3.BaseHTTPResponse:
        headers = {**AS_GIT, "Content-Type": f"{_TYPE}request", "Accept": f"{_TYPE}result"}
        if remote.is_v2:
            headers["Git-Protocol"] = "version=2"
        return self._open(f"{remote.url}/git-upload-pack", headers, body)[1]

    def _open(
        self, url: str, headers: dict[str, str], body: bytes | None = None
    ) -> tuple[str, urllib3.BaseHTTPResponse]:
        """Follows redirects, and returns the last URL with its answer of status 200."""
        terms, credential = self._terms, self._terms["authorization"]
        for _ in range(terms["redirects_max"] + 1):
            is_home = source_lfs.origin_of(url) == source_lfs.origin_of(terms["url"])
            response = self._connections.request(
                "POST" if body else "GET",
                url,
                body,
                headers=headers | ({"Authorization": credential} if credential and is_home else {}),
                redirect=False,
                preload_content=False,
            )
            if response.status == 200:
                return url, response
            with response:
                if not (location := response.get_redirect_location()):
                    raise refusal(terms, response, self._host)
            url = urljoin(url, location)
        words = f"{self._host} redirects more often than imports.redirects_max allows"
        raise Failed("LimitExceeded", words, "imports.redirects_max")

    def _packets(
        self,
        response: urllib3.BaseHTTPResponse,
        bytes_max: int,
        limit: str = "the size of a listing",
    ) -> Iterator[bytes]:
        """Yields the data packets of an answer. Raises if it reports an error, or is cut off."""
        if not response.headers.get("Content-Type", "").startswith(_TYPE):  # such as a login page
            raise Failed("SourceFailed", f"{self._host} speaks no smart HTTP there", status=401)
        reader, is_whole, is_header, size = PktLineReader(), False, False, 0
        while not self.cancelled.is_set() and (piece := response.read1(_PIECE_BYTES)):
            if (size := size + len(piece)) > bytes_max:
                words = f"{self._host} sent more than {bytes_max} bytes ({limit})"
                raise Failed("LimitExceeded", words, limit)
            reader.feed(piece)
            while (packet := reader.next_packet()) is not None:
                is_whole = packet is Marker.FLUSH and not is_header
                is_header = packet == b"# service=git-upload-pack\n"  # it has a flush of its own
                if isinstance(packet, Marker):
                    continue
                if packet.startswith((b"ERR ", b"\3")):
                    said = in_one_line(self._terms, packet.removeprefix(b"ERR "))
                    if "not our ref" in said:
                        raise NotFound(said)
                    raise Failed("SourceFailed", f"{self._host} says: {said}", status=200)
                yield packet
        if reader.pending_bytes or not is_whole:
            raise Failed("SourceDown", f"{self._host} closed the connection within its answer")

    @contextlib.contextmanager
    def _translated(self) -> Iterator[None]:
        try:
            yield
        except Failed as error:
            failed = error
        except (HTTPError, OSError) as error:
            failed = failure_of(error, self._host, self._terms["idle_timeout_s"])
        except (InvalidArgument, ValueError, msgspec.MsgspecError, RecursionError):
            failed = Failed("SourceFailed", f"the answer of {self._host} is malformed")
        else:
            return
        raise error_of(report(self._terms, failed))


def _lines(lines: Iterable[bytes]) -> bytes:
    return b"".join(encode(line + b"\n") for line in lines)


def _format_of(remote: Remote) -> list[bytes]:
    name = remote.capabilities.get(b"object-format")
    return [b"object-format=" + name] if name else []


def _command(remote: Remote, name: bytes, arguments: Iterable[bytes]) -> bytes:
    return _lines([b"command=" + name, *_format_of(remote)]) + DELIM + _lines(arguments) + FLUSH


def _refs_of(lines: Iterable[bytes], remote: Remote) -> RefsView:
    """Parses a listing of either protocol. HEAD's branch is among the refs. Raises ValueError."""
    values: dict[bytes, bytes] = {}
    head = remote.capabilities.get(b"HEAD")
    for line in lines:
        value, name, *attributes = line.split()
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
    if head and b"HEAD" in values:
        values.setdefault(head, values.pop(b"HEAD"))
    names = sorted(name for name in values if _NAME.fullmatch(name) and not name.endswith(b"^{}"))
    rows = [(name, values[name], values.get(name + b"^{}")) for name in names]
    return RefsView(head, values.get(b"HEAD"), rows, remote.object_format)
