"""Reads and writes small JSON files that carry their own checksum in a `crc32` field.

Releases before 0.12.0 wrote these files without it, so such a file is accepted.
"""

import json
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from quorepo.storage.errors import FatalError

_MEMBER = "crc32"


def encode_checked(document: Mapping[str, Any], indent: int | None = None) -> bytes:
    """Encodes `document` as JSON, with its checksum in an added `crc32` field. All keys in
    `document` must be strings.
    """
    return json.dumps({**document, _MEMBER: _checksum(document)}, indent=indent).encode() + b"\n"


def decode_checked(content: bytes) -> dict[str, Any]:
    """Returns a file's document without its checksum. Raises ValueError if it is damaged."""
    document = json.loads(content.decode())  # given bytes, it would mistake zeros for UTF-32
    if not isinstance(document, dict):
        raise ValueError("it is no JSON object")
    if _MEMBER in document and document.pop(_MEMBER) != _checksum(document):
        raise ValueError("its checksum is wrong")
    return document


def refuse_newer_format(path: Path, version: int, known: int) -> None:
    """Raises FatalError (EXIT_CONFIG) if a newer program has written `path`."""
    if version > known:
        raise FatalError(
            f"{path} has format version {version}, this program knows up to {known}",
            unchanged=True,
            next_step="start the newer quorepo again",
            exit_code=FatalError.EXIT_CONFIG,
        )


def has_checksum(content: bytes) -> bool:
    """Returns whether a valid JSON document has a `crc32` checksum field."""
    return _MEMBER in json.loads(content)


def _checksum(document: Mapping[str, Any]) -> int:
    return zlib.crc32(json.dumps(document, sort_keys=True).encode())
