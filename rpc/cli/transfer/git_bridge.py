"""git's stateful protocol on two pipes, as calls of TransferService.

Owns where one request ends: git waits for its answer there. Must not know click, or which node
answers. Fetches speak protocol 2 only, whose requests are independent; a push is one request.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any, BinaryIO

from quorepo.rpc.common.stateful import Sections, look_at
from quorepo.storage.git.pktline import FLUSH
from quorepo.v1 import transfer_pb2

_CHUNK_BYTES = 256 * 1024
_REQUEST_BYTES_MAX = 64 * 1024 * 1024  # of commands and haves; git's own are far below

Call = Callable[[Iterator[Any]], Iterable[Any]]
Read = Callable[[], bytes]  # what git wrote, as soon as there is some; b"" at the end
_Message = type[transfer_pb2.UploadPackRequest] | type[transfer_pb2.ReceivePackRequest]


class CutOff(Exception):
    """git's own end of the conversation, or the node's, came too early."""


class _Input:
    """What git writes: packets, and then raw bytes."""

    def __init__(self, read: Read) -> None:
        self._read = read
        self._sections = Sections(_REQUEST_BYTES_MAX)

    def section(self) -> bytes:
        """Everything up to a flush, with it; b"" at the end of the input.

        Raises:
            CutOff: the input ends in between.
            InvalidArgument: it is too long, or no pkt-line.
        """
        while (section := self._sections.take()) is None:
            if not (piece := self._read()):
                if self._sections.is_begun:
                    raise CutOff("git broke off inside a request")
                return b""
            self._sections.feed(piece)
        return section

    def rest(self) -> Iterator[bytes]:
        """Everything up to the end of the input."""
        piece = self._sections.take_rest()
        while piece or (piece := self._read()):
            yield piece
            piece = b""


def fetch(call: Call, repository: str, version: str, read: Read, out: BinaryIO) -> None:
    """Serves a fetch until git ends it.

    Args:
        call: UploadPack of a node.
        version: GIT_PROTOCOL, with "version=2".

    Raises:
        CutOff, grpc.RpcError
    """
    message = transfer_pb2.UploadPackRequest
    given = transfer_pb2.TransferHeader(repository=repository, git_protocol=version)
    git = _Input(read)
    _copy(call(_advertisement(message, given)), out)
    while request := git.section():
        if request != FLUSH:  # git ends with one
            _copy(call(_request(message, given, [request])), out)


def push(call: Call, repository: str, read: Read, out: BinaryIO) -> bool:
    """Serves a push.

    Args:
        call: ReceivePack of a node.

    Returns:
        False: git had nothing to push.

    Raises:
        CutOff, grpc.RpcError
    """
    message = transfer_pb2.ReceivePackRequest
    given = transfer_pb2.TransferHeader(repository=repository)
    git = _Input(read)
    _copy(call(_advertisement(message, given)), out)
    commands = git.section()
    if commands in (b"", FLUSH):
        return False
    _copy(call(_request(message, given, _push_body(git, commands))), out)
    return True


def _push_body(git: _Input, commands: bytes) -> Iterator[bytes]:
    yield commands
    announced = look_at(commands)
    if announced.has_options:
        yield git.section()
    if announced.creates:
        yield from git.rest()


def _advertisement(message: _Message, given: transfer_pb2.TransferHeader) -> Iterator[Any]:
    header = transfer_pb2.TransferHeader()
    header.CopyFrom(given)
    header.advertise = True
    yield message(header=header)


def _request(
    message: _Message, header: transfer_pb2.TransferHeader, pieces: Iterable[bytes]
) -> Iterator[Any]:
    yield message(header=header)
    digest = hashlib.sha256()
    for piece in pieces:
        digest.update(piece)
        for start in range(0, len(piece), _CHUNK_BYTES):
            yield message(chunk=piece[start : start + _CHUNK_BYTES])
    yield message(sha256=digest.digest())


def _copy(answer: Iterable[Any], out: BinaryIO) -> None:
    digest = hashlib.sha256()
    for part in answer:
        if part.WhichOneof("part") == "trailer":
            if part.trailer.sha256 != digest.digest():
                raise CutOff("the node's answer was damaged on its way")
            return
        digest.update(part.chunk)
        out.write(part.chunk)
        out.flush()
    raise CutOff("the node's answer was cut off")
