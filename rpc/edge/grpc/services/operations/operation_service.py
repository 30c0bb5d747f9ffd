"""OperationService of quorepo.v1: the server makes commits, merges, branches and tags."""

import asyncio
import contextlib
import dataclasses
import functools
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S
from quorepo.rpc.edge.grpc.calls.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.calls.error_status import (
    Context,
    MergeConflicted,
)
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.rpc.edge.grpc.services.common.conversions import (
    ref_name,
    revision_of,
)
from quorepo.rpc.edge.grpc.services.common.views import Views
from quorepo.rpc.edge.grpc.services.operations.commit_stream import CommitStream
from quorepo.rpc.edge.grpc.services.operations.merge_calls import MergeCalls
from quorepo.rpc.edge.grpc.services.operations.operation_steps import (
    OperationSteps,
    expected_value,
    value_to_keep,
)
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.history import HistoryReads, resolve
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.uploads import Incoming, Upload
from quorepo.rpc.edge.writes.server_commits import Operations, PreparedUpdate
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.errors import (
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    QuorepoError,
    Rejected,
    StorageFull,
    Unavailable,
)
from quorepo.storage.limits import StorageLimits
from quorepo.storage.names import normalize_path
from quorepo.storage.operations.operation_jobs import Fetch, MakeTag
from quorepo.v1 import common_pb2, operation_pb2, operation_pb2_grpc

PB = operation_pb2
_MESSAGE_BYTES_MAX = 1024 * 1024
_HELD_BYTES_MAX = 64 * 1024  # content that goes to the worker with its job, without a file
_TAGS = b"refs/tags/"
_UP_TO_DATE = PB.MergeResponse.OUTCOME_UP_TO_DATE
_Method = Callable[[Any, Any, Context], Awaitable[Any]]


def _counted(method: _Method) -> _Method:
    """Counts and times the calls of a method, however they end."""
    operation = method.__name__

    @functools.wraps(method)
    async def call(service: OperationService, request: Any, context: Context) -> Any:
        started, outcome = time.monotonic(), "failed"
        try:
            response = await method(service, request, context)
            outcome = _outcome_of(response)
            return response
        except QuorepoError as error:
            outcome = _outcome_of_error(error)
            raise
        except asyncio.CancelledError:
            outcome = "cancelled"
            raise
        finally:
            seconds, metrics = time.monotonic() - started, service.metrics
            # After the answer is on its way.
            asyncio.get_running_loop().call_soon(_count, metrics, operation, outcome, seconds)

    return call


@dataclasses.dataclass(eq=False, repr=False)
class OperationService(operation_pb2_grpc.OperationServiceServicer):
    """Serves the calls that make commits, merges, branches and tags on the server.

    Has the calls in the order of protos/quorepo/v1/operation.proto.
    """

    disk: DiskReserve
    guard: Guard
    history: HistoryReads
    merges: MergeCalls
    operations: Operations
    reads: Reads
    steps: OperationSteps
    views: Views
    visible_refs: VisibleRefs
    metrics: EdgeMetrics
    api: ApiSection
    limits: StorageLimits

    @_counted
    async def CommitFiles(
        self, requests: AsyncIterator[Any], context: Context
    ) -> PB.CommitFilesResponse:
        """Creates a commit from streamed file changes or a patch, and updates the branch."""
        stream = CommitStream(requests, self.api)
        header = await stream.header()
        branch = self.steps.destination(header)
        await self.guard.authorize("write", header.repository)
        if header.committer.ByteSize() and not (header.author.ByteSize() or header.message):
            author, committer = b"", self.steps.person(header.committer, "committer")  # mails
        else:
            author, committer = self.steps.people(header.author, header.committer)
        message = _message(header.message)
        left_s = time_left_s(context, PROPOSE_TIMEOUT_S)
        async with self.operations.confirming(left_s) as confirmed:
            view = await self.reads.find_decided(
                normalize_path(header.repository)
            ) or await self.views.open(context, header.repository, common_pb2.Consistency())
            async with contextlib.AsyncExitStack() as stack:
                spool = Upload(view.layout, self.disk)
                limits = self.limits
                incoming = Incoming(stream.content(view.object_format), limits.request_idle_s)
                no_space = None
                try:
                    await stack.enter_async_context(spool)
                    with Phase("receive", self.metrics.operation_phase("receive")):
                        await spool.receive(incoming, limits.push_bytes_max, _HELD_BYTES_MAX)
                except StorageFull as error:  # a retry gets its first answer without a build
                    no_space = error
                    await incoming.discard(limits.push_bytes_max)  # completes the request's digest

                async def build(view: RepositoryView) -> PreparedUpdate:
                    if no_space is not None:
                        raise no_space
                    tip = view.refs.get(branch)
                    parents = await self._parents(view, tip, header, stream.parents)
                    files = stream.operation(parents, spool, author, committer, message)
                    keeps = value_to_keep(view, branch, header)
                    made = await self.steps.make(view, branch, files, keeps)
                    made.answer["created"] = tip is None
                    return PreparedUpdate.of(
                        made, expected_value(view, branch, tip, header.expected)
                    )

                done = await self.steps.run(
                    header, branch, build, header.expected, context, confirmed
                )
        return PB.CommitFilesResponse(
            commit_oid=done.answer["commit"],
            tree_oid=done.answer["tree"],
            branch_created=done.answer["created"],
            warnings=done.answer.get("warnings"),
            revision=revision_of(done.result.revision),
        )

    @_counted
    async def CreateBranch(
        self, request: PB.CreateBranchRequest, context: Context
    ) -> PB.CreateBranchResponse:
        """Points a new branch to an existing commit."""
        branch = self.steps.branch(request.branch, is_new=True)

        async def build(view: RepositoryView) -> PreparedUpdate:
            oid = await self.steps.commit(view, request.start)
            return PreparedUpdate(oid, None, {"oid": oid.hex()})

        done = await self.steps.change(request, branch, build, context)
        return PB.CreateBranchResponse(
            oid=done.answer["oid"], revision=revision_of(done.result.revision)
        )

    @_counted
    async def DeleteBranch(
        self, request: PB.DeleteBranchRequest, context: Context
    ) -> PB.DeleteBranchResponse:
        """Deletes a branch, unless HEAD points to it."""
        branch = self.steps.branch(request.branch)

        async def build(view: RepositoryView) -> PreparedUpdate:
            if branch == view.head:
                raise Rejected(
                    f"{_text(branch)!r} is the default branch and can't be deleted",
                    next_step="choose another with RefService.SetDefaultBranch first",
                )
            return _deletion(view, branch, request.expected)

        done = await self.steps.change(request, branch, build, context, request.expected)
        return PB.DeleteBranchResponse(
            oid=done.answer["oid"], revision=revision_of(done.result.revision)
        )

    @_counted
    async def CreateTag(
        self, request: PB.CreateTagRequest, context: Context
    ) -> PB.CreateTagResponse:
        """Creates an annotated tag if the request has a message, else a lightweight tag."""
        tag = ref_name(request.tag, _TAGS, self.limits, is_new=True)
        tagger = self.steps.person(request.tagger, "tagger") if request.message else b""
        message = _message(request.message)

        async def build(view: RepositoryView) -> PreparedUpdate:
            seen = self.visible_refs.shown_to(caller(), view)
            target = await self.history.read(
                seen, lambda history: resolve(history, seen, request.target), small=True
            )
            if not message:
                return PreparedUpdate(target, None, {"oid": target.hex(), "target": target.hex()})
            annotated = MakeTag(target, tag.removeprefix(_TAGS), tagger, message)
            return PreparedUpdate.of(await self.steps.make(view, tag, annotated), None)

        done = await self.steps.change(request, tag, build, context)
        return PB.CreateTagResponse(
            oid=done.answer["oid"],
            target_oid=done.answer["target"],
            revision=revision_of(done.result.revision),
        )

    @_counted
    async def DeleteTag(
        self, request: PB.DeleteTagRequest, context: Context
    ) -> PB.DeleteTagResponse:
        """Deletes a tag's ref. A tag object stays until a prune."""
        tag = ref_name(request.tag, _TAGS, self.limits)

        async def build(view: RepositoryView) -> PreparedUpdate:
            return _deletion(view, tag, request.expected)

        done = await self.steps.change(request, tag, build, context, request.expected)
        return PB.DeleteTagResponse(
            oid=done.answer["oid"], revision=revision_of(done.result.revision)
        )

    @_counted
    async def FetchRef(self, request: PB.FetchRefRequest, context: Context) -> PB.FetchRefResponse:
        """Copies a commit or tag, with its history, from another repository in the cluster, and
        points a ref of this repository to it.
        """
        prefix = b"refs/" if request.name.startswith(b"refs/") else b"refs/heads/"
        ref = ref_name(request.name, prefix, self.limits, is_new=True)
        request.foreign.SetInParent()  # so that an absent one is refused like an empty one

        async def build(view: RepositoryView) -> PreparedUpdate:
            assert view.foreign is not None
            wanted = expected_value(view, ref, view.refs.get(ref), request.expected)
            is_branch = ref.startswith(b"refs/heads/")
            oid = await self.steps.commit(view, b"") if is_branch else view.foreign.oid
            is_free = request.force or request.expected.oid
            keeps = wanted if (is_branch or ref.startswith(_TAGS)) and not is_free else None
            return PreparedUpdate.of(
                await self.steps.make(view, ref, Fetch(oid), keeps), wanted, [oid]
            )

        done = await self.steps.change(request, ref, build, context, request.expected)
        return PB.FetchRefResponse(
            oid=done.answer["oid"], revision=revision_of(done.result.revision)
        )

    @_counted
    async def Merge(self, request: PB.MergeRequest, context: Context) -> PB.MergeResponse:
        """Merges a revision into a branch."""
        return await self.merges.merge(request, context)

    @_counted
    async def MergeCheck(
        self, request: PB.MergeCheckRequest, context: Context
    ) -> PB.MergeCheckResponse:
        """Tries a merge, and writes nothing."""
        return await self.merges.check(request, context)

    @_counted
    async def CherryPick(
        self, request: PB.CherryPickRequest, context: Context
    ) -> PB.CherryPickResponse:
        """Applies the change of a commit to a branch."""
        return await self.merges.cherry_pick(request, context)

    @_counted
    async def Revert(self, request: PB.RevertRequest, context: Context) -> PB.RevertResponse:
        """Makes a commit that undoes another commit."""
        return await self.merges.revert(request, context)

    @_counted
    async def Rebase(self, request: PB.RebaseRequest, context: Context) -> PB.RebaseResponse:
        """Replays a branch's commits on a new base, and moves the branch."""
        return await self.merges.rebase(request, context)

    async def _parents(
        self,
        view: RepositoryView,
        tip: bytes | None,
        header: PB.CommitFilesRequest.Header,
        given: Sequence[bytes] | None,
    ) -> list[bytes]:
        if given is None:
            base = await self._base(view, tip, header)
            return [base] if base else []
        if header.start or header.destination.HasField("start"):
            raise InvalidArgument("parents take the place of start: set only one of them")
        parents = [await self.steps.branch_or_commit(view, name) for name in given]
        if len(set(parents)) < len(parents):
            raise InvalidArgument("parents name one commit twice")
        # Otherwise a retry after a lost race would drop the winner's commit.
        if tip and tip not in parents and header.expected.WhichOneof("kind") != "oid":
            raise Rejected(
                f"the ref is at {tip.hex()}, which is not one of the parents",
                next_step="build on that commit, or name it as the expected value to replace it",
            )
        return parents

    async def _base(
        self, view: RepositoryView, tip: bytes | None, header: PB.CommitFilesRequest.Header
    ) -> bytes | None:
        if header.destination.HasField("start"):
            if header.start:
                raise InvalidArgument("set only one of start and destination.start")
            return await self.steps.branch_or_commit(view, header.destination.start)
        if tip is not None:
            return tip
        if not header.start and view.resolve(b"HEAD") is None:
            return None
        return await self.steps.commit(view, header.start or b"HEAD")


def _message(message: bytes) -> bytes:
    if len(message) > _MESSAGE_BYTES_MAX or b"\0" in message:
        raise InvalidArgument(f"a message has at most {_MESSAGE_BYTES_MAX} bytes, none of them NUL")
    return message if not message or message.endswith(b"\n") else message + b"\n"


def _deletion(view: RepositoryView, ref: bytes, expected: PB.BranchExpectation) -> PreparedUpdate:
    actual = view.refs.get(ref)
    if actual is None:
        raise NotFound(f"ref {_text(ref)!r} of {view.path!r} does not exist", missing="ref")
    return PreparedUpdate(None, expected_value(view, ref, actual, expected), {"oid": actual.hex()})


def _text(name: bytes) -> str:
    return name[:200].decode("utf-8", "backslashreplace")


def _count(metrics: EdgeMetrics, operation: str, outcome: str, seconds: float) -> None:
    metrics.operations.labels(operation, outcome).inc()
    metrics.operation_seconds.labels(operation).observe(seconds)


def _outcome_of(response: Any) -> str:
    if isinstance(response, PB.MergeResponse) and response.outcome == _UP_TO_DATE:
        return "up_to_date"
    if isinstance(response, PB.MergeCheckResponse) and not response.clean:
        return "conflict"
    return "ok"


def _outcome_of_error(error: QuorepoError) -> str:
    if isinstance(error, MergeConflicted):
        return "conflict"
    if isinstance(error, OutcomeUnknown):
        return "unknown"
    return "unavailable" if isinstance(error, Unavailable) else "refused"
