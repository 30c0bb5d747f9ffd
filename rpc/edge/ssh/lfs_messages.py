"""Parses and encodes the pkt-line messages of `git-lfs-transfer`, the LFS protocol over SSH.

Each has a first line and arguments, then maybe a delimiter and a body, then a flush
(docs/proposals/ssh_adapter.md of git-lfs).
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from quorepo.rpc.edge.request.uploads import Incoming
from quorepo.storage.errors import InvalidArgument
from quorepo.storage.git.protocol.pktline import DELIM, FLUSH, Marker, Packet, PktLineReader, encode

_TEXT_BYTES_MAX = 1024 * 1024  # of one request: 10,000 files of a batch
_DATA_BYTES = 32 * 1024  # git-lfs's own packets; git's largest is a byte too long for this protocol


class Request(NamedTuple):
    """A request of git-lfs over SSH, without its body: `get-object OID`, `size=5`."""

    verb: str
    subject: str
    arguments: Mapping[str, str]


class Requests:
    """Parses the requests that git-lfs sends in one SSH session.

    Its methods raise InvalidArgument for malformed input, and Unavailable if the client stops
    sending in the middle of a message.
    """

    def __init__(self, incoming: Incoming) -> None:
        self._incoming = incoming
        self._reader = PktLineReader()
        self._is_inside = False  # the flush of the last request is still to come

    async def next(self) -> Request | None:
        """Returns the next request, or None when the client has closed its side.

        Waits without a limit: git-lfs keeps one session idle while its other sessions transfer
        files.
        """
        if not self._reader.pending_bytes:
            await self._incoming.wait()
            if not (piece := await self._incoming.read()):
                return None
            self._reader.feed(piece)
        self._is_inside = True
        first, *others = await self.lines() or [""]
        verb, _, subject = first.partition(" ")
        return Request(verb, subject, dict(line.partition("=")[::2] for line in others))

    async def lines(self) -> list[str]:
        """Reads the text lines up to the next delimiter or flush packet."""
        lines, size = [], 0
        while self._is_inside and isinstance(packet := await self._packet(), bytes):
            if (size := size + len(packet) + 4) > _TEXT_BYTES_MAX:
                raise InvalidArgument(f"a request of git-lfs exceeds {_TEXT_BYTES_MAX} bytes")
            lines.append(packet.removesuffix(b"\n").decode("utf-8", "surrogateescape"))
        return lines

    def __aiter__(self) -> Requests:
        return self

    async def __anext__(self) -> bytes:
        """The next bytes of the body."""
        while self._is_inside:
            if isinstance(packet := await self._packet(), bytes) and packet:
                return packet
        raise StopAsyncIteration

    async def skip_rest(self) -> None:
        """Discards the rest of the request: git-lfs reads no answer before it has sent it all."""
        async for _piece in self:
            pass

    async def _packet(self) -> Packet:
        while (packet := self._reader.next_packet()) is None:
            if not (piece := await self._incoming.read()):
                raise InvalidArgument("protocol error: the request is truncated")
            self._reader.feed(piece)
        self._is_inside = packet is not Marker.FLUSH
        return packet


def text(lines: Iterable[str]) -> bytes:
    """Encodes each line as a pkt-line."""
    return b"".join(encode(f"{line}\n".encode("utf-8", "backslashreplace")) for line in lines)


def data(piece: bytes | bytearray) -> bytes:
    """Encodes a chunk of an LFS file's content as pkt-lines."""
    view = memoryview(piece)  # so that the content is copied only once
    parts: list[bytes | memoryview] = []
    for start in range(0, len(view), _DATA_BYTES):
        payload = view[start : start + _DATA_BYTES]
        parts += (b"%04x" % (len(payload) + 4), payload)
    return b"".join(parts)


def answer(status: int, arguments: Iterable[str] = (), lines: Iterable[str] | None = None) -> bytes:
    """Encodes a response: its status and arguments, then any `lines` after a delimiter."""
    body = b"" if lines is None else DELIM + text(lines)
    return text([f"status {status}", *arguments]) + body + FLUSH
