"""The calls of RepositoryService that change, move, copy and bring back whole repositories.

Owns their translation; a part of `repository_service.RepositoryService`. The order of the steps
between the two groups is that of `quorepo.rpc.writes.repository_paths`: a path is reserved before
its repository comes into being, and released after it went.
"""

from __future__ import annotations

from quorepo.cluster.state.reader import StateReader
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.core.core_client import PROPOSE_TIMEOUT_S, check_result
from quorepo.rpc.core.rejections import NotDeleted
from quorepo.rpc.edge_context import EdgeContext
from quorepo.rpc.grpc.conversions import (
    PageKey,
    open_view,
    page_size,
    request_uuid,
    telling_request_id,
    time_left_s,
    timestamp,
)
from quorepo.rpc.grpc.error_status import Context
from quorepo.rpc.grpc.interceptor import caller
from quorepo.rpc.grpc.listings import confirm_page, spanning_key
from quorepo.rpc.grpc.read_messages import fitting
from quorepo.rpc.grpc.ref_writes import revision_of
from quorepo.rpc.reads.reads import GROUP_STORAGE, READ_INDEX_TIMEOUT_S
from quorepo.rpc.writes.reservations import Reservation
from quorepo.storage.errors import (
    InvalidArgument,
    NotFound,
    Rejected,
    RepositoryNotFound,
)
from quorepo.storage.names import normalize_path
from quorepo.v1 import common_pb2, repository_pb2

__all__ = ["RepositoryWrites"]

_DESCRIPTION_BYTES_MAX = 4096
_PAGE_SIZE, _PAGE_SIZE_MAX = 100, 1000


class RepositoryWrites:
    """See protos/quorepo/v1/repository.proto."""

    _edge: EdgeContext
    _storage: StateReader

    async def UpdateRepository(
        self, request: repository_pb2.UpdateRepositoryRequest, context: Context
    ) -> repository_pb2.UpdateRepositoryResponse:
        """Only the fields that are set."""
        identity = caller()
        self._edge.authenticator.authorize(identity, "admin", request.path)
        request_id = request_uuid(request.request_id)
        with telling_request_id(request_id):
            if not (request.HasField("description") or request.HasField("read_only")):
                raise InvalidArgument("nothing to change: set description or read_only")
            size = len(request.description.encode())
            if size > _DESCRIPTION_BYTES_MAX:
                raise InvalidArgument(
                    f"description has {size} bytes, at most {_DESCRIPTION_BYTES_MAX} are kept"
                )
            view = await open_view(self._edge, context, request.path, common_pb2.Consistency())
            command = self._edge.origin(identity.user, request_id.bytes).command()
            change = command.update_repository
            change.repository_id = view.repository_id
            if request.HasField("description"):
                change.description = request.description
            if request.HasField("read_only"):
                change.read_only = request.read_only
            timeout_s = time_left_s(context, PROPOSE_TIMEOUT_S)
            result = check_result(await self._edge.core.propose(view.group, command, timeout_s))
        return repository_pb2.UpdateRepositoryResponse(
            revision=revision_of(result.repository.revision)
        )

    async def RenameRepository(
        self, request: repository_pb2.RenameRepositoryRequest, context: Context
    ) -> repository_pb2.RenameRepositoryResponse:
        """One entry of the directory. A repeated request finds its own answer first."""
        identity = caller()
        self._edge.authenticator.authorize(identity, "admin", request.path)
        self._edge.authenticator.authorize(identity, "create", request.new_path)
        request_id = request_uuid(request.request_id)
        origin = self._edge.origin(identity.user, request_id.bytes)
        with telling_request_id(request_id):
            path, new_path = normalize_path(request.path), normalize_path(request.new_path)
            if path == new_path:
                raise InvalidArgument(f"path and new_path are both {path!r}")
            await self._edge.reads.confirm(time_left_s(context, READ_INDEX_TIMEOUT_S))
            view = await self._edge.reads.find(path, consistency="local")
            if view is None:
                # Renamed by this same request already, or never there: apply keeps the answer.
                view = await self._edge.reads.find(new_path, consistency="local")
            if view is None:
                raise RepositoryNotFound(path)
            try:
                result = await self._edge.repositories.reservations.rename(
                    Reservation(path, view.repository_id, view.group),
                    new_path,
                    view.row.counter,
                    origin,
                    time_left_s(context, PROPOSE_TIMEOUT_S),
                )
            except NotFound:
                raise RepositoryNotFound(path) from None
            if result.path.path != new_path:
                raise Rejected("the request id is that of another renaming; nothing was changed")
            renamed = result.path.repository_id  # of a repeat maybe not what is at `path` by now
            row = await self._edge.reads.in_thread(lambda: self._storage.repository(renamed))
            if row is None:
                raise NotFound(
                    f"repository {renamed!r} does not exist any more", missing="repository"
                )
        return repository_pb2.RenameRepositoryResponse(
            repository_id=renamed,
            path=new_path,
            revision=common_pb2.Revision(incarnation=row.incarnation, counter=row.counter),
        )

    async def ForkRepository(
        self, request: repository_pb2.ForkRepositoryRequest, context: Context
    ) -> repository_pb2.ForkRepositoryResponse:
        """Reserves the path, then copies in one entry; packs are linked."""
        identity = caller()
        self._edge.authenticator.authorize(identity, "read", request.path)
        self._edge.authenticator.authorize(identity, "create", request.new_path)
        request_id = request_uuid(request.request_id)
        origin = self._edge.origin(identity.user, request_id.bytes)
        with telling_request_id(request_id):
            new_path = normalize_path(request.new_path)
            view = await open_view(self._edge, context, request.path, common_pb2.Consistency())

            def command_for(repository_id: str, attempt: int) -> log_pb2.Command:
                command = (origin.step(f"fork {attempt}") if attempt else origin).command()
                command.fork_repository.repository_id = repository_id
                command.fork_repository.source_id = view.repository_id
                return command

            result = await self._edge.repositories.reservations.make(
                new_path, origin, command_for, time_left_s(context, PROPOSE_TIMEOUT_S)
            )
        made = result.repository
        return repository_pb2.ForkRepositoryResponse(
            repository_id=made.repository_id,
            path=new_path,
            revision=revision_of(made.revision),
            source_revision=revision_of(made.source_revision),
        )

    async def UndeleteRepository(
        self, request: repository_pb2.UndeleteRepositoryRequest, context: Context
    ) -> repository_pb2.UndeleteRepositoryResponse:
        """Reserves the path for the tombstone's id, then takes the tombstone back."""
        identity = caller()
        self._edge.authenticator.authorize(identity, "delete", request.path)
        request_id = request_uuid(request.request_id)
        origin = self._edge.origin(identity.user, request_id.bytes)
        with telling_request_id(request_id):
            await self._edge.reads.confirm(time_left_s(context, READ_INDEX_TIMEOUT_S))
            wanted = request.repository_id
            row = await self._edge.reads.in_thread(lambda: self._storage.repository(wanted))
            if row is None:
                raise NotFound(f"there was never a repository {wanted[:80]!r}")
            known = await self._edge.reads.kept(GROUP_STORAGE, origin.request_id, wanted)
            if known is not None and known.WhichOneof("kind") == "repository":
                return _undeleted(request.path or known.repository.path, known)
            if not row.deleted:
                raise NotDeleted(f"repository {wanted!r} is not deleted")
            path = normalize_path(request.path or row.deleted_path or "")
            place = Reservation(path, wanted, GROUP_STORAGE)
            result = await self._edge.repositories.reservations.take_back(
                place, origin, time_left_s(context, PROPOSE_TIMEOUT_S)
            )
        return _undeleted(path, result)

    async def ListDeletedRepositories(
        self, request: repository_pb2.ListDeletedRepositoriesRequest, context: Context
    ) -> repository_pb2.ListDeletedRepositoriesResponse:
        """A page in order of the ids."""
        self._edge.authenticator.authorize(caller(), "delete")
        key = PageKey("deleted")
        token = key.key(request.page_token)
        size = page_size(request.page_size, _PAGE_SIZE, _PAGE_SIZE_MAX)
        after = await confirm_page(self._edge, context, request.consistency, token)
        rows = await self._edge.reads.in_thread(lambda: self._storage.undeletable(after, size + 1))
        found = [
            repository_pb2.DeletedRepository(
                repository_id=row.repository_id,
                path=row.deleted_path or "",
                delete_time=timestamp(row.deleted_ms or 0),
                purge_time=timestamp(row.purge_ms or 0),
                revision=common_pb2.Revision(incarnation=row.incarnation, counter=row.counter),
            )
            for row in rows[:size]
        ]
        count = fitting(found)
        following = rows[count - 1].repository_id if len(rows) > count else ""
        return repository_pb2.ListDeletedRepositoriesResponse(
            repositories=found[:count],
            next_page_token=following and key.token(await spanning_key(self._edge, following)),
        )


def _undeleted(path: str, result: log_pb2.Result) -> repository_pb2.UndeleteRepositoryResponse:
    return repository_pb2.UndeleteRepositoryResponse(
        path=path, revision=revision_of(result.repository.revision)
    )
