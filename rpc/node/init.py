"""Writes a new node's commented configuration file and its secrets, for `quorepo init`.

It writes `secrets/`. The node itself creates `tls/` and `data/`, which are separate so that an
emptied data directory loses no certificate.
"""

import contextlib
import dataclasses
import hashlib
import json
import os
import re
import secrets
import shlex
import sys
from pathlib import Path
from urllib.parse import urlsplit

from quorepo.cluster.backup.archive.store_url import StoreUrl
from quorepo.cluster.peer.authority import make_bootstrap_secret
from quorepo.rpc.config.node_config import load_config
from quorepo.rpc.node.default_paths import DEFAULT_CONFIG
from quorepo.storage.disk.layout import write_durably
from quorepo.storage.disk.ownership import service_account
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import ConfigError, InvalidArgument

_LFS_TOML = """\
# git-lfs logs in over SSH, but sends files over HTTPS. Set true if users reach only SSH; git-lfs
# may then fail to push several branches at once: docs/lfs.md.
lfs_over_ssh = false
"""


@dataclasses.dataclass(frozen=True, slots=True)
class InitPlan:
    """The options of `quorepo init`: a node's name and addresses, and whether it joins."""

    bootstrap: bool
    expect: int | None
    join: tuple[str, ...]
    name: str | None
    advertise: str | None
    base_port: int
    public_url: str | None = None
    backup_url: str | None = None

    @property
    def is_new_cluster(self) -> bool:
        """Whether the node bootstraps a cluster instead of joining one."""
        return self.bootstrap or self.expect is not None


@dataclasses.dataclass(frozen=True, slots=True)
class Initialized:
    """The result of `quorepo init`: the files that it wrote, and the operator's next steps."""

    config: Path
    files: list[Path]
    next_steps: list[str]


def initialize(folder: Path, plan: InitPlan) -> Initialized:
    """Writes a new node's configuration file and secrets into `folder`.

    In the folder of a service account, root gives them to that account.

    Raises:
        ConfigError: the plan does not fit together, something is there already, or the folder
            cannot be written. No file is left behind.
    """
    _check(plan)
    try:
        return _write_node(folder.absolute(), plan)
    except OSError as error:
        raise ConfigError(
            f"cannot write to {str(folder)!r}: {error}",
            next_step="run the command as a user who may write there, or choose another folder",
        ) from error


def _write_node(folder: Path, plan: InitPlan) -> Initialized:
    text = _toml(plan)
    config = folder / "quorepo.toml"
    secrets_dir = folder / "secrets"
    files = _secret_files(secrets_dir, plan)

    for path in (config, *files):
        if exists(path):
            raise ConfigError(
                f"{str(path)!r} exists",
                unchanged=True,
                next_step="choose another folder, or start the node that is configured there: "
                + _serve_command(config),
            )
    if exists(folder / "data"):
        raise ConfigError(
            f"{str(folder / 'data')!r} exists: a node ran here",
            unchanged=True,
            next_step="choose another folder",
        )

    # Both depend on which folders exist, so they come before `mkdir`.
    new_folders = [one for one in (secrets_dir, *secrets_dir.parents) if not exists(one)]
    owner = service_account(folder) if sys.platform == "linux" and os.geteuid() == 0 else None

    secrets_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    with contextlib.ExitStack() as undo:  # a file that stayed would refuse the next run
        for path, content in files.items():
            undo.callback(path.unlink, missing_ok=True)
            write_durably(path, content, 0o600)
        undo.callback(config.unlink, missing_ok=True)
        write_durably(config, text.encode(), 0o644)

        try:
            load_config(config)
        except ConfigError as error:
            raise ConfigError(
                f"these options give an invalid configuration: {error}; nothing was left behind"
            ) from error

        if owner is not None:
            for path in (config, *files, *new_folders):
                os.chown(path, owner, -1, follow_symlinks=False)
        undo.pop_all()
    next_steps = [*_backup_steps(secrets_dir / "backup-key", plan), *_next_steps(config, plan)]
    return Initialized(config, [config, *files], next_steps)


def _check(plan: InitPlan) -> None:
    ways = plan.bootstrap + (plan.expect is not None) + (bool(plan.join) and plan.expect is None)
    if ways != 1:
        raise ConfigError(
            "specify exactly one of --bootstrap alone, --bootstrap with a --join for each of "
            "several founders, --bootstrap-expect N with a --join for each, or --join alone",
            unchanged=True,
            next_step="quorepo init --help",
        )
    if plan.backup_url is not None:
        try:  # before a URL with a password reaches a file that others can read
            StoreUrl.parse(plan.backup_url)
        except InvalidArgument as error:
            raise ConfigError(
                f"--backup-url: {error.message}", unchanged=True, next_step=error.next_step
            ) from error


def _secret_files(folder: Path, plan: InitPlan) -> dict[Path, bytes]:
    if not plan.is_new_cluster:
        return {}  # the cluster has users already: their tokens come with joining
    token = secrets.token_urlsafe(24)
    digest = hashlib.sha256(token.encode()).hexdigest()
    files = {
        folder / "admin-token": f"{token}\n".encode(),
        folder / "tokens": f'admin = {{ sha256 = "{digest}", role = "admin" }}\n'.encode(),
    }
    if plan.expect is not None:
        files[folder / "bootstrap-secret"] = make_bootstrap_secret()
    if plan.backup_url:
        files[folder / "backup-key"] = f"{secrets.token_hex(32)}\n".encode()
    return files


def _cluster_toml(plan: InitPlan) -> str:
    join = json.dumps(list(plan.join))
    if plan.bootstrap:
        return """\
# This node bootstraps the cluster; ignored once the cluster exists. Other nodes join with a
# token from `quorepo node token`.
bootstrap = true
"""
    if plan.expect is not None:
        return f"""\
# These nodes bootstrap the cluster together, once. All have the same file and secret.
bootstrap_expect = {plan.expect}
join = {join}
bootstrap_secret_file = "secrets/bootstrap-secret"
"""
    return f"""\
# Any existing members. The token is used once; `quorepo node token` on a member prints one.
join = {join}
join_token_file = "secrets/join-token"
"""


def _public_host(url: str) -> str:
    """Returns the host of `--public-url`. Raises ConfigError unless it fits a certificate."""
    with contextlib.suppress(ValueError):  # a malformed port or IPv6 address
        parts = urlsplit(url)
        host = parts.hostname or ""
        if parts.scheme == "https" and parts.port != 0 and re.fullmatch(r"[a-z0-9_.:-]+", host):
            return host
    # The message leaves the value out, which may hold a password.
    raise ConfigError("--public-url must look like https://git.example.com:7420", unchanged=True)


def _advertise_toml(plan: InitPlan) -> str:
    own = (
        f'host = "{plan.advertise}"'
        if plan.advertise
        else '# host = "git1.example.com"  # default: the name of the machine'
    )
    if not plan.public_url:
        return own
    host = _public_host(plan.public_url)
    bracketed = f"[{host}]" if ":" in host else host
    return f"""\
{own}
# These lead to any node. Their host is also in `names` below; ssh_address needs listen.ssh.
public_url = {json.dumps(plan.public_url)}
# ssh_address = "{bracketed}:{plan.base_port + 5}"
"""


def _backup_toml(plan: InitPlan) -> str:
    if not plan.backup_url:
        return "# This node has no backup. To add one, see docs/backup.md."
    return f"""\
[backup]
# All nodes need the same URL and key. The store's credentials come from the environment.
url = {json.dumps(plan.backup_url, ensure_ascii=False)}
key_file = "secrets/backup-key"
"""


def _toml(plan: InitPlan) -> str:
    name = f'name = "{plan.name}"' if plan.name else '# name = "n1"  # default: the host name'
    names = f'names = ["{_public_host(plan.public_url)}"]\n' if plan.public_url else ""
    port = plan.base_port
    return f"""\
# quorepo node configuration; see docs/configuration.md. Paths are relative to this file.
[node]
{name}
data_dir = "data"

[cluster]
{_cluster_toml(plan).rstrip()}
# Whether the node rejoins automatically as a new replica if its disk is empty. If false, run
# `quorepo node replace NAME` on another node.
rejoin_empty = false

[cluster.tls]
# The node creates these files. It uses the CA's key to admit nodes and renew certificates.
ca_file = "tls/ca.pem"
ca_key_file = "tls/ca.key"
certificate_file = "tls/node.pem"
key_file = "tls/node.key"

[api]
over_http = true

[listen]
# Every address of the machine, IPv4 too; this also works without IPv6.
http = "[::]:{port}"
grpc = "[::]:{port + 1}"
metrics = "[::]:{port + 2}"
peer = "[::]:{port + 3}"
raft = "[::]:{port + 4}"
# git over SSH. To add a user's key: quorepo user key add USER FILE.pub
# ssh = "[::]:{port + 5}"
{_LFS_TOML if plan.is_new_cluster else ""}
[advertise]
# The host that clients and peers connect to. Prefer a DNS name, so that the IP address can change.
{_advertise_toml(plan).rstrip()}

[auth]
# Add ordinary users with `quorepo user add`. Users in this file can log in without a majority:
# user = {{ sha256 = "…", role = "read|write|admin" }}, from: printf %s "$TOKEN" | sha256sum
# Such a user may also have: ssh_keys = ["ssh-ed25519 …"]
tokens_file = "secrets/tokens"

{_backup_toml(plan).rstrip()}

[push]
# `git push origin HEAD:refs/land/main` puts the commits on top of main: docs/git.md.
land_prefix = "refs/land"

[workers]
# With four cores or more, extra processes serve clones and fetches: docs/sizing.md.
fronts = "auto"

[http.tls]
# By default the cluster's CA signs the certificate and clients must trust tls/ca.pem. To use one
# from another CA, reloaded when it changes, remove any `names` and set:
# certificate_file = "/etc/letsencrypt/live/git1.example.com/fullchain.pem"
# key_file = "/etc/letsencrypt/live/git1.example.com/privkey.pem"
{names}
[grpc.tls]
{names}
[metrics.tls]
"""


def _serve_command(config: Path) -> str:
    return "quorepo serve" + (
        "" if str(config) == DEFAULT_CONFIG else f" --config {shlex.quote(str(config))}"
    )


def _backup_steps(key: Path, plan: InitPlan) -> list[str]:
    if not plan.backup_url:
        return []
    if plan.is_new_cluster:
        return [f"keep a copy of {key} outside the cluster: without it, no backup can be restored"]
    return [f"copy the cluster's backup key to {key} (mode 0600)"]


def _next_steps(config: Path, plan: InitPlan) -> list[str]:
    serve = _serve_command(config)
    admin = config.parent / "secrets" / "admin-token"
    if plan.bootstrap:
        return [f"{serve}   # then: quorepo node token, for every node that is to join"]
    if plan.expect is not None:
        return [
            f"copy {config.parent} to all {plan.expect} machines, before the first start; "
            "do not run init there",
            f"{serve}   # on each of them, in any order",
            f"keep {admin} for yourself and remove it from the machines",
        ]
    return [
        f"write a token of `quorepo node token` to {config.parent / 'secrets' / 'join-token'} "
        "(mode 0600)",
        serve,
    ]
