"""Recovery after a majority is permanently lost: one surviving node starts a new cluster.

Reads the data directory of a stopped node: what a survivor knows, and what it cannot know.
cluster/backup/site/takeover.py then changes the directory. It writes the file `recovering` first
and removes it last, and no node starts while that file exists.
"""

import contextlib
import dataclasses
import json
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from prometheus_client import CollectorRegistry

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.disk.identity import NodeIdentity
from quorepo.cluster.disk.opening import NodeDisk, founding_configuration, open_disk
from quorepo.cluster.disk.pending import PathOf, PendingChange, describe
from quorepo.cluster.disk.stopped_disk import copy_without_packs
from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.members.histories import EntryStamp, LogSummary
from quorepo.cluster.raft.entries import (
    decode_configuration,
    decode_entry,
    is_configuration,
)
from quorepo.cluster.raft.interface import Entry
from quorepo.cluster.state.generations import refuse_out_of_service
from quorepo.cluster.state.machine.schema.recovery import current_timeline
from quorepo.cluster.state.sums.checks import check_everything
from quorepo.cluster.wrong_disk import read_wrong_disk
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.layout import GroupLayout, fsync_dir, write_durably
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import DamagedState, FatalError, Rejected

_RECOVERING = "recovering"
_ACTOR = "recover:"
_READ_BYTES = 1024 * 1024


@dataclasses.dataclass(frozen=True, slots=True)
class GroupSummary:
    """A summary of one Raft group's log and voters on a surviving node's disk."""

    group: int
    applied_index: int
    last_index: int
    last_term: int
    last_time_ms: int  # the leader's clock at the newest entry; what came later is not known
    voters: tuple[str, ...]  # nodes
    pending: tuple[PendingChange, ...]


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
    members: tuple[str, ...] = ()  # the replica ids in the applied and all later configurations
    refused: str = ""  # why its peers refused this disk as an older copy; empty: they did not
    # By group. They are large, and not saved with the progress of a recovery.
    trails: Mapping[int, LogSummary] = dataclasses.field(default_factory=dict, repr=False)

    @property
    def access_as_of_ms(self) -> int:
        """The log time up to which this disk has the changes of users, grants and revocations."""
        return self.groups[0].last_time_ms  # of the directory

    @property
    def reach(self) -> tuple[tuple[int, int], ...]:
        """Returns (term, index) of the last log entry of each group on this surviving node's disk
        (Raft 5.4.1).
        """
        return tuple((g.last_term, g.last_index) for g in self.groups)


def require_one_cluster(survivors: Sequence[Survivor]) -> None:
    """Raises Rejected if the surviving nodes' data directories belong to different clusters."""
    first = survivors[0]
    for other in survivors:
        if other.cluster_id != first.cluster_id:
            raise Rejected(
                f"{other.data_dir} is of cluster {other.cluster_id}, {first.data_dir} of "
                f"{first.cluster_id}",
                unchanged=True,
                next_step="give the data directories of one cluster",
            )


def most_up_to_date(survivors: Sequence[Survivor]) -> Survivor:
    """Returns the first surviving node whose log is at least as up to date as all others, in every
    group.

    They must have one history. Raises Rejected if there is no such survivor.
    """

    def is_behind(one: Survivor, other: Survivor) -> bool:
        return any(trail.is_behind(other.trails[group]) for group, trail in one.trails.items())

    for one in survivors:
        if not any(is_behind(one, other) for other in survivors):
            return one

    best = max(survivors, key=lambda survivor: survivor.reach)
    other = next(one for one in survivors if is_behind(best, one))
    raise Rejected(
        f"neither of {best.data_dir} and {other.data_dir} has the longest log of every group",
        unchanged=True,
        next_step="look at both with --dry-run, and give only the one to continue with",
    )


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
            if not exists(opened):
                opened.mkdir(mode=0o700)
                if unread := copy_without_packs(data_dir, groups, opened):
                    raise unread[0]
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
    if wrong is not None and not wrong.is_older_copy:
        raise Rejected(f"the disk in {data_dir} was refused: {wrong.detail}", unchanged=True)
    if not identity.formed:
        raise Rejected(f"the disk in {data_dir} belongs to no cluster yet", unchanged=True)
    return identity


async def inspect_disk(
    data_dir: Path, groups: Sequence[int], scratch: Path | None = None
) -> Survivor:
    """Summarizes the logs, voters and repositories on a surviving node's disk. It opens the disk as
    a start does, so the node must be stopped. With a `scratch` folder, it writes only there.

    Raises Rejected, FatalError.
    """
    identity, begun = _identity(data_dir), RecoveryProgress.read(data_dir)
    if begun and begun.survivor and begun.report is not None:
        return begun.survivor  # the states may already be those of the new cluster
    async with _opened(data_dir, groups, scratch) as disk:
        for store in disk.stores.values():
            store.read("checking", check_everything)

        path_of = _read_paths(disk)
        summaries = tuple(_inspect_group(disk, identity, group, path_of) for group in groups)
        repositories = _repositories(disk, groups, path_of)
        timeline = max(s.read("reading", current_timeline) for s in disk.stores.values())
        configurations = [_configurations(disk, identity, group) for group in groups]
        trails = {group: _log_summary(disk, group) for group in groups}

    others = {r.replica_id: r.peer_address for each in configurations for r in each[-1].replicas}
    members = {r.replica_id for each in configurations for one in each for r in one.replicas}
    wrong = read_wrong_disk(data_dir)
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
        tuple(sorted(members)),
        wrong.detail if wrong else "",
        trails,
    )


async def copy_states(
    data_dir: Path, paths: Mapping[int, Path], scratch: Path | None = None
) -> dict[int, list[Entry]]:
    """Copies each group's state from a stopped node's data directory to the given path in a new
    folder, and returns the log entries that it has not applied.
    """
    tails = {}
    async with _opened(data_dir, list(paths), scratch) as disk:
        for group, path in paths.items():
            path.parent.mkdir()
            start = disk.stores[group].copy_to(path).applied_index + 1
            tails[group] = [decode_entry(group, *one) for one in _entries(disk, group, start)]
    return tails


def _rows(disk: NodeDisk, group: int, query: str) -> list[Any]:
    # Not through a StateReader, which serves clients and so refuses an older copy.
    return disk.stores[group].read("reading", lambda state: state.execute(query).fetchall())


def _read_paths(disk: NodeDisk) -> PathOf:
    paths = dict(_rows(disk, GROUP_DIRECTORY, "SELECT repository_id, path FROM paths"))
    return lambda key: paths.get(key, key)


def _repositories(
    disk: NodeDisk, groups: Sequence[int], path_of: PathOf
) -> tuple[tuple[str, int], ...]:
    query = "SELECT repository_id, counter FROM repositories WHERE deleted_ms IS NULL"
    rows = (row for group in groups[1:] for row in _rows(disk, group, query))
    return tuple(sorted((path_of(key), counter) for key, counter in rows))


def _inspect_group(
    disk: NodeDisk, identity: NodeIdentity, group: int, path_of: PathOf
) -> GroupSummary:
    store, journal = disk.stores[group], disk.journal
    last_index = journal.last_index(group)
    pending, last_time_ms = [], store.log_time_ms
    for index, term, data in _entries(disk, group, store.applied_index + 1):
        entry = decode_entry(group, index, term, data)
        # An older program's interrupted recovery says nothing about the age of this disk.
        if not (is_configuration(data) and decode_configuration(data).actor.startswith(_ACTOR)):
            last_time_ms = max(last_time_ms, entry.time_ms)
        pending += describe(entry, path_of)
    configuration = _configurations(disk, identity, group)[-1]
    return GroupSummary(
        group,
        store.applied_index,
        last_index,
        journal.term_at(group, last_index) or 0,
        last_time_ms,
        tuple(sorted(r.node for r in configuration.replicas if r.votes)),
        tuple(pending),
    )


def _entries(disk: NodeDisk, group: int, start: int) -> Iterator[tuple[int, int, bytes]]:
    journal = disk.journal
    index, stop = max(start, journal.first_index(group), 1), journal.last_index(group) + 1
    while index < stop:
        for data, at, term in journal.read(group, index, stop, _READ_BYTES):
            yield at, term, data
            index = at + 1


def _log_summary(disk: NodeDisk, group: int) -> LogSummary:
    store, marks = disk.stores[group], dict[int, EntryStamp]()
    for record in _entries(disk, group, 1):
        entry = decode_entry(group, *record)
        # After a snapshot or a recovery, a no-op stands in for the entry that the state ends with.
        is_stand_in = not marks and entry.kind == "noop" and entry.index > 1
        mark = EntryStamp(entry.term, entry.time_ms, entry.kind != "noop", is_exact=not is_stand_in)
        marks[entry.index] = mark

    applied = marks.get(store.applied_index)
    if store.applied_index and not (applied and applied.is_exact):
        marks[store.applied_index] = EntryStamp(
            store.applied_term, store.log_time_ms, is_exact=False
        )
    return LogSummary(marks, store.applied_index)


def _configurations(
    disk: NodeDisk, identity: NodeIdentity, group: int
) -> list[log_pb2.Configuration]:
    """Returns the group's applied configuration and the later ones. The last is in effect."""
    applied = disk.stores[group].configuration
    found = [founding_configuration(identity)]
    if applied is not None:
        found = [log_pb2.Configuration.FromString(applied)]
    for _, _, data in _entries(disk, group, disk.stores[group].applied_index + 1):
        if is_configuration(data):
            found.append(decode_configuration(data))
    return found


@dataclasses.dataclass(slots=True)
class RecoveryProgress:
    """The progress of a cluster recovery, saved in the file `recovering` so that it can resume."""

    cluster_id: str
    former: str
    timeline: int = 0
    survivor: Survivor | None = None  # as it was before the first run
    report: dict[str, Any] | None = None  # set once the new states are prepared

    @classmethod
    def read(cls, data_dir: Path) -> RecoveryProgress | None:
        """Loads the progress of an interrupted cluster recovery from `data_dir`; None if there is
        none.
        """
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
        """Durably writes the progress of the cluster recovery into `data_dir`."""
        survivor = self.survivor and dataclasses.replace(self.survivor, trails={})
        stored = dataclasses.asdict(dataclasses.replace(self, survivor=survivor))
        text = json.dumps(stored, default=str)
        write_durably(data_dir / _RECOVERING, f"{text}\n".encode())

    @staticmethod
    def remove(data_dir: Path) -> None:
        """Durably deletes the file that marks a cluster recovery as unfinished."""
        (data_dir / _RECOVERING).unlink()
        fsync_dir(data_dir)


def _stored_survivor(stored: dict[str, Any], data_dir: Path) -> Survivor:
    for group in stored["groups"]:
        group["pending"] = tuple(PendingChange(**one) for one in group["pending"])
    stored.update(data_dir=data_dir, groups=tuple(GroupSummary(**one) for one in stored["groups"]))
    return Survivor(**stored)


def refuse_unfinished_recovery(data_dir: Path) -> None:
    """Raises FatalError (EXIT_CONFIG) if a recovery is unfinished. Called before a node starts."""
    if exists(data_dir / _RECOVERING):
        raise FatalError(
            f"a recovery of {data_dir} was started but did not finish; run quorepo cluster recover "
            "again (or take-over, if that began it), with the same configuration",
            exit_code=FatalError.EXIT_CONFIG,
        )
