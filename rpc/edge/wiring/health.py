"""Builds the components that report the status of the node and the cluster."""

import dataclasses

from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.health.activity import Activity
from quorepo.rpc.edge.health.cluster_status import ClusterStatus
from quorepo.rpc.edge.health.feature_checks import FeatureChecks
from quorepo.rpc.edge.health.health_watch import HealthWatch
from quorepo.rpc.edge.health.node_reports import NodeReports
from quorepo.rpc.edge.health.own_status import OwnStatus
from quorepo.rpc.edge.health.readiness import Readiness
from quorepo.rpc.edge.health.url_probe import UrlProbe
from quorepo.rpc.edge.members.member_changes import Members
from quorepo.rpc.edge.wiring.edge import EdgeParts


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class HealthParts:
    """The components that report status, health and readiness, and change the membership."""

    members: Members
    url_probe: UrlProbe
    node_reports: NodeReports
    own_status: OwnStatus
    readiness: Readiness
    cluster_status: ClusterStatus
    activity: Activity
    health_watch: HealthWatch

    def jobs(self) -> list[BackgroundJob]:
        """Returns the background jobs that check this node and the cluster."""
        return [
            self.health_watch.job(),
            self.readiness.job(),
            self.readiness.slow_reads_job(),
            self.node_reports.job(),
            *self.url_probe.jobs(),
        ]


def wire_health(edge: EdgeParts, features: FeatureChecks) -> HealthParts:
    """Builds the components that report status, health and readiness, and change the membership.

    They read from most other components.
    """
    members = Members(edge.base.core, edge.replica.reads)
    url_probe = UrlProbe(edge.config)
    node_reports = _node_reports(edge, features, url_probe)
    own_status = OwnStatus(
        core=edge.base.core,
        derivation=edge.maintenance.derivation,
        directory=edge.replica.directory,
        features=features,
        fetch_cache=edge.replica.fetch_cache,
        pack_switch=edge.maintenance.pack_switch,
        push_slots=edge.pools.push_slots,
        stale_reads=edge.replica.stale_reads,
        workers=edge.pools.workers,
        config=edge.config,
    )
    readiness = Readiness(
        core=edge.base.core,
        node_reports=node_reports,
        own_status=own_status,
        push_slots=edge.pools.push_slots,
        stale_reads=edge.replica.stale_reads,
        stopping=edge.base.stopping,
        shedding=edge.base.shedding,
        notify_fronts=edge.fronts.collect_records,
        node=edge.config.node,
    )
    cluster_status = ClusterStatus(
        core=edge.base.core,
        features=features,
        node_reports=node_reports,
        own_status=own_status,
        peers=edge.external.peers,
        readiness=readiness,
        states=edge.replica.states,
        backup=edge.config.backup,
        cluster=edge.config.cluster,
        node=edge.config.node,
    )
    activity = Activity(
        features=features,
        fronts=edge.fronts,
        guard=edge.access.guard,
        peers=edge.external.peers,
        queries=edge.pools.queries,
        states=edge.replica.states,
        node=edge.config.node,
    )
    health_watch = HealthWatch(
        cluster_status, edge.pools.push_slots, readiness, edge.base.metrics, edge.config.node
    )
    return HealthParts(
        members=members,
        url_probe=url_probe,
        node_reports=node_reports,
        own_status=own_status,
        readiness=readiness,
        cluster_status=cluster_status,
        activity=activity,
        health_watch=health_watch,
    )


def _node_reports(edge: EdgeParts, features: FeatureChecks, url_probe: UrlProbe) -> NodeReports:
    node_reports = NodeReports(
        core=edge.base.core,
        directory=edge.replica.directory,
        features=features,
        fsck=edge.checks.fsck,
        issuer_keys=edge.external.issuer_keys,
        jobs=edge.base.job_runner,
        owners=edge.external.owners,
        stale_reads=edge.replica.stale_reads,
        url_probe=url_probe,
        users_file=edge.base.users_file,
        workers=edge.pools.workers,
        config=edge.config,
    )
    node_reports.add_signing_key(edge.checks.commit_keys.server.expires_s)
    return node_reports
