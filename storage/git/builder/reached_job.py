"""The job that decides which stored objects a caller may name by their ids."""

from __future__ import annotations

import contextlib
import time

from quorepo.storage.git.builder.reachability import VisibleObjects
from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.git.tables.fork_reach import RefValues, walk_of_worker
from quorepo.storage.packs.packfile import BLOB, TREE
from quorepo.storage.workers.jobs import Job, JobContext


class _TimeIsUp(Exception):
    """Raised to interrupt the walk, which the worker's next job resumes."""


class FindReached(Job[dict[bytes, bool]]):
    """The job that finds whether the ref `values` reach each of the stored objects `oids`.

    The packs' tables confirm most trees and files, as for a partial clone. Refusing one takes a
    walk through all trees, so the job pauses after `walk_s`, and leaves out the undecided objects.
    """

    name = "reached"
    values: RefValues
    oids: list[bytes]
    walk_s: float
    resumes: bool = False  # an earlier job has tried the tables

    def run(self, context: JobContext) -> dict[bytes, bool]:
        objects = context.repository.open()
        reader, walk = CommitReader(objects), walk_of_worker(context, self.values)
        unknown = [] if self.resumes else [oid for oid in self.oids if oid not in walk.found]
        if contents := [oid for oid in unknown if objects.object_type(oid) in (TREE, BLOB)]:
            visible = VisibleObjects(reader, [oid for oid in self.values.oids if oid in objects])
            walk.add(filter(visible.finds_by_packs, contents))

        ends_at, steps = time.monotonic() + self.walk_s, 0

        def spend() -> None:
            nonlocal steps
            if steps and time.monotonic() > ends_at:
                raise _TimeIsUp
            steps += 1

        verdicts = {oid: True for oid in self.oids if oid in walk.found}
        with contextlib.suppress(_TimeIsUp):
            for oid in self.oids:
                verdicts[oid] = walk.has(reader, oid, spend)
        return verdicts
