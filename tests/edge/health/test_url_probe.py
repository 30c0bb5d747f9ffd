"""A node and `doctor` probe the advertised URL. Each URL is a server of the test on loopback."""

import asyncio
import contextlib
import datetime
import socket
import ssl

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from support.grpc_api import serving_api
from support.http_backend import backend
from support.importing import answer
from support.peer_certificates import now
from support.raw_http import request
from support.waiting import PATIENCE_S

from quorepo.cluster.peer.certificates import key_pem, make_authority, sign_certificate
from quorepo.rpc.cli.demo.demo_folder import prepare
from quorepo.rpc.cli.doctor import network_checks
from quorepo.rpc.cli.doctor.findings import Machine
from quorepo.rpc.config.node_config import load_config
from quorepo.rpc.edge.health.url_probe import UrlProbe, answered_marker, probe_url

DAY = datetime.timedelta(days=1)


@contextlib.contextmanager
def stub_proxy(folder, tls=None):
    """Yields a server that answers every request with its `status`."""

    def respond(handler):
        with contextlib.suppress(OSError):  # the probe hangs up after the headers
            answer(handler, served.status, Location=served.url("elsewhere"))
        return True

    with backend(folder, tls) as served:
        served.status = 200
        served.instead = respond
        yield served


@pytest.fixture
def proxy(tmp_path):
    with stub_proxy(tmp_path) as served:
        yield served


@pytest.fixture
def configure(tmp_path):
    """Returns a function that loads a node's configuration. The node is never started."""
    file = prepare(tmp_path / "demo", 1, 20000).nodes[0].config
    load_config(file).node.data_dir.mkdir(exist_ok=True)
    return lambda url: load_config(file, {"QUOREPO_ADVERTISE__HTTP_URL": url} if url else {})


def server_tls(folder, days_left):
    """Returns a context for localhost, and the certificate of its new CA."""
    authority = make_authority(now() - 10 * DAY)
    key = ec.generate_private_key(ec.SECP256R1())
    certificate = sign_certificate(
        authority, key.public_key(), common_name="proxy", names=[x509.DNSName("localhost")],
        uses=[x509.OID_SERVER_AUTH], now=now() - 5 * DAY, lifetime=(5 + days_left) * DAY,
    )  # fmt: skip
    (folder / "proxy.pem").write_bytes(certificate + key_pem(key))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "proxy.pem")
    return context, authority.certificate_pem


def failure_of(url, timeout_s=PATIENCE_S):
    return asyncio.run(probe_url(url, timeout_s))


def states(probe, proxy, answers):
    """Probes once for each + (200) or - (502), and returns a character for each state."""
    found = ""
    for one in answers:
        proxy.status = 200 if one == "+" else 502
        asyncio.run(probe.jobs()[0].step())
        found += {"": ".", "up": "U", "down": "D", "unconfirmed": "?"}[probe.state]
    return found


@pytest.mark.parametrize("status", [200, 401, 302, 400, 404, 502])
def test_a_probe_sends_no_credential_and_follows_no_redirect(proxy, status):
    proxy.status = status
    failure = failure_of(f"http://user:hush@{proxy.address}/git")
    assert failure == ("" if status in (200, 401) else f"HTTP {status}")
    assert proxy.seen == [("/git/healthz", "")]


def test_probe_fails_on_a_refused_connection_or_a_timeout():
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{port.getsockname()[1]}"
        assert failure_of(url) == "connection refused"
        port.listen()
        assert failure_of(url, 0.05) == "no answer within 0.05 s"


@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize(
    ("sent", "failure"),
    [
        (b"", "no HTTP response"),
        (b"SSH-2.0-other\r\n", "no HTTP response"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 999\r\n\r\n", ""),
        (b"HTTP/1.1 200 OK\r\nLink: " + b"x" * 20_000 + b"\r\n\r\n", ""),
    ],
    ids=["dropped", "not HTTP", "no body", "long header"],
)
def test_a_probe_makes_one_request_and_needs_only_the_headers(tmp_path, has_tls, sent, failure):
    def respond(handler):
        handler.wfile.write(sent)
        handler.close_connection = True
        return True

    with backend(tmp_path, server_tls(tmp_path, 1)[0] if has_tls else None) as served:
        served.instead = respond
        assert failure_of(served.url("")) == failure
        assert len(served.seen) == 1


def test_an_unknown_ca_is_accepted_but_no_expired_certificate(tmp_path):
    with stub_proxy(tmp_path, server_tls(tmp_path, 1)[0]) as served:
        assert failure_of(served.url("")) == ""
    with stub_proxy(tmp_path, server_tls(tmp_path, -1)[0]) as served:
        assert "expired" in failure_of(served.url(""))


def test_a_nodes_own_listener_is_not_probed(configure):
    assert UrlProbe(configure("")).jobs() == []


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        ("----+-", "..??UU"),
        ("+--++++-", "UUUUUUUU"),
        ("+---+++-", "UUUDDDUU"),
        ("+-+-+-++-+", "UUUUUDDDDD"),
    ],
    ids=["never answered", "a proxy's restart", "an outage", "flapping"],
)
def test_url_state_changes_only_after_several_probes(configure, proxy, answers, expected):
    assert states(UrlProbe(configure(proxy.url(""))), proxy, answers) == expected


def test_successful_probe_is_remembered_across_a_restart_for_the_same_url(configure, proxy):
    config = configure(proxy.url(""))
    states(UrlProbe(config), proxy, "+")
    restarted = UrlProbe(config)
    assert states(restarted, proxy, "---") == "..D"
    assert states(UrlProbe(configure(proxy.url("other"))), proxy, "---") == "..?"
    answered_marker(config).unlink()
    assert states(restarted, proxy, "-") == "?"


def test_url_that_is_down_shows_in_health_metrics_while_the_node_stays_ready(proxy, tmp_path):
    with serving_api(tmp_path / "data", advertise={"http_url": proxy.url("")}) as api:
        node = api.under_test
        (job,) = [one for one in node.edge.jobs() if one.name == "url probe"]
        for status in (200, 502, 502, 502):
            proxy.status = status
            node.do(job.step())
        assert node.do(node.edge.health.readiness.check())
        node.do(node.edge.health.health_watch.check())
        assert b'quorepo_health_problems{kind="url_down"} 1.0' in node.edge.base.metrics.text()
        assert request(node, "GET", "/readyz", authorized=False).status == 200


def test_doctor_tells_a_url_that_never_answered_from_one_that_stopped(configure, proxy):
    config = configure(proxy.url("git"))
    # doctor also connects to each listener, so the stub stands in for them all.
    listeners = dict.fromkeys(("http", "grpc", "metrics", "peer", "ssh"), proxy.address)
    config = config.model_copy(update={"listen": config.listen.model_copy(update=listeners)})
    machine = Machine(config, None, core_pid=1, timeout_s=PATIENCE_S)
    for answers, severity in (("-", "warning"), ("+", "ok"), ("-", "error")):
        states(UrlProbe(config), proxy, answers)
        assert [one.severity for one in network_checks.check_addresses(machine)] == ["ok", severity]


def test_doctor_behind_a_proxy_trusts_the_clusters_ca_for_other_nodes(configure, tmp_path):
    config = configure("")
    assert config.http.tls is None
    machine = Machine(config, None, None, timeout_s=PATIENCE_S)
    context, ca_pem = server_tls(tmp_path, 1)
    with stub_proxy(tmp_path, context) as served:
        other = network_checks.PeerNode("n2", served.address)
        other.http = served.url("")
        assert next(network_checks.check_clocks(machine, [other])).severity == "skipped"
        config.cluster.tls.ca_file.write_bytes(ca_pem)
        assert next(network_checks.check_clocks(machine, [other])).severity != "skipped"
