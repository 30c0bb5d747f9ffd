"""Makes commits and tags on the server: reads a ref, builds the objects, and moves the ref.

Each request takes effect exactly once. A request is a chain of attempts, each under a request id of
its own that follows from the client's one. Apply keeps what it said to each, with the answer that
the client is given; the next attempt is made only where the one before is kept as *stale*. So a
retried request, on any node, walks the same chain and ends at the same commit.
"""

import asyncio
import contextlib
import dataclasses
import json
import math
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.config.sections import ApiSection, NodeSection, WorkersSection
from quorepo.rpc.edge.access.commit_keys import CommitKeys
from quorepo.rpc.edge.access.ref_rules import caller_name, file_rules
from quorepo.rpc.edge.config_watch import FsckRules
from quorepo.rpc.edge.core_client.batches import non_inline_packs
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.confirmations import READ_INDEX_TIMEOUT_S
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.fork_walks import ForkWalks
from quorepo.rpc.edge.reads.query_workers import QueryWorkers, timeout_error
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.request.rights import Identity, Resource
from quorepo.rpc.edge.request.slots import PushSlots, queue_hooks, walk_slots
from quorepo.rpc.edge.request.tasks import Tasks
from quorepo.rpc.edge.writes.branch_backoff import BranchBackoff
from quorepo.rpc.edge.writes.branch_queues import BranchQueues
from quorepo.rpc.edge.writes.reservations import Reservation
from quorepo.rpc.edge.writes.transactions import Transactions
from quorepo.rpc.edge.writes.verification import MissingLfsOption, Target, Verified, pack_addition
from quorepo.storage.errors import LimitExceeded, Unavailable
from quorepo.storage.git.tables.fork_reach import RefValues
from quorepo.storage.history.rules.signed_commits import ListSigners
from quorepo.storage.limits import StorageLimits
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.operations.carried_edits import FileRule
from quorepo.storage.operations.conflicts import Texts
from quorepo.storage.operations.merging import (
    CleanMerge,
    Conflicts,
    Merge,
    OperationResponse,
    Pick,
    Rebase,
)
from quorepo.storage.operations.operation_jobs import (
    CheckMerge,
    CommitFiles,
    Fetch,
    MakeTag,
    Operation,
    OperationResult,
    Refused,
    RunOperation,
    run_small_operation,
)
from quorepo.storage.packs.read_budget import ReadBudget, TooMuchWork, run_with_budget
from quorepo.storage.workers.worker_pool import WorkerPool

_TIME_LEFT_S_MIN = 0.01  # with less no attempt is worth its work
_INLINE_BYTES_MAX = 16 * 1024  # content of files; it is compressed, and read once more
_INLINE_ACTIONS_MAX = 100
# Turns of the event loop until a request to the core is sent: this task's, its round's, and the
# write. A small commit is here whole, and is made without another turn.
_TURNS_UNTIL_ASKED = 3


@dataclasses.dataclass(frozen=True, slots=True)
class PreparedUpdate:
    """The ref update, new packs and API response of a server-side commit or tag, ready to be
    proposed.
    """

    new: bytes | None  # None deletes the ref
    expected: bytes | None  # None: the ref must not exist
    answer: OperationResponse
    packs: Sequence[log_pb2.PackAddition] = ()
    object_format: ObjectFormat | None = None  # which an undecided repository takes; None: SHA-1
    # These are as in `Verified`.
    is_unreviewed: bool = False
    taken: Sequence[bytes] = ()
    needs_lfs_files: bool = False
    missing_lfs_option: MissingLfsOption = "absent"

    @classmethod
    def of(
        cls, made: OperationResult, expected: bytes | None, taken: Sequence[bytes] = ()
    ) -> PreparedUpdate:
        """Combines the objects of a server-side commit, merge or tag with the ref's expected old
        value, for the transaction that updates the ref.
        """
        packs = [pack_addition(made.pack)] if made.pack else []
        has_pointers = bool(made.pack and made.pack.has_lfs_pointers)
        return cls(
            made.oid, expected, made.answer, packs, taken=taken, needs_lfs_files=has_pointers
        )


@dataclasses.dataclass(frozen=True, slots=True)
class UpdateResult:
    """The result of a server-side commit or tag: the response, and the outcome of the ref update.

    A retried request gets the response that was stored the first time.
    """

    answer: OperationResponse
    result: log_pb2.TransactionResult
    change: RefChange


Build = Callable[[RepositoryView], Awaitable[PreparedUpdate]]
LeftS = Callable[[float], float]  # of the caller's time, at most so much


@dataclasses.dataclass(frozen=True, slots=True)
class _Early:
    """A new commit or tag, made from local refs before the leader confirmed them as current."""

    view: RepositoryView
    file_rules: list[FileRule]
    built: PreparedUpdate | Exception

    def still_holds(self, now: RepositoryView, file_rules: list[FileRule]) -> bool:
        """Returns whether the view and rules that the attempt used are current, as far as is
        known.
        """
        if file_rules != self.file_rules:
            return False
        before = self.view.row
        return (before.repository_id, before.incarnation, before.counter) == (
            now.row.repository_id,
            now.row.incarnation,
            now.row.counter,
        )

    def outcome(self) -> PreparedUpdate:
        """Returns the result of `build`, or raises its error."""
        if isinstance(self.built, Exception):
            raise self.built
        return self.built


def _is_stale(result: log_pb2.TransactionResult) -> bool:
    """Whether the update failed because another writer changed the ref first."""
    return result.refs[0].status == log_pb2.REF_STATUS_STALE


def _copied(operation: Operation) -> list[ListSigners]:
    """Returns the jobs that list who signed the commits that a squash, pick or rebase copies."""
    match operation:
        case Merge(mode="squash"):
            return [ListSigners((), [operation.theirs], [operation.ours])]
        case Pick(revert=False):
            return [
                ListSigners((), [operation.commit], (), operation.mainline or 1),
                ListSigners((), [operation.commit], [operation.ours]),
            ]
        case Rebase():
            bases = {operation.upstream, operation.onto}
            return [ListSigners((), [operation.ours], [base]) for base in bases]
    return []


async def _succeeded(confirmed: asyncio.Task[None]) -> bool:
    """Awaits a read index; returns False if it was unavailable, so the caller can ask again."""
    try:
        await confirmed
    except Unavailable:
        return False
    return True


@dataclasses.dataclass(eq=False, repr=False)
class Operations:
    """Runs the API's commits, merges and tags, each of which updates one ref exactly once."""

    commit_keys: CommitKeys
    directory: Directory
    fork_walks: ForkWalks
    fsck: FsckRules
    push_slots: PushSlots
    queries: QueryWorkers
    reads: Reads
    transactions: Transactions
    workers: WorkerPool
    tasks: Tasks
    metrics: EdgeMetrics
    api: ApiSection
    limits: StorageLimits
    node: NodeSection
    workers_config: WorkersSection

    def __post_init__(self) -> None:
        self._walks = walk_slots(self.workers_config.count, self.metrics)
        self._queues = BranchQueues(
            self.api.branch_turn_s,
            self.api.branch_writers_max,
            queue_hooks(self.metrics, "branches"),
        )
        self._backoff = BranchBackoff(self.reads)

    @contextlib.asynccontextmanager
    async def confirming(self, timeout_s: float) -> AsyncIterator[asyncio.Task[None]]:
        """Starts a read index request in the background while the rest of an API request arrives,
        and yields its task, which `run` awaits.
        """
        confirmed = asyncio.create_task(self.reads.states.confirm(timeout_s))
        confirmed.add_done_callback(lambda task: task.cancelled() or task.exception())
        try:
            for _ in range(_TURNS_UNTIL_ASKED):
                await asyncio.sleep(0)
            yield confirmed
        finally:
            confirmed.cancel()

    async def run(
        self, path: str, ref: bytes, origin: Origin, build: Build, *, again: bool,
        confirmed: asyncio.Task[None], timeout_s: float = math.inf, is_long: bool = False,
    ) -> UpdateResult:  # fmt: skip
        """Calls `build` to make a commit, merge or tag, and moves `ref` through Raft, at most once
        for this request.

        `again`: retry if the ref moved meanwhile, since the client expects no value. Such requests
        queue on this node, and none fails before its own deadline. `confirmed` comes from
        `confirming`. `timeout_s` is the caller's time. Building may take all of it, as far as the
        limits of workers allow; what is asked of the cluster has its own bounds. `is_long`: the
        build must not begin early, because any write meanwhile would make it run a second time.

        Raises:
            NotFound: no such repository. Unavailable, OutcomeUnknown. What `build` raises.
        """
        deadline = asyncio.get_running_loop().time() + timeout_s

        def left_s(at_most_s: float) -> float:
            return max(0.001, min(at_most_s, deadline - asyncio.get_running_loop().time()))

        if not again:
            return await self._race(path, ref, origin, build, False, confirmed, left_s, is_long)
        branch = path, ref
        if not self._queues.is_free(branch):
            # A request queues only if it can run now and is not done yet.
            await self._confirm(confirmed, left_s)
            view = await self.reads.open(path, consistency="local")
            _, result = await self._recorded(origin, 0, view, again)
            if result is not None:
                return UpdateResult(
                    json.loads(result.answer or b"{}"), result, RefChange(ref, None, None)
                )
        async with self._queues.turn(branch, left_s(math.inf)):
            with Phase("wait"):
                await self._backoff.before(branch, left_s(math.inf))
            return await self._race(path, ref, origin, build, True, confirmed, left_s, is_long)

    async def _race(
        self, path: str, ref: bytes, origin: Origin, build: Build, again: bool,
        confirmed: asyncio.Task[None], left_s: LeftS, is_long: bool,
    ) -> UpdateResult:  # fmt: skip
        """Retries until an attempt wins the race or the caller's time is over."""
        early = None if is_long else await self._begin(path, origin, build)
        attempt = 0
        while True:
            with Phase("look", self.metrics.operation_phase("look")):
                await self._confirm(confirmed if attempt == 0 else None, left_s)
                view = await self.reads.open(path, consistency="local")
                attempt, result = await self._recorded(origin, attempt, view, again)
            change = RefChange(ref, None, None)
            if result is None:
                if early is not None and early.still_holds(view, self._file_rules(view)):
                    view, built = early.view, early.outcome()
                else:
                    built = await build(view)
                change = RefChange(ref, built.new, built.expected)
                work = self._commit(view, change, built, origin.attempt(attempt), left_s)
                # From here on a client that goes away changes nothing any more.
                result = await self.tasks.finish(work, f"operation {path}")
                if result.refs[0].status == log_pb2.REF_STATUS_OK:
                    self._backoff.won((path, ref), change.new)
            early = None
            assert result is not None
            # Prepares the new view for the next reader, which is often this client.
            self.tasks.spawn(self.reads.find(path, consistency="local"), f"look at {path}")
            if not (again and _is_stale(result)):
                return UpdateResult(json.loads(result.answer or b"{}"), result, change)
            self._backoff.lost(origin.attempt(attempt).request_id)
            attempt += 1
            if left_s(math.inf) <= _TIME_LEFT_S_MIN:
                raise Unavailable(
                    f"timed out: other writers changed the ref before each of {attempt} attempts",
                    unchanged=True,
                    next_step="retry with the same request id and a longer timeout",
                )

    async def _confirm(self, confirmed: asyncio.Task[None] | None, left_s: LeftS) -> None:
        """Waits until this node's state is new enough; `confirmed` may have shown that already."""
        if confirmed is None or not await _succeeded(confirmed):
            await self.reads.states.confirm(left_s(READ_INDEX_TIMEOUT_S))

    async def _recorded(
        self, origin: Origin, attempt: int, view: RepositoryView, again: bool
    ) -> tuple[int, log_pb2.TransactionResult | None]:
        """Looks up the stored results of this request's earlier attempts, made through any node.

        Returns (the next attempt, None), or (the attempt that settled the request, its result).
        """
        while True:
            result = await self._kept(origin.attempt(attempt), view)
            if result is None or not (again and _is_stale(result)):
                return attempt, result
            attempt += 1

    async def _begin(self, path: str, origin: Origin, build: Build) -> _Early | None:
        """Builds on this node's state while it checks whether that state is current."""
        view = await self.reads.find(path, consistency="local")
        if view is None or await self._kept(origin, view) is not None:
            return None
        rules = self._file_rules(view)
        try:
            return _Early(view, rules, await build(view))
        except Exception as error:  # it may be of a view that is too old  # noqa: BLE001
            return _Early(view, rules, error)

    def _file_rules(self, view: RepositoryView) -> list[FileRule]:
        return file_rules(self.directory, Resource(view.path, view.repository_id))

    async def _kept(self, step: Origin, view: RepositoryView) -> log_pb2.TransactionResult | None:
        kept = await self.reads.results.of(step, view.repository_id)
        if kept is None or kept.WhichOneof("kind") != "transaction" or not kept.transaction.refs:
            return None
        return kept.transaction

    async def _commit(
        self, view: RepositoryView, change: RefChange, built: PreparedUpdate, step: Origin,
        left_s: LeftS,
    ) -> log_pb2.TransactionResult:  # fmt: skip
        view = view.in_format(built.object_format or view.object_format)
        reservation = Reservation(view.path, view.repository_id, view.group)
        with Phase("replicate", self.metrics.operation_phase("replicate")):
            for pack in non_inline_packs(built.packs):
                await self.transactions.replicate(reservation, pack, left_s(math.inf))

        async def verify(_target: Target) -> Verified:
            raise Unavailable(
                "objects were pruned concurrently", next_step="retry with the same request id"
            )

        verified = Verified(
            Target(view.path, view, view.object_format),
            built.packs,
            is_unreviewed=built.is_unreviewed,
            taken=built.taken,
            needs_lfs_files=built.needs_lfs_files,
            missing_lfs_option=built.missing_lfs_option,
        )
        with Phase("commit", self.metrics.operation_phase("commit")):
            return await self.transactions.commit(
                verified,
                [change],
                atomic=True,
                origin=step,
                verify=verify,
                timeout_s=left_s(PROPOSE_TIMEOUT_S),
                answer=json.dumps(built.answer).encode("ascii"),
                walks=self._walks.for_caller(),
            )

    async def make(
        self,
        view: RepositoryView,
        ref: bytes,
        operation: Operation,
        reserve_bytes: int,
        caller: Identity,
        own_urls: Callable[[], Awaitable[Sequence[str]]],
        keeps: bytes | None = None,
    ) -> OperationResult | Conflicts:
        """Builds the objects of a commit, merge or tag, in a worker unless they are small. Only a
        worker's job needs a slot.

        `own_urls`, `keeps`: see `RunOperation`.
        """
        self.push_slots.check_open()
        self.transactions.backlog.check()
        with Phase("build", self.metrics.operation_phase("build")):
            keys = self.commit_keys
            signs = not isinstance(operation, Fetch | MakeTag) and keys.signs(view, ref)
            if isinstance(operation, CommitFiles | MakeTag) and not (signs or keeps):
                with contextlib.suppress(TooMuchWork):
                    return self._make_inline(view, ref, operation)
            async with self.push_slots.take():
                fsck = self.fsck.policy(view.path).overrides
                job = RunOperation(
                    operation, ref, view.layout.new_upload(), self._merge_folder(), fsck
                )
                job.reserve_bytes = reserve_bytes
                job.keeps = keeps
                job.own_urls = await own_urls()
                job.file_rules = self._file_rules(view)
                if signs:
                    job.signer = await keys.signer(view, caller_name(caller), _copied(operation))

                async def run(fork: RefValues | None) -> OperationResult | Conflicts:
                    job.fork = fork
                    timeout_s = self.limits.worker_timeout_s
                    return await self.workers.run(job, view.describe(), timeout_s)

                if view.foreign and view.row.forked_from:
                    return await self.fork_walks.with_ref_values(view.foreign.own, run)
                return await run(None)

    def _make_inline(
        self, view: RepositoryView, ref: bytes, operation: CommitFiles | MakeTag
    ) -> OperationResult:
        """Makes small objects on the event loop, at half a worker's cost. Raises TooMuchWork."""
        if isinstance(operation, CommitFiles) and (
            operation.content_file
            or len(operation.small_content) > _INLINE_BYTES_MAX
            or len(operation.actions) > _INLINE_ACTIONS_MAX
        ):
            raise TooMuchWork
        if not self.reads.are_open(view, with_graph=False):
            raise TooMuchWork
        fsck = self.fsck.policy(view.path)
        return run_with_budget(
            lambda: run_small_operation(view.packs, ref, operation, self.limits, fsck),
            ReadBudget(),
        )

    async def check_merge(
        self,
        view: RepositoryView,
        operation: Merge | Pick,
        texts: Texts | None,
        timeout_s: float,
    ) -> CleanMerge | Conflicts | Refused:
        """Tries a merge without storing it, and returns whether it is clean or has conflicts. This
        is a read, so it takes no slot of the writes.

        Raises:
            LimitExceeded, DeadlineExceeded: it took longer than `timeout_s`, which is
                api.read_timeout_s, or what the caller's deadline left of it.
        """
        try:
            async with self.queries.one(view.path) as workers:
                fsck = self.fsck.policy(view.path).overrides
                job = CheckMerge(operation, self._merge_folder(), texts, fsck)
                return await workers.run(job, view.describe(), timeout_s)
        except LimitExceeded as error:
            if error.limit != "limits.worker_timeout_s":
                raise
            api = self.api
            raise timeout_error(api, "the operation", timeout_s, "read_timeout_s") from None

    def _merge_folder(self) -> Path:
        return self.node.data_dir / "tmp" / f"merge-{uuid.uuid4().hex}"
