"""Builds the HTTP handlers of git and Git LFS, for the edge and for each front."""

from aiohttp import web

from quorepo.rpc.edge.http.go_import import GoImports
from quorepo.rpc.edge.http.http_server import git_application
from quorepo.rpc.edge.http.lfs_endpoint import LfsEndpoint
from quorepo.rpc.edge.http.lfs_transfers import LfsTransfers
from quorepo.rpc.edge.http.smart_http import Pages, SmartHttp
from quorepo.rpc.edge.request.client_address import TrustedProxies
from quorepo.rpc.edge.wiring.read_path import ReadParts
from quorepo.rpc.edge.writes.push import Pushes


def smart_http_handlers(parts: ReadParts, pages: Pages | None, pushes: Pushes | None) -> SmartHttp:
    """Creates the handlers of git's smart HTTP protocol. A front has no `pushes`."""
    public_url = parts.config.advertise.public_url
    go_imports = GoImports(
        parts.replica.directory,
        parts.access.guard,
        parts.access.logins,
        parts.replica.reads,
        public_url,
    )
    return SmartHttp(
        auditor=parts.access.auditor,
        bundles=parts.fetch.bundles,
        fetches=parts.fetch.fetches,
        go_imports=go_imports,
        guard=parts.access.guard,
        logins=parts.access.logins,
        pages=pages,
        pushes=pushes,
        refused_logins=parts.access.refused_logins,
        stale_reads=parts.replica.stale_reads,
        metrics=parts.base.metrics,
        limits=parts.config.limits,
        public_url=parts.config.advertise.public_url,
    )


def lfs_handlers(parts: ReadParts) -> LfsTransfers:
    """Creates the handlers of the LFS batch API and its transfers."""
    endpoint = LfsEndpoint(
        auditor=parts.access.auditor,
        guard=parts.access.guard,
        logins=parts.access.logins,
        refused_logins=parts.access.refused_logins,
        tokens=parts.access.lfs_tokens,
        metrics=parts.base.metrics,
        limits=parts.config.limits,
        public_url=parts.config.advertise.public_url,
    )
    return LfsTransfers(
        parts.replica.checked_files,
        endpoint,
        parts.lfs.files,
        parts.access.lfs_tokens,
        parts.base.metrics,
        parts.config.advertise,
    )


def http_application(parts: ReadParts, routes: list[web.RouteDef]) -> web.Application:
    """Creates an application that serves `routes` with the node's limits and error handling."""
    proxies = TrustedProxies(parts.config.listen.trusted_proxies)
    return git_application(
        routes,
        parts.base.failures,
        parts.base.metrics,
        parts.config.limits,
        proxies,
        parts.base.shedding,
    )
