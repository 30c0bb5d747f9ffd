"""What all pages have in common: their headers, their errors and their static files."""

from __future__ import annotations

from aiohttp import web

from quorepo.rpc.edge.http.smart_http import error_response
from quorepo.rpc.edge.web.cluster_picture import prose_and_commands
from quorepo.rpc.edge.web.page import Page, is_browser
from quorepo.rpc.edge.web.rendering import static_files
from quorepo.storage.errors import (
    LimitExceeded,
    NotFound,
    QuorepoError,
    Unauthenticated,
    Unavailable,
)

_PAGE_POLICY = (
    "default-src 'none'; style-src 'self'; img-src 'self' data:; form-action 'self'; "
    "base-uri 'none'; frame-ancestors 'none'"
)
# An SVG file keeps its own styles and pictures, and has no origin.
_FILE_POLICY = (
    "default-src 'none'; style-src 'unsafe-inline'; img-src data:; frame-ancestors 'none'; sandbox"
)
_TITLES = {
    400: "Invalid request",
    403: "Access denied",
    404: "Not found",
    413: "Too large to display",
    503: "Service unavailable",
    504: "The request timed out",
}
# Each commit has its own copy of every page, so a crawler would never finish.
_ROBOTS = "User-agent: *\nAllow: /*.git/$\nDisallow: /*.git/\nDisallow: /*?\nDisallow: /-/\n"


def add_headers(response: web.StreamResponse, *, is_private: bool, is_file: bool) -> None:
    """Sets security and cache headers. A handler decides how long to cache a public answer."""
    headers = response.headers
    headers["Content-Security-Policy"] = _FILE_POLICY if is_file else _PAGE_POLICY
    headers["X-Content-Type-Options"] = "nosniff"
    headers["Referrer-Policy"] = "same-origin"
    headers.add("Vary", "Cookie, Authorization")
    headers.setdefault("Cache-Control", "no-cache")
    if is_private:
        # Even after a sign-out, the Back button shows whatever the browser has stored.
        headers["Cache-Control"] = "private, no-store"
        headers["Cross-Origin-Resource-Policy"] = "same-origin"


async def error_answer(page: Page, error: QuorepoError) -> web.Response:
    """Returns an error page to a browser. Other clients get the same text and challenge as git."""
    is_anonymous = isinstance(error, Unauthenticated)
    if not is_browser(page.request) or (is_anonymous and "Authorization" in page.request.headers):
        return error_response(error)
    if is_anonymous:
        return page.redirect(page.urls.site("sign-in", next=page.target))
    code = error.http_status
    is_late = isinstance(error, LimitExceeded) and error.limit.endswith("_timeout_s")
    title = _TITLES.get(504 if is_late else code, "Something went wrong")
    step = prose_and_commands(error.next_step)
    response = await page.render("error.html", code, code=code, title=title, error=error, step=step)
    if isinstance(error, Unavailable):
        response.headers["Retry-After"] = "5"
    return response


async def static_file(page: Page) -> web.Response:
    """Serves a static file. A page from another version gets our file, but may not cache it."""
    name = page.request.path.rpartition("/")[2]
    file = static_files().get("svg" if name == "favicon.ico" else name.rpartition(".")[2])
    if file is None:
        raise NotFound("there is no such static file")
    keeping = "max-age=31536000, immutable" if name == file.name else "no-cache"
    return web.Response(
        body=file.content, content_type=file.content_type, headers={"Cache-Control": keeping}
    )


async def robots(_page: Page) -> web.Response:
    """Serves robots.txt, which allows only the lists and the front pages."""
    return web.Response(text=_ROBOTS)
