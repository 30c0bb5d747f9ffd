"""The sections for a node's listen addresses, their TLS, and the addresses it advertises.

See node_config.py.
"""

import ipaddress
from urllib.parse import quote, urlsplit

from pydantic import Field, field_validator, model_validator

from quorepo.cluster.config_section import ReloadedPath, Section
from quorepo.rpc.common.loopback import is_loopback
from quorepo.rpc.config.config_types import Address, is_wildcard, split_address


class ListenSection(Section):
    """Where this node listens. The peer listeners may use any address. The others need their own
    TLS unless they are on loopback."""

    http: Address = Field(
        description="HOST:PORT of git over HTTP; needs [http.tls] unless on loopback. `[::]`, "
        "here and below, is every address of the machine, IPv4 too."
    )
    grpc: Address = Field(
        description="HOST:PORT of the public gRPC API; needs [grpc.tls] unless on loopback."
    )
    metrics: Address = Field(
        description="HOST:PORT of /metrics; needs [metrics.tls] unless on loopback."
    )
    peer: Address = Field(description="HOST:PORT for the other nodes; mutual TLS.")
    raft: Address | None = Field(
        None,
        description="HOST:PORT for the Raft messages of other nodes; mutual TLS. Default: a free "
        "port beside `peer`. Nodes that can't reach it send them to `peer`, which is slower.",
    )

    ssh: Address | None = Field(
        None, description="HOST:PORT of git over SSH; not set: none. See [ssh]."
    )
    lfs_over_ssh: bool = Field(
        True,
        description="Whether SSH also carries LFS files and locks. If false, git-lfs logs in over "
        "SSH and continues over HTTP, which avoids [a bug of git-lfs](lfs.md#ssh-remotes).",
    )
    trusted_proxies: list[str] = Field(
        default_factory=list,
        description="IP addresses and ranges, such as `10.0.8.0/24`, of the proxies whose "
        "`X-Forwarded-For` names the client. List only proxies that set or extend that header.",
    )

    @field_validator("trusted_proxies")
    @classmethod
    def _are_networks(cls, networks: list[str]) -> list[str]:
        return [str(ipaddress.ip_network(one)) for one in networks]

    @model_validator(mode="after")
    def _addresses_differ(self) -> ListenSection:
        seen: dict[str, str] = {}
        for key in ("http", "grpc", "metrics", "peer", "raft", "ssh"):
            address = getattr(self, key)
            if address is None:
                continue
            if address in seen:
                raise ValueError(f"{seen[address]} and {key} both listen on {address!r}")
            seen[address] = key
        return self

    def raft_address(self) -> tuple[str, int]:
        """The host and port of listen.raft, or else listen.peer's host and 0 for any free port."""
        return split_address(self.raft) if self.raft else (split_address(self.peer)[0], 0)


class ListenerTls(Section):
    """TLS 1.2 or newer for one listener. An empty section is enough if this node has
    `cluster.tls.ca_key_file`: then the cluster's CA signs a certificate for the advertised host."""

    certificate_file: ReloadedPath | None = Field(
        None,
        description="Certificate (PEM), with its chain; read again when it changes. Not set: the "
        "cluster's CA signs a certificate and renews it automatically.",
    )
    key_file: ReloadedPath | None = Field(
        None, description="The private key (PEM, not encrypted) of the certificate; mode 0600."
    )
    client_ca_file: ReloadedPath | None = Field(
        None,
        description="CA certificates (PEM). The listener refuses clients without a certificate "
        "from one of these CAs. Clients still need tokens. For gRPC include the cluster's CA, "
        "because nodes call each other for `quorepo status`.",
    )
    ca_file: ReloadedPath | None = Field(
        None,
        description="CA certificates (PEM) with which this node verifies the same listener of "
        "other nodes; default: the cluster's CA, or the system's when certificate_file is set. "
        "The node also checks its own chain against them.",
    )
    names: list[str] = Field(
        default_factory=list,
        description="Extra host names and IP addresses for a certificate from the cluster's CA.",
    )

    @model_validator(mode="after")
    def _both_or_neither(self) -> ListenerTls:
        if (self.certificate_file is None) != (self.key_file is None):
            raise ValueError("certificate_file and key_file go together: give both or neither")
        if self.certificate_file is not None and self.names:
            raise ValueError("names are for a certificate of the cluster's CA, not for a file")
        return self


class HttpSection(Section):
    """Settings of the listener for git over HTTP."""

    tls: ListenerTls | None = Field(None)


class GrpcSection(Section):
    """Settings of the listener for the public gRPC API."""

    tls: ListenerTls | None = Field(None)


class MetricsSection(Section):
    """Settings of the /metrics listener. Unless it is on loopback, it requires a token."""

    tls: ListenerTls | None = Field(None)


def check_listeners(
    listen: ListenSection, http: HttpSection, grpc: GrpcSection, metrics: MetricsSection
) -> None:
    """Raises ValueError if HTTP, gRPC or metrics would be served to the network without TLS."""
    for name, section in (("http", http), ("grpc", grpc), ("metrics", metrics)):
        host, _port = split_address(getattr(listen, name))
        if section.tls is None and not is_loopback(host):
            raise ValueError(
                f"listen.{name} {getattr(listen, name)!r} is not a loopback address, and without "
                f"TLS nothing else is served; add a section [{name}.tls], or use 127.0.0.1 or "
                "[::1]"
            )


class AdvertiseSection(Section):
    """The addresses that this node announces; the defaults follow from [listen]. A node that starts
    with new addresses registers them with the cluster."""

    host: str = Field(
        "",
        description="Host name or address of this node for the keys below that are not set; "
        "default: that of the listener, or the machine's name if the listener has a wildcard "
        "address (docs/deployment.md).",
    )
    http_url: str = Field(
        "", description="Base URL of git over HTTP; default `http(s)://` and listen.http."
    )
    public_url: str = Field(
        "",
        description="The base URL that users see, such as `https://example.com/git` on a load "
        "balancer; the same on every node. The balancer must remove the sub-path from requests. "
        "Links to LFS files and minted URLs begin with it.",
    )
    grpc_address: str = Field("", description="HOST:PORT of gRPC; default listen.grpc.")
    metrics_url: str = Field(
        "", description="URL of the metrics; default: listen.metrics, path /metrics."
    )
    peer_address: str = Field("", description="HOST:PORT for the other nodes; default listen.peer.")
    ssh_address: str = Field("", description="HOST:PORT of git over SSH; default listen.ssh.")

    @model_validator(mode="after")
    def _well_formed(self) -> AdvertiseSection:
        for key in ("http_url", "public_url", "metrics_url"):
            value = getattr(self, key)
            if value and not value.startswith(("http://", "https://")):
                raise ValueError(f"{key} must start with http:// or https://, got {value!r}")
        url = self.public_url
        if url and (set(url) & set("@?# ") or not url.isprintable() or not urlsplit(url).hostname):
            # The message leaves the value out, which may hold a password.
            raise ValueError("public_url needs a host, and takes no user, query or space")
        for key in ("grpc_address", "peer_address", "ssh_address"):
            value = getattr(self, key)
            if value and is_wildcard(split_address(value)[0]):
                raise ValueError(
                    f"{key} {value!r} is a wildcard address: name the one to connect to"
                )
        if self.host:
            split_address(f"{self._bracketed(self.host)}:1")
        return self

    @property
    def base_url(self) -> str:
        """The scheme, host and any path prefix with which the HTTP URLs shown to users begin."""
        return self.public_url or self.http_url

    def clone_url(self, path: str) -> str:
        """Returns a repository's URL for git over HTTP."""
        return f"{self.base_url}/{quote(path)}.git"

    def ssh_url(self, path: str) -> str:
        """Returns a repository's URL for git over SSH; empty if SSH is not served."""
        return self.ssh_address and f"ssh://git@{self.ssh_address}/{quote(path)}.git"

    @staticmethod
    def _bracketed(host: str) -> str:
        return f"[{host}]" if ":" in host and not host.startswith("[") else host

    def _of(self, listener: str, machine: str) -> str:
        """HOST:PORT that others use for a listener."""
        host, port = split_address(listener)
        host = self.host or (machine if is_wildcard(host) else host)
        return f"{self._bracketed(host)}:{port}"

    def completed(
        self,
        listen: ListenSection,
        http: HttpSection,
        metrics: MetricsSection,
        machine: str,
    ) -> AdvertiseSection:
        """Returns a copy of the advertised addresses, with each unset one derived from `listen`;
        the host name `machine` replaces a wildcard such as 0.0.0.0.
        """
        http_scheme = "http" if http.tls is None else "https"
        metrics_scheme = "http" if metrics.tls is None else "https"
        return AdvertiseSection(
            host=self.host,
            http_url=self.http_url.rstrip("/")
            or f"{http_scheme}://{self._of(listen.http, machine)}",
            public_url=self.public_url.rstrip("/"),
            grpc_address=self.grpc_address or self._of(listen.grpc, machine),
            metrics_url=self.metrics_url
            or f"{metrics_scheme}://{self._of(listen.metrics, machine)}/metrics",
            peer_address=self.peer_address or self._of(listen.peer, machine),
            ssh_address=self.ssh_address or (self._of(listen.ssh, machine) if listen.ssh else ""),
        )
