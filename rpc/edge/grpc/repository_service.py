"""RepositoryService of quorepo.v1: the calls that concern a whole repository.

`rpc/edge/writes/repository_paths.py` orders the steps between the two Raft groups: it reserves a
path before the repository is created, and releases the path after the repository is deleted.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from quorepo.cluster.state.lookups.key_ranges import at_or_below
from quorepo.cluster.state.lookups.listings import with_counts
from quorepo.cluster.state.lookups.undo import log_time_ms
from quorepo.cluster.state.machine.lookups.lfs import lfs_totals
from quorepo.cluster.state.machine.schema.paths import is_temporary
from quorepo.cluster.state.machine.schema.work import WORK_LEVEL
from quorepo.cluster.state.rows import RepositoryRow
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.config.git_settings import is_hidden
from quorepo.rpc.config.listener_config import AdvertiseSection
from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.access.access_changes import AccessChanges
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.minting import Minter, Minting
from quorepo.rpc.edge.access.ref_patterns import checked_patterns
from quorepo.rpc.edge.access.restrictions import Restrictions, Transfer
from quorepo.rpc.edge.access.retries import Retries
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.access.visible_repositories import VisibleRepositories
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S, Core
from quorepo.rpc.edge.core_client.rejections import (
    MembersTooOld,
    NotDeleted,
    Reverify,
    check_result,
    foreign_request,
)
from quorepo.rpc.edge.grpc.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.conversions import (
    PageKey,
    branch_name,
    object_format_message,
    object_format_of,
    page_size,
    revision_message,
    revision_of,
    timestamp,
)
from quorepo.rpc.edge.grpc.error_status import Context
from quorepo.rpc.edge.grpc.interceptor import caller
from quorepo.rpc.edge.grpc.path_warnings import PathWarnings
from quorepo.rpc.edge.grpc.read_messages import check_count, fitting, read_timeout_s
from quorepo.rpc.edge.grpc.repository_erasure import RepositoryErasures
from quorepo.rpc.edge.grpc.repository_purge import RepositoryPurges
from quorepo.rpc.edge.grpc.views import Views
from quorepo.rpc.edge.imports.separate_forks import SeparateForks
from quorepo.rpc.edge.lfs.missing_files import missing_files
from quorepo.rpc.edge.reads import objects
from quorepo.rpc.edge.reads.archives import Archive, lfs_contents
from quorepo.rpc.edge.reads.confirmations import READ_INDEX_TIMEOUT_S
from quorepo.rpc.edge.reads.history import HistoryReads, commit_named, head_of
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import GROUP_STORAGE
from quorepo.rpc.edge.request.origin import Origin, Origins, Step
from quorepo.rpc.edge.request.request_context import current_request
from quorepo.rpc.edge.request.rights import Resource
from quorepo.rpc.edge.request.tasks import Tasks
from quorepo.rpc.edge.upkeep.consolidation import Maintenance
from quorepo.rpc.edge.upkeep.pack_switch import Outcome
from quorepo.rpc.edge.writes.commit_names import CommitNames
from quorepo.rpc.edge.writes.fork_space import ForkSpace
from quorepo.rpc.edge.writes.repository_expiries import RepositoryExpiries
from quorepo.rpc.edge.writes.repository_paths import Repositories
from quorepo.rpc.edge.writes.repository_rules import RepositoryRules
from quorepo.rpc.edge.writes.reservations import Reservation
from quorepo.storage.errors import (
    InvalidArgument,
    NotFound,
    QuorepoError,
    Rejected,
    RepositoryNotFound,
    Unavailable,
)
from quorepo.storage.history import questions, streams
from quorepo.storage.history.history_source import History
from quorepo.storage.history.revisions import shown
from quorepo.storage.limits import StorageLimits
from quorepo.storage.moments import normalize_address
from quorepo.storage.names import normalize_path
from quorepo.v1 import common_pb2, repository_pb2, repository_pb2_grpc

_PAGE_SIZE, _PAGE_SIZE_MAX = 100, 1000
_GRACE_S_MAX = 10 * 366 * 86_400.0
_DESCRIPTION_BYTES_MAX = 4096
_PREFIX_BYTES_MAX = 1024
_FORMATS = {
    repository_pb2.ARCHIVE_FORMAT_UNSPECIFIED: "tar",
    repository_pb2.ARCHIVE_FORMAT_TAR: "tar",
    repository_pb2.ARCHIVE_FORMAT_TAR_GZ: "tar.gz",
    repository_pb2.ARCHIVE_FORMAT_ZIP: "zip",
}


class RepositoryService(repository_pb2_grpc.RepositoryServiceServicer):
    """Manages repositories. Has the calls in the order of protos/quorepo/v1/repository.proto."""

    def __init__(
        self,
        access_changes: AccessChanges,
        commit_names: CommitNames,
        core: Core,
        expiries: RepositoryExpiries,
        fork_space: ForkSpace,
        guard: Guard,
        history: HistoryReads,
        minter: Minter,
        purges: RepositoryPurges,
        erasures: RepositoryErasures,
        reads: Reads,
        retries: Retries,
        repositories: Repositories,
        repository_rules: RepositoryRules,
        restrictions: Restrictions,
        path_warnings: PathWarnings,
        separate_forks: SeparateForks,
        maintenance: Maintenance,
        views: Views,
        visible_refs: VisibleRefs,
        visible_repositories: VisibleRepositories,
        tasks: Tasks,
        origins: Origins,
        advertise: AdvertiseSection,
        api: ApiSection,
        limits: StorageLimits,
    ) -> None:
        self._access_changes = access_changes
        self._commit_names = commit_names
        self._core = core
        self._expiries = expiries
        self._fork_space = fork_space
        self._guard = guard
        self._history = history
        self._minter = minter
        self._purges = purges
        self._erasures = erasures
        self._reads = reads
        self._retries = retries
        self._repositories = repositories
        self._repository_rules = repository_rules
        self._restrictions = restrictions
        self._path_warnings = path_warnings
        self._separate_forks = separate_forks
        self._maintenance = maintenance
        self._views = views
        self._visible_refs = visible_refs
        self._visible_repositories = visible_repositories
        self._tasks = tasks
        self._origins = origins
        self._advertise = advertise
        self._api = api
        self._limits = limits
        self._storage = reads.states.reader(GROUP_STORAGE)

    async def CreateRepository(
        self, request: repository_pb2.CreateRepositoryRequest, context: Context
    ) -> repository_pb2.CreateRepositoryResponse:
        """Creates an empty repository; idempotent by request id."""
        identity = caller()
        path = _target_path(request, "path", "create_target")
        await self._guard.authorize("create", path)
        branch = request.default_branch
        if branch:
            branch = branch_name(branch, self._limits)
        minting = await self._minting(request, path, request.create_target.token_refs)
        expiry = self._expiry_of(request.create_target)
        origin = self._origins.of(request)
        view = await self._repositories.create(
            path,
            origin=origin,
            default_branch=branch,
            object_format=object_format_of(request.object_format),
            timeout_s=time_left_s(context, PROPOSE_TIMEOUT_S),
            check=partial(self._retries.check_answer, origin),
            expiry=expiry,
        )
        resource = Resource(view.path, view.repository_id)
        await self._access_changes.make_creator_admin(origin, resource)
        made = repository_message(self._visible_refs.shown_to(identity, view))
        if expiry is not None:
            made.expire_time.FromMilliseconds(view.row.created_ms + expiry.in_ms)
        return repository_pb2.CreateRepositoryResponse(
            minted=minting.token(resource) if minting else None,
            repository=made,
            revision=revision_message(view),
            warnings=self._path_warnings.after(resource),
        )

    async def GetRepository(
        self, request: repository_pb2.GetRepositoryRequest, context: Context
    ) -> repository_pb2.GetRepositoryResponse:
        """One repository by path."""
        await self._guard.authorize("read", request.path)
        view = await self._views.open(context, request.path, request.consistency)
        [found] = await self._described([repository_message(view)])
        return repository_pb2.GetRepositoryResponse(
            repository=found,
            revision=revision_message(view),
            http_url=self._advertise.clone_url(view.path),
            ssh_url=self._advertise.ssh_url(view.path),
        )

    async def ListRepositories(
        self, request: repository_pb2.ListRepositoriesRequest, context: Context
    ) -> repository_pb2.ListRepositoriesResponse:
        """A page of repositories in order of their paths."""
        chosen = [request.filter.SerializeToString(deterministic=True)]
        key = PageKey("repositories", request.path_prefix, *filter(None, chosen))
        token = key.key(request.page_token)
        size = page_size(request.page_size, _PAGE_SIZE, _PAGE_SIZE_MAX)
        after = await self._views.confirm_page(context, request.consistency, token)
        is_chosen = partial(self._is_chosen, request.filter)
        rows, following = await self._visible_repositories.readable_page(
            caller(), after, size, request.path_prefix, request.filter.path_contains, is_chosen
        )
        paths, hidden = [path for path, _ in rows], self._visible_refs.hidden_from(caller())
        counted, last = await self._reads.states.in_group(
            GROUP_STORAGE, lambda state: with_counts(state, paths, at_or_below(*hidden))
        )
        # The rows were read again with their counts, and may have changed.
        found = await self._described(
            [_message(*one, hidden) for one in counted if is_chosen(*one[:2])]
        )
        count = fitting(found)
        following = found[count - 1].path if count < len(found) else last or following
        return repository_pb2.ListRepositoriesResponse(
            repositories=found[:count],
            next_page_token=following and key.token(await self._views.spanning_key(following)),
        )

    async def UpdateRepository(
        self, request: repository_pb2.UpdateRepositoryRequest, context: Context
    ) -> repository_pb2.UpdateRepositoryResponse:
        """Changes only the fields that the request sets."""
        await self._guard.authorize("admin", request.path)
        has_setting = request.HasField("description") or request.HasField("read_only")
        if request.HasField("past_open"):
            if has_setting:  # an older node would drop `past_open` in silence
                raise InvalidArgument("set past_open in a request of its own")
            return await self._open_past(request, context)
        if not has_setting:
            raise InvalidArgument("nothing to change: set description, read_only or past_open")
        size = len(request.description.encode())
        if size > _DESCRIPTION_BYTES_MAX:
            raise InvalidArgument(
                f"description has {size} bytes, at most {_DESCRIPTION_BYTES_MAX} are kept"
            )
        view = await self._views.open(context, request.path, common_pb2.Consistency())
        command = self._origins.of(request).command()
        change = command.update_repository
        change.repository_id = view.repository_id
        if request.HasField("description"):
            change.description = request.description
        if request.HasField("read_only"):
            change.read_only = request.read_only
        timeout_s = time_left_s(context, PROPOSE_TIMEOUT_S)
        result = check_result(await self._core.propose(view.group, command, timeout_s))
        return repository_pb2.UpdateRepositoryResponse(
            revision=revision_of(result.repository.revision)
        )

    async def _open_past(
        self, request: repository_pb2.UpdateRepositoryRequest, context: Context
    ) -> repository_pb2.UpdateRepositoryResponse:
        """Opens or closes the repository's past. That changes access, and makes no revision."""
        view = await self._views.open(context, request.path, common_pb2.Consistency())
        resource = Resource(view.path, view.repository_id)
        result = await self._access_changes.propose(
            self._guard.past_change(caller(), resource, is_open=request.past_open),
            self._origins.of(request),
            time_left_s(context, PROPOSE_TIMEOUT_S),
        )
        await self._access_changes.nodes_behind(result.log_index)
        return repository_pb2.UpdateRepositoryResponse(revision=revision_message(view))

    async def RenameRepository(
        self, request: repository_pb2.RenameRepositoryRequest, context: Context
    ) -> repository_pb2.RenameRepositoryResponse:
        """Renames with one log entry of the directory. A repeat gets its first answer."""
        identity, origin = caller(), self._origins.of(request)
        # Before the guard, because the first attempt takes the caller's grant away from the path.
        for own in () if identity.reads_all else await self._reads.results.own(origin, Step.RENAME):
            is_same = own.result.path.path == normalize_path(request.new_path)
            if is_same and self._visible_repositories.may_read(identity, own.repository_id):
                return await self._renamed(own.result.path)
        await self._guard.authorize("admin", request.path)
        await self._guard.authorize("create", request.new_path)
        path, new_path = normalize_path(request.path), normalize_path(request.new_path)
        if path == new_path:
            raise InvalidArgument(f"path and new_path are both {path!r}")
        await self._reads.states.confirm(time_left_s(context, READ_INDEX_TIMEOUT_S))
        view = await self._reads.find(path, consistency="local")
        if view is None:
            # Renamed by this same request already, or never there: apply keeps the answer.
            view = await self._reads.find(new_path, consistency="local")
        if view is None or not self._guard.may(
            identity, "admin", Resource(path, view.repository_id)
        ):
            raise RepositoryNotFound(path)
        if not is_temporary(path):  # a restore ends with a rename to the former name
            self._reads.check_new_path(new_path)
        transfer = await self._repository_rules.check_rename(origin, view, new_path)
        integrations = self._path_warnings.own_integrations(Resource(path, view.repository_id))
        try:
            result = await self._repositories.reservations.rename(
                Reservation(path, view.repository_id, view.group),
                new_path,
                view.row.counter,
                origin,
                time_left_s(context, PROPOSE_TIMEOUT_S),
            )
        except NotFound:
            raise RepositoryNotFound(path) from None
        await self._retries.check_answer(origin, result.path.repository_id)
        if result.path.path != new_path:
            raise Rejected("the request id belongs to another rename; nothing was changed")
        answer = await self._renamed(result.path)
        if transfer and answer.repository_id == view.repository_id:
            answer.warnings.extend(
                self._restrictions.warnings(identity, transfer, view.repository_id)
            )
            answer.warnings.extend(self._path_warnings.after(transfer.target, path, integrations))
        return answer

    async def ForkRepository(
        self, request: repository_pb2.ForkRepositoryRequest, context: Context
    ) -> repository_pb2.ForkRepositoryResponse:
        """Forks a repository. A separate fork goes on when its client goes away."""
        new_path = _target_path(request, "new_path", "fork_target")
        await self._guard.authorize("read", request.path)
        await self._guard.authorize("create", new_path)
        origin = self._origins.of(request)
        new_path = normalize_path(new_path)
        self._reads.check_new_path(new_path)
        view = await self._views.open(context, request.path, common_pb2.Consistency())
        expiry = self._expiry_of(request.fork_target)
        minting = await self._minting(request, new_path, request.fork_target.token_refs)
        only = checked_patterns(request.fork_target.only)
        source = Resource(view.path, view.repository_id)
        transfer = self._restrictions.of_fork(caller(), source, new_path)
        if request.fork_target.separate:
            work = self._separate_fork(view, transfer, only, origin, expiry)
            made = await self._tasks.finish(work, f"separate fork {new_path}")
        else:
            made = await self._sharing_fork(view, transfer, only, origin, expiry, context)
            await self._commit_names.warn_of_stored(new_path, made.repository_id)
        resource = Resource(new_path, made.repository_id)
        return repository_pb2.ForkRepositoryResponse(
            minted=minting.token(resource) if minting else None,
            repository_id=made.repository_id,
            path=new_path,
            revision=revision_of(made.revision),
            source_revision=revision_of(made.source_revision),
            expire_time=timestamp(made.end_ms) if made.end_ms else None,
            warnings=self._restrictions.warnings(caller(), transfer, made.repository_id)
            + self._path_warnings.after_fork(source, resource),
        )

    async def DeleteRepository(
        self, request: repository_pb2.DeleteRepositoryRequest, context: Context
    ) -> repository_pb2.DeleteRepositoryResponse:
        """Deletes a repository. A retry with its request id never deletes the path's successor."""
        origin, results = self._origins.of(request), self._reads.results
        # Before the guard, because the first attempt ends the caller's grant.
        if own := await results.own(origin, Step.DELETE):
            return _deleted(own[0].result.repository)
        await self._guard.authorize("delete", request.path)
        await self._reads.states.confirm(time_left_s(context, READ_INDEX_TIMEOUT_S))
        path = normalize_path(request.path)
        view = await self._reads.find(path, consistency="local")
        if view is None:  # this node may know of the freed path before the deletion
            await self._reads.states.confirm(time_left_s(context, READ_INDEX_TIMEOUT_S))
        if earlier := await results.applied(origin, Step.DELETE):
            await self._retries.check_answer(origin, earlier[0].repository_id)
            return _deleted(earlier[0].result.repository)
        if view is None:
            await self._repositories.reservations.free_leftover(path, origin)
            raise RepositoryNotFound(path)
        self._repository_rules.check_deletion(view)
        warnings = self._path_warnings.before_deletion(Resource(path, view.repository_id))
        deletion = await self._repositories.delete(
            path,
            origin=origin,
            only_id=view.repository_id,  # rights and rules were checked for no other
            timeout_s=time_left_s(context, PROPOSE_TIMEOUT_S),
        )
        return _deleted(deletion, warnings)

    async def ExpireRepository(
        self, request: repository_pb2.ExpireRepositoryRequest, context: Context
    ) -> repository_pb2.ExpireRepositoryResponse:
        """Sets or removes a repository's expiry. A rule against deletion allows the removal."""
        await self._guard.authorize("delete", request.path)
        origin = self._origins.of(request)
        if not (request.never or request.HasField("expires_in_s")):
            raise InvalidArgument("nothing to change: set expires_in_s, or never to true")
        view = await self._views.open(context, request.path, common_pb2.Consistency())
        expiry = log_pb2.End()
        if not request.never:
            expiry = self._expiries.judged(caller(), view.path, request.expires_in_s)
        done = await self._expiries.set(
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
            await self._guard.authorize("delete")
        origin = self._origins.of(request)
        await self._reads.states.confirm(time_left_s(context, READ_INDEX_TIMEOUT_S))
        wanted = request.repository_id
        row = await self._reads.states.in_thread(lambda: self._storage.repository(wanted))
        if row is None or not (
            self._visible_repositories.may_undelete(identity, row)
            if row.deleted
            else self._visible_repositories.may_read(identity, wanted)
            or self._administers(wanted)  # a retry, although a kept grant excludes the caller
        ):
            whose = "" if identity.reads_all else " that this caller may restore"
            raise NotFound(f"there was never a repository {wanted[:80]!r}{whose}")
        first = await self._reads.results.of(origin, wanted)
        if first and first.HasField("repository"):
            own = [one.result for one in await self._reads.results.own(origin, Step.ATTEMPT)]
            if not (identity.reads_all or first in own):  # it names a former path
                raise foreign_request()
            path = request.path or first.repository.path
            source = Resource(first.repository.path or path, wanted)
            return self._undeleted(await self._restrictions.of_undeletion(source, path), first)
        if not row.deleted:
            raise NotDeleted(f"repository {wanted!r} is not deleted")
        path = normalize_path(request.path or row.deleted_path or "")
        await self._guard.authorize("create", path)
        if path != row.deleted_path:
            self._reads.check_new_path(path)
        reservation = Reservation(path, wanted, GROUP_STORAGE)
        source = Resource(row.deleted_path or path, wanted)
        transfer = await self._restrictions.of_undeletion(source, path)
        self._repository_rules.check_undeletion(transfer)
        result = await self._repositories.reservations.take_back(
            reservation, origin, time_left_s(context, PROPOSE_TIMEOUT_S), transfer
        )
        return self._undeleted(transfer, result)

    async def ListDeletedRepositories(
        self, request: repository_pb2.ListDeletedRepositoriesRequest, context: Context
    ) -> repository_pb2.ListDeletedRepositoriesResponse:
        """Returns a page of deleted repositories, sorted by id."""
        if caller().reads_all:
            await self._guard.authorize("delete")
        key = PageKey("deleted")  # without `below`, so that an older node accepts the token
        token = key.key(request.page_token)
        size = page_size(request.page_size, _PAGE_SIZE, _PAGE_SIZE_MAX)
        after = await self._views.confirm_page(context, request.consistency, token)
        rows, following = await self._visible_repositories.undeletable_page(
            caller(), after, size, request.below.strip("/")
        )
        found = [
            repository_pb2.DeletedRepository(
                repository_id=row.repository_id,
                path=row.deleted_path or "",
                delete_time=timestamp(row.deleted_ms or 0),
                purge_time=timestamp(row.purge_ms or 0),
                revision=common_pb2.Revision(incarnation=row.incarnation, counter=row.counter),
            )
            for row in rows
        ]
        count = fitting(found)
        following = rows[count - 1].repository_id if len(rows) > count else following
        return repository_pb2.ListDeletedRepositoriesResponse(
            repositories=found[:count],
            next_page_token=following and key.token(await self._views.spanning_key(following)),
        )

    async def PurgeRepository(
        self, request: repository_pb2.PurgeRepositoryRequest, context: Context
    ) -> repository_pb2.PurgeRepositoryResponse:
        """Removes a deleted repository for good."""
        return await self._purges.run(request, context)

    async def OptimizeRepository(
        self, request: repository_pb2.OptimizeRepositoryRequest, context: Context
    ) -> repository_pb2.OptimizeRepositoryResponse:
        """Merges packs; goes on when the client goes away, since the work is half done then."""
        await self._guard.authorize("admin", request.path)
        path, origin = normalize_path(request.path), self._origins.of(request)
        work = self._once(
            origin,
            path,
            lambda _: self._maintenance.optimize(path, origin, incremental=request.incremental),
        )
        outcome = await self._tasks.finish(work, "optimize")
        return repository_pb2.OptimizeRepositoryResponse(
            revision=_revision(outcome), change=_pack_change(outcome)
        )

    async def PruneRepository(
        self, request: repository_pb2.PruneRepositoryRequest, context: Context
    ) -> repository_pb2.PruneRepositoryResponse:
        """Removes unreachable objects; goes on when the client goes away."""
        await self._guard.authorize("admin", request.path)
        grace_s = request.grace_s if request.HasField("grace_s") else None
        if grace_s is not None and not 0 <= grace_s <= _GRACE_S_MAX:
            raise InvalidArgument(f"grace_s must be 0 to {_GRACE_S_MAX:g}, got {grace_s:g}")
        if request.erase and grace_s:
            raise InvalidArgument("`erase` allows no grace time")
        if request.dry_run and not request.erase:
            raise InvalidArgument("`dry_run` needs `erase`")
        origin, erasure = self._origins.of(request), None
        if request.erase:
            await self._guard.authorize("admin")  # the answer names forks at any path
            erasing = self._erasures.run(request, origin)
            outcome, erasure = await self._tasks.finish(erasing, "erase")
        else:
            prune = partial(self._prune, origin, grace_s, request.unnamed_lfs_files)
            work = self._once(origin, normalize_path(request.path), prune)
            outcome = await self._tasks.finish(work, "prune")
        return repository_pb2.PruneRepositoryResponse(
            revision=_revision(outcome), change=_pack_change(outcome), erasure=erasure
        )

    async def CheckRepositoryExists(
        self, request: repository_pb2.CheckRepositoryExistsRequest, context: Context
    ) -> repository_pb2.CheckRepositoryExistsResponse:
        """Whether a path has a repository that the caller may read."""
        path = normalize_address(request.path)
        await self._views.confirm(context, request.consistency)
        try:
            await self._guard.authorize("read", path)
            view = await self._reads.open(path, consistency="local")
        except RepositoryNotFound:
            return repository_pb2.CheckRepositoryExistsResponse(exists=False)
        return repository_pb2.CheckRepositoryExistsResponse(
            exists=True, revision=revision_message(view)
        )

    async def GetRepositorySize(
        self, request: repository_pb2.GetRepositorySizeRequest, context: Context
    ) -> repository_pb2.GetRepositorySizeResponse:
        """Measures what one replica stores."""
        await self._guard.authorize("read", request.path)
        view = await self._views.open(context, request.path, request.consistency)

        lfs = await self._reads.states.in_group(
            view.group, lambda state: lfs_totals(state, view.repository_id)
        )
        is_partial = self._reads.sources.is_partial(view.path)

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

        return await self._reads.states.in_thread(read)

    async def GetRepositoryChecksum(
        self, request: repository_pb2.GetRepositoryChecksumRequest, context: Context
    ) -> repository_pb2.GetRepositoryChecksumResponse:
        """Returns the repository's current checksum, which apply maintains."""
        await self._guard.authorize("read", normalize_path(request.path))
        view = await self._views.open(context, request.path, request.consistency)
        return repository_pb2.GetRepositoryChecksumResponse(
            checksum=view.row.checksum.hex(), revision=revision_message(view)
        )

    async def FsckRepository(
        self, request: repository_pb2.FsckRepositoryRequest, context: Context
    ) -> repository_pb2.FsckRepositoryResponse:
        """Reads and checks every object in a worker, and lists the missing LFS files."""
        await self._guard.authorize("admin", request.path)
        api = self._api
        view = await self._views.open(context, request.path, request.consistency)

        def prepare(history: History) -> questions.Fsck:
            fork = self._reads.forks.values(view)
            return questions.Fsck(list(view.refs.items()), api.fsck_problems_max, fork)

        timeout_s = time_left_s(context, api.fsck_timeout_s)
        found = await self._history.ask(
            view, questions.Fsck, prepare, lambda _, found: found, timeout_s, "fsck_timeout_s"
        )
        problems = [
            repository_pb2.FsckRepositoryResponse.Problem(
                message_id=problem.message_id,
                oid=problem.oid.hex(),
                ref_name=problem.ref_name,
                text=problem.text,
            )
            for problem in found.problems
        ]
        count = fitting(problems)
        answer = repository_pb2.FsckRepositoryResponse(
            problems=problems[:count],
            objects=found.objects,
            packs=found.packs,
            truncated=found.truncated or count < len(problems),
            revision=revision_message(view),
        )
        if found.has_lfs_pointers or found.problems:  # damage may have hidden the pointers
            await self._add_missing_files(answer, view, time_left_s(context, api.fsck_timeout_s))
        else:
            answer.missing_lfs_file_count = 0
        return answer

    async def _add_missing_files(
        self, answer: repository_pb2.FsckRepositoryResponse, view: RepositoryView, timeout_s: float
    ) -> None:
        """Adds the missing LFS files. A failure only warns, so that the other results arrive."""
        try:
            async with asyncio.timeout(timeout_s):
                missing = await missing_files(self._history, self._reads.states, view, timeout_s)
        except (TimeoutError, QuorepoError) as error:
            if ctx := current_request():
                reason = error.reason if isinstance(error, QuorepoError) else "DEADLINE_EXCEEDED"
                ctx.warn(f"the check for missing LFS files failed: {reason}")
            return
        files = [
            answer.MissingLfsFile(oid_sha256=one.oid.hex(), size=one.size, path=one.path)
            for one in missing[: self._api.fsck_problems_max]
        ]
        answer.missing_lfs_files.extend(files[: fitting([answer, *files]) - 1])
        answer.missing_lfs_file_count = len(missing)

    async def GetArchive(
        self, request: repository_pb2.GetArchiveRequest, context: Context
    ) -> AsyncIterator[repository_pb2.GetArchiveResponse]:
        """Streams the files of a commit."""
        await self._guard.authorize("read", request.path)
        kind = _FORMATS.get(request.format)
        if kind is None:
            raise InvalidArgument(f"format {request.format} is unknown")
        _check_prefix(request.prefix)
        folder = objects.normal_path(request.folder)
        await self._reads.sources.refresh_revision(normalize_address(request.path), request.commit)
        view = await self._views.open(context, request.path, request.consistency)
        api = self._api

        def prepare(history: History) -> streams.Archive:
            asked = Archive(request.commit, folder, kind, request.prefix)
            return asked.stream(history, view, api.archive_bytes_max)

        stream = await self._history.read(view, prepare)
        if request.lfs:
            timeout_s = read_timeout_s(api, context)
            stream.lfs = await lfs_contents(
                self._history, self._reads, view, stream.tree, timeout_s
            )
        yield repository_pb2.GetArchiveResponse(
            header=repository_pb2.GetArchiveResponse.Header(
                commit_oid=stream.comment,
                tree_oid=stream.tree.hex(),
                lfs=request.lfs,
                revision=revision_message(view),
            )
        )
        digest, size = hashlib.sha256(), 0
        parts = self._history.stream(
            view, streams.Archive, lambda _: stream, read_timeout_s(self._api, context)
        )
        async with contextlib.aclosing(parts):
            async for part in parts:
                assert isinstance(part, bytes)
                digest.update(part)
                size += len(part)
                yield repository_pb2.GetArchiveResponse(chunk=part)
        yield repository_pb2.GetArchiveResponse(
            trailer=repository_pb2.GetArchiveResponse.Trailer(sha256=digest.digest(), size=size)
        )

    async def CreateBundle(
        self, request: repository_pb2.CreateBundleRequest, context: Context
    ) -> AsyncIterator[repository_pb2.CreateBundleResponse]:
        """Streams refs with their history."""
        await self._guard.authorize("read", request.path)
        api = self._api
        check_count(api, len(request.exclusions), "exclusions")
        view = await self._views.open(context, request.path, request.consistency)

        def prepare(history: History) -> streams.Bundle:
            refs = dict(view.refs)
            head = head_of(view)
            if head is not None:
                refs = {b"HEAD": head, **refs}
            names = list(dict.fromkeys(request.refs)) or list(refs)
            for name in names:
                if name not in refs:
                    raise NotFound(
                        f"ref {shown(name)} of {view.path!r} does not exist", missing="ref"
                    )
            exclusions = [commit_named(history, view, name) for name in request.exclusions]
            return streams.Bundle(
                refs=[(name, refs[name]) for name in names],
                exclusions=exclusions,
                bundle_bytes_max=api.bundle_bytes_max,
            )

        stream = await self._history.read(view, prepare)
        yield repository_pb2.CreateBundleResponse(
            header=repository_pb2.CreateBundleResponse.Header(
                refs=len(stream.refs), revision=revision_message(view)
            )
        )
        digest, size = hashlib.sha256(), 0
        parts = self._history.stream(
            view, streams.Bundle, lambda _: stream, read_timeout_s(self._api, context)
        )
        async with contextlib.aclosing(parts):
            async for part in parts:
                assert isinstance(part, bytes)
                digest.update(part)
                size += len(part)
                yield repository_pb2.CreateBundleResponse(chunk=part)
        yield repository_pb2.CreateBundleResponse(
            trailer=repository_pb2.CreateBundleResponse.Trailer(sha256=digest.digest(), size=size)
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
        return source if source and self._visible_repositories.may_read(caller(), source) else ""

    async def _described(
        self, messages: list[repository_pb2.Repository]
    ) -> list[repository_pb2.Repository]:
        """Completes messages with their expiry and with what depends on rights."""
        ends_ms = await self._expiries.times_ms([one.repository_id for one in messages])
        for message in messages:
            message.past_open = self._guard.is_past_open(
                Resource(message.path, message.repository_id)
            )
            if end_ms := ends_ms.get(message.repository_id):
                message.expire_time.FromMilliseconds(end_ms)
            message.forked_from_id = self._shown_source(message.forked_from_id)
        return messages

    def _expiry_of(
        self, target: repository_pb2.CreateTarget | repository_pb2.ForkTarget
    ) -> log_pb2.End | None:
        if not target.HasField("expires_in_s"):
            return None
        return self._expiries.for_new(caller(), normalize_path(target.path), target.expires_in_s)

    def _administers(self, repository_id: str) -> bool:
        paths = self._guard.paths_of(repository_id)
        return any(self._guard.administers(caller(), Resource(at, repository_id)) for at in paths)

    def _undeleted(
        self, transfer: Transfer, result: log_pb2.Result
    ) -> repository_pb2.UndeleteRepositoryResponse:
        target = transfer.target
        warnings = self._restrictions.warnings(caller(), transfer, target.repository_id)
        warnings += self._path_warnings.after(target, transfer.source.path)
        return repository_pb2.UndeleteRepositoryResponse(
            path=target.path, revision=revision_of(result.repository.revision), warnings=warnings
        )

    async def _separate_fork(
        self,
        view: RepositoryView,
        transfer: Transfer,
        only: Sequence[str],
        origin: Origin,
        expiry: log_pb2.End | None,
    ) -> log_pb2.RepositoryResult:
        made = await self._separate_forks.make(view, transfer, only, origin, expiry)
        if transfer.excludes_creator:
            fork = Resource(transfer.target.path, made.repository_id)
            await self._access_changes.make_creator_admin(origin, fork, is_excluded=True)
        return made

    async def _sharing_fork(
        self,
        view: RepositoryView,
        transfer: Transfer,
        only: Sequence[str],
        origin: Origin,
        expiry: log_pb2.End | None,
        context: Context,
    ) -> log_pb2.RepositoryResult:
        """Forks by linking the source's packs: reserves the path, then proposes one log entry."""
        new_path = transfer.target.path
        last_check = await self._repository_rules.check_fork(origin, view, new_path, only)

        def command_for(repository_id: str, attempt: int) -> log_pb2.Command:
            command = origin.at(Step.FORK, attempt).command()
            command.fork_repository.repository_id = repository_id
            command.fork_repository.source_id = view.repository_id
            if expiry is not None:
                command.fork_repository.end.CopyFrom(expiry)
            if expiry is not None or only:
                command.level = WORK_LEVEL
            last_check(command.fork_repository)
            return command

        try:
            async with self._fork_space.taken(view, new_path):
                timeout_s = time_left_s(context, PROPOSE_TIMEOUT_S)
                result = await self._repositories.reservations.make(
                    new_path, origin, command_for, timeout_s, view.repository_id, transfer=transfer
                )
        except Reverify:
            raise Unavailable(
                f"{view.path!r} changed after it was checked; no fork was made",
                next_step="try again",
            ) from None
        made = result.repository
        await self._retries.check_answer(origin, made.repository_id)
        await self._access_changes.make_creator_admin(
            origin, Resource(new_path, made.repository_id), is_excluded=transfer.excludes_creator
        )
        return made

    async def _once(
        self, origin: Origin, path: str, work: Callable[[RepositoryView], Awaitable[Outcome]]
    ) -> Outcome:
        """Runs maintenance, unless an earlier attempt of the request has finished it."""
        view = await self._reads.open(path)
        kept = await self._reads.results.of(origin.at(Step.RECEIPT), view.repository_id)
        if kept is not None and not kept.HasField("rejection"):
            return Outcome(view.row.revision, len(view.pack_rows), len(view.pack_rows))
        outcome = await work(view)
        await self._retries.leave_receipt(origin, path)
        return outcome

    async def _prune(
        self, origin: Origin, grace_s: float | None, unnamed: bool, view: RepositoryView
    ) -> Outcome:
        """Prunes as of the request's first attempt, which may have ended without a receipt."""
        as_of_ms = await self._reads.states.in_group(view.group, log_time_ms)
        with contextlib.suppress(MembersTooOld):  # such a cluster stores no marks
            as_of_ms = min(as_of_ms, await self._retries.first_attempt_ms(origin, view))
        return await self._maintenance.prune(
            view.path, origin, grace_s=grace_s, unnamed_lfs_files=unnamed, as_of_ms=as_of_ms
        )

    async def _renamed(self, result: log_pb2.PathResult) -> repository_pb2.RenameRepositoryResponse:
        renamed = result.repository_id  # on a repeat, the old path may hold another by now
        row = await self._reads.states.in_thread(lambda: self._storage.repository(renamed))
        if row is None:
            raise NotFound(f"repository {renamed!r} does not exist any more", missing="repository")
        return repository_pb2.RenameRepositoryResponse(
            repository_id=renamed,
            path=result.path,
            revision=common_pb2.Revision(incarnation=row.incarnation, counter=row.counter),
        )

    async def _minting(
        self,
        request: repository_pb2.CreateRepositoryRequest | repository_pb2.ForkRepositoryRequest,
        path: str,
        refs: Sequence[str],
    ) -> Minting | None:
        if not request.HasField("mint"):
            if refs:
                raise InvalidArgument("token_refs needs mint")
            return None
        resource = Resource(normalize_path(path))
        return await self._minter.prepare(caller(), resource, request.mint, refs)


def _target_path(request: Any, plain: str, target: str) -> str:
    """The path of the repository to make, from the one of these two fields that is set."""
    if not request.HasField(target):
        return str(getattr(request, plain))
    if getattr(request, plain):
        raise InvalidArgument(f"{target} takes the place of {plain}; set only one of them")
    path: str = getattr(request, target).path
    if not (path and (plain == "path" or request.path)):  # in other words than an older node
        raise InvalidArgument("a repository's path is missing")
    return path


def _deleted(
    deletion: log_pb2.RepositoryResult, warnings: Sequence[str] = ()
) -> repository_pb2.DeleteRepositoryResponse:
    return repository_pb2.DeleteRepositoryResponse(
        revision=revision_of(deletion.revision),
        repository_id=deletion.repository_id,
        purge_time=timestamp(deletion.purge_ms) if deletion.purge_ms else None,
        warnings=warnings,
    )


def _revision(outcome: Outcome) -> common_pb2.Revision:
    incarnation, counter = outcome.revision
    return common_pb2.Revision(incarnation=incarnation, counter=counter)


def _pack_change(outcome: Outcome) -> repository_pb2.PackChange:
    return repository_pb2.PackChange(
        packs_before=outcome.packs_before,
        packs_after=outcome.packs_after,
        packs_removed=outcome.packs_removed,
        bytes_removed=outcome.bytes_removed,
        bytes_added=outcome.bytes_added,
        objects=outcome.objects,
        objects_dropped=outcome.objects_dropped,
        lfs_files_dropped=outcome.lfs_files_dropped,
        lfs_bytes_dropped=outcome.lfs_bytes_dropped,
    )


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


def _check_prefix(prefix: bytes) -> None:
    """Raises InvalidArgument for a prefix that is too long or could escape on unpacking."""
    parts = prefix.removesuffix(b"/").split(b"/")
    if len(prefix) > _PREFIX_BYTES_MAX or b"\0" in prefix:
        raise InvalidArgument(f"prefix must have at most {_PREFIX_BYTES_MAX} bytes and no zero")
    if prefix and any(part in (b"", b".", b"..") for part in parts):
        raise InvalidArgument(
            f"prefix {shown(prefix)} must be relative, without empty, '.' or '..' parts"
        )
