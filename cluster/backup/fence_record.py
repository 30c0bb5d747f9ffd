"""Persists, in `standing.json`, this cluster's backup timeline and whether another cluster has
taken over from it.
"""

import dataclasses
from pathlib import Path

from quorepo.storage.disk.checked_json import decode_checked, encode_checked
from quorepo.storage.disk.layout import write_durably
from quorepo.storage.errors import FatalError, Unavailable

REHEARSAL_FILE = "rehearsal"  # in the data directory of a node that must send nothing
_FILE = "standing.json"


def superseded_text(timeline: int) -> str:
    """Returns the error message of a cluster from which another has taken over."""
    return (
        f"this cluster was superseded by timeline {timeline} of its archive, and refuses reads "
        "and writes"
    )


def superseded_error(timeline: int) -> Unavailable:
    """Returns the refusal that the clients of a superseded cluster get."""
    return Unavailable(
        superseded_text(timeline),
        next_step="use the new cluster: ask the operator for its URL, and set it with git remote "
        "set-url; quorepo cluster health has the operator's steps",
    )


@dataclasses.dataclass(frozen=True, slots=True)
class FenceRecord:
    """A node's saved record of its backup timeline, and of whether another cluster took over.

    The record is valid for only one cluster id. A recovery changes that id, so a recovered node
    ignores its old record.
    """

    cluster_id: str
    location: str = ""  # of the archive in which the node saw the record of `timeline`
    timeline: int = 0
    superseded_by: int = 0  # a later timeline; final
    is_encrypted: bool = False  # that archive; 0.14.0 did not record it

    @classmethod
    def read(cls, data_dir: Path, cluster_id: str) -> FenceRecord:
        """Reads from the data directory which backup timeline this cluster writes, and whether it
        is superseded; returns a blank record if none is saved for it.

        Raises FatalError (EXIT_CONFIG).
        """
        found = cls._load(data_dir)
        return found if found and found.cluster_id == cluster_id else cls(cluster_id)

    @classmethod
    def had_unencrypted_archive(cls, data_dir: Path) -> bool:
        """Returns whether the backup archive that this node last used was unencrypted, even if the
        node had another cluster id then.
        """
        try:
            found = cls._load(data_dir)
        except FatalError, OSError:  # the core reports the damage, and it proves no consent
            return False
        return found is not None and not found.is_encrypted

    @staticmethod
    def archive_locations(data_dir: Path) -> set[str]:
        """Returns every location at which this node has seen its cluster's archive, even if the
        node had another cluster id then.
        """
        try:
            stored = decode_checked((data_dir / _FILE).read_bytes())
            return {stored["location"], *stored.get("locations", ())} - {""}
        except OSError, ValueError, KeyError, TypeError:  # `read` reports all but an absence
            return set()

    @classmethod
    def _load(cls, data_dir: Path) -> FenceRecord | None:
        try:
            stored = decode_checked((data_dir / _FILE).read_bytes())
            stored.setdefault("is_encrypted", False)
            return cls(**{field.name: stored[field.name] for field in dataclasses.fields(cls)})
        except FileNotFoundError:
            return None
        except (ValueError, KeyError, TypeError) as error:
            raise FatalError(
                f"{data_dir / _FILE} is damaged ({error}); remove it, and the node asks the "
                "archive again whether its cluster was superseded",
                exit_code=FatalError.EXIT_CONFIG,
            ) from error

    def save(self, data_dir: Path) -> None:
        """Writes this record durably to `standing.json` in the data directory."""
        stored = dataclasses.asdict(self) | {"locations": sorted(self.archive_locations(data_dir))}
        write_durably(data_dir / _FILE, encode_checked(stored))
