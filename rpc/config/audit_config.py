"""The section [audit] of a node's configuration."""

from __future__ import annotations

from pydantic import Field

from quorepo.cluster.config_section import Section


class AuditSection(Section):
    """The refusals and reads that this node keeps for `quorepo audit`."""

    bytes_max: int = Field(
        128 * 1024 * 1024,
        ge=0,
        description="Most bytes of the files in `audit/` below node.data_dir. The oldest records "
        "are removed first. 0: the node records nothing, and leaves existing files alone.",
    )
