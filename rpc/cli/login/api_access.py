"""Decides how a login reaches the cluster's API, and checks a token there."""

from __future__ import annotations

import dataclasses
import ssl
from urllib.parse import urlsplit

from quorepo import Client, errors
from quorepo.rpc.cli.common.client import split_message
from quorepo.rpc.cli.common.failures import EXIT_UNAVAILABLE, Failure
from quorepo.rpc.cli.common.http_json import TIMEOUT_S, is_local, request_json
from quorepo.rpc.cli.common.options import addresses
from quorepo.rpc.cli.common.output import note
from quorepo.rpc.cli.login.discovery import Cluster
from quorepo.rpc.client.options import ClientOptions
from quorepo.rpc.common.client_tls import client_context, system_cas
from quorepo.rpc.common.loopback import stays_here


def api_options(cluster: Cluster, endpoints: tuple[str, ...]) -> ClientOptions:
    """Returns the API's endpoints and CAs. The user's `endpoints` replace the advertised one."""
    described = cluster.description
    if not endpoints:
        address = described.api_address
        if stays_here(address) and not is_local(cluster.url):  # the node's loopback is not ours
            address = f"[{urlsplit(cluster.url).hostname}]:{address.rpartition(':')[2]}"
        endpoints = addresses([address])
    ca_pem = None
    if described.api_tls or not all(map(stays_here, endpoints)):
        # The API may have the cluster's own CA while git has a public one, which vouches for it.
        ca_pem = (cluster.ca_pem or _public_cas()) + (described.ca_pem or "").encode()
    return ClientOptions(endpoints, ca_pem, TIMEOUT_S, TIMEOUT_S, "session", one_node=True)


def _public_cas() -> bytes:
    stored = map(ssl.DER_cert_to_PEM_cert, client_context().get_ca_certs(binary_form=True))
    return system_cas() or "".join(stored).encode()  # Windows keeps them in no file


def check_token(cluster: Cluster, options: ClientOptions, token: str) -> tuple[str, str]:
    """Returns the actor and the label of a token. Raises Failure unless the cluster accepts it."""
    try:
        with Client.with_options(dataclasses.replace(options, token=token)) as client:
            caller = client.access.caller()
        return caller.actor, caller.label
    except errors.Unavailable as error:
        problem = split_message(error)[0]
    except errors.ApiError as error:
        raise _refused(cluster, split_message(error)[0]) from error
    # Often only git's port is open to laptops, and git needs no more.
    status, answer = request_json(
        f"{cluster.url}/quorepo.v1.AccessService/GetCaller",
        b"{}",
        {"Authorization": f"Bearer {token}", "Content-Type": "application/json"},
        client_context(ca_pem=cluster.ca_pem),
    )
    advice = "log in with --endpoint HOST:PORT of an API that this machine can reach"
    if answer.get("code") == "unauthenticated":
        raise _refused(cluster, answer.get("message", ""))
    if status != 200 or "actor" not in answer:
        raise Failure(problem, next_step=advice, exit_code=EXIT_UNAVAILABLE)
    note(f"warning: only git will work ({problem}); for quorepo's commands, {advice}")
    return answer["actor"], answer.get("label", "")


def _refused(cluster: Cluster, why: str) -> Failure:
    return Failure(f"{cluster.url} refused the token: {why}", next_step="ask your admin for access")
