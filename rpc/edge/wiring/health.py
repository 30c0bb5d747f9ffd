"""Builds the components that report the status of the node and the cluster, and the gauges."""

import dataclasses
import os
from pathlib import Path

from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.fronts.pool import Fronts
from quorepo.rpc.edge.health.activity import Activity
from quorepo.rpc.edge.health.cluster_status import ClusterStatus
from quorepo.rpc.edge.health.feature_checks import FeatureChecks
from quorepo.rpc.edge.health.health_watch import HealthWatch
from quorepo.rpc.edge.health.node_reports import NodeReports
from quorepo.rpc.edge.health.own_status import OwnStatus
from quorepo.rpc.edge.health.readiness import Readiness
from quorepo.rpc.edge.health.url_probe import UrlProbe
from quorepo.rpc.edge.members.member_changes import Members
from quorepo.rpc.edge.members.peer_channels import PeerChannels
from quorepo.rpc.edge.wiring.access import AccessParts
from quorepo.rpc.edge.wiring.base import BaseParts, ReplicaParts
from quorepo.rpc.edge.wiring.checks import CheckParts
from quorepo.rpc.edge.wiring.external import ExternalParts
from quorepo.rpc.edge.wiring.maintenance import MaintenanceParts
from quorepo.rpc.edge.wiring.pools import PoolParts
from quorepo.storage.processes.sampler import FOLDER_VARIABLE
from quorepo.storage.workers.memory import waiting_jobs


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class HealthParts:
    """The components that report status, health and readiness, and change the membership."""

    peers: PeerChannels
    members: Members
    url_probe: UrlProbe
    node_reports: NodeReports
    own_status: OwnStatus
    readiness: Readiness
    cluster_status: ClusterStatus
    activity: Activity
    health_watch: HealthWatch


def wire_health(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    fronts: Fronts,
    pools: PoolParts,
    external: ExternalParts,
    access: AccessParts,
    checks: CheckParts,
    maintenance: MaintenanceParts,
    features: FeatureChecks,
) -> HealthParts:
    """Builds the components that report status, health and readiness, and change the membership.

    They read from most other components.
    """
    peers = PeerChannels(config)
    members = Members(base.core, replica.reads)
    url_probe = UrlProbe(config)
    node_reports = _node_reports(
        config, base, replica, pools, external, checks, features, url_probe
    )
    own_status = OwnStatus(
        core=base.core,
        derivation=maintenance.derivation,
        directory=replica.directory,
        features=features,
        fetch_cache=replica.fetch_cache,
        pack_switch=maintenance.pack_switch,
        push_slots=pools.push_slots,
        stale_reads=replica.stale_reads,
        workers=pools.workers,
        config=config,
    )
    readiness = Readiness(
        core=base.core,
        node_reports=node_reports,
        own_status=own_status,
        push_slots=pools.push_slots,
        stale_reads=replica.stale_reads,
        stopping=base.stopping,
        shedding=base.shedding,
        notify_fronts=fronts.collect_records,
        node=config.node,
    )
    cluster_status = ClusterStatus(
        core=base.core,
        features=features,
        node_reports=node_reports,
        own_status=own_status,
        peers=peers,
        readiness=readiness,
        states=replica.states,
        backup=config.backup,
        cluster=config.cluster,
        node=config.node,
    )
    activity = Activity(
        features=features,
        fronts=fronts,
        guard=access.guard,
        peers=peers,
        queries=pools.queries,
        states=replica.states,
        node=config.node,
    )
    health_watch = HealthWatch(
        cluster_status, pools.push_slots, readiness, base.metrics, config.node
    )
    return HealthParts(
        peers=peers,
        members=members,
        url_probe=url_probe,
        node_reports=node_reports,
        own_status=own_status,
        readiness=readiness,
        cluster_status=cluster_status,
        activity=activity,
        health_watch=health_watch,
    )


def _node_reports(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    pools: PoolParts,
    external: ExternalParts,
    checks: CheckParts,
    features: FeatureChecks,
    url_probe: UrlProbe,
) -> NodeReports:
    node_reports = NodeReports(
        core=base.core,
        directory=replica.directory,
        features=features,
        fsck=checks.fsck,
        issuer_keys=external.issuer_keys,
        jobs=base.job_runner,
        owners=external.owners,
        stale_reads=replica.stale_reads,
        url_probe=url_probe,
        users_file=base.users_file,
        workers=pools.workers,
        config=config,
    )
    node_reports.add_signing_key(checks.commit_keys.server.expires_s)
    return node_reports


def connect_gauges(
    base: BaseParts, replica: ReplicaParts, pools: PoolParts, maintenance: MaintenanceParts
) -> None:
    """Gives the edge's Prometheus gauges the functions that read their values at a scrape."""
    metrics = base.metrics
    metrics.cache_answers.set_function(lambda: replica.fetch_cache.pack_count)
    metrics.cache_bytes.set_function(lambda: replica.fetch_cache.bytes_held)
    metrics.workers_busy.set_function(lambda: pools.workers.running)
    metrics.workers_queue.set_function(lambda: pools.workers.queued)
    if folder := os.environ.get(FOLDER_VARIABLE):
        metrics.workers_paused.set_function(lambda: waiting_jobs(Path(folder)))
    metrics.pushes_waiting.set_function(lambda: pools.push_slots.waiting)
    metrics.fetches_waiting.set_function(lambda: pools.fetch_slots.waiting)
    metrics.packs_to_derive.set_function(lambda: maintenance.derivation.waiting)
    metrics.users_file_unusable.set_function(lambda: bool(base.users_file.problem))
    metrics.learner_behind.set_function(lambda: (replica.stale_reads.behind_ms or 0) / 1000)
    metrics.access_age.set_function(lambda: replica.directory.age_ms / 1000)
