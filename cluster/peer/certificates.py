"""Creates, loads and validates the nodes' X.509 certificates and their CA.

The CA defines the cluster: the holder of a certificate that the CA signed belongs to it, as the
node that the certificate names. The name is the DNS subject alternative name `<node>.node.quorepo`,
exactly one per certificate; addresses and ports play no part. Owns PEM and X.509.
"""

import contextlib
import dataclasses
import datetime
import hashlib
import os
import re
import ssl
import stat
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from quorepo.storage.errors import ConfigError
from quorepo.storage.processes.external_calls import read_external
from quorepo.storage.text_files import UndecodableText, as_utf8, bom_encoding

EXPIRY_WARNING = datetime.timedelta(days=30)
AUTHORITY_WARNING = datetime.timedelta(days=365)
EXTEND_CA = "if the clock is right, extend the CA: quorepo certificate extend-ca"

_DOMAIN = ".node.quorepo"
# Every node's certificate also has this name. A caller that accepts any member verifies it.
MEMBER_DNS_NAME = "member.quorepo"
# A clock that is hours off must not make a fresh certificate invalid.
_BACKDATED = datetime.timedelta(days=1)
# Selects the SSH host keys and the default algorithms (rpc/edge/ssh/defaults.py). It is a comment
# in the CA's certificate, and a line after the PEM block of its key, where 0.9.0 looks for it.
SSH_DEFAULTS_MARK = b"quorepo-ssh-host-keys: ed25519 ecdsa"
MARK_EXTENSION = x509.UnrecognizedExtension(
    x509.ObjectIdentifier("2.16.840.1.113730.1.13"),  # OpenSSL's nsComment, an IA5String
    bytes([0x16, len(SSH_DEFAULTS_MARK)]) + SSH_DEFAULTS_MARK,
)
_PEM_BLOCK = re.compile(rb"(-----BEGIN [A-Z0-9 ]+-----)([^-:#]+)(-----END [A-Z0-9 ]+-----)")
_AUTHORITY_LIFETIME = datetime.timedelta(days=3650)
NODE_LIFETIME = datetime.timedelta(days=397)
_OF_VOLUME, _FOLDER_OF_VOLUME = 0o660, 0o2770
_HANDED_OUT = 0o440  # mode of a secret that root lends to a service
_PIPE_BYTES = 64 * 1024
_USES = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)


def node_dns_name(node: str) -> str:
    """Returns the name in a node's certificate, which its callers verify."""
    return node + _DOMAIN


def node_of_names(dns_names: Iterable[str]) -> str | None:
    """Returns the node that a certificate's DNS names identify; None for no node or several."""
    nodes = [name.removesuffix(_DOMAIN) for name in dns_names if name.endswith(_DOMAIN)]
    return nodes[0] if len(nodes) == 1 and nodes[0] and "." not in nodes[0] else None


@dataclasses.dataclass(frozen=True, slots=True)
class CertifiedKey:
    """A certificate and its private key, both as PEM."""

    certificate_pem: bytes
    key_pem: bytes = dataclasses.field(repr=False)


@dataclasses.dataclass(frozen=True, slots=True)
class Credentials:
    """A node's certificate, key and trusted CA for mutual TLS, as PEM. Checked when loaded."""

    node: str
    ca_pem: bytes
    certificate_pem: bytes
    key_pem: bytes = dataclasses.field(repr=False)
    # When the first of the node's certificate and its CA ends.
    expires_at: datetime.datetime

    @property
    def pems(self) -> tuple[bytes, bytes, bytes]:
        """The CAs, the key and the certificate, in the order of gRPC's arguments."""
        return self.ca_pem, self.key_pem, self.certificate_pem

    @property
    def lifetime(self) -> datetime.timedelta:
        """The time from the start of the certificate's validity to `expires_at`."""
        certificate = x509.load_pem_x509_certificate(self.certificate_pem)
        return self.expires_at - certificate.not_valid_before_utc

    @property
    def warning_period(self) -> datetime.timedelta:
        """How long before `expires_at` to warn. The end of the CA always gets the full period."""
        certificate = x509.load_pem_x509_certificate(self.certificate_pem)
        signer = signer_of(certificate, x509.load_pem_x509_certificates(self.ca_pem))
        ends_with_ca = signer is not None and signer.not_valid_after_utc <= self.expires_at
        return EXPIRY_WARNING if ends_with_ca else warning_period(self.lifetime)


def warning_period(lifetime: datetime.timedelta) -> datetime.timedelta:
    """Returns how long before its expiry to warn of a certificate.

    Issuers of short-lived certificates renew them before their last third.
    """
    return min(EXPIRY_WARNING, lifetime / 3)


# ---- making


def make_authority(now: datetime.datetime) -> CertifiedKey:
    """Returns a new cluster CA: ECDSA P-256, ten years, signs nodes and no other CAs.

    `now` in UTC.
    """
    return authority_of_key(ec.generate_private_key(ec.SECP256R1()), now, is_marked=True)


def authority_of_key(
    key: ec.EllipticCurvePrivateKey, now: datetime.datetime, *, is_marked: bool = False
) -> CertifiedKey:
    """Creates the cluster's self-signed CA certificate for this key. `is_marked` adds a comment
    (SSH_DEFAULTS_MARK) that selects the cluster's SSH host keys and default algorithms.

    Its name follows from the key.
    """
    fingerprint = hashlib.sha256(_public_bytes(key.public_key())).hexdigest()[:16]
    # The name is unique, so that a certificate of another cluster is recognised by its issuer.
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"quorepo cluster {fingerprint}")])
    builder = (
        _builder(name, name, key.public_key(), now - _BACKDATED, now + _AUTHORITY_LIFETIME)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
    )
    pem = key_pem(key)
    if is_marked:
        builder = builder.add_extension(MARK_EXTENSION, critical=False)
        pem += SSH_DEFAULTS_MARK + b"\n"
    return CertifiedKey(certificate_pem(builder.sign(key, hashes.SHA256())), pem)


def extended_authority(authority: CertifiedKey, now: datetime.datetime) -> bytes:
    """Signs a CA again for ten years from `now`, and returns it as PEM.

    Name and key stay, so the old and the new certificate verify the same signatures. The validity
    only grows, whatever the clock says. Raises ValueError unless it is a self-signed ECDSA CA.
    """
    old = x509.load_pem_x509_certificate(authority.certificate_pem)
    if not _signed_by(old, old):
        raise ValueError("another CA signed the cluster's CA, and only that one can extend it")
    # Other tools' certificates may refer to the CA's serial number. Browsers refuse a reused one.
    is_foreign = any(isinstance(one.value, x509.AuthorityKeyIdentifier) for one in old.extensions)
    builder = (
        x509.CertificateBuilder(extensions=list(old.extensions))
        .subject_name(old.subject)
        .issuer_name(old.issuer)
        .public_key(old.public_key())
        .serial_number(old.serial_number if is_foreign else x509.random_serial_number())
        .not_valid_before(min(old.not_valid_before_utc, now - _BACKDATED))
        .not_valid_after(max(old.not_valid_after_utc, now + _AUTHORITY_LIFETIME))
    )
    return certificate_pem(builder.sign(_signing_key(authority), hashes.SHA256()))


def _signing_key(authority: CertifiedKey) -> ec.EllipticCurvePrivateKey:
    key = serialization.load_pem_private_key(authority.key_pem, password=None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ValueError("the CA's key is not an ECDSA key")
    return key


def issue_certificate(
    authority: CertifiedKey,
    node: str,
    now: datetime.datetime,
    lifetime: datetime.timedelta = NODE_LIFETIME,
) -> CertifiedKey:
    """Makes a new key for `node`, and a certificate that serves as client and as server.

    Raises ValueError when `authority` is not what `make_authority` makes.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    return CertifiedKey(sign_node(authority, node, key.public_key(), now, lifetime), key_pem(key))


def sign_node(
    authority: CertifiedKey,
    node: str,
    public_key: CertificatePublicKeyTypes,
    now: datetime.datetime,
    lifetime: datetime.timedelta = NODE_LIFETIME,
) -> bytes:
    """Signs a certificate (PEM) for a node's public key. Raises as `issue_certificate`."""
    return sign_certificate(
        authority,
        public_key,
        common_name=node,
        names=[x509.DNSName(node_dns_name(node)), x509.DNSName(MEMBER_DNS_NAME)],
        uses=_USES,
        now=now,
        lifetime=lifetime,
        begins_with_ca=True,  # peers accept it even if this node's clock is far ahead
    )


def sign_certificate(
    authority: CertifiedKey,
    public_key: CertificatePublicKeyTypes,
    *,
    common_name: str,
    names: Sequence[x509.GeneralName],
    uses: Sequence[x509.ObjectIdentifier],
    now: datetime.datetime,
    lifetime: datetime.timedelta,
    begins_with_ca: bool = False,
) -> bytes:
    """Signs a leaf certificate that expires no later than its CA, and returns it as PEM.

    Raises ValueError when `authority` is not what `make_authority` makes.
    """
    issuer = x509.load_pem_x509_certificate(authority.certificate_pem)
    issuer_key = _signing_key(authority)
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
    ends = min(now + lifetime, issuer.not_valid_after_utc)
    begins = min(now, ends) - _BACKDATED
    if begins_with_ca:
        begins = min(begins, issuer.not_valid_before_utc)
    certificate = (
        _builder(subject, issuer.subject, public_key, begins, ends)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()),
            critical=False,
        )
        .sign(issuer_key, hashes.SHA256())
    )
    return certificate_pem(certificate)


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    public_key: CertificatePublicKeyTypes,
    not_before: datetime.datetime,
    not_after: datetime.datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(not_before)
        .not_valid_after(not_after)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def certificate_pem(certificate: x509.Certificate) -> bytes:
    """Returns the certificate as a PEM file."""
    return certificate.public_bytes(serialization.Encoding.PEM)


def key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Returns the key as a PEM file, to be stored with mode 0600."""
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )


# ---- loading


def strict_pem(content: bytes) -> bytes:
    """Returns the PEM blocks of a file, without the text around them and with regular lines.

    `cryptography` reads a block that is indented or on one line. OpenSSL, gRPC and asyncssh do not.
    """
    lines = []
    for begin, body, end in _PEM_BLOCK.findall(content):
        encoded = "".join(body.decode(errors="replace").split()).encode()
        lines += [begin, *(encoded[at : at + 64] for at in range(0, len(encoded), 64)), end]
    return b"\n".join([*lines, b""])


@contextlib.contextmanager
def as_file(content: bytes) -> Iterator[str]:
    """Yields a path from which `content` can be read once, for a library that reads keys only from
    files. Nothing is written to disk.

    Raises ConfigError for more than a pipe holds.
    """
    if len(content) > _PIPE_BYTES:
        raise ConfigError(f"a certificate with its chain has {len(content)} bytes, over 64 KiB")
    # Not memfd_create: Pythons that are built for old systems, as conda-forge's are, lack it.
    reading, writing = os.pipe()
    try:
        with open(writing, "wb") as file:
            file.write(content)
        yield f"/dev/fd/{reading}"
    finally:
        os.close(reading)


def load_credentials(
    node: str, ca_file: Path, certificate_file: Path, key_file: Path, now: datetime.datetime
) -> Credentials:
    """Reads and validates a node's TLS files, so that a mistake is reported at startup with the
    file's name.

    `ca_file` may hold several CAs, for the time in which one is replaced. The node's certificate is
    signed by one of them directly.

    Raises:
        ConfigError: a file is missing, unusable, of another node or CA, expired, or the key is open
            to other users.
    """
    authorities = read_certificates(ca_file, "ca_file")
    certificate = read_certificates(certificate_file, "certificate_file")[0]
    what = f"cluster.tls.certificate_file {str(certificate_file)!r}"
    checked_key_pem = checked_key(certificate, key_file, what, "cluster.tls")
    _check_name(certificate, node, what)
    _check_uses(certificate, what)
    if (signer := signer_of(certificate, authorities)) is None:
        raise ConfigError(
            f"{what} was not signed by a CA in cluster.tls.ca_file {str(ca_file)!r}",
            next_step="all nodes of a cluster need certificates of one CA",
        )
    _check_authority_dates(signer, ca_file, now)
    check_dates(certificate, what, now)
    load_pair(
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), certificate_pem(certificate), checked_key_pem
    )
    return Credentials(
        node=node,
        ca_pem=b"".join(certificate_pem(authority) for authority in authorities),
        certificate_pem=certificate_pem(certificate),
        key_pem=checked_key_pem,
        expires_at=min(certificate.not_valid_after_utc, signer.not_valid_after_utc),
    )


def load_pair(
    context: ssl.SSLContext, chain: bytes, key: bytes, section: str = "cluster.tls"
) -> None:
    """Loads a certificate and its key (PEM) into a context. Raises ConfigError."""
    with as_file(chain) as chain_path, as_file(key) as key_path:
        try:
            context.load_cert_chain(chain_path, key_path)
        except OSError as error:  # OpenSSL rewinds the pipe if it cannot parse the key
            raise ConfigError(
                f"[{section}]: the certificate and its key are not usable: {error}"
            ) from error


def signer_of(
    certificate: x509.Certificate, authorities: Iterable[x509.Certificate]
) -> x509.Certificate | None:
    """Returns the CA certificate that signed `certificate`; if that CA was renewed, the version
    that expires last.
    """
    signers = (authority for authority in authorities if _signed_by(certificate, authority))
    return max(signers, key=lambda authority: authority.not_valid_after_utc, default=None)


def _read(path: Path, key: str, section: str = "cluster.tls") -> bytes:
    try:
        content = read_external(path, path.read_bytes)
    except OSError as error:
        raise ConfigError(f"cannot read {section}.{key} {str(path)!r}: {error.strerror}") from error

    what = f"{section}.{key} {str(path)!r}"
    # A block that was appended to a UTF-16 file as ASCII would be lost in the conversion.
    if bom_encoding(content) and b"-----BEGIN" in content:
        raise ConfigError(f"{what} mixes two encodings", next_step="save all of it as UTF-8")
    try:
        return as_utf8(content)
    except UndecodableText as error:
        raise ConfigError(f"{what} {error}") from None


def read_private(path: Path, key: str, section: str = "cluster.tls") -> bytes:
    """Reads a secret file, such as a private key.

    Raises ConfigError, too, when others may read it.
    """
    content = _read(path, key, section)
    if sys.platform == "win32":  # it has no modes
        return content
    status = read_external(path, path.stat)
    if status.st_uid == os.geteuid() and _is_opened_by_volume(path, status):
        with contextlib.suppress(OSError):  # a read-only mount
            path.chmod(0o600)
    if (step := chmod_advice(path, status)) is not None:
        mode = stat.S_IMODE(status.st_mode)
        raise ConfigError(
            f"{section}.{key} {str(path)!r} is open to other users (mode {mode:04o})",
            next_step=step,
        )
    return content


def chmod_advice(path: Path, status: os.stat_result) -> str | None:
    """Returns the command that makes a secret file private; None if it is private already.

    A file is private if only its owner may read it, or if root hands it out with mode 0440:
    Kubernetes gives a secret to the group of the pod (fsGroup), systemd a credential to the service
    by an ACL that shows as the group's bit, and the node can change neither. The mode that
    fsGroup gives to the files of a volume passes too, or the node would not survive a remount.
    """
    mode = stat.S_IMODE(status.st_mode)
    if not mode & 0o077 or (mode == _HANDED_OUT and status.st_uid == 0):
        return None
    if _is_opened_by_volume(path, status):
        return None
    if status.st_uid == 0 and os.geteuid() != 0:
        return f"chmod 440 {path} as root; of a Kubernetes volume: defaultMode: 0440"
    return f"chmod 600 {path}"


def _is_opened_by_volume(path: Path, status: os.stat_result) -> bool:
    """Whether Kubernetes' fsGroup explains the file's mode: it adds 0660 to a volume's files and
    2770 to its folders. The owner is the node, or root after a restore of the volume."""
    if stat.S_IMODE(status.st_mode) != _OF_VOLUME or status.st_uid not in (0, os.geteuid()):
        return False
    folder = (path.resolve() if stat.S_ISLNK(path.lstat().st_mode) else path).parent.stat()
    is_shared = folder.st_mode & _FOLDER_OF_VOLUME == _FOLDER_OF_VOLUME
    is_our_group = status.st_gid in (os.getegid(), *os.getgroups())
    return is_shared and is_our_group and folder.st_gid == status.st_gid


def read_certificates(
    path: Path, key: str, section: str = "cluster.tls"
) -> Sequence[x509.Certificate]:
    """Returns all certificates of a file. Raises ConfigError."""
    try:
        return x509.load_pem_x509_certificates(_read(path, key, section))
    except ValueError as error:
        raise ConfigError(
            f"{section}.{key} {str(path)!r} holds no certificate in PEM: {error}"
        ) from error


def checked_key(
    certificate: x509.Certificate, key_file: Path, certificate_name: str, section: str
) -> bytes:
    """Reads and validates the private key of `certificate`, and returns it as PEM. Raises
    ConfigError unless the file is private and the key matches the certificate.
    """
    what = f"{section}.key_file {str(key_file)!r}"
    pem = read_private(key_file, "key_file", section)
    try:
        key = serialization.load_pem_private_key(pem, password=None)
    except TypeError as error:  # the library's word for a missing password
        raise ConfigError(f"{what} is encrypted; a node cannot prompt for a passphrase") from error
    except (ValueError, UnsupportedAlgorithm) as error:
        raise ConfigError(f"{what} holds no private key in PEM: {error}") from error
    if _public_bytes(key.public_key()) != _public_bytes(certificate.public_key()):
        raise ConfigError(f"{what} is not the key of {certificate_name}")
    return strict_pem(pem)


def node_of_certificate(certificate: x509.Certificate) -> str | None:
    """Returns the node that a certificate identifies; None for no node or several."""
    return node_of_names(_dns_names(certificate))


def _dns_names(certificate: x509.Certificate) -> list[str]:
    try:
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except x509.ExtensionNotFound:
        return []
    return extension.value.get_values_for_type(x509.DNSName)


def _check_name(certificate: x509.Certificate, node: str, what: str) -> None:
    names = _dns_names(certificate)
    if node_of_names(names) != node:
        found = ", ".join(n for n in names if n != MEMBER_DNS_NAME) or "no DNS name"
        raise ConfigError(
            f"{what} has {found}, but node.name {node!r} needs exactly {node_dns_name(node)!r} "
            "as its one name of a node"
        )


def _check_uses(certificate: x509.Certificate, what: str) -> None:
    try:
        uses = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:
        return  # for every use
    if not set(_USES) <= set(uses):
        raise ConfigError(f"{what} must be for both serverAuth and clientAuth: nodes call nodes")


def check_dates(certificate: x509.Certificate, what: str, now: datetime.datetime) -> None:
    """Raises ConfigError when the certificate is not valid now."""
    if now >= certificate.not_valid_after_utc:
        raise ConfigError(f"{what} expired at {certificate.not_valid_after_utc:%Y-%m-%d %H:%M} UTC")
    if now < certificate.not_valid_before_utc:
        raise ConfigError(
            f"{what} is valid from {certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC on, and "
            f"this node's clock says {now:%Y-%m-%d %H:%M} UTC"
        )


def refuse_expired_authority(ca: x509.Certificate, ca_file: Path, now: datetime.datetime) -> None:
    """Raises ConfigError if the CA has expired, because all that it signs would be expired too."""
    _check_authority_dates(ca, ca_file, max(now, ca.not_valid_before_utc))


def _check_authority_dates(
    authority: x509.Certificate, ca_file: Path, now: datetime.datetime
) -> None:
    try:
        check_dates(authority, f"the CA in cluster.tls.ca_file {str(ca_file)!r}", now)
    except ConfigError as error:
        raise ConfigError(error.message, next_step=EXTEND_CA) from None


def _signed_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        constraints = authority.extensions.get_extension_for_class(x509.BasicConstraints)
        certificate.verify_directly_issued_by(authority)
    except x509.ExtensionNotFound, InvalidSignature, ValueError, TypeError:
        return False
    return constraints.value.ca


def _public_bytes(key: object) -> bytes:
    encoded: bytes = key.public_bytes(  # type: ignore[attr-defined]
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return encoded
