"""Recovery after a majority is permanently lost: one survivor starts a new cluster.

Reads the data directory of a stopped node: what a survivor knows, and what it cannot know.
cluster/backup/site/takeover.py then changes the directory. It writes the file `recovering` first
and removes it last, and no node starts while that file exists.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from google.protobuf.message import DecodeError
from prometheus_client import CollectorRegistry

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.disk.identity import NodeIdentity
from quorepo.cluster.disk.opening import NodeDisk, founding_configuration, open_disk
from quorepo.cluster.disk.stopped_disk import copy_without_packs
from quorepo.cluster.raft.entries import (
    decode_configuration,
    decode_entry,
    is_configuration,
)
from quorepo.cluster.raft.interface import Entry
from quorepo.cluster.state.generations import refuse_out_of_service
from quorepo.cluster.state.machine.schema.recovery import current_timeline
from quorepo.cluster.state.machine.shared_entries import commands_in
from quorepo.cluster.state.reader import StateReader
from quorepo.cluster.state.sums.checks import check_everything
from quorepo.cluster.wrong_disk import read_wrong_disk
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.layout import GroupLayout, fsync_dir, write_durably
from quorepo.storage.errors import DamagedState, FatalError, Rejected

_RECOVERING = "recovering"
_ACTOR = "recover:"
_READ_BYTES = 1024 * 1024


@dataclasses.dataclass(frozen=True, slots=True)
class Pending:
    """An entry of the log that this disk does not know to be committed."""

    index: int
    term: int
    time_ms: int
    what: str
    repository: str = ""  # its path, or its id when the path is not known
    refs: tuple[str, ...] = ()
    request_id: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class GroupSummary:
    """A summary of one Raft group's log and voters on a surviving node's disk."""

    group: int
    applied_index: int
    last_index: int
    last_term: int
    last_time_ms: int  # the leader's clock at the newest entry; what came later is not known
    voters: tuple[str, ...]  # nodes
    pending: tuple[Pending, ...]


@dataclasses.dataclass(frozen=True, slots=True)
class Survivor:
    """A summary of the data directory of a node that survived the loss of the majority."""

    data_dir: Path
    node: str
    replica_id: str
    cluster_id: str
    groups: tuple[GroupSummary, ...]
    repositories: tuple[tuple[str, int], ...]  # (path, revision counter)
    timeline: int
    others: tuple[tuple[str, str], ...]  # (replica id, peer address) of the other members
    peer_address: str = ""  # its own, as the members know it

    @property
    def access_as_of_ms(self) -> int:
        """The log time up to which this disk has the changes of users, grants and revocations."""
        return self.groups[0].last_time_ms  # of the directory

    @property
    def reach(self) -> tuple[tuple[int, int], ...]:
        """Returns (term, index) of the survivor's last log entry in each group (Raft 5.4.1)."""
        return tuple((g.last_term, g.last_index) for g in self.groups)


def furthest(survivors: Sequence[Survivor]) -> Survivor:
    """The survivor whose log goes furthest in every group. Raises Rejected when there is none."""
    best = max(survivors, key=lambda survivor: survivor.reach)
    for other in survivors:
        if other.cluster_id != best.cluster_id:
            raise Rejected(
                f"{other.data_dir} is of cluster {other.cluster_id}, {best.data_dir} of "
                f"{best.cluster_id}",
                unchanged=True,
                next_step="give the data directories of one cluster",
            )
        pairs = zip(other.reach, best.reach, strict=True)
        if any(theirs > ours for theirs, ours in pairs):
            raise Rejected(
                f"neither of {best.data_dir} and {other.data_dir} has the longest log of every "
                "group",
                unchanged=True,
                next_step="look at both with --dry-run, and give only the one to continue with",
            )
    return best


@contextlib.asynccontextmanager
async def _opened(
    data_dir: Path, groups: Sequence[int], scratch: Path | None
) -> AsyncIterator[NodeDisk]:
    """Opens and repairs the disk, or with `scratch` a copy of it in that folder.

    The copy stays for the next call, so each disk needs its own `scratch`.
    """
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(_refusing_damage(data_dir))
        for group in groups:
            refuse_out_of_service(GroupLayout(data_dir, group))

        metrics, opened = ClusterMetrics(CollectorRegistry()), data_dir
        if scratch is not None:
            opened = scratch / "disk"
            if not opened.exists():
                opened.mkdir(mode=0o700)
                copy_without_packs(data_dir, groups, opened)
        try:
            disk = await open_disk(opened, groups, DiskReserve(opened, 0), metrics, stack)
        except FatalError as error:
            text = str(error).replace(str(opened), str(data_dir))
            raise FatalError(text, exit_code=error.exit_code) from error
        yield disk


@contextlib.contextmanager
def _refusing_damage(data_dir: Path) -> Iterator[None]:
    try:
        yield
    except DamagedState as damage:
        raise Rejected(
            f"the state in {data_dir} is damaged, and a new cluster would keep that: "
            f"{damage.finding}",
            next_step="use another survivor, or restore the backup. Without either, copy the "
            "directory, and accept its possibly wrong refs and permissions with: "
            "quorepo node clear-disk-error --accept-state",
        ) from damage


def _identity(data_dir: Path) -> NodeIdentity:
    try:
        node = str(json.loads((data_dir / "node.json").read_bytes())["node"])
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise Rejected(
            f"{data_dir} is not the data directory of a node ({error})",
            unchanged=True,
            next_step="give the data directory of a survivor (node.data_dir)",
        ) from error
    identity = NodeIdentity.open(data_dir, node, start=False)
    wrong = read_wrong_disk(data_dir)
    if wrong is not None or not identity.formed:
        why = "belongs to no cluster yet" if wrong is None else f"was refused: {wrong.detail}"
        raise Rejected(f"the disk in {data_dir} {why}", unchanged=True)
    return identity


async def inspect_disk(
    data_dir: Path, groups: Sequence[int], scratch: Path | None = None
) -> Survivor:
    """Summarizes the logs, voters and repositories on a surviving node's disk. It opens the disk as
    a start does, so the node must be stopped. With a `scratch` folder, it writes only there.

    Raises Rejected, FatalError.
    """
    identity, begun = _identity(data_dir), Recovering.read(data_dir)
    if begun and begun.survivor:
        return begun.survivor  # the states may already be those of the new cluster
    async with _opened(data_dir, groups, scratch) as disk:
        for store in disk.stores.values():
            store.read("checking", check_everything)

        directory = StateReader(disk.layouts[groups[0]])
        try:
            summaries = tuple(_inspect_group(disk, identity, group, directory) for group in groups)
            repositories = _repositories(disk, groups, directory)
        finally:
            directory.close()
        timeline = max(s.read("reading", current_timeline) for s in disk.stores.values())
        replicas = (r for group in groups for r in _in_force(disk, identity, group).replicas)
        others = {r.replica_id: r.peer_address for r in replicas}
    own_address = others.pop(identity.replica_id, "")
    cluster_id = begun.former if begun else identity.cluster_id
    return Survivor(
        data_dir,
        identity.node,
        identity.replica_id,
        cluster_id,
        summaries,
        repositories,
        timeline,
        tuple(others.items()),
        own_address,
    )


async def copy_states(
    data_dir: Path, paths: Mapping[int, Path], scratch: Path | None = None
) -> dict[int, list[Entry]]:
    """Copies each group's state to its path, in a new folder. Returns the entries that follow."""
    tails = {}
    async with _opened(data_dir, list(paths), scratch) as disk:
        for group, path in paths.items():
            path.parent.mkdir()
            start = disk.stores[group].copy_to(path).applied_index + 1
            tails[group] = [decode_entry(group, *one) for one in _entries(disk, group, start)]
    return tails


def _repositories(
    disk: NodeDisk, groups: Sequence[int], directory: StateReader
) -> tuple[tuple[str, int], ...]:
    found = []
    for group in groups[1:]:
        reader, after = StateReader(disk.layouts[group]), ""
        try:
            while rows := reader.repositories(after):
                after = rows[-1].repository_id
                found += [
                    (_path(directory, row.repository_id), row.counter)
                    for row in rows
                    if not row.deleted
                ]
        finally:
            reader.close()
    return tuple(sorted(found))


def _path(directory: StateReader, repository_id: str) -> str:
    rows = directory.paths_of(repository_id)
    return rows[0].path if rows else repository_id


def _inspect_group(
    disk: NodeDisk, identity: NodeIdentity, group: int, directory: StateReader
) -> GroupSummary:
    store, journal = disk.stores[group], disk.journal
    last_index = journal.last_index(group)
    pending, last_time_ms = [], store.log_time_ms
    for index, term, data in _entries(disk, group, store.applied_index + 1):
        entry = decode_entry(group, index, term, data)
        # An older program's interrupted recovery says nothing about the age of this disk.
        if not (is_configuration(data) and decode_configuration(data).actor.startswith(_ACTOR)):
            last_time_ms = max(last_time_ms, entry.time_ms)
        if entry.kind == "command":
            pending += _pending(index, term, entry.time_ms, entry.data, directory)
        elif entry.kind == "configuration":
            pending.append(Pending(index, term, entry.time_ms, "change of the members"))
    configuration = _in_force(disk, identity, group)
    return GroupSummary(
        group,
        store.applied_index,
        last_index,
        journal.term_at(group, last_index) or 0,
        last_time_ms,
        tuple(sorted(r.node for r in configuration.replicas if r.votes)),
        tuple(pending),
    )


def _entries(disk: NodeDisk, group: int, start: int) -> list[tuple[int, int, bytes]]:
    journal, found = disk.journal, []
    index, stop = max(start, journal.first_index(group), 1), journal.last_index(group) + 1
    while index < stop:
        for data, at, term in journal.read(group, index, stop, _READ_BYTES):
            found.append((at, term, data))
            index = at + 1
    return found


def _pending(
    index: int, term: int, time_ms: int, payload: bytes, directory: StateReader
) -> list[Pending]:
    """Describes each command in a log entry, because each has its own client."""
    try:
        command = log_pb2.Command.FromString(payload)
    except DecodeError:
        return [Pending(index, term, time_ms, "not readable")]
    return [_described(index, term, time_ms, one, directory) for one in commands_in(command)]


def _described(
    index: int, term: int, time_ms: int, command: log_pb2.Command, directory: StateReader
) -> Pending:
    kind = command.WhichOneof("kind") or "nothing"
    repository_id = getattr(getattr(command, kind, None), "repository_id", "")
    refs = tuple(
        update.name.decode("utf-8", "replace") for update in command.transaction.ref_updates
    )
    return Pending(
        index,
        term,
        time_ms,
        kind.replace("_", " "),
        _path(directory, repository_id) if repository_id else "",
        refs,
        command.request_id.hex(),
    )


def _in_force(disk: NodeDisk, identity: NodeIdentity, group: int) -> log_pb2.Configuration:
    applied = disk.stores[group].configuration
    found = founding_configuration(identity)
    if applied is not None:
        found = log_pb2.Configuration.FromString(applied)
    for _, _, data in _entries(disk, group, disk.stores[group].applied_index + 1):
        if is_configuration(data):
            found = decode_configuration(data)
    return found


@dataclasses.dataclass(slots=True)
class Recovering:
    """The progress of a cluster recovery, saved in the file `recovering` so that it can resume."""

    cluster_id: str
    former: str
    timeline: int = 0
    survivor: Survivor | None = None  # as it was before the first run
    report: dict[str, Any] | None = None  # set once the new states are prepared

    @classmethod
    def read(cls, data_dir: Path) -> Recovering | None:
        path = data_dir / _RECOVERING
        try:
            stored = json.loads(path.read_bytes())
            if "survivor" in stored:
                stored["survivor"] = _stored_survivor(stored["survivor"], data_dir)
            return cls(**stored)
        except FileNotFoundError:
            return None
        except (ValueError, KeyError, TypeError) as error:
            raise Rejected(f"{path} is damaged ({error})", unchanged=True) from error

    def save(self, data_dir: Path) -> None:
        text = json.dumps(dataclasses.asdict(self), default=str)
        write_durably(data_dir / _RECOVERING, f"{text}\n".encode())

    @staticmethod
    def remove(data_dir: Path) -> None:
        (data_dir / _RECOVERING).unlink()
        fsync_dir(data_dir)


def _stored_survivor(stored: dict[str, Any], data_dir: Path) -> Survivor:
    for group in stored["groups"]:
        group["pending"] = tuple(Pending(**one) for one in group["pending"])
    stored.update(data_dir=data_dir, groups=tuple(GroupSummary(**one) for one in stored["groups"]))
    return Survivor(**stored)


def refuse_unfinished(data_dir: Path) -> None:
    """Raises FatalError (EXIT_CONFIG) if a recovery is unfinished. Called before a node starts."""
    if (data_dir / _RECOVERING).exists():
        raise FatalError(
            f"a recovery of {data_dir} was started but did not finish; run quorepo cluster recover "
            "again (or take-over, if that began it), with the same configuration",
            exit_code=FatalError.EXIT_CONFIG,
        )
