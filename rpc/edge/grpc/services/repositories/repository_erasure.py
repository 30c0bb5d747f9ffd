"""`PruneRepository` with `erase`: immediately removes unreachable objects, such as leaked secrets.

A normal prune keeps them for a grace time, and the nodes keep the old packs for a retention after
that. An erasure skips both. Its response lists what is lost, and who else may still have a copy.
"""

import dataclasses

from quorepo.cluster.state.lookups.purges import former_tips
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.access.retries import Retries
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S, Core
from quorepo.rpc.edge.core_client.rejections import check_result
from quorepo.rpc.edge.grpc.services.repositories.repository_purge import RepositoryPurges
from quorepo.rpc.edge.maintenance.consolidation import Maintenance
from quorepo.rpc.edge.maintenance.pack_switch import MaintenanceOutcome
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Clock, Origin, Step
from quorepo.storage.errors import OutcomeUnknown, QuorepoError
from quorepo.storage.limits import StorageLimits
from quorepo.storage.maintenance.maintenance_jobs import FindUnreachable
from quorepo.storage.names import normalize_path
from quorepo.storage.workers.worker_pool import WorkerPool
from quorepo.v1.repository_pb2 import Erasure, PruneRepositoryRequest

_REFS_MAX = 1000


@dataclasses.dataclass(eq=False, repr=False)
class RepositoryErasures:
    """Permanently removes the unreachable objects of repositories that are not deleted."""

    core: Core
    purges: RepositoryPurges
    reads: Reads
    retries: Retries
    maintenance: Maintenance
    workers: WorkerPool
    clock: Clock
    limits: StorageLimits

    async def run(
        self, request: PruneRepositoryRequest, origin: Origin
    ) -> tuple[MaintenanceOutcome, Erasure]:
        """Prunes a repository's unreachable objects without a grace period, and ends the retention
        of its replaced packs, so that the nodes delete them.

        Only for an admin of `/`. Must not be cancelled. Raises as `Pruning.prune`.
        """
        view = await self.reads.open(normalize_path(request.path))
        erasure = await self._describe(view, request.forks_after)
        last = origin.at(Step.END_RETENTION)
        if request.dry_run:  # `of` would refuse another admin, because a dry run is another request
            applied = await self.reads.results.applied(origin, Step.END_RETENTION)
            is_done = any(one.repository_id == view.repository_id for one in applied)
        else:
            kept = await self.reads.results.of(last, view.repository_id)
            is_done = kept is not None and bool(check_result(kept))
        if is_done:  # a retry neither erases nor lists what has become unreachable since
            erasure.unreachable_objects = erasure.ref_count = 0
            del erasure.refs[:]
        if request.dry_run or is_done:
            return MaintenanceOutcome(
                view.row.revision, len(view.pack_rows), len(view.pack_rows)
            ), erasure
        # A prune keeps what was reachable at the time of the log's last entry. That may be the
        # force push that dropped the secret, so a later time is needed.
        as_of_ms = await self.retries.first_attempt_ms(origin, view)
        outcome = await self.maintenance.prune(
            view.path,
            origin,
            grace_s=0,
            unnamed_lfs_files=request.unnamed_lfs_files,
            as_of_ms=as_of_ms,
        )
        try:
            await self._end_retention(view, last)
        except QuorepoError as error:
            raise OutcomeUnknown(
                f"the prune is done, but the nodes may still keep the old packs: {error.message}",
                next_step="retry the request",
            ) from error
        return outcome, erasure

    async def _end_retention(self, view: RepositoryView, step: Origin) -> None:
        command = step.command()
        command.first_seen_ms = self.clock.now_ms()  # the prune may have outlasted the retry window
        command.end_retention.CopyFrom(
            log_pb2.EndRetention(repository_id=view.repository_id, repository_path=view.path)
        )
        check_result(await self.core.propose(view.group, command, PROPOSE_TIMEOUT_S))

    async def _describe(self, view: RepositoryView, forks_after: str) -> Erasure:
        copies = await self.purges.describe(view.group, view.row, forks_after)
        if forks_after:
            return Erasure(forks=copies.forks, fork_count=copies.fork_count)
        states, key = self.reads.states, view.repository_id
        former = await states.in_group(view.group, lambda state: former_tips(state, key))

        def job() -> FindUnreachable:
            head = [view.row.detached_head] if view.row.detached_head else []
            return FindUnreachable([*view.refs.values(), *head], [oid for _, oid in former])

        objects, lost = await self.workers.run(
            await states.in_thread(job), view.describe(), self.limits.worker_timeout_s
        )
        refs = sorted({name for name, oid in former if oid in lost})
        return Erasure(
            unreachable_objects=objects,
            refs=refs[:_REFS_MAX],
            ref_count=len(refs),
            forks=copies.forks,
            fork_count=copies.fork_count,
            has_backup=copies.has_backup,
            has_tier=await states.has_tier(),
        )
