"""Downloads a snapshot to replace a state that cannot be opened, before the node starts Raft.

Such a replica cannot trust its membership, so it neither votes nor campaigns. It serves snapshots
and packs of its other group, because the only other node may need those for its own repair.
"""

import asyncio
import contextlib
import dataclasses
import logging
from collections.abc import Callable, Mapping, Sequence

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.disk.identity import NodeIdentity
from quorepo.cluster.disk.opening import UnusableState, founding_configuration
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.packs.exchange import PackLimits, PeerLinks
from quorepo.cluster.packs.file_threads import FileThreads
from quorepo.cluster.packs.receiver import PackReceiver
from quorepo.cluster.packs.sender import PackSender
from quorepo.cluster.peer.clients import PeerAddress, PeerClients
from quorepo.cluster.peer.peer_server import PeerServer
from quorepo.cluster.peer.roster import Roster
from quorepo.cluster.raft.interface import RaftConfig
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.repair.fetching import stage_snapshot, stop_if_recurring
from quorepo.cluster.repair.peers import Peers
from quorepo.cluster.repair.record import Damage, read_record, save_record, set_in_service
from quorepo.cluster.repair.replica import describe_state
from quorepo.cluster.repair.verdicts import healthy_peers
from quorepo.cluster.snapshot.download import SnapshotDownload
from quorepo.cluster.snapshot.sender import SnapshotSource
from quorepo.cluster.state.generations import current_generation
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import DamagedState, FatalError
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_RETRY_S = 1.0
_RETRY_AFTER_ERROR_S = 5.0


@dataclasses.dataclass(eq=False, repr=False)
class RepairWithoutRaft:
    """Downloads a snapshot to replace one group's state that cannot be opened.

    Runs in the core's event loop.
    """

    serves = False

    failure: UnusableState
    _: dataclasses.KW_ONLY
    identity: NodeIdentity
    layouts: Mapping[int, GroupLayout]
    places: Sequence[PeerAddress]  # the members' addresses from the configuration file
    clients: PeerClients
    space: DiskReserve
    config: RaftConfig
    metrics: ClusterMetrics
    on_fatal: Callable[[BaseException], None]

    def __post_init__(self) -> None:
        self._layout = self.layouts[self.failure.group]

        self._records = {group: read_record(layout) for group, layout in self.layouts.items()}
        self._stores: dict[int, StateStore] = {}  # of the other groups, if they are healthy
        self._progress = core_pb2.CoreState()

    def describe(self) -> list[core_pb2.CoreState]:
        """Returns the damage and repair progress of this node's states, for its status while Raft
        is not running.
        """
        reports = {
            group: describe_state(group, record, self._stores.get(group))
            for group, record in self._records.items()
            if record.damage is not None or group in self._stores
        }
        reports.get(self.failure.group, core_pb2.CoreState()).MergeFrom(self._progress)
        return list(reports.values())

    async def run(self, server: PeerServer, on_change: Callable[[], None]) -> None:
        """Returns once a snapshot is downloaded and ready to be installed.

        Raises FatalError if this node has no peers.
        """
        async with contextlib.AsyncExitStack() as stack:
            first_index = await asyncio.to_thread(self._open_disk, stack)
            on_change()
            if not self._others():
                raise FatalError(
                    f"the state of group {self.failure.group} is damaged, and this node knows no "
                    f"other member to repair it from: {self.failure.finding}; keep a copy of the "
                    "data directory, and restore a backup: quorepo restore --help; without one, "
                    'see "Without a sound node" in docs/recovery.md',
                    exit_code=FatalError.EXIT_IO_ERROR,
                )
            await self._fetch(await self._open_exchange(server, stack), first_index)

    def _open_disk(self, stack: contextlib.AsyncExitStack) -> int:
        """Records the damage, and opens the other states. Returns the journal's first index."""
        layout, record = self._layout, self._records[self.failure.group]
        if record.damage is None:
            record.damage = Damage(current_generation(layout) or 0, self.failure.finding)
            save_record(layout, record)
        set_in_service(layout, False)
        extra = fields(group=layout.group, finding=record.damage.finding)
        log.error("this node's state is damaged", extra=extra)

        for group, other in self.layouts.items():
            if group != layout.group:
                with contextlib.suppress(DamagedState):  # its turn comes next
                    self._stores[group] = StateStore.open(other)
                    stack.callback(self._stores[group].close)

        with Journal.open(layout.data_dir / "journal") as journal:
            return journal.first_index(layout.group)

    def _configurations(self) -> list[log_pb2.Configuration]:
        """Returns the last known memberships. They only say whom to ask, and whom to refuse."""
        stored = filter(None, (store.configuration for store in self._stores.values()))
        parsed = [log_pb2.Configuration.FromString(one) for one in stored]
        return parsed or [founding_configuration(self.identity)]

    def _others(self) -> list[PeerAddress]:
        members = [
            PeerAddress(replica.node, replica.peer_address)
            for configuration in self._configurations()
            for replica in configuration.replicas
            if replica.node != self.identity.node
        ]
        return list(dict.fromkeys([*self.places, *members]))

    async def _open_exchange(
        self, server: PeerServer, stack: contextlib.AsyncExitStack
    ) -> SnapshotDownload:
        """Serves this node's packs and healthy states, and returns a downloader for the peers'."""
        layouts, metrics, limits = self.layouts, self.metrics, PackLimits()
        links = PeerLinks(self.clients, lambda node: False)
        files = FileThreads(limits.threads, self.on_fatal)
        stack.push_async_callback(files.close)

        if self._stores:  # without any, it could not tell whether a caller was removed
            source = SnapshotSource(
                stores=self._stores,
                layouts=layouts,
                locks={group: asyncio.Lock() for group in layouts},
                founding=founding_configuration(self.identity),
                space=self.space,
                metrics=metrics,
                is_in_doubt=lambda group: self._records[group].damage is not None,
                is_out_of_space=lambda: False,  # nothing evicts before the groups run
            )
            sender = PackSender(links, files, layouts, metrics, limits)
            stack.enter_context(server.serving_copies(sender, source, Roster(self._configurations)))

        held = await asyncio.to_thread(DurablePacks.scan, layouts)
        packs = PackReceiver(
            links=links,
            files=files,
            layouts=layouts,
            held=held,
            metrics=metrics,
            limits=limits,
            check_replacement=None,
            check_space=self.space.check_replicated_write,
            reclaim_space=None,
        )
        return SnapshotDownload(
            layouts=layouts,
            packs=packs,
            files=files,
            held=held,
            clients=self.clients,
            space=self.space,
            config=self.config,
            metrics=metrics,
            await_space=None,
        )

    async def _fetch(self, download: SnapshotDownload, first_index: int) -> None:
        layout, progress = self._layout, self._progress
        record = self._records[layout.group]
        assert record.damage is not None
        members = Peers(self.identity.cluster_id, self.clients, self._others)

        while True:
            peers = await members.ask()
            sound = healthy_peers(peers, layout.group, record.damage.outvoted_by)
            sources = [one for one in sound if one.state(layout.group).applied_index >= first_index]
            progress.lacks_source = not sources
            if not sources:
                progress.repair_error = ""  # or health would blame it on the next source
                await asyncio.sleep(_RETRY_S)
                continue

            # It need not wait for its turn, because it serves nothing anyway.
            await stop_if_recurring(self.identity.node, layout, record, peers)
            progress.repairing = True
            index_min = sources[-1].state(layout.group).applied_index
            progress.repair_error = await stage_snapshot(
                download, layout, record, sources, index_min
            )
            if not progress.repair_error:
                return
            progress.repairing = False
            await asyncio.sleep(_RETRY_AFTER_ERROR_S)
