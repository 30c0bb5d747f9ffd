"""The header `Range` of a download, and `Content-Range` of its answer."""

from __future__ import annotations

import re

from aiohttp import web

_RANGE = re.compile(r"bytes=([0-9]{0,19})-([0-9]{0,19})")


def asked_range(request: web.Request, size: int) -> range | None:
    """Parses the Range header; the range is empty if it lies outside the file. Returns None for the
    whole file, also if the header is invalid or has several ranges (RFC 9110, 14.2)."""
    found = _RANGE.fullmatch(request.headers.get("Range", ""))
    if found is None or found[0] == "bytes=-":
        return None
    first, last = found.groups()
    if not first:
        return range(max(0, size - int(last)), size)
    if last and int(last) < int(first):
        return None
    return range(int(first), min(size, int(last) + 1) if last else size)


def content_range(part: range, size: int) -> dict[str, str]:
    """Returns the Content-Range header for status 206, or for 416 if the part is empty."""
    span = f"{part.start}-{part.stop - 1}" if part else "*"
    return {"Content-Range": f"bytes {span}/{size}"}
