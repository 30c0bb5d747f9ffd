"""RepositoryService's calls that delete, undelete or purge a repository.

`rpc/edge/writes/repository_paths.py` orders the steps between the two Raft groups: it releases the
path after the repository is deleted.
"""

import dataclasses
from collections.abc import Sequence

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.lookups.by_key import repository_in
from quorepo.cluster.state.rows import RepositoryRow
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.restrictions import Restrictions, Transfer
from quorepo.rpc.edge.access.retries import Retries
from quorepo.rpc.edge.access.visible_repositories import VisibleRepositories
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S
from quorepo.rpc.edge.core_client.rejections import (
    NotDeleted,
    foreign_request,
)
from quorepo.rpc.edge.grpc.calls.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.rpc.edge.grpc.services.common.conversions import (
    revision_of,
    timestamp,
)
from quorepo.rpc.edge.grpc.services.common.views import Views
from quorepo.rpc.edge.grpc.services.repositories.repository_purge import RepositoryPurges
from quorepo.rpc.edge.paths.path_warnings import PathWarnings
from quorepo.rpc.edge.paths.review import PathReviews
from quorepo.rpc.edge.reads.confirmations import READ_INDEX_TIMEOUT_S
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.request.origin import Origins, Step
from quorepo.rpc.edge.request.request_context import authorize_repository
from quorepo.rpc.edge.request.rights import Identity, Resource
from quorepo.rpc.edge.writes.repository_expiries import RepositoryExpiries
from quorepo.rpc.edge.writes.repository_paths import Repositories
from quorepo.rpc.edge.writes.repository_rules import RepositoryRules
from quorepo.rpc.edge.writes.reservations import Reservation
from quorepo.storage.errors import (
    InvalidArgument,
    NotFound,
    RepositoryNotFound,
)
from quorepo.storage.names import normalize_path, slash_warnings
from quorepo.v1 import common_pb2, repository_pb2


@dataclasses.dataclass(eq=False, repr=False)
class DeletionCalls:
    """Deletes, expires, undeletes and purges repositories."""

    expiries: RepositoryExpiries
    guard: Guard
    purges: RepositoryPurges
    reads: Reads
    retries: Retries
    repositories: Repositories
    repository_rules: RepositoryRules
    restrictions: Restrictions
    path_reviews: PathReviews
    path_warnings: PathWarnings
    views: Views
    visible_repositories: VisibleRepositories
    origins: Origins

    async def DeleteRepository(
        self, request: repository_pb2.DeleteRepositoryRequest, context: Context
    ) -> repository_pb2.DeleteRepositoryResponse:
        """Deletes a repository. A retry with its request id never deletes the path's successor."""
        origin, results = self.origins.of(request), self.reads.results
        # Before the guard, because the first attempt ends the caller's grant.
        if own := await results.own(origin, Step.DELETE):
            return _deleted(own[0].result.repository)
        await self.guard.authorize("delete", request.path)
        await self.reads.states.confirm(time_left_s(context, READ_INDEX_TIMEOUT_S))
        path = normalize_path(request.path)
        key = await self._live_repository_at(path)
        if key is None:  # this node may know of the freed path before the deletion
            await self.reads.states.confirm(time_left_s(context, READ_INDEX_TIMEOUT_S))
        if earlier := await results.applied(origin, Step.DELETE):
            await self.retries.check_stored_result(origin, earlier[0].repository_id)
            return _deleted(earlier[0].result.repository)
        if key is None:
            await self.repositories.reservations.free_leftover(path, origin)
            raise RepositoryNotFound(path)
        self.repository_rules.check_deletion(path)
        warnings = self.path_warnings.before_deletion(Resource(path, key))
        deletion = await self.repositories.delete(
            path,
            origin=origin,
            only_id=key,  # rights and rules were checked for no other
            timeout_s=time_left_s(context, PROPOSE_TIMEOUT_S),
        )
        return _deleted(deletion, warnings)

    async def _live_repository_at(self, path: str) -> str | None:
        """Returns the id of the repository at a path. Unlike a view, this reads no refs."""
        if (named := await self.reads.path_row(path)) is None:
            return None
        key = named.repository_id
        row = await self.reads.states.in_group(GROUP_STORAGE, lambda db: repository_in(db, key))
        if row is None or row.deleted:
            return None
        authorize_repository(path, key, row.counter)
        return key

    async def ExpireRepository(
        self, request: repository_pb2.ExpireRepositoryRequest, context: Context
    ) -> repository_pb2.ExpireRepositoryResponse:
        """Sets or removes a repository's expiry. A rule against deletion allows the removal."""
        await self.guard.authorize("delete", request.path)
        origin = self.origins.of(request)
        if not (request.never or request.HasField("expires_in_s")):
            raise InvalidArgument("nothing to change: set expires_in_s, or never to true")
        view = await self.views.open(context, request.path, common_pb2.Consistency())
        expiry = log_pb2.End()
        if not request.never:
            expiry = self.expiries.validated(caller(), view.path, request.expires_in_s)
        done = await self.expiries.set(
            origin, view, expiry, time_left_s(context, PROPOSE_TIMEOUT_S)
        )
        return repository_pb2.ExpireRepositoryResponse(
            revision=revision_of(done.revision),
            expire_time=timestamp(done.end_ms) if done.end_ms else None,
        )

    async def UndeleteRepository(
        self, request: repository_pb2.UndeleteRepositoryRequest, context: Context
    ) -> repository_pb2.UndeleteRepositoryResponse:
        """Undeletes a repository: reserves the path for its id, then removes the tombstone."""
        identity = caller()
        if identity.reads_all:
            await self.guard.authorize("delete")
        origin = self.origins.of(request)

        await self.reads.states.confirm(time_left_s(context, READ_INDEX_TIMEOUT_S))
        wanted = request.repository_id
        row = await self.reads.states.in_group(GROUP_STORAGE, lambda db: repository_in(db, wanted))
        if row is None or not self._may_ask_to_undelete(identity, row):
            whose = "" if identity.reads_all else " that this caller may restore"
            raise NotFound(f"there was never a repository {wanted[:80]!r}{whose}")

        # A retry gets its first answer, although the repository is no longer deleted.
        first = await self.reads.results.of(origin, wanted)
        if first and first.HasField("repository"):
            own = [one.result for one in await self.reads.results.own(origin, Step.ATTEMPT)]
            if not (identity.reads_all or first in own):  # it names a former path
                raise foreign_request()
            path = request.path or first.repository.path
            source = Resource(first.repository.path or path, wanted)
            return self._undeleted(await self.restrictions.of_undeletion(source, path), first)
        if not row.deleted:
            raise NotDeleted(f"repository {wanted!r} is not deleted")

        path = normalize_path(request.path or row.deleted_path or "")
        await self.guard.authorize("create", path)
        if path != row.deleted_path:
            self.reads.check_new_path(path)

        reservation = Reservation(path, wanted, GROUP_STORAGE)
        source = Resource(row.deleted_path or path, wanted)
        transfer = await self.restrictions.of_undeletion(source, path)
        self.repository_rules.check_undeletion(transfer)
        warnings = slash_warnings(request.path)
        if path != source.path:
            effects = await self.path_reviews.of_repository(identity, transfer)
            effects.require_accepted(request)
            warnings += effects.warnings

        result = await self.repositories.reservations.undelete(
            reservation, origin, time_left_s(context, PROPOSE_TIMEOUT_S), transfer
        )
        answer = self._undeleted(transfer, result)
        answer.warnings.extend([one for one in warnings if one not in answer.warnings])
        return answer

    async def PurgeRepository(
        self, request: repository_pb2.PurgeRepositoryRequest, context: Context
    ) -> repository_pb2.PurgeRepositoryResponse:
        """Removes a deleted repository permanently."""
        return await self.purges.run(request, context)

    def _may_ask_to_undelete(self, identity: Identity, row: RepositoryRow) -> bool:
        """Returns whether the caller may undelete a repository, or learn that it is not deleted."""
        if row.deleted:
            return self.visible_repositories.may_undelete(identity, row)
        if self.visible_repositories.may_read(identity, row.repository_id):
            return True

        # An admin's retry must succeed even if a grant that the undeletion kept excludes the admin.
        return self._administers(row.repository_id)

    def _administers(self, repository_id: str) -> bool:
        paths = self.guard.paths_of(repository_id)
        return any(self.guard.administers(caller(), Resource(at, repository_id)) for at in paths)

    def _undeleted(
        self, transfer: Transfer, result: log_pb2.Result
    ) -> repository_pb2.UndeleteRepositoryResponse:
        target = transfer.target
        warnings = self.restrictions.warnings(caller(), transfer, target.repository_id)
        warnings += self.path_warnings.after_undeletion(target)
        return repository_pb2.UndeleteRepositoryResponse(
            path=target.path, revision=revision_of(result.repository.revision), warnings=warnings
        )


def _deleted(
    deletion: log_pb2.RepositoryResult, warnings: Sequence[str] = ()
) -> repository_pb2.DeleteRepositoryResponse:
    return repository_pb2.DeleteRepositoryResponse(
        revision=revision_of(deletion.revision),
        repository_id=deletion.repository_id,
        purge_time=timestamp(deletion.purge_ms) if deletion.purge_ms else None,
        warnings=warnings,
    )
