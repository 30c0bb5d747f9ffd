"""Addresses, trust and refresh of `quorepo login`, against servers that answer as scripted."""

import json
import ssl
import subprocess
import sys
import threading
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import jwt
import pytest
from support.peer_certificates import authority, now

from quorepo.cluster.peer.authority import fingerprint, issue_listener_certificate
from quorepo.rpc.cli.common import http_json, oidc
from quorepo.rpc.cli.common.failures import Failure
from quorepo.rpc.cli.common.saved_login import LoginError, SavedLogin, current_token, load_login
from quorepo.rpc.cli.login import discovery, git_config, git_helper
from quorepo.rpc.cli.login.api_access import api_options
from quorepo.rpc.common.tokens import LOGIN_PATH


@pytest.fixture
def serve(tmp_path, monkeypatch):
    """Starts servers. `answers` has a list of (status, JSON) for each path; the last one stays."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "none"))  # loading all CAs is slow
    servers = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            answers = self.server.answers.get(self.path, [(404, {})])
            status, answer = answers.pop(0) if answers[1:] else answers[0]
            self.send_response_only(status)
            self.send_header("Location", "/elsewhere")
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode())

        def do_POST(self):
            self.do_GET()

    def start(ca=None):
        server = HTTPServer(("127.0.0.1", 0), Handler)
        while server.server_port % 10 == 1:  # `login` would also try the port below it
            server.server_close()
            server = HTTPServer(("127.0.0.1", 0), Handler)
        server.answers = {}
        server.url = f"{'https' if ca else 'http'}://127.0.0.1:{server.server_port}"
        if ca:
            issued = issue_listener_certificate(ca, ["127.0.0.1"], now(), timedelta(1))
            (tmp_path / "pair.pem").write_bytes(issued.certificate_pem + issued.key_pem)
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            tls.load_cert_chain(tmp_path / "pair.pem")
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        servers.append(server)
        return server

    yield start
    for server in servers:
        server.shutdown()
        server.server_close()


def describe(server, prefix="", **fields):
    usual = {"git_url": server.url + prefix, "api_address": "n:1", "api_tls": True, "providers": []}
    server.answers[prefix + LOGIN_PATH] = [(200, usual | fields)]


@pytest.mark.parametrize(
    ("address", "servers"),
    [
        (" HTTPS://me:secret@Git.test:443/team/app.git?x", "https://git.test"),
        ("git.test", "https://git.test https://git.test:7420"),
        ("git@git.test:2024app/x.git", "https://git.test https://git.test:7420"),
        ("ssh://git@git.test:7425/team/app", "https://git.test:7420"),
        ("git.test:7421", "https://git.test:7421 https://git.test:7420"),
        ("[::1]:9000", "https://[::1]:9000 http://[::1]:9000"),
    ],
)
def test_addresses_are_taken_as_people_bring_them(address, servers):
    assert [urls[0] for urls in discovery.candidate_urls(address)] == servers.split()


def test_a_port_with_a_full_stop_is_not_dropped():
    with pytest.raises(Failure, match="port"):
        discovery.candidate_urls("https://git.example.com:7420.")


def test_a_clone_url_behind_a_prefix_leads_to_the_public_urls_own_answer(serve):
    node, public = serve(), serve()
    describe(node, "/git", git_url=public.url)
    describe(public, api_address="public:1")
    found = discovery.find_cluster(f"{node.url}/git/team/app.git", None, None)
    assert (found.url, found.description.api_address) == (public.url, "public:1")


def test_the_cluster_at_a_neighbouring_port_is_not_taken(serve, monkeypatch):
    typed, other = serve(), serve()
    describe(other)
    monkeypatch.setattr(discovery, "candidate_urls", lambda _: [[typed.url], [other.url]])
    with pytest.raises(Failure, match="offers no login"):
        discovery.find_cluster(typed.url, None, None)


def test_a_server_gets_its_ca_trusted_only_by_its_fingerprint_and_for_its_url(serve):
    ours, theirs = authority().certificate_pem, authority("other").certificate_pem
    server, ours_server = serve(authority("other")), serve(authority())
    describe(ours_server)
    for offered in (b"", ours, ours + theirs, theirs + ours):
        describe(server, ca_pem=offered.decode(), git_url=ours_server.url)
        with pytest.raises(Failure, match=r"cannot verify|wrong fingerprint"):
            discovery.find_cluster(server.url, None, fingerprint(ours))
    found = discovery.find_cluster(server.url, None, fingerprint(theirs))
    assert (found.url, found.ca_pem) == (server.url, theirs)


def test_no_secret_follows_a_redirect_or_leaves_the_machine_without_tls(serve, monkeypatch):
    server = serve()
    server.answers = {"/token": [(302, {})], "/elsewhere": [(200, {})]}
    with pytest.raises(Failure, match="HTTP 302"):
        oidc.post(f"{server.url}/token", "client")
    described = discovery.Description("", "127.0.0.1:7421", False, [])
    options = api_options(discovery.Cluster("https://git.test", b"CA", described), ())
    assert (options.endpoints, options.ca_pem) == (("git.test:7421",), b"CA")
    monkeypatch.setattr(http_json, "is_loopback", lambda _: False)
    with pytest.raises(Failure, match="needs https"):
        oidc.post(f"{server.url}/elsewhere", "client")


def test_the_device_flow_slows_down_and_outlasts_an_outage(serve, monkeypatch):
    server, pauses = serve(), []
    offer = {"verification_uri": "page", "user_code": "A", "device_code": "d", "expires_in": 600}
    waiting = [(400, {"error": code}) for code in ("authorization_pending", "slow_down")]
    server.answers = {"/d": [(200, offer)], "/t": [*waiting, (503, {}), (200, {"id_token": "x"})]}
    monkeypatch.setattr(oidc, "time", SimpleNamespace(sleep=pauses.append, monotonic=lambda: 0))
    urls = {"device_authorization_endpoint": f"{server.url}/d", "token_endpoint": f"{server.url}/t"}
    assert oidc.device_flow(urls, "client", "openid") == {"id_token": "x"}
    assert pauses == [5, 5, 10, 15]


def test_a_failed_refresh_loses_no_refresh_token(serve, tmp_path):
    server, path = serve(), tmp_path / "login"
    token = jwt.encode({"iat": 0, "exp": 3600}, "k" * 32)  # the clocks are far apart
    answers = [(503, {}), (200, {"refresh_token": "r2"}), (200, {"id_token": token}), (400, {})]
    server.answers = {"/": answers}
    SavedLogin(
        "url", "old", client_id="client", token_endpoint=server.url, refresh_token="r1"
    ).save(path)
    for cause in ("unavailable", "no valid ID token"):
        with pytest.raises(LoginError, match=cause):
            current_token(path)
    assert current_token(path) == token
    assert load_login(path).is_fresh()
    assert load_login(path).refresh_token == "r2"


def test_a_valid_token_serves_while_the_provider_is_down(serve, tmp_path, capsys):
    server, path = serve(), tmp_path / "login"
    server.answers = {"/": [(503, {})]}
    provider = {"client_id": "client", "token_endpoint": server.url, "refresh_token": "r"}
    SavedLogin("url", "old", expires_s=now().timestamp() + 3600, **provider).save(path)
    assert [current_token(path), current_token(path)] == ["old", "old"]
    assert capsys.readouterr().err.count("warning") == 1


def test_the_credential_helper_imports_nothing_heavy(tmp_path):
    SavedLogin("url", "secret").save(tmp_path / "login")
    argv = [sys.executable, "-Ximporttime", "-EPm", git_helper.__name__, tmp_path / "login", "get"]
    done = subprocess.run(argv, input="", capture_output=True, text=True, check=True)
    assert done.stdout == "username=quorepo\npassword=secret\n"
    assert not {"click", "ssl", "filelock", "grpc", "asyncio"} & set(done.stderr.split())


@pytest.mark.parametrize("own", ["[a]\n\tb = c\n# mine\n", "[include]\n\tpath = x\n", ""])
def test_logins_and_a_logout_leave_gits_configuration_as_it_was(tmp_path, monkeypatch, own):
    real, link = tmp_path / "dötfile", tmp_path / "link"
    real.write_text(own)
    real.chmod(0o600)
    link.symlink_to(real)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(link))
    for _ in range(3):
        git_config.configure(tmp_path / "login", "https://git.example.com", None)
    assert real.read_text().count("gitconfig") == 1
    git_config.unconfigure(tmp_path / "login")
    assert (real.read_text(), real.stat().st_mode & 0o777, link.is_symlink()) == (own, 0o600, True)
