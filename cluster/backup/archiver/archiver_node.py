"""The archiver's view of its own node: the core's log, the states and the packs on the disk.

Every method blocks, and any thread may call it.
"""

import contextlib
import secrets
import shutil
import sqlite3
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, cast

import grpc

from quorepo.cluster.backup.archive.core_feed import BASES
from quorepo.cluster.members.safeguards import strictest
from quorepo.cluster.raft.interface import Entry, EntryKind
from quorepo.cluster.repair.record import read_record
from quorepo.cluster.state.database import (
    begin_reading,
    connect_reader,
    copy_checked,
    finding_damage,
)
from quorepo.cluster.state.generations import current_generation, refuse_out_of_service, state_path
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.machine.commands import COMMAND_VERSION
from quorepo.cluster.state.sums.head import Trust, read_head
from quorepo.internal.v1 import archive_pb2, archiver_pb2, core_pb2, core_pb2_grpc, log_pb2
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.layout import GroupLayout, pack_copies
from quorepo.storage.disk.lfs_files import lfs_oid
from quorepo.storage.errors import Unavailable

_CALL_TIMEOUT_S = 30.0
_READ_INDEX_TIMEOUT_MS = 5000
_PROPOSE_TIMEOUT_MS = 10_000
_BUSY_TIMEOUT_S = 5.0


class CoreUnavailable(Unavailable):
    """Raised when the archiver must wait for the node's core (Raft) process.

    For example, the core is not running, or a group has no leader. The health check already reports
    those problems, so the archiver does not report them again.
    """


class OwnNode:
    """The archiver's client for its own node's core and disk. It survives restarts of the core."""

    def __init__(self, socket_path: Path, data_dir: Path, space: DiskReserve) -> None:
        options = [
            ("grpc.initial_reconnect_backoff_ms", 100),
            ("grpc.max_reconnect_backoff_ms", 500),
            ("grpc.max_receive_message_length", -1),
        ]
        self._stub = core_pb2_grpc.CoreStub(grpc.insecure_channel(f"unix:{socket_path}", options))
        self._data_dir, self._space = data_dir, space
        self._scratch = data_dir / BASES

    def wait(self, timeout_s: float) -> archiver_pb2.CoreBackup:
        """Returns the core's backup status after `timeout_s`, or sooner for a new request."""
        request = archiver_pb2.AwaitBackupRequest(timeout_ms=int(timeout_s * 1000))
        return _call(self._stub.AwaitBackup, request)

    def report(self, report: archiver_pb2.ArchiverReport) -> None:
        """Sends the backup's progress and problems to the core."""
        _call(self._stub.ReportBackup, report)

    def report_tier(self, report: archiver_pb2.TierReport) -> None:
        """Sends the archiver's report on the tier's uploads and problems to the core."""
        _call(self._stub.ReportTier, report)

    def status(self, *, with_peers: bool = False) -> core_pb2.CoreStatus:
        """Asks the core for this node's status, optionally merged with those of its peers."""
        request = core_pb2.CoreStatusRequest(this_node_only=not with_peers)
        return _call(self._stub.GetStatus, request)

    def safeguards(self) -> archive_pb2.Safeguards | None:
        """Returns the members' strictest settings for hidden refs and retention; None until the
        core knows them.
        """
        known = self.status().safeguards
        return strictest(known.members.values()) if known.members and not known.incomplete else None

    def load(self, group: int, repository_id: str, digest: bytes) -> None:
        """Asks the core to load a file from the tier or a peer, and waits.

        It may not find the file.
        """
        request = core_pb2.LoadRequest(group=group, repository_id=repository_id)
        if oid := lfs_oid(digest):
            request.lfs_oids.append(oid)
        answer = core_pb2.LoadResponse()
        while not (answer.lease_ms or answer.problem):
            answer = _call(self._stub.Load, request)

    def propose(self, group: int, command: log_pb2.Command) -> log_pb2.Result:
        """Proposes an idempotent command to a group's Raft log through the core, and returns its
        result.

        Raises CoreUnavailable unless it was applied.
        """
        command.version, command.request_id = COMMAND_VERSION, secrets.token_bytes(16)
        command.first_seen_ms, command.actor = time.time_ns() // 1_000_000, "archiver"
        request = core_pb2.ProposeRequest(
            group=group, encoded_command=command.SerializeToString(), timeout_ms=_PROPOSE_TIMEOUT_MS
        )
        answer = _call(self._stub.Propose, request)
        if answer.outcome != core_pb2.OUTCOME_APPLIED:
            raise CoreUnavailable(answer.reason)
        return answer.result

    def read_index(self, group: int) -> int:
        """Returns an applied index that includes everything acknowledged before this call."""
        request = core_pb2.CoreReadIndexRequest(groups=[group], timeout_ms=_READ_INDEX_TIMEOUT_MS)
        return _call(self._stub.ReadIndex, request).positions[0].index

    def entries(self, group: int, first: int, last: int) -> list[Entry] | None:
        """Reads the applied log entries from index `first` to `last` from the core, but no more
        than fit into one segment of the archive.

        None: the journal no longer has `first`.
        """
        request = archiver_pb2.ReadAppliedRequest(group=group, first_index=first, last_index=last)
        answer = _call(self._stub.ReadApplied, request)
        if answer.gone:
            return None
        if not answer.entries:
            raise CoreUnavailable(f"entry {first} of group {group} is not applied yet")
        return [
            Entry(group, index, one.term, one.time_ms, cast(EntryKind, one.kind), one.data)
            for index, one in enumerate(answer.entries, first)
        ]

    def read[T](self, group: int, function: Callable[[sqlite3.Connection], T]) -> T:
        """Calls `function` with a read-only connection to the group's state; returns its result.

        Raises DamagedState.
        """
        layout = GroupLayout(self._data_dir, group)
        refuse_out_of_service(layout)

        path = state_path(layout, current_generation(layout) or 1)
        with (
            finding_damage(layout.state_dir),
            contextlib.closing(connect_reader(path, _BUSY_TIMEOUT_S)) as state,
        ):
            begin_reading(state)
            return function(state)

    def replaced_index(self, group: int) -> int:
        """Returns the log index up to which archived snapshots are outdated, because the state was
        salvaged or repaired.

        It is 0 until the voters have confirmed the state.
        """
        index = read_record(GroupLayout(self._data_dir, group)).base_after
        head = self.read(group, read_head) if index else None
        return index if head is not None and head.trust == Trust.CONFIRMED else 0

    def clear_scratch(self) -> None:
        """Removes the archiver's scratch folder, where a killed archiver may have left copies of
        the states.
        """
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(self._scratch)

    @contextlib.contextmanager
    def scratch(self, group: int) -> Iterator[Path]:
        """Creates an empty temporary folder for backing up one group, and deletes it after the
        `with` block.

        Only one thread per group may use it at a time.

        The sweep waits while it exists, so make it before copying the state.
        """
        self._scratch.mkdir(mode=0o700, exist_ok=True)
        folder = self._scratch / str(group)
        try:
            folder.mkdir(mode=0o700)
            yield folder
        finally:
            shutil.rmtree(folder)

    def copy_state(self, group: int, target: Path) -> int:
        """Copies the group's state to `target`, and returns the copy's applied index. Raises
        DamagedState, and StorageFull rather than use the disk's reserve."""

        def copy(state: sqlite3.Connection) -> None:
            query = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
            size_bytes = state.execute(query).fetchone()[0]
            self._space.check_new(2 * size_bytes)  # a base also makes two catalogs
            state.rollback()
            copy_checked(state, target)

        self.read(group, copy)
        with contextlib.closing(connect_reader(target, _BUSY_TIMEOUT_S)) as copied:
            return load_position(copied).applied_index

    def places(self, group: int, repository_id: str, digest: bytes) -> Iterator[Sequence[Path]]:
        """Yields the paths where an LFS file, or a pack and its index, may be. Apply may be moving
        the pack and index meanwhile, so they can be in different folders."""
        layout = GroupLayout(self._data_dir, group)
        if oid := lfs_oid(digest):
            yield [layout.lfs_path(oid)]
            return
        known = [
            layout.pack_paths(repository_id, digest),
            *layout.pack_paths_elsewhere(repository_id, digest),
        ]
        yield from known
        yield from ((pack, index) for pack, _ in known for _, index in known)
        yield from pack_copies(layout, digest)


def _call[T](method: Callable[..., T], request: Any) -> T:
    try:
        return method(request, timeout=_CALL_TIMEOUT_S)
    except grpc.RpcError as error:
        raise CoreUnavailable(f"the core does not answer: {error.details()}") from error
