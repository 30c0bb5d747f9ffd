"""Which renewals a listener takes, and what it says about them."""

import asyncio
import contextlib
import socket
import ssl

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.x509.oid import AuthorityInformationAccessOID, ExtendedKeyUsageOID, ExtensionOID
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from support.certificate_chains import DAY, Certificate, install, pem_of
from support.peer_certificates import now
from support.waiting import PATIENCE_S

from quorepo.cluster.peer.certificates import key_pem, load_pair
from quorepo.rpc.common.client_tls import client_context
from quorepo.rpc.config.cluster_config import TlsSection
from quorepo.rpc.config.listener_config import ListenerTls
from quorepo.rpc.edge.access.tls import ListenerCertificate
from quorepo.rpc.edge.health.certificate_problems import certificate_problems
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.v1 import cluster_pb2

ROOT = Certificate("root")
MID = Certificate("R1,O=Example", ROOT)
NEXT_MID = Certificate("R2,O=Example", ROOT)
LOWER = Certificate("lower", MID)
EXPIRED_MID = Certificate("R1,O=Example", ROOT, key=MID.key, days=(-30, -1))
OTHER_ROOT = Certificate("other root")
OTHER_MID = Certificate("other", OTHER_ROOT)
FIRST = MID.server(days=(-1, 60))
RENEWED = MID.server()
URL = x509.UniformResourceIdentifier("http://ca.example.com/issuer.der")
LINK = x509.AuthorityInformationAccess(
    [x509.AccessDescription(AuthorityInformationAccessOID.CA_ISSUERS, URL)]
)
PUBLIC = x509.CertificatePolicies(
    [x509.PolicyInformation(x509.ObjectIdentifier("2.23.140.1.2.1"), None)]
)
FOR_CLIENTS = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])

BROKEN = {
    "no intermediate": [RENEWED],
    "no intermediate, which is new": [NEXT_MID.server(extension=LINK)],
    "no intermediate of a public CA": [OTHER_MID.server(extension=PUBLIC)],
    "the root for the intermediate": [RENEWED, ROOT],
    "the previous intermediate": [NEXT_MID.server(), MID],
    "an intermediate with another key": [RENEWED, Certificate("R1,O=Example", ROOT)],
    "an expired intermediate": [RENEWED, EXPIRED_MID],
    "for clients only": [MID.server(extension=FOR_CLIENTS), MID],
}
SOUND = {
    "the same intermediate": [RENEWED, MID],
    "a new intermediate": [NEXT_MID.server(), NEXT_MID],
    "signed by the root": [ROOT.server()],
    "with the root": [RENEWED, MID, ROOT],
    "the certificate twice": [RENEWED, RENEWED, MID],
    "out of order": [LOWER.server(), MID, LOWER],
    "an expired and a valid intermediate": [RENEWED, EXPIRED_MID, MID],
    "an expired copy of the root": [RENEWED, MID, Certificate("root", key=ROOT.key, days=(-9, -1))],
    "more names": [MID.server("LOCALHOST", "127.0.0.1", "git.example.com"), MID],
}
CHANGED = {
    "name": [MID.server("wiki.example.com"), MID],
    "CA": [OTHER_MID.server(), OTHER_MID],
    "CA without intermediates": [OTHER_ROOT.server(extension=LINK)],
    "self-signed": [Certificate("server", hosts=["localhost", "127.0.0.1"])],
}
with_any_ca_file = pytest.mark.parametrize(
    "known", [[], [ROOT], [ROOT, MID]], ids=["none", "root", "bundle"]
)


class Listener:
    """A listener's certificate with its files and clock."""

    def __init__(self, folder, known=(), chain=(FIRST, MID), name="http", clients=()):
        self.folder = folder
        self.days = 0
        install(folder, *chain)

        files = {"certificate_file": folder / "web.pem", "key_file": folder / "web.key"}
        cluster = TlsSection(ca_file=folder / "missing", **files)
        for key, authorities in (("ca_file", known), ("client_ca_file", clients)):
            if authorities:
                files[key] = folder / key
                files[key].write_bytes(pem_of(authorities))
        self.tls = ListenerCertificate(
            name, ListenerTls(**files), cluster, [], EdgeMetrics(), lambda: now() + self.days * DAY
        )

    def renew(self, *chain):
        install(self.folder, *chain)
        self.tls.refresh()

    def wait(self, days):
        self.days += days
        self.tls.refresh()

    def serves(self, *chain):
        return self.tls.credentials().chain_pem == pem_of(chain)

    def warnings(self):
        return self.tls.report().warnings

    def health(self):
        report = self.tls.report()
        node = cluster_pb2.NodeStatus(name="n1")
        node.certificates.add(use=report.use, unusable=report.unusable, warnings=report.warnings)
        return str([one for one in certificate_problems([node]) if one.severity == "warning"])


@contextlib.asynccontextmanager
async def serving(listener):
    """Yields a function that connects, and returns the TLS session or None."""

    def greet(_reader, writer):
        writer.write(b"!")
        writer.close()

    def connect(context=None, session=None):
        context = context or client_context(ca_pem=ROOT.pem)
        with (
            contextlib.suppress(ssl.SSLError, ConnectionError),
            socket.create_connection(server.sockets[0].getsockname(), PATIENCE_S) as plain,
            context.wrap_socket(plain, server_hostname="localhost", session=session) as secure,
        ):
            return secure.session if secure.recv(1) else None

    server = await asyncio.start_server(greet, "127.0.0.1", 0, ssl=listener.tls.ssl_context())
    with contextlib.closing(server):
        yield lambda *arguments: asyncio.to_thread(connect, *arguments)


@pytest.mark.parametrize("kind", BROKEN)
async def test_node_starts_with_a_broken_certificate_and_reports_it(tmp_path, kind):
    listener = Listener(tmp_path, chain=BROKEN[kind])
    async with serving(listener) as connect:
        assert not await connect()
        assert listener.tls.defects()

        listener.renew(RENEWED, MID)
        assert await connect()
        assert not listener.tls.defects()


@with_any_ca_file
@pytest.mark.parametrize("kind", BROKEN)
async def test_broken_renewal_is_not_served_until_it_is_fixed(tmp_path, known, kind, caplog):
    listener = Listener(tmp_path, known)
    async with serving(listener) as connect:
        listener.renew(*BROKEN[kind])
        listener.wait(days=2)
        assert await connect()
    assert listener.warnings()
    assert caplog.text.count("keeping the previous one") == 1

    listener.renew(RENEWED, MID)
    assert listener.serves(RENEWED, MID)
    assert not listener.warnings()


@with_any_ca_file
@pytest.mark.parametrize("kind", SOUND)
async def test_a_renewal_that_clients_accept_is_taken_without_a_warning(tmp_path, known, kind):
    listener = Listener(tmp_path, known)
    async with serving(listener) as connect:
        listener.renew(*SOUND[kind])
        assert await connect()
    assert listener.serves(*SOUND[kind])
    assert not listener.warnings()


@with_any_ca_file
@pytest.mark.parametrize("kind", CHANGED)
def test_renewal_with_another_name_or_ca_is_served_with_a_warning_for_a_day(tmp_path, known, kind):
    listener = Listener(tmp_path, known)
    listener.renew(*CHANGED[kind])
    listener.wait(days=0.9)
    assert listener.serves(*CHANGED[kind])
    assert listener.warnings()

    listener.wait(days=0.2)
    contradicts_ca_file = bool(known) and kind.startswith("CA")
    assert bool(listener.warnings()) == contradicts_ca_file


@pytest.mark.parametrize("chain", [[RENEWED], [LOWER.server(), LOWER]])
def test_health_warns_of_a_certificate_chain_that_does_not_lead_to_a_ca_in_ca_file(tmp_path, chain):
    listener = Listener(tmp_path, [ROOT], chain)
    listener.wait(days=2)
    assert "ca_file" in listener.health()

    listener.renew(*chain, MID)
    assert not listener.warnings()


@pytest.mark.parametrize(
    ("known", "chain"),
    [
        ([], [ROOT.server()]),
        ([MID], [RENEWED]),
        ([RENEWED], [RENEWED]),
        ([OTHER_ROOT], [RENEWED, MID, ROOT]),
    ],
)
def test_listener_starts_without_a_warning_if_its_certificate_chain_may_be_complete(
    tmp_path, known, chain
):
    assert not Listener(tmp_path, known, chain).warnings()


def test_renewal_that_drops_a_host_name_is_not_reported_as_a_chain_problem(tmp_path):
    listener = Listener(tmp_path)
    listener.renew(*CHANGED["name"])
    assert "no longer valid for" in listener.health()
    assert "chain" not in listener.health()


def test_renewal_warning_persists_until_a_correct_certificate_arrives(tmp_path):
    listener = Listener(tmp_path)
    for _ in range(2):
        listener.renew(MID.server("wiki.example.com"), MID)
        assert listener.warnings()
    listener.renew(RENEWED, MID)
    assert not listener.warnings()


def test_renewal_by_another_trusted_ca_is_logged_without_a_health_warning(tmp_path, caplog):
    listener = Listener(tmp_path, [ROOT, OTHER_ROOT])
    listener.renew(*CHANGED["CA"])
    assert "from another CA" in caplog.text
    assert not listener.warnings()


def test_completing_a_chain_is_no_change_of_the_ca(tmp_path):
    listener = Listener(tmp_path, chain=[FIRST])
    listener.renew(RENEWED, MID)
    assert not listener.warnings()


@with_any_ca_file
def test_a_missing_upper_intermediate_is_noticed(tmp_path, known):
    chain = [LOWER.server(), LOWER, MID]
    listener = Listener(tmp_path, known, chain)
    listener.renew(LOWER.server(), LOWER)
    assert listener.warnings()
    assert listener.serves(*chain) == bool(known)


def test_a_public_chain_needs_its_second_intermediate_too(tmp_path, monkeypatch):
    """Let's Encrypt's chains pass through a new root, which the old one has signed."""
    monkeypatch.setattr("quorepo.rpc.edge.access.tls.system_cas", lambda: ROOT.pem)
    crossed = Certificate("new root", ROOT)
    issuer = Certificate("YR1", crossed)
    half = [issuer.server(extension=PUBLIC), issuer]

    listener = Listener(tmp_path)
    listener.renew(*half)
    assert listener.serves(FIRST, MID)
    assert "lacks the intermediate CA 'CN=new root'" in listener.health()

    restarted = Listener(tmp_path, chain=half)
    assert "incomplete chain" in restarted.health()
    restarted.renew(*half, crossed)
    assert restarted.serves(*half, crossed)
    assert not restarted.warnings()


@pytest.mark.parametrize(("system", "known"), [([], []), ([ROOT], [OTHER_ROOT])])
def test_renewal_by_a_public_ca_is_served_without_system_cas_or_with_its_root_in_ca_file(
    tmp_path, monkeypatch, system, known
):
    monkeypatch.setattr("quorepo.rpc.edge.access.tls.system_cas", lambda: pem_of(system) + b"\n")
    chain = [OTHER_MID.server(extension=PUBLIC), OTHER_MID]
    listener = Listener(tmp_path, known)
    listener.renew(*chain)
    assert listener.serves(*chain)


def test_a_short_lived_certificate_is_not_said_to_expire_soon_from_its_start(tmp_path, caplog):
    listener = Listener(tmp_path, chain=[MID.server(days=(0, 6)), MID])
    listener.wait(days=3)
    assert "expires soon" not in caplog.text

    listener.wait(days=1.5)
    assert "expires soon" in caplog.text


def test_an_expired_cross_signature_above_a_known_root_does_no_harm(tmp_path):
    crossed = Certificate("root", OTHER_ROOT, key=ROOT.key, days=(-30, -1))
    listener = Listener(tmp_path, [ROOT])
    for chain in ([RENEWED, MID, crossed], [RENEWED, MID]):
        listener.renew(*chain)
        assert listener.serves(*chain)
        assert not listener.tls.defects()


def test_renewal_that_caused_a_warning_is_served_once_the_old_certificate_expires(tmp_path):
    listener = Listener(tmp_path)
    listener.renew(RENEWED)
    for days in (61, 2):
        listener.wait(days)
        assert listener.serves(RENEWED)
        assert listener.warnings()


def test_validity_dates_of_an_intermediate_certificate_are_checked(tmp_path):
    brief = Certificate("R1,O=Example", ROOT, key=MID.key, days=(1, 5))
    listener = Listener(tmp_path)
    listener.renew(RENEWED, brief)
    assert listener.serves(FIRST, MID)

    listener.wait(days=2)
    assert listener.serves(RENEWED, brief)
    assert listener.tls.report().expires_s <= (now() + 5 * DAY).timestamp()


def test_a_certificate_that_cannot_be_checked_is_still_served(tmp_path):
    odd = MID.server(extension=x509.UnrecognizedExtension(ExtensionOID.CERTIFICATE_POLICIES, b"x"))
    listener = Listener(tmp_path, chain=[odd, MID])
    assert listener.serves(odd, MID)
    assert listener.tls.defects()


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize(
    "fault", [{}, {"web.pem": FIRST.pem}, {"web.key": b""}, {"ca_file": b""}], ids=",".join
)
async def test_a_change_of_the_client_cas_always_takes_effect(tmp_path, fault, version):
    def client_of(authority):
        context = client_context(ca_pem=ROOT.pem)
        context.maximum_version = version
        own = authority.server()
        load_pair(context, own.pem, key_pem(own.key))
        return context

    listener = Listener(tmp_path, [ROOT], name="grpc", clients=[ROOT])
    removed = client_of(ROOT)
    async with serving(listener) as connect:
        session = await connect(removed)
        assert session

        for name, content in {**fault, "client_ca_file": OTHER_ROOT.pem}.items():
            (tmp_path / name).write_bytes(content)
        listener.tls.refresh()
        assert await connect(client_of(OTHER_ROOT))
        assert not await connect(removed)
        assert not await connect(removed, session)


def test_unusable_client_cas_neither_block_a_renewal_nor_open_the_listener(tmp_path, caplog):
    listener = Listener(tmp_path, clients=[ROOT])
    (tmp_path / "client_ca_file").write_bytes(b"")
    listener.renew(RENEWED, MID)
    assert listener.serves(RENEWED, MID)
    assert listener.tls.credentials().client_ca_pem == ROOT.pem

    assert "http.tls.client_ca_file" in listener.health()
    assert "old certificate" not in listener.health()
    assert "keeping the previous CAs" in caplog.text
    assert "new certificate is not usable" not in caplog.text


KEYS = {
    "RSA": lambda: rsa.generate_private_key(65537, 2048),
    "P-384": lambda: ec.generate_private_key(ec.SECP384R1()),
    "P-521": lambda: ec.generate_private_key(ec.SECP521R1()),
    "Ed25519": ed25519.Ed25519PrivateKey.generate,
}


async def answers_grpc(listener):
    server = grpc.aio.server()
    health_pb2_grpc.add_HealthServicer_to_server(health.aio.HealthServicer(), server)
    port = server.add_secure_port("127.0.0.1:0", listener.tls.grpc_credentials())
    await server.start()

    roots = grpc.ssl_channel_credentials(ROOT.pem)
    options = [("grpc.enable_http_proxy", 0)]
    try:
        async with grpc.aio.secure_channel(f"127.0.0.1:{port}", roots, options) as channel:
            call = health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest())
            return await call.code() == grpc.StatusCode.OK
    finally:
        await server.stop(None)


@pytest.mark.parametrize("kind", KEYS)
async def test_only_key_types_that_grpc_cannot_use_are_reported_and_not_loaded(tmp_path, kind):
    chain = [MID.server(key=KEYS[kind]()), MID]
    assert not Listener(tmp_path, chain=chain).tls.defects()

    listener = Listener(tmp_path, chain=chain, name="grpc")
    works = await answers_grpc(listener)
    assert [kind in one for one in listener.warnings()] == ([] if works else [True])

    listener = Listener(tmp_path, name="grpc")
    listener.renew(*chain)
    assert listener.serves(*chain) == works
    assert await answers_grpc(listener)
