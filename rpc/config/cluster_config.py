"""The section [cluster]: a node's cluster, and how the node bootstraps or joins it.

See node_config.py.
"""

from pathlib import Path

from pydantic import Field, model_validator

from quorepo.cluster.config_section import AbsolutePath, ReloadedPath, Section, resolve_links
from quorepo.rpc.config.config_types import NodeName, ReachableAddress, split_address


class TlsSection(Section):
    """How this node proves its identity to the other nodes. A CA serves one cluster and no
    other."""

    ca_file: ReloadedPath = Field(
        description="CA certificates (PEM) that sign the nodes of this cluster and nothing else."
    )
    certificate_file: ReloadedPath = Field(
        description="This node's certificate (PEM) with the DNS name <node.name>.node.quorepo. "
        "It is read again when it, its key or ca_file changes."
    )
    key_file: ReloadedPath = Field(
        description="The private key (PEM, not encrypted) of the certificate; mode 0600."
    )
    ca_key_file: ReloadedPath | None = Field(
        None,
        description="The CA's private key (PEM); mode 0600. A node needs it to admit other nodes "
        "and renew certificates; a node that bootstraps or joins writes it. Not set: certificates "
        "are issued externally.",
    )


class ClusterSection(Section):
    """The cluster that this node belongs to, and how it becomes a member: one of `peers`,
    `bootstrap`, `bootstrap_expect` with `join`, or `join` alone. A node that is a member ignores
    those four keys."""

    peers: dict[NodeName, ReachableAddress] = Field(
        default_factory=dict,
        description="Peer address of every founding member by name, this node included; each must "
        "already have a certificate.",
    )
    bootstrap: bool = Field(
        False,
        description="Whether this node bootstraps a new cluster alone, which others then join. "
        "Ignored once the node is a member; refused if its disk was emptied afterwards.",
    )
    bootstrap_expect: int | None = Field(
        None,
        ge=1,
        le=9,
        description="Number of nodes that bootstrap a new cluster together: exactly those at "
        "`join`, with the same configuration and the same bootstrap_secret_file. Any additional "
        "node with this configuration and secret joins automatically.",
    )
    bootstrap_secret_file: ReloadedPath | None = Field(
        None,
        description="Secret that the nodes of bootstrap_expect share, made by `quorepo init`; "
        "mode 0600. The CA of the cluster is derived from it: protect it like a CA's key, or "
        "delete it everywhere once the cluster is formed. With `join` alone, the node makes its "
        "certificate from it, and waits for `quorepo node add`.",
    )
    join: list[ReachableAddress] = Field(
        default_factory=list,
        description="Peer addresses HOST:PORT of members, tried in turn; names are resolved on "
        "each attempt.",
    )
    join_token_file: AbsolutePath | None = Field(
        None,
        description="One-time token from `quorepo node token`, for a node without a certificate; "
        "mode 0600. No longer needed once the node has joined.",
    )
    kubernetes_record: str | None = Field(
        None,
        pattern=r"^[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?$",
        description="Name of a ConfigMap in the pod's namespace that records that the cluster "
        "exists. Nodes bootstrap a cluster only if that ConfigMap exists and is empty.",
    )
    tls: TlsSection
    rejoin_empty: bool = Field(
        False,
        description="Whether this node may rejoin automatically as a new replica when its disk is "
        "empty. If not, it waits for `quorepo node replace` on another node.",
    )
    preferred_leaders: tuple[NodeName, ...] = Field(
        (),
        description="The nodes that should lead, in any order. Another voter leads only while "
        "none of them can (docs/operations.md). Empty: the leader stays where it is.",
    )

    @model_validator(mode="after")
    def _one_way(self) -> ClusterSection:
        """Requires exactly one method of bootstrapping or joining, and the keys that it needs."""
        self._check_distinct_addresses()
        way = self._way_in()
        self._check_expected()

        if self.makes_its_certificate and self.tls.ca_key_file is None:
            maker = "bootstrap_secret_file" if way == "join" else way
            raise ValueError(f"{maker} makes a CA: say where its key goes, tls.ca_key_file")
        if self.join_token_file is not None and way != "join":
            raise ValueError(f"join_token_file is for `join`, not for {way}")
        return self

    def _check_distinct_addresses(self) -> None:
        seen: dict[str, str] = {}
        for name, address in self.peers.items():
            if address in seen:
                raise ValueError(
                    f"peers {seen[address]!r} and {name!r} have one address {address!r}"
                )
            seen[address] = name

        if len(set(self.join)) != len(self.join):
            raise ValueError("join has an address twice")

    def _way_in(self) -> str:
        """Returns the key that selects how this node bootstraps or joins. Raises ValueError."""
        given = {
            "peers": bool(self.peers),
            "bootstrap": self.bootstrap,
            "bootstrap_expect": self.bootstrap_expect is not None,
            # With bootstrap_expect, `join` lists the founders.
            "join": bool(self.join) and self.bootstrap_expect is None,
        }
        ways = [key for key, is_given in given.items() if is_given]
        if len(ways) != 1:
            found = " and ".join(ways) if ways else "none"
            raise ValueError(
                f"exactly one of peers, bootstrap, bootstrap_expect and join says how this node "
                f"gets into its cluster; found {found}"
            )
        return ways[0]

    def _check_expected(self) -> None:
        if self.bootstrap_expect is None:
            if self.bootstrap_secret_file is not None and (self.join_token_file or not self.join):
                raise ValueError(
                    "bootstrap_secret_file is for bootstrap_expect, or for `join` without "
                    "join_token_file"
                )
            return
        if len(self.join) != self.bootstrap_expect:
            raise ValueError(
                f"bootstrap_expect is {self.bootstrap_expect}, but join lists {len(self.join)}: it "
                "must name every founding node, identically on all nodes"
            )
        if self.bootstrap_secret_file is None:
            raise ValueError("bootstrap_expect needs bootstrap_secret_file")

    def check_own_address(self, node: str, peer_address: str) -> None:
        """Raises ValueError if the setting cluster.peers is used, but does not list this node with
        its `peer_address`.
        """
        if not self.peers:
            return
        expected = self.peers.get(node)
        if expected is None:
            known = ", ".join(sorted(self.peers))
            raise ValueError(
                f"node.name {node!r} is not in cluster.peers ({known}); unless you set it, it "
                "follows the host name"
            )
        if expected != peer_address:
            raise ValueError(
                f"cluster.peers.{node} is {expected!r}, but this node advertises {peer_address!r} "
                "to its peers (advertise.peer_address or listen.peer)"
            )

    @property
    def join_hosts(self) -> list[str]:
        """The host names in the setting cluster.join, in lower case and without a final dot."""
        return [split_address(address)[0].lower().rstrip(".") for address in self.join]

    @property
    def makes_its_certificate(self) -> bool:
        """Whether the node can issue its own first certificate, without asking a member."""
        return self.bootstrap or self.bootstrap_secret_file is not None

    @property
    def marker(self) -> Path | None:
        """The path of the file, next to the node's certificate, that records which cluster the node
        belongs to; None if cluster.peers is set.
        """
        return (
            None if self.peers else resolve_links(self.tls.certificate_file).with_suffix(".cluster")
        )

    def files(self) -> list[tuple[str, Path | None]]:
        """Returns the TLS and secret files that must survive an emptied data directory, each with
        the configuration key that names it.
        """
        return [
            ("cluster.tls.ca_file", self.tls.ca_file),
            ("cluster.tls.certificate_file", self.tls.certificate_file),
            ("cluster.tls.key_file", self.tls.key_file),
            ("cluster.tls.ca_key_file", self.tls.ca_key_file),
            ("cluster.bootstrap_secret_file", self.bootstrap_secret_file),
            ("cluster.join_token_file", self.join_token_file),
        ]
