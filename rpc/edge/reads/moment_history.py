"""Works out a repository's refs at a moment from today's refs and the changes since.

It refuses a moment whose history is incomplete. Its calls block.
"""

import contextlib
from collections.abc import Callable
from sqlite3 import Connection

from quorepo.cluster.state.lookups import moments, undo
from quorepo.cluster.state.lookups.moments import Step
from quorepo.cluster.state.lookups.rewinds import rewind_obscuring
from quorepo.cluster.state.lookups.timelines import last_counters
from quorepo.cluster.state.machine.schema.recovery import group_cut, repository_cut
from quorepo.rpc.edge.reads.repository_view import PastState, RepositoryView
from quorepo.storage.errors import Rejected
from quorepo.storage.moments import Moment, wrong_clock_message


class MomentNotKept(Rejected):
    """Raised when a repository cannot be shown as of the requested time or revision."""

    reason = "MOMENT_NOT_KEPT"


class MomentNotReached(Exception):
    """Raised when this node has not yet passed the requested time or revision.

    The refs as of that moment could still change.
    """


class MomentHistory:
    """Reconstructs a repository's refs at a past time or revision, in one SQLite transaction."""

    def __init__(
        self,
        state: Connection,
        present: RepositoryView,
        moment: Moment,
        path_taken_until: Callable[[int], int],
    ) -> None:
        """`path_taken_until(time_ms)` returns when the last other repository left the path that
        this one got after that time; 0 if none did."""
        self._state = state
        self._present = present
        self._id, self._now = present.repository_id, present.row.counter
        self._moment = moment
        self._path_taken_until = path_taken_until
        self._cut = repository_cut(state, self._id)
        # A quiet repository's refs lead further back, but older renames and restores left no trace.
        self._cut_ms = group_cut(state)[1]
        self._first = undo.first_counter(state, self._id)

    def past_state(self) -> PastState:
        """Returns the repository's metadata and refs as of the requested past time or revision.
        Raises MomentNotKept, MomentNotReached.
        """
        state, present = self._state, self._present
        incarnation, counter = self._revision()
        if counter < self._first:
            cause = "its history was cut" if self._cut else "it did not exist yet"
            raise self._refusal(cause, self._first)
        if self._step(counter).kind == "delete":
            raise self._refusal("it was deleted then", counter)
        branches = moments.former_branches(state, self._id, counter, self._now)
        head = branches[0][1] if branches else present.row.head
        if head is None:
            cause = "its default branch was set since, and quorepo before 0.5.0 kept no old value"
            raise self._refusal(cause, counter)
        former = undo.former_values(state, self._id, counter, self._now)
        # A stored object brings all that it refers to (storage/DESIGN.md, invariant 3), and an LFS
        # file stays as long as a blob names it.
        if any(oid and oid not in present.packs for oid in former.values()):
            raise self._refusal("a prune removed its objects", counter)
        return present.past_state(incarnation, counter, head, former)

    def _revision(self) -> tuple[int, int]:
        """Returns the moment's (incarnation, counter); the counter may precede the kept history."""
        revision = self._moment.revision
        if revision is not None:
            self._check_ancestor(*revision)
            return revision

        state = self._state
        time_ms = self._moment.time_ms
        if time_ms >= undo.log_time_ms(state):
            raise MomentNotReached  # a later entry of the log may still get this time
        if rewind := rewind_obscuring(state, self._id, time_ms):
            raise self._error(*wrong_clock_message(rewind.trusted_ms, rewind.to_ms))

        incarnation, following = moments.timeline_at(state, time_ms)
        counter = undo.counter_at(state, self._id, time_ms)
        if counter is None:
            return incarnation, -1  # before the kept history; `past_state` names the cause
        if (incarnation, counter) > self._present.row.revision or counter > self._now:
            raise MomentNotReached  # the state is ahead of the view that the refs are computed from

        # The revision is known, but it may not be what this path showed at that time.
        if time_ms < self._cut_ms:
            raise self._refusal("its history was cut", counter)
        if following is not None and time_ms > following.kept_ms:
            raise self._error(
                "a restore or recovery lost the cluster's history between "
                f"{Moment(following.kept_ms)} and {Moment(following.begun_ms)}",
                "use one of these two times, or a time outside them",
            )
        if self._path_taken_until(time_ms):
            raise self._refusal("another repository had its path then or since", counter)
        return incarnation, counter

    def _check_ancestor(self, incarnation: int, counter: int) -> None:
        row = self._present.row
        if (incarnation, counter) > row.revision:
            raise MomentNotReached
        lasts = {**last_counters(self._state, self._id), row.incarnation: row.counter}
        first = max((last for number, last in lasts.items() if number < incarnation), default=0)
        if not first <= counter <= lasts.get(incarnation, -1):
            raise self._error(
                "that revision never existed, or a restore or recovery lost it",
                "`quorepo ref log` shows the revisions",
            )

    def _step(self, counter: int) -> Step:
        if (step := moments.step_at(self._state, self._id, counter)) is not None:
            return step
        assert self._cut is not None
        following = moments.step_after(self._state, self._id, counter)
        was_deleted = following is not None and following.kind == "undelete"
        return Step(counter, self._cut.time_ms, "delete" if was_deleted else "")

    def _oldest(self, counter: int) -> Step:
        """Returns the oldest step from `counter` on that can still be reconstructed."""
        state, span = self._state, (self._id, counter, self._now)
        with contextlib.closing(moments.former_ref_targets(state, *span)) as values:
            pruned = next((at for at, oid in values if oid not in self._present.packs), counter)
        unknown = [at for at, head in moments.former_branches(state, *span) if head is None]
        step = self._step(max([pruned, *unknown]))
        if step.kind == "delete":
            return moments.step_after(state, self._id, step.counter) or step
        return step

    def _refusal(self, cause: str, counter: int) -> MomentNotKept:
        step = self._oldest(counter)
        time_ms = max(step.time_ms, self._cut_ms)
        time = Moment(max(time_ms, self._path_taken_until(time_ms)))
        lasts = last_counters(self._state, self._id)
        incarnations = [number for number, last in lasts.items() if last >= step.counter]
        incarnation = min(incarnations, default=self._present.row.incarnation)
        revision = Moment(revision=(incarnation, step.counter))
        advice = f"the oldest moment since which all is kept is {time} (revision {revision})"
        return self._error(cause, advice, oldest_time=str(time), oldest_revision=str(revision))

    def _error(self, cause: str, advice: str, **metadata: str) -> MomentNotKept:
        message = f"{self._present.path!r} cannot be shown as of {self._moment}: {cause}"
        return MomentNotKept(message, next_step=advice, unchanged=False, **metadata)
