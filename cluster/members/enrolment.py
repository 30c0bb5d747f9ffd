"""Creates and renews this node's certificate, with a new CA or one derived from a shared secret.

Owns the files of [cluster.tls]. A crash at any step can be resumed: the certificate is written
last, and whatever was written before is used again. A node that has no certificate but a join token
asks a member (`joining.py`).
"""

import contextlib
import dataclasses
import datetime
import logging
from collections.abc import Iterator
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from quorepo.cluster.peer.authority import (
    authority_of_secret,
    load_authority,
    read_bootstrap_secret,
)
from quorepo.cluster.peer.certificates import (
    EXPIRY_WARNING,
    NODE_LIFETIME,
    CertifiedKey,
    certificate_pem,
    extended_authority,
    issue_certificate,
    key_pem,
    make_authority,
    read_certificates,
    refuse_expired_authority,
    sign_node,
)
from quorepo.cluster.raft.durable import DirectoryLock
from quorepo.storage.disk.layout import write_durably
from quorepo.storage.disk.ownership import chown_new_files
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import ConfigError, FatalError, Unavailable
from quorepo.storage.failpoints import failpoint
from quorepo.storage.processes.logs import fields
from quorepo.storage.text_files import as_utf8

log = logging.getLogger(__name__)

_LOCK_WAIT_S = 5.0


@dataclasses.dataclass(frozen=True, slots=True)
class TlsFiles:
    """The paths of a node's certificate, key and CA, as set in [cluster.tls].

    They may be symbolic links. A writer resolves them, so that the link stays.
    """

    node: str
    ca: Path
    certificate: Path
    key: Path
    ca_key: Path | None

    @property
    def lock(self) -> Path:
        """The path of the lock file that serializes changes to the certificate files."""
        return self.certificate.resolve().with_suffix(".lock")

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Holds an exclusive lock on the node's certificate and key files during the `with` block.
        Raises ConfigError if another process holds the lock.
        """
        for path in (self.ca, self.certificate, self.key, self.ca_key):
            if path is not None:
                path.resolve().parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            lock = DirectoryLock(self.lock, _LOCK_WAIT_S)
        except Unavailable as error:
            raise ConfigError(
                str(error), unchanged=True, next_step="stop the other process of this node"
            ) from error
        try:
            yield
        finally:
            lock.release()

    def write(self, authority: CertifiedKey, key: bytes, certificate_pem: bytes) -> None:
        """Writes the TLS files durably. The certificate comes last: it shows that all are there."""
        if self.ca_key is not None:
            failpoint("enrolment.before_ca_key")
            write_durably(self.ca_key.resolve(), authority.key_pem)
        failpoint("enrolment.before_ca")
        write_durably(self.ca.resolve(), authority.certificate_pem, 0o644)
        failpoint("enrolment.before_key")
        write_durably(self.key.resolve(), key)
        failpoint("enrolment.before_certificate")
        write_durably(self.certificate.resolve(), certificate_pem, 0o644)
        failpoint("enrolment.done")


def _stored_key(files: TlsFiles) -> ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | None:
    with contextlib.suppress(FileNotFoundError, ValueError, TypeError):
        key = serialization.load_pem_private_key(as_utf8(files.key.read_bytes()), password=None)
        if isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
            return key
    return None


def own_key(files: TlsFiles) -> tuple[ec.EllipticCurvePrivateKey, bytes]:
    """Returns the node's private key and its PEM, creating the key file if there is no usable one.
    The key never leaves the node."""
    if isinstance(key := _stored_key(files), ec.EllipticCurvePrivateKey):
        return key, as_utf8(files.key.read_bytes())
    key = ec.generate_private_key(ec.SECP256R1())
    pem = key_pem(key)
    write_durably(files.key.resolve(), pem)
    return key, pem


def enrol_founder(files: TlsFiles, now: datetime.datetime) -> None:
    """Makes the CA of a new cluster and this node's certificate. Raises ConfigError."""
    with files.locked():
        _issue(files, founders_authority(files, now), now)
    log.info("certificates made", extra=fields(node=files.node))


def founders_authority(files: TlsFiles, now: datetime.datetime) -> CertifiedKey:
    """Returns the CA for founding a cluster: an existing one, from the operator or an interrupted
    start, or else a new one.

    Raises:
        ConfigError: files of a CA are already there and unusable.
    """
    assert files.ca_key is not None, "the configuration demands it"
    if not (exists(files.ca_key) and exists(files.ca)):
        _refuse_foreign_ca(files)
        return make_authority(now)
    authority = load_authority(files.ca, files.ca_key)
    try:
        issue_certificate(authority, files.node, now)
    except ValueError as error:
        raise ConfigError(f"cluster.tls.ca_key_file {str(files.ca_key)!r}: {error}") from error
    return authority


def enrol_with_secret(files: TlsFiles, secret_file: Path, now: datetime.datetime) -> None:
    """Issues this node's certificate, with the CA that all founders derive from the bootstrap
    secret.

    Raises ConfigError.
    """
    assert files.ca_key is not None, "the configuration demands it"
    with files.locked():
        _issue(files, shared_authority(files, secret_file, now), now)
    log.info("certificates made from the shared secret", extra=fields(node=files.node))


def shared_authority(files: TlsFiles, secret_file: Path, now: datetime.datetime) -> CertifiedKey:
    """Derives the cluster's CA from the bootstrap secret; all founding nodes get the same one.

    Raises:
        ConfigError: the secret is missing, unusable, or not that of the CA that is already there.
    """
    authority = authority_of_secret(read_bootstrap_secret(secret_file), now)
    if exists(files.ca) and not is_ca_of_secret(files.ca, secret_file, now):
        raise ConfigError(
            f"cluster.tls.ca_file {str(files.ca)!r} belongs to another cluster than "
            f"cluster.bootstrap_secret_file {str(secret_file)!r}",
            unchanged=True,
            next_step="copy the secret of the other founding nodes, or remove the CA file",
        )
    return authority


def is_ca_of_secret(ca_file: Path, secret_file: Path, now: datetime.datetime) -> bool:
    """Returns whether `ca_file` contains the CA that is derived from the bootstrap secret.

    Raises ConfigError.
    """
    derived = authority_of_secret(read_bootstrap_secret(secret_file), now)
    subject = x509.load_pem_x509_certificate(derived.certificate_pem).subject
    return any(one.subject == subject for one in read_certificates(ca_file, "ca_file"))


def _refuse_foreign_ca(files: TlsFiles) -> None:
    """Refuses to replace an existing CA certificate whose key is not here."""
    assert files.ca_key is not None
    if exists(files.ca) and not exists(files.ca_key):
        raise ConfigError(
            f"cluster.tls.ca_file {str(files.ca)!r} exists, its key {str(files.ca_key)!r} does not",
            unchanged=True,
            next_step="to begin a new cluster remove that file; to enter a cluster use "
            "[cluster] join",
        )


def _issue(files: TlsFiles, authority: CertifiedKey, now: datetime.datetime) -> None:
    key, pem = own_key(files)
    files.write(authority, pem, sign_node(authority, files.node, key.public_key(), now))


def renewal_is_due(files: TlsFiles, now: datetime.datetime) -> bool:
    """Returns whether to renew this node's certificate: it is invalid or in the last third of its
    lifetime, and the node has a CA key that can improve on it.

    Raises ConfigError.
    """
    if files.ca_key is None or not exists(files.ca_key, on_error=True):
        return False
    certificate = read_certificates(files.certificate, "certificate_file")[0]
    begins, ends = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    if begins <= now < ends - max(EXPIRY_WARNING, min(ends - begins, NODE_LIFETIME) / 3):
        return False
    ca = x509.load_pem_x509_certificate(load_authority(files.ca, files.ca_key).certificate_pem)
    helps = now < begins or ends < ca.not_valid_after_utc
    return helps and ca.not_valid_before_utc <= now < ca.not_valid_after_utc


def renew_if_due(files: TlsFiles, now: datetime.datetime, logged_error: str = "") -> str:
    """Renews the certificate if that is due. Returns the error, or ""; logs it if it is new."""
    try:
        if renewal_is_due(files, now):
            renew(files, now)
    except (Exception, FatalError) as error:  # noqa: BLE001 - the old one may last for months
        reason = error.__cause__ if isinstance(error, FatalError) else error
        # An OSError's full text names a temporary file, which differs in each attempt.
        cause = (isinstance(reason, OSError) and reason.strerror) or str(error)
        if cause != logged_error:
            log.warning(
                "certificate not renewed", extra=fields(file=str(files.certificate), error=cause)
            )
        return cause
    return ""


def renew(files: TlsFiles, now: datetime.datetime) -> None:
    """Replaces this node's certificate by a newly signed one for the same private key.

    Raises:
        ConfigError: this node has no CA key, the CA has expired, or files do not fit.
    """
    with _signing(files, "issue --node NAME", "the files") as (authority, ca):
        refuse_expired_authority(ca, files.ca, now)
        # An RSA key from another issuer stays too: the present certificate needs it.
        key = _stored_key(files) or own_key(files)[0]
        signed = sign_node(authority, files.node, key.public_key(), now)
        write_durably(files.certificate.resolve(), signed, 0o644)
    log.info("certificate renewed", extra=fields(node=files.node))


def extend_authority(
    files: TlsFiles, now: datetime.datetime
) -> tuple[datetime.datetime, datetime.datetime]:
    """Extends the validity of the CA certificate in its file, and returns its old and its new
    expiry.

    Other CAs there stay.

    Raises:
        ConfigError: this node has no CA key, or cannot sign this CA.
    """
    with _signing(files, "extend-ca", "its ca.pem") as (authority, ca):
        extended = extended_authority(authority, now)
        others = [
            certificate_pem(one)
            for one in read_certificates(files.ca, "ca_file")
            if (one.subject, one.public_key()) != (ca.subject, ca.public_key())
        ]
        write_durably(files.ca.resolve(), b"".join([extended, *others]), 0o644)
    return ca.not_valid_after_utc, x509.load_pem_x509_certificate(extended).not_valid_after_utc


@contextlib.contextmanager
def _signing(
    files: TlsFiles, command: str, result: str
) -> Iterator[tuple[CertifiedKey, x509.Certificate]]:
    """Locks the files, and yields the CA and its certificate. `command` and `result` go into the
    advice for a node without the CA's key."""
    if files.ca_key is None:
        raise ConfigError(
            "this node has no cluster.tls.ca_key_file",
            unchanged=True,
            next_step=f"run `quorepo certificate {command}` where the CA's key is, and "
            f"bring {result} here",
        )
    written = (files.lock, files.ca, files.certificate, files.key)
    with chown_new_files(files.ca_key, written), files.locked():
        authority = load_authority(files.ca, files.ca_key)
        try:
            yield authority, x509.load_pem_x509_certificate(authority.certificate_pem)
        except ValueError as error:
            raise ConfigError(f"cannot sign with {str(files.ca_key)!r}: {error}") from error
