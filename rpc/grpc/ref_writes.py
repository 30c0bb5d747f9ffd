"""The calls of RefService that name no new object: deletions, and HEAD.

Owns their translation; a part of `ref_service.RefService`. Old values are compared by apply only,
so that a repeated request gets its first answer instead of a mismatch with its own effect.
"""

from __future__ import annotations

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.access.visible_refs import check_not_hidden
from quorepo.rpc.core.core_client import PROPOSE_TIMEOUT_S, Reverify, check_result
from quorepo.rpc.edge_context import EdgeContext
from quorepo.rpc.grpc.conversions import (
    open_view,
    request_uuid,
    telling_request_id,
    time_left_s,
)
from quorepo.rpc.grpc.error_status import Context
from quorepo.rpc.grpc.interceptor import caller
from quorepo.rpc.reads.objects import parse_oid
from quorepo.rpc.reads.repository_view import RepositoryView
from quorepo.rpc.writes.push_checks import Change
from quorepo.rpc.writes.ref_parts import Room
from quorepo.rpc.writes.transactions import Target, Transactions, Verified
from quorepo.storage.errors import (
    InvalidArgument,
    NotFound,
    RepositoryNotFound,
    Unavailable,
)
from quorepo.storage.git.refnames import check_ref_name
from quorepo.storage.limits import StorageLimits, exceeded_by_name
from quorepo.storage.packs.pack_set import COMMIT
from quorepo.v1 import common_pb2, ref_pb2

__all__ = ["RefWrites", "branch_name", "ref_name", "revision_of"]

_ATTEMPTS_MAX = 4  # of prunes between the look at an object and apply
_BRANCHES = b"refs/heads/"


def ref_name(name: bytes, prefix: bytes, limits: StorageLimits, *, is_new: bool = False) -> bytes:
    """A full name under `prefix`, from a full or a short one.

    Raises:
        InvalidArgument: no name that git allows.
        LimitExceeded: limits.ref_name_bytes_max; limits.ref_name_levels_max, if it `is_new`.
    """
    full = name if name.startswith(b"refs/") else prefix + name
    problem = check_ref_name(full)
    if problem is None and not full.startswith(prefix):
        problem = f"it is not under {prefix.decode()}"
    if problem is not None:
        raise InvalidArgument(f"{name[:200].decode('utf-8', 'backslashreplace')!r}: {problem}")
    if exceeded := exceeded_by_name(full, limits, is_new=is_new):
        raise exceeded
    return full


def branch_name(name: bytes, limits: StorageLimits, *, is_new: bool = False) -> bytes:
    """The full name of a branch. Raises as `ref_name`."""
    return ref_name(name, _BRANCHES, limits, is_new=is_new)


def revision_of(revision: log_pb2.Revision) -> common_pb2.Revision:
    """A revision of the log in the words of the API."""
    return common_pb2.Revision(incarnation=revision.incarnation, counter=revision.counter)


class RefWrites:
    """See protos/quorepo/v1/ref.proto."""

    _edge: EdgeContext
    _transactions: Transactions

    async def DeleteRefs(
        self, request: ref_pb2.DeleteRefsRequest, context: Context
    ) -> ref_pb2.DeleteRefsResponse:
        """One transaction, whatever the refs are now."""
        identity = caller()
        self._edge.authenticator.authorize(identity, "write", request.repository)
        request_id = request_uuid(request.request_id)
        limits = self._edge.config.limits
        with telling_request_id(request_id):
            if not request.names:
                raise InvalidArgument("names must not be empty")
            Room.of(self._edge.config).check_count(len(request.names), "names")
            names = dict.fromkeys(ref_name(name, b"refs/", limits) for name in request.names)
            check_not_hidden(self._edge, identity, names)
            view = await open_view(
                self._edge, context, request.repository, common_pb2.Consistency()
            )

            async def verify(target: Target) -> Verified:
                if target.view is None:
                    raise RepositoryNotFound(target.path)
                return Verified(target)

            result = await self._transactions.commit(
                await verify(Target(view.path, view, view.object_format)),
                [Change(name, None, None, any_old=True) for name in names],
                atomic=True,
                origin=self._edge.origin(identity.user, request_id.bytes),
                verify=verify,
                timeout_s=time_left_s(context, PROPOSE_TIMEOUT_S),
            )
        return ref_pb2.DeleteRefsResponse(revision=revision_of(result.revision))

    async def SetDefaultBranch(
        self, request: ref_pb2.SetDefaultBranchRequest, context: Context
    ) -> ref_pb2.SetDefaultBranchResponse:
        """HEAD points to a branch, whatever it is now."""
        head = branch_name(request.branch, self._edge.config.limits)
        answer = await self.SetHead(
            ref_pb2.SetHeadRequest(
                request_id=request.request_id, repository=request.repository, branch=head
            ),
            context,
        )
        return ref_pb2.SetDefaultBranchResponse(revision=answer.revision, head=head)

    async def SetHead(
        self, request: ref_pb2.SetHeadRequest, context: Context
    ) -> ref_pb2.SetHeadResponse:
        """HEAD points to a branch or is detached."""
        identity = caller()
        self._edge.authenticator.authorize(identity, "write", request.repository)
        request_id = request_uuid(request.request_id)
        origin = self._edge.origin(identity.user, request_id.bytes)
        with telling_request_id(request_id):
            if request.WhichOneof("target") is None:
                raise InvalidArgument("SetHead needs a branch or an oid")
            for _attempt in range(_ATTEMPTS_MAX):
                view = await open_view(
                    self._edge, context, request.repository, common_pb2.Consistency()
                )
                command = origin.command()
                command.set_head.CopyFrom(await self._head(view, request))
                timeout_s = time_left_s(context, PROPOSE_TIMEOUT_S)
                try:
                    result = check_result(
                        await self._edge.core.propose(view.group, command, timeout_s)
                    )
                except Reverify:
                    continue
                return ref_pb2.SetHeadResponse(revision=revision_of(result.repository.revision))
            raise Unavailable("objects are pruned faster than they are checked")

    async def _head(self, view: RepositoryView, request: ref_pb2.SetHeadRequest) -> log_pb2.SetHead:
        command = log_pb2.SetHead(
            repository_id=view.repository_id, prune_epoch=view.row.prune_epoch
        )
        if request.WhichOneof("target") == "branch":
            limits = self._edge.config.limits
            command.branch = branch_name(request.branch, limits)
            check_not_hidden(self._edge, caller(), [command.branch])
        else:
            command.detached_oid = parse_oid(view, request.oid, "oid")
            await self._edge.reads.in_thread(lambda: _check_commit(view, command.detached_oid))
        match request.WhichOneof("expectation"):
            case None:
                command.any_old = True
            case "expected_branch":
                command.expected_branch = request.expected_branch
            case "expected_oid":
                command.expected_detached_oid = parse_oid(view, request.expected_oid)
        return command


def _check_commit(view: RepositoryView, oid: bytes) -> None:
    if oid not in view.packs:
        raise NotFound(f"object {oid.hex()} is not in {view.path!r}")
    if view.packs.object_type(oid) != COMMIT:
        raise InvalidArgument(f"HEAD must point to a commit, {oid.hex()} is none")
