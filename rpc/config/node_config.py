"""The configuration of one node: one TOML file, one frozen, cross-validated model.

The limits of storage and Raft are defined beside their code (`quorepo.storage.limits`,
`quorepo.cluster.raft.interface`).
"""

import datetime
import difflib
import os
import re
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, cast, get_args
from urllib.parse import urlsplit

from pydantic import BaseModel, Field, ValidationError, model_validator

from quorepo.cluster.backup.archive.store_url import StoreUrl
from quorepo.cluster.backup.backup_config import BackupSection
from quorepo.cluster.config_section import Section, resolve_links
from quorepo.cluster.peer.certificates import Credentials, load_credentials
from quorepo.cluster.raft.interface import RaftConfig
from quorepo.cluster.tier.tier_config import TierSection
from quorepo.rpc.common.units import parse_bytes, parse_seconds, refuse_ambiguous_minutes
from quorepo.rpc.config.cluster_config import ClusterSection
from quorepo.rpc.config.config_environment import apply_environment, effective
from quorepo.rpc.config.config_types import machine_host, takes_unit
from quorepo.rpc.config.git_settings import GitSection
from quorepo.rpc.config.host_names import default_host
from quorepo.rpc.config.listener_config import (
    AdvertiseSection,
    GrpcSection,
    HttpSection,
    ListenSection,
    MetricsSection,
    check_listeners,
)
from quorepo.rpc.config.sections import (
    ApiSection,
    AuditSection,
    AuthSection,
    CallbacksSection,
    ImportsSection,
    LimitsSection,
    LogSection,
    NodeSection,
    PushSection,
    SshSection,
    StorageSection,
    WebSection,
    WorkersSection,
)
from quorepo.storage.errors import ConfigError
from quorepo.storage.text_files import UndecodableText, decode_text
from quorepo.storage.workers.memory import default_worker_bytes

_DELETES = re.compile("retention|grace")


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
    web: WebSection = Field(default_factory=lambda: WebSection())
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
    workers: WorkersSection = Field(default_factory=lambda: WorkersSection())
    storage: StorageSection = Field(default_factory=lambda: StorageSection())
    log: LogSection = Field(default_factory=lambda: LogSection())
    audit: AuditSection = Field(default_factory=lambda: AuditSection())
    backup: BackupSection = Field(default_factory=lambda: BackupSection())
    tier: TierSection = Field(default_factory=lambda: TierSection())

    def own_join_hosts(self) -> list[str]:
        """Returns the host names in the setting cluster.join from which this machine's domain may
        be guessed, without any that probably names another machine with the same short name.
        """
        hosts = self.cluster.join_hosts
        if self.cluster.bootstrap_expect or self.node.name == machine_host():
            return hosts
        # A node may have a name of its own because a member in another domain has its host name.
        return [host for host in hosts if not host.startswith(f"{machine_host()}.")]

    def default_host(self) -> str:
        """Returns the host name that the node advertises if it listens on a wildcard address such
        as 0.0.0.0, and advertise.host is not set.
        """
        if self.cluster.peers:  # it must list the very address that this node advertises
            return machine_host()

        sections = (self.http.tls, self.grpc.tls, self.metrics.tls)
        certificates = [tls.certificate_file for tls in sections if tls and tls.certificate_file]
        public_host = urlsplit(self.advertise.public_url).hostname or ""
        return default_host(self.own_join_hosts(), public_host, certificates)

    @model_validator(mode="after")
    def _parts_fit(self) -> NodeConfig:
        """Checks the settings that span sections, and completes the advertised addresses."""
        check_listeners(self.listen, self.http, self.grpc, self.metrics)
        self._check_client_certificates()

        advertise = self.advertise.completed(
            self.listen, self.http, self.metrics, self.default_host()
        )
        object.__setattr__(self, "advertise", advertise)  # frozen for everyone else
        self.cluster.check_own_address(self.node.name, advertise.peer_address)

        self._check_ssh()
        self._check_outside_data_dir()
        return self

    def _check_client_certificates(self) -> None:
        http_client_ca = self.http.tls and self.http.tls.client_ca_file
        grpc_client_ca = self.grpc.tls and self.grpc.tls.client_ca_file
        if self.api.over_http and grpc_client_ca and not http_client_ca:
            raise ValueError(
                "api.over_http would serve the API without the client certificate that "
                "grpc.tls.client_ca_file demands: set api.over_http = false, or set "
                "http.tls.client_ca_file too, which then applies to git as well"
            )

    def _check_ssh(self) -> None:
        if self.advertise.ssh_address and not self.listen.ssh:
            raise ValueError(
                "advertise.ssh_address is set, but without listen.ssh nothing serves git over SSH: "
                "set that too, or remove it"
            )

        if self.listen.ssh and self.ssh.needs_ca_key and not self.cluster.tls.ca_key_file:
            if self.ssh.derived_host_keys:
                raise ValueError("ssh.derived_host_keys needs cluster.tls.ca_key_file")
            raise ValueError(
                "listen.ssh needs ssh.host_key_files where cluster.tls.ca_key_file is not set; "
                "make a key with: ssh-keygen -t ed25519 -N '' -f FILE"
            )

    def _check_outside_data_dir(self) -> None:
        for key, path in (
            *self.cluster.files(),
            *self.ssh.files(),
            ("git.signing_key_file", self.git.signing_key_file),
            ("auth.tokens_file", self.auth.tokens_file),
            ("backup.key_file", self.backup.key_file),
            ("backup.url", StoreUrl.parse(self.backup.url).folder if self.backup.url else None),
            ("tier.key_file", self.tier.key_file),
            ("tier.url", StoreUrl.parse(self.tier.url).folder if self.tier.url else None),
            ("node.pid_file", self.node.pid_file),
        ):
            target = resolve_links(path) if path and key.endswith("_file") else path
            if target is not None and target.is_relative_to(self.node.data_dir):
                raise ValueError(
                    f"{key} must lie outside node.data_dir, or an emptied disk loses it: {path}"
                )

    @model_validator(mode="after")
    def _leave_memory_for_fronts(self) -> NodeConfig:
        """Lowers a worker's default memory limit by what the fronts need."""
        key, limits = "worker_memory_bytes_max", cast(BaseModel, self.limits)
        if (fronts := self.workers.front_count) and key not in limits.model_fields_set:
            lowered = limits.model_copy(update={key: default_worker_bytes(fronts)})
            object.__setattr__(self, "limits", lowered)
        return self

    @model_validator(mode="after")
    def _stores_lie_apart(self) -> NodeConfig:
        """Refuses overlapping tier and backup URLs: expiring one would delete the other's files."""
        if self.tier.url and self.backup.url:
            tier, backup = StoreUrl.parse(self.tier.url), StoreUrl.parse(self.backup.url)
            outer, inner = sorted(f"{one.location}/" for one in (tier, backup))
            servers = {
                (one.options.get("endpoint"), one.options.get("account_name"))
                for one in (tier, backup)
            }
            if len(servers) == 1 and inner.startswith(outer):
                raise ValueError(
                    "tier.url and backup.url name the same place, or one lies inside the other: "
                    "give each a bucket, prefix or folder of its own"
                )
        return self


def load_config(
    path: Path | str, environment: Mapping[str, str] | None = None, *, text: str | None = None
) -> NodeConfig:
    """Reads and checks one node's configuration file, as the environment overrides it.

    Args:
        environment: instead of the process's own.
        text: what the file held when it was read earlier.

    Raises:
        ConfigError: unreadable, not TOML, unknown keys, wrong values, or parts that do not fit
            together; the message lists every problem found.
    """
    return load_with_origins(path, environment, text=text)[0]


def load_with_origins(
    path: Path | str, environment: Mapping[str, str] | None = None, *, text: str | None = None
) -> tuple[NodeConfig, list[dict[str, Any]]]:
    """Loads a node's configuration, and also returns each setting's value and where it was set.

    `effective` describes that list.

    Raises:
        ConfigError: as `load_config`.
    """
    path = Path(path).absolute()
    data = _parse_toml(path, read_config_text(path) if text is None else text)
    variables = apply_environment(data, os.environ if environment is None else environment)
    unit_problems = _convert_units(data)
    try:
        config = NodeConfig.model_validate(data, context={"base": path.parent})
    except ValidationError as error:
        problems = "\n".join(f"  {line}" for line in _problems(error, variables, unit_problems))
        raise ConfigError(
            f"configuration {str(path)!r} is wrong, nothing was started:\n{problems}"
        ) from error
    return config, list(effective(config, data, variables))


def load_peer_credentials(config: NodeConfig) -> Credentials:
    """Loads the files of [cluster.tls], checked against each other, node.name and the clock.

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


def read_config_text(path: Path) -> str:
    """Returns a configuration file's text. Raises ConfigError."""
    try:
        return decode_text(path.read_bytes())
    except OSError as error:
        raise ConfigError(
            f"cannot read configuration {str(path)!r}: {error.strerror}",
            next_step="name it with --config FILE, or make one: quorepo init --help",
        ) from error
    except UndecodableText as error:
        raise ConfigError(f"configuration {str(path)!r} {error}") from None


def _parse_toml(path: Path, text: str) -> dict[str, Any]:
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"configuration {str(path)!r} is not TOML: {error}") from error


def _convert_units(table: dict[str, Any], prefix: str = "") -> dict[str, str]:
    """Replaces values such as "14d" or "10GiB" by numbers, in sections too. Returns the problems
    by dotted key."""
    problems: dict[str, str] = {}
    for key, value in table.items():
        if isinstance(value, dict):
            problems |= _convert_units(value, f"{prefix}{key}.")
        elif isinstance(value, str) and takes_unit(key) and not _is_number(value):
            try:
                if _DELETES.search(key):
                    refuse_ambiguous_minutes(value)
                table[key] = parse_bytes(value) if "bytes" in key else parse_seconds(value)
            except ValueError as error:
                problems[f"{prefix}{key}"] = str(error)
    return problems


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True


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
        elif detail["type"] in ("tuple_type", "list_type"):
            yield f'{where}: must be an array, such as ["one", "another"]{origin}'
        else:
            message = unit_problems.get(where) or detail["msg"].removeprefix("Value error, ")
            yield f"{where}: {message}{origin}" if where else message


def _known_keys(location: list[str]) -> list[str]:
    model: Any = NodeConfig
    for name in location:
        model = section_model(model.model_fields[name].annotation)
    return list(model.model_fields)


def section_model(annotation: Any) -> type[BaseModel] | None:
    """Returns the model class of a field that is a section, even an optional one; else None."""
    for candidate in (annotation, *get_args(annotation)):
        if isinstance(candidate, type) and issubclass(candidate, BaseModel):
            return candidate
    return None
