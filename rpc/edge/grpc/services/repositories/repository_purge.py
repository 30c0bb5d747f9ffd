"""`PurgeRepository`: ends a deleted repository's retention, so that the nodes delete its data now.

It finds the *tombstone* (the deleted repository's row), and proposes the purge. The response lists
the forks, because they keep their copies of its objects.
"""

import dataclasses
import math
from sqlite3 import Connection

from quorepo.cluster.backup.backup_config import BackupSection
from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.lookups.by_key import repository_in
from quorepo.cluster.state.lookups.purges import deleted_at_path, sharing_repositories
from quorepo.cluster.state.lookups.usage import summaries
from quorepo.cluster.state.machine.lookups.access import paths_of
from quorepo.cluster.state.rows import RepositoryRow
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.core_client.rejections import NotDeleted, check_result
from quorepo.rpc.edge.grpc.calls.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.rpc.edge.maintenance.purges import Purges
from quorepo.rpc.edge.reads.confirmations import READ_INDEX_TIMEOUT_S
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.request.origin import Origin, Origins, Step
from quorepo.storage.errors import InvalidArgument, NotFound, Rejected
from quorepo.storage.names import normalize_path
from quorepo.v1.common_pb2 import Revision
from quorepo.v1.repository_pb2 import PurgeRepositoryRequest, PurgeRepositoryResponse

_FORKS_MAX = 1000
_NAMED_MAX = 10


@dataclasses.dataclass(eq=False, repr=False)
class RepositoryPurges:
    """Erases deleted repositories permanently.

    See protos/quorepo/v1/repository.proto, PurgeRepository.
    """

    purges: Purges
    guard: Guard
    reads: Reads
    origins: Origins
    backup: BackupSection

    async def run(
        self, request: PurgeRepositoryRequest, context: Context
    ) -> PurgeRepositoryResponse:
        """Purges a repository. Needs an admin of `/`, since the answer names forks at any path."""
        await self.guard.authorize("admin")
        # With a step of its own, the stored result of another call with this request id cannot be
        # mistaken for that of a purge.
        origin = self.origins.of(request).at(Step.PURGE)
        if bool(request.path) == bool(request.repository_id):
            raise InvalidArgument("PurgeRepository needs either `repository_id` or `path`")
        await self.reads.states.confirm(time_left_s(context, READ_INDEX_TIMEOUT_S))
        group, row = await self._tombstone(request, origin)
        response = await self.describe(group, row, request.forks_after)
        if request.dry_run:  # a retry of the purge itself could no longer report the sizes
            key = row.repository_id
            found = await self.reads.states.in_group(group, lambda state: summaries(state, [key]))
            response.pack_bytes, response.lfs_bytes, _ = found[key]
        else:
            timeout_s = time_left_s(context, math.inf)
            await self.purges.purge(group, row.repository_id, origin, timeout_s)
        return response

    async def _tombstone(
        self, request: PurgeRepositoryRequest, origin: Origin
    ) -> tuple[int, RepositoryRow]:
        """Returns the deleted repository's group and row.

        A retry gets the repository of the first attempt, never a later one with the same path.
        """
        path = request.path and normalize_path(request.path)
        first = await self.reads.results.of(origin)

        def read(connection: Connection) -> list[RepositoryRow]:
            ids = [request.repository_id]
            if path:
                ids = (
                    deleted_at_path(connection, path)
                    if first is None
                    else [check_result(first).repository.repository_id]
                )
            return [row for each in ids if (row := repository_in(connection, each))]

        reads, name = self.reads, path or request.repository_id[:80]
        found = [
            (group, row)
            for group in reads.states.groups
            for row in await reads.states.in_group(group, read)
        ]
        if len(found) > 1:
            ids = ", ".join(row.repository_id for _, row in found[:_NAMED_MAX])
            raise Rejected(
                f"{len(found)} repositories were deleted at {path!r} ({ids})",
                unchanged=True,
                next_step="quorepo repo purge --id REPOSITORY_ID",
            )
        if found and found[0][1].deleted:
            return found[0]
        if found or (path and await reads.find(path, consistency="local")):
            raise NotDeleted(
                f"repository {name!r} is not deleted",
                unchanged=True,
                next_step="delete it first: quorepo repo delete PATH",
            )
        error = NotFound(
            f"there is no deleted repository {name!r}", next_step="quorepo repo deleted"
        )
        error.metadata.update(self.guard.renamed_to(caller(), path))
        raise error

    async def describe(self, group: int, row: RepositoryRow, after: str) -> PurgeRepositoryResponse:
        """Builds the response to a purge: the repository's id and path, and a page of the related
        repositories, such as forks, that keep copies of its objects.
        """
        forks = await self.reads.states.in_group(
            group, lambda state: sharing_repositories(state, row.repository_id)
        )
        page = [fork for fork in forks if fork[0] > after][:_FORKS_MAX]

        def named(directory: Connection) -> list[PurgeRepositoryResponse.Fork]:
            return [
                PurgeRepositoryResponse.Fork(
                    repository_id=fork,
                    path=deleted_path or next(iter(paths_of(directory, fork)), ""),
                    deleted=deleted_path is not None,
                )
                for fork, deleted_path in page
            ]

        return PurgeRepositoryResponse(
            repository_id=row.repository_id,
            revision=Revision(incarnation=row.incarnation, counter=row.counter),
            path=row.deleted_path or "",
            forks=await self.reads.states.in_group(GROUP_DIRECTORY, named),
            fork_count=len(forks),
            has_backup=bool(self.backup.url),
        )
