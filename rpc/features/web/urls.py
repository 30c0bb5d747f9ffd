"""The URLs of pages, below the sub-path of `advertise.public_url`."""

from urllib.parse import quote, urlencode, urlsplit

from aiohttp import web

Value = str | bytes | int | None


def unstripped_prefix(request: web.Request, public_url: str) -> str:
    """Returns the path prefix of `public_url` if the request's path still begins with it, and
    otherwise "". That happens if no proxy has stripped it, as when a visitor follows our links at
    the node's own address. Behind a load balancer, that prefix is a repository folder.
    """
    public, path = urlsplit(public_url), request.rel_url.raw_path
    is_direct = request.host.lower() != public.netloc.lower() and not any(
        name.lower().startswith(("forwarded", "x-forwarded-")) for name in request.headers
    )
    is_own_page = path.startswith(f"{public.path}/-/") and ".git/" not in path
    return public.path if is_own_page or (is_direct and path.startswith(f"{public.path}/")) else ""


class Urls:
    """Builds the links between web pages.

    The links contain no host name, so a browser stays on the node or load balancer that it uses.
    """

    def __init__(self, base: str, public_url: str, kept: str) -> None:
        self.kept = kept  # see `unstripped_prefix`
        self.base = base  # with scheme, host and sub-path, for text that a visitor copies
        self.prefix = urlsplit(public_url).path

    def home(self, /, **query: Value) -> str:
        """Returns the URL of the list of repositories."""
        return f"{self.prefix}/{query_of(query)}"

    def folder(self, folder: str, /, **query: Value) -> str:
        """Returns the URL that lists the repositories below a folder (`team/`); all if empty."""
        return f"{self.prefix}/{quote(folder)}{query_of(query)}"

    def site(self, name: str, /, **query: Value) -> str:
        """Returns the URL of a page that belongs to no repository."""
        return f"{self.prefix}/-/{name}{query_of(query)}"

    def repository(self, path: str, /, *parts: str | bytes, **query: Value) -> str:
        """Returns the URL of a repository's page. Empty parts and values are omitted."""
        below = "/".join(quote(part) for part in parts if part)
        return f"{self.prefix}/{quote(path)}.git/{below}{query_of(query)}"


def query_of(values: dict[str, Value]) -> str:
    """Returns a URL's query with its `?`, or an empty text. Empty values are omitted."""
    given = {name: value for name, value in values.items() if value not in (None, "", b"")}
    return f"?{urlencode(given, safe='/')}" if given else ""
