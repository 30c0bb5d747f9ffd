"""OpenSSH as git's users have it, but blind to this machine's configuration."""

import contextlib
import dataclasses
import json
import shlex
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed25519

from quorepo.rpc.config.cluster_config import TlsSection
from support.edge import TOKEN, EdgeUnderTest, edge_config, running_edge

needs_openssh = pytest.mark.skipif(
    shutil.which("ssh") is None, reason="no `ssh` here; on Debian: apt-get install openssh-client"
)


@dataclasses.dataclass
class SshUnderTest:
    """An edge, and the private keys of its users by role."""

    server: EdgeUnderTest
    keys: dict[str, Path]

    @property
    def port(self) -> str:
        address = self.server.edge.config.listen.ssh
        assert address is not None
        return address.rpartition(":")[2]

    def url(self, path: str) -> str:
        return f"ssh://git@127.0.0.1:{self.port}/{path}"

    def logins(self, result: str) -> float:
        return float(self.server.edge.base.metrics.ssh_logins.labels(result)._value.get())


def make_key(path: Path) -> str:
    """Makes a key pair; gives the line of the public one."""
    key = ed25519.Ed25519PrivateKey.generate()
    private = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.OpenSSH,
        serialization.NoEncryption(),
    )
    path.touch(mode=0o600)
    path.write_bytes(private)
    public = key.public_key().public_bytes(
        serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH
    )
    line = f"{public.decode()} someone@laptop"
    path.with_suffix(".pub").write_text(f"{line}\n")
    return line


@contextlib.contextmanager
def running_ssh(
    folder: Path, settings: Mapping[str, Any] | None = None, logins_max: int = 3, **limits: float
) -> Iterator[SshUnderTest]:
    """An edge with three users. `settings` are of the section [git]."""
    names = {"read": "reader", "write": "writer", "admin": "boss"}
    keys = {role: folder / role for role in names}
    users = [f'token = "{TOKEN}"']
    for role, path in keys.items():
        line = json.dumps(make_key(path))
        users.append(f'{names[role]} = {{ role = "{role}", ssh_keys = [{line}] }}')
    tokens = folder / "tokens.toml"
    tokens.touch(mode=0o600)
    tokens.write_text("\n".join(users))
    make_key(folder / "host")
    config = edge_config(
        folder / "data",
        ssh={"host_key_files": [folder / "host"], "logins_max": logins_max},
        limits=limits,
        git=dict(settings or {}),
    )
    with running_edge(config) as server:
        yield SshUnderTest(server, keys)


def ssh_command(key: Path, *options: str) -> list[str]:
    """`ssh` with this key alone. Host keys are kept beside it, and must stay the same."""
    hosts = f"UserKnownHostsFile={key.with_suffix('.hosts')}"
    settings = ("IdentitiesOnly=yes", "StrictHostKeyChecking=accept-new", "LogLevel=ERROR", hosts)
    given = [part for setting in (*settings, *options) for part in ("-o", setting)]
    return ["ssh", "-F", "/dev/null", "-i", str(key), *given]


def with_key(key: Path, *options: str) -> dict[str, str]:
    """Environment of a git that uses it."""
    return {"GIT_SSH_COMMAND": shlex.join(ssh_command(key, *options))}


def keygen(path: Path, *options: str) -> Path:
    """Makes a key pair with OpenSSH, and returns the private key's path."""
    subprocess.run(["ssh-keygen", "-q", "-N", "", "-f", path, *options], check=True)
    return path


def scanned_host_keys(address: str) -> dict[str, str]:
    """Returns the public keys that the server at HOST:PORT offers, by type."""
    host, port = address.split(":")
    command = ["ssh-keyscan", "-T30", "-ted25519,ecdsa,rsa", "-p", port, host]
    lines = subprocess.check_output(command, text=True).splitlines()
    return dict(line.split()[1:] for line in lines if not line.startswith("#"))


def tls_with(ca_key: Path | None) -> TlsSection:
    """Returns a node's [cluster.tls] with this key of the CA, and its other files beside it."""
    folder = ca_key.parent if ca_key else Path("/missing")
    files = {"ca_file": "ca.pem", "certificate_file": "n1.pem", "key_file": "n1.key"}
    return TlsSection.model_validate({**files, "ca_key_file": ca_key}, context={"base": folder})
