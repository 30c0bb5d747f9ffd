"""Turns an error into a page that offers the visitor a next step.

The steps depend only on the URL, the error and the visitor's rights in a repository that they may
read. So a hidden repository or commit gets the same page as a missing one.
"""

from typing import NamedTuple

from aiohttp import web

from quorepo.rpc.edge.http.smart_http import error_response
from quorepo.rpc.features.web.cluster_picture import prose_and_commands
from quorepo.rpc.features.web.page import Page, RepositoryPage, is_browser
from quorepo.storage.errors import (
    InvalidArgument,
    LimitExceeded,
    NotFound,
    PermissionDenied,
    QuorepoError,
    RepositoryNotFound,
    Unauthenticated,
    Unavailable,
)

_TITLES = {
    400: "Invalid request",
    403: "Access denied",
    404: "Not found",
    413: "Too large to display",
    503: "Service unavailable",
    504: "The request timed out",
}
_PAGES_OF_PATHS = ("tree", "blob", "blame", "raw")
_FORK_HINT = ". In a comparison, only Head can name a fork, as FORK:BRANCH"

_Links = list[tuple[str, str]]  # labels and URLs


class Problem(NamedTuple):
    """An error as a page shows it."""

    message: str
    step: list[str]  # prose and commands in turns
    links: _Links


async def error_page(page: Page, error: QuorepoError) -> web.Response:
    """Returns an error page to a browser. Other clients get the same text and challenge as git."""
    is_anonymous = isinstance(error, Unauthenticated)
    if not is_browser(page.request) or (is_anonymous and "Authorization" in page.request.headers):
        return error_response(error)
    if is_anonymous:
        return page.redirect(page.urls.site("sign-in", next=page.target))

    code = error.http_status
    step, links = _advice(page, error)
    problem = Problem(error.message, prose_and_commands(error.next_step or step), links)
    opened = _still_open(page, error)
    if opened and opened.form and isinstance(error, NotFound | InvalidArgument):
        template, values = opened.form
        return await opened.render(template, code, problem=problem, **values)

    is_late = isinstance(error, LimitExceeded) and error.limit.endswith("_timeout_s")
    title = _TITLES.get(504 if is_late else code, "Something went wrong")
    if opened:
        links.append(("Back to the repository", opened.url()))
    response = await page.render("error.html", code, code=code, title=title, problem=problem)
    if isinstance(error, Unavailable):
        response.headers["Retry-After"] = "5"
    return response


def _still_open(page: Page, error: QuorepoError) -> RepositoryPage | None:
    """Returns the repository's page, unless the visitor has just lost access to it."""
    opened = page.opened
    is_lost = opened and isinstance(error, RepositoryNotFound) and error.path == opened.view.path
    return None if is_lost else opened


def _advice(page: Page, error: QuorepoError) -> tuple[str, _Links]:
    """Returns a step for an error that has none of its own, and links that help."""
    urls = page.urls
    target = "/" + page.target.lstrip("/")  # a browser takes `//host` for another site
    again = "Try again", urls.prefix + target
    match error:
        case RepositoryNotFound():
            return "check the spelling. If the repository is private, ask its admin for access", []
        case NotFound() if page.opened:
            step, links = _advice_on_missing(page.opened, error)
            return step + _FORK_HINT * (page.opened.name == "compare"), links
        case NotFound():
            path, is_repository, _ = target.partition("?")[0].partition(".git/")
            front = "Open the repository", f"{urls.prefix}{path}.git/"
            return "check the address", [front] if is_repository else []
        case InvalidArgument():
            return "check the address", []
        case PermissionDenied():
            other = "Sign in with another token", urls.site("sign-in", next=page.target)
            return "ask an admin for access", [other]
        case LimitExceeded():
            return "clone the repository, and use git for this", []
        case Unavailable():
            may_look = page.may_see_cluster or not page.identity.user
            cluster = "Cluster status", urls.site("cluster")
            return "try again in a moment", [again, cluster] if may_look else [again]
    return "if this happens again, send this message to an admin", [again]


def _advice_on_missing(page: RepositoryPage, error: NotFound) -> tuple[str, _Links]:
    missing = error.metadata.get("missing")
    if missing == "path" and page.name in _PAGES_OF_PATHS:
        return "it may have been moved or deleted", [
            ("Open the nearest folder", page.url("tree", page.rest, nearest=1)),
            ("History of this path", page.url("commits", page.rest)),
        ]
    if missing != "revision":
        return "check the address", []

    links = [("Branches", page.url("branches")), ("Tags", page.url("tags"))]
    if not page.may_write:
        return (
            "check the spelling. It may also have been deleted, or replaced by a force push",
            links,
        )
    step = (
        "check the spelling. A commit that no branch or tag contains opens only by its full id, "
        "and only until it is pruned"
    )
    return step, [*links, ("Ref log", page.url("ref-log"))]
