"""The calls of OperationService that combine commits: merges, cherry-picks, reverts, rebases."""

from __future__ import annotations

import re
from typing import Any

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.grpc.conversions import (
    revision_message,
    revision_of,
)
from quorepo.rpc.edge.grpc.error_status import (
    Context,
)
from quorepo.rpc.edge.grpc.interceptor import caller
from quorepo.rpc.edge.grpc.operation_steps import OperationSteps, conflict_message, expected_value
from quorepo.rpc.edge.grpc.read_messages import fitting, read_timeout_s
from quorepo.rpc.edge.grpc.views import Views
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.writes.server_commits import Built, Done, Operations
from quorepo.storage.errors import (
    InvalidArgument,
    NotFound,
)
from quorepo.storage.operations import merging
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
    "fast_forward": PB.MergeResponse.OUTCOME_FAST_FORWARD,
    "commit": PB.MergeResponse.OUTCOME_COMMIT,
}


class _UpToDate(Exception):
    def __init__(self, oid: bytes, revision: common_pb2.Revision) -> None:
        super().__init__("up to date")
        self.oid, self.revision = oid, revision


class MergeCalls:
    """See protos/quorepo/v1/operation.proto."""

    def __init__(
        self,
        guard: Guard,
        operations: Operations,
        steps: OperationSteps,
        views: Views,
        visible_refs: VisibleRefs,
        api: ApiSection,
    ) -> None:
        self._guard = guard
        self._operations = operations
        self._steps = steps
        self._views = views
        self._visible_refs = visible_refs
        self._api = api

    async def merge(self, request: PB.MergeRequest, context: Context) -> PB.MergeResponse:
        """Makes one commit, fast-forwards the branch, or finds it up to date."""
        branch = self._steps.branch(request.branch)
        mode = _MODES.get(request.mode)
        if mode is None:
            raise InvalidArgument(f"mode {request.mode} is unknown")
        author = committer = b""
        if request.author.ByteSize():
            author, committer = self._steps.people(request.author, request.committer)
        short = branch.removeprefix(b"refs/heads/")
        message = request.message or b"Merge %b into %b" % (request.source, short)

        async def build(view: RepositoryView) -> Built:
            theirs = await self._steps.commit(view, request.source)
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
            done = await self._steps.change(request, branch, build, context, request.expected)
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
        await self._guard.authorize("read", request.repository)
        view = await self._views.open(context, request.repository, request.consistency)
        ours = await self._steps.commit(
            view, _as_branch(self._visible_refs.shown_to(caller(), view), request.target)
        )
        theirs = await self._steps.commit(view, request.source)
        timeout_s = read_timeout_s(self._api, context)
        found = await self._operations.check_merge(
            view, ours, theirs, timeout_s, allow_unrelated=request.allow_unrelated_histories
        )
        response = PB.MergeCheckResponse(revision=revision_message(view))
        if isinstance(found, Refused):
            response.refusal = found.message
            return response
        if isinstance(found, merging.Conflicts):
            detail = conflict_message(found)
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

    async def cherry_pick(
        self, request: PB.CherryPickRequest, context: Context
    ) -> PB.CherryPickResponse:
        """Applies the change of a commit to a branch and keeps the author."""
        committer = self._steps.person(request.committer, "committer")
        done = await self._pick(request, context, b"", committer, revert=False)
        return PB.CherryPickResponse(
            warnings=done.answer.get("warnings"),
            commit_oid=done.answer["commit"],
            tree_oid=done.answer["tree"],
            revision=revision_of(done.result.revision),
        )

    async def revert(self, request: PB.RevertRequest, context: Context) -> PB.RevertResponse:
        """Makes a commit that undoes another commit."""
        author, committer = self._steps.people(request.author, request.committer)
        done = await self._pick(request, context, author, committer, revert=True)
        return PB.RevertResponse(
            warnings=done.answer.get("warnings"),
            commit_oid=done.answer["commit"],
            tree_oid=done.answer["tree"],
            revision=revision_of(done.result.revision),
        )

    async def rebase(self, request: PB.RebaseRequest, context: Context) -> PB.RebaseResponse:
        """Moves the branch to the replayed commits."""
        branch = self._steps.branch(request.branch)
        committer = self._steps.person(request.committer, "committer")

        async def build(view: RepositoryView) -> Built:
            onto = await self._steps.commit(view, request.onto)
            upstream = (
                await self._steps.commit(view, request.upstream) if request.upstream else onto
            )
            commits_max = self._api.rebase_commits_max
            spec = merging.Rebase(_tip(view, branch), onto, upstream, committer, commits_max)
            return await self._build_on_tip(view, branch, spec, request.expected)

        try:
            done = await self._steps.change(request, branch, build, context, request.expected)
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
    ) -> Done:
        branch = self._steps.branch(request.branch)

        async def build(view: RepositoryView) -> Built:
            commit = await self._steps.commit(view, request.commit)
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

        return await self._steps.change(request, branch, build, context, request.expected)

    async def _build_on_tip(
        self,
        view: RepositoryView,
        branch: bytes,
        spec: merging.Merge | merging.Pick | merging.Rebase,
        expected: PB.BranchExpectation,
    ) -> Built:
        wanted = expected_value(view, branch, spec.ours, expected)
        new, answer, packs = await self._steps.make(view, branch, spec)
        if new == spec.ours:
            raise _UpToDate(new, revision_message(view))
        return Built(new, wanted, answer, packs)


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
