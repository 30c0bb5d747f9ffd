"""Marks a data directory that the cluster has refused, with the file `wrong-disk`.

The file is written once a peer has recognised that this disk is not the disk that the cluster
counts on: an old copy, a second copy, or a disk that lost what it had acknowledged. From then on
the node starts without its groups: it votes, acknowledges and serves nothing, and says so. The file
stays until the data directory is emptied or recovered.
"""

import dataclasses
import json
import time
from pathlib import Path

from quorepo.storage.disk.layout import write_durably
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import FatalError, Unavailable

FILE_NAME = "wrong-disk"
SNAPSHOTS_GUIDE = '"Machines restored from snapshots" in docs/recovery.md'
AFTER_SNAPSHOTS = (
    "If all machines were restored from snapshots, a refused disk may have the newest pushes: stop "
    f"all nodes, and follow {SNAPSHOTS_GUIDE}"
)
OTHER_LOG = "its disk has acknowledged writes that the leader lacks"
REVERTED = "its machine went back in time, as after a revert to a snapshot"


@dataclasses.dataclass(frozen=True, slots=True)
class WrongDisk:
    """The record of why the cluster refused this node's disk, for example as a stale copy.

    `reason` is a short code (`peer/known_disks.py`). `told_by` is the node that refused it. The
    field names are the keys in the file.
    """

    reason: str
    detail: str
    told_by: str
    time_ms: int

    @property
    def is_older_copy(self) -> bool:
        """Whether the disk is intact, but from another point in time than the other nodes' disks.

        A recovery may use it, unlike a disk with a wrong state, or a second copy of one that runs.
        """
        return self.reason in ("older-start", "other-history", "forgotten", "other-log", "reverted")

    def text(self, node: str) -> str:
        """Returns a message that says what happened and what to do."""
        return f"{self.detail} (said by {self.told_by}); {next_step(node)}"


def next_step(node: str) -> str:
    """Returns the advice about a refused disk that is safe whether or not a majority works.

    Without a majority, this disk may have the newest pushes. So only health advises emptying it.
    """
    return (
        f"keep this disk, and check the mounts on {node}; quorepo cluster health on another node "
        f"says what to do next. {AFTER_SNAPSHOTS}"
    )


def record_wrong_disk(data_dir: Path, reason: str, detail: str, told_by: str) -> None:
    """Records durably that this disk was refused, and why. An existing record is kept."""
    if exists(data_dir / FILE_NAME):
        return
    found = WrongDisk(reason, detail, told_by, time.time_ns() // 1_000_000)
    content = json.dumps(dataclasses.asdict(found), indent=2) + "\n"
    write_durably(data_dir / FILE_NAME, content.encode())


def read_wrong_disk(data_dir: Path) -> WrongDisk | None:
    """Returns why this disk was refused, or None. Even a damaged file counts as a refusal."""
    try:
        raw = (data_dir / FILE_NAME).read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise FatalError(
            f"cannot read {data_dir / FILE_NAME}: {error}",
            unchanged=True,
            next_step="look at the disk",
            exit_code=FatalError.EXIT_IO_ERROR,
        ) from error
    try:
        stored = json.loads(raw)
        return WrongDisk(
            str(stored["reason"]),
            str(stored["detail"]),
            str(stored["told_by"]),
            int(stored["time_ms"]),
        )
    except ValueError, KeyError, TypeError:
        return WrongDisk("unknown", "this disk was refused, and the record of it is damaged", "", 0)


def refuse_wrong_disk(data_dir: Path) -> None:
    """Raises an error if the cluster has refused this disk. It costs one `stat`.

    Every process calls it before it reads for a client.

    Raises Unavailable.
    """
    if exists(f"{data_dir}/{FILE_NAME}"):
        raise Unavailable(
            "this node is out of service: its disk does not match what the cluster knows of it",
            next_step="ask another node; quorepo status says why",
        )
