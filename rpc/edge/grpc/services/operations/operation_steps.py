"""The steps that all calls of OperationService share: resolving revisions, formatting authors, and
updating one ref.
"""

import asyncio
import dataclasses
import math
import re
from collections.abc import Awaitable, Callable
from typing import Any

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S
from quorepo.rpc.edge.grpc.calls.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.calls.error_status import (
    Context,
    MergeConflicted,
    NameConflict,
    ReferencesMismatch,
)
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.rpc.edge.grpc.services.common.conversions import (
    branch_name,
    ref_name,
)
from quorepo.rpc.edge.grpc.services.common.foreign_revisions import ForeignRevisions, has_foreign
from quorepo.rpc.edge.grpc.services.operations.conflict_messages import conflict_message
from quorepo.rpc.edge.lfs.committed_files import CommittedFiles
from quorepo.rpc.edge.reads.history import HistoryReads, resolve_commit
from quorepo.rpc.edge.reads.objects import parse_oid
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Clock, Origins
from quorepo.rpc.edge.writes.lfs_checks import LfsChecker
from quorepo.rpc.edge.writes.server_commits import Operations, PreparedUpdate, UpdateResult
from quorepo.rpc.edge.writes.verification import MissingLfsOption
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.errors import (
    InvalidArgument,
    Rejected,
)
from quorepo.storage.history.revisions import shown
from quorepo.storage.limits import StorageLimits
from quorepo.storage.names import normalize_path
from quorepo.storage.operations import merging
from quorepo.storage.operations.operation_jobs import CommitFiles, Operation, OperationResult
from quorepo.v1 import commit_pb2, errors_pb2, operation_pb2

PB = operation_pb2
_OFFSET_MINUTES_MAX = 14 * 60
_YEAR_10000_S = 253_402_300_800
_Build = Callable[[RepositoryView], Awaitable[PreparedUpdate]]


@dataclasses.dataclass(eq=False, repr=False)
class OperationSteps:
    """The shared steps of server-side Git writes: resolve names, build objects, update a ref.

    Acts for the caller of the running call.
    """

    disk: DiskReserve
    foreign: ForeignRevisions
    committed_files: CommittedFiles
    guard: Guard
    history: HistoryReads
    lfs_checker: LfsChecker
    operations: Operations
    visible_refs: VisibleRefs
    origins: Origins
    clock: Clock
    limits: StorageLimits

    async def commit(self, view: RepositoryView, name: bytes) -> bytes:
        """Resolves a revision to a commit id, among the refs that the caller may see."""
        view = self.visible_refs.shown_to(caller(), view)
        return await self.history.read(
            view, lambda history: resolve_commit(history, view, name), small=True
        )

    async def branch_or_commit(self, view: RepositoryView, name: bytes) -> bytes:
        """Resolves a name to a commit id like `commit`, but prefers a branch of that name."""
        return await self.commit(view, _as_branch(self.visible_refs.shown_to(caller(), view), name))

    async def tip(self, view: RepositoryView, ref: bytes) -> bytes | None:
        """Returns the commit at the tip of the ref that an operation, such as a merge, builds on;
        None if the ref does not exist. A branch can hold nothing else.
        """
        tip = view.refs.get(ref)
        if tip and not ref.startswith(b"refs/heads/") and await self.commit(view, ref) != tip:
            raise InvalidArgument(
                f"{shown(ref)} is an annotated tag, not a commit",
                next_step="set destination.start and the expected value to replace the tag",
            )
        return tip

    async def change(
        self, request: Any, ref: bytes, build: _Build, context: Context,
        expected: PB.BranchExpectation | None = None,
    ) -> UpdateResult:  # fmt: skip
        """Authorizes the write, builds the ref's new value with `build`, and commits the update."""

        async def joined(view: RepositoryView) -> PreparedUpdate:
            """Opens the source late, so a retry gets its stored result even if that is gone."""
            view = await self.foreign.join(context, view, request)
            built = dataclasses.replace(await build(view), object_format=view.object_format)
            return await self._with_trust(view, request, built)

        await self.guard.authorize("write", request.repository)
        # Without an expectation of the client's a creation expects nothing to be there.
        wanted = PB.BranchExpectation(oid="") if expected is None else expected
        left_s = time_left_s(context, PROPOSE_TIMEOUT_S)
        async with self.operations.confirming(left_s) as confirmed:
            return await self.run(
                request, ref, joined, wanted, context, confirmed, is_long=has_foreign(request)
            )

    async def _with_trust(
        self, view: RepositoryView, request: Any, built: PreparedUpdate
    ) -> PreparedUpdate:
        """Tells the gate which of an operation's commits the caller does not vouch for."""
        source_id = view.foreign.source.repository_id if view.foreign else view.repository_id
        if view.foreign and source_id == view.row.forked_from:
            # A fork trusts its own source, from which it has all its first files and pointers.
            taken = {*built.taken} - {view.foreign.oid}
            if taken:
                taken.discard(await self.commit(view, b""))  # the revision may be a tag
            built = dataclasses.replace(built, taken=[*taken], needs_lfs_files=False)
        elif source_id != view.repository_id:
            built = dataclasses.replace(built, is_unreviewed=True)

        if getattr(request, "accept_protected_files", False):
            return dataclasses.replace(built, taken=(), is_unreviewed=False)
        return built

    async def run(
        self, request: Any, ref: bytes, build: _Build,
        expected: PB.BranchExpectation, context: Context, confirmed: asyncio.Task[None],
        *, is_long: bool = False,
    ) -> UpdateResult:  # fmt: skip
        """Builds and commits a ref update that is already authorized, and raises an error if it is
        refused.
        """

        async def with_options(view: RepositoryView) -> PreparedUpdate:
            option = _missing_lfs_option(request)
            return dataclasses.replace(await build(view), missing_lfs_option=option)

        self.visible_refs.check_not_hidden(caller(), [ref])
        done: UpdateResult = await self.operations.run(
            normalize_path(request.repository),
            ref,
            self.origins.of(request),
            with_options,
            again=expected.WhichOneof("kind") != "oid",
            confirmed=confirmed,
            timeout_s=time_left_s(context, math.inf),
            is_long=is_long,
        )
        _raise_refusal(done)
        return done

    def branch(self, name: bytes, *, is_new: bool = False) -> bytes:
        """Returns the validated full ref name of a branch."""
        return branch_name(name, self.limits, is_new=is_new)

    def destination(self, request: Any, *, takes_resolutions: bool = False) -> bytes:
        """Returns the full name of the ref that an operation, such as a merge, updates: the
        request's `destination.ref` if it has one, else its `branch`.
        """
        if not request.HasField("destination"):
            return self.branch(request.branch)
        if request.branch:
            raise InvalidArgument("destination takes the place of branch: set only one of them")
        if not request.destination.ref.startswith(b"refs/"):
            raise InvalidArgument("destination.ref must be a full name, which begins with refs/")
        if request.destination.HasField("resolved") and not takes_resolutions:
            raise InvalidArgument("only Merge, CherryPick and Revert take resolutions")
        return ref_name(request.destination.ref, b"refs/", self.limits, is_new=True)

    def people(
        self, author: commit_pb2.Signature, committer: commit_pb2.Signature
    ) -> tuple[bytes, bytes]:
        """Returns the author and the committer in git's format; the committer defaults to the
        author.
        """
        by = committer if committer.ByteSize() else author
        return self.person(author, "author"), self.person(by, "committer")

    def person(self, person: commit_pb2.Signature, what: str) -> bytes:
        """Validates an author, committer or tagger, and formats it for a git header, as `Name
        <email> time zone`. The time defaults to this node's clock.
        """
        for value in (person.name, person.email):
            if not value.strip() or any(byte in value for byte in b"<>\n\0"):
                raise InvalidArgument(f"{what} needs a name and an email without <, > and newlines")
        offset = person.utc_offset_minutes
        if abs(offset) > _OFFSET_MINUTES_MAX:
            raise InvalidArgument(f"{what}: utc_offset_minutes is {offset}")
        has_time = person.HasField("time")
        seconds = person.time.seconds if has_time else self.clock.now_ms() // 1000
        # `git log` dies of a time that is before 1970 in its own zone.
        if min(seconds, seconds + offset * 60) < 0 or seconds >= _YEAR_10000_S:
            raise InvalidArgument(
                f"{what}: time {seconds} s is out of range: it must be in the years 1970 to 9999"
            )
        zone = b"%b%02d%02d" % (b"-" if offset < 0 else b"+", *divmod(abs(offset), 60))
        return b"%b <%b> %d %b" % (person.name.strip(), person.email.strip(), seconds, zone)

    async def make(
        self, view: RepositoryView, ref: bytes, operation: Operation, keeps: bytes | None = None
    ) -> OperationResult:
        """Creates the git objects of a server-side operation, such as a commit or a merge, and
        stores the LFS files that they point to. Raises MergeConflicted.
        """
        if view.foreign:
            await self.disk.await_space()
        reserve_bytes = self.disk.reserve_bytes
        made = await self.operations.make(
            view, ref, operation, reserve_bytes, caller(), self.lfs_checker.own_urls, keeps
        )
        if isinstance(made, merging.Conflicts):
            assert isinstance(operation, merging.Merge | merging.Pick | merging.Rebase)
            raise MergeConflicted(conflict_message(made, operation.ours))
        if isinstance(operation, CommitFiles) and made.lfs_files:
            await self.committed_files.upload(view, ref, made, operation)
        await self.committed_files.copy_from_source(view, ref, made)
        return made


def _missing_lfs_option(request: Any) -> MissingLfsOption:
    if not hasattr(request, "allow_missing_lfs"):
        return "absent"
    return "set" if request.allow_missing_lfs else "unset"


def _raise_refusal(done: UpdateResult) -> None:
    (verdict,) = done.result.refs
    if verdict.status == log_pb2.REF_STATUS_STALE:
        raise _mismatch(verdict.name, done.change.expected, verdict.actual_old_oid)
    if verdict.status == log_pb2.REF_STATUS_NAME_CONFLICT:
        raise NameConflict(verdict.name, verdict.conflicting_name)
    if verdict.status != log_pb2.REF_STATUS_OK:
        raise Rejected(f"refused: {log_pb2.RefStatus.Name(verdict.status)}")


def _as_branch(view: RepositoryView, target: bytes) -> bytes:
    """Expands a branch's short name, since Merge means the branch and a revision prefers a tag.

    A full object id stays an id.
    """
    is_id = re.fullmatch(rb"[0-9a-fA-F]{%d}" % (2 * view.object_format.hash_bytes), target)
    branch = b"refs/heads/" + target
    is_short = not (is_id or target == b"HEAD" or target.startswith(b"refs/"))
    return branch if is_short and branch in view.refs else target


def value_to_keep(view: RepositoryView, ref: bytes, request: Any) -> bytes | None:
    """Returns the ref's current value if the operation must not discard it: a tag must stay
    unchanged, and a branch may only fast-forward.

    None: any result is allowed, because the caller has named the old value, builds on the branch
    itself, or writes to another kind of ref.
    """
    if request.expected.WhichOneof("kind") == "oid":
        return None
    may_drop_commits = ref.startswith(b"refs/heads/") and request.destination.HasField("start")
    return view.refs.get(ref) if may_drop_commits or ref.startswith(b"refs/tags/") else None


def expected_value(
    view: RepositoryView, ref: bytes, actual: bytes | None, expected: PB.BranchExpectation
) -> bytes | None:
    """Checks the client's expected value of a ref, and returns the old value for the transaction's
    compare-and-swap. Raises ReferencesMismatch.
    """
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
