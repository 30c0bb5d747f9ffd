"""`/-/sign-in` and `/-/sign-out`: the only forms that are posted."""

import asyncio
import dataclasses
import re
from collections.abc import Container
from urllib.parse import parse_qs

from aiohttp import web

from quorepo.rpc.edge.access.cookies import LIFE_S, Cookies
from quorepo.rpc.edge.access.demo_link import DemoLink
from quorepo.rpc.edge.access.logins import HEADER_CHARACTERS_MAX, Logins
from quorepo.rpc.edge.access.refused_logins import RefusedLogins
from quorepo.rpc.edge.http.base_urls import base_url
from quorepo.rpc.edge.request.http_body import Body
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.edge.request.uploads import Incoming
from quorepo.rpc.features.web.page import Page
from quorepo.storage.errors import (
    InvalidArgument,
    PermissionDenied,
    QuorepoError,
    Rejected,
    Unauthenticated,
    Unavailable,
)

_FORM_BYTES_MAX = HEADER_CHARACTERS_MAX  # a long token is a JWT, which needs no quoting
_FORM_WAIT_S = 30.0
# A browser keeps the cookie for longer than it is valid, so that a page can say that it expired.
_COOKIE_AGE_S = 4 * LIFE_S
# What `Page.target` gives. Browsers take `//host` and `/\host` for another site.
_OWN_TARGET = re.compile(r"/(?!/)[\w.~/%?&=+-]*", re.ASCII)


@dataclasses.dataclass(eq=False, repr=False)
class SignIn:
    """Signs a browser in by exchanging a token for a cookie, and out by ending its session."""

    cookies: Cookies
    demo_link: DemoLink
    logins: Logins
    refused_logins: RefusedLogins

    async def sign_in(self, page: Page) -> web.Response:
        """Serves the sign-in form, and signs a browser in with a posted token or with the code in a
        demo cluster's sign-in link.
        """
        try:
            if page.request.method == "POST":
                _refuse_other_sites(page)
                token = await _posted_token(page.request)
                return await self._signed_in(page, await self.logins.by_header(f"Bearer {token}"))
            if code := page.param_bytes("demo"):
                return await self._signed_in(page, await self.demo_link.holder(code))
            if not (await self.cookies.holder(page.request.cookies)).user:
                page.session_end = await self.cookies.end_of(page.request.cookies)
        except Unauthenticated as error:
            self.refused_logins.report_error("http", page.request.remote or "", "", error)
            problem = (
                f"the sign-in was refused: {error.message}. Check that you copied the whole token, "
                "and get a new one if it has expired or was revoked. If that fails too, ask an "
                "admin whether your user is disabled"
            )
            return await _form(page, 403, problem)  # a 401 would open the browser's dialog
        except Rejected as error:
            return await _form(page, error.http_status, str(error))
        return await _form(page)

    async def sign_out(self, page: Page) -> web.Response:
        """Ends the session on all nodes. The browser loses its cookie even if that fails."""
        response = page.redirect(page.urls.prefix + _next(page))
        if page.request.method != "POST":
            return response
        _refuse_other_sites(page)

        try:
            await self.cookies.sign_out(page.request.cookies)
        except QuorepoError as error:
            problem = (
                f"this browser is signed out, but a copy of its cookie may still work "
                f"({error.message}); if somebody could have one, revoke your token"
            )
            response = await _form(page, 503, problem)
        await self._remove_cookies(page, response)
        return response

    async def _remove_cookies(
        self, page: Page, response: web.Response, kept: Container[str] = ()
    ) -> None:
        for name in await self.cookies.names():
            if name in page.request.cookies and name not in kept:
                # Chromium's Back button shows even a `no-store` page until its cookies change. For
                # the first page after a sign-in it overlooks one change, so we make two.
                path = page.urls.home()
                response.headers.add("Set-Cookie", f"{name}=ended; HttpOnly; Path={path}")
                response.del_cookie(name, path=path)

    async def _signed_in(self, page: Page, identity: Identity) -> web.Response:
        cookies = await self.cookies.sealed(identity)
        response = page.redirect(page.urls.prefix + _next(page))
        try:
            # The browser is about to forget its previous session, and could never end it later.
            await self.cookies.sign_out(page.request.cookies)
        except QuorepoError as error:  # signing in must work without a majority
            page.identity = identity
            problem = (
                "this browser is signed in, but a copy of its previous cookie may still work "
                f"({error.message}); if somebody could have one, revoke the previous token"
            )
            response = await _form(page, 200, problem)

        response.headers["Cache-Control"] = "no-store"
        # The browser knows best: a proxy may hide TLS, and a node may be opened beside its proxy.
        origin = page.request.headers.get("Origin", page.urls.base)
        await self._remove_cookies(page, response, kept=cookies)
        for name, value in cookies.items():
            response.set_cookie(
                name,
                value,
                # Other servers on this host may refuse a long header; closing the browser ends it.
                max_age=_COOKIE_AGE_S if len(cookies) == 1 else None,
                path=page.urls.home(),
                secure=page.request.secure or origin.startswith("https:"),
                httponly=True,
                samesite="Lax",  # a link from a chat opens the page
            )
        return response


async def _form(page: Page, status: int = 200, problem: str = "") -> web.Response:
    return await page.render("sign_in.html", status, next=_next(page), problem=problem)


def _next(page: Page) -> str:
    asked = page.param("next")
    return asked if _OWN_TARGET.fullmatch(asked) else "/"


async def _posted_token(request: web.Request) -> str:
    if not 0 < (request.content_length or 0) <= _FORM_BYTES_MAX:
        raise InvalidArgument("the form is empty, or too long to hold a token")
    incoming = Incoming(Body(request), _FORM_WAIT_S)
    try:
        async with asyncio.timeout(_FORM_WAIT_S):
            form = await incoming.read_all(_FORM_BYTES_MAX, "the size of a form")
    except (TimeoutError, Unavailable) as error:
        raise InvalidArgument("the form data is incomplete") from error
    return parse_qs(form.decode("ascii", "replace")).get("token", [""])[0]


def _refuse_other_sites(page: Page) -> None:
    """Raises PermissionDenied for a form that another site sent (CSRF).

    Browsers send `Sec-Fetch-Site` only over TLS and to loopback, and `Origin` with every form. A
    client that sends neither is no browser, so no other site steers it.
    """
    headers = page.request.headers
    if "Sec-Fetch-Site" in headers:
        is_own = headers["Sec-Fetch-Site"] in ("same-origin", "none")
    else:
        own = [url.split("/")[2] for url in (base_url(page.request, ""), page.urls.base)]
        is_own = "Origin" not in headers or headers["Origin"].partition("://")[2] in own
    if not is_own:
        raise PermissionDenied(
            "this form was sent from another site",
            next_step="use the form on this site; behind a proxy, set advertise.public_url",
        )
