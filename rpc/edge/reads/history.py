"""Runs queries about history: small queries in this process, the others in a worker.

`quorepo.storage.history` implements the queries.

A query begins in a reader thread with a budget; most end there, in about a millisecond. One that
needs more is asked again in a worker process, so nothing holds up this process. A large answer is
written to a file, so a slow client holds a file and not a worker; the client's leaving ends both.
"""

import asyncio
import contextlib
import functools
import os
import threading
import uuid
from collections.abc import AsyncGenerator, Callable, Collection
from pathlib import Path
from typing import IO

from cachetools import LRUCache
from msgspec.structs import replace

from quorepo.rpc.config.sections import ApiSection, NodeSection
from quorepo.rpc.edge.memory_caches import MemoryCaches
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads import objects
from quorepo.rpc.edge.reads.fork_walks import ForkWalks
from quorepo.rpc.edge.reads.query_workers import Queries, timeout_error
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import Foreign, RepositoryView
from quorepo.storage.caches import trim
from quorepo.storage.disk.presence import matching
from quorepo.storage.errors import InvalidArgument, LimitExceeded, NotFound
from quorepo.storage.history import revisions
from quorepo.storage.history.blame.blame import BlameInterrupted, BlameState
from quorepo.storage.history.history_jobs import Query
from quorepo.storage.history.history_source import Caches, History
from quorepo.storage.history.streams import (
    PART_HEADER,
    Blame,
    Diff,
    Part,
    PartList,
    Stream,
    WriteStream,
    decode_part,
)
from quorepo.storage.packs.pack_set import last_repair_ns
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE
from quorepo.storage.packs.read_budget import ReadBudget, TooMuchWork, run_with_budget
from quorepo.storage.workers.jobs import Job

# Commits and trees looked at on the event loop, before a reader thread is asked.
_BUDGET_AT_ONCE = 150
_BUDGET = 1500  # commits and trees looked at in this process: 10 to 20 ms
_STREAMED_HERE_BYTES_MAX = 1024 * 1024
_REPOSITORIES_CACHED_MAX = 256
_CACHED_BYTES_MAX = 192 * 1024 * 1024  # of all repositories
_CACHED_MAX = 30_000  # commits, and pairs of tree entries, of one repository: about 12 MB


def head_of(view: RepositoryView) -> bytes | None:
    """Returns the object that HEAD resolves to; None if its branch does not exist yet."""
    return view.row.detached_head or view.refs.get(view.head)


def resolve(history: History, view: RepositoryView, text: bytes) -> bytes:
    """Resolves a git revision such as `main~2` to a raw object id.

    Raises:
        InvalidArgument, NotFound
    """
    if not text and view.foreign:
        return view.foreign.oid
    # Each `^` and `~` reads an object; the generations of `~N` are counted as they are passed.
    history.spend(text.count(b"^") + text.count(b"~"))

    def lookup(name: bytes) -> bytes | None:
        return head_of(view) if name == b"HEAD" else view.refs.get(name)

    try:
        # Short ids would let a caller find objects that only its hidden refs reach.
        return revisions.resolve(history, text, lookup, may_abbreviate=not view.hides_refs)
    except NotFound as error:
        message = f"{error.message}, in repository {view.path!r}"
        raise NotFound(message, unchanged=False, **error.metadata) from None


def resolve_commit(history: History, view: RepositoryView, revision: bytes) -> bytes:
    """Resolves a git revision such as `main~2` to a commit id, peeling tags. Raises NotFound,
    InvalidArgument.
    """
    return revisions.peel(history, resolve(history, view, revision), COMMIT)[0]


def peeled(history: History, view: RepositoryView, revision: bytes) -> tuple[bytes, int]:
    """Resolves a git revision such as `v1.0` to an object's id and type, peeling tags.

    As in git, every repository has the empty tree. No pack need hold it, so a write must not name
    an object through this function. Raises NotFound, InvalidArgument.
    """
    if revision.removesuffix(b"^{tree}").lower() == history.empty_tree.hex().encode():
        return history.empty_tree, TREE
    return revisions.peel(history, resolve(history, view, revision))


def tree_of(
    history: History, view: RepositoryView, revision: bytes, folder: bytes
) -> tuple[bytes | None, bytes]:
    """Returns the commit that a git revision such as `main` names, if any, and the tree id of a
    folder in it.

    Raises:
        InvalidArgument: no folder, or the revision names a blob.
        NotFound
    """
    oid, kind = peeled(history, view, revision)
    if kind == BLOB:
        raise history.wrong_kind(oid, kind, TREE)
    commit, root = history.root_of(oid, kind)
    if not folder:
        return commit, root
    entry = objects.entry_at(history, root, folder)
    if entry.type != TREE:
        raise InvalidArgument(f"path {entry.path!r} is no folder")
    return commit, entry.oid


class HistoryReads:
    """Runs history queries such as log, diff and blame: small ones here, large ones in a worker.

    One per process.
    """

    def __init__(
        self,
        fork_walks: ForkWalks,
        memory: MemoryCaches,
        queries: Queries,
        reads: Reads,
        metrics: EdgeMetrics,
        api: ApiSection,
        node: NodeSection,
    ) -> None:
        self._fork_walks = fork_walks
        self._queries = queries
        self._reads = reads
        self._metrics = metrics
        self._api = api
        self._caches: LRUCache[str, Caches] = LRUCache(_REPOSITORIES_CACHED_MAX)
        self._lock = threading.Lock()
        self._cached_bytes_max = memory.limit(_CACHED_BYTES_MAX)
        self._uses_since_trim = 0
        self._folder = node.data_dir / "tmp"
        memory.on_erasure(self._clear)

    def _clear(self) -> None:
        with self._lock:
            self._caches.clear()

    def history(self, view: RepositoryView, budget: int | None = None) -> History:
        """Returns a reader of a repository's commits and trees, which uses that repository's
        in-memory caches.

        Opens pack indexes: call it off the event loop. Naming an object of a fork can raise
        NeedsLongWalk; the methods below handle it.
        """
        foreign = view.foreign
        # A cache must not show a source's objects to the other readers of the repository.
        key = view.repository_id + (f"+{foreign.source.repository_id}" if foreign else "")
        key += f"@{last_repair_ns(view.layout)}"  # nor keep what it read from a damaged pack
        with self._lock:
            self._uses_since_trim += 1
            if self._uses_since_trim > len(self._caches) // 8:  # a trim scans all of them
                self._uses_since_trim = 0
                trim(self._caches, self._cached_bytes_max, Caches.estimated_bytes)
            caches = self._caches.get(key)
            if caches is None or _cached_count(caches) > _CACHED_MAX:
                caches = self._caches[key] = Caches(caches)
        if foreign:
            return History(view.packs, caches, budget, functools.partial(self._nameable, foreign))
        reached = functools.partial(self._reads.forks.reached, view)
        return History(view.packs, caches, budget, reached if view.hides_unreached else None)

    def _nameable(self, foreign: Foreign, oids: Collection[bytes]) -> set[bytes]:
        """Returns the `oids` that a caller may use in a cross-repository read: those of the
        request's own repository, and the authorized object of the other one.
        """
        own, source, named = foreign
        checked = {named, revisions.peel(History(source.packs), named)[0]}.intersection(oids)
        return checked | self._reads.forks.readable(own, set(oids) - checked)

    def note_reached(self, view: RepositoryView, oid: bytes) -> None:
        """Records that an object is reachable, because it was found in the tree of a visible
        commit, so that a later read of it needs no reachability check.
        """
        if view.hides_unreached and not view.foreign:
            self._reads.forks.remember(view, {oid: True})

    async def read[T](
        self,
        view: RepositoryView,
        function: Callable[[History], T],
        *,
        small: bool = False,
        budget: int | None = None,
    ) -> T:
        """Calls `function` with a reader of the repository's commits and trees, in this process
        instead of a worker.

        With `small` it is tried on the event loop first, and moves to a reader thread if it is too
        large; part of `function` then runs twice. Raises ReadTooLarge when it reads more than
        `budget` commits and trees there.
        """
        if small:
            with contextlib.suppress(TooMuchWork):
                return self._on_loop(view, function)
        return await self._fork_walks.with_long_walks(
            view, lambda: function(self.history(view, budget))
        )

    def _on_loop[T](self, view: RepositoryView, function: Callable[[History], T]) -> T:
        """Runs on the event loop, where a millisecond is acceptable; a hand-over to a thread and
        back would cost a fifth of that. Raises TooMuchWork."""
        return run_with_budget(lambda: function(self.history(view, _BUDGET_AT_ONCE)), ReadBudget())

    async def ask[Answer, T](
        self,
        view: RepositoryView,
        kind: type[Query[Answer]],
        prepare: Callable[[History], Query[Answer]],
        finish: Callable[[History, Answer], T],
        timeout_s: float,
        timeout_limit: str = "read_timeout_s",
        *,
        is_short: bool = False,
    ) -> T:
        """Runs a history query (`storage/history/queries.py`) in this process if it is small, and
        else in a worker.

        `prepare` makes the query, `finish` the result of its answer; both read objects. They
        run here when the answer is small, in a reader thread when it is not, or first here and then
        once more there: what they leave behind must be the same then. `is_short` lets a
        query that usually starts in a thread start here.

        Raises:
            LimitExceeded, DeadlineExceeded: it took longer than `timeout_s`, which is
                `timeout_limit`, a key of `[api]`, or what the caller's deadline left of it.
            Unavailable: too many wait already.
        """

        def small(history: History) -> T:
            return finish(history, prepare(history).answer(history))

        if kind.starts_in == "loop" or (is_short and kind.starts_in == "thread"):
            with contextlib.suppress(TooMuchWork):
                found_at_once = self._on_loop(view, small)
                self._metrics.queries.labels(kind.label, "edge").inc()
                return found_at_once

        def quickly() -> tuple[Query[Answer], T | None]:
            query = prepare(self.history(view))
            if kind.starts_in == "worker":
                return query, None
            try:
                found = query.answer(self.history(view, _BUDGET * kind.thread_factor))
            except TooMuchWork:
                return query, None
            return query, finish(self.history(view), found)

        query, result = await self._fork_walks.with_long_walks(view, quickly)
        where = "worker" if result is None else "edge"
        self._metrics.queries.labels(kind.label, where).inc()
        if result is None:
            found = await self._run(query, kind.label, view, timeout_s, timeout_limit)
            result = await self.read(view, lambda history: finish(history, found))
        return result

    async def stream(
        self,
        view: RepositoryView,
        kind: type[Stream],
        prepare: Callable[[History], Stream],
        timeout_s: float,
    ) -> AsyncGenerator[Part]:
        """Runs a history query with a streamed result, such as a diff or a blame
        (`storage/history/streams.py`), and yields the result in parts.

        `prepare` has run when the first part comes. Closing the generator ends the work. Raises
        what `ask` raises.
        """
        begun: BlameState | None = None

        def attempt(history: History, stream: Stream) -> list[Part] | None:
            """Computes a small diff or blame in this process; returns None for anything else.

            The next attempt resumes an interrupted blame.
            """
            nonlocal begun
            if not isinstance(stream, Diff | Blame):
                return None
            out = PartList(_STREAMED_HERE_BYTES_MAX)
            try:
                stream.write(history, out)
            except TooMuchWork as error:
                if isinstance(error, BlameInterrupted):
                    begun = error.state
                return None
            return out.parts

        def resumed(stream: Stream) -> Stream:
            return replace(stream, begun=begun) if isinstance(stream, Blame) else stream

        def quickly() -> list[Part] | Stream:
            stream = prepare(self.history(view))
            return attempt(self.history(view, _BUDGET), resumed(stream)) or resumed(stream)

        found: list[Part] | Stream | None = None
        if kind in (Diff, Blame):
            with contextlib.suppress(TooMuchWork):
                found = self._on_loop(view, lambda history: attempt(history, prepare(history)))
        if found is None:
            found = await self._fork_walks.with_long_walks(view, quickly)
        where = "edge" if isinstance(found, list) else "worker"
        self._metrics.queries.labels(kind.label, where).inc()
        if isinstance(found, list):
            for part in found:
                yield part
            return
        async with contextlib.aclosing(self._from_worker(view, found, timeout_s)) as parts:
            async for part in parts:
                yield part

    async def _from_worker(
        self, view: RepositoryView, stream: Stream, timeout_s: float
    ) -> AsyncGenerator[Part]:
        out = self._folder / f"read-{os.getpid()}-{uuid.uuid4().hex}.parts"
        grown = _Grown()
        job = asyncio.create_task(
            self._run(
                WriteStream(stream, out),
                stream.label,
                view,
                timeout_s,
                "read_timeout_s",
                grown.on_progress,
            ),
            name=f"history {stream.label}",
        )
        job.add_done_callback(lambda _: grown.event.set())
        try:
            async with contextlib.aclosing(_parts(out, job, grown)) as parts:
                async for part in parts:
                    yield part
        finally:
            job.cancel()
            await asyncio.gather(job, return_exceptions=True)
            out.unlink(missing_ok=True)

    async def _run[T](
        self,
        job: Job[T],
        label: str,
        view: RepositoryView,
        timeout_s: float,
        timeout_limit: str,
        progress: Callable[[str], None] | None = None,
    ) -> T:
        repository = await self._reads.states.in_thread(view.describe)
        try:
            return await self._queries.run(
                job, repository, query_on=view.path, timeout_s=timeout_s, progress=progress
            )
        except LimitExceeded as error:
            if error.limit != "limits.worker_timeout_s":
                raise
            what = f"the query {label!r}"
            raise timeout_error(self._api, what, timeout_s, timeout_limit) from None


def _cached_count(caches: Caches) -> int:
    return len(caches.commits) + caches.commits.extra + caches.tree_entries // 2


def remove_streams_of(data_dir: Path, pid: int) -> None:
    """Deletes the temporary files of streamed query results that the ended process `pid` left."""
    for file in matching(data_dir / "tmp", f"read-{pid}-*.parts", on_error=()):
        file.unlink(missing_ok=True)


class _Grown:
    """Tracks how many bytes a worker has written to its output file, and wakes the reader."""

    def __init__(self) -> None:
        self.size = 0
        self.event = asyncio.Event()

    def on_progress(self, text: str) -> None:
        self.size = int(text)
        self.event.set()


async def _parts(path: Path, job: asyncio.Task[None], grown: _Grown) -> AsyncGenerator[Part]:
    """The parts of a file as it grows. Raises what the job raises."""
    position = 0
    with contextlib.ExitStack() as stack:
        file: IO[bytes] | None = None
        while True:
            await grown.event.wait()
            grown.event.clear()
            is_finished = job.done()
            if is_finished:
                job.result()
            if file is None and grown.size:
                # From the page cache: a thread per chunk costs more than it saves.
                file = stack.enter_context(path.open("rb"))
            while file is not None and position < grown.size:
                kind, size = PART_HEADER.unpack(file.read(PART_HEADER.size))
                body = file.read(size)
                position += PART_HEADER.size + size
                yield decode_part(kind, body)
            if is_finished:
                return
