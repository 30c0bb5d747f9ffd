"""Runs the archiver's threads: two per group, one that scans the archive, and one that probes
access to it.
"""

import contextlib
import functools
import math
import threading
import time
from collections.abc import Sequence, Set
from typing import NoReturn

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.bases import OpenTier
from quorepo.cluster.backup.archive.faults import (
    ArchiveDamaged,
    ArchiveGone,
    ArchiveRefused,
    ArchiveUnavailable,
    ArchiveUnusable,
    TierFails,
)
from quorepo.cluster.backup.archive.maintenance.trial_report import last_verification
from quorepo.cluster.backup.archive.replay import oldest_moment
from quorepo.cluster.backup.archive.rivals import OtherHistory, record_rival
from quorepo.cluster.backup.archive.store_url import StoreUrl
from quorepo.cluster.backup.archive.succession import watch_time_s
from quorepo.cluster.backup.archiver.archiver_node import CoreUnavailable, OwnNode
from quorepo.cluster.backup.archiver.led_group import GroupBackup, PacksLost, StoredFilesLost
from quorepo.cluster.backup.archiver.own_timeline import OwnTimeline, had_archive
from quorepo.cluster.backup.archiver.repeated_tasks import RepeatedTasks
from quorepo.cluster.backup.archiver.store_probe import StoreProbe
from quorepo.cluster.backup.archiver.trial_schedule import NoVerdict
from quorepo.cluster.backup.backup_config import BackupSection
from quorepo.internal.v1 import archiver_pb2
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import DamagedState

_TICK_S_MIN, _TICK_S_MAX = 0.05, 1.0
_CORE_RETRY_S, _RETRY_S_MAX = 0.25, 30.0
_SHARING_INTERVAL_S = 300.0

_INTERVAL_S = 60.0
_LISTING_INTERVAL_S = 3600.0
_PAUSE_PER_OBJECT_S = 0.01  # between two listings, so that a large archive is listed rarely
_FEW_OBJECTS = 1000  # one request lists them


class Archiver:
    """Runs the threads that write a node's backup. The constructor waits for the core."""

    def __init__(
        self,
        config: BackupSection,
        node: OwnNode,
        open_tier: OpenTier | None = None,
        *,
        was_unencrypted: bool = False,
    ) -> None:
        """If the last archive `was_unencrypted`, a new one needs no key either."""
        self._allow_unencrypted = config.allow_unencrypted or was_unencrypted
        self._config, self._node, self._open_tier = config, node, open_tier
        self.view = self._ask_core(0)
        self._groups = sorted(self.view.groups)
        self._timeline: OwnTimeline | None = None
        self._led: dict[int, GroupBackup] = {}
        self._refused: set[int] = set()  # groups whose archive is unusable
        self._scanner: ArchiveScanner | None = None
        self._survey: archiver_pb2.ArchiveSurvey | None = None
        self._shared: dict[int, tuple[str, float]] = {}  # the leader's base, and when it was seen
        self._reported: archiver_pb2.ArchiverReport | None = None
        self._opening, self._reporting = threading.Lock(), threading.Lock()
        self._probe = StoreProbe(self._sees_base, config.segment_interval_s)
        self.threads = RepeatedTasks(
            "the backup",
            self._problem,
            _RETRY_S_MAX,
            triggers=self._triggers,
            after_step=self._report,
        )

    def run(self) -> NoReturn:
        """Runs the archiver's threads until the process is killed, which is safe at any moment."""
        self._node.clear_scratch()
        for group in self._groups:
            self.threads.spawn(f"log {group}", functools.partial(self._upload, group))
            self.threads.spawn(f"bases {group}", functools.partial(self._keep_restorable, group))
        self.threads.spawn("survey", self._scan)
        self.threads.spawn("probe", lambda: self._probe.step(self.view))
        tick_s = min(max(self._config.segment_interval_s, _TICK_S_MIN), _TICK_S_MAX)
        while True:
            self.view = self._ask_core(tick_s)
            if not self.view.has_report:  # the core has restarted
                self._reported = None
            self._report()
            self.threads.wake()

    def archive(self) -> Archive:
        """Returns the backup archive, and opens it on first use."""
        return self._own_timeline().archive

    def leads_directory(self) -> bool:
        """Returns whether this node leads the directory group, and so does the backup work that
        only one node should do.
        """
        return self._current(self._groups[0]) is not None

    def _own_timeline(self) -> OwnTimeline:
        with self._opening:
            if self._timeline is None:
                self._timeline = OwnTimeline(
                    self._open_archive(),
                    self._node,
                    self.view.cluster_id,
                    self._groups,
                    allow_unencrypted=self._allow_unencrypted,
                    requests=lambda: self.view.requests,
                    watch_s=watch_time_s(self._config.segment_interval_s),
                )
            return self._timeline

    def _open_archive(self) -> Archive:
        """Opens the archive. It makes a missing folder only for a new archive, or on request."""
        url = StoreUrl.parse(self._config.url)
        is_missing = url.folder is not None and not exists(url.folder, on_error=True)
        is_confirmed = any(request.base for request in self.view.requests)
        if is_missing and not is_confirmed and had_archive(self._node):
            raise ArchiveGone(url.location)
        return Archive.open(self._config.url, self._config.key_file, create=is_missing)

    def _ask_core(self, timeout_s: float) -> archiver_pb2.CoreBackup:
        while True:
            try:
                return self._node.wait(timeout_s)
            except CoreUnavailable:  # it starts, or has no cluster yet
                time.sleep(_CORE_RETRY_S)

    # ---- the tasks

    def _current(self, group: int) -> GroupBackup | None:
        led, view = self._led.get(group), self.view.groups[group]
        if led is None or led.view.leading_term != view.leading_term:
            return None
        led.view = view
        return led

    def _upload(self, group: int) -> None:
        view = self.view.groups[group]
        if not view.leading_term:
            self._led.pop(group, None)
            self._refused.discard(group)
            self._check_shared(group, view.progress.base_name)
            return
        try:
            led = self._led[group] = self._current(group) or GroupBackup(
                self._own_timeline(), group, view, self._config, self._report, self._open_tier
            )
            led.upload()
        except ArchiveUnusable as fault:
            self._refuse(group, fault)
            raise
        self._refused.discard(group)

    def _keep_restorable(self, group: int) -> None:
        try:
            if led := self._current(group):
                led.keep_restorable(self.view.requests)
            elif group in self._refused:
                raise CoreUnavailable("the archive is still refused")  # keeps this task's problem
        except ArchiveUnusable as fault:
            self._refuse(group, fault)
            raise

    def _refuse(self, group: int, fault: ArchiveUnusable) -> None:
        self._refused.add(group)
        self._led.pop(group, None)
        if isinstance(fault, OtherHistory):
            with contextlib.suppress(ArchiveUnavailable):  # the fault says more; the task retries
                record_rival(self.archive())

    def _check_shared(self, group: int, base_name: str) -> None:
        """Reads the leader's base, to prove this follower's folder, credentials and key."""
        archive = self.archive()
        seen, seen_at = self._shared.get(group, ("", -math.inf))
        if not base_name or (
            seen == base_name and time.monotonic() < seen_at + _SHARING_INTERVAL_S
        ):
            return
        # An expiry may have removed the base since the leader reported it.
        later = archive.bucket.listing(base_name.rpartition("/")[0], after=base_name)
        if archive.read(base_name) is None and not any(later):
            raise ArchiveDamaged(
                "this node does not see what the leader has archived",
                next_step="check that the folder is mounted; all nodes must share the folder or "
                "bucket of backup.url",
            )
        self._shared[group] = base_name, time.monotonic()

    def _sees_base(self, name: str) -> bool:
        """Whether this node finds a base, or a later one, without downloading it."""
        bucket = self.archive().bucket
        return bucket.exists(name) or any(bucket.listing(name.rpartition("/")[0], after=name))

    def refresh_survey(self) -> None:
        """Forces a rescan of the archive, so that the health report shows a new verification at
        once.
        """
        if scanner := self._scanner:
            scanner.is_outdated = True

    def _scan(self) -> None:
        if self.leads_directory():
            self._scanner = self._scanner or ArchiveScanner(self.archive())
            self._survey = self._scanner.scan(self.view.requests)
        else:
            self._scanner = self._survey = None

    # ---- failures and reports

    def _triggers(self) -> set[object]:
        """Returns the events that cancel the backoff when new: terms, peers' bases and requests."""
        groups = self.view.groups.items()
        return {
            *((number, one.leading_term) for number, one in groups),
            *(one.progress.base_name for _, one in groups if not one.leading_term),
            *(request.id for request in self.view.requests if request.archive),
        }

    def _problem(self, error: Exception, triggers: Set[object]) -> archiver_pb2.ArchiverProblem:
        problem = _problem_of(error, self.view.url)
        if isinstance(error, ArchiveRefused | ArchiveUnusable | PacksLost):
            problem.refused.extend(
                request.id
                for request in self.view.requests
                # Another task is about to begin the archive again for such a request.
                if request.id in triggers and not (request.base and isinstance(error, ArchiveGone))
            )
        return problem

    def _report(self) -> None:
        with self._reporting, contextlib.suppress(CoreUnavailable):  # the next tick retries
            report = archiver_pb2.ArchiverReport(
                survey=self._survey if self.leads_directory() else None,
                problems=self.threads.problems(),
                probe=self._probe.result(),
                written_bytes=self._timeline.archive.written_bytes if self._timeline else 0,
                key_id=self._timeline.archive.sealer.key_id if self._timeline else "",
            )
            for group in self._groups:
                if (led := self._current(group)) and (progress := led.progress()).index:
                    report.groups[group].CopyFrom(progress)
                elif group in self._refused:
                    report.groups[group].index = 0
            if report != self._reported:
                self._node.report(report)
                self._reported = report


def _problem_of(error: Exception, url: str) -> archiver_pb2.ArchiverProblem:
    advice = "quorepo backup status shows the cause to admins"
    if isinstance(error, ArchiveUnusable | ArchiveDamaged | PacksLost | StoredFilesLost):
        what = str(error).removesuffix(f"; {error.next_step}").replace(url, "the archive")
        return archiver_pb2.ArchiverProblem(
            what=what,
            next_step=error.next_step or "check the store; quorepo backup verify",
            tells_of_loss=isinstance(error, StoredFilesLost),
        )
    if isinstance(error, ArchiveRefused):
        what, step = error.cause, error.next_step
    elif isinstance(error, ArchiveUnavailable):
        what, step = (
            "requests to the store fail",
            f"check backup.url, the credentials and the store; {advice}",
        )
    elif isinstance(error, TierFails):
        what, step = (
            "cannot read evicted files from the tier to write a base",
            "quorepo tier status",
        )
    elif isinstance(error, DamagedState):
        what, step = "the node's state is damaged, and is not archived", "quorepo cluster verify"
    elif isinstance(error, NoVerdict):
        what, step = "the trial restore did not finish", f"run quorepo backup verify; {advice}"
    else:
        what, step = "the archiver fails", f"look at the node's disk and log; {advice}"
    detail = str(error).removesuffix(f"; {step}")
    return archiver_pb2.ArchiverProblem(what=what, detail=detail[:1000], next_step=step)


class ArchiveScanner:
    """Reads the archive's size, oldest restorable time and last verification. Not thread-safe."""

    def __init__(self, archive: Archive) -> None:
        self._archive = archive
        self._survey = archiver_pb2.ArchiveSurvey()
        self._checked_at = self._listed_at = -math.inf
        self._pause_s = 0.0
        self.is_outdated = False  # another thread may set it

    def scan(self, requests: Sequence[archiver_pb2.BackupWish]) -> archiver_pb2.ArchiveSurvey:
        """Returns the archive's size, oldest moment and last verification. Asks the store only for
        a new request, or when the last answer is old."""
        now, last = time.monotonic(), self._survey
        is_asked = not {request.id for request in requests}.issubset(last.granted)
        if not (is_asked or self.is_outdated) and now - self._checked_at < _INTERVAL_S:
            return last
        self.is_outdated = False
        survey = archiver_pb2.ArchiveSurvey(
            size_bytes=last.size_bytes,
            oldest_ms=last.oldest_ms,
            granted=[one.id for one in requests],
        )
        survey.verified_ms, survey.verification_passed = last_verification(self._archive)
        if is_asked or not last.oldest_ms or now - self._listed_at >= _LISTING_INTERVAL_S:
            survey.oldest_ms = (oldest_moment(self._archive) or (0, 0))[1]
            if now - self._listed_at >= self._pause_s:
                sizes = [one.size_bytes for one in self._archive.objects()]
                survey.size_bytes, self._listed_at = sum(sizes), now
                self._pause_s = (len(sizes) - _FEW_OBJECTS) * _PAUSE_PER_OBJECT_S
        self._survey, self._checked_at = survey, now
        return survey
