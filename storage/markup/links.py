"""Resolves the URLs of the links and images in a rendered document."""

import posixpath
import re
from collections.abc import Container
from urllib.parse import quote, unquote, unquote_to_bytes

from msgspec import Struct

# A document's ids get a prefix, so that none takes the place of an id of the page.
ID_PREFIX = "user-content-"
MARKDOWN_ENDINGS = (b".md", b".markdown", b".mdown", b".mdx", b".mkd")

_ELSEWHERE = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*:|//")
_EMBEDDED = re.compile(r"(?ai)data:image/(?:avif|bmp|gif|jpe?g|png|webp)[;,]")
_LINES = re.compile(r"L([0-9]+)(?:C[0-9]+)?(?:-L?([0-9]+)(?:C[0-9]+)?)?")
_CANDIDATE = re.compile(r"([^\s,]\S*)(?:\s+([0-9.]+[wx])(?![^\s,]))?")  # of a `srcset`
_PAGE_ANCHORS = {"": "", "top": "top", "readme": "readme", "readme-ov-file": "readme"}
# On GitHub a document lies below `blob/REV/`, so `..` leads to other revisions and pages.
_OTHER_REVISION = re.compile(r"\.\./(?:\.\./(?:blob|raw)/)?(?!\.\./)([^/]+/.+)")
_PAGE = re.compile(r"archive|blame|blob|branches|commits?|compare|raw|releases|tags|tree")


def is_external_image(url: str) -> bool:
    """Returns whether an image URL is external: neither a file of the repository nor
    a `data:` URL."""
    return bool(_ELSEWHERE.match(url.strip())) and not _EMBEDDED.match(url.strip())


def anchor_name(written: str) -> str:
    """Normalizes an HTML id or a URL fragment for comparison. It decodes percent escapes, and
    removes the id prefix and zero-width joiners, because only some links keep those of a heading.
    """
    return re.sub("[\u200c\u200d]", "", unquote(written)).removeprefix(ID_PREFIX)


class Links(Struct, frozen=True):
    """Resolves the links and images of a repository's document to URLs of the web pages.

    `pages` and `raw` are the URLs of the root at one revision, without a last slash.
    """

    pages: str
    raw: str
    folder: bytes  # of the document
    repository: str  # the URL of the front page
    site: str = "/"  # the URL of the list of all repositories

    def link(self, url: str, anchors: Container[str]) -> str | None:
        """Returns the resolved URL of a link; `anchors` are the anchors that its document has. None
        for `data:`; the sanitiser checks the other schemes.
        """
        url = url.strip()
        if scheme := _ELSEWHERE.match(url):
            return None if scheme[0].lower() == "data:" else url
        target, mark, fragment = url.partition("#")
        path, _, query = target.partition("?")
        asked, name = query.split("&"), anchor_name(fragment)
        is_plain = "plain=1" in asked
        kept: list[str] = []
        if target and (lines := _LINES.fullmatch(name)):
            is_plain |= path.lower().encode().endswith(MARKDOWN_ENDINGS)
            fragment = f"L{lines[1]}"
            # A server never sees the fragment.
            kept.append(f"lines={lines[1]}-{lines[2]}" if lines[2] else f"lines={lines[1]}")
        elif fragment and not path and name in anchors:
            fragment = ID_PREFIX + quote(name)
        else:  # every anchor also exists in lower case
            fragment = _PAGE_ANCHORS.get(name.lower(), ID_PREFIX + quote(name.lower()))
        query = "&".join(["plain=1", *kept] if is_plain else kept)
        is_raw = "raw=true" in asked or "raw=1" in asked
        page = path and (self._other_page(path, is_raw=is_raw) or self._file(path, is_raw=is_raw))
        return page + (query and f"?{query}") + mark + fragment

    def picture(self, url: str) -> str | None:
        """Returns the resolved URL of an image, or None for an external one."""
        url = url.strip()
        if _ELSEWHERE.match(url):
            return None if is_external_image(url) else url
        return self._file(re.split("[?#]", url)[0], is_raw=True)

    def pictures(self, srcset: str) -> str | None:
        """Resolves a `srcset` and drops its external images; returns None if no image remains."""
        found = ((self.picture(url.rstrip(",")), size) for url, size in _CANDIDATE.findall(srcset))
        return ", ".join(f"{url} {size}".rstrip() for url, size in found if url) or None

    def _from_root(self, path: str) -> str:
        """Resolves a link's path to a normalized, quoted path from the root; `..` may lead it."""
        joined = posixpath.join(self.folder, unquote_to_bytes(path))
        return quote(posixpath.normpath(joined.lstrip(b"/")))

    def _file(self, path: str, *, is_raw: bool) -> str:
        """The URL of a file or a folder. No `..` leaves the repository."""
        path = self._from_root(path)
        if other := _OTHER_REVISION.fullmatch(path):
            return f"{self.repository}{'raw' if is_raw else 'blob'}/{other[1]}"
        return (self.raw if is_raw else self.pages) + posixpath.normpath(f"/{path}").rstrip("/")

    def _other_page(self, path: str, *, is_raw: bool) -> str | None:
        """The URL for a path that leaves `blob/REV/`, if it names a page of a repository here."""
        steps = self._from_root(path).split("/")
        names = [name for name in steps if name != ".."]
        own = self.repository.removeprefix(self.site).rstrip("/").split("/")
        levels = len(steps) - len(names) - 2  # how many of the names in `own` it replaces
        if not names or not 0 <= levels <= len(own):
            return None
        # A repository may be called `tree`, so a page begins no higher up than ours do.
        end = next((n for n in range(levels, len(names)) if _PAGE.fullmatch(names[n])), len(names))
        other = "/".join(own[: len(own) - levels] + names[:end]).removesuffix(".git")
        if ".git/" in other or other.startswith("-/"):
            return None
        return f"{self.site}{other}.git/{'/'.join(_our_page(names[end:], is_raw=is_raw))}"


def _our_page(names: list[str], *, is_raw: bool) -> list[str]:
    """Translates the path of a GitHub page, such as `releases`, to that of our matching page."""
    match names:
        case ["releases", "tag", *tag]:
            return ["tree", *tag]
        case ["releases", *_]:
            return ["tags"]
        case ["blob", *rest] if is_raw:
            return ["raw", *rest]
    return names
