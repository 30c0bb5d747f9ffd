"""The section [ssh] of a node's configuration: see node_config.py and ssh/ssh_server.py."""

from __future__ import annotations

from pydantic import Field

from quorepo.rpc.config.config_types import AbsolutePath, Section

__all__ = ["SshSection"]


class SshSection(Section):
    """git over SSH, where `listen.ssh` is set. Users are known by the `ssh_keys` of
    `auth.tokens_file` alone."""

    host_key_file: AbsolutePath | None = Field(
        None,
        description="Private key (OpenSSH or PEM, not encrypted), mode 0600, by which clients know "
        "this node; give all nodes the same. Default: derived from `cluster.tls.ca_key_file`, and "
        "so the same by itself.",
    )
    login_s: float = Field(
        20.0, gt=0, le=600, description="How long a client may take to prove who it is, seconds."
    )
    logins_max: int = Field(
        100,
        ge=1,
        le=65536,
        description="Connections that have not proved it yet; one more is ended.",
    )
