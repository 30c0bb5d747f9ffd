"""GetPathUsage: adds up the repositories at or below a path that the caller may read."""

import dataclasses
from collections.abc import Collection
from functools import partial
from sqlite3 import Connection

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.lookups.usage import lfs_files_of, living_among, packs_of
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.visible_repositories import VisibleRepositories
from quorepo.rpc.edge.reads.folder_usage import FolderUsage
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.rights import Identity, Resource
from quorepo.rpc.edge.writes.quotas import Quotas
from quorepo.v1.rule_pb2 import GetPathUsageResponse


@dataclasses.dataclass(eq=False, repr=False)
class PathUsage:
    """Adds up the storage that the repositories at or below a path use.

    It reads every repository again for each call, because the total depends on which repositories
    the caller may see.
    """

    guard: Guard
    quotas: Quotas
    states: States
    visible_repositories: VisibleRepositories

    async def of(self, identity: Identity, path: str) -> GetPathUsageResponse:
        """Sums the usage of the repositories at or below a path that the caller may read.

        `team` stands for `team/` unless the caller may read a repository of that name.
        """
        resource = self.guard.as_seen(identity, await self.guard.named(path, with_storage=True))
        packs, lfs_files = FolderUsage(resource.path), FolderUsage(resource.path)

        def count(keys: Collection[str], storage: Connection) -> None:
            living = living_among(storage, keys)
            packs.repositories += len(living)
            packs.add(packs_of(storage, living))
            lfs_files.add(lfs_files_of(storage, living))

        if resource.repository_id:
            await self.states.in_group(GROUP_STORAGE, partial(count, [resource.repository_id]))
        else:
            resource = Resource(resource.path.removesuffix("/") + "/")
            prefix = resource.path.removeprefix("/")
            async for rows, _ in self.visible_repositories.readable_paths(identity, "", prefix):
                keys = [row.repository_id for row in rows]
                await self.states.in_group(GROUP_STORAGE, partial(count, keys))
        # A refusal would name the limits to whoever may create there.
        may_know = self.guard.may(identity, "create", resource)
        own = [q for q in self.quotas.on(resource.path) if may_know and q.folder == resource.path]
        return GetPathUsageResponse(
            path=resource.path,
            repositories=packs.repositories,
            total_bytes=packs.total_bytes + lfs_files.total_bytes,
            pack_bytes=packs.total_bytes,
            lfs_bytes=lfs_files.total_bytes,
            max_total_bytes=min(filter(None, (q.max_total_bytes for q in own)), default=0),
            max_repositories=min(filter(None, (q.max_repositories for q in own)), default=0),
        )
