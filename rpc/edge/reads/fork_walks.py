"""Runs the long walks through a fork's history in a worker (`rpc/edge/reads/forks.py`)."""

import asyncio
import contextlib
import functools
import itertools
import time
from collections.abc import Awaitable, Callable, Collection, Mapping

from quorepo.cluster.state.lookups.forks import pushed_packs
from quorepo.cluster.state.machine.lookups.lfs import LfsRow
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.forks import NeedsLongWalk, stored_among
from quorepo.rpc.edge.reads.query_workers import Queries
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.errors import LimitExceeded, Unavailable
from quorepo.storage.git.builder.reached_job import ConfirmReached, FindReached
from quorepo.storage.git.tables.commit_reader import commits_and_tags
from quorepo.storage.git.tables.fork_reach import RefValues
from quorepo.storage.lfs_pointer import Pointer
from quorepo.storage.limits import StorageLimits
from quorepo.storage.maintenance.odd_pointers import FindOddPointers
from quorepo.storage.packs.pack_set import PackSetDescription
from quorepo.storage.packs.read_budget import ReadBudget, TooMuchWork, run_with_budget
from quorepo.storage.processes.tasks import log_failure, shielded
from quorepo.storage.workers.jobs import Job

_WALK_S = 1.0  # of one job
_OIDS_AT_ONCE = 50_000  # `Forks` must have room for the answers


class ForkWalks:
    """Determines which objects in a fork's packs were ever reachable from its refs, using workers
    for long history walks.
    """

    def __init__(
        self, queries: Queries, reads: Reads, metrics: EdgeMetrics, limits: StorageLimits
    ) -> None:
        self._queries = queries
        self._reads = reads
        self._metrics = metrics
        self._limits = limits

    async def readable(self, view: RepositoryView, oids: Collection[bytes]) -> set[bytes]:
        """Returns those `oids` that are stored, and that the caller of `view` may read by their
        ids. The view comes from `VisibleRefs`. Raises as `with_long_walks`.
        """
        readable: set[bytes] = set()
        for some in itertools.batched(oids, _OIDS_AT_ONCE, strict=False):
            find = functools.partial(self._reads.forks.readable, view, some)
            readable |= await self._inline_or_with_walks(view, find)
        return readable

    async def _inline_or_with_walks[T](self, view: RepositoryView, read: Callable[[], T]) -> T:
        with contextlib.suppress(TooMuchWork):
            return run_with_budget(read, ReadBudget())
        return await self.with_long_walks(view, read)

    async def with_long_walks[T](self, view: RepositoryView, read: Callable[[], T]) -> T:
        """Runs `read` in a reader thread; if it needs a long history walk to find what a fork's
        refs reach, a worker does that walk and `read` runs again.

        Raises:
            LimitExceeded: a walk took longer than limits.worker_timeout_s.
            Unavailable: too many wait for a worker.
        """
        while True:
            try:
                return await self._reads.states.in_thread(read)
            except NeedsLongWalk as need:
                oids = list(need.oids)
            await self._ask_worker(view.foreign.own if view.foreign else view, oids)

    async def with_ref_values[T](
        self, view: RepositoryView, run: Callable[[RefValues], Awaitable[T]]
    ) -> T:
        """Calls `run` with a fork's present and past ref values, for a worker job that checks which
        objects are reachable from them. If the job gives up a long walk, short jobs do that walk
        and `run` is called again.

        Raises what `with_long_walks` and `run` raise.
        """
        forks = self._reads.forks
        values = await self._reads.states.in_thread(lambda: forks.values(view))
        assert values is not None
        values.walk_s = _WALK_S

        while True:
            try:
                return await run(values)
            except Unavailable as error:
                if "undecided_oid" not in error.metadata:
                    raise
                oid = bytes.fromhex(error.metadata["undecided_oid"])
            reached = functools.partial(forks.reached, view, [oid])
            values.verdicts[oid] = oid in await self.with_long_walks(view, reached)

    async def _ask_worker(self, view: RepositoryView, oids: list[bytes]) -> None:
        """Has workers check the reachability of the objects, and caches the results.

        HEAD comes first. It reaches most objects, and its check does not grow with the refs.
        """
        verdicts: dict[bytes, bool] = {}
        if head := view.resolve(b"HEAD"):
            found = await self._run_to_end(ConfirmReached(head, oids), view.describe(), view.path)
            verdicts = dict.fromkeys(found, True)
        if others := [oid for oid in oids if oid not in verdicts]:
            verdicts |= await self._walk(view, others)
        self._reads.forks.remember(view, verdicts)

    async def _walk(self, view: RepositoryView, oids: list[bytes]) -> dict[bytes, bool]:
        """Decides each object by all ref values that count for the view, in short jobs."""

        def starting_points() -> RefValues:
            values = self._reads.forks.values(view)
            assert values is not None
            values.present = list(set(values.oids).intersection(view.refs.values()))
            return values

        values = await self._reads.states.in_thread(starting_points)
        ends_at = time.monotonic() + self._limits.worker_timeout_s
        job, verdicts = FindReached(values, oids, _WALK_S), dict[bytes, bool]()
        while job.oids:
            _check_time(ends_at)
            verdicts |= await self._run_to_end(job, view.describe(), view.path)
            job = FindReached(values, [oid for oid in oids if oid not in verdicts], _WALK_S, True)
        return verdicts

    async def _run_to_end[T](self, job: Job[T], repository: PackSetDescription, path: str) -> T:
        """Runs a worker job that continues even if its request is cancelled. Cancelling a job kills
        its worker, so each retry would begin the work again.
        """
        task = asyncio.create_task(self._queries.run(job, repository, query_on=path))
        try:
            result = await shielded(task)
        except asyncio.CancelledError:
            log_failure(task, f"abandoned job {job.name}")
            raise
        self._metrics.queries.labels(job.name, "worker").inc()
        return result

    async def withheld_files(
        self, view: RepositoryView, files: Mapping[bytes, LfsRow]
    ) -> set[bytes]:
        """Returns those LFS `files` that must be hidden from the reader of `view`, because only
        unreachable objects point to them.

        A file without a pointer is not withheld, because its commits may live elsewhere. Nor is a
        file that was uploaded to a fork, from those who may read the fork's past.
        """
        if not view.since_ms:
            files = {
                oid: row for oid, row in files.items() if row.arrived_ms <= view.row.created_ms
            }
        if not (view.hides_unreached and files and view.pack_rows):
            return set()

        pointers = {_pointer_id(view, row): oid for oid, row in files.items()}
        named, reached = await self._named_and_reached(view, pointers)
        if rest := [oid for oid in files if oid not in reached]:
            pointers = await self._odd_pointers(view, rest)
            named |= set(pointers.values())
            reached |= (await self._named_and_reached(view, pointers))[1]
        return named - reached

    async def _odd_pointers(self, view: RepositoryView, files: list[bytes]) -> dict[bytes, bytes]:
        """Has workers search all packs, in short jobs, for non-canonical LFS pointers to these
        files. Returns LFS ids by the pointers' blob ids.
        """
        repository = await self._reads.states.in_thread(view.describe)
        ends_at = time.monotonic() + self._limits.worker_timeout_s
        job, pointers = FindOddPointers(files, _WALK_S), dict[bytes, bytes]()
        while True:
            found = await self._run_to_end(job, repository, view.path)
            pointers |= found.pointers
            if found.is_complete:
                return pointers
            _check_time(ends_at)
            job = FindOddPointers(files, _WALK_S, job.skipped | found.searched)

    async def _named_and_reached(
        self, view: RepositoryView, pointers: Mapping[bytes, bytes]
    ) -> tuple[set[bytes], set[bytes]]:
        """Returns the LFS ids whose pointer blobs are stored, and those whose pointer blobs are
        reachable. `pointers` maps blob ids to LFS ids.
        """

        def find() -> tuple[set[bytes], set[bytes]]:
            stored = stored_among(view, pointers)
            reached = self._reads.forks.reached(view, stored)
            return {pointers[blob] for blob in stored}, {pointers[blob] for blob in reached}

        return await self._inline_or_with_walks(view, find)

    async def unreached(
        self, view: RepositoryView, oids: Collection[bytes], *, with_contents: bool = False
    ) -> set[bytes]:
        """Returns the commits and tags among `oids` that are in a fork's packs, but were never
        reachable from its refs; with `with_contents` also such trees and blobs.
        """
        if not view.row.forked_from or not oids:
            return set()

        def find() -> set[bytes]:
            stored = stored_among(view, oids)
            if not with_contents:
                stored = set(commits_and_tags(view.packs, stored))
            return stored - self._reads.forks.reached(view, stored)

        return await self._inline_or_with_walks(view, find)

    async def unusable(self, view: RepositoryView, oids: Collection[bytes]) -> set[bytes]:
        """Returns those `oids` that a fork's refs may not point to: objects that it inherited with
        its source's packs, but that were never reachable from its own refs.

        Pushed objects are allowed because a restore and a push in parts send their objects first
        and set refs later.
        """
        found = await self.unreached(view, oids, with_contents=True)
        if not found:
            return found
        digests = await self._reads.states.in_group(
            view.group, lambda state: pushed_packs(state, view.repository_id)
        )

        def unsent() -> set[bytes]:
            packs = [pack for pack in view.packs.packs if pack.digest in digests]
            return {oid for oid in found if all(pack.find(oid) is None for pack in packs)}

        return await self._reads.states.in_thread(unsent)


def _check_time(ends_at: float) -> None:
    if time.monotonic() > ends_at:
        raise LimitExceeded(
            "checking the object ids took longer than limits.worker_timeout_s",
            limit="limits.worker_timeout_s",
            next_step="try again, which resumes the check, or name a commit and a path",
        )


def _pointer_id(view: RepositoryView, file: LfsRow) -> bytes:
    """The id of the blob that git-lfs writes for a file."""
    blob = Pointer(file.oid, file.size).blob()
    return view.object_format.object_id(b"blob", blob)
