"""Runs the long walks through a fork's history in a worker (`rpc/edge/reads/forks.py`)."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection
from typing import TypeVar

from quorepo.cluster.state.lookups.forks import pushed_packs
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.forks import NeedsLongWalk
from quorepo.rpc.edge.reads.query_workers import Queries
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.git.tables.fork_reach import FindReached
from quorepo.storage.packs.packfile import BLOB, TREE
from quorepo.storage.packs.read_budget import ReadBudget, TooMuchWork, at_once, charge

_T = TypeVar("_T")


class ForkWalks:
    """Decides which stored objects the refs of a fork ever reached."""

    def __init__(self, queries: Queries, reads: Reads, metrics: EdgeMetrics) -> None:
        self._queries = queries
        self._reads = reads
        self._metrics = metrics

    async def with_long_walks(self, view: RepositoryView, read: Callable[[], _T]) -> _T:
        """Runs `read` in a reader thread. If it needs a long walk to tell what a fork reaches, a
        worker does that walk and `read` runs again.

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

    async def _ask_worker(self, view: RepositoryView, oids: list[bytes]) -> None:
        reads = self._reads
        values, repository = await reads.states.in_thread(
            lambda: (reads.forks.values(view), view.describe())
        )
        assert values is not None
        job = FindReached(values, oids)
        reached = await self._queries.run(job, repository, query_on=view.path)
        self._metrics.queries.labels(FindReached.name, "worker").inc()
        await reads.states.in_thread(lambda: reads.forks.remember(view, oids, reached))

    async def unreached(self, view: RepositoryView, oids: Collection[bytes]) -> set[bytes]:
        """The commits and tags among `oids` that a fork stores and its refs never reached."""
        if not view.row.forked_from or not oids:
            return set()

        def find() -> set[bytes]:
            packs, guarded = view.packs, set()
            for oid in oids:
                charge(0)
                if oid in packs and packs.object_type(oid) not in (TREE, BLOB):
                    guarded.add(oid)
            return guarded - self._reads.forks.reached(view, guarded)

        with contextlib.suppress(TooMuchWork):
            return at_once(find, ReadBudget())
        return await self.with_long_walks(view, find)

    async def unusable(self, view: RepositoryView, oids: Collection[bytes]) -> set[bytes]:
        """Returns the `oids` that a fork's refs must not point to: unreached, and not pushed to it.

        Pushed objects are allowed because a restore and a push in parts send their objects first
        and set refs later.
        """
        found = await self.unreached(view, oids)
        if not found:
            return found
        digests = await self._reads.states.in_group(
            view.group, lambda state: pushed_packs(state, view.repository_id)
        )

        def unsent() -> set[bytes]:
            packs = [pack for pack in view.packs.packs if pack.digest in digests]
            return {oid for oid in found if all(pack.find(oid) is None for pack in packs)}

        return await self._reads.states.in_thread(unsent)
