"""The keys under which handlers leave notes in an HTTP request."""

from __future__ import annotations

from typing import Any

from aiohttp import web


def _key(name: str) -> Any:
    # Before aiohttp 3.14 keys were strings; newer versions warn about strings.
    return web.RequestKey(name, object) if hasattr(web, "RequestKey") else name


RECORD = _key("record")  # the request's `Change`, for its log line
ANSWERED_READ = _key("answered read")  # True for an API read that succeeded
PAGE_HEADERS = _key("page headers")  # the function that completes a page's headers
