"""The name that a node with a short host name advertises, and what `doctor` says about it."""

import datetime
import http.server
import socket
import threading

import pytest
from support.peer_certificates import authority

from quorepo.cluster.peer.authority import issue_listener_certificate
from quorepo.rpc.cli.doctor import network_checks
from quorepo.rpc.cli.doctor.findings import Machine
from quorepo.rpc.config import host_names
from quorepo.rpc.config.node_config import load_config
from quorepo.rpc.edge.health.url_probe import is_behind_proxy
from quorepo.rpc.node.init import InitPlan, initialize

FULL = "git1.example.com"


@pytest.fixture
def configure(tmp_path, monkeypatch):
    """Runs `init` on the machine git1, and returns the file."""
    monkeypatch.setattr(socket, "gethostname", lambda: "Git1")
    monkeypatch.setattr(host_names, "HOSTS_FILE", tmp_path / "hosts")

    def configure(joined=(), in_hosts=FULL, url=None):
        host_names.HOSTS_FILE.write_text(f"127.0.1.1\t{in_hosts} git1 # git1.example.org\n")
        join = tuple(f"{host}:7423" for host in joined)
        return initialize(tmp_path, InitPlan(not join, None, join, None, None, 7420, url)).config

    return configure


@pytest.mark.parametrize(
    ("joined", "in_hosts", "url", "advertised"),
    [
        (["GIT1.example.com.", "git10.example.com"], "", None, FULL),
        (["git2.example.com"], FULL, None, FULL),
        ([], FULL, "https://git.example.com", FULL),
        ([], FULL, None, "git1"),
        (["git2.example.com"], "git1.localdomain", None, "git1"),
        (["git2.example.org"], "", None, "git1"),
        (["git1.quorepo"], "", None, "git1"),
        (["git1", "git2"], FULL, "https://git.example.com", "git1"),
        (["git1.east.example.com", "git1.west.example.com"], "", None, "git1"),
        (["git1.east.example.com"], "git1.west.example.com", None, "git1.east.example.com"),
    ],
)
def test_fqdn_is_advertised_if_the_join_list_or_public_url_implies_its_use(
    configure, joined, in_hosts, url, advertised
):
    config = load_config(configure(joined, in_hosts, url))
    assert config.advertise.peer_address == f"{advertised}:7423"
    assert config.advertise.http_url == f"https://{advertised}:7420"
    assert config.node.name == "git1"
    assert not is_behind_proxy(config)


def test_node_advertises_its_short_host_name_if_the_join_lists_fqdn_may_be_another_node(configure):
    config = load_config(configure([FULL], ""), {"QUOREPO_NODE__NAME": "far1"})
    assert config.advertise.peer_address == "git1:7423"


def test_static_peer_list_keeps_the_short_host_name_advertised(configure):
    path = configure(url="https://git.example.com")
    text = path.read_text().replace("bootstrap = true", 'peers = { git1 = "git1:7423" }')
    assert load_config(path, text=text).advertise.peer_address == "git1:7423"


@pytest.mark.parametrize("name", ["git1", FULL])
def test_advertised_grpc_host_is_the_name_in_the_configured_tls_certificate(
    configure, tmp_path, name
):
    issued = issue_listener_certificate(authority(), [name], datetime.datetime.now(datetime.UTC))
    (tmp_path / "own.pem").write_bytes(issued.certificate_pem)
    path = configure([FULL])
    own = '[grpc.tls]\ncertificate_file = "own.pem"\nkey_file = "own.key"'
    config = load_config(path, text=path.read_text().replace("[grpc.tls]", own))
    assert config.advertise.grpc_address == f"{name}:7421"


@pytest.mark.parametrize(
    ("ip", "wildcard", "severity", "setting"),
    [
        (None, "[::]", "warning", "advertise.host"),
        ("127.0.1.1", "[::]", "info", "advertise.host"),
        ("2001:db8::1", "0.0.0.0", "warning", 'listen.http = "[::]:7420"'),
        ("2001:db8::1", "[::]", None, None),
        ("192.0.2.1", "0.0.0.0", None, None),
    ],
)
def test_doctor_names_the_setting_to_fix_for_an_unusable_advertised_host(
    configure, monkeypatch, ip, wildcard, severity, setting
):
    def resolve(_host, port, **_):
        if ip is None:
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return [(0, 0, 0, "", (ip, port))]

    path = configure()
    config = load_config(path, text=path.read_text().replace("[::]", wildcard))
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(network_checks, "_bind", lambda _host, _port: None)

    _free, *findings = network_checks.check_addresses(Machine(config, path, None))
    if severity is None:
        assert not findings
    else:
        assert findings[0].severity == severity
        assert setting in findings[0].next_step


def test_doctor_does_not_report_an_unresponsive_address_as_clock_skew(configure, monkeypatch):
    path = configure()
    machine = Machine(load_config(path), path, None, timeout_s=10)
    with http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        other = network_checks.PeerNode("git2", "")
        other.http = f"http://git2:{server.server_port}"

        # Linux drops the packets of further callers once the queue is full.
        silent = ("127.0.0.2", server.server_port)
        with socket.create_server(silent, backlog=0), socket.create_connection(silent):
            addresses = (silent, server.server_address)
            found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", one) for one in addresses]
            monkeypatch.setattr(socket, "getaddrinfo", lambda *_: found)
            (finding,) = network_checks.check_clocks(machine, [other])
    assert finding.severity == "ok", finding
