"""The section [ssh] of a node's configuration: see node_config.py and ssh/ssh_server.py."""

from __future__ import annotations

from pydantic import Field

from quorepo.cluster.config_section import AbsolutePath, Section


class SshSection(Section):
    """git over SSH, where `listen.ssh` is set. Users are known by the `ssh_keys` of
    `auth.tokens_file` alone."""

    host_key_file: AbsolutePath | None = Field(
        None,
        description="Private key (OpenSSH or PEM, not encrypted), mode 0600, by which clients "
        "recognize this node; give all nodes the same. Default: derived from "
        "`cluster.tls.ca_key_file`, which gives all nodes the same key.",
    )
    login_s: float = Field(
        20.0, gt=0, le=600, description="Seconds that a client may take to authenticate."
    )
    logins_max: int = Field(
        100,
        ge=1,
        le=65536,
        description="Most connections that have not authenticated yet; the node closes any more.",
    )
