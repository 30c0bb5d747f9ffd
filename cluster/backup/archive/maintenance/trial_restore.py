"""Verifies an archive by restoring from it into a scratch folder. It writes nothing to the store.

Damage to the present always fails a trial. Damage to older moments, which no base can repair, is
reported by every trial that meets it, but fails only a trial of everything.
"""

import contextlib
import dataclasses
import random
import re
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from quorepo.cluster.backup.archive.archive import MARKS, Archive, parallel_map
from quorepo.cluster.backup.archive.archived_log import ArchivedLog, Stamp
from quorepo.cluster.backup.archive.blob_copies import (
    LFS,
    PACKS,
    STATES,
    Blob,
    download,
    stored_copies,
)
from quorepo.cluster.backup.archive.catalog import Source
from quorepo.cluster.backup.archive.faults import ArchiveDamaged
from quorepo.cluster.backup.archive.maintenance.base_intervals import (
    BaseInterval,
    SpaceCheck,
    all_logs,
    base_intervals,
    logs_of,
)
from quorepo.cluster.backup.archive.maintenance.marked_objects import COPY, listed_copies
from quorepo.cluster.backup.archive.maintenance.trial_report import VERIFICATIONS, Finding, Report
from quorepo.cluster.backup.archive.needed_files import is_lfs
from quorepo.cluster.backup.archive.replay import RebuiltState, rebuild, starts, timeline_at
from quorepo.cluster.backup.archive.timelines import timeline_name, timeline_numbers
from quorepo.cluster.backup.archive.unpacking import (
    batches_of,
    disk_bytes,
    fetch_packs,
    fetched_paths,
    plan_packs,
)
from quorepo.storage.disk.lfs_files import lfs_oid
from quorepo.storage.errors import CorruptPack, DamagedPack, NotFound
from quorepo.storage.maintenance.retention import retained_objects
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import PackFile

_CLOCK_SKEW_MS = 60_000  # between the store and the nodes
# The last part of a record's name: an id, a number, a stamp, a verification or a cut.
_RECORD_END = re.compile(r"[0-9a-f]{32}|[0-9]+(-[0-9]+-[0-9]+|-passed|-failed)?|cut")
_PARALLEL_PIECES = 8


@dataclasses.dataclass(frozen=True, slots=True)
class Scope:
    """Selects what a trial restore verifies; by default, the latest state of all repositories."""

    sample: int = 0
    path: str = ""
    everything: bool = False  # also all that older moments need

    def __str__(self) -> str:
        if self.path:
            return f"repository {self.path}"
        return "all" if self.everything else f"sample of {self.sample or 'all'}"


def verify(
    archive: Archive, scope: Scope, scratch: Path, check_space: SpaceCheck = lambda size_bytes: None
) -> Report:
    """Verifies a backup by restoring it into `scratch` (a trial restore), and returns the report.

    Any exception, such as a store outage, means there is no verdict.
    """
    trial = _Trial(archive, scope, scratch, check_space)
    newest = logs_of(archive, trial.report.timeline)
    has_begun = any(log.bases() or log.receipts() for log in newest)
    if not has_begun and len(timeline_numbers(archive)) > 1:
        raise NotFound(
            f"timeline {trial.report.timeline} has archived nothing yet",
            next_step="start its node, run quorepo backup now, and verify again",
        )
    trial.check_present(newest)
    for log in all_logs(archive) if scope.everything else newest:
        trial.check_log(log)
    if scope.everything and not trial.report.passed:
        trial.check_unread()
    trial.check_records()
    return trial.report


class _Trial:
    def __init__(
        self, archive: Archive, scope: Scope, scratch: Path, check_space: SpaceCheck
    ) -> None:
        self._archive, self._scope, self._scratch, self._check_space = (
            archive,
            scope,
            scratch,
            check_space,
        )
        self.report = Report(str(scope), timeline_at(archive))
        self._purged = archive.purge_times()
        self._paths: dict[str, str] = {}
        self._findings: dict[tuple[int, str], Finding] = {}
        self._faults: dict[tuple[int, bytes, int, int], str] = {}  # of the fetched packs

    def check_present(self, logs: list[ArchivedLog]) -> None:
        with self._folder() as folder, contextlib.ExitStack() as stack:
            found: list[tuple[RebuiltState, str]] = []
            for log in logs:
                if rebuilt := self._rebuild(log, folder):
                    stack.callback(rebuilt.close)
                    found += [(rebuilt, one) for one in self._repositories(rebuilt)]
                    self._check_purged(rebuilt)
            if path := self._scope.path:
                found = [one for one in found if self._paths.get(one[1]) == path]
                if not found and self.report.passed:
                    raise NotFound(
                        f"the archive has no repository {path!r}",
                        next_step="quorepo backup list --repositories",
                    )
            elif 0 < self._scope.sample < len(found):
                found = random.sample(found, self._scope.sample)
            for rebuilt, repository_id in found:
                self._check_repository(rebuilt, repository_id)
        if not logs:
            self._add(Finding("the newest timeline has no log", True, self.report.timeline, 0))
        self.report.present_is_sound = all(one.from_ms is None for one in self.report.findings)

    def _rebuild(self, log: ArchivedLog, folder: Path) -> RebuiltState | None:
        for stamp in log.bases()[-1:]:
            with contextlib.suppress(ArchiveDamaged):  # `rebuild` reports it
                base = log.base(stamp)
                # Twice the size leaves space for the WAL.
                self._check_space(2 * (base.state.size_bytes + base.catalog.size_bytes))
        try:
            rebuilt = rebuild(log, folder)
        except (ArchiveDamaged, NotFound) as fault:
            self._add(Finding(fault.message, True, log.timeline, 0))
            return None
        for text in rebuilt.passed_over:
            self._add(Finding(text, True, log.timeline))
        if rebuilt.missing:
            self._add(Finding(rebuilt.missing, True, log.timeline, rebuilt.position.log_time_ms))
        return rebuilt

    def _repositories(self, rebuilt: RebuiltState) -> list[str]:
        """Returns the ids of the repositories that a restore brings back; records their paths."""
        state = rebuilt.state
        self._paths.update(state.execute("SELECT repository_id, path FROM paths"))
        query = "SELECT repository_id, deleted_path FROM repositories WHERE deleted_path != ''"
        self._paths.update((one, f"{path} (deleted)") for one, path in state.execute(query))
        query = "SELECT repository_id FROM repositories WHERE deleted_ms IS NULL OR purge_ms > ?"
        rows = state.execute(query, (rebuilt.position.log_time_ms,))
        return [one for (one,) in rows if one not in self._purged]

    def _check_purged(self, rebuilt: RebuiltState) -> None:
        """Reports live repositories that were purged from the archive. A cluster that missed the
        purge can undelete such a repository, and no restore has it."""
        query = "SELECT repository_id FROM repositories WHERE deleted_ms IS NULL"
        # The note of a purge may reach the archive before the deletion does.
        before_ms = (rebuilt.known_until_ms or 0) - _CLOCK_SKEW_MS
        for (one,) in rebuilt.state.execute(query):
            if self._purged.get(one, before_ms) < before_ms:
                path = self._paths.get(one, one)
                text = (
                    f"{path} is in use, but was purged from the archive and has no backup: delete "
                    "it; to keep its content, first push that to a new repository"
                )
                self._add(Finding(text, True, rebuilt.log.timeline, 0, None, {path}))

    def _check_repository(self, rebuilt: RebuiltState, repository_id: str) -> None:
        log, sources = rebuilt.log, plan_packs(rebuilt, repository_id)
        packs = [one for one in sources if not is_lfs(one.pack)]
        with self._folder() as folder:
            faults = self._fetch(log, packs, folder)
            if not faults and (fault := _unreachable(rebuilt, repository_id, packs, folder)):
                faults = [fault]
        faults += self._read(log, [one for one in sources if is_lfs(one.pack)])
        for text in faults:
            from_ms, names = rebuilt.position.log_time_ms, self._names([repository_id])
            self._add(Finding(text, True, log.timeline, from_ms, None, names))
        self.report.repositories += not faults

    def _read(self, log: ArchivedLog, sources: list[Source]) -> list[str]:
        """Checks the packs that this trial has not read, keeping no file. Returns all faults."""
        for batch in batches_of(one for one in sources if _key(log, one) not in self._faults):
            with self._folder() as folder:
                self._fetch(log, batch, folder)
        return [fault for one in sources if (fault := self._faults[_key(log, one)])]

    def _fetch(self, log: ArchivedLog, sources: list[Source], folder: Path) -> list[str]:
        """Downloads packs into `folder`, updates the report, and returns the faults."""
        self._check_space(sum(map(disk_bytes, sources)))
        faults = []
        for source, fault in fetch_packs(log, sources, folder):
            self._check_space(0)  # the node writes to this disk too
            self._faults[_key(log, source)] = fault
            blob = Blob.of_pack(source.pack)
            if not fault:
                self.report.packs += 1
                self.report.pack_bytes += blob.size_bytes
                continue
            faults.append(fault)
            self._note_copies(blob)
            if source.segment:
                holder = dataclasses.replace(log, timeline=source.timeline)
                self.report.damaged.add(holder.segment_name(source.segment))
        return faults

    def check_log(self, log: ArchivedLog) -> None:
        known, everything = starts(log), self._scope.everything
        if everything and not self._archive.bucket.exists(log.truncation_marker):
            self._check_beginning(log, known)
        for oldest in log.recorded_oldest_bases()[-1:]:
            if not known or oldest.log_index < known[0].log_index:
                text = f"{log.base_name(oldest)} is missing"
                until_ms = known[0].time_ms if known else None
                self._add(Finding(text, everything, log.timeline, oldest.time_ms, until_ms))
        for interval in base_intervals(
            log, known[0 if everything else -2 :], self._scratch, self._check_space
        ):
            self._check_interval(log, interval)
            if everything:
                self._check_uses(log, interval)

    def _check_beginning(self, log: ArchivedLog, known: list[Stamp]) -> None:
        """Reports an empty log, or a lost or damaged first segment, which `starts` would skip."""
        if not known and not log.segment_indexes():  # its cluster may never have started
            self._add(Finding(f"{log.folder} is empty", False, log.timeline, 0))
        elif fault := self._fault_of(name := log.segment_name(1)):
            self._add(Finding(fault, True, log.timeline, 0, known[0].time_ms if known else None))
            self.report.damaged.add(name)

    def _check_interval(self, log: ArchivedLog, interval: BaseInterval) -> None:
        """Reports what a replay found: a damaged base, holes in the log, or differing states."""
        start = interval.start
        fails = self._scope.everything
        until_ms = interval.end.time_ms if interval.end else None

        if interval.base_fault:
            # No moment is lost if the earlier log can replace the base.
            from_ms = None if interval.is_bridged else start.time_ms
            finding = Finding(interval.base_fault, fails, log.timeline, from_ms, until_ms)
            finding.is_node_at_fault = interval.is_node_at_fault
            self._add(finding)
            self._note_base_files(log, start)

        for hole in interval.holes:
            # A hole without a segment is a gap: its entries were never archived.
            is_damage = fails and bool(hole.segment)
            self._add(Finding(hole.why, is_damage, log.timeline, interval.reached_ms, until_ms))
            if hole.segment:
                self.report.damaged.add(log.segment_name(hole.segment))

        differences: list[tuple[str, set[str]]] = []
        if interval.rows_differ:
            differences.append((f"{log.base_name(start)} differs from the replayed log", set()))
        if names := self._names(interval.differing):
            differences.append(
                (f"{log.folder} replays to checksums that differ from the cluster's", names)
            )

        for text, names in differences:
            cause = f"{text}, so a node's state was wrong"
            period = log.timeline, start.time_ms, until_ms
            self._add(Finding(cause, True, *period, names, is_node_at_fault=True))
            if log.timeline == self.report.timeline and not interval.end:
                self.report.present_is_sound = False

    def _check_uses(self, log: ArchivedLog, interval: BaseInterval) -> None:
        uses = [
            use for use in interval.uses.values() if use.repository_ids.difference(self._purged)
        ]
        self._read(log, [use.source for use in uses])
        until_ms = interval.end.time_ms if interval.end else None
        for use in uses:
            if fault := self._faults[_key(log, use.source)]:
                names = self._names(use.repository_ids)
                self._add(Finding(fault, True, log.timeline, use.from_ms, until_ms, names))

    def check_unread(self) -> None:
        """Checks the files and segments that only a damaged record may name, and reports damage.
        The next base trusts the listing, and would otherwise rely on a damaged object."""
        archive = self._archive
        read = {(lfs_oid(digest) or digest).hex() for _, digest, _, _ in self._faults}
        marked_as = {
            piece.name: copy
            for copy, pieces in listed_copies(archive, PACKS, LFS, STATES).items()
            if copy.rpartition("/")[2].partition(".")[0] not in read
            for piece in pieces
        }
        for log in all_logs(archive):
            marked_as |= {name: name for name in map(log.segment_name, log.segment_indexes())}
        known = self.report.damaged.union(archive.marks())
        names = [name for name, mark in marked_as.items() if mark not in known]
        faults = parallel_map(self._fault_of, names, _PARALLEL_PIECES)
        for name, fault in zip(names, faults, strict=True):
            if fault and archive.bucket.exists(name):  # else it has just expired
                self._add(Finding(fault, True))
                self.report.damaged.add(marked_as[name])

    def check_records(self) -> None:
        """Reports damaged records, such as timelines and receipts. No restore needs their content
        and nothing rewrites them, so each fails only the first trial that finds it."""
        archive = self._archive
        names = [timeline_name(number) for number in timeline_numbers(archive)]
        if self._scope.everything:
            logs = all_logs(archive)
            names += [log.truncation_marker for log in logs]
            stamps = (f"{log.folder}/{kind}" for log in logs for kind in ("receipts", "floors"))
            for folder in (*stamps, MARKS, VERIFICATIONS, "purges", "leases"):
                listed = (one.name for one in archive.bucket.listing(folder))
                names += filter(_is_record, listed)
        for name, fault in zip(names, parallel_map(self._fault_of, names), strict=True):
            # An outdated listing names objects that have expired.
            if fault and (name.startswith("timelines/") or archive.bucket.exists(name)):
                self._add(Finding(fault, not archive.is_marked(name)))
                self.report.damaged.add(name)

    def _fault_of(self, name: str) -> str:
        try:
            return f"{name} is missing" if self._archive.read(name) is None else ""
        except ArchiveDamaged as fault:
            return str(fault)

    def _note_base_files(self, log: ArchivedLog, stamp: Stamp) -> None:
        try:
            base = log.base(stamp)
        except ArchiveDamaged:
            return  # no later base counts on this record
        for blob in map(Blob.of_base, (base.state, base.catalog)):
            with self._folder() as folder:
                try:
                    download(self._archive, blob, [folder / "file"])
                except ArchiveDamaged:
                    self._note_copies(blob)

    def _note_copies(self, blob: Blob) -> None:
        for copy in stored_copies(self._archive, blob):
            if any(map(self._archive.bucket.exists, blob.pieces(copy))):
                self.report.damaged.add(copy)

    def _add(self, new: Finding) -> None:
        """Adds a finding, or merges it into an earlier finding of the same fault."""
        old = self._findings.setdefault((new.timeline, new.text), new)
        if old is new:
            self.report.findings.append(new)
            return
        old.fails |= new.fails
        old.repositories |= new.repositories
        if old.from_ms is None:
            old.from_ms, old.until_ms = new.from_ms, new.until_ms
        elif new.from_ms is not None:
            old.from_ms = min(old.from_ms, new.from_ms)
            old.until_ms = old.until_ms and new.until_ms and max(old.until_ms, new.until_ms)

    def _names(self, repository_ids: Iterable[str]) -> set[str]:
        return {self._paths.get(one, one) for one in repository_ids if one not in self._purged}

    @contextlib.contextmanager
    def _folder(self) -> Iterator[Path]:
        # Windows deletes no mapped pack. What stays goes with the scratch folder.
        with tempfile.TemporaryDirectory(dir=self._scratch, ignore_cleanup_errors=True) as folder:
            yield Path(folder)


def _key(log: ArchivedLog, source: Source) -> tuple[int, bytes, int, int]:
    return log.group, source.pack.digest, source.timeline, source.segment


def _unreachable(
    rebuilt: RebuiltState, repository_id: str, sources: list[Source], folder: Path
) -> str:
    """Names an object that a ref reaches and the packs lack; empty if there is none."""
    state, key = rebuilt.state, (repository_id,)
    query = "SELECT object_format, detached_head FROM repositories WHERE repository_id = ?"
    number, detached = state.execute(query, key).fetchone()
    tips = [oid for (oid,) in state.execute("SELECT oid FROM refs WHERE repository_id = ?", key)]
    kind, digests = ObjectFormat.from_number(number), (one.pack.digest for one in sources)
    try:
        paths = {digest: fetched_paths(folder, digest) for digest in digests}
        packs = PackSet(
            [PackFile(pack, index, d, kind) for d, (pack, index) in paths.items()], kind
        )
        retained_objects(packs, filter(None, [detached, *tips]), (), PackSet((), kind))
    except (CorruptPack, DamagedPack) as fault:
        return fault.message
    return ""


def _is_record(name: str) -> bool:
    """Returns whether a listed name is that of a record or a mark, and not of a stray file."""
    marked = name.removeprefix(f"{MARKS}/")
    return bool(COPY.fullmatch(marked) or _RECORD_END.fullmatch(name.rpartition("/")[2]))
