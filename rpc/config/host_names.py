"""Infers this machine's fully qualified domain name if its host name has no domain.

Must not ask DNS: each process of a node has to find the same name, also during an outage.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path

from cryptography import x509

from quorepo.rpc.config.config_types import machine_host
from quorepo.storage.text_files import as_utf8

HOSTS_FILE = Path("/etc/hosts")


def full_names(joined: Sequence[str]) -> list[str]:
    """Returns the fully qualified names that this machine's short host name may stand for, to
    include in the node's certificates.

    They are in the hosts file, or in a domain of `joined`, the hosts of cluster.join.
    """
    domains = [_domain(name) for name in joined if not name.rpartition(".")[2].isdecimal()]
    guessed = [f"{machine_host()}.{domain}" for domain in domains]
    return _extending([*(_extending(joined) or guessed), *_hosts_file_names()])


def default_host(joined: Sequence[str], public_host: str, certificates: Iterable[Path]) -> str:
    """Returns the host name that a node advertises if it listens on a wildcard address such as
    0.0.0.0, and advertise.host is not set.

    That is the full name if the configuration shows that others use it, else the host name.

    Args:
        joined: the hosts of cluster.join.
        public_host: the host of advertise.public_url, or "".
        certificates: the listeners' certificate files.
    """
    host = machine_host()
    if host in joined:
        return host

    # Installers also write names that only this machine knows, such as git1.localdomain.
    domains = {_domain(name) for name in (*joined, public_host)}
    listed = (name for name in _hosts_file_names() if _domain(name) in domains)
    names = _extending(joined) or _extending(listed)
    if len(names) != 1 or any(_is_issued_for(host, path) for path in certificates):
        return host
    return names[0]


def _domain(name: str) -> str:
    return name.partition(".")[2]


def _extending(names: Iterable[str]) -> list[str]:
    host = machine_host()
    own = (name for name in names if name.partition(".")[0] == host and _domain(name))
    # The CA refuses other names, so the node would not start. It keeps .quorepo for node ids.
    return [one for one in dict.fromkeys(own) if one.isascii() and not one.endswith(".quorepo")]


def _hosts_file_names() -> list[str]:
    """Returns the names that share a line of the hosts file with the host name."""
    try:
        text = HOSTS_FILE.read_text(encoding="ascii", errors="replace").lower()
    except OSError:  # a machine needs no such file
        return []

    host = machine_host()
    lines = (line.partition("#")[0].split()[1:] for line in text.splitlines() if host in line)
    return [name.rstrip(".") for names in lines if host in names for name in names]


def _is_issued_for(host: str, path: Path) -> bool:
    """Returns whether a certificate has the short name. It may lack the full one."""
    try:
        extensions = x509.load_pem_x509_certificate(as_utf8(path.read_bytes())).extensions
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return True  # clients then go by its common name, so nothing may change
    except OSError, ValueError:  # the listener reports an unusable file
        return False
    return host in map(str.lower, names.get_values_for_type(x509.DNSName))
