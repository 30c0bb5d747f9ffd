"""Defines the sections of a node's configuration whose keys can be validated one by one."""

import dataclasses
import re
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import Field, create_model, field_validator

from quorepo.cluster.config_section import AbsolutePath, ReloadedPath, Section
from quorepo.rpc.config.config_types import NodeName, machine_name, split_address
from quorepo.storage.limits import GIB, MIB, StorageLimits
from quorepo.storage.processes.logs import LogFormat, LogLevel, configure_logging
from quorepo.storage.workers.memory import (
    auto_front_count,
    default_worker_bytes,
    default_worker_count,
)

_PROXY_URL = re.compile(
    r"http://(?:[\w.~%!$&'()*+,;=:-]+@)?((?:[\w.-]+|\[[0-9a-fA-F:]+\]):\d+)/?", re.ASCII
)


class NodeSection(Section):
    """This node's name and files."""

    name: NodeName = Field(
        default_factory=machine_name,
        validate_default=True,
        description="Name of this node, unique in its cluster and permanent; default: the host "
        "name of the machine up to its first dot.",
    )
    data_dir: AbsolutePath = Field(description="Directory that holds everything this node stores.")
    pid_file: AbsolutePath | None = Field(
        None, description="PID file of the node's supervisor; outside data_dir."
    )
    stop_delay_s: float = Field(
        default=0.0,
        ge=0,
        le=3600,
        description="How long the node keeps serving after SIGTERM or a drain while reporting that "
        "it is not ready. Behind a load balancer, set it above the time that the balancer needs to "
        "notice.",
    )
    stop_timeout_s: float = Field(
        default=60.0,
        ge=0,
        le=86400,
        description="How long a stopping node then waits for running pushes and other writes. The "
        "service manager must allow both periods plus 30 s before it kills the node.",
    )
    proxy_url: str = Field(
        default="",
        repr=False,
        description="The proxy for imports, mirrors, webhooks, callbacks and issuers, as "
        "`http://[USER:PASSWORD@]HOST:PORT` (docs/network.md). Empty: they connect directly.",
    )

    @field_validator("proxy_url")
    @classmethod
    def _check_proxy(cls, url: str) -> str:
        if found := _PROXY_URL.fullmatch(url):
            split_address(found[1])
        elif url:  # not quoted, since it may hold a password
            raise ValueError(
                "write http://HOST:PORT or http://USER:PASSWORD@HOST:PORT, with a password's "
                "special characters percent-encoded"
            )
        return url


class AuthSection(Section):
    """Settings for authenticating users and finding their roles."""

    tokens_file: ReloadedPath = Field(
        description="TOML file, outside data_dir, mode 0600, of lines "
        '`user = { role = "none|read|write|admin", sha256 = "hex of the token\'s SHA-256" }`, with '
        '`ssh_keys = ["ssh-ed25519 …"]` as well as or instead of the digest, or `user = "token"` '
        "for an admin with a plain-text token. A change takes effect within a second."
    )
    stale_max_s: float = Field(
        default=900.0,
        ge=0,
        description="How long a node that cannot reach a majority trusts its last known users and "
        "grants. After that it accepts only the users of `tokens_file`.",
    )
    credentials_per_user_max: int = Field(
        default=1000,
        ge=1,
        description="Maximum tokens and SSH keys per user. At this limit, a new one replaces the "
        "token that expired first.",
    )


class PushSection(Section):
    """What a push may do, and how it waits at a busy node."""

    create_on_push: bool = Field(
        False,
        description="Whether a push to an unknown path creates the repository. It gets the "
        "client's object format; for SHA-256 over SSH that requires git 2.41 or newer.",
    )
    land_prefix: str = Field(
        "",
        pattern=r"^(refs/[A-Za-z0-9_-]+)?$",
        description="With `refs/land`, a push to refs/land/BRANCH puts its commits on top of "
        "BRANCH, and no such ref is stored (docs/git.md). Empty: off.",
    )
    waiting_max: int = Field(
        1000,
        ge=1,
        le=65536,
        description="Maximum queued pushes, and queued fetches, per node while workers.queue_max "
        "others run, plus 25% reserved for light users. Each keeps its connection open.",
    )
    wait_s: float = Field(
        25.0,
        ge=0,
        le=3600,
        description="How long a push may be queued, in seconds; then the node refuses it as busy. "
        "The client gets no data meanwhile, so stay below the idle timeout of any proxy.",
    )

    @field_validator("land_prefix")
    @classmethod
    def _check_prefix(cls, prefix: str) -> str:
        if prefix in ("refs/heads", "refs/tags", "refs/notes", "refs/replace"):
            raise ValueError(f"git stores its own refs below {prefix}; use refs/land")
        return prefix

    def lands(self, ref: bytes) -> bool:
        """Returns whether a push to `ref` is a landing: `ref` is push.land_prefix or below it."""
        return bool(self.land_prefix) and (ref + b"/").startswith(f"{self.land_prefix}/".encode())


def _by_machine(default: Callable[[], int]) -> dict[str, Any]:
    """The arguments of `Field` for a default that depends on the machine."""
    return {
        "default_factory": default,
        "json_schema_extra": lambda schema: schema.update(default=default()),
    }


class WorkersSection(Section):
    """Settings of the worker processes that verify and build packs."""

    count: int = Field(
        **_by_machine(default_worker_count),
        ge=1,
        le=256,
        description="Worker processes of this node. With two or more, two spare ones serve small "
        "jobs while they are busy. With three or more, a single user never occupies all of them. "
        "History queries that would wait long may start three more, and each of up to this many "
        "large pushes gets its own while it arrives. Default: one for each core "
        "and each 2 GiB that the node may use, from 2 to 32; 2 in a pod without limits.",
    )
    queue_max: int = Field(
        64,
        ge=1,
        le=65536,
        description="Maximum concurrent pushes, and concurrent fetches, plus 25% reserved for "
        "light users. The rest are queued (push.waiting_max). Also limits the read jobs waiting "
        "for a worker.",
    )
    fronts: Annotated[int, Field(ge=0, le=64)] | Literal["auto"] = Field(
        0,
        description="Front processes, from 0 to 64, or `auto`. They terminate TLS and SSH and "
        "serve fetches, LFS downloads, API reads and repositories' pages, so that this work uses "
        "several cores. `auto` follows the CPU and memory limits, and starts none below four "
        "cores.",
    )

    @field_validator("fronts", mode="wrap")
    @classmethod
    def _one_message(cls, value: object, validate: Callable[[object], object]) -> object:
        try:
            return validate(str(value).lower())  # as text, so that `true` does not count as 1
        except ValueError:  # it would name each side of the union as a key
            raise ValueError(f'must be "auto" or a number from 0 to 64, not {value!r}') from None

    @property
    def front_count(self) -> int:
        """The number of front processes that the supervisor starts."""
        return auto_front_count() if self.fronts == "auto" else self.fronts


def _default_of(limit: dataclasses.Field[object]) -> dict[str, object]:
    if limit.name == "worker_memory_bytes_max":
        return _by_machine(default_worker_bytes)
    return {"default": limit.default}


if TYPE_CHECKING:  # mypy cannot follow create_model
    LimitsSection = StorageLimits
else:
    LimitsSection = create_model(
        "StorageLimits",
        __base__=(Section, StorageLimits),
        __doc__=StorageLimits.__doc__,
        **{
            limit.name: (limit.type, Field(**_default_of(limit), **limit.metadata))
            for limit in dataclasses.fields(StorageLimits)
        },
    )


class SshSection(Section):
    """Settings of git over SSH, which is served if `listen.ssh` is set. Users authenticate with
    their SSH keys."""

    host_key_files: tuple[AbsolutePath, ...] = Field(
        (),
        description="Private keys (OpenSSH or PEM, not encrypted, mode 0600) by which clients "
        "recognize the nodes, at most one of each type. Default: derived from "
        "`cluster.tls.ca_key_file`, which gives all nodes the same keys.",
    )
    derived_host_keys: tuple[Literal["ed25519", "ecdsa"], ...] = Field(
        (),
        description="Types of host keys to derive from `cluster.tls.ca_key_file`, in addition to "
        "any key files. If neither is set, the node offers the keys that the cluster was created "
        "with. Read [SSH host keys](network.md#ssh-host-keys) before you add a type.",
    )
    ciphers: tuple[str, ...] = Field(
        (),
        description="Ciphers to offer, by their names in OpenSSH. The default depends on the "
        "release that created the cluster; see [SSH algorithms](network.md#algorithms).",
    )
    macs: tuple[str, ...] = Field((), description="MACs to offer, like `ciphers`.")
    key_exchanges: tuple[str, ...] = Field(
        (), description="Key exchange methods to offer, like `ciphers`."
    )
    logins_max: int = Field(
        100,
        ge=1,
        le=65536,
        description="Maximum unauthenticated connections. Beyond it, the node closes one "
        "from the address that has the most, preferably an old and silent one.",
    )

    def files(self) -> list[tuple[str, Path]]:
        """Returns the host key files, each with the configuration key that names it."""
        return [("ssh.host_key_files", path) for path in self.host_key_files]

    @property
    def needs_ca_key(self) -> bool:
        """Whether any SSH host key is derived from the private key of the cluster's CA."""
        return bool(self.derived_host_keys) or not self.host_key_files


class ApiSection(Section):
    """Limits on what one call of the gRPC API reads or writes. Sizes in bytes, times in seconds."""

    page_size_max: int = Field(
        1000, ge=1, le=10_000, description="Maximum rows per page; a larger page_size is capped."
    )
    revisions_max: int = Field(
        64, ge=2, description="Maximum revisions, exclusions or paths per request."
    )
    batch_objects_max: int = Field(10_000, ge=1, description="Maximum objects per batch call.")
    batch_bytes_max: int = Field(
        1 * GIB, ge=1 * MIB, description="Maximum content bytes per BatchGetBlobs."
    )
    unary_bytes_max: int = Field(
        3 * MIB,
        ge=1,
        le=3 * MIB,
        description="Largest blob that GetBlob returns in one message; ReadBlob streams the rest. "
        "Also the largest object of GetSignedBytes.",
    )
    diff_files_max: int = Field(
        3000, ge=1, description="Maximum changed files per diff; a larger diff is marked truncated."
    )
    diff_bytes_max: int = Field(
        64 * MIB, ge=1, description="Maximum patch bytes per diff; the rest is truncated."
    )
    diff_file_bytes_max: int = Field(
        1 * MIB,
        ge=1,
        description="Largest file, and largest patch of one file, that a diff compares line by "
        "line; a larger file is only marked.",
    )
    blame_lines_max: int = Field(
        100_000, ge=1, description="Maximum lines that one Blame annotates."
    )
    blame_file_bytes_max: int = Field(
        4 * MIB, ge=1, description="Largest file that Blame reads, in bytes."
    )
    search_bytes_max: int = Field(
        512 * MIB, ge=1, description="Maximum bytes of files that one SearchContent scans."
    )
    search_matches_max: int = Field(
        1000, ge=1, le=2000, description="Maximum matches per SearchContent."
    )
    search_cpu_s: float = Field(
        20.0, gt=0, description="Maximum CPU time per SearchContent, in seconds."
    )
    archive_bytes_max: int = Field(
        2 * GIB, ge=1, description="Maximum bytes of the files in one archive, before compression."
    )
    commit_files_max: int = Field(
        10_000, ge=1, description="Maximum actions in one CommitFiles, or files in its patch."
    )
    commit_bytes_max: int = Field(
        256 * MIB, ge=1, description="Maximum bytes of content in one CommitFiles."
    )
    rebase_commits_max: int = Field(
        1000, ge=1, description="Maximum commits that one Rebase replays, or one patch makes."
    )
    branch_writers_max: int = Field(
        500,
        ge=1,
        description="Maximum commits, merges and similar calls queued for one branch on one node, "
        "plus 25% reserved for light users.",
    )
    branch_turn_s: float = Field(
        10.0,
        gt=0,
        description="Seconds after which an unfinished commit, merge or similar call stops "
        "blocking other writers of its branch. The first to finish is then applied first.",
    )
    calls_max: int = Field(
        1000,
        ge=1,
        description="Maximum concurrent calls per node, plus 25% reserved for light users. The "
        "others get RESOURCE_EXHAUSTED without details.",
    )
    watchers_max: int = Field(
        5000,
        ge=1,
        le=50_000,
        description="Maximum concurrent Watch calls per node, plus 25% reserved for light users. "
        "Capped at half the open file limit. They do not count toward `api.calls_max`.",
    )
    watch_heartbeat_s: float = Field(
        10.0, gt=0, description="Seconds without an event after which Watch reports its progress."
    )
    bundle_bytes_max: int = Field(4 * GIB, ge=1, description="Largest pack in one bundle.")
    fsck_problems_max: int = Field(
        1000, ge=1, le=10_000, description="Maximum problems that one FsckRepository lists."
    )
    read_timeout_s: float = Field(
        120.0, gt=0, description="Maximum time that one read may occupy a worker, in seconds."
    )
    fsck_timeout_s: float = Field(
        1800.0,
        gt=0,
        description="Maximum time that FsckRepository may occupy a worker, in seconds.",
    )
    over_http: bool = Field(
        False, description="Whether listen.http serves the API too, over the Connect protocol."
    )
    channelz: bool = Field(
        False,
        description="Whether readers of `/` may use grpc.channelz.v1, which describes connections.",
    )


# The section is [imports], because `import` is no name in Python.
class ImportsSection(Section):
    """Imports from other git servers over HTTP(S). Sizes in bytes, times in seconds."""

    allow_http: bool = Field(
        False,
        description="Whether a source may use http://, whose traffic can be altered in transit.",
    )
    allow_private: bool = Field(
        False,
        description="Whether a source may have an address that is not public (loopback, "
        "link-local, private networks). Any user who can create repositories can then reach any "
        "host that this node can.",
    )
    ca_file: ReloadedPath | None = Field(
        None, description="CA certificates (PEM) of sources, instead of this machine's."
    )
    concurrent_max: int = Field(
        2,
        ge=1,
        le=64,
        description="Maximum concurrent imports on this node, plus 25% (at least one) reserved for "
        "light users.",
    )
    bytes_max: int = Field(
        16 * GIB, ge=1, description="Maximum bytes that one import receives, refs included."
    )
    timeout_s: float = Field(
        3600.0, gt=0, description="Maximum time that one import may take to receive its objects."
    )
    idle_timeout_s: float = Field(
        60.0, gt=0, description="Idle timeout for reading from the source."
    )
    redirects_max: int = Field(
        3, ge=0, le=20, description="Maximum redirects per request to the source."
    )
    memory_bytes_max: int = Field(
        512 * MIB,
        ge=96 * MIB,
        description="Private memory of one import process, in bytes (RLIMIT_DATA).",
    )


class CallbacksSection(Section):
    """Settings of the HTTP requests that this node sends to callbacks (`quorepo access callback
    set`), token issuers and webhooks. Use the same values on all nodes."""

    allow_http: bool = Field(
        False,
        description="Whether a callback, a webhook or an issuer may use http://, where its tokens "
        "can be read and its answers altered in transit.",
    )
    allow_private: bool = Field(
        False,
        description="Whether a callback, a webhook or an issuer may have an address that is not "
        "public (loopback, link-local, private networks). Every admin of a repository can then "
        "make this node send a POST to any host it can reach.",
    )
    ca_file: ReloadedPath | None = Field(
        None,
        description="CA certificates (PEM) of callbacks, webhooks and issuers, instead of this "
        "machine's.",
    )
    concurrent_max: int = Field(
        32,
        ge=1,
        le=1024,
        description="Maximum concurrent requests from this node to one callback, counting changes "
        "and logins separately; others wait.",
    )


class StorageSection(Section):
    """Disk maintenance settings. The node that leads a group consolidates and prunes its
    repositories."""

    reserve_bytes: int = Field(
        256 * 1024**2,
        ge=0,
        description="With fewer free bytes under node.data_dir, this node refuses pushes and "
        "transfers leadership. Below half of the reserve, it also stores nothing from other nodes, "
        "so it falls behind and refuses clones. Everything resumes once space is freed. "
        "0: no reserve.",
    )
    reserve_inodes: int = Field(
        1000,
        ge=0,
        description="The same for free inodes, which small file systems run out of while df shows "
        "free bytes. 0: no reserve.",
    )
    sweep: bool = Field(
        True,
        description="Whether packs and deleted repositories are removed from disk once nothing "
        "refers to them and their retention has expired. Off: only abandoned uploads are removed.",
    )
    retired_retention_s: float = Field(
        14 * 86_400.0,
        ge=0,
        description="How long deleted repositories and replaced packs are kept on disk, in "
        "seconds. A deleted repository also stays for as long as it can be undeleted.",
    )
    undelete_retention_s: float = Field(
        14 * 86_400.0,
        ge=0,
        le=100 * 366 * 86_400.0,
        description="Seconds during which UndeleteRepository can restore a deleted repository. "
        "The value at the time of the deletion applies. 0: never.",
    )
    quarantine_retention_s: float = Field(
        3600.0,
        gt=0,
        description="Seconds to keep packs that no transaction refers to.",
    )
    sweep_interval_s: float = Field(
        600.0, gt=0, description="Seconds between scans for files to remove."
    )
    scrub_interval_s: float = Field(
        7 * 86_400.0,
        ge=0,
        description="Seconds between scrubs, which check all stored packs against their SHA-256, "
        "and the state's database; 0: only `quorepo cluster verify` starts a scrub.",
    )
    scrub_bytes_per_s: int = Field(
        16 * 1024**2,
        ge=0,
        description="How fast a scrub reads and fetches, bytes per second; 0: no limit.",
    )
    consolidate: bool = Field(
        True,
        description="Whether the packs of pushes are merged automatically while this node leads.",
    )
    consolidation_interval_s: float = Field(
        30.0,
        gt=0,
        description="Seconds between scans for repositories to consolidate or prune. A repository "
        "that a push takes beyond packs_max is noticed within a sixtieth of this time.",
    )
    packs_max: int = Field(
        50,
        ge=2,
        description="A repository with more packs than this is consolidated. A fork may "
        "also keep twice as many packs of its source.",
    )
    consolidation_bytes_max: int = Field(
        8 * GIB,
        ge=1,
        description="Maximum bytes of packs that one automatic consolidation or prune rewrites; "
        "larger packs stay as they are.",
    )
    prune: bool = Field(
        True,
        description="Whether unreachable objects are removed automatically after prune_grace_s "
        "while this node leads.",
    )
    prune_interval_s: float = Field(
        86_400.0,
        gt=0,
        description="Seconds between scans for unreachable objects in a repository. Most scans "
        "only estimate them from lookup tables, and read no history.",
    )
    dead_fraction_max: float = Field(
        0.1,
        gt=0,
        le=1,
        description="Unreachable objects are removed when they take up more than this fraction of "
        "a repository's packs.",
    )
    prune_attempts_max: int = Field(
        100,
        ge=1,
        description="How many times a prune is retried after conflicting pushes. It then waits for "
        "the next scan.",
    )
    prune_grace_s: float = Field(
        14 * 86_400.0,
        ge=0,
        description="A prune keeps objects that arrived or were reachable within this time; "
        "`quorepo repo prune --grace` overrides it.",
    )
    history_retention_s: float = Field(
        0.0,
        ge=0,
        le=100 * 366 * 86_400.0,
        description="While this node leads, it removes older history: ref logs, events and audited "
        "changes. It keeps at least prune_grace_s, and 26 hours. 0: keep everything.",
    )


class AuditSection(Section):
    """Settings of this node's log of refusals and reads, for `quorepo audit`."""

    bytes_max: int = Field(
        128 * 1024 * 1024,
        ge=0,
        description="Maximum bytes of the files in `audit/` below node.data_dir. The oldest "
        "records are removed first. 0: the node records nothing, and leaves existing files alone.",
    )


class WebSection(Section):
    """Settings of the web pages on listen.http (docs/web.md)."""

    enabled: bool = Field(
        True, description="false: no pages, no sign-in, and no raw files or archives over HTTP."
    )


class LogSection(Section):
    """Settings of the log that all processes of the node write to standard error."""

    level: LogLevel = Field(
        "info",
        description="The lowest level that is logged. `info` includes the record of changes "
        "(docs/security.md), `warning` and `error` do not; `debug` shows what each node did with a "
        "request.",
    )
    format: LogFormat = Field(
        "text", description="`text`: `key=value`. `json`: one object per line, with the same keys."
    )
    slow_s: float = Field(
        2.0,
        ge=0,
        description="Requests that take at least this long are logged with the duration of each "
        "phase (docs/monitoring.md).",
    )


def start_logging(process: str, node: str, section: LogSection) -> None:
    """Sets up the logging of one process of `node`, with the configured level and format."""
    configure_logging(process, node, section.level, section.format)
