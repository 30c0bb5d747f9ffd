"""What all pages have in common: their headers and their static files."""

from aiohttp import web

from quorepo.rpc.features.web.page import Page
from quorepo.rpc.features.web.rendering import static_files
from quorepo.storage.errors import NotFound

_PAGE_POLICY = (
    "default-src 'none'; style-src 'self'; img-src 'self' data:; form-action 'self'; "
    "base-uri 'none'; frame-ancestors 'none'"
)
# An SVG file keeps its own styles and pictures, and has no origin.
_FILE_POLICY = (
    "default-src 'none'; style-src 'unsafe-inline'; img-src data:; frame-ancestors 'none'; sandbox"
)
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
    """Serves robots.txt, which lets crawlers visit only the lists of repositories and each
    repository's home page.
    """
    return web.Response(text=_ROBOTS)
