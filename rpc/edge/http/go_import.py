"""Tells `go get HOST/team/lib` which repository holds an import path.

See "Remote import paths" in `go help importpath`. A caller that may not read gets the same response
whether or not a repository exists.
"""

import contextlib
import html

from aiohttp import web

from quorepo.rpc.edge.access.former_paths import served_at
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.http.base_urls import base_url
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.request.callers import as_node
from quorepo.rpc.edge.request.rights import ANONYMOUS, Resource
from quorepo.storage.errors import InvalidArgument, QuorepoError
from quorepo.storage.names import normalize_path

_PARTS = 2  # of a path whose repository is not known: team/lib
_PARTS_MAX = 32  # looked up, each alone


def asks_for_go_import(request: web.Request) -> bool:
    """Returns whether this is a GET with `?go-get=1`, as the go command sends it."""
    return request.method == "GET" and request.query.get("go-get") == "1"


class GoImports:
    """Serves the `go-import` page that tells `go get` which repository has an import path."""

    def __init__(
        self, directory: Directory, guard: Guard, logins: Logins, reads: Reads, public_url: str
    ) -> None:
        self._public_url = public_url
        self._directory = directory
        self._guard = guard
        self._logins = logins
        self._reads = reads

    async def page(self, request: web.Request) -> web.Response:
        """Returns the HTML page whose meta tag names the repository's import path and clone URL."""
        parts = request.path.strip("/").removesuffix(".git").split("/")
        root = await self._longest_repository(request, parts) or "/".join(parts[:_PARTS])
        url = f"{base_url(request, self._public_url)}/{root}"
        content = html.escape(f"{url.partition('://')[2]} git {url}.git")
        page = f'<!DOCTYPE html>\n<meta name="go-import" content="{content}">\n'
        return web.Response(text=page, content_type="text/html")

    async def _longest_repository(self, request: web.Request, parts: list[str]) -> str | None:
        identity = ANONYMOUS
        with contextlib.suppress(QuorepoError):  # the client comes back with a credential to clone
            identity = await self._logins.by_header(request.headers.get("Authorization"))
        if not (identity.user or self._directory.is_in_use):
            return None
        for count in range(min(len(parts), _PARTS_MAX), 0, -1):
            try:
                path = normalize_path("/".join(parts[:count]))
            except InvalidArgument:
                continue
            moved = served_at(self._directory, path)
            if moved and self._guard.may(identity, "read", moved):
                return path  # the module keeps its name, and git is served there
            if not self._guard.may(identity, "read", self._directory.resource(path)):
                continue
            with as_node():  # the right is checked again below, since a rename may come in between
                view = await self._reads.find(path, consistency="local")
            if view is not None and self._guard.may(
                identity, "read", Resource(path, view.repository_id)
            ):
                return path
        return None
