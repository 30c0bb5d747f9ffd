"""RepositoryService's calls that describe repositories from their state, without reading packs."""

import dataclasses
from functools import partial

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.lookups.key_ranges import at_or_below
from quorepo.cluster.state.lookups.listings import with_counts
from quorepo.cluster.state.lookups.usage import summaries
from quorepo.cluster.state.machine.lookups.lfs import lfs_totals
from quorepo.cluster.state.rows import RepositoryRow
from quorepo.rpc.config.git_settings import is_hidden
from quorepo.rpc.config.listener_config import AdvertiseSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.access.visible_repositories import VisibleRepositories
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.rpc.edge.grpc.services.common.conversions import (
    PageKey,
    object_format_message,
    page_size,
    revision_message,
    timestamp,
)
from quorepo.rpc.edge.grpc.services.common.read_messages import count_that_fit
from quorepo.rpc.edge.grpc.services.common.views import Views
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.rights import Resource
from quorepo.rpc.edge.writes.repository_expiries import expiry_times_ms
from quorepo.storage.errors import (
    RepositoryNotFound,
)
from quorepo.storage.moments import normalize_address
from quorepo.storage.names import normalize_path
from quorepo.v1 import common_pb2, repository_pb2

PAGE_SIZE, PAGE_SIZE_MAX = 100, 1000


@dataclasses.dataclass(eq=False, repr=False)
class QueryCalls:
    """Describes and lists repositories."""

    guard: Guard
    reads: Reads
    views: Views
    visible_refs: VisibleRefs
    visible_repositories: VisibleRepositories
    advertise: AdvertiseSection

    async def GetRepository(
        self, request: repository_pb2.GetRepositoryRequest, context: Context
    ) -> repository_pb2.GetRepositoryResponse:
        """Returns one repository, by path."""
        await self.guard.authorize("read", request.path)
        view = await self.views.open(context, request.path, request.consistency)
        [found] = await self._described([repository_message(view)])
        totals = partial(lfs_totals, repository_id=view.repository_id)
        lfs = await self.reads.states.lookup(view.group, totals)
        return repository_pb2.GetRepositoryResponse(
            repository=found,
            revision=revision_message(view),
            http_url=self.advertise.clone_url(view.path),
            ssh_url=self.advertise.ssh_url(view.path),
            lfs_file_count=lfs.files,
        )

    async def ListRepositories(
        self, request: repository_pb2.ListRepositoriesRequest, context: Context
    ) -> repository_pb2.ListRepositoriesResponse:
        """Returns a page of repositories in order of their paths."""
        chosen = [request.filter.SerializeToString(deterministic=True)]
        key = PageKey("repositories", request.path_prefix, *filter(None, chosen))
        token = key.key(request.page_token)
        size = page_size(request.page_size, PAGE_SIZE, PAGE_SIZE_MAX)
        after = await self.views.confirm_page(context, request.consistency, token)
        is_chosen = partial(self._is_chosen, request.filter)
        rows, following = await self.visible_repositories.readable_page(
            caller(), after, size, request.path_prefix, request.filter.path_contains, is_chosen
        )
        paths, hidden = [path for path, _ in rows], self.visible_refs.hidden_from(caller())
        counted, last = await self.reads.states.in_group(
            GROUP_STORAGE, lambda state: with_counts(state, paths, at_or_below(*hidden))
        )
        # The rows were read again with their counts, and may have changed.
        found = await self._described(
            [_message(*one, hidden) for one in counted if is_chosen(*one[:2])]
        )
        count = count_that_fit(found)
        following = found[count - 1].path if count < len(found) else last or following
        return repository_pb2.ListRepositoriesResponse(
            repositories=found[:count],
            next_page_token=following and key.token(await self.views.spanning_key(following)),
        )

    async def CheckRepositoryExists(
        self, request: repository_pb2.CheckRepositoryExistsRequest, context: Context
    ) -> repository_pb2.CheckRepositoryExistsResponse:
        """Returns whether a path has a repository that the caller may read."""
        path = normalize_address(request.path)
        await self.views.confirm(context, request.consistency)
        try:
            await self.guard.authorize("read", path)
            view = await self.reads.open(path, consistency="local")
        except RepositoryNotFound:
            return repository_pb2.CheckRepositoryExistsResponse(exists=False)
        return repository_pb2.CheckRepositoryExistsResponse(
            exists=True, revision=revision_message(view)
        )

    async def GetRepositorySize(
        self, request: repository_pb2.GetRepositorySizeRequest, context: Context
    ) -> repository_pb2.GetRepositorySizeResponse:
        """Returns the size and number of a repository's packs and LFS files, counted for one
        replica, and its numbers of objects and refs.
        """
        await self.guard.authorize("read", request.path)
        view = await self.views.open(context, request.path, request.consistency)

        lfs = await self.reads.states.in_group(
            view.group, lambda state: lfs_totals(state, view.repository_id)
        )
        is_partial = self.reads.sources.is_partial(view.path)

        def read() -> repository_pb2.GetRepositorySizeResponse:
            packs = view.pack_rows
            return repository_pb2.GetRepositorySizeResponse(
                pack_bytes=sum(pack.pack_bytes for pack in packs),
                objects=sum(pack.object_count for pack in packs),
                pack_count=len(packs),
                lfs_bytes=lfs.bytes,
                lfs_file_count=lfs.files,
                is_partial=is_partial,
                ref_count=len(view.refs),
                revision=revision_message(view),
            )

        return await self.reads.states.in_thread(read)

    async def GetRepositoryChecksum(
        self, request: repository_pb2.GetRepositoryChecksumRequest, context: Context
    ) -> repository_pb2.GetRepositoryChecksumResponse:
        """Returns a digest of the repository's refs, which is equal on all replicas at one
        revision.
        """
        await self.guard.authorize("read", normalize_path(request.path))
        view = await self.views.open(context, request.path, request.consistency)
        return repository_pb2.GetRepositoryChecksumResponse(
            checksum=view.row.checksum.hex(), revision=revision_message(view)
        )

    async def ListDeletedRepositories(
        self, request: repository_pb2.ListDeletedRepositoriesRequest, context: Context
    ) -> repository_pb2.ListDeletedRepositoriesResponse:
        """Returns a page of deleted repositories, sorted by id."""
        if caller().reads_all:
            await self.guard.authorize("delete")
        key = PageKey("deleted")  # its position is valid for any `below`
        token = key.key(request.page_token)
        size = page_size(request.page_size, PAGE_SIZE, PAGE_SIZE_MAX)
        after = await self.views.confirm_page(context, request.consistency, token)
        rows, following = await self.visible_repositories.undeletable_page(
            caller(), after, size, request.below.strip("/")
        )
        sizes = await self.reads.states.in_group(
            GROUP_STORAGE, lambda state: summaries(state, [row.repository_id for row in rows])
        )
        found = [
            repository_pb2.DeletedRepository(
                repository_id=row.repository_id,
                path=row.deleted_path or "",
                delete_time=timestamp(row.deleted_ms or 0),
                purge_time=timestamp(row.purge_ms or 0),
                revision=common_pb2.Revision(incarnation=row.incarnation, counter=row.counter),
                pack_bytes=sizes[row.repository_id].pack_bytes,
                lfs_bytes=sizes[row.repository_id].lfs_bytes,
            )
            for row in rows
        ]
        count = count_that_fit(found)
        following = rows[count - 1].repository_id if len(rows) > count else following
        return repository_pb2.ListDeletedRepositoriesResponse(
            repositories=found[:count],
            next_page_token=following and key.token(await self.views.spanning_key(following)),
        )

    def _is_chosen(
        self, chosen: repository_pb2.RepositoryFilter, path: str, row: RepositoryRow
    ) -> bool:
        """Returns whether a repository matches every field that the filter sets."""
        source = self._shown_source(row.forked_from)
        return (
            chosen.path_contains in path
            and chosen.object_format in (0, object_format_message(row.object_format))
            and (not chosen.HasField("read_only") or chosen.read_only == bool(row.read_only))
            and (not chosen.HasField("is_fork") or chosen.is_fork == bool(source))
            and chosen.forked_from_id in ("", source)
        )

    def _shown_source(self, source: str | None) -> str:
        """Returns the id of a fork's source if the caller may read that, or else an empty one."""
        return source if source and self.visible_repositories.may_read(caller(), source) else ""

    async def _described(
        self, messages: list[repository_pb2.Repository]
    ) -> list[repository_pb2.Repository]:
        """Completes messages with their sizes, their expiry and what depends on rights."""
        ids = [one.repository_id for one in messages]
        ends_ms = await expiry_times_ms(self.reads.states, ids)
        found = await self.reads.states.in_group(
            GROUP_STORAGE, partial(summaries, repository_ids=ids)
        )
        for message in messages:
            message.pack_bytes, message.lfs_bytes, pushed_ms = found[message.repository_id]
            if pushed_ms is not None:
                message.push_time.FromMilliseconds(pushed_ms)
            message.past_open = self.guard.is_past_open(
                Resource(message.path, message.repository_id)
            )
            if end_ms := ends_ms.get(message.repository_id):
                message.expire_time.FromMilliseconds(end_ms)
            message.forked_from_id = self._shown_source(message.forked_from_id)
        return messages


def repository_message(view: RepositoryView) -> repository_pb2.Repository:
    """Converts a repository's view to its API message."""
    message = _message(view.path, view.row, len(view.refs), len(view.pack_digests))
    message.head = view.head
    return message


def _message(
    path: str, row: RepositoryRow, refs: int, packs: int, hidden: tuple[bytes, ...] = ()
) -> repository_pb2.Repository:
    return repository_pb2.Repository(
        path=path,
        repository_id=row.repository_id,
        revision=common_pb2.Revision(incarnation=row.incarnation, counter=row.counter),
        object_format=object_format_message(row.object_format),
        object_format_undecided=row.is_undecided,
        head=b"" if row.detached_head or is_hidden(row.head, hidden) else row.head,
        create_time=timestamp(row.created_ms),
        ref_count=refs,
        pack_count=packs,
        checksum=row.checksum.hex(),
        description=row.description,
        read_only=bool(row.read_only),
        detached_head_oid=(row.detached_head or b"").hex(),
        forked_from_id=row.forked_from or "",
    )
