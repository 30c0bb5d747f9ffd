"""Routes each web request, authenticates the user, and calls the page's handler inside a request
context.
"""

import contextlib
import logging
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

from aiohttp import web
from aiohttp.typedefs import Handler

from quorepo.rpc.config.listener_config import AdvertiseSection
from quorepo.rpc.edge.access.cookies import Cookies
from quorepo.rpc.edge.access.grants import is_public
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.logins import Logins, no_credential
from quorepo.rpc.edge.access.refused_logins import RefusedLogins
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.audit.auditor import Auditor
from quorepo.rpc.edge.http.base_urls import base_url
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.sources import Sources
from quorepo.rpc.edge.reads.stale_reads import StaleReads
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.failures import Failures
from quorepo.rpc.edge.request.http_keys import PAGE_HEADERS
from quorepo.rpc.edge.request.read_slots import AnonymousSlotsFull, ReadSlots
from quorepo.rpc.edge.request.rights import ANONYMOUS, Resource
from quorepo.rpc.edge.writes.repository_expiries import expiry_times_ms
from quorepo.rpc.features.web.answers import add_headers, robots, static_file
from quorepo.rpc.features.web.error_pages import error_page
from quorepo.rpc.features.web.page import (
    Page,
    RepositoryPage,
    Route,
    SiteRoute,
    is_browser,
    unquoted,
)
from quorepo.rpc.features.web.repository_list import RepositoryList
from quorepo.rpc.features.web.sign_in import SignIn
from quorepo.rpc.features.web.urls import Urls, unstripped_prefix
from quorepo.storage.errors import (
    InvalidArgument,
    NotFound,
    QuorepoError,
    RepositoryNotFound,
    Unauthenticated,
)
from quorepo.storage.names import normalize_path

log = logging.getLogger(__name__)

_Serve = Callable[[Page], Awaitable[web.StreamResponse]]
_SHORT_LINKS_MAX = 16  # readings of one URL; each costs a lookup
_REDIRECTS_MAX = 16  # that one download follows, through symbolic links and submodules


class _Target(NamedTuple):
    """The page of a repository that a URL names."""

    path: str
    route: Route
    rest: bytes

    @property
    def is_file(self) -> bool:
        return self.route.is_file and bool(self.rest)


class Site:
    """Routes each web request, authenticates the user and calls the page's handler."""

    def __init__(
        self,
        auditor: Auditor,
        cookies: Cookies,
        directory: Directory,
        guard: Guard,
        logins: Logins,
        refused_logins: RefusedLogins,
        relay: Handler | None,
        repository_list: RepositoryList,
        routes: list[Route | SiteRoute],
        sign_in: SignIn,
        slots: ReadSlots,
        sources: Sources,
        stale_reads: StaleReads,
        states: States,
        visible_refs: VisibleRefs,
        failures: Failures,
        metrics: EdgeMetrics,
        advertise: AdvertiseSection,
    ) -> None:
        self._auditor = auditor
        self._cookies = cookies
        self._directory = directory
        self._guard = guard
        self._logins = logins
        self._refused_logins = refused_logins
        self._list = repository_list
        self._routes = {r.name: r for r in routes if isinstance(r, Route) and not r.endings}
        self._variants = {r.name: r for r in routes if isinstance(r, Route) and r.endings}
        self._site_routes = {f"/-/{r.name}": r for r in routes if isinstance(r, SiteRoute)}
        self._forms = {"/-/sign-in": sign_in.sign_in, "/-/sign-out": sign_in.sign_out}
        self._sources = sources
        self._stale_reads = stale_reads
        self._states = states
        self._visible_refs = visible_refs
        self._failures = failures
        self._metrics = metrics
        self._advertise = advertise
        self._slots = slots
        self._relay = relay  # in a front: leaves a request to the edge

    @property
    def pattern(self) -> str:
        """Returns the aiohttp URL pattern that matches all web pages of repositories, even the page
        of a file whose path ends like a git URL, such as `info/refs`.
        """
        names = "|".join(re.escape(name) for name in self._routes if name)
        return rf"/{{page:(?s:(?:(?!\.git/).)+\.git/(?:(?:{names})(?:/.*)?)?)}}"

    async def serve(self, request: web.Request) -> web.StreamResponse | None:
        """Serves an HTTP request that is not for git's protocol as a web page; returns None if no
        page matches it.
        """
        raw = self._raw_path(request)
        url = unquote(raw)
        if url in self._forms and request.method in ("GET", "HEAD", "POST"):
            return await self._answer(request, url.removeprefix("/-/"), self._forms[url])
        if request.method not in ("GET", "HEAD"):
            return None

        if target := self._target(raw):
            response = await self._serve_target(request, target)
            return await self._without_redirect(request, response) if target.is_file else response
        if site_page := self._site_page(url):
            return await self._answer(request, *site_page)

        before, separator, below = unquoted(raw).partition(b".git/")
        if not separator:
            return await self._serve_without_suffix(request, _text(before))

        # The URL names no page of the repository. Only a browser gets a page that says so.
        if not is_browser(request):
            return None
        is_past = below.partition(b"/")[0] == b"at"
        return await self._answer(request, "other", self._past if is_past else self._none)

    def _target(self, raw: str) -> _Target | None:
        """Reads a URL's path as `PATH.git/NAME/REST`. The front page has no name and no rest."""
        before, separator, below = unquoted(raw).partition(b".git/")
        name, _, rest = below.partition(b"/")
        route = self._route(name.decode("ascii", "replace"), rest) if separator else None
        if route is None or (rest and not name):
            return None
        return _Target(_text(before), route, rest.strip(b"/"))

    async def _serve_target(self, request: web.Request, target: _Target) -> web.StreamResponse:
        route, serve = target.route, partial(self._repository_page, *target)
        return await self._answer(request, route.name or "front", serve, is_file=route.is_file)

    async def _without_redirect(
        self, request: web.Request, response: web.StreamResponse
    ) -> web.StreamResponse:
        """Replaces a redirect to a download with that download, which is authorized like any other.

        `curl -f` would save the redirect as an empty file, and succeed.
        """
        prefix = urlsplit(self._advertise.public_url).path
        for _ in range(_REDIRECTS_MAX):
            location = response.headers.get("Location", "").partition("?")[0]
            target = self._target(location.removeprefix(prefix))
            if not (target and target.route.is_file):
                return response

            if self._relay is not None:  # the link may lead to a repository that no front serves
                del request[PAGE_HEADERS]
                return await self._relay(request)
            response = await self._serve_target(request, target)
        return await self._answer(request, "other", self._none)

    def _site_page(self, url: str) -> tuple[str, _Serve] | None:
        """Returns the name and handler of a page or static file that belongs to no repository."""
        if route := self._site_routes.get(url):
            return route.name, partial(self._own, route)
        if url.endswith("/") and (url[:-1] in self._site_routes or url[:-1] in self._forms):
            return "other", partial(_without_slash, url.removeprefix("/-/")[:-1])
        if url == "/robots.txt":
            return "static", robots
        if url == "/favicon.ico" or url.rpartition("/")[0] == "/-/static":
            return "static", static_file
        return None

    async def _serve_without_suffix(
        self, request: web.Request, asked: str
    ) -> web.StreamResponse | None:
        """Answers a URL without `.git/`, which may name a folder, a repository or a short link."""
        links = self._short_links(asked)
        response = await self._answer(request, "list", partial(self._path_alone, asked, links))

        # Programs that probe a server get a 404 and no challenge, but a download needs one.
        is_meant = is_browser(request) or any(link.is_file for link in links)
        if not is_meant and response.status in (400, 401, 404):
            return None
        return await self._without_redirect(request, response)

    def _route(self, name: str, rest: bytes) -> Route | None:
        variant = self._variants.get(name)
        return variant if variant and rest.endswith(variant.endings) else self._routes.get(name)

    def _short_links(self, asked: str) -> list[_Target]:
        """Returns each way to read a URL without `.git` as a repository and one of its pages."""
        parts = asked.split("/")
        places = [at for at, part in enumerate(parts) if at and part and part in self._routes]
        links = []
        for at in places if len(places) <= _SHORT_LINKS_MAX else ():
            rest = "/".join(parts[at + 1 :]).encode("utf-8", "surrogateescape")
            route = self._route(parts[at], rest)
            if route and (path := _valid_path("/".join(parts[:at]))):
                links.append(_Target(path, route, rest))
        return links

    def repository_of(self, request: web.Request) -> str:
        """Returns the normalized repository path in the URL of a repository's web page. Raises
        InvalidArgument.
        """
        before = unquoted(self._raw_path(request)).partition(b".git/")[0]
        return normalize_path(_text(before))

    def _raw_path(self, request: web.Request) -> str:
        prefix = unstripped_prefix(request, self._advertise.public_url)
        return request.rel_url.raw_path.removeprefix(prefix)

    @staticmethod
    async def on_prepare(request: web.Request, response: web.StreamResponse) -> None:
        """Sets a web page's response headers just before they are sent."""
        if (complete := request.get(PAGE_HEADERS)) is not None:
            complete(response)

    async def _answer(
        self, request: web.Request, name: str, serve: _Serve, *, is_file: bool = False
    ) -> web.StreamResponse:
        public_url, started = self._advertise.public_url, time.monotonic()
        urls = Urls(
            base_url(request, public_url), public_url, unstripped_prefix(request, public_url)
        )
        page = Page(request, ANONYMOUS, urls)
        request[PAGE_HEADERS] = lambda response: add_headers(
            response, is_private=bool(page.identity.user), is_file=is_file
        )
        try:
            response = await serve(page)
        except web.HTTPException, ConnectionError:
            raise
        except Exception as error:  # the visitor gets a page  # noqa: BLE001
            # Browsers and curl send a credential only when they are asked for one.
            is_first_try = not request.headers.get("Authorization")
            if not isinstance(error, QuorepoError):
                error = QuorepoError(self._failures.report(log, "page failed", request.path, error))
            elif not (is_first_try and isinstance(error, Unauthenticated)):
                self._metrics.errors.labels(error.reason).inc()
            if isinstance(error, AnonymousSlotsFull):
                self._metrics.busy_refusals.labels("pages").inc()
            if request.writer.output_size and request.transport is not None:
                request.transport.abort()  # the error would pass for a part of the file
            is_file = False
            response = await error_page(page, error)
        finally:
            page.opened = None  # the request outlives this call, and must not keep packs open
        self._metrics.page_seconds.labels(name).observe(time.monotonic() - started)
        return response

    @contextlib.asynccontextmanager
    async def _request_context(
        self, page: Page, action: str, path: str = ""
    ) -> AsyncIterator[None]:
        """Finds out who the visitor is. Raises what `Logins` raises, also within the block."""
        request, client, arrived = page.request, page.request.remote or "", time.perf_counter()
        if header := request.headers.get("Authorization"):
            try:
                log_in = self._logins.for_fetch if path else self._logins.by_header
                page.identity = await log_in(header, path)
            except Unauthenticated as error:
                self._refused_logins.report_error("http", client, path, error)
                raise
        else:
            page.identity = await self._cookies.holder(request.cookies)
            if not page.identity.user:
                page.session_end = await self._cookies.end_of(request.cookies)
        page.may_see_cluster = bool(page.identity.user) and self._guard.may(page.identity, "read")
        with self._auditor.request_context(page.identity, action, "http", client, None) as ctx:
            ctx.phases.arrived(arrived, request.headers.get("traceparent"))
            ctx.is_read = bool(path)  # as with monitoring, no repository is handed out
            yield

    def _share(self, page: Page) -> contextlib.AbstractAsyncContextManager[None]:
        """Limits how many pages anonymous visitors get at a time. Client addresses take turns."""
        return contextlib.nullcontext() if page.identity.user else self._slots.take("pages")

    async def _repository_page(
        self, asked: str, route: Route, rest: bytes, page: Page
    ) -> web.StreamResponse:
        path = normalize_path(asked)
        download = "raw" if route.endings else route.name  # "commit" would read like a change
        async with self._request_context(page, download if route.is_file else "page", path):
            present = await self._guard.authorize_fetch(path)
            if route.is_file:
                await self._sources.refresh_revision(present, rest)

            async with contextlib.nullcontext() if route.is_file else self._share(page):
                view = await self._guard.open_following_rename(self._stale_reads.open, present)
                if view.path != path and not route.is_file:
                    url = page.urls.repository(view.path, route.name, rest)
                    return page.redirect(url + page.query_text)
                if route.right != "read":
                    await self._guard.authorize(route.right, view.path)

                page.opened = await self._opened(page, path, view, route.name, rest)
                return await route.handler(page.opened)

    async def _opened(
        self, page: Page, path: str, view: RepositoryView, name: str, rest: bytes
    ) -> RepositoryPage:
        resource = Resource(view.path, view.repository_id)
        ends_ms = await expiry_times_ms(self._states, [view.repository_id])
        return RepositoryPage(
            page.request,
            page.identity,
            page.urls,
            path=path,
            view=self._visible_refs.shown_to(page.identity, view),
            name=name,
            rest=rest,
            may_see_cluster=page.may_see_cluster,
            session_end=page.session_end,
            may_write=self._guard.may(page.identity, "write", resource),
            is_public=is_public(self._directory, resource),
            end_s=ends_ms.get(view.repository_id, 0) / 1000,
            ssh_url=self._advertise.ssh_url(path),
            source_path=self._readable_path(page, view.row.forked_from),
            warning=self._stale_reads.warning().removeprefix("warning: ").strip(),
        )

    def _readable_path(self, page: Page, repository_id: str | None) -> str:
        """Returns a repository's path; empty if it is deleted, or hidden from the visitor."""
        if repository_id:
            for path in self._directory.paths_of(repository_id):
                if self._guard.may(page.identity, "read", Resource(path, repository_id)):
                    return path
        return ""

    async def _own(self, route: SiteRoute, page: Page) -> web.StreamResponse:
        async with self._request_context(page, "page"):
            if route.needs_sign_in and not page.identity.user:
                raise no_credential()
            return await route.handler(page)

    async def _none(self, page: Page) -> web.StreamResponse:
        async with self._request_context(page, "page"):
            raise NotFound("there is no such page")

    async def _past(self, page: Page) -> web.StreamResponse:
        async with self._request_context(page, "page"):
            raise NotFound(
                "there are no web pages for a repository at a past moment",
                next_step="use this URL with `git clone`",
            )

    async def _path_alone(self, asked: str, links: list[_Target], page: Page) -> web.StreamResponse:
        """Serves a bare path: `/`, a folder of repositories, a repository, or else one of `links`.

        If the path is both a folder and a repository, a trailing slash means the folder.
        """
        path = _valid_path(asked)
        if asked and not (path or links):
            return await self._none(page)
        front = page.redirect(page.urls.repository(path))
        if path and asked.endswith(".git"):
            return front
        async with self._request_context(page, "page"), self._share(page):
            await self._guard.refuse_if_superseded()
            if not asked:
                return await self._list.page(page, "")
            if not path:
                return await self._follow(links, page)
            is_repository = await self._list.leads_to_repository(page.identity, path)
            wants_folder = not is_repository or page.request.path.endswith("/")
            if wants_folder and await self._list.has_any(page.identity, f"{path}/"):
                return await self._list.page(page, f"{path}/")
            return front if is_repository else await self._follow(links, page, path)

    async def _follow(self, links: list[_Target], page: Page, path: str = "") -> web.Response:
        """Redirects to the only link whose repository the visitor may read."""
        identity = page.identity
        found = [one for one in links if await self._list.leads_to_repository(identity, one.path)]
        if not found:
            missing = next((one.path for one in links if one.rest or not path), path)
            if identity.user and missing.startswith("-/"):
                raise NotFound("there is no such page")
            raise RepositoryNotFound(missing) if identity.user else no_credential()
        link, *others = found
        if others:
            raise NotFound(
                f"this URL fits the repositories {link.path!r} and {others[0].path!r}",
                next_step="add .git to the repository's path",
            )
        url = page.urls.repository(link.path, link.route.name, link.rest)
        return page.redirect(url + page.query_text)


async def _without_slash(name: str, page: Page) -> web.StreamResponse:
    return page.redirect(page.urls.site(name) + page.query_text)


def _text(path: bytes) -> str:
    return path.decode("utf-8", "surrogateescape").strip("/")


def _valid_path(asked: str) -> str:
    """Returns the normalized path; empty if no repository can have it."""
    try:
        return normalize_path(asked)
    except InvalidArgument:
        return ""
