"""Builds the HTTP handlers of git and Git LFS, for the edge and for each front."""

from aiohttp import web

from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.http.go_import import GoImports
from quorepo.rpc.edge.http.http_server import git_application
from quorepo.rpc.edge.http.lfs_endpoint import LfsEndpoint
from quorepo.rpc.edge.http.lfs_transfers import LfsTransfers
from quorepo.rpc.edge.http.smart_http import Pages, SmartHttp
from quorepo.rpc.edge.request.client_address import TrustedProxies
from quorepo.rpc.edge.wiring.access import AccessParts
from quorepo.rpc.edge.wiring.base import BaseParts, ReplicaParts
from quorepo.rpc.edge.wiring.read_path import FetchParts, LfsParts
from quorepo.rpc.edge.writes.push import Pushes


def smart_http_handlers(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    access: AccessParts,
    fetch: FetchParts,
    pages: Pages | None,
    pushes: Pushes | None,
) -> SmartHttp:
    """Creates the handlers of git's smart HTTP protocol. A front has no `pushes`."""
    public_url = config.advertise.public_url
    go_imports = GoImports(
        replica.directory, access.guard, access.logins, replica.reads, public_url
    )
    return SmartHttp(
        auditor=access.auditor,
        bundles=fetch.bundles,
        fetches=fetch.fetches,
        go_imports=go_imports,
        guard=access.guard,
        logins=access.logins,
        pages=pages,
        pushes=pushes,
        refused_logins=access.refused_logins,
        stale_reads=replica.stale_reads,
        metrics=base.metrics,
        limits=config.limits,
        public_url=config.advertise.public_url,
    )


def lfs_handlers(
    config: NodeConfig, base: BaseParts, replica: ReplicaParts, access: AccessParts, lfs: LfsParts
) -> LfsTransfers:
    """Creates the handlers of the LFS batch API and its transfers."""
    endpoint = LfsEndpoint(
        auditor=access.auditor,
        guard=access.guard,
        logins=access.logins,
        refused_logins=access.refused_logins,
        tokens=access.lfs_tokens,
        metrics=base.metrics,
        limits=config.limits,
        public_url=config.advertise.public_url,
    )
    return LfsTransfers(
        replica.checked_files,
        endpoint,
        lfs.files,
        access.lfs_tokens,
        base.metrics,
        config.advertise,
    )


def http_application(
    config: NodeConfig, base: BaseParts, routes: list[web.RouteDef]
) -> web.Application:
    """Creates an application that serves `routes` with the node's limits and error handling."""
    proxies = TrustedProxies(config.listen.trusted_proxies)
    return git_application(
        routes, base.failures, base.metrics, config.limits, proxies, base.shedding
    )
