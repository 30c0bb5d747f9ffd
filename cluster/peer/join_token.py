"""Join tokens: a key and a certificate, packed as text, that let a new node call only Join.

Owns the text and what a token's certificate looks like. The peer port asks every caller for a
certificate of the CA; a token holds a certificate that names no node, so TLS lets the newcomer in
and every call but Join refuses it.
"""

import base64
import binascii
import dataclasses
import datetime
import hashlib
from collections.abc import Iterable
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID
from google.protobuf.message import DecodeError

from quorepo.cluster.peer.certificates import (
    CertifiedKey,
    Credentials,
    certificate_pem,
    key_pem,
    read_private,
    sign_certificate,
)
from quorepo.internal.v1 import peer_pb2
from quorepo.storage.errors import ConfigError

# The only name in a token's certificate; `certificates.node_of_names` finds no node in it.
JOINER_DNS_NAME = "joining.quorepo"

_PREFIX = "quorepo-join-1:"
_MAKE_ONE = "make one with `quorepo node token` on a member and save it there, mode 0600"


@dataclasses.dataclass(frozen=True, slots=True)
class MintedToken:
    """A newly created join token, and the digest under which the cluster records it."""

    text: str = dataclasses.field(repr=False)
    digest: bytes
    # The certificate's end, which is a whole second and no later than the CA's end.
    expires_at: datetime.datetime


def is_joiner(dns_names: Iterable[str]) -> bool:
    """Returns whether a certificate with these DNS names belongs to a join token."""
    return list(dns_names) == [JOINER_DNS_NAME]


def token_digest(pem: bytes) -> bytes:
    """Returns a join token's id: the SHA-256 of its certificate, which TLS gives as PEM."""
    certificate = x509.load_pem_x509_certificate(pem)
    return hashlib.sha256(certificate.public_bytes(serialization.Encoding.DER)).digest()


def make_join_token(
    authority: CertifiedKey, now: datetime.datetime, lifetime: datetime.timedelta
) -> MintedToken:
    """Creates a join token: a key and a client certificate that is valid for at most `lifetime`."""
    key = ec.generate_private_key(ec.SECP256R1())
    pem = sign_certificate(
        authority,
        key.public_key(),
        common_name="quorepo join token",
        names=[x509.DNSName(JOINER_DNS_NAME)],
        uses=[ExtendedKeyUsageOID.CLIENT_AUTH],
        now=now,
        lifetime=lifetime,
    )
    certificate = x509.load_pem_x509_certificate(pem)
    der = serialization.Encoding.DER
    content = peer_pb2.JoinToken(
        ca_certificate=x509.load_pem_x509_certificate(authority.certificate_pem).public_bytes(der),
        certificate=certificate.public_bytes(der),
        key=key.private_bytes(der, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
    )
    encoded = base64.urlsafe_b64encode(content.SerializeToString()).rstrip(b"=").decode()
    return MintedToken(_PREFIX + encoded, token_digest(pem), certificate.not_valid_after_utc)


def read_join_token(path: Path, now: datetime.datetime) -> Credentials:
    """Reads a join token as TLS credentials that name no node.

    Raises ConfigError if it is missing, readable by others, damaged or expired.
    """
    what = f"cluster.join_token_file {str(path)!r}"
    text = read_private(path, "join_token_file", section="cluster").strip()
    try:
        content = _decode(text)
        authority = x509.load_der_x509_certificate(content.ca_certificate)
        certificate = x509.load_der_x509_certificate(content.certificate)
        key = serialization.load_der_private_key(content.key, password=None)
        authority.verify_directly_issued_by(authority)
        certificate.verify_directly_issued_by(authority)
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            raise ValueError("the key is of another kind")
    except Exception as error:
        # Whatever a damaged token makes of the decoders: it is damaged, and not shown.
        raise ConfigError(
            f"{what} holds no join token, or a damaged one", next_step=_MAKE_ONE
        ) from error
    if now >= certificate.not_valid_after_utc:
        raise ConfigError(
            f"{what} expired at {certificate.not_valid_after_utc:%Y-%m-%d %H:%M} UTC",
            unchanged=True,
            next_step=_MAKE_ONE,
        )
    return Credentials(
        node="",
        ca_pem=certificate_pem(authority),
        certificate_pem=certificate_pem(certificate),
        key_pem=key_pem(key),
        expires_at=certificate.not_valid_after_utc,
    )


def _decode(text: bytes) -> peer_pb2.JoinToken:
    encoded = text.removeprefix(_PREFIX.encode())
    if encoded == text:
        raise ValueError("not a join token")
    padded = encoded + b"=" * (-len(encoded) % 4)
    try:
        return peer_pb2.JoinToken.FromString(
            base64.b64decode(padded, altchars=b"-_", validate=True)
        )
    except (binascii.Error, DecodeError) as error:
        raise ValueError(str(error)) from error
