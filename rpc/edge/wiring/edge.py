"""Builds the edge without its optional features: the read path, the write path and maintenance."""

import dataclasses
import os
from pathlib import Path

from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.credential_expiry import expiring_credentials_job
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.fronts.pool import Fronts
from quorepo.rpc.edge.reads.pack_readers import readers_job
from quorepo.rpc.edge.wiring.access import wire_access
from quorepo.rpc.edge.wiring.base import BaseParts, ReplicaParts, wire_replica
from quorepo.rpc.edge.wiring.checks import CheckParts, PolicyParts, wire_checks, wire_policy
from quorepo.rpc.edge.wiring.external import ExternalParts, edge_logins, wire_external
from quorepo.rpc.edge.wiring.maintenance import MaintenanceParts, wire_maintenance
from quorepo.rpc.edge.wiring.pools import PoolParts, wire_pools
from quorepo.rpc.edge.wiring.read_path import ReadParts, wire_content, wire_fetch, wire_lfs
from quorepo.rpc.edge.wiring.write_path import (
    CreationParts,
    WriteParts,
    lfs_write_parts,
    wire_creation,
    wire_writes,
)
from quorepo.storage.processes.sampler import FOLDER_VARIABLE
from quorepo.storage.workers.memory import waiting_jobs


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class EdgeParts(ReadParts):
    """The results of the edge's steps, from which the features, health and the API are built."""

    fronts: Fronts
    pools: PoolParts
    external: ExternalParts
    policy: PolicyParts
    checks: CheckParts
    writes: WriteParts
    creation: CreationParts
    maintenance: MaintenanceParts

    def own_jobs(self) -> list[BackgroundJob]:
        """Returns the background jobs of these components, except the vital ones."""
        return [
            *self.read_jobs(),
            *self.fronts.jobs(),
            self.access.access_changes.job(),
            self.external.issuer_keys.job(),
            *self.maintenance.consolidation.jobs(),
            self.maintenance.derivation.job(),
            *self.maintenance.history_cuts.jobs(),
            self.maintenance.expiry.job(),
            self.checks.quotas.job(),
            self.maintenance.retentions.job(),
            self.maintenance.purge_entries.job(),
            self.external.owners.job(),
            expiring_credentials_job(self.replica.directory, self.base.metrics),
            readers_job(
                self.base.core, self.replica.states, self.access.guard.contexts, self.fronts.readers
            ),
        ]

    def vital_jobs(self) -> list[BackgroundJob]:
        """Returns the edge's essential background jobs, without which it may serve no request."""
        return [self.access.trail.job(), *self.vital_read_jobs(self.replica.states.has_tier)]


def wire_edge(base: BaseParts, front_count: int) -> EdgeParts:
    """Builds the components that store and serve repositories. No job or worker runs yet."""
    config = base.member_settings.config
    replica = wire_replica(config, base)
    fronts = _fronts(config, base, replica, front_count)
    pools = wire_pools(config, base, replica)

    external = wire_external(config, base, replica)
    logins = edge_logins(base, replica, external)
    access = wire_access(
        config, base, replica, pools.queries, logins, collect_records=fronts.collect_records
    )

    content = wire_content(config, base, replica, access, pools.queries, pools.read_slots)
    fetch = wire_fetch(config, base, replica, access, pools.builds, front_count)

    policy = wire_policy(config, base, replica, external, access)
    checks = wire_checks(config, base, replica, pools, external, access, policy)
    writes = wire_writes(config, base, replica, pools, access, policy, checks)
    lfs_writes = lfs_write_parts(config, base, replica, pools, checks, writes)
    lfs = wire_lfs(config, base, replica, access, pools.transfer_slots, lfs_writes)
    checks.lfs_checker.source_files = lfs.files
    creation = wire_creation(config, base, replica, pools, access, checks, writes, lfs)

    maintenance = wire_maintenance(config, base, replica, pools, checks, writes)
    _connect_gauges(base, replica, pools, maintenance)
    return EdgeParts(
        config, base, replica, access, content, fetch, lfs, fronts, pools, external, policy, checks,
        writes, creation, maintenance,
    )  # fmt: skip


def _fronts(config: NodeConfig, base: BaseParts, replica: ReplicaParts, front_count: int) -> Fronts:
    return Fronts(
        count=front_count,
        shedding=base.shedding,
        loads=replica.loads,
        stale_reads=replica.stale_reads,
        failures=base.failures,
        metrics=base.metrics,
        data_dir=config.node.data_dir,
    )


def _connect_gauges(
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
