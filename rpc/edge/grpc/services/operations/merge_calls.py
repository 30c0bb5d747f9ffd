"""The calls of OperationService that combine commits: merges, cherry-picks, reverts, rebases."""

import dataclasses
from typing import Any

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.grpc.calls.error_status import (
    Context,
)
from quorepo.rpc.edge.grpc.services.common.conversions import (
    revision_message,
    revision_of,
)
from quorepo.rpc.edge.grpc.services.common.foreign_revisions import ForeignRevisions
from quorepo.rpc.edge.grpc.services.common.read_messages import count_that_fit, read_timeout_s
from quorepo.rpc.edge.grpc.services.common.views import Views
from quorepo.rpc.edge.grpc.services.operations.conflict_messages import (
    conflict_message,
    resolutions_of,
)
from quorepo.rpc.edge.grpc.services.operations.operation_steps import (
    OperationSteps,
    expected_value,
    value_to_keep,
)
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.writes.server_commits import Operations, PreparedUpdate, UpdateResult
from quorepo.storage.errors import (
    InvalidArgument,
    NotFound,
)
from quorepo.storage.history.revisions import shown
from quorepo.storage.operations import merging
from quorepo.storage.operations.conflicts import Texts
from quorepo.storage.operations.operation_jobs import Refused
from quorepo.v1 import common_pb2, operation_pb2

PB = operation_pb2
_MODES = {
    PB.MergeRequest.MODE_UNSPECIFIED: "any",
    PB.MergeRequest.MODE_FAST_FORWARD_OR_MERGE: "any",
    PB.MergeRequest.MODE_FAST_FORWARD_ONLY: "ff",
    PB.MergeRequest.MODE_MERGE_COMMIT: "commit",
    PB.MergeRequest.MODE_SQUASH: "squash",
}
_OUTCOMES = {
    "up_to_date": PB.MergeResponse.OUTCOME_UP_TO_DATE,
    "fast_forward": PB.MergeResponse.OUTCOME_FAST_FORWARD,
    "commit": PB.MergeResponse.OUTCOME_COMMIT,
}


class _UpToDate(Exception):
    def __init__(self, oid: bytes, revision: common_pb2.Revision) -> None:
        super().__init__("up to date")
        self.oid, self.revision = oid, revision


@dataclasses.dataclass(eq=False, repr=False)
class MergeCalls:
    """Runs merges, cherry-picks, reverts and rebases. See protos/quorepo/v1/operation.proto."""

    foreign: ForeignRevisions
    guard: Guard
    operations: Operations
    steps: OperationSteps
    views: Views
    visible_refs: VisibleRefs
    api: ApiSection

    async def merge(self, request: PB.MergeRequest, context: Context) -> PB.MergeResponse:
        """Merges a commit into a branch: makes one commit, fast-forwards the branch, or finds it up
        to date.
        """
        branch = self.steps.destination(request, takes_resolutions=True)
        mode = _MODES.get(request.mode)
        if mode is None:
            raise InvalidArgument(f"mode {request.mode} is unknown")
        author = committer = b""
        if request.author.ByteSize():
            author, committer = self.steps.people(request.author, request.committer)
        short = (request.destination.start or branch).removeprefix(b"refs/heads/")
        # Without the source's path, which the readers of this repository may not know.
        source = request.source or request.foreign.revision
        message = request.message or b"Merge %b into %b" % (source, short)

        async def build(view: RepositoryView) -> PreparedUpdate:
            theirs = await self.steps.commit(view, request.source)
            ours = await self._start(view, branch, request.destination)
            text = message if message.endswith(b"\n") else message + b"\n"
            spec = merging.Merge(
                ours,
                theirs,
                mode,
                author,
                committer,
                text,
                request.allow_unrelated_histories,
                resolutions_of(request.destination, ours, theirs),
                checks_folders=not request.ignore_folder_moves,
            )
            return await self._build_on_tip(view, branch, spec, request, theirs)

        try:
            done = await self.steps.change(request, branch, build, context, request.expected)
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

    async def check(self, request: PB.MergeCheckRequest, context: Context) -> PB.MergeCheckResponse:
        """Tries a merge and writes nothing."""
        await self.guard.authorize("read", request.repository)
        view = await self.views.open(context, request.repository, request.consistency)
        view = await self.foreign.join(context, view, request)
        spec = await self._checked(view, request)
        theirs = spec.theirs if isinstance(spec, merging.Merge) else spec.commit
        response = PB.MergeCheckResponse(
            revision=revision_message(view),
            our_commit_oid=spec.ours.hex(),
            their_commit_oid=theirs.hex(),
        )
        labels = spec.ours.hex().encode(), theirs.hex().encode()
        texts = Texts(frozenset(request.texts.paths), labels) if request.HasField("texts") else None
        timeout_s = read_timeout_s(self.api, context)
        found = await self.operations.check_merge(view, spec, texts, timeout_s)
        if isinstance(found, Refused):
            response.refusal = found.message
            return response
        response.merge_base_oids.extend(base.hex() for base in found.bases)
        if isinstance(found, merging.Conflicts):
            detail = conflict_message(found, spec.ours)
            response.conflicts.extend(detail.conflicts[: count_that_fit(detail.conflicts)])
            response.conflict_count = detail.conflict_count
            response.warnings.extend(found.warnings)
            return response
        response.clean = True
        response.up_to_date = found.answer.get("outcome") == "up_to_date"
        response.fast_forward = found.answer.get("outcome") == "fast_forward"
        response.warnings.extend(found.answer.get("warnings", ()))
        response.tree_oid = found.tree.hex()
        return response

    async def cherry_pick(
        self, request: PB.CherryPickRequest, context: Context
    ) -> PB.CherryPickResponse:
        """Applies the change of a commit to a branch and keeps the author."""
        committer = self.steps.person(request.committer, "committer")
        done = await self._pick(request, context, b"", committer, revert=False)
        return PB.CherryPickResponse(
            warnings=done.answer.get("warnings"),
            commit_oid=done.answer["commit"],
            tree_oid=done.answer["tree"],
            revision=revision_of(done.result.revision),
        )

    async def revert(self, request: PB.RevertRequest, context: Context) -> PB.RevertResponse:
        """Makes a commit that undoes another commit."""
        author, committer = self.steps.people(request.author, request.committer)
        done = await self._pick(request, context, author, committer, revert=True)
        return PB.RevertResponse(
            warnings=done.answer.get("warnings"),
            commit_oid=done.answer["commit"],
            tree_oid=done.answer["tree"],
            revision=revision_of(done.result.revision),
        )

    async def rebase(self, request: PB.RebaseRequest, context: Context) -> PB.RebaseResponse:
        """Replays a branch's commits on a new base, and moves the branch to the result."""
        branch = self.steps.destination(request)
        committer = self.steps.person(request.committer, "committer")

        async def build(view: RepositoryView) -> PreparedUpdate:
            onto = await self.steps.commit(view, request.onto)
            upstream = await self.steps.commit(view, request.upstream) if request.upstream else onto
            commits_max = self.api.rebase_commits_max
            ours = await self._start(view, branch, request.destination)
            spec = merging.Rebase(
                ours,
                onto,
                upstream,
                committer,
                commits_max,
                checks_folders=not request.ignore_folder_moves,
                checks_reverts=not request.reapply_cherry_picks,
            )
            return await self._build_on_tip(view, branch, spec, request, onto)

        try:
            done = await self.steps.change(request, branch, build, context, request.expected)
        except _UpToDate as found:
            return PB.RebaseResponse(commit_oid=found.oid.hex(), revision=found.revision)
        return PB.RebaseResponse(
            commit_oid=done.answer["commit"],
            commits_replayed=done.answer["replayed"],
            commits_dropped=done.answer["dropped"],
            warnings=done.answer.get("warnings"),
            revision=revision_of(done.result.revision),
        )

    async def _pick(
        self, request: Any, context: Context, author: bytes, committer: bytes, *, revert: bool
    ) -> UpdateResult:
        branch = self.steps.destination(request, takes_resolutions=True)

        async def build(view: RepositoryView) -> PreparedUpdate:
            commit = await self.steps.commit(view, request.commit)
            ours = await self._start(view, branch, request.destination)
            spec = merging.Pick(
                ours,
                commit,
                request.mainline,
                revert,
                author,
                committer,
                request.message,
                request.allow_empty,
                resolutions_of(request.destination, ours, commit),
                checks_folders=not request.ignore_folder_moves,
            )
            return await self._build_on_tip(view, branch, spec, request, commit)

        return await self.steps.change(request, branch, build, context, request.expected)

    async def _build_on_tip(
        self,
        view: RepositoryView,
        branch: bytes,
        spec: merging.Merge | merging.Pick | merging.Rebase,
        request: Any,
        other: bytes,
    ) -> PreparedUpdate:
        """Runs an operation that combines `spec.ours` with the commit `other`."""
        actual = view.refs.get(branch)
        wanted = expected_value(view, branch, actual, request.expected)
        keeps = value_to_keep(view, branch, request)
        made = await self.steps.make(view, branch, spec, keeps)
        if made.oid == actual == spec.ours:
            raise _UpToDate(made.oid, revision_message(view))
        return PreparedUpdate.of(made, wanted, [spec.ours, other])

    async def _start(self, view: RepositoryView, ref: bytes, destination: PB.Destination) -> bytes:
        """The commit that an operation builds on."""
        if destination.HasField("start"):
            return await self.steps.branch_or_commit(view, destination.start)
        if (tip := await self.steps.tip(view, ref)) is None:
            what = "branch" if ref.startswith(b"refs/heads/") else "ref"
            raise NotFound(f"{what} {shown(ref)} does not exist", missing="ref")
        return tip

    async def _checked(
        self, view: RepositoryView, request: PB.MergeCheckRequest
    ) -> merging.Merge | merging.Pick:
        """Builds the merge, cherry-pick or revert that a MergeCheck request tries out."""
        pick, is_pick, nobody = request.pick, request.HasField("pick"), merging.NOBODY
        if is_pick and (request.target or not pick.target):
            raise InvalidArgument("pick.target takes the place of target: set only pick.target")
        if is_pick and not (request.source or request.HasField("foreign")):
            raise InvalidArgument("pick needs the commit in source")
        ours = await self.steps.branch_or_commit(view, pick.target or request.target)
        theirs = await self.steps.commit(view, request.source)
        if is_pick:
            return merging.Pick(
                ours,
                theirs,
                pick.mainline,
                pick.revert,
                nobody,
                nobody,
                b"",
                allow_empty=False,
                checks_folders=not request.ignore_folder_moves,
            )
        return merging.Merge(
            ours,
            theirs,
            "any",
            nobody,
            nobody,
            b"",
            request.allow_unrelated_histories,
            checks_folders=not request.ignore_folder_moves,
        )
