"""Addresses, trust and refresh of `quorepo login`, against servers that answer as scripted."""

import contextlib
import json
import re
import select
import socket
import ssl
import subprocess
import sys
import threading
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import jwt
import pytest
from click.testing import CliRunner
from support import cli
from support.git import git
from support.peer_certificates import authority, now

from quorepo import errors
from quorepo.cluster.peer.authority import fingerprint, issue_listener_certificate
from quorepo.rpc.cli.common import http_json, oidc
from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.failures import Failure
from quorepo.rpc.cli.common.options import Settings
from quorepo.rpc.cli.common.saved_login import (
    FILE_NAME,
    LoginError,
    SavedLogin,
    current_token,
    load_login,
)
from quorepo.rpc.cli.login import api_access, command, discovery, git_config, git_helper
from quorepo.rpc.cli.login.api_access import api_options
from quorepo.rpc.common.client_tls import client_context
from quorepo.rpc.common.tokens import LOGIN_PATH
from quorepo.storage.errors import StorageFull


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
    usual |= {"has_public_url": False, "header_characters_max": 7168}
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
def test_typed_address_is_expanded_to_candidate_server_urls(address, servers):
    assert [urls[0] for urls in discovery.candidate_urls(address)] == servers.split()


@pytest.mark.parametrize(
    "address",
    [
        "https://g.test:7420.",
        "g.test:742O",
        "g.test:74200",
        "https://g.test:0",
        "ssh://g.test:2x/a",
    ],
)
def test_address_with_a_malformed_port_is_refused(address):
    with pytest.raises(Failure, match="port"):
        discovery.candidate_urls(address)


def test_clone_url_with_a_path_prefix_resolves_to_the_public_url(serve):
    node, public = serve(), serve()
    describe(node, "/git", git_url=public.url)
    describe(public, api_address="public:1")
    found = discovery.find_cluster(f"{node.url}/git/team/app.git", None, None)
    assert (found.url, found.description.api_address) == (public.url, "public:1")


@pytest.mark.parametrize("at_the_node", [True, False])
def test_login_warns_of_an_older_context_for_the_same_cluster(serve, monkeypatch, at_the_node):
    def log_in(server, name):
        arguments = [server.url, "--no-git", "--context", name]
        done = CliRunner().invoke(command.command, arguments, input="token")
        assert done.exit_code == 0, done.output
        return done.stderr

    monkeypatch.setattr(
        api_access, "check_token", lambda _, given, __: ("ann", "", (), given.endpoints)
    )
    node, other, public = serve(), serve(), serve()
    describe(node, api_address="127.0.0.1:1")
    describe(other, api_address="127.0.0.1:3")
    assert "logout" not in log_in(node, "old") + log_in(other, "other")
    describe(node, git_url=public.url, has_public_url=True)
    describe(public, api_address=f"127.0.0.1:{2 if at_the_node else 1}", has_public_url=True)
    warnings = log_in(node if at_the_node else public, "new")
    assert re.findall(r"quorepo logout --context (\w+)", warnings) == ["old"]


def test_discovery_does_not_fall_back_to_a_cluster_on_another_port(serve, monkeypatch):
    typed, other = serve(), serve()
    describe(other)
    monkeypatch.setattr(discovery, "candidate_urls", lambda _: [[typed.url], [other.url]])
    with pytest.raises(Failure, match="offers no login"):
        discovery.find_cluster(typed.url, None, None)


def test_login_trusts_a_servers_ca_only_if_it_matches_the_fingerprint_and_verifies_it(serve):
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
    described = discovery.Description("", "127.0.0.1:7421", False, [], False, 7168)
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
    far_apart = {"iat": 0, "exp": 3600}  # from this machine's clock
    token = jwt.encode(far_apart, jwt.Key.from_secret("k" * 32))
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


def test_valid_token_is_still_used_while_the_provider_is_down(serve, tmp_path, capsys):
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
    heavy = {"click", "ssl", "filelock", "grpc", "asyncio", "dataclasses", "hashlib"}
    assert not heavy & set(done.stderr.split())


def test_git_credential_approve_runs_the_python_helper_only_after_a_reject(tmp_path, monkeypatch):
    folder, python, starts = tmp_path / "it's $a b", tmp_path / "python", tmp_path / "starts"
    folder.mkdir()
    python.write_text(f'#!/bin/sh\necho "$4" >>{starts}\nexec {sys.executable} "$@"\n')
    python.chmod(0o700)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(tmp_path / "global"))
    monkeypatch.setattr(git_config, "sys", SimpleNamespace(executable=python, platform="linux"))
    SavedLogin("url", "secret").save(folder / "login")
    git_config.configure(folder / "login", "https://git.test", None)

    def credential(action, request):
        argv = ["git", "credential", action]
        return subprocess.run(argv, input=request, capture_output=True, check=True).stdout

    filled = credential("fill", b"url=https://git.test/app\n")
    for action in ("approve", "reject", "approve", "approve"):
        credential(action, filled)
    assert b"password=secret" in filled
    assert starts.read_text().split() == ["get", "erase", "store"]
    assert not (folder / git_helper.REFUSALS_FILE).exists()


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


def test_login_names_the_cause_of_a_wrong_ca_or_address(serve, tmp_path):
    server, ca, file = serve(authority()), authority().certificate_pem, tmp_path / "given.pem"
    describe(server)

    def said(pem, url=server.url):
        file.write_bytes(pem)
        return cli.runner(tmp_path, "")("login", url, "--ca-file", str(file)).stderr

    for line_end in (b"\xc2\xa0\n", b"\n    ", b" "):
        assert "expected one token" in said(ca.replace(b"\n", line_end))  # so it was trusted
    assert "given.pem' is damaged" in said(ca[:100] + ca[200:])
    assert "no trusted CA" in said(authority("other").certificate_pem)
    assert "use the host name" in said(ca, server.url.replace("127.0.0.1", "localhost"))
    assert "expected a URL" in said(ca, "https://[:::]")
    with pytest.raises(Failure, match="SHA-256"):
        discovery.find_cluster(server.url, None, "SHA1 Fingerprint=" + "AB:" * 20)


def test_only_nodes_verified_by_the_same_ca_are_saved(serve, monkeypatch):
    monkeypatch.setattr(discovery, "_OTHER_NODE_S", 60)
    typed, good, plain_api, no_node = (serve(authority()) for _ in range(4))
    foreign, plain = serve(authority("other")), serve()
    for server in (typed, good, plain_api, foreign, plain):
        describe(server, api_address=f"n:{server.server_port}", api_tls=server is not plain_api)
    cluster = discovery.find_cluster(typed.url, authority().certificate_pem, None)
    urls = [server.url for server in (typed, good, plain_api, no_node, foreign, plain)]
    others = discovery.other_nodes(cluster, [*urls, "https://*.test"])
    assert [node.url for node in others] == [good.url, plain_api.url]
    saved = api_access.other_endpoints(others, api_options(cluster, ()))
    assert list(saved) == [f"n:{good.server_port}"]
    remote = discovery.Cluster("https://git.test", cluster.ca_pem, cluster.description)
    assert discovery.other_nodes(remote, urls) == []  # its loopback is not ours


@pytest.mark.parametrize("reachable", [["git.test:7421", "n1:7421"], ["n1:7421"]])
def test_public_url_host_is_saved_as_the_endpoint_only_if_it_serves_the_api(monkeypatch, reachable):
    def connect(options):
        if options.endpoints[0] not in reachable:
            raise errors.Unavailable("closed", reason="UNAVAILABLE", code="UNAVAILABLE")
        caller = SimpleNamespace(actor="ann", label="", node_urls=())
        return contextlib.nullcontext(
            SimpleNamespace(access=SimpleNamespace(caller=lambda: caller))
        )

    monkeypatch.setattr(api_access.Client, "with_options", connect)
    described = discovery.Description("", "n1:7421", True, [], True, 7168)
    cluster = discovery.Cluster("https://git.test", b"CA", described)
    accepted = api_access.check_token(cluster, api_options(cluster, ()), SavedLogin("", "token"))
    assert accepted.endpoints == (reachable[0],)


def test_discovery_skips_refused_and_unresponsive_addresses_of_a_host(serve, monkeypatch):
    server, resolve = serve(authority()), socket.getaddrinfo
    describe(server)
    with socket.socket() as refused, socket.create_server(("127.0.0.1", 0)) as silent:
        refused.bind(("127.0.0.1", 0))
        ports = [refused.getsockname()[1], silent.getsockname()[1], server.server_port]

        def three(host, port, *rest):
            return [resolve(host, one, *rest)[0] for one in (ports if port == 443 else [port])]

        monkeypatch.setattr(socket, "getaddrinfo", three)
        for _ in range(2):
            assert discovery.find_cluster("https://127.0.0.1", authority().certificate_pem, None)
        silent.setblocking(False)
        silent.accept()[0].close()
        with pytest.raises(BlockingIOError):  # it was tried only once
            silent.accept()


def test_a_login_uses_the_environments_proxy_unless_the_host_is_exempt(serve, monkeypatch):
    server, tunnels = serve(authority()), []
    describe(server)

    def tunnel(self):
        tunnels.append((self.path, self.headers["Proxy-Authorization"]))
        self.send_response_only(200)
        self.end_headers()
        with socket.create_connection(server.server_address) as far:
            other = {far: self.connection, self.connection: far}
            with contextlib.suppress(ConnectionError):
                while piece := (ready := select.select(other, [], [])[0][0]).recv(65536):
                    other[ready].sendall(piece)

    proxy = serve()
    monkeypatch.setattr(proxy.RequestHandlerClass, "do_CONNECT", tunnel, raising=False)
    monkeypatch.setattr(http_json, "is_loopback", lambda _: False)
    monkeypatch.setenv("https_proxy", f"ann:p%40ss@127.0.0.1:{proxy.server_port}")
    tls = client_context(ca_pem=authority().certificate_pem)
    for exempt in ("other.test", "127.0.0.1"):
        monkeypatch.setenv("no_proxy", exempt)
        assert http_json.request_json(server.url + LOGIN_PATH, tls=tls)[1]["api_address"] == "n:1"
        assert tunnels == [(f"127.0.0.1:{server.server_port}", "Basic YW5uOnBAc3M=")]


def test_post_to_the_oidc_provider_is_form_urlencoded(serve, monkeypatch):
    server, types = serve(), []
    server.answers = {"/token?tenant=a": [(200, {})]}

    def note_type(self):
        types.append(self.headers["Content-Type"])
        self.do_GET()

    monkeypatch.setattr(server.RequestHandlerClass, "do_POST", note_type)
    oidc.post(f"{server.url}/token?tenant=a", "client")
    assert types == ["application/x-www-form-urlencoded"]


def test_logged_in_client_stays_with_one_node_until_it_fails(tmp_path):
    SavedLogin("url", cli.TOKEN).save(tmp_path / FILE_NAME)
    with cli.serving() as first, cli.serving() as second:
        first.serves(True)
        second.serves(True)
        settings = Settings(
            (first.address, second.address), str(tmp_path / FILE_NAME), None, "", 60
        )
        with api_client(settings) as client:
            for number in range(6):
                first.error = StorageFull("full") if number == 3 else None
                client.repositories.create("app")
    assert (len(first.requests), len(second.requests)) == (4, 3)


def test_login_configures_git_for_all_node_urls_except_those_of_another_login(
    tmp_path, monkeypatch
):
    environment = {"GIT_CONFIG_GLOBAL": str(tmp_path / "global")}
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", environment["GIT_CONFIG_GLOBAL"])
    monkeypatch.setattr(git_config, "sys", SimpleNamespace(executable="python", platform="win32"))
    urls = [f"https://n{number}.test" for number in range(3)]

    def log_in(name, url):
        (tmp_path / name).mkdir(exist_ok=True)
        others = [one for one in urls if one != url]
        git_config.configure(tmp_path / name / "login", url, tmp_path / name / "ca", others)

    def values(key):
        asked = (git("config", "--get-urlmatch", key, url, environment=environment) for url in urls)
        return [done.stdout.strip() for done in asked]

    def owners(key):
        return "".join(value.split("/")[-2] for value in values(key))

    log_in("a", urls[0])
    assert values("http.sslBackend") == ["openssl"] * 3
    for name, url in (("b", urls[1]), ("a", urls[0])):
        log_in(name, url)
        assert owners("credential.helper") == owners("http.sslCAInfo") == "aba"


def test_git_config_written_by_release_0_9_counts_as_consent_for_its_own_url_only(
    tmp_path, monkeypatch
):
    login, own = tmp_path / "login", tmp_path / "global"
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(own))
    own.write_text(f"[include]\n\tpath = {tmp_path}/gitconfig\n")
    (tmp_path / "gitconfig").write_text('[credential "https://n1"]\n\thelper =\n')
    assert command._consented(["https://n1", "https://n2"], login, None) == ["https://n1"]
    git_config.unconfigure(login)
    assert own.read_text() == ""


def test_lifetime_of_a_token_with_a_past_iat_is_counted_from_now():
    now_s = int(now().timestamp())
    token = jwt.encode({"iat": now_s - 300, "exp": now_s + 3600}, jwt.Key.from_secret("k" * 32))
    assert 3500 < oidc.lifetime_s({"id_token": token}) < 3600
