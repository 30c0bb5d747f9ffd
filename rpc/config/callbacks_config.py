"""The `[callbacks]` section: which servers a callback may name, and how many requests they get."""

from __future__ import annotations

from pydantic import Field

from quorepo.cluster.config_section import AbsolutePath, Section


class CallbacksSection(Section):
    """HTTP requests to a forge (`quorepo access callback set`). Use the same values on all
    nodes."""

    allow_http: bool = Field(
        False,
        description="Whether a callback may use http://, where its tokens can be read and its "
        "answers altered on the way.",
    )
    allow_private: bool = Field(
        False,
        description="Whether a callback may have an address that is not public (loopback, "
        "link-local, private networks). Every admin of a repository can then make this node send "
        "a POST to what it reaches.",
    )
    ca_file: AbsolutePath | None = Field(
        None, description="CA certificates (PEM) of callbacks, instead of this machine's."
    )
    concurrent_max: int = Field(
        32,
        ge=1,
        le=1024,
        description="Most questions about changes that this node has open at one callback, and "
        "most about logins; others wait.",
    )
