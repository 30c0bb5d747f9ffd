"""Opens a node's data directory at startup, and runs the steps of crash recovery in order.

Owns the order: remove leftovers, open the states, restore packs that came in entries, count the
packs, finish an interrupted switch to a snapshot.
"""

import asyncio
import contextlib
import dataclasses
import logging
from collections.abc import Iterator, Sequence
from pathlib import Path

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.disk.identity import NodeIdentity
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.packs.inline_packs import restore_packs
from quorepo.cluster.packs.pack_files import sweep_temporary
from quorepo.cluster.packs.sweep import sweep_uploads
from quorepo.cluster.raft.interface import GroupStart
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.snapshot.sender import remove_copies
from quorepo.cluster.snapshot.staging import finish_interrupted
from quorepo.cluster.state.generations import refuse_out_of_service
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.layout import GroupLayout, fsync_dir
from quorepo.storage.errors import DamagedState
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_UPLOAD_AGE_S_MIN = 3600.0


class UnusableState(DamagedState):
    """Raised when a group's state is too damaged for the node to start with it."""

    def __init__(self, group: int, finding: str) -> None:
        super().__init__(finding)
        self.group = group


@dataclasses.dataclass(frozen=True, slots=True)
class NodeDisk:
    """A node's opened data directory: its journal, state databases and packs.

    `stores` changes when a snapshot is installed.
    """

    layouts: dict[int, GroupLayout]
    stores: dict[int, StateStore]
    held: DurablePacks
    journal: Journal
    votes_dir: Path
    space: DiskReserve

    def starts(self, founding: log_pb2.Configuration) -> dict[int, GroupStart]:
        """Returns, for each Raft group, the applied log position and the voters and learners with
        which it starts up.
        """
        return {group: _start(store, founding) for group, store in self.stores.items()}


async def open_disk(
    data_dir: Path,
    groups: Sequence[int],
    space: DiskReserve,
    metrics: ClusterMetrics,
    stack: contextlib.AsyncExitStack,
) -> NodeDisk:
    """Opens the data directory's state databases and journal, and recovers from a crash; `stack`
    closes them, even after errors.

    Raises UnusableState, FatalError.
    """
    layouts = {group: GroupLayout(data_dir, group) for group in groups}
    for group, layout in layouts.items():
        layout.create()
        sweep_temporary(layout)
        sweep_uploads(layout, group, _UPLOAD_AGE_S_MIN)
        remove_copies(layout)

    stores: dict[int, StateStore] = {}
    stack.callback(_close_stores, stores)
    for group, layout in layouts.items():
        with _using_state(group):
            refuse_out_of_service(layout)
            # In a thread: the first start of a large site takes a while to sum all rows.
            stores[group] = await asyncio.to_thread(StateStore.open, layout)

    loop = asyncio.get_running_loop()
    journal = Journal.open(data_dir / "journal", on_sync=metrics.journal_fsync_seconds.observe)
    stack.callback(journal.close)
    for folder in (layouts[groups[0]].state_dir, data_dir / "journal"):
        _make_private(folder)

    coming = {}
    for group, layout in layouts.items():
        with _using_state(group):
            coming[group] = await asyncio.to_thread(restore_packs, layout, stores[group], journal)
    held = await loop.run_in_executor(None, DurablePacks.scan, layouts)
    for group, digests in coming.items():
        for digest in digests:
            held.expect(group, digest)
    votes_dir = data_dir / "votes"
    votes_dir.mkdir(mode=0o700, exist_ok=True)
    fsync_dir(data_dir)

    for group, layout in layouts.items():
        finish_interrupted(layout, stores[group], journal)
        if journal.first_index(group) > stores[group].applied_index + 1:
            raise UnusableState(group, "it has lost entries that the journal no longer has")
    return NodeDisk(layouts, stores, held, journal, votes_dir, space)


@contextlib.contextmanager
def _using_state(group: int) -> Iterator[None]:
    try:
        yield
    except DamagedState as error:
        raise UnusableState(group, error.finding) from error


def _close_stores(stores: dict[int, StateStore]) -> None:
    for store in stores.values():
        store.close()


def _make_private(folder: Path) -> None:
    """Restricts a folder to its owner: state and journal hold the signing key and the secrets of
    callbacks. SQLite's files are readable by all, and an operator's data directory may be too."""
    try:
        if (mode := folder.stat().st_mode) & 0o077:
            folder.chmod(mode & 0o7700)
    except OSError as error:  # a volume of another owner, on which the node works all the same
        log.warning(
            "other users may read a folder that holds secrets",
            extra=fields(path=str(folder), error=str(error)),
        )


def founding_configuration(identity: NodeIdentity) -> log_pb2.Configuration:
    """Returns the Raft configuration with which this node's cluster was founded."""
    assert identity.founding is not None, "a node of a cluster knows how it began"
    return identity.founding


def _start(store: StateStore, founding: log_pb2.Configuration) -> GroupStart:
    applied = store.configuration
    return GroupStart(
        founding=founding,
        applied_index=store.applied_index,
        applied_term=store.applied_term,
        applied_configuration=None
        if applied is None
        else log_pb2.Configuration.FromString(applied),
    )
