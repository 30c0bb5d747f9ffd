"""Tokens, keys and certificates as Windows saves them."""

from __future__ import annotations

import codecs


def as_utf8(content: bytes) -> bytes:
    """Drops an editor's byte order mark, and converts the UTF-16 that PowerShell's `>` writes."""
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return content.decode("utf-16", "replace").encode()
    return content.removeprefix(codecs.BOM_UTF8)
