"""The configuration of one node: one TOML file, one frozen, cross-validated model.

Owns the names, defaults and rules of the file. Must not know how the parts that are configured
work; their own limits live beside them (`quorepo.storage.limits`,
`quorepo.cluster.raft.interface`).
"""

from __future__ import annotations

import dataclasses
import datetime
import difflib
import os
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_args

from pydantic import BaseModel, Field, ValidationError, create_model, model_validator

from quorepo.cluster.backup.archive.store_url import StoreUrl
from quorepo.cluster.backup.backup_config import BackupSection
from quorepo.cluster.config_section import AbsolutePath, Section
from quorepo.cluster.peer.certificates import Credentials, load_credentials
from quorepo.cluster.raft.interface import RaftConfig
from quorepo.rpc.config.api_config import ApiSection
from quorepo.rpc.config.audit_config import AuditSection
from quorepo.rpc.config.callbacks_config import CallbacksSection
from quorepo.rpc.config.cluster_config import ClusterSection
from quorepo.rpc.config.config_environment import apply_environment, effective
from quorepo.rpc.config.config_types import NodeName, machine_name
from quorepo.rpc.config.config_units import convert_units
from quorepo.rpc.config.git_settings import GitSection
from quorepo.rpc.config.imports_config import ImportsSection
from quorepo.rpc.config.listener_config import (
    AdvertiseSection,
    GrpcSection,
    HttpSection,
    ListenSection,
    MetricsSection,
    check_listeners,
)
from quorepo.rpc.config.log_config import LogSection
from quorepo.rpc.config.proposals_config import ProposalsSection
from quorepo.rpc.config.ssh_config import SshSection
from quorepo.rpc.config.storage_config import StorageSection
from quorepo.storage.errors import ConfigError
from quorepo.storage.limits import StorageLimits


class NodeSection(Section):
    """This node's name and files."""

    name: NodeName = Field(
        default_factory=machine_name,
        validate_default=True,
        description="Name of this node, unique in its cluster, never changed; default: the host "
        "name of the machine up to its first dot.",
    )
    data_dir: AbsolutePath = Field(description="Directory that holds everything this node stores.")
    pid_file: AbsolutePath | None = Field(
        None, description="File that names the node's supervisor while it runs; outside data_dir."
    )


class AuthSection(Section):
    """The users and their roles."""

    tokens_file: AbsolutePath = Field(
        description="TOML file, outside data_dir, mode 0600, of lines `user = { role = "
        '"read|write|admin", sha256 = "hex of the token\'s SHA-256" }`, with `ssh_keys = '
        '["ssh-ed25519 …"]` beside the digest or in its place, or `user = "token"` for an admin '
        "whose token may be stored in plain text. A change is in force within a second."
    )
    stale_max_s: float = Field(
        default=900.0,
        ge=0,
        description="How long a node that hears no majority goes by the users and grants that it "
        "last knew. After that it lets in only the users of `tokens_file`.",
    )
    credentials_per_user_max: int = Field(
        default=1000, ge=1, description="Tokens and SSH keys that one user may have."
    )


class PushSection(Section):
    """What a push may do."""

    create_on_push: bool = Field(
        False,
        description="Whether a push to an unknown path creates the repository. It gets the "
        "client's object format; for SHA-256 over SSH that takes git 2.41 or newer.",
    )


class WorkersSection(Section):
    """The processes that verify and build packs."""

    count: int = Field(
        2,
        ge=1,
        le=256,
        description="Worker processes of this node. With three or more, a single user never "
        "occupies all of them. History queries that would wait long may start two more.",
    )
    queue_max: int = Field(
        64,
        ge=1,
        le=65536,
        description="Jobs waiting for a worker before new ones are refused. Also the most pushes, "
        "and fetches, at a time, plus a quarter for users that have few.",
    )


if TYPE_CHECKING:  # mypy cannot follow create_model
    LimitsSection = StorageLimits
else:
    LimitsSection = create_model(
        "StorageLimits",
        __base__=(Section, StorageLimits),
        __doc__=StorageLimits.__doc__,
        **{
            limit.name: (limit.type, Field(limit.default, **limit.metadata))
            for limit in dataclasses.fields(StorageLimits)
        },
    )


class NodeConfig(Section):
    """Everything a node reads from its configuration file.

    `advertise` is complete: defaults are derived from `listen`.
    """

    node: NodeSection
    cluster: ClusterSection
    listen: ListenSection
    advertise: AdvertiseSection = Field(default_factory=lambda: AdvertiseSection())
    auth: AuthSection
    http: HttpSection = Field(default_factory=lambda: HttpSection())
    grpc: GrpcSection = Field(default_factory=lambda: GrpcSection())
    ssh: SshSection = Field(default_factory=lambda: SshSection())
    metrics: MetricsSection = Field(default_factory=lambda: MetricsSection())
    git: GitSection = Field(default_factory=lambda: GitSection())
    push: PushSection = Field(default_factory=lambda: PushSection())
    api: ApiSection = Field(default_factory=lambda: ApiSection())
    imports: ImportsSection = Field(default_factory=lambda: ImportsSection())
    callbacks: CallbacksSection = Field(default_factory=lambda: CallbacksSection())
    limits: LimitsSection = Field(default_factory=lambda: LimitsSection())
    raft: RaftConfig = Field(default_factory=lambda: RaftConfig())
    proposals: ProposalsSection = Field(default_factory=lambda: ProposalsSection())
    workers: WorkersSection = Field(default_factory=lambda: WorkersSection())
    storage: StorageSection = Field(default_factory=lambda: StorageSection())
    log: LogSection = Field(default_factory=lambda: LogSection())
    audit: AuditSection = Field(default_factory=lambda: AuditSection())
    backup: BackupSection = Field(default_factory=lambda: BackupSection())

    @model_validator(mode="after")
    def _parts_fit(self) -> NodeConfig:
        listeners = (self.http, self.grpc, self.metrics)
        check_listeners(self.listen, *listeners)
        advertise = self.advertise.completed(self.listen, *listeners)
        object.__setattr__(self, "advertise", advertise)  # frozen for everyone else
        self.cluster.check_own_address(self.node.name, advertise.peer_address)
        if self.advertise.ssh_address and not self.listen.ssh:
            raise ValueError(
                "advertise.ssh_address is set, but without listen.ssh nothing serves git over SSH: "
                "set that too, or remove it"
            )
        if self.listen.ssh and not (self.ssh.host_key_file or self.cluster.tls.ca_key_file):
            raise ValueError(
                "listen.ssh needs ssh.host_key_file where cluster.tls.ca_key_file is not set; make "
                "one with: ssh-keygen -t ed25519 -N '' -f FILE"
            )
        for key, path in (
            *self.cluster.files(),
            ("ssh.host_key_file", self.ssh.host_key_file),
            ("auth.tokens_file", self.auth.tokens_file),
            ("backup.key_file", self.backup.key_file),
            ("backup.url", StoreUrl.parse(self.backup.url).folder if self.backup.url else None),
            ("node.pid_file", self.node.pid_file),
        ):
            if path is not None and path.is_relative_to(self.node.data_dir):
                raise ValueError(
                    f"{key} must lie outside node.data_dir, or an emptied disk loses it: {path}"
                )
        return self


def load_config(path: Path | str, environment: Mapping[str, str] | None = None) -> NodeConfig:
    """Reads and checks one node's configuration file, as the environment overrides it.

    Args:
        environment: instead of the process's own.

    Raises:
        ConfigError: unreadable, not TOML, unknown keys, wrong values, or parts that do not fit
            together; the message lists every problem found.
    """
    return load_with_origins(path, environment)[0]


def load_with_origins(
    path: Path | str, environment: Mapping[str, str] | None = None
) -> tuple[NodeConfig, list[dict[str, Any]]]:
    """The same, and every setting with its value and origin (`config_environment.effective`).

    Raises:
        ConfigError: as `load_config`.
    """
    path = Path(path).absolute()
    data = _read_toml(path)
    variables = apply_environment(data, os.environ if environment is None else environment)
    unit_problems = convert_units(data)
    try:
        config = NodeConfig.model_validate(data, context={"base": path.parent})
    except ValidationError as error:
        problems = "\n".join(f"  {line}" for line in _problems(error, variables, unit_problems))
        raise ConfigError(
            f"configuration {str(path)!r} is wrong, nothing was started:\n{problems}"
        ) from error
    return config, list(effective(config, data, variables))


def load_peer_credentials(config: NodeConfig) -> Credentials:
    """The files of [cluster.tls], checked against each other, node.name and the clock.

    Raises:
        ConfigError: names the file and what is wrong with it.
    """
    tls = config.cluster.tls
    return load_credentials(
        config.node.name,
        tls.ca_file,
        tls.certificate_file,
        tls.key_file,
        datetime.datetime.now(datetime.UTC),
    )


def _read_toml(path: Path) -> dict[str, Any]:
    try:
        text = path.read_bytes().decode()
    except OSError as error:
        raise ConfigError(
            f"cannot read configuration {str(path)!r}: {error.strerror}",
            next_step="name it with --config FILE, or make one: quorepo init --help",
        ) from error
    except UnicodeDecodeError as error:
        raise ConfigError(f"configuration {str(path)!r} is not UTF-8: {error}") from error
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"configuration {str(path)!r} is not TOML: {error}") from error


def _problems(
    error: ValidationError, variables: Mapping[str, str], unit_problems: Mapping[str, str]
) -> Iterator[str]:
    """One line per problem, in the words of the file: section, key, what is wrong. Values from the
    environment are marked as such."""
    for detail in error.errors():
        location = [str(part) for part in detail["loc"]]
        where = ".".join(location)
        variable = next((v for k, v in variables.items() if f"{where}.".startswith(f"{k}.")), "")
        variable = variable or next(
            (v for k, v in variables.items() if where and k.startswith(f"{where}.")), ""
        )
        origin = f" (environment: {variable})" if variable else ""
        if detail["type"] == "extra_forbidden":
            nearest = difflib.get_close_matches(location[-1], _known_keys(location[:-1]), n=1)
            hint = f"; did you mean {nearest[0]!r}?" if nearest else ""
            what = "section" if len(location) == 1 else "key"
            yield f"unknown {what} {where!r}{hint}{origin}"
        elif detail["type"] == "missing":
            what = "section" if len(location) == 1 else "key"
            yield f"missing {what} {where!r}"
        else:
            message = unit_problems.get(where) or detail["msg"].removeprefix("Value error, ")
            yield f"{where}: {message}{origin}" if where else message


def _known_keys(location: list[str]) -> list[str]:
    model: Any = NodeConfig
    for name in location:
        model = section_model(model.model_fields[name].annotation)
    return list(model.model_fields)


def section_model(annotation: Any) -> type[BaseModel] | None:
    """The section that a field of this type is, `Section | None` too; None for a plain value."""
    for candidate in (annotation, *get_args(annotation)):
        if isinstance(candidate, type) and issubclass(candidate, BaseModel):
            return candidate
    return None
