"""OperationService of quorepo.v1: the server makes commits, merges, branches and tags."""

from __future__ import annotations

import asyncio
import functools
import math
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S
from quorepo.rpc.edge.grpc.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.commit_stream import CommitStream
from quorepo.rpc.edge.grpc.conversions import (
    branch_name,
    ref_name,
    request_uuid,
    revision_message,
    revision_of,
    telling_request_id,
)
from quorepo.rpc.edge.grpc.error_status import (
    Context,
    MergeConflicted,
    NameConflict,
    ReferencesMismatch,
)
from quorepo.rpc.edge.grpc.interceptor import caller
from quorepo.rpc.edge.grpc.read_messages import fitting, read_timeout_s
from quorepo.rpc.edge.grpc.views import Views
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.history import HistoryReads, commit_named, resolve
from quorepo.rpc.edge.reads.objects import parse_oid
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Clock, Origins
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.uploads import Incoming, Upload
from quorepo.rpc.edge.writes.server_commits import Built, Done, Operations
from quorepo.rpc.edge.writes.verification import pack_addition
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.errors import (
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    QuorepoError,
    Rejected,
    Unavailable,
)
from quorepo.storage.limits import StorageLimits
from quorepo.storage.names import normalize_path
from quorepo.storage.operations import merging
from quorepo.storage.operations.operation_jobs import CommitFiles, MakeTag, Operation, Refused
from quorepo.v1 import commit_pb2, common_pb2, errors_pb2, operation_pb2, operation_pb2_grpc

PB = operation_pb2
_OFFSET_MINUTES_MAX = 14 * 60
_YEAR_10000_S = 253_402_300_800
_MESSAGE_BYTES_MAX = 1024 * 1024
_HELD_BYTES_MAX = 64 * 1024  # content that goes to the worker with its job, without a file
_TAGS = b"refs/tags/"
_MODES = {
    PB.MergeRequest.MODE_UNSPECIFIED: "any",
    PB.MergeRequest.MODE_FAST_FORWARD_OR_MERGE: "any",
    PB.MergeRequest.MODE_FAST_FORWARD_ONLY: "ff",
    PB.MergeRequest.MODE_MERGE_COMMIT: "commit",
    PB.MergeRequest.MODE_SQUASH: "squash",
}
_OUTCOMES = {
    "fast_forward": PB.MergeResponse.OUTCOME_FAST_FORWARD,
    "commit": PB.MergeResponse.OUTCOME_COMMIT,
}
_UP_TO_DATE = PB.MergeResponse.OUTCOME_UP_TO_DATE
_Build = Callable[[RepositoryView], Awaitable[Built]]
_Method = Callable[[Any, Any, Context], Awaitable[Any]]


class _UpToDate(Exception):
    def __init__(self, oid: bytes, revision: common_pb2.Revision) -> None:
        super().__init__("up to date")
        self.oid, self.revision = oid, revision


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
            seconds, metrics = time.monotonic() - started, service._metrics
            # After the answer is on its way.
            asyncio.get_running_loop().call_soon(_count, metrics, operation, outcome, seconds)

    return call


class OperationService(operation_pb2_grpc.OperationServiceServicer):
    """Has the calls in the order of protos/quorepo/v1/operation.proto."""

    def __init__(
        self,
        disk: DiskReserve,
        guard: Guard,
        history: HistoryReads,
        operations: Operations,
        reads: Reads,
        views: Views,
        visible_refs: VisibleRefs,
        origins: Origins,
        clock: Clock,
        metrics: EdgeMetrics,
        api: ApiSection,
        limits: StorageLimits,
    ) -> None:
        self._disk = disk
        self._guard = guard
        self._history = history
        self._operations = operations
        self._reads = reads
        self._views = views
        self._visible_refs = visible_refs
        self._origins = origins
        self._clock = clock
        self._metrics = metrics
        self._api = api
        self._limits = limits

    @_counted
    async def CommitFiles(
        self, requests: AsyncIterator[Any], context: Context
    ) -> PB.CommitFilesResponse:
        """Spools the content, builds in a worker, moves the branch."""
        stream = CommitStream(requests, self._api)
        header = await stream.header()
        branch = self._branch(header.branch)
        with telling_request_id(request_id := request_uuid(header.request_id)):
            await self._guard.authorize("write", header.repository)
            author, committer = self._people(header.author, header.committer)
            message = _message(header.message)
            left_s = time_left_s(context, PROPOSE_TIMEOUT_S)
            async with self._operations.confirming(left_s) as confirmed:
                view = await self._reads.find(
                    normalize_path(header.repository), consistency="local"
                ) or await self._views.open(context, header.repository, common_pb2.Consistency())
                async with Upload(view.layout, self._disk) as spool:
                    limits = self._limits
                    incoming = Incoming(stream.content(view.object_format), limits.request_idle_s)
                    with Phase("receive", self._metrics.operation_phase("receive")):
                        await spool.receive(incoming, limits.push_bytes_max, _HELD_BYTES_MAX)

                    async def build(view: RepositoryView) -> Built:
                        tip = view.refs.get(branch)
                        base = await self._base(view, tip, header)
                        files = CommitFiles(
                            base,
                            stream.actions,
                            spool.path if spool.size_bytes else None,
                            spool.held,
                            author,
                            committer,
                            message,
                            header.allow_empty,
                            stream.apply_attributes,
                        )
                        new, answer, packs = await self._make(view, branch, files)
                        answer["created"] = tip is None
                        return Built(
                            new, _expected_value(view, branch, tip, header.expected), answer, packs
                        )

                    done = await self._run(
                        header.repository, branch, request_id.bytes, build, header.expected,
                        context, confirmed,
                    )  # fmt: skip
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
        branch = self._branch(request.branch, is_new=True)

        async def build(view: RepositoryView) -> Built:
            oid = await self._commit(view, request.start)
            return Built(oid, None, {"oid": oid.hex()})

        done = await self._change(request, branch, build, context)
        return PB.CreateBranchResponse(
            oid=done.answer["oid"], revision=revision_of(done.result.revision)
        )

    @_counted
    async def DeleteBranch(
        self, request: PB.DeleteBranchRequest, context: Context
    ) -> PB.DeleteBranchResponse:
        """Deletes a branch, unless HEAD points to it."""
        branch = self._branch(request.branch)

        async def build(view: RepositoryView) -> Built:
            if branch == view.head:
                raise Rejected(
                    f"{_text(branch)!r} is the default branch and can't be deleted",
                    next_step="choose another with RefService.SetDefaultBranch first",
                )
            return _deletion(view, branch, request.expected)

        done = await self._change(request, branch, build, context, request.expected)
        return PB.DeleteBranchResponse(
            oid=done.answer["oid"], revision=revision_of(done.result.revision)
        )

    @_counted
    async def CreateTag(
        self, request: PB.CreateTagRequest, context: Context
    ) -> PB.CreateTagResponse:
        """Creates an annotated tag if the request has a message, else a lightweight tag."""
        tag = ref_name(request.tag, _TAGS, self._limits, is_new=True)
        tagger = self._person(request.tagger, "tagger") if request.message else b""
        message = _message(request.message)

        async def build(view: RepositoryView) -> Built:
            seen = self._visible_refs.shown_to(caller(), view)
            target = await self._history.read(
                seen, lambda history: resolve(history, seen, request.target), small=True
            )
            if not message:
                return Built(target, None, {"oid": target.hex(), "target": target.hex()})
            annotated = MakeTag(target, tag.removeprefix(_TAGS), tagger, message)
            new, answer, packs = await self._make(view, tag, annotated)
            return Built(new, None, answer, packs)

        done = await self._change(request, tag, build, context)
        return PB.CreateTagResponse(
            oid=done.answer["oid"],
            target_oid=done.answer["target"],
            revision=revision_of(done.result.revision),
        )

    @_counted
    async def DeleteTag(
        self, request: PB.DeleteTagRequest, context: Context
    ) -> PB.DeleteTagResponse:
        """Deletes the ref. A tag object stays until a prune."""
        tag = ref_name(request.tag, _TAGS, self._limits)

        async def build(view: RepositoryView) -> Built:
            return _deletion(view, tag, request.expected)

        done = await self._change(request, tag, build, context, request.expected)
        return PB.DeleteTagResponse(
            oid=done.answer["oid"], revision=revision_of(done.result.revision)
        )

    @_counted
    async def Merge(self, request: PB.MergeRequest, context: Context) -> PB.MergeResponse:
        """Makes one commit, fast-forwards the branch, or finds it up to date."""
        branch = self._branch(request.branch)
        mode = _MODES.get(request.mode)
        if mode is None:
            raise InvalidArgument(f"mode {request.mode} is unknown")
        author = committer = b""
        if request.author.ByteSize():
            author, committer = self._people(request.author, request.committer)
        short = branch.removeprefix(b"refs/heads/")
        message = request.message or b"Merge %b into %b" % (request.source, short)

        async def build(view: RepositoryView) -> Built:
            theirs = await self._commit(view, request.source)
            text = message if message.endswith(b"\n") else message + b"\n"
            spec = merging.Merge(
                _tip(view, branch),
                theirs,
                mode,
                author,
                committer,
                text,
                request.allow_unrelated_histories,
            )
            return await self._build_on_tip(view, branch, spec, request.expected)

        try:
            done = await self._change(request, branch, build, context, request.expected)
        except _UpToDate as found:
            return PB.MergeResponse(
                outcome=PB.MergeResponse.OUTCOME_UP_TO_DATE,
                commit_oid=found.oid.hex(),
                revision=found.revision,
            )
        return PB.MergeResponse(
            outcome=_OUTCOMES[done.answer["outcome"]],
            warnings=done.answer.get("warnings"),
            commit_oid=done.answer["commit"],
            revision=revision_of(done.result.revision),
        )

    @_counted
    async def MergeCheck(
        self, request: PB.MergeCheckRequest, context: Context
    ) -> PB.MergeCheckResponse:
        """Tries a merge and writes nothing."""
        await self._guard.authorize("read", request.repository)
        view = await self._views.open(context, request.repository, request.consistency)
        ours = await self._commit(
            view, _as_branch(self._visible_refs.shown_to(caller(), view), request.target)
        )
        theirs = await self._commit(view, request.source)
        timeout_s = read_timeout_s(self._api, context)
        found = await self._operations.check_merge(
            view, ours, theirs, timeout_s, allow_unrelated=request.allow_unrelated_histories
        )
        response = PB.MergeCheckResponse(revision=revision_message(view))
        if isinstance(found, Refused):
            response.refusal = found.message
            return response
        if isinstance(found, merging.Conflicts):
            detail = _conflict_message(found)
            response.conflicts.extend(detail.conflicts[: fitting(detail.conflicts)])
            response.conflict_count = detail.conflict_count
            return response
        response.clean = True
        response.up_to_date = found.answer["outcome"] == "up_to_date"
        response.fast_forward = found.answer["outcome"] == "fast_forward"
        response.warnings.extend(found.answer.get("warnings", ()))
        response.tree_oid = found.tree.hex()
        response.merge_base_oids.extend(base.hex() for base in found.bases)
        return response

    @_counted
    async def CherryPick(
        self, request: PB.CherryPickRequest, context: Context
    ) -> PB.CherryPickResponse:
        """Applies the change of a commit to a branch and keeps the author."""
        committer = self._person(request.committer, "committer")
        done = await self._pick(request, context, b"", committer, revert=False)
        return PB.CherryPickResponse(
            warnings=done.answer.get("warnings"),
            commit_oid=done.answer["commit"],
            tree_oid=done.answer["tree"],
            revision=revision_of(done.result.revision),
        )

    @_counted
    async def Revert(self, request: PB.RevertRequest, context: Context) -> PB.RevertResponse:
        """Makes a commit that undoes another commit."""
        author, committer = self._people(request.author, request.committer)
        done = await self._pick(request, context, author, committer, revert=True)
        return PB.RevertResponse(
            warnings=done.answer.get("warnings"),
            commit_oid=done.answer["commit"],
            tree_oid=done.answer["tree"],
            revision=revision_of(done.result.revision),
        )

    @_counted
    async def Rebase(self, request: PB.RebaseRequest, context: Context) -> PB.RebaseResponse:
        """Moves the branch to the replayed commits."""
        branch = self._branch(request.branch)
        committer = self._person(request.committer, "committer")

        async def build(view: RepositoryView) -> Built:
            onto = await self._commit(view, request.onto)
            upstream = await self._commit(view, request.upstream) if request.upstream else onto
            commits_max = self._api.rebase_commits_max
            spec = merging.Rebase(_tip(view, branch), onto, upstream, committer, commits_max)
            return await self._build_on_tip(view, branch, spec, request.expected)

        try:
            done = await self._change(request, branch, build, context, request.expected)
        except _UpToDate as found:
            return PB.RebaseResponse(commit_oid=found.oid.hex(), revision=found.revision)
        return PB.RebaseResponse(
            commit_oid=done.answer["commit"],
            commits_replayed=done.answer["replayed"],
            commits_dropped=done.answer["dropped"],
            warnings=done.answer.get("warnings"),
            revision=revision_of(done.result.revision),
        )

    async def _base(
        self, view: RepositoryView, tip: bytes | None, header: PB.CommitFilesRequest.Header
    ) -> bytes | None:
        if tip is not None:
            return tip
        if not header.start and view.resolve(b"HEAD") is None:
            return None
        return await self._commit(view, header.start or b"HEAD")

    async def _commit(self, view: RepositoryView, name: bytes) -> bytes:
        view = self._visible_refs.shown_to(caller(), view)
        return await self._history.read(
            view, lambda history: commit_named(history, view, name), small=True
        )

    async def _change(
        self, request: Any, ref: bytes, build: _Build, context: Context,
        expected: PB.BranchExpectation | None = None,
    ) -> Done:  # fmt: skip
        with telling_request_id(request_id := request_uuid(request.request_id)):
            await self._guard.authorize("write", request.repository)
            # Without an expectation of the client's a creation expects nothing to be there.
            wanted = PB.BranchExpectation(oid="") if expected is None else expected
            left_s = time_left_s(context, PROPOSE_TIMEOUT_S)
            async with self._operations.confirming(left_s) as confirmed:
                return await self._run(
                    request.repository, ref, request_id.bytes, build, wanted, context, confirmed
                )

    async def _run(
        self, path: str, ref: bytes, request_id: bytes, build: _Build,
        expected: PB.BranchExpectation, context: Context, confirmed: asyncio.Task[None],
    ) -> Done:  # fmt: skip
        self._visible_refs.check_not_hidden(caller(), [ref])
        done: Done = await self._operations.run(
            normalize_path(path),
            ref,
            self._origins.new(caller().user, request_id),
            build,
            again=expected.WhichOneof("kind") != "oid",
            confirmed=confirmed,
            timeout_s=time_left_s(context, math.inf),
        )
        _raise_refusal(done)
        return done

    def _branch(self, name: bytes, *, is_new: bool = False) -> bytes:
        return branch_name(name, self._limits, is_new=is_new)

    def _people(
        self, author: commit_pb2.Signature, committer: commit_pb2.Signature
    ) -> tuple[bytes, bytes]:
        by = committer if committer.ByteSize() else author
        return self._person(author, "author"), self._person(by, "committer")

    def _person(self, person: commit_pb2.Signature, what: str) -> bytes:
        """Formats a person as git does. The time defaults to this node's clock."""
        for value in (person.name, person.email):
            if not value.strip() or any(byte in value for byte in b"<>\n\0"):
                raise InvalidArgument(f"{what} needs a name and an email without <, > and newlines")
        offset = person.utc_offset_minutes
        if abs(offset) > _OFFSET_MINUTES_MAX:
            raise InvalidArgument(f"{what}: utc_offset_minutes is {offset}")
        has_time = person.HasField("time")
        seconds = person.time.seconds if has_time else self._clock.now_ms() // 1000
        # `git log` dies of a time that is before 1970 in its own zone.
        if min(seconds, seconds + offset * 60) < 0 or seconds >= _YEAR_10000_S:
            raise InvalidArgument(
                f"{what}: time {seconds} s is out of range: it must be in the years 1970 to 9999"
            )
        zone = b"%b%02d%02d" % (b"-" if offset < 0 else b"+", *divmod(abs(offset), 60))
        return b"%b <%b> %d %b" % (person.name.strip(), person.email.strip(), seconds, zone)

    async def _pick(
        self, request: Any, context: Context, author: bytes, committer: bytes, *, revert: bool
    ) -> Done:
        branch = self._branch(request.branch)

        async def build(view: RepositoryView) -> Built:
            commit = await self._commit(view, request.commit)
            spec = merging.Pick(
                _tip(view, branch),
                commit,
                request.mainline,
                revert,
                author,
                committer,
                request.message,
                request.allow_empty,
            )
            return await self._build_on_tip(view, branch, spec, request.expected)

        return await self._change(request, branch, build, context, request.expected)

    async def _build_on_tip(
        self,
        view: RepositoryView,
        branch: bytes,
        spec: merging.Merge | merging.Pick | merging.Rebase,
        expected: PB.BranchExpectation,
    ) -> Built:
        wanted = _expected_value(view, branch, spec.ours, expected)
        new, answer, packs = await self._make(view, branch, spec)
        if new == spec.ours:
            raise _UpToDate(new, revision_message(view))
        return Built(new, wanted, answer, packs)

    async def _make(
        self, view: RepositoryView, ref: bytes, operation: Operation
    ) -> tuple[bytes, merging.Answer, list[log_pb2.PackAddition]]:
        made = await self._operations.make(view, ref, operation)
        if isinstance(made, merging.Conflicts):
            raise MergeConflicted(_conflict_message(made))
        return made.oid, made.answer, [] if made.pack is None else [pack_addition(made.pack)]


def _tip(view: RepositoryView, branch: bytes) -> bytes:
    tip = view.refs.get(branch)
    if tip is None:
        raise NotFound(
            f"branch {branch.decode(errors='backslashreplace')!r} does not exist", missing="ref"
        )
    return tip


def _as_branch(view: RepositoryView, target: bytes) -> bytes:
    """Merge reads a name as a branch, but a revision prefers a tag. A whole id stays an id."""
    is_id = re.fullmatch(rb"[0-9a-fA-F]{%d}" % (2 * view.object_format.hash_bytes), target)
    branch = b"refs/heads/" + target
    is_short = not (is_id or target == b"HEAD" or target.startswith(b"refs/"))
    return branch if is_short and branch in view.refs else target


def _message(message: bytes) -> bytes:
    if len(message) > _MESSAGE_BYTES_MAX or b"\0" in message:
        raise InvalidArgument(f"a message has at most {_MESSAGE_BYTES_MAX} bytes, none of them NUL")
    return message if not message or message.endswith(b"\n") else message + b"\n"


def _deletion(view: RepositoryView, ref: bytes, expected: PB.BranchExpectation) -> Built:
    actual = view.refs.get(ref)
    if actual is None:
        raise NotFound(f"ref {_text(ref)!r} of {view.path!r} does not exist", missing="ref")
    return Built(None, _expected_value(view, ref, actual, expected), {"oid": actual.hex()})


def _raise_refusal(done: Done) -> None:
    (verdict,) = done.result.refs
    if verdict.status == log_pb2.REF_STATUS_STALE:
        raise _mismatch(verdict.name, done.change.expected, verdict.actual_old_oid)
    if verdict.status == log_pb2.REF_STATUS_NAME_CONFLICT:
        raise NameConflict(verdict.name, verdict.conflicting_name)
    if verdict.status != log_pb2.REF_STATUS_OK:
        raise Rejected(f"refused: {log_pb2.RefStatus.Name(verdict.status)}")


def _text(name: bytes) -> str:
    return name[:200].decode("utf-8", "backslashreplace")


def _conflict_message(found: merging.Conflicts) -> errors_pb2.MergeConflict:
    detail = errors_pb2.MergeConflict(conflict_count=found.count, commit_oid=found.commit.hex())
    for conflict in found.first:
        ancestor, ours, theirs = ((side or b"").hex() for side in conflict.sides)
        detail.conflicts.add(
            path=conflict.path, ancestor_oid=ancestor, our_oid=ours, their_oid=theirs
        )
    return detail


def _expected_value(
    view: RepositoryView, ref: bytes, actual: bytes | None, expected: PB.BranchExpectation
) -> bytes | None:
    """Returns the old value that apply must compare again. Raises ReferencesMismatch."""
    if expected.WhichOneof("kind") != "oid":
        return actual
    wanted = parse_oid(view, expected.oid) if expected.oid else None
    wanted = None if wanted == view.object_format.zero else wanted
    if wanted != actual:
        raise _mismatch(ref, wanted, actual)
    return wanted


def _mismatch(ref: bytes, wanted: bytes | None, actual: bytes | None) -> ReferencesMismatch:
    """Makes the error for a ref that lacks the expected value."""
    return ReferencesMismatch(
        [
            errors_pb2.ReferenceMismatch.Mismatch(
                name=ref, expected_oid=(wanted or b"").hex(), actual_oid=(actual or b"").hex()
            )
        ]
    )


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
