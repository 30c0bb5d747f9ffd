"""Encodes the messages between a process and its children: four bytes of length, then JSON.

The receiver names the type that it expects.
"""

import functools
import os
import struct
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import IO, Any, Final, get_args

import msgspec
from msgspec import Raw, Struct

FRAME_BYTES_MAX: Final = 256 * 1024 * 1024  # a request with a million ids of tips has up to 50 MB
FRAME_HEADER: Final = struct.Struct(">L")

_ENCODER = msgspec.json.Encoder(enc_hook=os.fsencode)
_PIECE_ITEMS = 1000  # of a list; a tenth of a millisecond if they are ids


def encode(message: object) -> bytes:
    """Encodes a message as JSON: numbers in filters and commits can exceed MessagePack's 64
    bits."""
    return _ENCODER.encode(message)


def encode_in_child(message: object) -> Raw:
    """Encodes a message as JSON in a process with a memory limit, such as a worker. Raises
    MemoryError.

    msgspec 0.23 crashes the process if it cannot grow its own buffer, so it gets ours.
    """
    buffer = bytearray()
    _ENCODER.encode_into(message, buffer)
    return Raw(buffer)


def encode_in_pieces(value: Any) -> Iterator[bytes]:
    """Encodes a value as JSON in pieces, splitting long lists so that an event loop can run in
    between.

    A thread would not help: the encoder holds the interpreter lock until it is done.
    """
    if not _is_long(value):
        yield encode(value)
    elif isinstance(value, list | tuple):
        for start in range(0, len(value), _PIECE_ITEMS):
            yield (b"," if start else b"[") + encode(value[start : start + _PIECE_ITEMS])[1:-1]
        yield b"]"
    else:
        for place, (name, item) in enumerate(_members(value).items()):
            yield (b"," if place else b"{") + encode(name) + b":"
            yield from encode_in_pieces(item)
        yield b"}"


def _is_long(value: object) -> bool:
    if isinstance(value, list | tuple):
        return len(value) > _PIECE_ITEMS
    return any(map(_is_long, _members(value).values()))


def _members(value: Any) -> dict[str, Any]:
    if isinstance(value, Struct):
        config = value.__struct_config__
        tag = {config.tag_field: config.tag} if config.tag_field else {}
        return tag | msgspec.structs.asdict(value)
    return {f.name: getattr(value, f.name) for f in fields(value)} if is_dataclass(value) else {}


def decode(body: bytes | Raw, kind: Any) -> Any:
    """Decodes a value of the type `kind`. Raises msgspec.DecodeError."""
    return _decoder(kind).decode(body)


@functools.cache
def _decoder(kind: Any) -> msgspec.json.Decoder[Any]:
    return msgspec.json.Decoder(kind, dec_hook=_decode_path)


def _decode_path(kind: type, value: object) -> Path:
    if kind is not Path:
        raise NotImplementedError(f"a message cannot hold {kind}")
    return Path(os.fsdecode(msgspec.convert(value, bytes)))


@functools.cache
def result_type(request: Any) -> Any:
    """Returns the result type `T` of a request class that is declared as `class
    Request(Base[T])`.
    """
    (result,) = get_args(request.__orig_bases__[0])
    return result


def valid_text(value: object) -> str:
    """Converts a value to valid Unicode. An error may quote a file name that is not UTF-8."""
    return str(value).encode("utf-8", "backslashreplace").decode()


def framed(*body: bytes) -> list[bytes]:
    """Returns a frame as a list: the length header, then the pieces of the body. Raises ValueError
    when the body is too long.
    """
    size = sum(map(len, body))
    if size > FRAME_BYTES_MAX:
        raise ValueError(f"a frame of {size} bytes exceeds {FRAME_BYTES_MAX}")
    return [FRAME_HEADER.pack(size), *body]


def body_size(header: bytes) -> int:
    """Returns the length in a frame's header. Raises ValueError when the body is too long."""
    size: int = FRAME_HEADER.unpack(header)[0]
    if size > FRAME_BYTES_MAX:
        raise ValueError(f"a frame of {size} bytes exceeds {FRAME_BYTES_MAX}")
    return size


def read_body(file: IO[bytes]) -> bytes | None:
    """Reads the body of the next frame; returns None at the end of the stream, even in the middle
    of a frame.
    """
    header = file.read(FRAME_HEADER.size)
    if len(header) < FRAME_HEADER.size:
        return None
    size = body_size(header)
    body = file.read(size)
    return body if len(body) == size else None


def send_message(answers: IO[bytes], message: object) -> None:
    """Sends a message from a child to its parent."""
    answers.writelines(framed(encode_in_child(message)))
    answers.flush()


def take_over_pipes() -> tuple[IO[bytes], IO[bytes]]:
    """Returns the request and answer pipes, moved off stdin and stdout, so that a stray print
    cannot end up between frames."""
    requests = os.fdopen(os.dup(0), "rb")
    answers = os.fdopen(os.dup(1), "wb")
    nothing = os.open(os.devnull, os.O_RDONLY)
    os.dup2(nothing, 0)
    os.close(nothing)
    os.dup2(2, 1)
    return requests, answers
