"""Tells `quorepo login` the cluster's addresses and its providers for single sign-on.

The caller has no credential yet, so the answer must not name other issuers, or any binding.
"""

import contextlib
import time

from aiohttp import web

from quorepo.cluster.peer.certificates import certificate_pem, read_certificates
from quorepo.rpc.common.tokens import LOGIN_PATH
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.issuer_keys import issuers_by_url
from quorepo.rpc.edge.access.logins import HEADER_CHARACTERS_MAX
from quorepo.rpc.edge.audit.auditor import Auditor
from quorepo.rpc.edge.http.base_urls import base_url
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import ANONYMOUS
from quorepo.storage.disk.changed_files import CHECK_INTERVAL_S
from quorepo.storage.errors import ConfigError, Unavailable
from quorepo.storage.processes.external_calls import ExternalCall
from quorepo.v1 import access_pb2

_PROVIDERS_MAX = 10
_RELOAD_S = 1.0


class _PublishedCa:
    """Caches the result of `_cluster_ca`, and keeps the last one while reading the files hangs."""

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self._pem: str | None = None  # None: the files are unusable
        self._reload = ExternalCall("the certificates", self._load)
        self._load()

    async def pem(self) -> str:
        if time.monotonic() > self._loaded_at + CHECK_INTERVAL_S:
            with contextlib.suppress(Unavailable):  # health reports files that hang
                await self._reload.run(_RELOAD_S)
        if self._pem is None:
            raise Unavailable("this node cannot read its certificates")
        return self._pem

    def _load(self) -> None:
        try:
            self._pem = _cluster_ca(self._config)
        except ConfigError:  # its message names this node's files, and their watch logs it
            self._pem = None
        self._loaded_at: float = time.monotonic()


def login_route(auditor: Auditor, directory: Directory, config: NodeConfig) -> web.RouteDef:
    """Returns the route that tells `quorepo login` the cluster's addresses and sign-on providers.

    It answers from this node's memory, and never asks the leader.
    """
    ca = _PublishedCa(config)

    async def describe(request: web.Request) -> web.Response:
        with auditor.request_context(
            ANONYMOUS, "providers", "http", request.remote or "", None
        ) as ctx:
            ctx.is_read = False  # of no repository
            answer = {
                "git_url": base_url(request, config.advertise.public_url),
                "has_public_url": bool(config.advertise.public_url),
                "header_characters_max": HEADER_CHARACTERS_MAX,
                "api_address": config.advertise.grpc_address,
                "api_tls": config.grpc.tls is not None,
                "ca_pem": await ca.pem(),
                "providers": directory.remembered(_providers, directory),
            }
        return web.json_response(answer, headers={"Cache-Control": "no-store"})

    return web.get(LOGIN_PATH, describe)


def _cluster_ca(config: NodeConfig) -> str:
    """Returns the cluster's CAs as PEM if one has signed a client listener's certificate."""
    for tls in filter(None, (config.http.tls, config.grpc.tls)):
        authorities = read_certificates(config.cluster.tls.ca_file, "ca_file")
        if tls.certificate_file is not None:
            leaf = read_certificates(tls.certificate_file, "certificate_file")[0]
            if all(each.subject != leaf.issuer for each in authorities):
                continue
        return b"".join(map(certificate_pem, authorities)).decode()
    return ""


def _providers(directory: Directory) -> list[dict[str, str]]:
    issuers = map(access_pb2.Issuer.FromString, issuers_by_url(directory).values())
    return [
        {"name": each.name, "url": each.url, "client_id": each.client_id, "scopes": each.scopes}
        for each in issuers
        if each.client_id
    ][:_PROVIDERS_MAX]
