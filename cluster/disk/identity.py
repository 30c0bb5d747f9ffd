"""This node's identity: `node.json`.

A disk has an id of its own, made when the data directory is first used; `<node>@<disk id>` is the
replica id that stands in the Raft configurations. A node that lost its disk therefore never votes
under the id that it voted under before: an emptied directory is another replica, and the cluster
can tell.
"""

import base64
import dataclasses
import json
import secrets
from pathlib import Path

from google.protobuf.message import DecodeError

from quorepo.cluster.disk.boots import Boot, begin_boot
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.checked_json import (
    decode_checked,
    encode_checked,
    has_checksum,
    refuse_newer_format,
)
from quorepo.storage.disk.layout import write_durably
from quorepo.storage.disk.presence import exists, is_dir
from quorepo.storage.empty_disk_advice import advice_to_empty
from quorepo.storage.errors import FatalError

# Increased when a data directory written by this version can't be read by the previous version.
FORMAT_VERSION = 1
RESTORING = "restoring"  # a file in the data directory; see cluster/backup/restore/target_disk.py
RESTORED = "restored"
_NOT_STARTED = Boot(0, b"")


@dataclasses.dataclass(frozen=True, slots=True)
class NodeIdentity:
    """A node's name, replica id and cluster id, as stored in `node.json`.

    `cluster_id` is empty until the node belongs to a cluster.
    """

    node: str
    replica_id: str
    boot: Boot
    cluster_id: str = ""
    founding: log_pb2.Configuration | None = None

    @property
    def formed(self) -> bool:
        """Whether this node already belongs to a cluster."""
        return bool(self.cluster_id)

    @classmethod
    def new(cls, node: str) -> NodeIdentity:
        """Creates an identity with a random replica id and no cluster yet; the caller saves it."""
        return cls(node, f"{node}@{secrets.token_hex(4)}", _NOT_STARTED)

    @classmethod
    def open(cls, data_dir: Path, node: str, *, start: bool = True) -> NodeIdentity:
        """Reads `node.json`, or creates it in an empty directory, and records this startup.

        Without `start` the directory is only looked at: nothing is written.

        Raises FatalError (EXIT_CONFIG) when the directory is another node's, newer or unreadable.
        """
        if exists(data_dir / RESTORING):
            raise FatalError(
                f"a restore into {data_dir} was started but did not finish; run the same quorepo "
                "restore again; or, to give it up, "
                + advice_to_empty(is_damaged=True, needs_majority=False),
                exit_code=FatalError.EXIT_CONFIG,
            )
        path = data_dir / "node.json"
        try:
            raw = path.read_bytes()
        except FileNotFoundError:
            _refuse_state_without_identity(data_dir)
            identity = cls.new(node)
            if not start:
                return identity
            identity.save(data_dir)
            return identity._started(data_dir, new=True)
        try:
            stored = decode_checked(raw)
            version = int(stored["format_version"])
            identity = cls(
                node=str(stored["node"]),
                replica_id=str(stored["replica_id"]),
                boot=_NOT_STARTED,
                cluster_id=str(stored["cluster_id"]),
                founding=_decode_configuration(stored["founding"]),
            )
        except (ValueError, KeyError, TypeError, DecodeError) as error:
            raise FatalError(
                f"{path} is damaged ({error})",
                unchanged=True,
                next_step="restore the file from a backup; or, to rejoin as a new replica, "
                f"{advice_to_empty(is_damaged=True)}",
                exit_code=FatalError.EXIT_CONFIG,
            ) from error
        refuse_newer_format(data_dir, version, FORMAT_VERSION)
        if identity.node != node:
            raise FatalError(
                f"{data_dir} belongs to node {identity.node!r}, but the configuration says "
                f"{node!r}",
                unchanged=True,
                next_step="check the mounts, or correct node.name or node.data_dir",
                exit_code=FatalError.EXIT_CONFIG,
            )
        if not start:
            return identity

        identity = identity._started(data_dir)
        if not has_checksum(raw):  # an older release has written it
            identity.save(data_dir)
        return identity

    def _started(self, data_dir: Path, *, new: bool = False) -> NodeIdentity:
        """Records one more start durably, and returns this identity with the new boot record."""
        return dataclasses.replace(self, boot=begin_boot(data_dir, self.replica_id, new=new))

    def joined(self, cluster_id: str, founding: log_pb2.Configuration) -> NodeIdentity:
        """Returns this identity as a member of a cluster; the caller saves it."""
        return dataclasses.replace(self, cluster_id=cluster_id, founding=founding)

    def save(self, data_dir: Path) -> None:
        """Writes `node.json` durably."""
        founding = "" if self.founding is None else _encode_configuration(self.founding)
        content = {
            "format_version": FORMAT_VERSION,
            "node": self.node,
            "replica_id": self.replica_id,
            "cluster_id": self.cluster_id,
            "founding": founding,
        }
        write_durably(data_dir / "node.json", encode_checked(content, indent=2))


def stored_node_name(data_dir: Path) -> str:
    """Returns the node name stored in `node.json`; empty if the file is unreadable.
    `NodeIdentity.open` reports that error.
    """
    try:
        return str(decode_checked((data_dir / "node.json").read_bytes())["node"])
    except OSError, ValueError, KeyError, TypeError:
        return ""


def restored_voters(data_dir: Path) -> int:
    """Returns how many voters the cluster had that this directory was restored from; 0 if it was
    not restored.
    """
    try:
        return int(json.loads((data_dir / RESTORED).read_bytes())["report"].get("voters", 1))
    except OSError, ValueError, KeyError:  # only advice depends on it
        return 0


def _encode_configuration(configuration: log_pb2.Configuration) -> str:
    return base64.b64encode(configuration.SerializeToString(deterministic=True)).decode()


def _decode_configuration(text: str) -> log_pb2.Configuration | None:
    if not text:
        return None
    return log_pb2.Configuration.FromString(base64.b64decode(text, validate=True))


def _refuse_state_without_identity(data_dir: Path) -> None:
    """Raises FatalError for data without `node.json`: that disk is half restored, not new."""
    for name in ("journal", "groups"):
        folder = data_dir / name
        if is_dir(folder) and any(folder.iterdir()):
            raise FatalError(
                f"{folder} exists, but {data_dir}/node.json does not",
                unchanged=True,
                next_step="restore node.json; or, to rejoin as a new replica, "
                f"{advice_to_empty(is_damaged=True)}",
                exit_code=FatalError.EXIT_CONFIG,
            )
