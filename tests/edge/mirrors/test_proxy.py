"""With `node.proxy_url` outgoing calls pass the proxy, and still only to allowed addresses."""

import base64
import contextlib
import select
import socket
import ssl
import threading
import time
from datetime import timedelta
from http.server import BaseHTTPRequestHandler
from unittest.mock import AsyncMock
from urllib.parse import urlsplit

import pydantic
import pytest
from support.git import refs_in
from support.http_backend import backend, bare_clone
from support.importing import answer, failed, imported
from support.lfs_pointers import pointer
from support.mock_server import MockServer
from support.peer_certificates import authority, now
from support.silent_address import SILENT, silent_port
from support.waiting import PATIENCE_S

from quorepo.cluster.peer.authority import issue_listener_certificate
from quorepo.rpc.config.sections import NodeSection
from quorepo.rpc.edge import allowed_connections
from quorepo.rpc.features.imports.fetching import Source
from quorepo.rpc.features.mirrors.sent_files import KnownFiles
from quorepo.storage.errors import Unavailable

ACCOUNT = "Basic " + base64.b64encode(b"ann:hush@1").decode()


class Proxy(BaseHTTPRequestHandler):
    """Notes each target, and leads only to the test's own server."""

    rbufsize = 0

    def do_GET(self):
        is_tunnel = self.command == "CONNECT"
        url = urlsplit(f"//{self.path}" if is_tunnel else self.path)
        self.server.asked.append((url.hostname, str(self.headers)))
        if self.headers["Proxy-Authorization"] != ACCOUNT:
            answer(self, 407)
            return
        if url.hostname == SILENT:
            self.rfile.read()  # until the client gives up
            return
        with socket.create_connection(("127.0.0.1", self.server.leads_to)) as far:
            if is_tunnel:
                self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            else:
                lines = [f"{self.command} {url.path}?{url.query} HTTP/1.1"]
                lines += [f"{name}: {value}" for name, value in self.headers.items()]
                far.sendall("\r\n".join([*lines, "", ""]).encode())
            other = {far: self.connection, self.connection: far}
            with contextlib.suppress(ConnectionError):
                while data := (ready := select.select(list(other), [], [])[0][0]).recv(65536):
                    other[ready].sendall(data)

    do_POST = do_CONNECT = do_GET

    def log_message(self, *_):
        pass


@pytest.fixture
def edge(api):
    return api.under_test.edge


@pytest.fixture(params=["http", "https"])
def far(request, edge, tmp_path, monkeypatch):
    """A git server that also takes webhooks."""
    issued = issue_listener_certificate(authority(), ["localhost"], now(), timedelta(days=1))
    (tmp_path / "ca.pem").write_bytes(authority().certificate_pem)
    (tmp_path / "own.pem").write_bytes(issued.certificate_pem + issued.key_pem)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "own.pem")
    for section in (edge.config.imports, edge.config.callbacks):
        monkeypatch.setitem(section.__dict__, "ca_file", tmp_path / "ca.pem")
    with backend(tmp_path, tls if request.param == "https" else None) as served:
        served.address = served.address.replace("127.0.0.1", "localhost")
        served.instead = lambda it: it.path.startswith("/hook") and not answer(it, 200, b"fine")
        yield served


@pytest.fixture
def proxy(edge, far, monkeypatch):
    for name in ("NO_PROXY", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
    with MockServer(("127.0.0.1", 0), Proxy) as server:
        server.asked, server.leads_to = [], urlsplit(far.url("")).port
        server.url = f"http://ann:hush%401@127.0.0.1:{server.server_port}"
        monkeypatch.setitem(edge.config.node.__dict__, "proxy_url", server.url)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def post(api, far):
    sender = api.under_test.edge.webhooks.sender
    api.under_test.do(sender.post(far.url("hook"), {"Signature": "signed"}, b"{}", PATIENCE_S))


def test_every_kind_of_outgoing_request_goes_through_the_proxy(
    api, edge, client, far, proxy, work, path
):
    def connections():
        asked, proxy.asked = proxy.asked, []
        assert {host for host, _ in asked} == {"localhost"}
        assert far.scheme == "http" or "signed" not in str(asked)
        return len(asked)

    do, url, bare = api.under_test.do, far.url("app.git"), far.root / "app.git"
    work.commit("first", {"a.bin": pointer(b"lost")})
    bare_clone(work.path, bare)
    work.git("-C", str(bare), "config", "http.receivepack", "true")
    assert "serves no LFS" in imported(api, path, url, lfs="LFS_IMPORT_MODE_TRY").lfs.warning
    assert connections() >= 2
    work.git("push", api.under_test.url(path), "main:copy")
    known = KnownFiles(are_checked=False, accepted_loss=b"", note_unchecked=AsyncMock())
    view = do(edge.replica.reads.open(path))
    sent = do(edge.mirrors.sender.send(view, Source(url), lambda _: True, False, known))
    assert "serves no LFS" in sent.warning
    assert ("refs/heads/copy" in refs_in(bare), connections()) == (True, 3)  # list, push, LFS
    client.mirrors.add(f"{path}-2", url, "pull")
    assert connections()
    post(api, far)
    assert do(edge.external.sender.get(far.url("hook"), PATIENCE_S, 10)) == b"fine"
    assert connections() == 2


def test_proxy_gets_resolved_ip_addresses_and_private_ones_only_if_they_are_allowed(
    api, edge, far, proxy, path, monkeypatch
):
    for section in (edge.config.imports, edge.config.callbacks):
        monkeypatch.setitem(section.__dict__, "allow_private", False)
    assert "not public" in failed(api, path, far.url("app.git")).error_message
    with pytest.raises(Unavailable, match="not public"):
        post(api, far)
    assert proxy.asked == far.seen == []

    monkeypatch.setattr(allowed_connections, "is_public", lambda _: True)
    post(api, far)
    with allowed_connections.pool_manager(
        allow_http=True, allow_private=False, idle_timeout_s=PATIENCE_S,
        ca_file=edge.config.imports.ca_file, proxy_url=proxy.url,
    ) as manager:  # fmt: skip
        assert manager.request("GET", far.url("hook")).data == b"fine"
    assert [host in ("127.0.0.1", "::1") for host, _ in proxy.asked] == [True, True]


@pytest.mark.parametrize("sender", ["import", "webhook"])
@pytest.mark.parametrize(
    ("far", "is_direct"), [("http", True), ("https", True), ("https", False)], indirect=["far"]
)
def test_unresponsive_address_is_skipped_for_the_next_one(
    api, edge, far, proxy, monkeypatch, is_direct, sender
):
    """Both the server's name and the proxy's have a silent first address."""
    resolve = socket.getaddrinfo
    checked = []
    proxy_url = "" if is_direct else proxy.url.replace("127.0.0.1", "localhost")

    def silent_first(host, *arguments, **named):
        hosts = (SILENT, "127.0.0.1") if host == "localhost" else (host,)
        return [resolve(one, *arguments, **named)[0] for one in hosts]

    monkeypatch.setattr(socket, "getaddrinfo", silent_first)
    monkeypatch.setattr(allowed_connections, "is_public", lambda one: not checked.append(one))
    monkeypatch.setitem(edge.config.callbacks.__dict__, "allow_private", False)
    monkeypatch.setitem(edge.config.node.__dict__, "proxy_url", proxy_url)
    manager = allowed_connections.pool_manager(
        allow_http=True, allow_private=False, idle_timeout_s=60,
        ca_file=edge.config.imports.ca_file, proxy_url=proxy_url,
    )  # fmt: skip

    began = time.monotonic()
    with manager, silent_port(proxy.leads_to), silent_port(proxy.server_port):
        if sender == "import":
            assert manager.request("GET", far.url("hook")).data == b"fine"
        else:
            api.under_test.do(edge.webhooks.sender.post(far.url("hook"), {}, b"{}", 60))

    assert time.monotonic() - began < 30, "it waited for the silent address"
    assert checked == [SILENT, "127.0.0.1"]
    assert len(far.seen) == 1


def test_a_refusal_names_the_proxy_but_no_password(api, edge, far, proxy, path, monkeypatch):
    monkeypatch.setitem(edge.config.node.__dict__, "proxy_url", proxy.url.replace("ann", "bob"))
    with pytest.raises(Unavailable) as refused:
        post(api, far)
    for told in (str(refused.value), failed(api, path, far.url("app.git")).error_message):
        assert ("node.proxy_url" in told, "407" in told, "hush" in told) == (True, True, False)
        assert "wants another password" in told


@pytest.mark.parametrize("far", ["http"], indirect=True)
def test_hosts_in_no_proxy_bypass_the_proxy(api, far, proxy, path, monkeypatch):
    monkeypatch.setenv("NO_PROXY", ".svc, 127.0.0.1,")
    far.address = far.address.replace("localhost", "127.0.0.1")
    post(api, far)
    assert "(404)" in failed(api, path, far.url("app.git")).error_message
    assert proxy.asked == []


@pytest.mark.parametrize(
    ("listed", "exempt"),
    [
        (".svc,", ["a.SVC"]),
        ("*", ["a.SVC", "asvc", "::1"]),
        ("*.svc:443, asvc:80", ["a.SVC"]),
        ("[::1]:443", ["::1"]),
    ],
)
def test_no_proxy_takes_domains_ports_and_a_star(monkeypatch, listed, exempt):
    monkeypatch.setenv("no_proxy", listed)
    hosts = ("a.SVC", "asvc", "::1")
    assert [one for one in hosts if not allowed_connections.proxy_for(one, 443, "p")] == exempt


@pytest.mark.parametrize(
    "url", ["p:3128", "http://p", "socks5://p:1", "http://a:hush@1@p:1", "http://a:hush@p:0"]
)
def test_invalid_proxy_url_is_refused_without_showing_its_password(url):
    with pytest.raises(pydantic.ValidationError) as refused:
        NodeSection(name="n1", data_dir="/srv", proxy_url=url)
    assert "hush" not in refused.value.errors()[0]["msg"]
