"""Defines the request objects that web page handlers receive, and the routes that map URLs to those
handlers.
"""

import asyncio
import dataclasses
import functools
from collections.abc import Awaitable, Callable
from typing import NamedTuple
from urllib.parse import quote, unquote_to_bytes

from aiohttp import web

from quorepo.rpc.edge.access.cookies import SessionEnd
from quorepo.rpc.edge.reads.history import head_of
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.visible_commits import default_name
from quorepo.rpc.edge.request.request_context import count_sent
from quorepo.rpc.edge.request.rights import Action, Identity
from quorepo.rpc.features.web.rendering import render
from quorepo.rpc.features.web.urls import Urls, Value
from quorepo.storage.errors import InvalidArgument


def unquoted(raw: str) -> bytes:
    """Decodes the percent escapes in a part of a URL. Names in a repository need not be UTF-8."""
    return unquote_to_bytes(raw.encode("utf-8", "surrogateescape"))


def is_browser(request: web.Request) -> bool:
    """Returns whether the request comes from a browser rather than from a program. Programs do not
    ask for XHTML; Java 17 asks for HTML.
    """
    return "application/xhtml+xml" in request.headers.get("Accept", "")


@dataclasses.dataclass
class Page:
    """One request for a web page, with its user and its query parameters."""

    request: web.Request
    identity: Identity
    urls: Urls
    # For an error page: the repository's page, once the visitor is known to read it.
    opened: RepositoryPage | None = dataclasses.field(default=None, kw_only=True)
    session_end: SessionEnd | None = dataclasses.field(default=None, kw_only=True)
    may_see_cluster: bool = dataclasses.field(default=False, kw_only=True)

    @property
    def target(self) -> str:
        """The requested path and query, without the URL prefix of `advertise.public_url`."""
        raw = self.request.rel_url.raw_path_qs.removeprefix(self.urls.kept)
        return quote(raw.encode("utf-8", "surrogateescape"), safe="/%?&=+")

    @property
    def query_text(self) -> str:
        """The query with its `?`, for a redirect; empty if there is none."""
        return "".join(self.target.partition("?")[1:])

    @functools.cached_property
    def _query(self) -> dict[bytes, bytes]:
        pairs = self.request.rel_url.raw_query_string.replace("+", " ").split("&")
        parts = (pair.partition("=") for pair in reversed(pairs))  # the first value counts
        return {unquoted(name): unquoted(value) for name, _, value in parts}

    def param_bytes(self, name: str) -> bytes:
        """Returns a query parameter as bytes; empty if it is missing."""
        return self._query.get(name.encode(), b"")

    def param(self, name: str, default: str = "") -> str:
        """Returns a query parameter as text."""
        return self.param_bytes(name).decode("utf-8", "replace") or default

    def number(self, name: str, default: int, maximum: int) -> int:
        """Returns a query parameter as a number from 0 to `maximum`. Raises InvalidArgument."""
        given = self.param_bytes(name)
        if not given:
            return default
        if not given.isdigit() or len(given) > len(str(maximum)) or int(given) > maximum:
            raise InvalidArgument(f"{name!r} must be a number from 0 to {maximum}")
        return int(given)

    async def render(self, template: str, /, status: int = 200, **values: object) -> web.Response:
        """Renders a template as a response. It gets these values, `page` and `urls`."""
        body = await asyncio.to_thread(
            render, template, {"page": self, "urls": self.urls, **values}
        )
        count_sent(len(body))
        return web.Response(status=status, body=body, content_type="text/html", charset="utf-8")

    @staticmethod
    def redirect(url: str) -> web.Response:
        """Returns a redirect. It is never permanent: a path may name another repository later."""
        return web.Response(status=303, headers={"Location": url})


@dataclasses.dataclass
class RepositoryPage(Page):
    """An authorized request for a web page of one repository, below `PATH.git/`."""

    path: str  # as the URL has it: for a download, maybe a former path
    view: RepositoryView  # without the refs that are hidden from the visitor
    name: str  # of the route
    rest: bytes  # what follows the name, without slashes at its ends
    may_write: bool
    is_public: bool
    end_s: float  # when the repository is deleted; 0: never
    ssh_url: str  # empty: SSH is not served
    source_path: str  # of a fork's source; empty if there is none that the visitor may read
    warning: str  # empty: the view has every acknowledged write
    # A template and its values, which show a mistake in the input in place of the error page.
    form: tuple[str, dict[str, object]] | None = None

    @property
    def clone_url(self) -> str:
        """The URL for git over HTTP."""
        return f"{self.urls.base}/{quote(self.path)}.git"

    @property
    def may_push(self) -> bool:
        """Whether the visitor may write, and the repository is not read-only."""
        return self.may_write and not self.view.row.read_only

    def url(self, /, *parts: str | bytes, **query: Value) -> str:
        """Returns the URL of another page of this repository."""
        return self.urls.repository(self.path, *parts, **query)

    def url_at(self, route: str, revision: bytes | str, path: bytes) -> str:
        """Returns the URL of the web page of a file or folder at another git revision, which may
        lack that path.
        """
        return self.url(route, revision, path, nearest="1" if path and route != "commits" else "")

    def tab_url(self, tab: str, revision: bytes) -> str:
        """Returns the URL of one of a repository's navigation tabs, such as `commits`, at a git
        revision; an empty revision means the default branch.
        """
        if revision in (b"", b"HEAD", default_name(self.view)):
            return self.url("" if tab == "code" else tab)
        if tab in ("code", "commits", "lfs"):
            return self.url("tree" if tab == "code" else tab, revision)
        return self.url(tab, rev=revision)

    @property
    def kept_revision(self) -> bytes:
        """The branch, tag or commit in the URL's `?rev=`, which pages without a commit of their
        own, such as the list of branches, pass on in their navigation links.
        """
        revision = self.param_bytes("rev").strip()
        return b"" if b".." in revision else revision  # no ref has it, and a browser would go up

    def source_comparison_url(self, revision: bytes) -> str:
        """Returns the URL of the page that compares a branch or commit of this fork with the
        default branch of the repository that it was forked from.

        Without a revision it takes the fork's default branch, and is empty if that is missing.
        """
        if not revision and head_of(self.view) is None:
            return ""
        head = self.path.encode() + b":" + (revision or default_name(self.view))
        return self.urls.repository(self.source_path, "compare", b"HEAD..." + head)


class Route(NamedTuple):
    """Maps the URLs below `PATH.git/NAME` to a handler. The front page has the empty name."""

    name: str
    handler: Callable[[RepositoryPage], Awaitable[web.StreamResponse]]
    right: Action = "read"
    is_file: bool = False  # its answer is a repository's own bytes, and no page of ours
    endings: tuple[bytes, ...] = ()  # it takes only such URLs, from the route of the same name


class SiteRoute(NamedTuple):
    """Maps the URL `/-/NAME`, which belongs to no repository, to a handler."""

    name: str
    handler: Callable[[Page], Awaitable[web.StreamResponse]]
    needs_sign_in: bool = True
