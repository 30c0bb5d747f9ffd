"""Certificates as other CAs issue them: roots, intermediates and servers."""

import datetime
import ipaddress

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from quorepo.cluster.peer.certificates import certificate_pem, key_pem
from quorepo.storage.disk.layout import write_durably

DAY = datetime.timedelta(days=1)


class Certificate:
    """A certificate with its key. Without `hosts` it is a CA, and without `issuer` self-signed."""

    def __init__(self, name, issuer=None, *, hosts=(), days=(-30, 900), key=None, extension=None):
        self.name = x509.Name.from_rfc4514_string(f"CN={name}")
        self.key = key or ec.generate_private_key(ec.SECP256R1())
        issuer = issuer or self

        now = datetime.datetime.now(datetime.UTC)
        builder = (
            x509.CertificateBuilder(issuer.name, self.name, self.key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now + days[0] * DAY)
            .not_valid_after(now + days[1] * DAY)
            .add_extension(x509.BasicConstraints(not hosts, None), critical=True)
        )
        if hosts:
            builder = builder.add_extension(x509.SubjectAlternativeName(map(_name, hosts)), False)
        if extension is not None:
            builder = builder.add_extension(extension, False)
        self.pem = certificate_pem(builder.sign(issuer.key, hashes.SHA256()))

    def server(self, *hosts, **options):
        """Issues a server's certificate, by default for this machine."""
        return Certificate("server", self, hosts=hosts or ("localhost", "127.0.0.1"), **options)


def _name(host):
    return x509.IPAddress(ipaddress.ip_address(host)) if host[0].isdigit() else x509.DNSName(host)


def pem_of(chain):
    return b"".join(one.pem for one in chain)


def install(folder, *chain):
    """Writes web.pem, and the first certificate's key as web.key."""
    write_durably(folder / "web.key", key_pem(chain[0].key))
    write_durably(folder / "web.pem", pem_of(chain))


def listener_variables(folder, name):
    """Returns the environment in which a listener uses the files of `install`."""
    return {
        f"QUOREPO_{name.upper()}__TLS__CERTIFICATE_FILE": str(folder / "web.pem"),
        f"QUOREPO_{name.upper()}__TLS__KEY_FILE": str(folder / "web.key"),
    }
