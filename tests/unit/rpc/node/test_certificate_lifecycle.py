"""A node's files over the years: renewal, reload, the CA's extension, and `config validate`."""

import asyncio
import datetime
import re
import ssl
import subprocess
import types
from pathlib import Path

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from grpc_health.v1 import health, health_pb2_grpc
from prometheus_client import Gauge
from support.certificate_chains import Certificate, install, listener_variables, pem_of
from support.peer_certificates import authority, credentials_of, now
from support.peer_nodes import Lab, connect, wait_until

from quorepo.cluster.members import enrolment
from quorepo.cluster.members.certificate_watch import CertificateWatch
from quorepo.cluster.peer.authority import issue_listener_certificate, load_authority
from quorepo.cluster.peer.certificates import (
    issue_certificate,
    load_credentials,
    make_authority,
    sign_certificate,
)
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.cli.doctor.secret_checks import check_listener_certificates
from quorepo.rpc.common.client_tls import system_cas
from quorepo.rpc.config.node_config import load_config, load_peer_credentials
from quorepo.rpc.edge.access.users_file import UsersFile, load_users
from quorepo.rpc.edge.members.peer_channels import PeerChannels
from quorepo.rpc.node.enrol import enrol, tls_files
from quorepo.storage.disk.layout import write_durably
from quorepo.storage.errors import ConfigError

DAY = datetime.timedelta(days=1)


class Node:
    """The folder of `quorepo init`, and a watch whose clock is `days` ahead."""

    def __init__(self, folder, run):
        run("init", str(folder), "--bootstrap", "--name", "n1", "--advertise", "127.0.0.1")
        self.path, self._run, self.days = folder / "quorepo.toml", run, 0
        self.config = load_config(self.path)
        self.files = tls_files(self.config)
        self.gauge = Gauge("left", "left", registry=None)

    def found(self, days_ago=0):
        enrolment.enrol_founder(self.files, now() - days_ago * DAY)
        return load_authority(self.files.ca, self.files.ca_key)

    def watch(self, record=None):
        config = load_config(self.path)
        credentials = load_peer_credentials(config)
        return CertificateWatch(
            tls_files(config), credentials, self.gauge, record, lambda: now() + self.days * DAY
        )

    def days_left(self):
        return round(self.gauge.collect()[0].samples[0].value / 86400)

    def command(self, words, **environment):
        return self._run(*words.split(), "--config", str(self.path), **environment)


@pytest.fixture
def node(tmp_path, run):
    return Node(tmp_path / "n1", run)


def link_to_moved(path, target):
    path.rename(target)
    path.symlink_to(target)


async def test_running_node_renews_its_certificate_early_and_keeps_symlinks(node, tmp_path, caplog):
    node.found()
    link_to_moved(node.files.certificate, tmp_path / "real.pem")
    watch, told = node.watch(), []
    watch.subscribers.append(told.append)
    for node.days, left in ((264, 133), (265, 397), (266, 396), (2000, 397)):
        await watch.refresh()
        assert node.days_left() == left
    assert len(told) == 2
    assert told[-1] == load_peer_credentials(node.config), "valid by the right clock too"
    assert node.files.certificate.is_symlink()
    assert load_config(node.path).cluster.marker == tmp_path / "real.cluster"
    assert "expires soon" not in caplog.text


def test_node_startup_reissues_a_certificate_that_is_not_yet_valid(node):
    ca = node.found()
    key = enrolment.own_key(node.files)[0].public_key()
    future = sign_certificate(
        ca, key, common_name="n1", names=[x509.DNSName("n1.node.quorepo")],
        uses=[x509.OID_SERVER_AUTH, x509.OID_CLIENT_AUTH], now=now() + 400 * DAY,
        lifetime=397 * DAY,
    )  # fmt: skip
    node.files.certificate.write_bytes(future)
    assert node.command("config validate --files").exit_code == 0
    enrol(node.config, node.path)
    load_peer_credentials(node.config)


async def test_a_failed_renewal_is_reported_and_stops_nothing(node, caplog):
    node.found(days_ago=300)
    (lock := node.files.certificate.with_suffix(".lock")).unlink()
    lock.mkdir()
    enrol(node.config, node.path)
    watch = node.watch()
    caplog.clear()
    for _ in range(2):
        await watch.refresh()
    assert next(watch.reports()).renewal_fails
    assert caplog.text.count("certificate not renewed") == 1
    lock.rmdir()
    await watch.refresh()
    assert (node.days_left(), next(watch.reports()).renewal_fails) == (397, False)


async def test_an_external_certificate_is_reloaded_once_it_is_complete(node, caplog):
    ca = node.found(days_ago=380)
    node.files.ca_key.unlink()
    watch, new = node.watch(), issue_certificate(ca, "n1", now(), 90 * DAY)
    write_durably(node.files.key, new.key_pem)
    for _ in range(2):
        await watch.refresh()
    assert (node.days_left(), next(watch.reports()).unusable) == (17, True)
    assert caplog.text.count("expires soon") == caplog.text.count("not usable") == 1
    write_durably(node.files.certificate, new.certificate_pem)
    await watch.refresh()
    assert (node.days_left(), next(watch.reports()).unusable) == (90, False)


async def test_new_connections_get_new_credentials_and_open_ones_stay(tmp_path):
    lab, request = Lab(tmp_path, direct=True), core_pb2.CoreStatusRequest()

    def switch(peer):
        peer.credentials = credentials_of(peer.name, signed_by="new", trusts="new")
        for part in (peer.server, peer.transport, peer.clients):
            part.use_credentials(peer.credentials)

    try:
        one, two = await lab.pair()
        await one.clients.status(two.peer, request, 30)
        switch(one)
        await one.clients.status(two.peer, request, 30)
        with pytest.raises(grpc.RpcError):
            await two.clients.status(one.peer, request, 30)
        assert two.clients.failed_handshakes["n1"]
        switch(two)
        await two.clients.status(one.peer, request, 30)
        assert not two.clients.failed_handshakes
        assert one.inbox.events == [("connected", two.replica_id)]
        await two.stop()
        await wait_until(lambda: not one.inbox.connected and not one.inbox.direct)
        await two.start()
        connect(two, one)
        await wait_until(lambda: one.inbox.connected and len(one.inbox.direct) == 2)
        await one.clients.status(two.peer, request, 30)
    finally:
        await lab.close()


async def test_after_extend_ca_the_old_ca_certificate_still_verifies_the_node_certificate(
    node, tmp_path
):
    old, files = node.found(days_ago=3600), node.files
    files.ca.write_bytes(authority("other").certificate_pem + old.certificate_pem)
    assert "certificate extend-ca" in node.command("certificate renew").stderr
    assert not enrolment.renewal_is_due(files, now()), "it would gain nothing"
    watch = node.watch(types.SimpleNamespace(ca_pem=old.certificate_pem))
    assert node.days_left() == 50
    assert node.command("certificate extend-ca").exit_code == 0
    load_peer_credentials(node.config)
    await watch.refresh()
    left = {one.use: round((one.expires_s - now().timestamp()) / 86400) for one in watch.reports()}
    assert left == {"node": 397, "CA": 3650, "record": 50}
    (copy := tmp_path / "old.pem").write_bytes(old.certificate_pem)
    load_credentials("n1", copy, files.certificate, files.key, now())
    assert files.ca_key.read_bytes() == old.key_pem
    assert authority("other").certificate_pem in files.ca.read_bytes()
    assert not node.command("certificate show").stderr


@pytest.mark.parametrize("days_ago", [4000, -400])
def test_expired_or_future_ca_is_refused_until_extend_ca_is_run(node, days_ago):
    node.found(days_ago)
    enrol(node.config, node.path)
    with pytest.raises(ConfigError, match=r"the CA in .*extend-ca"):
        load_peer_credentials(node.config)
    assert node.command("certificate renew").exit_code == (days_ago > 0)
    assert node.command("certificate extend-ca").exit_code == 0
    enrol(node.config, node.path)
    load_peer_credentials(node.config)


def test_extend_ca_and_renew_work_on_a_ca_and_node_key_made_by_openssl(node):
    def openssl(words):
        subprocess.run(
            ["openssl", *words.split()], cwd=node.files.ca.parent, check=True, capture_output=True
        )

    node.found()
    openssl(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 9 -subj /CN=ours "
        "-keyout ca.key -out ca.pem"
    )
    openssl("genrsa -out node.key 2048")
    key = node.files.key.read_bytes()
    for words in ("certificate extend-ca", "certificate renew"):
        assert node.command(words).exit_code == 0
    assert load_peer_credentials(node.config).key_pem == key
    openssl(f"verify -attime {(now() + 300 * DAY).timestamp():.0f} -CAfile ca.pem node.pem")


async def test_token_removed_by_retargeting_the_tokens_symlink_stops_working(node, tmp_path):
    link = node.config.auth.tokens_file
    write_durably(tmp_path / "new", link.read_bytes())
    write_durably(link, link.read_bytes() + b'leaver = "%s"\n' % (b"x" * 40))
    link_to_moved(link, tmp_path / "old")
    path = load_config(node.path).auth.tokens_file
    users = UsersFile(path, load_users(path))
    assert "leaver" in users.users.roles
    link.unlink()
    link.symlink_to(tmp_path / "new")
    for _ in range(2):
        await users.refresh()
    assert "leaver" not in users.users.roles
    link.unlink()
    link.symlink_to(node.config.node.data_dir / "tokens")
    with pytest.raises(ConfigError, match="must lie outside"):
        load_config(node.path)


def listener_files(folder, name):
    issued = issue_listener_certificate(authority("company"), ["127.0.0.1"], now())
    write_durably(folder / "web.pem", issued.certificate_pem)
    write_durably(folder / "web.key", issued.key_pem)
    return issued, listener_variables(folder, name)


@pytest.mark.parametrize(
    ("name", "key"),
    [("http", "KEY_FILE"), ("grpc", "CA_FILE"), ("metrics", "CLIENT_CA_FILE")],
)
def test_validate_loads_the_files_of_listeners_and_writes_none(node, tmp_path, name, key):
    _, environment = listener_files(tmp_path, name)
    assert node.command("config validate --files", **environment).exit_code == 0
    write_durably(wrong := tmp_path / "wrong", authority().key_pem)
    environment[f"QUOREPO_{name.upper()}__TLS__{key}"] = str(wrong)
    result = node.command("config validate --files", **environment)
    assert (result.exit_code, str(wrong) in result.stdout) == (6, True)
    assert not node.files.ca.exists()


ROOT = Certificate("root")
MID = Certificate("mid", ROOT)
EXPIRED = Certificate("expired", ROOT, days=(-9, -1))


@pytest.mark.parametrize(
    ("name", "chain", "words"),
    [
        ("http", [MID.server()], "incomplete chain"),
        ("http", [MID.server(), ROOT, MID], "wrong order"),
        ("metrics", [EXPIRED.server(), EXPIRED], "which expired on"),
        ("metrics", [MID.server("wiki.example.com"), MID], "not for the advertised name"),
        ("grpc", [MID.server(key=ec.generate_private_key(ec.SECP521R1())), MID], "P-521"),
    ],
)
def test_validate_and_doctor_warn_of_certificates_that_clients_would_refuse(
    node, tmp_path, name, chain, words
):
    install(tmp_path, *chain)
    environment = listener_variables(tmp_path, name)
    result = node.command("config validate --files", **environment)
    assert (result.exit_code, words in result.stderr) == (0, True)

    node.found()
    machine = types.SimpleNamespace(config=load_config(node.path, environment))
    assert words in str(list(check_listener_certificates(machine)))


@pytest.mark.parametrize(("days", "warns"), [((-1, 6), False), ((-6, 1), True), ((-70, 25), True)])
def test_doctor_warns_of_expiry_earlier_for_a_long_lived_certificate_than_a_short_lived_one(
    node, tmp_path, days, warns
):
    node.found()
    install(tmp_path, MID.server(days=days), MID)
    config = load_config(node.path, listener_variables(tmp_path, "http"))
    findings = check_listener_certificates(types.SimpleNamespace(config=config))
    assert ("put a new one" in str(list(findings))) == warns


@pytest.mark.parametrize(
    ("host", "is_covered"),
    [("Git.Example.com", True), ("a.git.example.com", False), ("example.com", False)],
)
def test_validate_warns_of_an_https_certificate_only_if_it_lacks_the_public_urls_host(
    node, tmp_path, host, is_covered
):
    install(tmp_path, MID.server("*.example.com"), MID)
    environment = listener_variables(tmp_path, "http")
    environment["QUOREPO_ADVERTISE__PUBLIC_URL"] = f"https://{host}:8443/git"
    result = node.command("config validate --files", **environment)
    assert (result.exit_code, "warning" not in result.stderr) == (0, is_covered)


@pytest.mark.parametrize(
    ("chain", "code"),
    [([MID.server(), MID], 0), ([MID.server()], 6), ([EXPIRED.server(), EXPIRED], 6)],
)
def test_documented_pre_restart_validation_fails_on_a_broken_chain(node, tmp_path, chain, code):
    page = (Path(__file__).parents[4] / "docs/operations.md").read_text()
    [check] = re.findall("quorepo (config validate.*) && systemctl restart", page)
    node.found()
    install(tmp_path, *chain)
    assert node.command(check, **listener_variables(tmp_path, "http")).exit_code == code


def test_validate_and_doctor_report_the_expired_certificates_of_all_listeners_at_once(
    node, tmp_path
):
    node.found()
    environment = {}
    for name, chain in (
        ("http", [MID.server(days=(-9, -1)), MID]),
        ("grpc", [MID.server(days=(-9, -1)), MID]),
        ("metrics", [EXPIRED.server(), EXPIRED]),
    ):
        (tmp_path / name).mkdir()
        install(tmp_path / name, *chain)
        environment |= listener_variables(tmp_path / name, name)

    result = node.command("config validate --files", **environment)
    machine = types.SimpleNamespace(config=load_config(node.path, environment))
    for said in (result.stdout + result.stderr, str(list(check_listener_certificates(machine)))):
        assert set(re.findall(r"(\w+)\.tls\.certificate_file", said)) == {"http", "grpc", "metrics"}


def test_validate_exits_6_and_says_that_a_certificate_chain_is_in_reverse_order(node, tmp_path):
    install(tmp_path, server := MID.server())
    write_durably(tmp_path / "web.pem", pem_of([ROOT, MID, server]))
    result = node.command("config validate --files", **listener_variables(tmp_path, "http"))
    assert (result.exit_code, "is reversed" in result.stdout) == (6, True)


def test_validate_only_warns_of_a_file_that_a_start_does_not_need(node):
    result = node.command("config validate --files", QUOREPO_IMPORTS__CA_FILE="missing")
    assert (result.exit_code, "imports.ca_file" in result.stderr) == (0, True)


@pytest.mark.parametrize("place", ["bundle", "0123abcd.0", "not-hashed.pem"])
async def test_system_cas_are_trusted_for_the_api_but_not_for_peers(
    node, tmp_path, monkeypatch, place
):
    company, own = authority("company"), node.found()
    (tmp_path / place).write_bytes("# Főtanúsítvány\n".encode() + company.certificate_pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "bundle"))
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    monkeypatch.delenv("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH", raising=False)
    issued, environment = listener_files(tmp_path, "grpc")
    server, servicer = grpc.aio.server(), health.aio.HealthServicer()
    await servicer.set("readiness", 1)
    health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
    tls = grpc.ssl_server_credentials([(issued.key_pem, issued.certificate_pem)])
    address = f"127.0.0.1:{server.add_secure_port('127.0.0.1:0', tls)}"
    await server.start()
    system_cas.cache_clear()
    config = load_config(node.path, environment)
    channels = PeerChannels(config)
    try:
        is_trusted = place != "not-hashed.pem"
        assert bool(await channels.health(address, 30)) == is_trusted
        assert bool(channels.failed_handshakes.get(address)) != is_trusted
        assert load_peer_credentials(config).ca_pem == own.certificate_pem
    finally:
        system_cas.cache_clear()
        await asyncio.gather(channels.close(), server.stop(None))


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"\n", "is empty"),
        (b"<html>", "holds no certificate"),
        (ssl.PEM_cert_to_DER_cert(authority().certificate_pem.decode()), "is DER"),
        (make_authority(now() - 4000 * DAY).certificate_pem, "is valid only until"),
    ],
    ids=["empty", "html", "der", "expired"],
)
def test_invalid_ca_file_is_reported_with_its_cause(run, tmp_path, content, cause):
    (path := tmp_path / "ca.pem").write_bytes(content)
    result = run("status", "--ca-file", str(path), "--timeout", "0.2")
    assert f"{str(path)!r} {cause}" in result.stderr
