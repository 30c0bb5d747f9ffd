"""The section [tier] of a node's configuration."""

from pydantic import Field

from quorepo.cluster.backup.backup_config import StoreSection
from quorepo.cluster.config_section import ReloadedPath


class TierSection(StoreSection):
    """Cold packs in object storage. Give every node the same values."""

    url: str = Field(
        "",
        description="The store: `s3://BUCKET/PREFIX`, `gs://…`, `az://…`, or `file:///FOLDER` "
        "that all nodes share. Credentials come from the environment. It is used after `quorepo "
        "tier enable`.",
    )
    key_file: ReloadedPath | None = Field(
        None,
        description="File with a key of 32 bytes in hex or base64, outside data_dir. It encrypts "
        "everything before it leaves the node. Further lines hold older keys, for reading.",
    )
    free_bytes_min: int | None = Field(
        None,
        ge=0,
        description="With less free space than this above storage.reserve_bytes, a node evicts the "
        "least recently used repositories. Not set: a fifth of the disk.",
    )
    backlog_bytes_max: int | None = Field(
        None,
        ge=1,
        description="Pushes are refused while more new bytes than this await upload. They must fit "
        "on the smallest disk. Not set: a quarter of the node's disk.",
    )

    def backlog_limit(self, disk_bytes: int) -> int:
        """Returns how many bytes may await upload; by default, a quarter of the disk."""
        return self.backlog_bytes_max or disk_bytes // 4
