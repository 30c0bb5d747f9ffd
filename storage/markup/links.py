"""Where the links and pictures of a document lead."""

from __future__ import annotations

import posixpath
import re
from urllib.parse import quote, unquote_to_bytes

from msgspec import Struct

# A document's ids get a prefix, so that none takes the place of an id of the page.
ID_PREFIX = "user-content-"
MARKDOWN_ENDINGS = (b".md", b".markdown", b".mdown", b".mkd")

_ELSEWHERE = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*:|//")
_LINE = re.compile(r"L[0-9]+")


def leads_elsewhere(url: str) -> bool:
    """Whether a URL has a scheme or a host."""
    return _ELSEWHERE.match(url.strip()) is not None


class Links(Struct, frozen=True):
    """`pages` and `raw` are the URLs of the root at one revision, without a last slash."""

    pages: str
    raw: str
    folder: bytes  # of the document

    def link(self, url: str) -> str:
        """The target of a link. The sanitiser judges the scheme of a link that leads elsewhere."""
        if leads_elsewhere(url):
            return url
        target, _, fragment = url.strip().partition("#")
        path, _, query = target.partition("?")
        if fragment and not (path and _LINE.fullmatch(fragment)):
            fragment = ID_PREFIX + fragment.removeprefix(ID_PREFIX)
        root = self.raw if query in ("raw=true", "raw=1") else self.pages
        return (root + self._from_root(path) if path else "") + (fragment and f"#{fragment}")

    def picture(self, url: str) -> str | None:
        """The source of a picture; None unless the repository has to deliver it."""
        if leads_elsewhere(url):
            return None
        return self.raw + self._from_root(re.split("[?#]", url.strip())[0])

    def _from_root(self, path: str) -> str:
        """No `..` leaves the repository."""
        joined = posixpath.join(b"/", self.folder, unquote_to_bytes(path))
        return quote(posixpath.normpath(b"/" + joined.lstrip(b"/"))).rstrip("/")
