"""Chooses the gRPC endpoints that `quorepo login` saves, and verifies the token against them."""

import base64
import dataclasses
import json
import ssl
from collections.abc import Iterator, Sequence
from typing import NamedTuple
from urllib.parse import urlsplit

from quorepo import Client, errors
from quorepo.rpc.cli.common.client import split_message
from quorepo.rpc.cli.common.failures import EXIT_UNAVAILABLE, Failure
from quorepo.rpc.cli.common.http_json import TIMEOUT_S, is_local, request_json
from quorepo.rpc.cli.common.oidc import claims_of
from quorepo.rpc.cli.common.options import addresses
from quorepo.rpc.cli.common.output import note
from quorepo.rpc.cli.common.saved_login import SavedLogin
from quorepo.rpc.cli.login.discovery import Cluster
from quorepo.rpc.client.options import ClientOptions
from quorepo.rpc.common.client_tls import client_context, system_cas
from quorepo.rpc.common.loopback import is_local_endpoint
from quorepo.rpc.common.tokens import LOGIN_PATH, SHORT_HEADER_CHARACTERS


class VerifiedLogin(NamedTuple):
    """The user that a valid token identifies, and the API endpoints to save."""

    actor: str
    label: str
    node_urls: Sequence[str]
    endpoints: tuple[str, ...]


def api_options(cluster: Cluster, endpoints: tuple[str, ...]) -> ClientOptions:
    """Returns the client options for reaching a cluster's gRPC API: its endpoints and CAs.

    The user's `endpoints` replace the advertised one.
    """
    described = cluster.description
    endpoints = endpoints or _api_address(cluster)
    ca_pem = None
    if described.api_tls or not all(map(is_local_endpoint, endpoints)):
        # The API may have the cluster's own CA while git has a public one, which vouches for it.
        ca_pem = (cluster.ca_pem or _public_cas()) + (described.ca_pem or "").encode()
    return ClientOptions(endpoints, ca_pem, TIMEOUT_S, TIMEOUT_S, one_node=True)


def _api_address(node: Cluster, *, at_git_host: bool = False) -> tuple[str, ...]:
    address = node.description.api_address
    # A remote node's loopback address would reach this machine instead.
    if at_git_host or (is_local_endpoint(address) and not is_local(node.url)):
        address = f"[{urlsplit(node.url).hostname}]:{address.rpartition(':')[2]}"
    return addresses([address])


def other_endpoints(nodes: Sequence[Cluster], options: ClientOptions) -> Iterator[str]:
    """Yields the gRPC addresses of those `nodes` that may safely receive a token: those with TLS if
    `options` has CAs, and otherwise those on this machine.
    """
    for node in nodes:
        [address] = _api_address(node)
        is_plain = node.url.startswith("http:") and not node.description.api_tls
        if node.description.api_tls if options.ca_pem else is_plain and is_local_endpoint(address):
            yield address


def _public_cas() -> bytes:
    stored = map(ssl.DER_cert_to_PEM_cert, client_context().get_ca_certs(binary_form=True))
    return system_cas() or "".join(stored).encode()  # Windows keeps them in no file


def check_size(cluster: Cluster, token: str, *, for_git: bool) -> None:
    """Raises Failure if the nodes or a proxy would refuse a token's length. It sends no token."""
    basic = b"Basic " + base64.b64encode(f"quorepo:{token}".encode())
    length = len(basic if for_git else f"Bearer {token}")
    limit = cluster.description.header_characters_max
    cause = f"the token is too long: its header has {length} characters"
    advice = "ask your admin to put fewer groups into the token"
    if length > limit:
        raise Failure(f"{cause}, and the cluster takes {limit}", next_step=advice)
    if for_git and length > SHORT_HEADER_CHARACTERS:
        tls = client_context(ca_pem=cluster.ca_pem)
        status, _ = request_json(cluster.url + LOGIN_PATH, None, {"X-Padding": "x" * length}, tls)
        if 400 <= status < 500:
            advice += ", or to raise the proxy's limit"
            raise Failure(f"{cause}, which a proxy refuses (HTTP {status})", next_step=advice)


def check_token(cluster: Cluster, options: ClientOptions, login: SavedLogin) -> VerifiedLogin:
    """Verifies a login's token with a call to the cluster's API, and returns who it identifies.

    Raises Failure unless the cluster accepts it.
    """
    token, choices = login.token, [options.endpoints]
    if cluster.description.has_public_url and options.ca_pem and not login.endpoints:
        # The public name outlives any node, but a balancer may forward only git's port.
        choices.insert(0, _api_address(cluster, at_git_host=True))
    problem = ""
    for endpoints in dict.fromkeys(choices):
        tried = dataclasses.replace(options, endpoints=endpoints, token=token)
        try:
            with Client.with_options(tried) as client:
                caller = client.access.caller()
        except errors.Unavailable as error:
            problem = problem or split_message(error)[0]
        except errors.ApiError as error:
            raise _refused(cluster, token, split_message(error)[0]) from error
        else:
            if problem:
                note(f"warning: {problem}; commands depend on {endpoints[0]} (see --endpoint)")
            return VerifiedLogin(caller.actor, caller.label, caller.node_urls, endpoints)
    # Often only git's port is open to laptops, and git needs no more.
    status, answer = request_json(
        f"{cluster.url}/quorepo.v1.AccessService/GetCaller",
        b"{}",
        {"Authorization": f"Bearer {token}", "Content-Type": "application/json"},
        client_context(ca_pem=cluster.ca_pem),
    )
    advice = "log in with --endpoint HOST:PORT of an API that this machine can reach"
    if answer.get("code") == "unauthenticated":
        raise _refused(cluster, token, answer.get("message", ""))
    if status != 200 or "actor" not in answer:
        raise Failure(problem, next_step=advice, exit_code=EXIT_UNAVAILABLE)
    note(f"warning: only git will work ({problem}); for quorepo's commands, {advice}")
    node_urls = answer.get("nodeUrls", ())
    return VerifiedLogin(answer["actor"], answer.get("label", ""), node_urls, choices[0])


def _refused(cluster: Cluster, token: str, why: str) -> Failure:
    if claims := claims_of(token):  # without the signature, they are no credential
        note(f"Your token's claims, for your admin: {json.dumps(claims)}")
    return Failure(f"{cluster.url} refused the token: {why}", next_step="ask your admin for access")
