"""RepositoryService's calls that change a repository's settings or its path."""

import dataclasses

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.lookups.by_key import repository_in
from quorepo.cluster.state.machine.schema.paths import is_temporary
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.access.access_changes import AccessChanges
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.restrictions import Restrictions, Transfer
from quorepo.rpc.edge.access.retries import Retries
from quorepo.rpc.edge.access.visible_repositories import VisibleRepositories
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S, Core
from quorepo.rpc.edge.core_client.rejections import (
    check_result,
)
from quorepo.rpc.edge.grpc.calls.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.rpc.edge.grpc.services.common.conversions import (
    revision_message,
    revision_of,
)
from quorepo.rpc.edge.grpc.services.common.folder_targets import FolderTargets
from quorepo.rpc.edge.grpc.services.common.views import Views
from quorepo.rpc.edge.paths.folder_moves import FolderMoves
from quorepo.rpc.edge.paths.path_warnings import PathWarnings
from quorepo.rpc.edge.paths.review import PathReviews
from quorepo.rpc.edge.reads.confirmations import READ_INDEX_TIMEOUT_S
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Origin, Origins, Step
from quorepo.rpc.edge.request.rights import Resource
from quorepo.rpc.edge.writes.quotas import Quotas
from quorepo.rpc.edge.writes.repository_paths import Repositories
from quorepo.rpc.edge.writes.repository_rules import RepositoryRules
from quorepo.rpc.edge.writes.reservations import Reservation
from quorepo.storage.errors import (
    AlreadyExists,
    InvalidArgument,
    NotFound,
    Rejected,
    RepositoryNotFound,
)
from quorepo.storage.names import normalize_path, slash_warnings
from quorepo.v1 import common_pb2, repository_pb2

_DESCRIPTION_BYTES_MAX = 4096


@dataclasses.dataclass(eq=False, repr=False)
class UpdateCalls:
    """Updates and renames repositories."""

    access_changes: AccessChanges
    core: Core
    folder_moves: FolderMoves
    folder_targets: FolderTargets
    guard: Guard
    quotas: Quotas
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

    async def UpdateRepository(
        self, request: repository_pb2.UpdateRepositoryRequest, context: Context
    ) -> repository_pb2.UpdateRepositoryResponse:
        """Updates a repository's settings, but only the fields that the request sets."""
        await self.guard.authorize("admin", request.path)
        has_setting = request.HasField("description") or request.HasField("read_only")
        if request.HasField("past_open"):
            if has_setting:  # the two are in different logs, so only one of them might be applied
                raise InvalidArgument("set past_open in a request of its own")
            return await self._open_past(request, context)
        if not has_setting:
            raise InvalidArgument("nothing to change: set description, read_only or past_open")
        size = len(request.description.encode())
        if size > _DESCRIPTION_BYTES_MAX:
            raise InvalidArgument(
                f"description has {size} bytes, at most {_DESCRIPTION_BYTES_MAX} are kept"
            )
        view = await self.views.open(context, request.path, common_pb2.Consistency())
        command = self.origins.of(request).command()
        change = command.update_repository
        change.repository_id = view.repository_id
        if request.HasField("description"):
            change.description = request.description
        if request.HasField("read_only"):
            change.read_only = request.read_only
        timeout_s = time_left_s(context, PROPOSE_TIMEOUT_S)
        result = check_result(await self.core.propose(view.group, command, timeout_s))
        return repository_pb2.UpdateRepositoryResponse(
            revision=revision_of(result.repository.revision)
        )

    async def _open_past(
        self, request: repository_pb2.UpdateRepositoryRequest, context: Context
    ) -> repository_pb2.UpdateRepositoryResponse:
        """Opens or closes the repository's past. That changes access, and makes no revision."""
        view = await self.views.open(context, request.path, common_pb2.Consistency())
        resource = Resource(view.path, view.repository_id)
        result = await self.access_changes.propose(
            self.guard.past_change(caller(), resource, is_open=request.past_open),
            self.origins.of(request),
            time_left_s(context, PROPOSE_TIMEOUT_S),
        )
        await self.access_changes.nodes_behind(result.log_index)
        return repository_pb2.UpdateRepositoryResponse(revision=revision_message(view))

    async def RenameRepository(
        self, request: repository_pb2.RenameRepositoryRequest, context: Context
    ) -> repository_pb2.RenameRepositoryResponse:
        """Renames a repository or moves a folder."""
        origin = self.origins.of(request)
        if await self.folder_moves.is_folder_request(request, origin):
            return await self.folder_moves.move(request, origin)
        try:
            return await self._rename(request, context, origin)
        except RepositoryNotFound as error:
            if await self.folder_moves.has_repositories(Resource(f"{error.path}/")):
                error.next_step = "to move the folder, end both paths with a slash"
            raise

    async def _rename(
        self, request: repository_pb2.RenameRepositoryRequest, context: Context, origin: Origin
    ) -> repository_pb2.RenameRepositoryResponse:
        """Renames with one log entry of the directory. A retry gets its first answer."""
        identity = caller()

        # A retry is answered before the guard, because the first attempt took the caller's grant
        # away from the old path.
        if not identity.reads_all:
            for own in await self.reads.results.own(origin, Step.RENAME):
                is_same = own.result.path.path == normalize_path(request.new_path)
                if is_same and self.visible_repositories.may_read(identity, own.repository_id):
                    return await self._renamed(own.result.path)

        await self.guard.authorize("admin", request.path)
        await self.folder_targets.check(identity, request.new_path, request.path)
        await self.guard.authorize("create", request.new_path)
        path = normalize_path(request.path)
        new_path = normalize_path(request.new_path)
        if path == new_path:
            raise InvalidArgument(f"path and new_path are both {path!r}")

        await self.reads.states.confirm(time_left_s(context, READ_INDEX_TIMEOUT_S))
        view = await self.reads.find(path, consistency="local")
        if view is None and not request.dry_run:
            # Renamed by this same request already, or never there: apply keeps the answer.
            view = await self.reads.find(new_path, consistency="local")
        if view is None or not self.guard.may(
            identity, "admin", Resource(path, view.repository_id)
        ):
            raise RepositoryNotFound(path)

        if not is_temporary(path):  # a restore ends with a rename to the former name
            self.reads.check_new_path(new_path)
        transfer, warnings = None, slash_warnings(request.new_path)
        if view.path == path:  # else it is a retry
            await self.repositories.check_old_paths({path: view.repository_id})
            await self._review(request, view, new_path)  # first, because a callback may act
            await self.repository_rules.check_rename(
                origin, view, new_path, is_dry_run=request.dry_run
            )
            transfer, effects = await self._review(request, view, new_path)
            warnings += effects
            if request.dry_run:
                return await self._preview(origin, view, transfer, warnings)
            await transfer.restrict(view.repository_id, origin)

        try:
            result = await self.repositories.reservations.rename(
                Reservation(path, view.repository_id, view.group),
                new_path,
                view.row.counter,
                origin,
                time_left_s(context, PROPOSE_TIMEOUT_S),
            )
        except NotFound:
            raise RepositoryNotFound(path) from None

        # For a request id that was used before, apply returns that earlier request's result.
        await self.retries.check_stored_result(origin, result.path.repository_id)
        if result.path.path != new_path:
            raise Rejected("the request id belongs to another rename", unchanged=True)

        answer = await self._renamed(result.path)
        if transfer and answer.repository_id == view.repository_id:
            warnings += self.restrictions.warnings(identity, transfer, view.repository_id)
            if is_temporary(path):
                warnings += self.path_warnings.after_creation(transfer.target, is_copy=True)
        answer.warnings.extend(warnings)
        return answer

    async def _review(
        self, request: repository_pb2.RenameRepositoryRequest, view: RepositoryView, new_path: str
    ) -> tuple[Transfer, list[str]]:
        """Checks a rename's rights, target and effects. Returns the `none` grants that it must
        write, and its warnings.
        """
        transfer = self.repository_rules.check_move(
            Resource(view.path, view.repository_id), new_path
        )

        # Those grants would outlast the folder's, so a rename that is certain to fail writes none.
        must_be_free = transfer.kept or request.dry_run
        if must_be_free and await self.reads.find(new_path, consistency="local"):
            raise AlreadyExists(f"repository {new_path!r} already exists", unchanged=True)

        if is_temporary(view.path):  # a restore gives its copy the first real path
            return transfer, []
        effects = await self.path_reviews.of_repository(caller(), transfer)
        effects.require_accepted(request)
        return transfer, effects.warnings

    async def _preview(
        self, origin: Origin, view: RepositoryView, transfer: Transfer, warnings: list[str]
    ) -> repository_pb2.RenameRepositoryResponse:
        """Makes a rename's remaining checks, and returns the response that it would get."""
        new_path = transfer.target.path
        await self.quotas.admit_arrival(new_path, view.repository_id, view.repository_id)
        wanted = Reservation(new_path, view.repository_id, view.group)
        await self.repositories.check_former(wanted, origin)

        if transfer.kept:
            warnings.append(f"{new_path!r} keeps the restrictions of {view.path!r}")
        return repository_pb2.RenameRepositoryResponse(
            repository_id=view.repository_id,
            path=new_path,
            revision=revision_message(view),
            warnings=warnings,
        )

    async def _renamed(self, result: log_pb2.PathResult) -> repository_pb2.RenameRepositoryResponse:
        renamed = result.repository_id  # on a retry, the old path may hold another by now
        row = await self.reads.states.in_group(GROUP_STORAGE, lambda db: repository_in(db, renamed))
        if row is None:
            raise NotFound(f"repository {renamed!r} does not exist any more", missing="repository")
        return repository_pb2.RenameRepositoryResponse(
            repository_id=renamed,
            path=result.path,
            revision=common_pb2.Revision(incarnation=row.incarnation, counter=row.counter),
        )
