"""Frames between a process and its children: four bytes of length, then the body.

Workers send typed bodies (storage/workers/jobs.py). The child of an import sends JSON objects.
"""

from __future__ import annotations

import json
import struct
from typing import IO, Any, Final

FRAME_BYTES_MAX: Final = 256 * 1024 * 1024  # a request with a million ids of tips has up to 50 MB
FRAME_HEADER: Final = struct.Struct(">L")


def encode_frame(value: dict[str, Any]) -> bytes:
    """Encodes a JSON frame. Raises ValueError if it is too long, TypeError if it is not JSON."""
    return b"".join(framed(json.dumps(value, separators=(",", ":")).encode()))


def framed(*body: bytes) -> list[bytes]:
    """The header, then the pieces of the body. Raises ValueError when the body is too long."""
    size = sum(map(len, body))
    if size > FRAME_BYTES_MAX:
        raise ValueError(f"a frame of {size} bytes exceeds {FRAME_BYTES_MAX}")
    return [FRAME_HEADER.pack(size), *body]


def decode_frame(body: bytes) -> dict[str, Any]:
    """The value of a frame's body. Raises ValueError when it is not a JSON object."""
    value = json.loads(body)
    if not isinstance(value, dict):
        raise ValueError("a frame holds something else than an object")
    return value


def read_frame(file: IO[bytes]) -> dict[str, Any] | None:
    """The next frame as a JSON object; None at the end of the stream."""
    body = read_body(file)
    return None if body is None else decode_frame(body)


def read_body(file: IO[bytes]) -> bytes | None:
    """The next body; None at the end of the stream, also in the middle of a frame."""
    header = file.read(FRAME_HEADER.size)
    if len(header) < FRAME_HEADER.size:
        return None
    (size,) = FRAME_HEADER.unpack(header)
    if size > FRAME_BYTES_MAX:
        raise ValueError(f"a frame of {size} bytes exceeds {FRAME_BYTES_MAX}")
    body = file.read(size)
    return body if len(body) == size else None
