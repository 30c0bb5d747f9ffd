"""Creates a demo's folder, with each node's configuration, secrets and listen addresses.

The files, where D is the folder:

    D/layout.json                 how many nodes, which base port, ephemeral or not; never changes
    D/config/<node>.toml          written at every start, for two nodes more than are started
    D/secrets/admin-token, tokens  made once, mode 0600, outside every data directory
    D/secrets/demo-link           the code of the link that signs in, likewise
    D/secrets/ca.*, <node>.*      the CA and the certificates of the nodes, likewise
    D/<node>/                     the node's data directory
    D/logs/<node>.log, D/run/<node>.pid, D/demo.json
"""

import dataclasses
import datetime
import json
import secrets
import shutil
import sys
import tomllib
from collections.abc import Sequence
from pathlib import Path

from quorepo.cluster.peer.certificates import (
    EXPIRY_WARNING,
    CertifiedKey,
    issue_certificate,
    load_credentials,
    make_authority,
)
from quorepo.rpc.common.public_keys import openssh_line
from quorepo.rpc.config.config_types import takes_unit
from quorepo.rpc.edge.access.demo_link import CODE_FILE
from quorepo.rpc.edge.access.users_file import load_ssh_keys
from quorepo.storage.disk.layout import write_durably
from quorepo.storage.errors import ConfigError

DEFAULT_BASE_PORT = 7420
NODES_MAX = 9
_UNENCRYPTED = "backup.allow_unencrypted"  # a practice archive needs no key
_OVERRIDABLE = (
    "raft",
    "storage",
    "limits",
    "workers",
    "git",
    "callbacks",
    "imports",
    "backup",
    "tier",
)
_PORTS_PER_NODE = 10
_LAST_PORT = 5  # of a node, counted from its first
_SPARES = 2
_VERSION = 1
_HOST = "127.0.0.1"
_PORT_MAX = 65535


@dataclasses.dataclass(frozen=True, slots=True)
class DemoNode:
    """One node of a demo. Addresses are HOST:PORT, paths are absolute."""

    name: str
    root: Path
    first_port: int
    has_ssh: bool = False

    @property
    def http(self) -> str:
        """The address of git over HTTP."""
        return f"{_HOST}:{self.first_port}"

    @property
    def grpc(self) -> str:
        """The address of the gRPC API."""
        return f"{_HOST}:{self.first_port + 1}"

    @property
    def metrics(self) -> str:
        """The address of /metrics."""
        return f"{_HOST}:{self.first_port + 2}"

    @property
    def peer(self) -> str:
        """The address that other nodes connect to."""
        return f"{_HOST}:{self.first_port + 3}"

    @property
    def ssh(self) -> str:
        """The address of git over SSH."""
        return f"{_HOST}:{self.first_port + _LAST_PORT}"

    @property
    def config(self) -> Path:
        """The path of the node's configuration file."""
        return self.root / "config" / f"{self.name}.toml"

    @property
    def data_dir(self) -> Path:
        """The path of the node's data directory."""
        return self.root / self.name

    @property
    def log(self) -> Path:
        """The path of the file with the node's log messages."""
        return self.root / "logs" / f"{self.name}.log"

    @property
    def pid_file(self) -> Path:
        """The path of the file with the process id of the node's supervisor."""
        return self.root / "run" / f"{self.name}.pid"

    @property
    def argv(self) -> list[str]:
        """The command line that starts this node from any folder, even with an empty disk."""
        # Without -P, Python would import a folder named `quorepo` from the working directory.
        return [sys.executable, "-P", "-m", "quorepo", "serve", "--config", str(self.config)]

    @property
    def addresses(self) -> tuple[tuple[str, str], ...]:
        """The name, such as `http`, and the HOST:PORT of each address that the node listens on."""
        return (
            ("http", self.http),
            ("grpc", self.grpc),
            ("metrics", self.metrics),
            ("peer", self.peer),
            *((("ssh", self.ssh),) if self.has_ssh else ()),
        )


@dataclasses.dataclass(frozen=True, slots=True)
class DemoLayout:
    """Describes a prepared demo folder: its path, its nodes and the admin's token."""

    root: Path
    nodes: tuple[DemoNode, ...]
    admin_token: str
    ephemeral: bool
    spares: tuple[DemoNode, ...] = ()  # not started: nodes to add by hand
    link_code: str = ""

    @property
    def json_path(self) -> Path:
        """The path of `demo.json`, which is written once every node is ready."""
        return self.root / "demo.json"

    @property
    def token_path(self) -> Path:
        """The path of the file with the admin's access token."""
        return self.root / "secrets" / "admin-token"

    def write_json(self, pids: Sequence[int]) -> None:
        """Writes demo.json, atomically and for this user only: it holds the token."""
        nodes = [
            {
                "name": node.name,
                "pid": pid,
                "argv": node.argv,
                "http": f"http://{node.http}",
                "grpc": node.grpc,
                "metrics": f"http://{node.metrics}/metrics",
                "data_dir": str(node.data_dir),
            }
            for node, pid in zip(self.nodes, pids, strict=True)
        ]
        content = {"nodes": nodes, "admin_token": self.admin_token}
        write_durably(self.json_path, (json.dumps(content, indent=2) + "\n").encode(), 0o600)

    def remove_data(self) -> None:
        """Removes the whole demo folder, including the logs."""
        shutil.rmtree(self.root, ignore_errors=True)


def prepare(
    root: Path,
    nodes: int | None = None,
    base_port: int | None = None,
    *,
    ephemeral: bool = False,
    create_on_push: bool = True,
    overrides: Sequence[str] = (),
    ssh_key: str | bytes | None = None,
) -> DemoLayout:
    """Creates or reuses a demo folder, and writes the nodes' configuration files.

    Args:
        root: The folder; made when missing.
        nodes: How many; None: as many as the folder has, or three.
        base_port: Where the first node's ports begin; None: as the folder has it, or 7420.
        ephemeral: The folder is going to be removed at the end.
        create_on_push: Does a push to an unknown path create the repository?
        overrides: `section.key=value` for the nodes' configuration files, values as in TOML.
        ssh_key: A `.pub` file's key, which may do everything over SSH; None: SSH is not served.

    Raises:
        ConfigError: an override is invalid; the folder belongs to a different demo, or holds
            something else; `ssh_key` is no public key.
    """
    is_chosen = any(one.partition("=")[0].strip() == _UNENCRYPTED for one in overrides)
    more = _override_toml(overrides if is_chosen else [*overrides, f"{_UNENCRYPTED}=true"])
    root = root.absolute()
    shape = _shape(root, nodes, base_port, ephemeral)
    nodes, base_port = shape["nodes"], shape["base_port"]
    for name in ("config", "secrets", "logs", "run"):
        (root / name).mkdir(exist_ok=True, mode=0o700)
    token = _secret(root / "secrets" / "admin-token", secrets.token_urlsafe(24))
    tokens = root / "secrets" / "tokens"
    _secret(tokens, f'admin = "{token}"')
    made = [
        DemoNode(f"n{number + 1}", root, base_port + number * _PORTS_PER_NODE, ssh_key is not None)
        for number in range(min(nodes + _SPARES, NODES_MAX))
    ]
    members = tuple(made[:nodes])
    spares = tuple(node for node in made[nodes:] if node.first_port + _LAST_PORT <= _PORT_MAX)
    now = datetime.datetime.now(datetime.UTC)
    provide_certificates(root / "secrets", [node.name for node in (*members, *spares)], now)
    host_keys = ""
    if ssh_key is not None:
        _add_ssh_admin(ssh_key, tokens)
        host_keys = _provide_host_keys(root / "secrets")
    for node in (*members, *spares):
        known = members if node in members else (*members, node)
        text = _node_toml(node, known, create_on_push=create_on_push) + host_keys + more
        write_durably(node.config, text.encode(), 0o600)
    link_code = _secret(tokens.with_name(CODE_FILE), secrets.token_hex(16))
    return DemoLayout(root, members, token, ephemeral, spares, link_code)


def _add_ssh_admin(ssh_key: str | bytes, tokens: Path) -> None:
    """Adds the admin user `ssh` with this public key to the users file."""
    others = [
        line
        for line in tokens.read_text(encoding="utf-8").splitlines()
        if not line.startswith("ssh = ")
    ]
    try:
        keys = json.dumps([openssh_line(ssh_key)], ensure_ascii=False)
    except ValueError as error:
        raise ConfigError(f"the file of --ssh-key {error}; nothing was started") from None
    users = "\n".join([*others, f'ssh = {{ role = "admin", ssh_keys = {keys} }}\n'])
    fresh = tokens.with_name("tokens.new")
    write_durably(fresh, users.encode(), 0o600)
    try:
        load_ssh_keys(fresh)
    except ConfigError as error:
        fresh.unlink()
        raise ConfigError(f"{error.message}; nothing was started") from error
    fresh.replace(tokens)


def _provide_host_keys(folder: Path) -> str:
    """Writes the SSH host keys, and returns the section of the configuration that names them."""
    from quorepo.rpc.config.cluster_config import TlsSection
    from quorepo.rpc.config.sections import SshSection
    from quorepo.rpc.edge.ssh.algorithms import offered_algorithms
    from quorepo.rpc.edge.ssh.credentials import derive_host_keys

    tls = TlsSection(
        ca_file=folder / "ca.pem",
        ca_key_file=folder / "ca.key",
        certificate_file=folder / "n1.pem",
        key_file=folder / "n1.key",
    )
    keys = derive_host_keys(tls)
    write_durably(path := folder / "ssh-host-key", keys["ed25519"], 0o600)
    files = [_toml_string(path)]
    section = "\n[ssh]\n"
    if "ecdsa" in keys:
        write_durably(path := folder / "ssh-host-key-ecdsa", keys["ecdsa"], 0o600)
        files.append(_toml_string(path))
        # These nodes lack the CA's key, from which others learn their default algorithms.
        for key, names in offered_algorithms(SshSection(), tls)._asdict().items():
            section += f"{key} = {json.dumps(names)}\n"
    return f"{section}host_key_files = [{', '.join(files)}]\n"


def _shape(root: Path, nodes: int | None, base_port: int | None, ephemeral: bool) -> dict[str, int]:
    """Returns the demo's `layout.json`, and writes it if no node has run in the folder yet."""
    path = root / "layout.json"
    stored = _read_shape(path) if path.exists() else {}
    if not stored and root.is_dir() and any(root.iterdir()):
        raise ConfigError(
            f"{str(root)!r} is not empty and holds no demo",
            unchanged=True,
            next_step="choose another --data-dir",
        )

    has_node_folders = any(root.glob("n[1-9]*"))
    if not has_node_folders:
        shape = {"nodes": 3, "base_port": DEFAULT_BASE_PORT, **stored}
        shape |= {"version": _VERSION, "ephemeral": ephemeral}
        if nodes is not None:
            shape["nodes"] = nodes
        if base_port is not None:
            shape["base_port"] = base_port
        _check_ports(shape["nodes"], shape["base_port"])

        root.mkdir(parents=True, exist_ok=True, mode=0o700)
        write_durably(path, (json.dumps(shape) + "\n").encode(), 0o600)
        return shape

    if ephemeral and not stored["ephemeral"]:
        raise ConfigError(
            f"{str(root)!r} holds a persistent demo, and --ephemeral would remove it",
            unchanged=True,
            next_step="leave out --data-dir or choose another one",
        )

    for what, asked, option in (
        ("nodes", nodes, "--nodes"),
        ("base_port", base_port, "--base-port"),
    ):
        if asked is not None and asked != stored[what]:
            raise ConfigError(
                f"{str(root)!r} holds a demo with {option} {stored[what]}, not {asked}",
                unchanged=True,
                next_step=f"leave out {option} or choose another --data-dir",
            )
    return stored


def _read_shape(path: Path) -> dict[str, int]:
    try:
        stored = json.loads(path.read_bytes())
        shape = {key: int(stored[key]) for key in ("version", "nodes", "base_port", "ephemeral")}
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ConfigError(
            f"cannot read {str(path)!r} ({error})",
            unchanged=True,
            next_step="choose another --data-dir",
        ) from error
    if shape["version"] != _VERSION:
        raise ConfigError(
            f"{str(path)!r} has version {shape['version']}, this program knows {_VERSION}",
            unchanged=True,
            next_step="choose another --data-dir",
        )
    return shape


def _check_ports(nodes: int, base_port: int) -> None:
    if not 1 <= nodes <= NODES_MAX:
        raise ConfigError(f"a demo has 1 to {NODES_MAX} nodes, got {nodes}")
    last = base_port + (nodes - 1) * _PORTS_PER_NODE + _LAST_PORT
    if base_port < 1024 or last > _PORT_MAX:
        raise ConfigError(f"ports {base_port} to {last} are not all between 1024 and 65535")


def _secret(path: Path, fresh: str) -> str:
    if not path.exists():
        write_durably(path, f"{fresh}\n".encode(), 0o600)
    return path.read_text(encoding="utf-8").strip()


def _node_toml(node: DemoNode, members: Sequence[DemoNode], *, create_on_push: bool) -> str:
    peers = ", ".join(f'{member.name} = "{member.peer}"' for member in members)
    secrets_dir = node.root / "secrets"
    ssh = f'ssh = "{node.ssh}"\nlfs_over_ssh = false\n' if node.has_ssh else ""
    return f"""\
# Written by `quorepo demo`; the next start writes it again.
[node]
name = "{node.name}"
data_dir = {_toml_string(node.data_dir)}
pid_file = {_toml_string(node.pid_file)}

[cluster]
peers = {{ {peers} }}
rejoin_empty = true

[cluster.tls]
ca_file = {_toml_string(secrets_dir / "ca.pem")}
certificate_file = {_toml_string(secrets_dir / f"{node.name}.pem")}
key_file = {_toml_string(secrets_dir / f"{node.name}.key")}

[api]
over_http = true

[listen]
http = "{node.http}"
grpc = "{node.grpc}"
metrics = "{node.metrics}"
peer = "{node.peer}"
{ssh}
[auth]
tokens_file = {_toml_string(secrets_dir / "tokens")}

[push]
create_on_push = {str(create_on_push).lower()}
land_prefix = "refs/land"
"""


def _override_toml(overrides: Sequence[str]) -> str:
    """The sections of the configuration file that the demo does not write itself."""
    sections: dict[str, list[str]] = {}
    for override in overrides:
        name, _, value = override.partition("=")
        section, _, key = name.strip().partition(".")
        if section not in _OVERRIDABLE or not key.isidentifier():
            raise ConfigError(
                f"cannot set {name.strip()!r}: expected SECTION.KEY=VALUE with a section of "
                f"{', '.join(_OVERRIDABLE)}",
                unchanged=True,
            )
        is_text = key == "url" or key.endswith("_file")
        has_unit = takes_unit(key) and value[-1:].isalpha()
        if (is_text or has_unit) and value[:1] not in ('"', "'"):
            value = json.dumps(value, ensure_ascii=False)  # a shell removes the quotes
        try:
            tomllib.loads(f"{key} = {value}")
        except tomllib.TOMLDecodeError as error:
            raise ConfigError(f"{value!r} is not a TOML value ({error})", unchanged=True) from None
        sections.setdefault(section, []).append(f"{key} = {value}\n")
    return "".join(f"\n[{name}]\n{''.join(lines)}" for name, lines in sections.items())


def _toml_string(path: Path) -> str:
    return json.dumps(str(path), ensure_ascii=False)  # a JSON string is a TOML basic string


def provide_certificates(folder: Path, nodes: Sequence[str], now: datetime.datetime) -> None:
    """Issues a TLS certificate into `folder` for each demo node that has no usable one.

    Replaces all of them if the CA expires soon.
    """
    lacking = [node for node in nodes if not _usable(folder, node, now)]
    if not lacking:
        return
    certificate, key = folder / "ca.pem", folder / "ca.key"
    if certificate.exists() and key.exists():
        authority = CertifiedKey(certificate.read_bytes(), key.read_bytes())
        if _issue(folder, authority, lacking, now):
            return
    authority = make_authority(now)
    _write(certificate, key, authority)
    _issue(folder, authority, nodes, now)


def _issue(
    folder: Path, authority: CertifiedKey, nodes: Sequence[str], now: datetime.datetime
) -> bool:
    """Writes the nodes' certificates; returns False if the CA is damaged or expiring."""
    for node in nodes:
        try:
            issued = issue_certificate(authority, node, now)
        except ValueError:
            return False
        _write(folder / f"{node}.pem", folder / f"{node}.key", issued)
        if not _usable(folder, node, now):
            return False
    return True


def _usable(folder: Path, node: str, now: datetime.datetime) -> bool:
    files = (folder / "ca.pem", folder / f"{node}.pem", folder / f"{node}.key")
    try:
        return load_credentials(node, *files, now).expires_at - now > EXPIRY_WARNING
    except ConfigError:
        return False


def _write(certificate: Path, key: Path, issued: CertifiedKey) -> None:
    write_durably(key, issued.key_pem, 0o600)
    write_durably(certificate, issued.certificate_pem, 0o600)
