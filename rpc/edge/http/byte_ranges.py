"""The header `Range` of a download, and `Content-Range` of its answer."""

from aiohttp import web


def requested_range(request: web.Request, size: int) -> range | None:
    """Parses the Range header; the range is empty if it lies outside the file. Returns None for the
    whole file, also if the header is invalid or has several ranges (RFC 9110, 14.2)."""
    if "Range" not in request.headers:
        return None
    try:
        return range(size)[request.http_range]
    except ValueError:
        return None


def content_range(part: range, size: int) -> dict[str, str]:
    """Returns the Content-Range header for status 206, or for 416 if the part is empty."""
    span = f"{part.start}-{part.stop - 1}" if part else "*"
    return {"Content-Range": f"bytes {span}/{size}"}
