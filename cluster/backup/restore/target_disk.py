"""The data directory that a whole restore fills.

restoring       the attempt; written before the first pack, and no node starts while it exists
restore.tmp/    scratch states and fetched packs
restored        the same file after the last step
"""

import contextlib
import dataclasses
import json
import shutil
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from quorepo.cluster.disk.identity import RESTORED, RESTORING, NodeIdentity
from quorepo.cluster.disk.stopped_disk import locking_data_dir
from quorepo.cluster.members.formation import voter
from quorepo.cluster.raft.durable import DirectoryLock
from quorepo.cluster.raft.entries import is_command, payload_of
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.state.database import begin_reading, connect_untouched
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.layout import fsync_dir, write_durably
from quorepo.storage.disk.presence import exists, matching
from quorepo.storage.empty_disk_advice import EXPORT_THEN_EMPTY, advice_to_empty
from quorepo.storage.errors import Rejected, Unavailable
from quorepo.storage.failpoints import failpoint

_WAIT_S = 0.5
_OLD_FOLDERS = ("groups", "journal", "votes", "schedules")
_OLD_FILES = (
    "node.json",
    "boots.json",
    "known-disks.json",
    "wrong-disk",
    "recovering",
    "clock-seen",
    "safeguards.json",
    "directory-seen",
    "majority-seen",
)
_DATA_KINDS = ("reserve_path", "create_repository", "transaction", "shared_entry")


@dataclasses.dataclass(slots=True)
class Attempt:
    """The record of a restore in progress, such as its restore point and new timeline number, saved
    so that a rerun with the same arguments resumes it.
    """

    asked: str
    at_ms: int
    number: int  # of the new timeline
    clusters: list[str]  # the ids that this directory has had; the new cluster's id is the last
    report: dict[str, Any] | None = None  # set once everything is installed


@dataclasses.dataclass(frozen=True, slots=True)
class TargetDisk:
    """The data directory that a whole-cluster restore fills.

    `marker` is the file beside the certificates that names the cluster, if there is one.
    """

    data_dir: Path
    node: str
    peer_address: str
    marker: Path | None = None

    @property
    def scratch(self) -> Path:
        """The folder for the restore's temporary files, inside the data directory."""
        return self.data_dir / "restore.tmp"

    @contextlib.contextmanager
    def locked(self, *, create: bool) -> Iterator[None]:
        """Locks the data directory. Raises Rejected if a node or another restore runs there."""
        with contextlib.ExitStack() as stack:
            if create:
                self.data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
            try:
                if create:
                    stack.callback(DirectoryLock(self.data_dir / "lock", _WAIT_S).release)
                else:
                    stack.enter_context(locking_data_dir(self.data_dir))
            except (Unavailable, Rejected) as error:
                raise Rejected(
                    f"a node or another restore runs on {self.data_dir}",
                    unchanged=True,
                    next_step=f"to restore everything: stop all nodes; here, {EXPORT_THEN_EMPTY}; "
                    "run this again. To restore into the running cluster: add --repository PATH "
                    "or --below PATH",
                ) from error
            yield

    def attempt(self, asked: str) -> Attempt | None:
        """Returns the restore to resume in this data directory: an unfinished one, or a finished
        one with the same arguments (`asked`) whose node never started.
        """
        if unfinished := self._read(RESTORING):
            return unfinished
        is_unused = self.cluster_id() and not exists(self.data_dir / "boots.json")
        finished = self._read(RESTORED) if is_unused else None
        return finished if finished and finished.asked == asked else None

    def _read(self, name: str) -> Attempt | None:
        try:
            return Attempt(**json.loads((self.data_dir / name).read_bytes()))
        except FileNotFoundError:
            return None
        except (ValueError, TypeError) as error:
            raise Rejected(
                f"{self.data_dir / name} is damaged ({error})",
                unchanged=True,
                next_step=advice_to_empty(is_damaged=True, needs_majority=False)
                + ", and run this again",
            ) from error

    def save(self, attempt: Attempt) -> None:
        """Durably records a restore in progress in the data directory, so that a rerun can resume
        it.
        """
        write_durably(self.data_dir / RESTORING, json.dumps(dataclasses.asdict(attempt)).encode())

    def cluster_id(self) -> str:
        """Returns the id of the data directory's cluster; empty if it belongs to none."""
        if not exists(self.data_dir / "node.json"):
            return ""
        return NodeIdentity.open(self.data_dir, self.node, start=False).cluster_id

    def refuse_data(self, groups: tuple[int, ...], *, may_write: bool) -> None:
        """Raises Rejected if the data directory to restore into already holds a repository or a
        user.
        """
        if (
            any(matching(self.data_dir, "groups/*/*/*.git"))
            or any(map(_state_has_data, matching(self.data_dir, "groups/*/state.*.sqlite3")))
            or (may_write and self._journal_has_data(groups))  # opening a journal writes
        ):
            raise Rejected(
                f"{self.data_dir} holds repositories or users",
                unchanged=True,
                next_step=f"choose another node.data_dir, or {advice_to_empty()}; run this again",
            )

    def _journal_has_data(self, groups: tuple[int, ...]) -> bool:
        if not exists(self.data_dir / "journal"):
            return False
        with contextlib.closing(Journal.open(self.data_dir / "journal")) as journal:
            commands = (
                log_pb2.Command.FromString(payload_of(data))
                for group in groups
                for index in range(
                    max(1, journal.first_index(group)), journal.last_index(group) + 1
                )
                for data, _, _ in journal.read(group, index, index + 1, 1)
                if is_command(data)
            )
            return any(
                one.WhichOneof("kind") in _DATA_KINDS or one.change_access.HasField("add_user")
                for one in commands
            )

    def bootstrap(self, cluster_id: str) -> log_pb2.Configuration:
        """Resets the data directory to a new replica without a state, as the only voter of the new
        cluster.
        """
        for name in _OLD_FOLDERS:
            if exists(self.data_dir / name):
                shutil.rmtree(self.data_dir / name)
        for name in _OLD_FILES:
            (self.data_dir / name).unlink(missing_ok=True)
        identity = NodeIdentity.new(self.node)
        me = voter(self.node, identity.replica_id, self.peer_address)
        founding = log_pb2.Configuration(replicas=[me])
        identity.joined(cluster_id, founding).save(self.data_dir)
        if self.marker is not None:
            self.marker.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_durably(self.marker, f"{cluster_id}\n".encode())
        return founding

    def drop_unused_scratch(self) -> None:
        """Removes the scratch folder, unless an unfinished restore needs the packs in it."""
        if exists(self.scratch) and not exists(self.data_dir / RESTORING):
            shutil.rmtree(self.scratch)

    def finish(self, attempt: Attempt) -> None:
        """Removes the scratch folder and marks the restore as finished, so the node can start."""
        self.save(attempt)
        if exists(self.scratch):
            shutil.rmtree(self.scratch)
        failpoint("restore.before_end")
        (self.data_dir / RESTORING).replace(self.data_dir / RESTORED)
        fsync_dir(self.data_dir)


def _state_has_data(path: Path) -> bool:
    try:
        with contextlib.closing(connect_untouched(path)) as state:
            begin_reading(state)
            tables = ("repositories", "paths", "users")
            return any(state.execute(f"SELECT 1 FROM {one}").fetchone() for one in tables)  # noqa: S608
    except sqlite3.DatabaseError:
        return True  # a damaged state may hold anything
