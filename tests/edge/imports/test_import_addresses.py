"""Whom a node asks for an import, and what it tells them."""

import datetime
import logging
import socket
import ssl
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest
from support.git import WorkTree
from support.grpc_api import Api
from support.http_backend import Backend, backend, bare_clone
from support.importing import answer, configure, failed, imported
from support.peer_certificates import authority, now

from quorepo.cluster.peer.authority import issue_listener_certificate
from quorepo.rpc.config.sections import ImportsSection
from quorepo.rpc.edge.allowed_connections import AddressRefused, is_public, pool_manager
from quorepo.v1 import import_pb2

PB = import_pb2
SECRET = "Basic c2VjcmV0OnNlY3JldA=="


@pytest.mark.parametrize(
    "address",
    [
        *("127.0.0.1", "10.1.2.3", "172.16.0.1", "192.168.1.1", "169.254.169.254", "100.64.0.1"),
        *("0.0.0.0", "224.0.0.1", "255.255.255.255", "192.0.2.1", "240.0.0.1", "198.18.0.1"),
        *("::", "::1", "fe80::1%eth0", "fc00::1", "fd12::1", "ff02::1", "2001:db8::1"),
        *("::ffff:127.0.0.1", "::ffff:10.0.0.1", "64:ff9b::10.0.0.1", "64:ff9b::7f00:1"),
        *("2002:0a00:0001::", "2001:0:4136:e378:8000:63bf:3fff:fdd2", "fec0::1"),
    ],
)  # fmt: skip
def test_private_and_reserved_addresses_are_not_public(address: str) -> None:
    assert not is_public(address)


def test_global_ipv4_and_ipv6_addresses_are_public() -> None:
    for address in ("8.8.8.8", "2606:4700::1111", "64:ff9b::8.8.8.8", "::ffff:8.8.8.8"):
        assert is_public(address)


def test_by_default_imports_allow_only_https_to_public_addresses(
    api: Api, path: str, source: Backend
) -> None:
    configure(api, **ImportsSection().model_dump())
    plain = api.refused(
        api.imports.ImportRepository,
        PB.ImportRepositoryRequest(path=path, url=source.url("app.git")),
    )
    assert plain.info.reason == "SOURCE_NOT_ALLOWED"
    for host in ("localhost", "127.0.0.1", "[::1]", "[::ffff:127.0.0.1]", "2130706433"):
        port = source.address.rpartition(":")[2]
        operation = failed(api, path, f"https://{host}:{port}/app.git")
        assert operation.error_reason == "SOURCE_NOT_ALLOWED", operation
        assert "not public" in operation.error_message
    assert source.seen == []


def test_https_import_needs_a_trusted_certificate_and_follows_no_redirect_to_http(
    api: Api, history: WorkTree, path: str, tmp_path: Path
) -> None:
    """Also: a redirect that leads from https to http is not followed."""
    bare_clone(history.path, tmp_path / "served" / "app.git")
    lifetime = datetime.timedelta(days=1)
    issued = issue_listener_certificate(authority("public"), ["localhost"], now(), lifetime)
    pair = tmp_path / "pair.pem"
    pair.write_bytes(issued.certificate_pem + issued.key_pem)
    ca_file = tmp_path / "ca.pem"
    ca_file.write_bytes(authority("public").certificate_pem)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pair)
    with backend(tmp_path / "served", tls) as source:
        configure(api, allow_http=False)
        unknown = failed(api, path, source.url("app.git"))
        assert unknown.error_reason == "SOURCE_FAILED"
        assert "certificate" in unknown.error_message.lower()
        (tmp_path / "utf-16.pem").write_text(ca_file.read_text(), encoding="utf-16")
        configure(api, allow_http=False, ca_file=tmp_path / "utf-16.pem")
        unreadable = failed(api, path, source.url("app.git"))
        assert unreadable.error_reason == "SOURCE_FAILED"
        assert "cannot load imports.ca_file" in unreadable.error_message
        assert "save it as UTF-8" in unreadable.error_message
        configure(api, allow_http=False, ca_file=ca_file)
        another = failed(api, path, source.url("app.git").replace("localhost", "127.0.0.1"))
        assert "certificate" in another.error_message.lower()
        imported(api, path, source.url("app.git"))

        def redirect(handler: BaseHTTPRequestHandler) -> bool:
            answer(handler, 302, Location=f"http://{source.address}{handler.path}")
            return True

        source.instead = redirect
        downgraded = failed(api, f"{path}-2", source.url("app.git"))
        assert downgraded.error_reason == "SOURCE_NOT_ALLOWED", downgraded
        assert "a scheme that is not allowed" in downgraded.error_message


def test_host_is_resolved_once_per_connection_to_prevent_dns_rebinding(
    source: Backend, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A name whose address changes between the look and the connection (DNS rebinding)."""
    port = int(source.address.rpartition(":")[2])
    answers = ["192.0.2.7", "127.0.0.1", "10.0.0.1"]
    asked: list[str] = []

    def resolve(host: str, *_arguments: Any, **_named: Any) -> list[Any]:
        asked.append(host)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (answers[len(asked) - 1], port))]

    judged: list[str] = []

    def judge(address: str) -> bool:
        judged.append(address)
        return address == "127.0.0.1"

    monkeypatch.setattr("quorepo.rpc.edge.allowed_connections.socket.getaddrinfo", resolve)
    monkeypatch.setattr("quorepo.rpc.edge.allowed_connections.is_public", judge)
    manager = pool_manager(allow_http=True, allow_private=False, idle_timeout_s=10, ca_file=None)
    url = f"http://changing.example:{port}/app.git/HEAD"
    with pytest.raises(AddressRefused, match=r"192\.0\.2\.7"):
        manager.request("GET", url)
    assert manager.request("GET", url).status == 200
    assert asked == ["changing.example"] * 2
    assert judged == answers[:2]


@pytest.mark.parametrize(
    ("target", "reason"),
    [
        ("ftp://127.0.0.1/app.git/info/refs", "SOURCE_NOT_ALLOWED"),
        ("file:///etc/passwd", "SOURCE_FAILED"),
    ],
)
def test_a_redirect_to_another_scheme_is_not_followed(
    api: Api, path: str, source: Backend, target: str, reason: str
) -> None:
    def redirect(handler: BaseHTTPRequestHandler) -> bool:
        answer(handler, 302, Location=target)
        return True

    source.instead = redirect
    assert failed(api, path, source.url("app.git")).error_reason == reason


@pytest.mark.parametrize(
    "url",
    [
        *("", "app.git", "ssh://h/a", "file:///etc", "git://h/a", "https://", "https:///a"),
        *("https://u:p@h/a", "https://u@h/a", "https://h/a?token=x", "https://h/a#x"),
        *("https://h:99999/a", "https://h/a\nb", "https://h/\\a", "https://h/ä", "https://[::1/a"),
    ],
)  # fmt: skip
def test_invalid_source_url_is_refused_immediately(api: Api, path: str, url: str) -> None:
    error = api.refused(
        api.imports.ImportRepository, PB.ImportRepositoryRequest(path=path, url=url)
    )
    assert error.code == "INVALID_ARGUMENT"


def test_authorization_header_is_sent_only_to_its_origin_and_never_logged(
    api: Api, path: str, source: Backend, caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    caplog.set_level(logging.DEBUG)
    source.authorization = SECRET
    operation = failed(api, path, source.url("app.git"))
    assert "asks for an authorization (401)" in operation.error_message
    wrong = failed(api, path, source.url("app.git"), authorization="Basic d3Jvbmc6d3Jvbmc=")
    assert "refuses the authorization" in wrong.error_message
    with backend(tmp_path / "served") as elsewhere:

        def redirect(handler: BaseHTTPRequestHandler) -> bool:
            answer(handler, 302, Location=f"http://{elsewhere.address}{handler.path}")
            return True

        source.instead = redirect
        imported(api, f"{path}-moved", source.url("app.git"), authorization=SECRET)
        assert elsewhere.seen
        assert {given for _path, given in elsewhere.seen} == {""}
    source.instead = None
    imported(api, path, source.url("app.git"), authorization=SECRET)
    logged = caplog.text + "".join(str(record.__dict__) for record in caplog.records)
    assert "'source': 'url'" in logged
    assert SECRET.split()[1] not in logged
    commands = b"".join(c.SerializeToString() for c in api.under_test.core.commands)
    assert SECRET.encode() not in commands
