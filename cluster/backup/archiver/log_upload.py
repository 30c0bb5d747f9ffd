"""Uploads one group's log to the archive: its segments, its purges, and records of the progress
(receipts).
"""

import contextlib
import functools
import logging
import math
import threading
import time
from collections.abc import Callable, Iterator

from quorepo.cluster.backup.archive.archived_log import (
    SEGMENT_ENTRIES_MAX,
    ArchivedLog,
    Hole,
    Stamp,
)
from quorepo.cluster.backup.archive.chain import Chain
from quorepo.cluster.backup.archive.core_feed import now_ms
from quorepo.cluster.backup.archive.faults import (
    ArchiveDamaged,
    ArchiveUnavailable,
)
from quorepo.cluster.backup.archive.rivals import POLL_INTERVAL_S, OtherHistory
from quorepo.cluster.backup.archiver.archiver_node import OwnNode
from quorepo.cluster.state.lookups.purges import last_erasure_index, purged_after
from quorepo.cluster.state.lookups.timelines import timeline_starts
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.machine.rewind_records import rewinds
from quorepo.cluster.state.machine.schema.recovery import FIRST_TIMELINE
from quorepo.storage.failpoints import failpoint
from quorepo.storage.processes.logs import fields

logger = logging.getLogger(__name__)

_BUSY_RECEIPT_S = 60.0
_IDLE_RECEIPT_S = 3600.0
_RECHECK_S_PER_PURGE = 0.5  # between two listings of the purge notes
_FEW_PURGES = 1000  # one request lists them


class LogUpload:
    """Uploads one group's log to the backup archive. Any thread may call it; calls take turns."""

    def __init__(
        self,
        log: ArchivedLog,
        node: OwnNode,
        *,
        on_progress: Callable[[], None],
        on_gap: Callable[[], None],
        on_hole: Callable[[Hole], None] = lambda hole: None,
    ) -> None:
        """`on_gap` is called before entries are skipped, and `on_hole` once the archive has a gap
        segment for them. Both come before `index` passes those entries."""
        self.log = log
        self.places = functools.partial(node.places, log.group)
        self.index = 0  # up to here the archive's log is known to be this cluster's
        self._node, self._on_progress, self._on_gap = node, on_progress, on_gap
        self._on_hole = on_hole
        self._chain: Chain | None = None
        self._lock = threading.RLock()
        self._purge_index = 0  # of the last purge that was noted
        self._recheck_at = -math.inf
        self._rewind_index = 0  # of the last rewind that was noted
        self._round_at = self._receipt_at = self._checked_at = -math.inf
        self._receipt_index = 0

    def step(self, applied_index: int, interval_s: float) -> None:
        """Uploads new entries or a progress record if due, at most once per `interval_s`."""
        now = time.monotonic()
        if now - self._round_at < 0.9 * interval_s:  # a tick may come a little early
            return
        is_busy = applied_index > self.index
        turned_quiet = not is_busy and self._receipt_index < self.index
        pause_s = _BUSY_RECEIPT_S if is_busy else _IDLE_RECEIPT_S
        if turned_quiet or now - self._receipt_at >= pause_s:
            self.write_receipt(recheck=now >= self._recheck_at)
        elif is_busy:
            self.archive_up_to(applied_index)
        elif now - self._checked_at >= POLL_INTERVAL_S:
            self._check_for_rival()
            self._checked_at = now
        self._round_at = now

    def _check_for_rival(self) -> None:
        """Checks if another cluster wrote the next segment, which an idle cluster would miss."""
        with self._lock:
            if self.log.archive.bucket.exists(self.log.segment_name(self.index + 1)):
                self._chain = None
                self.archive_up_to(0)

    def write_receipt(self, *, recheck: bool = True) -> None:
        """Archives everything acknowledged before this call, and writes a receipt that says so.

        With `recheck` it also replaces the purge notes that the store has lost.
        """
        archive, group = self.log.archive, self.log.group
        with self._lock:
            made_ms = now_ms()
            self._node.read_index(group)
            position = self._node.read(group, load_position)
            self._rewind_index = 0  # the store may have lost a note
            self.archive_up_to(position.applied_index)
            if recheck and self._purge_index:
                self._purge_index = 0
                self._note_purges()
            failpoint("archive.receipt.before")
            stamp = Stamp(position.applied_index, position.log_time_ms, made_ms)
            archive.create(name := self.log.receipt_name(stamp))
            if not archive.bucket.exists(name):
                raise ArchiveUnavailable(f"the store acknowledged {name}, but does not have it")
            self._receipt_at, self._receipt_index = time.monotonic(), stamp.log_index

    def archive_up_to(self, index: int) -> None:
        """Archives the log up to the applied entry `index`. Raises ArchiveUnusable if the archive
        has another history."""
        with self._lock:
            self._note_purges()
            with self._open_chain() as chain:
                self._note_rewinds()
                while chain.last_index < index:
                    self._append(chain, index)
                    self.index = chain.last_index
                    self._on_progress()

    @contextlib.contextmanager
    def _open_chain(self) -> Iterator[Chain]:
        """Yields the cached `Chain` of the archive's segments, and discards it if the block fails.

        After a failure its last segment may not have been compared with this cluster's log.
        """
        chain, self._chain = self._chain or self._find_end(), None
        self.index = chain.last_index
        yield chain
        self._chain = chain

    def _find_end(self) -> Chain:
        self.log.archive.bucket.check_writer()  # a bare mount point must not pass for an empty log
        chain = Chain(self.log, self.places)
        base_index = max((stamp.log_index for stamp in self.log.bases()), default=0)
        recorded_index = max(
            (one.log_index for one in self.log.receipts(base_index)), default=base_index
        )
        self._refuse_ahead(recorded_index)
        try:
            # A listing of all segments would delay every new leader.
            chain.begin_after(max(0, recorded_index - SEGMENT_ENTRIES_MAX))
            chain.find_end()
            if not chain.last_segment:
                chain.begin_after(0)
                chain.find_end()
        except ArchiveDamaged as fault:
            logger.warning("the archive's last segment is damaged", extra=fields(error=str(fault)))
            applied = self._refuse_ahead(max(self.log.segment_indexes(recorded_index), default=0))
            self._on_gap()
            chain.begin_after(applied)
        self._compare_end(chain)
        if chain.last_index > base_index:
            self._report_hole(chain)
        return chain

    def _report_hole(self, chain: Chain) -> None:
        if chain.last_segment and not chain.last_entry:
            self._on_hole(self.log.gap(chain.last_segment, chain.last_index))

    def _append(self, chain: Chain, index: int) -> None:
        group, first = self.log.group, chain.last_index + 1
        # The journal and the disk keep erased and purged packs until the next sweep. A new archive
        # begins after their entries, with a base.
        erased_index = self._node.read(group, last_erasure_index) if first == 1 else 0
        entries = None
        # The entries before a later timeline belong to its parent.
        if first > 1 or (self.log.timeline == FIRST_TIMELINE and not erased_index):
            entries = self._node.entries(group, first, min(index, first + SEGMENT_ENTRIES_MAX - 1))
        if entries is None:
            self._on_gap()
            chain.skip_to(max(index, erased_index))
        else:
            for digest in chain.append(entries):  # the next check of the archive asks for a base
                logger.warning(
                    "cannot archive a missing pack", extra=fields(group=group, pack=digest.hex())
                )
            last = entries[-1]
            if (chain.last_index, chain.last_entry) == (last.index, (last.term, last.time_ms)):
                return
        self._compare_end(chain)
        self._report_hole(chain)

    def _compare_end(self, chain: Chain) -> None:
        """Checks that the archive's last entry is this cluster's, by term and time. Disks that were
        all restored from copies repeat indexes and terms, but not times."""
        index = chain.last_index
        self._refuse_ahead(index)
        own = self._node.entries(self.log.group, index, index) if chain.last_entry else None
        if own and (own[0].term, own[0].time_ms) != chain.last_entry:
            raise self._other_history(f"differs from the cluster's at entry {index}")

    def _refuse_ahead(self, index: int) -> int:
        applied = self._node.read_index(self.log.group)
        if index > applied:
            raise self._other_history(f"is ahead of the cluster's, at entry {index}")
        return applied

    def _other_history(self, how: str) -> OtherHistory:
        self.index = 0
        return OtherHistory(
            f"the archive's log of group {self.log.group} {how}, as after a start from copies of "
            "the disks",
            next_step="if a copy of this cluster has written there, stop the copy and set a new "
            "backup.url here; only if this cluster is the copy and the original is gone, restore "
            "the cluster from the archive. That loses every write since it started from the copy, "
            'so first run quorepo node export; see "Machines restored from snapshots" in '
            "docs/recovery.md",
        )

    def _note_rewinds(self) -> None:
        """Records this timeline's rewinds, before the segments that hold them."""
        for rewind in self._node.read(self.log.group, rewinds):
            if rewind.log_index > self._rewind_index:
                if rewind.log_index > max(
                    self._node.read(self.log.group, timeline_starts).values()
                ):
                    self.log.note_rewind(rewind)
                self._rewind_index = rewind.log_index

    def _note_purges(self) -> None:
        """Records new purges in the archive. Every restore obeys these notes, so it first checks
        that no cluster from copies of the disks has continued the archive's log."""
        purged = self._node.read(self.log.group, lambda s: purged_after(s, self._purge_index))
        noted: set[str] = set()
        if purged and not self._purge_index:
            noted = self.log.archive.purged()
            self._recheck_at = time.monotonic() + (len(purged) - _FEW_PURGES) * _RECHECK_S_PER_PURGE
        if unnoted := [one for one in purged if one not in noted]:
            self._chain = None
            self._chain = self._find_end()
        for repository_id in unnoted:
            self.log.archive.note_purge(repository_id)
        self._purge_index = max(purged.values(), default=self._purge_index)
