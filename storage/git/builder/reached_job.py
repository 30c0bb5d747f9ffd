"""Checks in a worker that objects which a caller names by id are reachable from the refs."""

import contextlib
import time
from collections.abc import Callable, Sequence
from functools import cached_property

from quorepo.storage.errors import Unavailable
from quorepo.storage.git.builder.fetch_jobs import visible_objects
from quorepo.storage.git.builder.reachability import VisibleObjects
from quorepo.storage.git.objects.tree_modes import KIND_OF
from quorepo.storage.git.tables.commit_reader import CommitReader, tree_entry_pattern
from quorepo.storage.git.tables.fork_reach import CachedWalks, RefValues
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE
from quorepo.storage.workers.jobs import Job, JobContext

_NEAR_TREES_MAX = 256


class ReachabilityCheck:
    """Decides whether a stored object is reachable from a given set of current or former ref
    targets (`values`), and tries the cheapest proofs first.

    A push mostly names what is in the trees that it changes, so those of the commits `near` are
    read first. These commits must be among `values`. The packs' tables come next, and then the walk
    through all trees, which the worker's jobs share.

    A job that times out or is cancelled kills its worker, and the walk with it. So a call raises
    Unavailable with the metadata `undecided_oid` once the walk has taken `values.walk_s`. The edge
    then decides that object with `FindReached`, and retries the job. To keep retries cheap, the
    walk gets that much time for each second of the job's other work.
    """

    def __init__(
        self, context: JobContext, objects: PackSet, values: RefValues, near: Sequence[bytes] = ()
    ) -> None:
        self.reader = CommitReader(objects)
        self.walks = CachedWalks(context, self.reader, values)
        self._objects = objects
        self._values = values
        self._commits = near
        self._near: set[bytes] = set()
        self._unread: dict[bytes, None] = {}  # the trees among `_near` that were not asked for
        self._last_tree: bytes | None = None  # the unread tree that was last asked for
        self._reads_left = _NEAR_TREES_MAX
        self._started_at = time.monotonic()
        self._walked_s = 0.0

    def __call__(self, oid: bytes) -> bool:
        if oid in self._values.verdicts:
            return self._values.verdicts[oid]
        if self.is_confirmed(oid):
            return True

        began_at = time.monotonic()
        other_work_s = began_at - self._started_at - self._walked_s
        left_s = self._values.walk_s * max(1, other_work_s) - self._walked_s
        try:
            return self.walks.has(oid, _time_limit(left_s))
        except _TimeIsUp:
            raise Unavailable("an object needs a long walk", undecided_oid=oid.hex()) from None
        finally:
            self._walked_s += time.monotonic() - began_at

    def is_confirmed(self, oid: bytes) -> bool:
        """Returns whether cheap checks prove that an object is reachable from the repository's
        refs; False means that only a full walk can decide.
        """
        if oid in self._near:
            if self._unread.pop(oid, False) is None:
                self._last_tree = oid
            return True
        if oid in self.walks.own.found:
            return True
        if self._objects.object_type(oid) not in (TREE, BLOB):
            return False

        while oid not in self._near and self._read_near_tree():
            pass
        if oid in self._near:
            return self.is_confirmed(oid)
        if self._visible.is_reachable_by_tables(oid):
            self.walks.own.add([oid])
        return oid in self.walks.own.found

    @cached_property
    def _visible(self) -> VisibleObjects:
        tips = [oid for oid in self._values.oids if oid in self._objects]
        return VisibleObjects(self.reader, tips)

    def _read_near_tree(self) -> bool:
        """Reads the next tree that a push may have changed. Returns False if there is none.

        A tree that the push names as an entry is unchanged. One that it names as a delta's base is
        changed, and its entries are asked for next.
        """
        if self._commits:
            roots = (self.reader.get(oid).tree for oid in self.reader.roots(self._commits).commits)
            self._unread = dict.fromkeys(roots)
            self._near.update(self._unread)
            self._commits = ()
            return True
        if not (self._reads_left and (self._last_tree or self._unread)):
            return False

        tree = self._last_tree or next(iter(self._unread))
        self._unread.pop(tree, None)
        self._last_tree = None
        self._reads_left -= 1
        pattern = tree_entry_pattern(self._objects.object_format.hash_bytes)
        for mode, oid in pattern.findall(self._objects.get(tree)[1]):
            if oid not in self._near and KIND_OF[mode] != COMMIT:
                self._near.add(oid)
                if KIND_OF[mode] == TREE:
                    self._unread[oid] = None
        return True


class _TimeIsUp(Exception):
    """Raised to interrupt the walk, which the worker's next job resumes."""


def _time_limit(walk_s: float) -> Callable[[], None]:
    """Returns a walk's `spend`, which raises _TimeIsUp after `walk_s`, but allows one step."""
    ends_at, steps = time.monotonic() + walk_s, 0

    def spend() -> None:
        nonlocal steps
        if steps and time.monotonic() > ends_at:
            raise _TimeIsUp
        steps += 1

    return spend


class ConfirmReached(Job[list[bytes]]):
    """The job that finds those objects that the packs' tables prove to be reachable from `tip`."""

    name = "confirm_reached"
    tip: bytes
    oids: list[bytes]

    def run(self, context: JobContext) -> list[bytes]:
        """Returns the confirmed objects. The others may be reachable too."""
        with visible_objects(context.repository, [self.tip]) as visible:
            return list(filter(visible.is_reachable_by_tables, self.oids))


class FindReached(Job[dict[bytes, bool]]):
    """The job that finds which of some stored objects are reachable from a given set of current or
    former ref targets (`values`).

    The packs' tables confirm most trees and files, as for a partial clone. Refusing one takes a
    walk through all trees, so the job pauses after `walk_s`, and leaves out the undecided objects.
    """

    name = "reached"
    values: RefValues
    oids: list[bytes]
    walk_s: float
    resumes: bool = False  # an earlier job has tried the tables

    def run(self, context: JobContext) -> dict[bytes, bool]:
        """Returns, for each requested object, whether it is reachable from the job's ref targets;
        objects not checked within the time limit are omitted.
        """
        reached = ReachabilityCheck(context, context.repository.open(), self.values)
        confirmed = () if self.resumes else filter(reached.is_confirmed, self.oids)
        verdicts = dict.fromkeys(confirmed, True)

        spend = _time_limit(self.walk_s)
        with contextlib.suppress(_TimeIsUp):
            for oid in self.oids:
                verdicts[oid] = reached.walks.has(oid, spend)  # at once if it is confirmed
        return verdicts
