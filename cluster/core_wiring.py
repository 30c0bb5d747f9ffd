"""Constructs the components of the core process, and connects them to each other.

`build_node` makes the parts that work without Raft, and `start_groups` the others, once the node
has a cluster and an open disk. Each step takes the results of earlier steps and returns its parts.
A part gets all that it calls through its constructor. `_Cycles` lists the parts that need each
other.

`start_groups` never awaits, so no task or request sees only some of its parts. The parts stop in
the reverse order of their entries in the exit stack.
"""

import asyncio
import contextlib
import dataclasses
import functools
import logging
import random
import secrets
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence

from prometheus_client import CollectorRegistry

from quorepo.cluster.apply import ApplyThread
from quorepo.cluster.background import Background
from quorepo.cluster.backup.archive.core_feed import ArchiveFeed, writes_base
from quorepo.cluster.backup.site.fence import Fence
from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.core_service import CoreService, ServedParts
from quorepo.cluster.core_settings import CoreSettings
from quorepo.cluster.deletion_pause import DeletionPause
from quorepo.cluster.disk.disk_handshake import DiskHandshake
from quorepo.cluster.disk.disk_probe import DiskProbe
from quorepo.cluster.disk.identity import NodeIdentity
from quorepo.cluster.disk.opening import NodeDisk, founding_configuration
from quorepo.cluster.groups import GROUP_DIRECTORY, GROUP_STORAGE, GROUPS
from quorepo.cluster.last_failure import FailureRecord
from quorepo.cluster.members.addresses import (
    announce_address,
    announce_to_configured_peers,
    find_moved_members,
)
from quorepo.cluster.members.admission import Admission
from quorepo.cluster.members.certificate_watch import CertificateWatch
from quorepo.cluster.members.cluster_record import refill_record_forever
from quorepo.cluster.members.committed_members import CommittedMembers
from quorepo.cluster.members.formation import Formation, voter
from quorepo.cluster.members.leader_placement import LeaderPlacement, shared_status
from quorepo.cluster.members.member_calls import LocalMember, MemberCalls
from quorepo.cluster.members.member_watch import MemberWatch
from quorepo.cluster.members.membership import Membership
from quorepo.cluster.members.registration import level_wait_at_startup, registration
from quorepo.cluster.members.safeguards import SafeguardWatch
from quorepo.cluster.members.stall_watch import StallWatch
from quorepo.cluster.node_report import NodeReport, ReportedParts
from quorepo.cluster.packs.exchange import PackLimits, PeerLinks
from quorepo.cluster.packs.file_threads import FileThreads
from quorepo.cluster.packs.gate import StagedPackGate
from quorepo.cluster.packs.merged_packs import MergedPacks
from quorepo.cluster.packs.receiver import PackReceiver
from quorepo.cluster.packs.replacements import ReplacementChecks
from quorepo.cluster.packs.sender import PackSender
from quorepo.cluster.peer.clients import PeerAddress, PeerClients
from quorepo.cluster.peer.peer_server import PeerServer
from quorepo.cluster.peer.raft_transport import PeerLevels, PeerTransport
from quorepo.cluster.peer.roster import Roster, node_of_replica
from quorepo.cluster.proposals import ProposalDriver
from quorepo.cluster.raft.host import RaftHost
from quorepo.cluster.raft.interface import Outcome
from quorepo.cluster.repair.peers import Peers
from quorepo.cluster.repair.replica import Replica
from quorepo.cluster.repair.verdicts import Peer
from quorepo.cluster.repair.watch import StateWatch
from quorepo.cluster.repair.without_raft import RepairWithoutRaft
from quorepo.cluster.replica_maintenance import BackupHolds, ReplicaMaintenance, Snapshots
from quorepo.cluster.snapshot.receiver import SnapshotReceiver
from quorepo.cluster.snapshot.sender import SnapshotSource
from quorepo.cluster.state.levels import BASE_LEVEL, Wait, cluster_level
from quorepo.cluster.state.member_levels import Levels, refuse_other_level
from quorepo.cluster.tier.cached_disk import CachedDisk
from quorepo.cluster.tier.eviction import Evictor
from quorepo.cluster.tier.loading import Loader
from quorepo.cluster.tier.storing import Storer
from quorepo.cluster.tier.tier_state import TierState
from quorepo.cluster.upload_copies import UploadCopies
from quorepo.cluster.wrong_disk import read_wrong_disk
from quorepo.internal.v1 import core_pb2, log_pb2, peer_pb2
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import DamagedState
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_REGISTER_TIMEOUT_S = 10.0


# ---- the parts that work without Raft


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class NodeParts:
    """The components of the core that exist from the start of the process, before the node belongs
    to a cluster.
    """

    settings: CoreSettings
    end_process: Callable[[BaseException], None]
    background: Background
    metrics: ClusterMetrics
    levels: Levels
    clients: PeerClients
    tls: CertificateWatch
    formation: Formation
    failures: FailureRecord
    calls: MemberCalls
    space: DiskReserve
    pause: DeletionPause
    probe: DiskProbe
    stalls: StallWatch
    report: NodeReport
    service: CoreService

    @property
    def identity(self) -> NodeIdentity:
        """The node's name and ids. Formation replaces them when the node joins a cluster."""
        return self.formation.identity


def build_node(
    settings: CoreSettings,
    groups: Callable[[], GroupParts | None],
    repair: Callable[[], RepairWithoutRaft | None],
    end_process: Callable[[BaseException], None],
) -> NodeParts:
    """Constructs the components that the core needs before its Raft groups run: those that found or
    join a cluster, and those that answer the edge and the peers meanwhile.

    They outlive that phase, so they look up what comes later: `groups()` is None until
    `start_groups` has returned, and `repair()` is the last repair that ran before it, if any.
    """
    data_dir = settings.data_dir
    registry = CollectorRegistry()
    metrics = ClusterMetrics(registry)
    levels = Levels(settings.formation.level)

    def route(peer: PeerAddress) -> str:
        return parts.raft.transport.route(peer) if (parts := groups()) else ""

    clients = PeerClients(settings.credentials, route=route)
    tls = _watch_certificate(settings, metrics, clients)
    identity = NodeIdentity.open(data_dir, settings.node)
    formation = Formation(identity, data_dir, settings.formation, clients)
    failures = FailureRecord(data_dir, settings.version, lambda: formation.identity.cluster_id)
    calls = MemberCalls(
        settings.node, settings.peers, clients, lambda: parts.local if (parts := groups()) else None
    )
    space = DiskReserve(data_dir, settings.reserve_bytes, settings.reserve_inodes)
    pause, probe = _build_pause_and_probe(settings, groups)
    stalls = StallWatch()

    report = NodeReport(
        groups=GROUPS,
        version=settings.version,
        ssh_address=settings.ssh_address,
        registry=registry,
        metrics=metrics,
        levels=levels,
        formation=formation,
        space=space,
        probe=probe,
        stalls=stalls,
        certificates=tls.reports,
        failed_handshakes=clients.failed_handshakes,
        pause=pause,
        failures=failures,
        wrong_disk=read_wrong_disk(data_dir),
        serve_without_majority=settings.serve_without_majority,
        preferred_leaders=settings.preferred_leaders,
        slow_round_trip_s=settings.raft.election_timeout_s_min,
        parts=lambda: parts.reported if (parts := groups()) else None,
        repair=repair,
    )
    service = CoreService(
        describe=report.describe,
        describe_replica=report.describe_replica,
        metrics_text=report.metrics_text,
        members=calls,
        is_disk_full=space.full,
        on_report=stalls.note_edge,
        parts=lambda: parts.served if (parts := groups()) else None,
    )
    return NodeParts(
        settings=settings,
        end_process=end_process,
        background=Background(end_process),
        metrics=metrics,
        levels=levels,
        clients=clients,
        tls=tls,
        formation=formation,
        failures=failures,
        calls=calls,
        space=space,
        pause=pause,
        probe=probe,
        stalls=stalls,
        report=report,
        service=service,
    )


def _watch_certificate(
    settings: CoreSettings, metrics: ClusterMetrics, clients: PeerClients
) -> CertificateWatch:
    expiry, record = metrics.peer_certificate_expiry, settings.formation.record
    tls = CertificateWatch(settings.tls_files, settings.credentials, expiry, record)
    tls.subscribers.append(clients.use_credentials)
    metrics.peer_certificate_lifetime.set_function(lambda: tls.credentials.lifetime.total_seconds())
    return tls


def _build_pause_and_probe(
    settings: CoreSettings, groups: Callable[[], GroupParts | None]
) -> tuple[DeletionPause, DiskProbe]:
    def log_time_ms() -> int:
        parts = groups()
        return max(store.log_time_ms for store in parts.disk.stores.values()) if parts else 0

    def is_state_in_doubt() -> bool:
        # Without groups nothing deletes yet, and the status should not report a pause.
        parts = groups()
        return parts is not None and any(map(parts.states.is_in_doubt, GROUPS))

    def oldest_pack_write_s() -> float:
        return parts.packs.files.oldest_write_s() if (parts := groups()) else 0.0

    data_dir = settings.data_dir
    pause = DeletionPause(data_dir, log_time_ms, is_state_in_doubt=is_state_in_doubt)
    quarantines = [GroupLayout(data_dir, group).quarantine for group in GROUPS]
    return pause, DiskProbe(data_dir, quarantines, oldest_pack_write_s=oldest_pack_write_s)


# ---- the parts of a cluster's member


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class PackParts:
    """The core's components that copy packs between nodes, and verify that merged packs lose no
    objects.
    """

    sources: Callable[[int, str], Sequence[PeerAddress]]
    checks: ReplacementChecks
    files: FileThreads
    sender: PackSender
    receiver: PackReceiver


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RaftParts:
    """The Raft engine, and the components that it calls: transport, apply, snapshots and the check
    that an entry's packs are on disk.
    """

    transport: PeerTransport
    apply: ApplyThread
    snapshots: Snapshots
    gate: StagedPackGate
    host: RaftHost


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class MemberParts:
    """The parts that admit, change and watch the cluster's members."""

    admission: Admission
    membership: Membership
    watch: MemberWatch
    placements: dict[int, LeaderPlacement]  # by group
    safeguards: SafeguardWatch


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class _TierParts:
    """The parts that move packs between this disk and the tier, and that free disk space."""

    evictor: Evictor
    loader: Loader
    storer: Storer
    state: TierState | None  # only with a tier.url
    merged: MergedPacks | None  # only without one, and with storage.sweep


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class GroupParts:
    """The components of the core that exist only once the Raft groups run."""

    disk: NodeDisk
    handshake: DiskHandshake
    roster: Roster
    packs: PackParts
    raft: RaftParts
    members: MemberParts
    states: StateWatch
    # What `MemberCalls`, `NodeReport` and `CoreService` use.
    local: LocalMember
    reported: ReportedParts
    served: ServedParts


class _Late[T]:
    """A reference to a part that is built after its first users. Calling it returns the part."""

    _part: T

    def resolve(self, part: T) -> T:
        """Sets the part, and returns it."""
        self._part = part
        return part

    def __call__(self) -> T:
        return self._part  # AttributeError if it is called too early: there is no default


class _Cycles:
    """The components that others refer to before they are built, because of circular dependencies.
    No constructor may call these.
    """

    def __init__(self) -> None:
        # It needs the transport, the gate and the snapshot receiver, and they call it.
        self.host = _Late[RaftHost]()
        # It reads the host's progress, and the host's transport reports connections to it.
        self.member_watch = _Late[MemberWatch]()
        # It repairs a state with a snapshot, and a damaged state must not send or take one.
        self.states = _Late[StateWatch]()
        # Its sweep waits for the backup's feed, and the feed reports how long it has waited.
        self.maintenance = _Late[ReplicaMaintenance]()
        # It uses the pack receiver and the sweep. Whoever stores packs asks it for disk space.
        self.tier = _Late[_TierParts]()


def start_groups(
    node: NodeParts,
    stack: contextlib.AsyncExitStack,
    peers: PeerServer,
    disk: NodeDisk,
    fence: Fence,
    restart: Callable[[], None],
) -> GroupParts:
    """Builds and starts the Raft groups and the components that depend on them; closing `stack`
    stops them.
    """
    # Again, because a repair or a snapshot may have replaced the state since the node started.
    with contextlib.suppress(DamagedState):  # the start after the repair asks again
        reached = disk.stores[GROUP_DIRECTORY].read("reading the level of", cluster_level)
        refuse_other_level(reached, node.levels.own, holds=node.settings.holds_level)

    late = _Cycles()
    roster = Roster(lambda: _configurations(late.host()))
    handshake, transport = _open_transport(node, roster, late)
    packs = _build_packs(node, stack, disk, transport, late)
    raft = _build_raft(node, disk, transport, packs, late)
    host = late.host.resolve(raft.host)
    watch = late.member_watch.resolve(_build_member_watch(node, host))
    driver = _build_driver(node, disk, host, packs, watch)
    members = _start_members(node, stack, disk, host, driver, watch)
    states = late.states.resolve(_start_state_watch(node, disk, raft, watch, restart))
    feed = _build_feed(node, host, late)
    maintenance = late.maintenance.resolve(
        _build_maintenance(node, disk, packs, raft, members.safeguards, states, feed, late)
    )

    boot = handshake.begin(host)
    transport.start(host, boot)
    raft.apply.start(host.applied)
    host.start()
    peers.serve(
        transport, packs.receiver, packs.sender, roster, raft.snapshots.source, maintenance.verify
    )
    uploads = UploadCopies(driver, packs.sender, packs.receiver, packs.files, disk.layouts)

    # The parts stop in reverse order: callers first, then the parts that they call.
    stack.callback(raft.apply.stop)
    stack.callback(host.stop)
    for part in (packs.files, transport, raft.gate, driver, raft.snapshots.receiver, uploads):
        stack.push_async_callback(part.close)

    registrar = _Registrar(node, driver, boot)
    node.background.spawn(registrar.run(), "register")
    _start_address_tasks(node, raft, boot)
    _start_maintenance(node, handshake, host, feed, maintenance)
    tier = late.tier.resolve(_start_tier(node, stack, disk, packs, raft, maintenance, feed))
    request = core_pb2.CoreStatusRequest()
    node.background.spawn(fence.run(lambda: node.calls.ask_peers(request)), "fence")

    return GroupParts(
        disk=disk,
        handshake=handshake,
        roster=roster,
        packs=packs,
        raft=raft,
        members=members,
        states=states,
        local=LocalMember(
            host=host,
            groups=GROUPS,
            replica_id=node.identity.replica_id,
            verify=maintenance.verify,
            compare_states=states.compare,
            round_trip_s=watch.round_trip_s,
        ),
        reported=_reported_parts(packs, raft, members, maintenance, states, fence, registrar),
        served=_served_parts(
            disk, packs, host, driver, members, states, fence, uploads, tier, feed
        ),
    )


def _reported_parts(
    packs: PackParts,
    raft: RaftParts,
    members: MemberParts,
    maintenance: ReplicaMaintenance,
    states: StateWatch,
    fence: Fence,
    registrar: _Registrar,
) -> ReportedParts:
    return ReportedParts(
        host=raft.host,
        transport=raft.transport,
        narrow_links=packs.sender.narrow_links,
        membership=members.membership,
        members=members.watch,
        placements=members.placements,
        safeguards=members.safeguards,
        maintenance=maintenance,
        states=states,
        fence=fence,
        is_registered=lambda: registrar.is_registered,
    )


def _served_parts(
    disk: NodeDisk,
    packs: PackParts,
    host: RaftHost,
    driver: ProposalDriver,
    members: MemberParts,
    states: StateWatch,
    fence: Fence,
    uploads: UploadCopies,
    tier: _TierParts,
    feed: ArchiveFeed | None,
) -> ServedParts:
    return ServedParts(
        host=host,
        driver=driver,
        stores=disk.stores,
        packs=packs.receiver,
        checks=packs.checks,
        states=states,
        fence=fence,
        admission=members.admission,
        uploads=uploads,
        storer=tier.storer,
        loader=tier.loader,
        evictor=tier.evictor,
        tier=tier.state,
        merged=tier.merged,
        feed=feed,
    )


def _configurations(host: RaftHost) -> list[log_pb2.Configuration]:
    return [host.status(group).configuration for group in GROUPS]


# ---- Raft, and what it calls


def _open_transport(
    node: NodeParts, roster: Roster, late: _Cycles
) -> tuple[DiskHandshake, PeerTransport]:
    settings, identity = node.settings, node.identity
    handshake = DiskHandshake(
        settings.data_dir, identity, GROUPS, node.clients, node.end_process, settings.on_change
    )

    def note_connected(peer: str) -> None:
        node.clients.revive(peer)
        late.member_watch().note_connected(peer)

    transport = PeerTransport(
        replica_id=identity.replica_id,
        node=identity.node,
        cluster_id=identity.cluster_id,
        address=settings.formation.peer_address,
        credentials=node.tls.credentials,
        roster=roster,
        metrics=node.metrics,
        disks=handshake.disks,
        on_wrong_disk=handshake.refused,
        on_connected=note_connected,
        levels=PeerLevels(node.levels.own, BASE_LEVEL),
    )
    node.tls.subscribers.append(transport.use_credentials)
    transport.listen(*settings.raft_listen)
    return handshake, transport


def _build_packs(
    node: NodeParts,
    stack: contextlib.AsyncExitStack,
    disk: NodeDisk,
    transport: PeerTransport,
    late: _Cycles,
) -> PackParts:
    settings, me = node.settings, node.identity.replica_id

    def votes(group: int) -> bool:
        replicas = late.host().status(group).configuration.replicas
        return any(replica.votes and replica.replica_id == me for replica in replicas)

    def sources(group: int, from_replica: str) -> Sequence[PeerAddress]:
        return _pack_sources(late.host(), transport, me, group, from_replica)

    async def reclaim_space(size_bytes: int) -> None:
        tier = late.tier()
        await (tier.merged or tier.loader).reclaim_space(size_bytes)

    checks = ReplacementChecks(
        disk.layouts,
        disk.held,
        settings.limits,
        node.metrics,
        cold=lambda: late.tier().loader,
        votes=votes,
    )
    stack.push_async_callback(checks.close)

    limits = PackLimits()
    files = FileThreads(limits.threads, node.end_process)
    links = PeerLinks(
        node.clients, lambda peer: peer in map(node_of_replica, transport.unreached())
    )
    sender = PackSender(links, files, disk.layouts, node.metrics, limits)
    can_reclaim = settings.tier_stores is not None or settings.retention.sweep
    receiver = PackReceiver(
        links=links,
        files=files,
        layouts=disk.layouts,
        held=disk.held,
        metrics=node.metrics,
        limits=limits,
        check_replacement=checks.check_staged,
        check_space=disk.space.check_replicated_write,
        reclaim_space=reclaim_space if can_reclaim else None,
    )
    return PackParts(sources=sources, checks=checks, files=files, sender=sender, receiver=receiver)


def _pack_sources(
    host: RaftHost, transport: PeerTransport, me: str, group: int, from_replica: str
) -> Sequence[PeerAddress]:
    """Returns the peers to ask for a pack: the sender of its entry, connected peers, the rest.

    Connected peers count even if this log's configuration lacks them. When a newcomer reads an
    old log, all members named there may be gone.
    """
    heard = transport.heard()
    sources = dict(heard)
    for replica in host.status(group).configuration.replicas:
        if replica.stores_packs:
            address = PeerAddress(replica.node, replica.peer_address)
            sources.setdefault(replica.replica_id, address)
        else:
            sources.pop(replica.replica_id, None)
    sources.pop(me, None)
    return [sources[r] for r in sorted(sources, key=lambda r: (r != from_replica, r not in heard))]


def _build_raft(
    node: NodeParts, disk: NodeDisk, transport: PeerTransport, packs: PackParts, late: _Cycles
) -> RaftParts:
    settings, metrics = node.settings, node.metrics
    apply = ApplyThread(
        disk.stores,
        disk.layouts,
        node.end_process,
        metrics,
        disk.held,
        on_change=lambda: settings.on_change(disk.stores.values()),
        on_difference=lambda group, _repository_id: metrics.state_differences.labels(group).inc(),
    )
    snapshots = _build_snapshots(node, disk, packs, apply, late)
    gate = StagedPackGate(
        disk.held,
        packs.receiver,
        asyncio.get_running_loop(),
        packs.sources,
        checks=packs.checks,
        level=settings.formation.level,
        packs_arrived=lambda group: late.host().packs_arrived(group),
        await_space=_await_evictions(settings, late),
    )
    host = RaftHost(
        replica_id=node.identity.replica_id,
        groups=disk.starts(founding_configuration(node.identity)),
        journal=disk.journal,
        votes_dir=disk.votes_dir,
        sink=apply,
        gate=gate,
        transport=transport,
        config=settings.raft,
        on_fatal=node.end_process,
        clock_ms=lambda: time.time_ns() // 1_000_000,
        rng=random.Random(secrets.randbits(64)),  # noqa: S311 - jitter, not a secret
        space=disk.space,
        snapshots=snapshots.receiver,
    )
    return RaftParts(transport=transport, apply=apply, snapshots=snapshots, gate=gate, host=host)


def _build_snapshots(
    node: NodeParts, disk: NodeDisk, packs: PackParts, apply: ApplyThread, late: _Cycles
) -> Snapshots:
    locks = {group: asyncio.Lock() for group in disk.layouts}
    source = SnapshotSource(
        stores=disk.stores,
        layouts=disk.layouts,
        locks=locks,
        founding=founding_configuration(node.identity),
        space=disk.space,
        metrics=node.metrics,
        is_in_doubt=lambda group: late.states().is_in_doubt(group),
        is_out_of_space=lambda: late.tier().evictor.is_out_of_space(),
    )
    receiver = SnapshotReceiver(
        replica_id=node.identity.replica_id,
        layouts=disk.layouts,
        stores=disk.stores,
        locks=locks,
        apply=apply,
        packs=packs.receiver,
        files=packs.files,
        held=disk.held,
        clients=node.clients,
        space=disk.space,
        config=node.settings.raft,
        metrics=node.metrics,
        on_fatal=node.end_process,
        is_damaged=lambda group: late.states().is_damaged(group),
        host=late.host,
        await_space=_await_evictions(node.settings, late),
    )
    return Snapshots(locks, source, receiver)


def _await_evictions(
    settings: CoreSettings, late: _Cycles
) -> Callable[[int], Awaitable[None]] | None:
    """Returns a function that waits until evictions have freed some bytes; None without a tier."""
    if settings.tier_stores is None:
        return None
    return lambda size_bytes: late.tier().loader.await_space(size_bytes)


def _build_driver(
    node: NodeParts, disk: NodeDisk, host: RaftHost, packs: PackParts, watch: MemberWatch
) -> ProposalDriver:
    return ProposalDriver(
        host,
        packs.sender,
        packs.receiver,
        node.identity.replica_id,
        node.metrics,
        levels=node.levels,
        command_bytes_max=node.settings.raft.command_bytes_max,
        log_time_ms=lambda group: disk.stores[group].log_time_ms,
        round_trip_s=watch.round_trip_s,
        advanced_at=watch.advanced_at,
    )


# ---- the members


def _build_member_watch(node: NodeParts, host: RaftHost) -> MemberWatch:
    return MemberWatch(
        node.identity.cluster_id,
        node.clients,
        node.calls.others,
        lambda group: host.status(group).applied_index,
        node.metrics.peer_round_trip,
    )


def _start_members(
    node: NodeParts,
    stack: contextlib.AsyncExitStack,
    disk: NodeDisk,
    host: RaftHost,
    driver: ProposalDriver,
    watch: MemberWatch,
) -> MemberParts:
    settings, identity = node.settings, node.identity
    admission = Admission(
        settings.authority,
        driver,
        lambda: _configurations(host),
        disk.layouts[GROUP_DIRECTORY],
        node.metrics,
        node=identity.node,
        cluster_id=identity.cluster_id,
    )
    stack.callback(admission.close)

    committed = CommittedMembers(disk.layouts, founding_configuration(identity), settings.changes)
    stack.callback(committed.close)
    membership = Membership(
        host,
        GROUPS,
        identity.replica_id,
        members=committed,
        driver=driver,
        metrics=node.metrics,
        levels=node.levels,
    )

    node.background.spawn_with_retry(membership.run, "membership")
    node.background.spawn(watch.run(), "watch members")
    node.background.spawn(node.stalls.run(host, GROUPS), "watch for stalls")
    placements = _start_placements(node, host, watch)
    safeguards = _start_safeguard_watch(node, disk, host, watch)
    return MemberParts(
        admission=admission,
        membership=membership,
        watch=watch,
        placements=placements,
        safeguards=safeguards,
    )


def _start_placements(
    node: NodeParts, host: RaftHost, watch: MemberWatch
) -> dict[int, LeaderPlacement]:
    name, preferred = node.identity.node, node.settings.preferred_leaders
    own_status = shared_status(lambda: node.service.own_status(core_pb2.CoreStatusRequest()))
    placements = {}
    for group in GROUPS:
        placements[group] = LeaderPlacement(
            host, group, name, preferred, watch.answers, own_status, node.metrics
        )
        node.background.spawn(placements[group].run(), f"place leader {group}")
    return placements


def _start_safeguard_watch(
    node: NodeParts, disk: NodeDisk, host: RaftHost, members: MemberWatch
) -> SafeguardWatch:
    settings, identity = node.settings, node.identity
    is_new_disk = not disk.stores[GROUP_DIRECTORY].applied_index
    watch = SafeguardWatch(
        settings.data_dir, identity.node, settings.safeguards, is_new_disk=is_new_disk
    )

    def others() -> list[str] | None:
        replicas = host.status(GROUP_DIRECTORY).configuration.replicas
        is_member = any(one.replica_id == identity.replica_id for one in replicas)
        return [peer.node for peer in node.calls.others()] if is_member else None

    def ours(statuses: Iterable[core_pb2.CoreStatus]) -> list[core_pb2.CoreStatus]:
        return [one for one in statuses if one.groups and one.cluster_id == identity.cluster_id]

    async def ask() -> list[core_pb2.CoreStatus]:
        return ours(await node.calls.ask_peers(core_pb2.CoreStatusRequest()))

    def last_answers() -> list[core_pb2.CoreStatus]:
        return ours(answer.status for answer in members.answers.values())

    node.background.spawn(watch.run(others, ask, last_answers), "watch safeguards")
    return watch


class _Registrar:
    """Records in the directory where this node can be reached, and when the level may rise."""

    def __init__(self, node: NodeParts, driver: ProposalDriver, boot: peer_pb2.BootRecord) -> None:
        self._settings = node.settings
        self._identity = node.identity
        self._levels = node.levels
        self._has_served = node.service.has_served
        self._driver = driver
        self._boot = boot
        self.is_registered = False

    async def run(self) -> None:
        """Registers the node, and again after the edge has served if the level waits for that."""
        wait = level_wait_at_startup(self._identity, self._boot, holds=self._settings.holds_level)
        await self._register(wait)
        log.info("serving", extra=fields(replica=self._identity.replica_id))

        await self._has_served.wait()
        if self._levels.cluster >= self._levels.own or wait is Wait.NONE:
            return
        if wait is Wait.HELD:
            log.info("this node holds the cluster's level", extra=fields(at=self._levels.cluster))
        else:
            await self._register(Wait.NONE)

    async def _register(self, wait: Wait) -> None:
        settings = self._settings
        is_applied = False
        while not is_applied:
            command = registration(self._identity, settings.formation.peer_address, settings, wait)
            answer = await self._driver.propose_own(GROUP_DIRECTORY, command, _REGISTER_TIMEOUT_S)
            is_applied = answer.outcome is Outcome.APPLIED
            # Full disks take no entry for long, and reads need none.
            self.is_registered |= is_applied or answer.reason == "disk-full"


def _start_address_tasks(node: NodeParts, raft: RaftParts, boot: peer_pb2.BootRecord) -> None:
    """Starts the tasks by which the members find each other after an address has changed."""
    plan, identity, clients = node.settings.formation, node.identity, node.clients
    spawn = node.background.spawn
    me = voter(identity.node, identity.replica_id, plan.peer_address)
    spawn(announce_address(raft.host, GROUPS, clients, me, boot), "announce address")

    places = node.formation.configured_peers()
    spawn(find_moved_members(raft.transport, clients, places), "find moved members")
    if plan.record is not None:
        spawn(refill_record_forever(plan.record, identity), "keep the record")
    if plan.record is not None and plan.expect:
        calls = announce_to_configured_peers(
            raft.transport, node.calls.others, clients, places, me.peer_address
        )
        spawn(calls, "call the founders")


# ---- maintenance of the states and the disk


def _start_state_watch(
    node: NodeParts,
    disk: NodeDisk,
    raft: RaftParts,
    members: MemberWatch,
    restart: Callable[[], None],
) -> StateWatch:
    def heard() -> list[Peer]:
        others = (one for one in node.calls.others() if one.node in members.answers)
        return [Peer(one, members.answers[one.node].status) for one in others]

    locks = raft.snapshots.locks
    states = StateWatch(
        node.identity.node,
        [Replica(group, disk, locks[group], raft.host, raft.apply) for group in GROUPS],
        Peers(node.identity.cluster_id, node.clients, node.calls.others),
        heard,
        raft.snapshots.receiver,
        node.settings.retention.scrub_interval_s,
        restart=restart,
    )
    for name, work in states.work().items():
        node.background.spawn_with_retry(work, name)
    return states


def _build_feed(node: NodeParts, host: RaftHost, late: _Cycles) -> ArchiveFeed | None:
    settings = node.settings
    if settings.backup is None:
        return None
    return ArchiveFeed(
        settings.backup,
        host,
        GROUPS,
        node.space,
        node.identity.cluster_id,
        has_tier=settings.tier_stores is not None,
        sweep_held_s=lambda: late.maintenance().sweeper.held_by_base_s(),
    )


def _build_maintenance(
    node: NodeParts,
    disk: NodeDisk,
    packs: PackParts,
    raft: RaftParts,
    safeguards: SafeguardWatch,
    states: StateWatch,
    feed: ArchiveFeed | None,
    late: _Cycles,
) -> ReplicaMaintenance:
    settings = node.settings
    backup = None
    if feed is not None:
        assert settings.backup is not None
        backup = BackupHolds(
            feed.pinned_index,
            settings.backup.journal_bytes_max,
            functools.partial(writes_base, settings.data_dir),
        )

    async def from_store(name: bytes) -> bool:
        return await late.tier().loader.stage(name)

    return ReplicaMaintenance(
        node=node.identity.node,
        disk=disk,
        host=raft.host,
        apply=raft.apply,
        snapshots=raft.snapshots,
        states=states,
        packs=packs.receiver,
        files=packs.files,
        pack_sources=packs.sources,
        from_store=None if settings.tier_stores is None else from_store,
        raft=settings.raft,
        retention=settings.retention,
        safeguards=safeguards.in_force,
        pause=node.pause,
        backup=backup,
        metrics=node.metrics,
    )


def _start_maintenance(
    node: NodeParts,
    handshake: DiskHandshake,
    host: RaftHost,
    feed: ArchiveFeed | None,
    maintenance: ReplicaMaintenance,
) -> None:
    background = node.background
    background.spawn(node.pause.run(), "watch the clock")
    background.spawn(
        node.failures.clear_when_resolved(lambda group: host.status(group).applied_index),
        "end the last failure",
    )
    background.spawn(handshake.disks.save_periodically(), "known disks")
    if feed is not None:
        background.spawn(feed.run(node.settings.data_dir), "measure the backup")
    for name, work in maintenance.work().items():
        background.spawn_with_retry(work, name)


def _start_tier(
    node: NodeParts,
    stack: contextlib.AsyncExitStack,
    disk: NodeDisk,
    packs: PackParts,
    raft: RaftParts,
    maintenance: ReplicaMaintenance,
    feed: ArchiveFeed | None,
) -> _TierParts:
    settings, cluster_id, sweeper = node.settings, node.identity.cluster_id, maintenance.sweeper
    cached = CachedDisk(
        group=GROUP_STORAGE,
        disk=disk,
        apply=raft.apply,
        stores=settings.tier_stores,
        free_bytes_min=settings.free_bytes_min,
        metrics=node.metrics,
        on_fatal=node.end_process,
    )
    stack.callback(cached.close)
    evictor = Evictor(cached, sweeper, raft.snapshots.locks[GROUP_STORAGE], cluster_id)
    loader = Loader(cached, evictor, packs.receiver, packs.sources)
    storer = Storer(cached, cluster_id)

    state = merged = None
    if settings.tier_stores is not None:
        state = TierState(evictor, node.metrics, settings.tier_url, settings.data_dir)
    elif settings.retention.sweep:
        archived = feed.archived_index if feed else None
        merged = MergedPacks(GROUP_STORAGE, raft.host, sweeper, disk.space, archived)
        node.background.spawn_with_retry(merged.run, "free merged packs")

    stack.push_async_callback(loader.close)
    node.background.spawn(evictor.run(), "evict")
    return _TierParts(evictor=evictor, loader=loader, storer=storer, state=state, merged=merged)
