"""Certificates for tests of the peer port: a CA made once per process, and credentials of nodes."""

import atexit
import datetime
import functools
import os
import tempfile

from cryptography import x509

from quorepo.cluster.peer.certificates import (
    CertifiedKey,
    Credentials,
    issue_certificate,
    make_authority,
)
from support.quick_start import with_quick_start


def now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)


@functools.cache
def authority(cluster: str = "") -> CertifiedKey:
    """The CA of a cluster, by a name that only the tests know."""
    return make_authority(now())


@functools.cache
def credentials_of(
    node: str, *, signed_by: str = "", trusts: str = "", valid_days: float = 30
) -> Credentials:
    """A node's credentials, unchecked: as a peer that is wrong about something may have them."""
    lifetime = datetime.timedelta(days=valid_days)
    issued = issue_certificate(authority(signed_by), node, now(), lifetime)
    certificate = x509.load_pem_x509_certificate(issued.certificate_pem)
    return Credentials(
        node=node,
        ca_pem=authority(trusts).certificate_pem,
        certificate_pem=issued.certificate_pem,
        key_pem=issued.key_pem,
        expires_at=certificate.not_valid_after_utc,
    )


def node_environment() -> dict[str, str]:
    """The environment of a node that trusts no public CA. aiohttp reads all of them twice when it
    is imported, which is a seventh of an edge's start."""
    path = with_quick_start(os.environ.get("PYTHONPATH", ""))
    return {**os.environ, "SSL_CERT_FILE": _unused_ca_file(), "PYTHONPATH": path}


@functools.cache
def _unused_ca_file() -> str:
    descriptor, path = tempfile.mkstemp(".pem")
    atexit.register(os.unlink, path)
    with open(descriptor, "wb") as file:
        file.write(authority("unused").certificate_pem)
    return path
