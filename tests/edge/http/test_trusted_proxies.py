"""The audit names the client behind a trusted proxy, and nobody else can choose an address."""

import contextlib
import http.client
import json

import grpc
import pytest
from support.access import add_user
from support.edge import edge_config
from support.grpc_api import serving_api
from support.waiting import eventually

from quorepo.rpc.edge.request.client_address import PROXY_ADDRESS, TrustedProxies
from quorepo.v1 import repository_pb2, repository_pb2_grpc

PROXY, OUTSIDER, CLIENT, FORGED = "127.0.0.1", "127.0.0.9", "192.0.2.1", "192.0.2.66"


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node") / "data"
    with serving_api(folder, listen={"trusted_proxies": [PROXY]}, api={"over_http": True}) as api:
        yield api


@pytest.fixture
def user(api, client, path):
    client.repositories.create(path)
    return add_user(api, "write", path)


def audited(client, path, user):
    pages = client.audit.pages(path, kinds=["read", "change"])
    return {one.client for page in pages for one in page.records if one.user == user.user}


@pytest.mark.parametrize(
    ("door", "source", "real_ip", "expected"),
    [
        *((door, PROXY, FORGED, CLIENT) for door in ("git", "page", "lfs", "connect")),
        ("git", OUTSIDER, PROXY, OUTSIDER),
        ("connect", OUTSIDER, PROXY, OUTSIDER),
        ("git", PROXY_ADDRESS, PROXY, CLIENT),
        ("git", PROXY_ADDRESS, OUTSIDER, OUTSIDER),
    ],
)
def test_audit_uses_the_forwarded_http_client_address_only_from_a_trusted_proxy(
    api, client, path, user, door, source, real_ip, expected
):
    url, body = {
        "git": (f"/{path}/info/refs?service=git-upload-pack", None),
        "page": (f"/{path}.git/", None),
        "lfs": (f"/{path}.git/info/lfs/locks", None),
        "connect": (
            "/quorepo.v1.RepositoryService/GetRepository",
            json.dumps({"path": path}),
        ),
    }[door]
    headers = {
        "Authorization": f"Bearer {user.token}",
        "Accept": "application/xhtml+xml" if door == "page" else "*/*",
        "Content-Type": "application/json",
        "X-Forwarded-For": f"{FORGED}, {CLIENT}",
        "X-Real-IP": real_ip,
    }
    connection = http.client.HTTPConnection(api.under_test.address, source_address=(source, 0))
    with contextlib.closing(connection):
        connection.request("POST" if body else "GET", url, body, headers)
        answer = connection.getresponse()
        text = answer.read()
    assert answer.status == 200, text
    assert eventually(lambda: audited(client, path, user)) == {expected}


def test_audit_uses_the_forwarded_grpc_client_address_behind_a_trusted_proxy(
    endpoint, client, path, user
):
    hops = [("x-forwarded-for", one) for one in (FORGED, f"{FORGED}, {CLIENT}, {PROXY}")]
    with grpc.insecure_channel(endpoint) as channel:
        repository_pb2_grpc.RepositoryServiceStub(channel).GetRepository(
            repository_pb2.GetRepositoryRequest(path=path),
            metadata=[("authorization", f"Bearer {user.token}"), *hops],
        )
    assert eventually(lambda: audited(client, path, user)) == {CLIENT}


@pytest.mark.parametrize(
    ("peer", "header", "expected"),
    [
        ("10.0.0.1", "", "10.0.0.1"),
        ("10.0.0.1", "10.0.0.3, 10.0.0.2", "10.0.0.3"),
        ("10.0.0.1", f"{FORGED}, unknown, 10.0.0.2", "10.0.0.2"),
        ("::ffff:10.0.0.1", f"{CLIENT}:4711", CLIENT),
        ("fd00::1", "[2001:DB8::1]:4711", "2001:db8::1"),
        ("fd00::1", "fe80::1%any text", "fe80::1"),
        ("unix:", FORGED, "unix:"),
    ],
)
def test_client_address_is_parsed_from_common_forwarded_header_formats(peer, header, expected):
    assert TrustedProxies(["10.0.0.0/8", "fd00::/8"]).client(peer, [header]) == expected
    assert TrustedProxies([]).client(peer, [header]) == peer


@pytest.mark.parametrize("entry", ["proxy.example", "10.0.0.1/8"])
def test_invalid_trusted_proxy_entry_is_named_in_the_config_error(tmp_path, entry):
    with pytest.raises(ValueError, match=rf"listen.trusted_proxies\n.*{entry}"):
        edge_config(tmp_path, listen={"trusted_proxies": [entry]})
