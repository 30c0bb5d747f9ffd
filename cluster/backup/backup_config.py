"""The section [backup] of a node's configuration."""

from pydantic import Field, field_validator

from quorepo.cluster.backup.archive.store_url import StoreUrl
from quorepo.cluster.config_section import ReloadedPath, Section
from quorepo.storage.errors import InvalidArgument


class StoreSection(Section):
    """The base of configuration sections that name an object store and its encryption key."""

    url: str = ""
    key_file: ReloadedPath | None = None

    def check_key(self) -> None:
        """Raises ConfigError if the key_file cannot be used."""
        if self.url and self.key_file:
            from quorepo.cluster.backup.archive.sealing import read_keys

            read_keys(self.key_file)

    @field_validator("url")
    @classmethod
    def _names_a_store(cls, url: str) -> str:
        try:
            if url:
                StoreUrl.parse(url)
        except InvalidArgument as error:
            raise ValueError(str(error)) from None
        return url


class BackupSection(StoreSection):
    """The continuous backup. Give every node the same values."""

    url: str = Field(
        "",
        description="The archive: `s3://BUCKET/PREFIX`, `gs://…`, `az://…`, or `file:///FOLDER` "
        "that all nodes share. Credentials come from the environment. Empty: no backup.",
    )
    key_file: ReloadedPath | None = Field(
        None,
        description="File with a key of 32 bytes in hex or base64, outside data_dir. It encrypts "
        "everything before it leaves the node. Further lines hold older keys, for reading.",
    )
    allow_unencrypted: bool = Field(
        False,
        description="Whether a cluster may begin an archive without `key_file`. Whoever reads "
        "such an archive can mint tokens, and use the integrations' secrets.",
    )
    segment_interval_s: float = Field(
        2.0, gt=0, description="Seconds that new log entries wait before they are archived."
    )
    base_interval_s: float = Field(
        86_400.0, gt=0, description="Seconds between bases of a group that has changed."
    )
    journal_bytes_max: int = Field(
        4 * 1024**3,
        ge=0,
        description="Maximum bytes of journal that a node keeps for an archive that is behind. "
        "Beyond that, or near storage.reserve_bytes, the archive gets a gap and then a new base.",
    )
    behind_s_max: float = Field(
        300.0, gt=0, description="Health warns when the archive lags by more seconds than this."
    )
    verify_interval_s: float = Field(
        86_400.0,
        ge=0,
        description="Seconds between trial restores into a scratch folder; 0: only `quorepo backup "
        "verify` starts them.",
    )
    verify_repositories: int = Field(
        20, ge=0, description="Repositories in such a trial, chosen at random; 0: all."
    )
    lease_s: float = Field(
        0.0,
        ge=0,
        description="A node that has not reached the archive for this many seconds refuses writes, "
        "and `quorepo cluster take-over` waits as long. 0: writes continue without the archive.",
    )
