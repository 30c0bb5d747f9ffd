"""The keys under which handlers store per-request values in aiohttp's request object."""

from typing import Any

from aiohttp import web

RECORD = web.RequestKey[Any]("record")  # the request's `Change`, for its log line
ANSWERED_READ = web.RequestKey("answered read", bool)  # True for an API read that succeeded
PAGE_HEADERS = web.RequestKey[Any]("page headers")  # the function that completes a page's headers
