"""Tells `quorepo login` the cluster's addresses and its providers for single sign-on.

The caller has no credential yet, so the answer must not name other issuers, or any binding.
"""

from __future__ import annotations

from aiohttp import web

from quorepo.rpc.common.tokens import LOGIN_PATH
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.issuer_keys import issuers_by_url
from quorepo.rpc.edge.audit.auditor import Auditor
from quorepo.rpc.edge.http.base_urls import base_url
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import ANONYMOUS
from quorepo.v1 import access_pb2

_PROVIDERS_MAX = 10


def login_route(auditor: Auditor, directory: Directory, config: NodeConfig) -> web.RouteDef:
    """Returns the route. It answers from this node's memory, and never asks the leader."""

    async def describe(request: web.Request) -> web.Response:
        with auditor.visit(ANONYMOUS, "providers", "http", request.remote or "", None) as visit:
            visit.is_read = False  # of no repository
            answer = {
                "git_url": base_url(request, config.advertise.public_url),
                "api_address": config.advertise.grpc_address,
                "api_tls": config.grpc.tls is not None,
                "providers": directory.remembered(_providers, directory),
            }
        return web.json_response(answer, headers={"Cache-Control": "no-store"})

    return web.get(LOGIN_PATH, describe)


def _providers(directory: Directory) -> list[dict[str, str]]:
    issuers = map(access_pb2.Issuer.FromString, issuers_by_url(directory).values())
    return [
        {"name": each.name, "url": each.url, "client_id": each.client_id, "scopes": each.scopes}
        for each in issuers
        if each.client_id
    ][:_PROVIDERS_MAX]
