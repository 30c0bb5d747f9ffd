"""Loads or derives the key of the cluster's CA, and signs the certificates of joining nodes and of
the servers that clients connect to.

Owns reading the key, deriving a CA from the secret that founding nodes share, signing what a
joining node asks for, and certificates for listeners of clients.

A certificate for clients names no node, so it opens no peer port (`certificates.node_of_names`).
"""

import base64
import binascii
import dataclasses
import datetime
import ipaddress
import secrets
from collections.abc import Iterable
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.x509.oid import ExtendedKeyUsageOID

from quorepo.cluster.peer.certificates import (
    CertifiedKey,
    authority_of_key,
    certificate_pem,
    key_pem,
    read_certificates,
    read_private,
    sign_certificate,
)
from quorepo.storage.errors import ConfigError

LISTENER_LIFETIME = datetime.timedelta(days=90)

_SECRET_PREFIX = b"quorepo-bootstrap-2:"
_FIRST_SECRET_PREFIX = b"quorepo-bootstrap-1:"  # up to 0.8.0; its CA has no ECDSA host key
_SECRET_BYTES = 32
_MAKE_ONE = "make one with `quorepo init --bootstrap-expect N`, copy that file to every node"
# The order of the group of P-256 (SEC 2): private keys are 1 to this less 1.
_P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551


@dataclasses.dataclass(frozen=True, slots=True)
class BootstrapSecret:
    """The secret from which the founding nodes derive their CA."""

    value: bytes = dataclasses.field(repr=False)
    has_ecdsa_host_key: bool


def load_authority(ca_file: Path, ca_key_file: Path) -> CertifiedKey:
    """Returns the CA whose key `ca_key_file` holds; its certificate is in `ca_file`.

    Raises:
        ConfigError: a file is missing, unusable or open to others, or they do not fit.
    """
    pem = read_private(ca_key_file, "ca_key_file")
    try:
        key = serialization.load_pem_private_key(pem, password=None)
    except (TypeError, ValueError) as error:
        raise ConfigError(
            f"cluster.tls.ca_key_file {str(ca_key_file)!r} holds no private key in PEM: {error}"
        ) from error
    public = _public_der(key.public_key())
    authorities = read_certificates(ca_file, "ca_file")
    for certificate in sorted(authorities, key=lambda one: one.not_valid_after_utc, reverse=True):
        if _public_der(certificate.public_key()) == public:
            return CertifiedKey(certificate_pem(certificate), pem)
    raise ConfigError(
        f"cluster.tls.ca_key_file {str(ca_key_file)!r} is not the key of any CA in "
        f"cluster.tls.ca_file {str(ca_file)!r}"
    )


def fingerprint(ca_pem: bytes) -> str:
    """Returns the SHA-256 of the first certificate in hex, for operators to compare."""
    return x509.load_pem_x509_certificate(ca_pem).fingerprint(hashes.SHA256()).hex()


def make_bootstrap_secret() -> bytes:
    """Returns the content of a fresh bootstrap secret file."""
    encoded = base64.urlsafe_b64encode(secrets.token_bytes(_SECRET_BYTES)).rstrip(b"=")
    return _SECRET_PREFIX + encoded + b"\n"


def read_bootstrap_secret(path: Path) -> BootstrapSecret:
    """Returns the secret in a file that `make_bootstrap_secret` made.

    Raises:
        ConfigError: missing, open to others, or not such a file. A password that a person chose is
            refused, because a certificate would let an attacker test guesses.
    """
    text = read_private(path, "bootstrap_secret_file", section="cluster").strip()
    is_current = text.startswith(_SECRET_PREFIX)
    encoded = text.removeprefix(_SECRET_PREFIX if is_current else _FIRST_SECRET_PREFIX)
    try:
        secret = base64.b64decode(encoded + b"=", altchars=b"-_", validate=True)
    except binascii.Error:
        secret = b""
    if encoded == text or len(secret) != _SECRET_BYTES:
        raise ConfigError(
            f"cluster.bootstrap_secret_file {str(path)!r} holds no bootstrap secret",
            next_step=_MAKE_ONE,
        )
    return BootstrapSecret(secret, has_ecdsa_host_key=is_current)


def authority_of_secret(secret: BootstrapSecret, now: datetime.datetime) -> CertifiedKey:
    """Derives the cluster's CA from a shared secret, so all nodes with it get the same key.

    The certificates that two nodes make differ in their dates; each verifies what the other signed,
    because name and key are the same.
    """
    key = derive_key(secret.value, b"quorepo cluster CA, P-256, 1")
    return authority_of_key(key, now, is_marked=secret.has_ecdsa_host_key)


def derive_key(secret: bytes, purpose: bytes) -> ec.EllipticCurvePrivateKey:
    """Derives a P-256 key from a secret. Keys of different purposes are independent."""
    derived = HKDF(hashes.SHA256(), length=48, salt=None, info=purpose).derive(secret)
    number = int.from_bytes(derived, "big") % (_P256_ORDER - 1) + 1
    return ec.derive_private_key(number, ec.SECP256R1())


def issue_listener_certificate(
    authority: CertifiedKey,
    hosts: Iterable[str],
    now: datetime.datetime,
    lifetime: datetime.timedelta = LISTENER_LIFETIME,
) -> CertifiedKey:
    """Issues a TLS server certificate with a new key, signed by the cluster's CA, for the host
    names and IP addresses that clients connect to.

    Raises ValueError when there is no host, or a host is neither a name nor an address, or is a
    node's name.
    """
    names: list[x509.GeneralName] = []
    for host in dict.fromkeys(hosts):
        if host.lower().rstrip(".").endswith(".quorepo"):
            raise ValueError(f"{host!r} is a name of the cluster's own nodes")
        try:
            names.append(x509.IPAddress(ipaddress.ip_address(host)))
        except ValueError:
            names.append(x509.DNSName(host))
    if not names:
        raise ValueError("a certificate needs a host name or an address")
    key = ec.generate_private_key(ec.SECP256R1())
    certificate = sign_certificate(
        authority,
        key.public_key(),
        common_name="quorepo listener",
        names=names,
        uses=[ExtendedKeyUsageOID.SERVER_AUTH],
        now=now,
        lifetime=lifetime,
    )
    return CertifiedKey(certificate, key_pem(key))


def _public_der(key: object) -> bytes:
    encoded: bytes = key.public_bytes(  # type: ignore[attr-defined]
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return encoded
