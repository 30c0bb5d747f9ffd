"""`client.refs`: refs read at one revision, changed by compare-and-swap."""

from collections.abc import Sequence
from datetime import datetime

from quorepo.rpc.client import codecs
from quorepo.rpc.client.asynchronous.calls import Calls
from quorepo.rpc.client.asynchronous.listing import Listing, PagedCall
from quorepo.rpc.client.by_name import utc_time
from quorepo.rpc.client.choices import check_not_emptied, choice
from quorepo.rpc.client.errors import OutcomeUnknown, from_status
from quorepo.rpc.client.literals import Consistency, RefOrder
from quorepo.rpc.client.types import (
    DefaultBranch,
    Ref,
    RefChange,
    RefTransaction,
    RefTransactionOutcome,
    RefUpdate,
    RefUpdateResult,
    Revision,
)
from quorepo.rpc.client.undo_types import RefLogEntry, RefRestore
from quorepo.v1 import ref_pb2 as pb

_ORDERS = {"name": pb.REF_ORDER_NAME, "date": pb.REF_ORDER_COMMITTER_DATE}


class Refs:
    """The client's methods for reading and updating refs.

    They call RefService. All raise `quorepo.errors.ApiError`.
    """

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    def list(
        self,
        repository: str,
        prefix: str | bytes = b"",
        *,
        pointing_at: str | bytes = b"",
        containing: str | bytes = b"",
        order: RefOrder = "name",
        descending: bool = False,
        page_size: int = 1000,
        consistency: Consistency | None = None,
    ) -> Listing[Ref]:
        """Lists refs in order, fetching pages on demand.

        Args:
            pointing_at: only refs that have, or whose tag leads to, what this revision names.
            containing: only refs whose history has this commit.
            order: "name", or "date" of the commit that the ref leads to.
        """
        call = PagedCall(
            self._calls,
            pb.ListRefsResponse,
            lambda: pb.ListRefsRequest(
                repository=repository,
                prefix=codecs.to_bytes(prefix),
                pointing_at=codecs.to_bytes(pointing_at),
                containing=codecs.to_bytes(containing),
                order=choice("order", _ORDERS, order),
                descending=descending,
                page_size=page_size,
            ),
            lambda answer: map(codecs.ref, answer.refs),
            consistency,
        )
        return Listing(call)

    async def get(
        self, repository: str, name: str | bytes, *, consistency: Consistency | None = None
    ) -> Ref:
        """Returns `HEAD`, or a ref by its full name.

        Raises:
            NotFound
        """
        request = pb.GetRefRequest(repository=repository, name=codecs.to_bytes(name))
        answer: pb.GetRefResponse = await self._calls.unary(request, consistency=consistency)
        return codecs.ref(answer.ref)

    async def exists(
        self, repository: str, name: str | bytes, *, consistency: Consistency | None = None
    ) -> bool:
        """Returns whether a ref of this full name exists; for `HEAD`, whether it resolves."""
        request = pb.CheckRefExistsRequest(repository=repository, name=codecs.to_bytes(name))
        answer: pb.CheckRefExistsResponse = await self._calls.unary(
            request, consistency=consistency
        )
        return answer.exists

    async def default_branch(
        self, repository: str, *, consistency: Consistency | None = None
    ) -> DefaultBranch:
        """Returns the branch that HEAD points to."""
        request = pb.GetDefaultBranchRequest(repository=repository)
        answer: pb.GetDefaultBranchResponse = await self._calls.unary(
            request, consistency=consistency
        )
        return DefaultBranch(answer.name, answer.oid)

    def containing(
        self,
        repository: str,
        commit: str | bytes,
        prefix: str | bytes = b"",
        *,
        page_size: int = 1000,
        consistency: Consistency | None = None,
    ) -> Listing[Ref]:
        """Lists the refs whose history contains a commit, sorted by name."""
        call = PagedCall(
            self._calls,
            pb.ListRefsContainingResponse,
            lambda: pb.ListRefsContainingRequest(
                repository=repository,
                commit=codecs.to_bytes(commit),
                prefix=codecs.to_bytes(prefix),
                page_size=page_size,
            ),
            lambda answer: map(codecs.ref, answer.refs),
            consistency,
        )
        return Listing(call)

    async def update(
        self,
        repository: str,
        updates: Sequence[RefUpdate],
        *,
        allow_partial: bool = False,
        override_rules: bool = False,
        request_id: str | None = None,
    ) -> tuple[Revision, tuple[RefUpdateResult, ...]]:
        """Creates, moves and deletes refs to objects that the repository has, in one transaction.

        Args:
            allow_partial: each ref succeeds or fails by itself; check the results.
            override_rules: passes the rules that protect refs; only for an admin of `/`.

        Raises:
            ReferenceMismatch, NameConflict: and nothing was changed.
        """
        request = pb.UpdateRefsRequest(
            request_id=codecs.request_uuid(request_id),
            repository=repository,
            updates=[codecs.ref_update(update) for update in updates],
            allow_partial=allow_partial,
            override_rules=override_rules,
        )
        answer: pb.UpdateRefsResponse = await self._calls.unary(request)
        results = tuple(codecs.ref_update_result(result) for result in answer.results)
        return codecs.revision(answer.revision), results

    async def update_many(
        self, transactions: Sequence[RefTransaction]
    ) -> tuple[RefTransactionOutcome, ...]:
        """Runs many independent ref transactions in one call, in one or several repositories.

        The transactions are independent, and no order is promised between them. A transaction that
        was refused, or whose outcome is not known, raises nothing: check `error` of its outcome.

        Raises:
            InvalidArgument, LimitExceeded, Unavailable: and nothing was changed.
        """
        requests = [
            pb.UpdateRefsRequest(
                request_id=codecs.request_uuid(transaction.request_id),
                repository=transaction.repository,
                updates=[codecs.ref_update(update) for update in transaction.updates],
                allow_partial=transaction.allow_partial,
            )
            for transaction in transactions
        ]
        attempts = self._calls.attempts(requests[0].request_id if requests else "")
        try:
            batch = pb.BatchUpdateRefsRequest(requests=requests)
            answer: pb.BatchUpdateRefsResponse = await self._calls.unary(batch, attempts=attempts)
        except OutcomeUnknown:
            return tuple(
                RefTransactionOutcome(
                    request.request_id, attempts.batch_item_error(request.request_id)
                )
                for request in requests
            )
        return tuple(map(self._outcome, answer.items))

    def _outcome(self, item: pb.BatchUpdateRefsItem) -> RefTransactionOutcome:
        if item.WhichOneof("outcome") == "error":
            refusal = from_status(codecs.status(item.error), item.request_id)
            return RefTransactionOutcome(item.request_id, refusal)
        return RefTransactionOutcome(
            item.request_id,
            None,
            codecs.revision(item.response.revision),
            tuple(codecs.ref_update_result(result) for result in item.response.results),
        )

    async def delete(
        self, repository: str, names: Sequence[str | bytes], *, request_id: str | None = None
    ) -> Revision:
        """Deletes refs in one transaction; a missing ref is not an error."""
        request = pb.DeleteRefsRequest(
            request_id=codecs.request_uuid(request_id),
            repository=repository,
            names=[codecs.to_bytes(name) for name in names],
        )
        answer: pb.DeleteRefsResponse = await self._calls.unary(request)
        return codecs.revision(answer.revision)

    def log(
        self,
        repository: str,
        name: str | bytes = b"",
        *,
        page_size: int = 1000,
        consistency: Consistency | None = None,
        mark_forced: bool = False,
    ) -> Listing[RefLogEntry]:
        """Lists the changes of all refs or of one ref, newest first. Needs the right to write.

        Args:
            mark_forced: report in `forced` whether a change needed `git push --force`.
        """
        call = PagedCall(
            self._calls,
            pb.ListRefLogResponse,
            lambda: pb.ListRefLogRequest(
                repository=repository,
                name=codecs.to_bytes(name),
                page_size=page_size,
                mark_forced=mark_forced,
            ),
            lambda answer: map(_log_entry, answer.entries),
            consistency,
        )
        return Listing(call)

    async def restore(
        self,
        repository: str,
        names: Sequence[str | bytes] = (),
        *,
        at: datetime | None = None,
        before: Revision | None = None,
        dry_run: bool = False,
        expected_plan: str = "",
        request_id: str | None = None,
    ) -> RefRestore:
        """Sets refs to what they were `at` a time or `before` a revision, in one transaction.

        Args:
            names: branches or full names; left out: all refs, so refs created since are deleted.
            expected_plan: `plan` of a dry run; the call fails if it would do anything else.
        """
        if (at is None) == (before is None):
            raise TypeError("restore() needs exactly one of `at` and `before`")
        check_not_emptied("names", names, "all refs")
        request = pb.RestoreRefsRequest(
            # Without an id, a broken dry run counts as a read, whose outcome is never in doubt.
            request_id="" if dry_run and not request_id else codecs.request_uuid(request_id),
            repository=repository,
            names=[codecs.to_bytes(name) for name in names],
            time=codecs.timestamp(at),
            dry_run=dry_run,
            expected_plan=expected_plan,
        )
        if before is not None:
            request.before.incarnation, request.before.counter = before.incarnation, before.counter
        answer: pb.RestoreRefsResponse = await self._calls.unary(request)
        changes = tuple(RefChange(c.name, c.old_oid, c.new_oid) for c in answer.changes)
        return RefRestore(
            codecs.revision(answer.revision), changes, answer.change_count, answer.plan
        )

    async def set_default_branch(
        self, repository: str, branch: str | bytes, *, request_id: str | None = None
    ) -> Revision:
        """Makes HEAD point to a branch, which need not exist yet."""
        request = pb.SetDefaultBranchRequest(
            request_id=codecs.request_uuid(request_id),
            repository=repository,
            branch=codecs.to_bytes(branch),
        )
        answer: pb.SetDefaultBranchResponse = await self._calls.unary(request)
        return codecs.revision(answer.revision)

    async def set_head(
        self,
        repository: str,
        *,
        branch: str | bytes | None = None,
        oid: str | None = None,
        expected_branch: str | bytes | None = None,
        expected_oid: str | None = None,
        request_id: str | None = None,
    ) -> Revision:
        """Points HEAD to a branch, or detaches it at a commit: `branch` or `oid`.

        Args:
            expected_branch: or `expected_oid`: what HEAD has to be before; neither: anything.

        Raises:
            HeadMismatch: and nothing was changed.
        """
        request = pb.SetHeadRequest(
            request_id=codecs.request_uuid(request_id),
            repository=repository,
        )
        if branch is not None:
            request.branch = codecs.to_bytes(branch)
        if oid is not None:
            request.oid = oid
        if expected_branch is not None:
            request.expected_branch = codecs.to_bytes(expected_branch)
        if expected_oid is not None:
            request.expected_oid = expected_oid
        answer: pb.SetHeadResponse = await self._calls.unary(request)
        return codecs.revision(answer.revision)

    async def merge_bases(
        self,
        repository: str,
        commits: Sequence[str | bytes],
        *,
        source_repository: str = "",
        consistency: Consistency | None = None,
    ) -> tuple[str, ...]:
        """Returns the best common ancestors of two or more commits; empty for unrelated histories.

        Args:
            source_repository: another repository, which has the last of `commits`.
        """
        names, foreign = [codecs.to_bytes(commit) for commit in commits], None
        if source_repository and names:
            foreign, names[-1] = codecs.foreign(source_repository, names[-1]), b""
        request = pb.FindMergeBaseRequest(repository=repository, commits=names, foreign=foreign)
        answer: pb.FindMergeBaseResponse = await self._calls.unary(request, consistency=consistency)
        return tuple(answer.oids)


def _log_entry(entry: pb.RefLogEntry) -> RefLogEntry:
    revision, time = codecs.revision(entry.revision), utc_time(entry.time)
    forced = entry.forced if entry.HasField("forced") else None
    return RefLogEntry(
        entry.name,
        entry.old_oid,
        entry.new_oid,
        revision,
        time,
        entry.actor,
        forced,
        entry.actor_label,
    )
