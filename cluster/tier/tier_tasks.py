"""Runs the tier's threads in the archiver: all nodes probe the store, and the leader uploads files
and repairs bad copies.
"""

import contextlib
import itertools
import math
import sqlite3
import time
from typing import NamedTuple, NoReturn

from quorepo.cluster.backup.archive.core_feed import now_ms
from quorepo.cluster.backup.archive.faults import ArchiveRefused, ArchiveUnusable
from quorepo.cluster.backup.archive.tier_store import CLUSTERS, copy_of
from quorepo.cluster.backup.archiver.archiver_node import CoreUnavailable, OwnNode
from quorepo.cluster.backup.archiver.repeated_tasks import RepeatedTasks
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.machine.lookups.tier import Tier, tier_of
from quorepo.cluster.tier.cached_disk import StoreFails
from quorepo.cluster.tier.checking import Check, Lost, update_lost_file_holders
from quorepo.cluster.tier.roll_call import ANSWER_INTERVAL_S, Responder
from quorepo.cluster.tier.stores import TierAndArchive, position_of, redacting_errors
from quorepo.cluster.tier.tier_state import OUTDATED
from quorepo.cluster.tier.uploader import Uploader
from quorepo.internal.v1 import archiver_pb2
from quorepo.storage.disk.layout import GroupLayout, fsync_dir
from quorepo.storage.disk.lfs_files import describe_stored_file
from quorepo.storage.disk.schedules import Schedule
from quorepo.storage.errors import QuorepoError
from quorepo.storage.processes.heartbeat import watch_this_thread

_TICK_S = 1.0
_RETRY_S_MAX = 5.0
_SILENT_MS_MAX = 10_000  # health takes 30 seconds of silence for a dead archiver
_PEERS_INTERVAL_S = 30.0
_CHECK_INTERVAL_S = 86_400.0
_LOST_PAUSE_S_MIN, _LOST_PAUSE_FACTOR = 30.0, 20  # a node or the backup may bring lost files back
_LOST_MAX = 100  # in the report


class _Role(NamedTuple):
    """The enabled tier, the cluster's id, and whether this node leads the storage group."""

    tier: Tier
    cluster_id: str
    leading_term: int  # 0: it does not lead the storage group


class TierTasks:
    """Runs the tier's background tasks: uploads files, checks the stored ones, and answers the
    queries by which `tier expire` finds running nodes.

    Each task is a step that returns whether it must run again immediately.
    """

    def __init__(
        self, node: OwnNode, stores: TierAndArchive, layout: GroupLayout, backlog_bytes_max: int
    ) -> None:
        self._node, self._stores, self._layout = node, stores, layout
        self._uploader = Uploader(node, stores, layout)
        self._role: _Role | None = None  # None: it must leave the store alone
        self.threads = RepeatedTasks("the tier", lambda error, _: _problem_of(error), _RETRY_S_MAX)
        self._tier: Tier | None = None
        self._read_at = -1  # the applied index of `_tier`
        self._heard = archiver_pb2.CoreTier()  # what the core knows of this process
        self._own_limit = self._lowest_limit = backlog_bytes_max
        self._reached_ms = 0
        self._responder, self._answers_for = Responder(), ""  # a cluster's id
        self._answer_due_at = -math.inf
        self._has_copied_cluster: bool | None = None  # None: the positions were not compared yet
        self._outdated = layout.data_dir / OUTDATED
        self._id_due_at = self._peers_due_at = -math.inf
        self._schedule = Schedule(layout.data_dir, "tier-check", _CHECK_INTERVAL_S)
        self._check: Check | None = None  # in progress
        self._checked_in = (0, 0)  # the term and the epoch
        self._checked: archiver_pb2.TierCheck | None = None
        self._lost: Lost = {}  # only the thread of `check` changes it
        self._lost_due_at = -math.inf
        self._examined: set[tuple[str, int]] = set()  # of the suspects of the core's loads

    def run(self) -> NoReturn:
        """Runs the tier's threads until the process is killed, which is safe at any moment."""
        watch_this_thread()
        for step in (self.answer, self.reach, self.upload, self.check):
            self.threads.spawn(f"tier {step.__name__}", step)
        while True:
            self.tick()
            time.sleep(_TICK_S)

    def tick(self) -> None:
        """Refreshes whether this node leads and may use the tier, wakes the tier's threads, and
        reports to the core if due.

        On an idle node this costs one call, and no thread reads the state.
        """
        self.threads.attempt("tier look", self._update_role)
        self.threads.wake()
        report = self.report()
        if report != self._heard.report or self._heard.silent_ms >= _SILENT_MS_MAX:
            with contextlib.suppress(CoreUnavailable):  # the next tick retries
                self._node.report_tier(report)

    def _update_role(self) -> None:
        """Learns this node's role. A superseded cluster has none."""
        status = self._node.status()
        self._heard = status.tier
        own = next((one for one in status.groups if one.group == self._layout.group), None)
        if own is None or status.condition.superseded_by:
            self._role, self._answers_for = None, ""
            return
        if own.applied_index != self._read_at:
            self._read_at, self._tier = self._node.read(own.group, _index_and_tier)
        self._answers_for = status.cluster_id if self._tier else ""
        tier = None if status.condition.awaits_archive else self._tier
        self._role = tier and _Role(tier, status.cluster_id, own.term * (own.role == "leader"))

    def answer(self) -> bool:
        """Replies to the requests that `tier expire` writes into the tier's object store to find
        out which nodes are running.

        It needs neither a majority nor an answer from the archive (rule D6 of DESIGN.md).
        """
        if (cluster_id := self._answers_for) and time.monotonic() >= self._answer_due_at:
            with redacting_errors():
                self._responder.answer(self._stores.tier, cluster_id)
            self._answer_due_at = time.monotonic() + ANSWER_INTERVAL_S
        return False

    def reach(self) -> bool:
        """Verifies periodically that the object store has the expected tier id, and registers this
        cluster as one of its users.

        This is rule S4 of DESIGN.md. Every node does, so that a wrong URL or key shows early.
        """
        if (role := self._role) and time.monotonic() >= self._id_due_at:
            try:
                self._stores.check(role.tier.tier_id, role.cluster_id)
            except StoreFails as failure:
                if isinstance(failure.__cause__, ArchiveUnusable):  # more than the id may be gone
                    self._checked_in = (0, 0)
                raise
            self._reached_ms, self._id_due_at = now_ms(), time.monotonic() + ANSWER_INTERVAL_S
            self._compare_positions(role)
        return False

    def _compare_positions(self, role: _Role) -> None:
        """Records this cluster's position; a later one reveals a copy with its id (rule D5)."""
        store, group, twin = self._stores.tier, self._layout.group, copy_of(role.cluster_id)
        with redacting_errors():
            later = store.positions(role.cluster_id, after=position_of(role.tier))
        if later:
            self._node.read_index(group)  # this node may only lag
            if (own := self._node.read(group, tier_of)) and later[-1] > position_of(own):
                self._outdated.touch()  # this cluster's own uploads may soon hide it
                fsync_dir(self._outdated.parent)
                with redacting_errors():
                    store.register(twin)
        self._stores.note_position(role.cluster_id, role.tier)
        with redacting_errors():
            self._has_copied_cluster = store.bucket.exists(f"{CLUSTERS}/{twin}")
        if not self._has_copied_cluster:  # `tier forget` has settled which cluster stays
            self._outdated.unlink(missing_ok=True)

    def upload(self) -> bool:
        """Uploads the next batch of waiting files, if this node leads."""
        if not (role := self._role) or not role.leading_term:
            return False
        if not role.tier.backlog_files and self._uploader.is_idle:
            return False
        if self._has_copied_cluster is None:  # else a copy's own uploads could hide that it lags
            self._stores.check(role.tier.tier_id, role.cluster_id)
            self._compare_positions(role)
        if role.tier.new_bytes and time.monotonic() >= self._peers_due_at:
            # The node with the smallest disk is the first to refuse pushes.
            views = self._node.status(with_peers=True).views
            limits = [view.tier.report.backlog_bytes_max for view in views]
            self._lowest_limit = min([self._own_limit, *filter(None, limits)])
            self._peers_due_at = time.monotonic() + _PEERS_INTERVAL_S
        return self._uploader.step(role.cluster_id, self._lowest_limit)

    def check(self) -> bool:
        """Checks the next page of stored files against the tier and repairs bad copies, if this
        node leads and a check is due or running; returns whether more is left.

        A check starts each day, and in each new term or epoch: a recovery or an expiry may have
        left gaps.
        """
        if role := self._role:
            self._follow_losses(role)
        else:
            self._lost.clear()
        if not role or not role.leading_term:
            self._check, self._checked, self._checked_in = None, None, (0, 0)
            self._schedule.suspend()
            return False
        period = role.leading_term, role.tier.epoch
        is_due = self._check is None and self._schedule.is_due()
        if is_due or period != self._checked_in:
            self._check, self._checked_in = self._new_check(role), period
            self._schedule.start()
        if self._check is None:
            return False
        if self._check.step():
            return True
        self._checked, self._check = self._check.result, None
        self._schedule.finish()
        return False

    def _new_check(self, role: _Role) -> Check:
        return Check(self._node, self._stores, self._layout, role.tier, role.cluster_id, self._lost)

    def _follow_losses(self, role: _Role) -> None:
        """Checks the files that a load missed, and the lost ones after a pause, on every node."""
        lost, suspects, began = self._lost, set(self._heard.suspects.items()), time.monotonic()
        new = {bytes.fromhex(name) for name, _ in suspects - self._examined} - lost.keys()
        if shown := list(itertools.islice(lost, _LOST_MAX)):
            new |= self._node.read(
                self._layout.group, lambda s: update_lost_file_holders(s, lost, shown)
            )
        if new:
            self._new_check(role).examine(sorted(new))
        self._examined = suspects
        if not shown:
            self._lost_due_at = began + _LOST_PAUSE_S_MIN
        elif began >= self._lost_due_at:
            self._new_check(role).examine(sorted(lost))
            now = time.monotonic()
            self._lost_due_at = now + max(_LOST_PAUSE_S_MIN, _LOST_PAUSE_FACTOR * (now - began))

    def report(self) -> archiver_pb2.TierReport:
        """Builds the report on uploads, checks and problems that the archiver sends to the core."""
        checked, role, lost = self._checked, self._role, self._lost.copy()
        problems = {one.what: one for one in self.threads.problems()}  # tasks share causes
        report = archiver_pb2.TierReport(
            problems=problems.values(),
            reached_ms=self._reached_ms,
            stored_ms=self._uploader.stored_ms,
            check=checked,
            backlog_bytes_max=self._own_limit,
            process_id=self._responder.process_id,
            has_copied_cluster=bool(self._has_copied_cluster),
        )
        if role and role.leading_term and (stuck := self._uploader.stuck):
            report.problems.add(
                what=f"{len(stuck)} files of the backlog cannot be stored",
                detail=", ".join(map(describe_stored_file, stuck[:10])),
                next_step="quorepo cluster verify repairs files that this node's disk has lost; "
                "the node's log shows other causes",
            )
        if lost:
            report.check.lost_files = len(lost)
            for name, holders in itertools.islice(lost.items(), _LOST_MAX):
                report.check.lost.add(name=name, repository_ids=holders)
        return report


def _index_and_tier(state: sqlite3.Connection) -> tuple[int, Tier | None]:
    """Reads the applied index and then the tier's record, so that the record is no older."""
    return load_position(state).applied_index, tier_of(state)


def _problem_of(error: Exception) -> archiver_pb2.ArchiverProblem:
    what, cause, step = "the archiver fails", error, "look at the node's disk and log"
    if isinstance(error, StoreFails):
        what, step = error.message, error.next_step or "check the store and the link to it"
        if isinstance(error.__cause__, Exception):
            cause = error.__cause__
        if isinstance(cause, ArchiveRefused | ArchiveUnusable):
            step = cause.next_step
    detail = cause.message if isinstance(cause, QuorepoError) else str(cause)
    return archiver_pb2.ArchiverProblem(what=what, detail=detail[:1000], next_step=step)
