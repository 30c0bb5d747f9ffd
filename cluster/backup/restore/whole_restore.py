"""Restores a whole cluster from its backup: rebuilds the states, asks for confirmation, downloads
the packs, creates a new timeline, and installs the result.

A claim that supersedes the old cluster comes only after every pack is on this disk or in the tier.
The plan is then made again, because the old cluster may have archived more until it was fenced.
"""

import contextlib
import dataclasses
import functools
import math
import os
import shutil
import sqlite3
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from quorepo.cluster.backup.archive.archive import parallel_map
from quorepo.cluster.backup.archive.bases import ArchiveListing
from quorepo.cluster.backup.archive.blob_copies import Blob
from quorepo.cluster.backup.archive.replay import LATEST, Moment, time_text
from quorepo.cluster.backup.archive.store_url import StoreUrl
from quorepo.cluster.backup.archive.unpacking import disk_bytes, fetch_packs, fetched_paths
from quorepo.cluster.backup.fence_record import FenceRecord
from quorepo.cluster.backup.restore.former_safeguards import laxer_settings, refuse_laxer
from quorepo.cluster.backup.restore.installing import install_packs, install_state
from quorepo.cluster.backup.restore.own_archive import OwnArchive
from quorepo.cluster.backup.restore.own_tier import OwnTier, TierSettings
from quorepo.cluster.backup.restore.restore_plan import RestorePlan, RestoreSource, planned
from quorepo.cluster.backup.restore.smallest_packs import merge_smallest_packs
from quorepo.cluster.backup.restore.target_disk import Attempt, TargetDisk
from quorepo.internal.v1.archive_pb2 import Safeguards
from quorepo.storage.disk.disk_error import refuse_failed_disk
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.presence import exists, matching
from quorepo.storage.errors import FatalError, OutcomeUnknown, QuorepoError, Rejected
from quorepo.storage.failpoints import failpoint
from quorepo.storage.limits import StorageLimits

Report = dict[str, Any]  # as `-o json` prints it
Advance = Callable[[str, int, int], None]  # phase, done, total

_NO_MOMENT = "quorepo backup list shows other values for --at and --timeline"
_BLOCK_BYTES = 4096
_BLOCKS_PER_REPOSITORY = 9

_SAMPLE_OBJECTS = 32  # as many as a restore reads in parallel
_WRITTEN_BYTES_PER_S = 200e6  # hashed, written and synced; a dry run does not try the disk
_PACKS_PER_S = 1000


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RestoreSettings:
    """All arguments of a whole-cluster restore."""

    wanted: RestoreSource
    asked: str  # source, moment and timeline as typed: `10m ago` keeps its first meaning
    disk: TargetDisk
    backup_url: str
    backup_key_file: Path | None
    allow_unencrypted: bool
    tier: TierSettings | None
    lease_s: float
    limits: StorageLimits
    reserve_bytes: int
    safeguards: Safeguards
    allow_partial: bool
    allow_unread_revocations: bool
    allow_laxer_settings: bool
    say: Callable[[str], None]


def dry_run(settings: RestoreSettings, folder: Path) -> Report:
    """Returns the report of what a restore would bring back, with all refs.

    Writes only into the scratch `folder`.
    """
    with settings.disk.locked(create=False):
        started, run = time.monotonic(), _Run(settings, may_write=False)
        with planned(run.wanted, run.attempt.number, folder) as plan:
            planning_s = (time.monotonic() - started) * (2 if run.own_archive.supersedes else 1)
            needed_bytes = run.report(plan)["needed_bytes"]
            if tier := run.tier_of(plan):  # these files only pass through the disk
                plan.fetch_from_archive(tier.lacking(plan))
            run.lost = absent_packs(plan, folder)
            report = run.report(plan) | {"dry_run": True, "cluster_id": None, "refs": _refs(plan)}
            report["needed_bytes"] = needed_bytes + sum(
                f.stat().st_size for f in matching(folder, "*/*")
            )
            return report | {"estimated_s": math.ceil(planning_s + fetch_seconds(plan))}


def restore(
    settings: RestoreSettings, consent: Callable[[Report], None], advance: Advance
) -> Report:
    """Restores a whole cluster from the archive into the data directory.

    `consent` gets the plan's report, and raises to refuse it.
    """
    disk = settings.disk
    with disk.locked(create=True), contextlib.ExitStack() as stack:
        refuse_failed_disk(disk.data_dir)
        run = _Run(settings, may_write=True)
        stack.callback(disk.drop_unused_scratch)
        if run.attempt.report is None:
            run.attempt.report = run.fill(consent, advance)
        if run.own_archive.supersedes:
            stack.enter_context(_after_superseding())
        disk.finish(run.attempt)
        return run.attempt.report


def check_restorable(settings: RestoreSettings, report: Report) -> None:
    """Raises Rejected if the archive lacks something or is too new, the configuration is laxer
    than the old cluster's or lacks its encryption, or the disk lacks space."""
    if not report["whole"] and not settings.allow_partial:
        lines = [*report["missing"], *(f"{p}: {why}" for p, why in report["damaged"].items())]
        last = report["last_whole_moment"]
        other = f"--at {last} is the last moment before this damage" if last else _NO_MOMENT
        raise Rejected(
            "\n  ".join(["the archive cannot give a whole restore:", *lines]),
            next_step=f"{other}; --allow-partial restores what is available",
        )
    if report["unread_revocations"] and not settings.allow_unread_revocations:
        what = "a newer release wrote these later changes, so what they revoked would work again:"
        raise Rejected(
            "\n  ".join([what, *report["unread_revocations"]]),
            next_step="restore with the newer release; or add --allow-unread-revocations, and "
            "repeat the revocations before clients reach the cluster",
        )
    if not settings.allow_laxer_settings:
        refuse_laxer(report["laxer_settings"])
    is_unencrypted = settings.backup_url and not settings.backup_key_file
    if is_unencrypted and settings.wanted.archive.sealer.key_id and not settings.allow_unencrypted:
        raise Rejected(
            "the archive to restore from is encrypted, and this configuration's backup has no key",
            next_step="set backup.key_file, or else backup.allow_unencrypted = true",
        )
    if report["needed_bytes"] + settings.reserve_bytes > report["free_bytes"]:
        raise Rejected(
            f"the restore needs {report['needed_bytes']:,} bytes beside storage.reserve_bytes "
            f"({settings.reserve_bytes:,}), and {settings.disk.data_dir} "
            f"has {report['free_bytes']:,}",
            next_step="free disk space, and run this again",
        )


@contextlib.contextmanager
def _after_superseding() -> Iterator[None]:
    """Turns failures into OutcomeUnknown, because the old cluster is already superseded."""
    try:
        yield
    except (QuorepoError, FatalError, OSError, sqlite3.Error) as error:
        step = error.next_step if isinstance(error, QuorepoError) else ""
        raise OutcomeUnknown(
            "the old cluster is superseded, but the restore is not complete: "
            + str(error).removesuffix(f"; {step}"),
            next_step=step or "remove the cause and run this again",
        ) from error


class _Run:
    def __init__(self, settings: RestoreSettings, *, may_write: bool) -> None:
        self._settings, wanted, disk = settings, settings.wanted, settings.disk
        attempt = disk.attempt(settings.asked)
        if attempt is None:
            disk.refuse_data(wanted.groups, may_write=may_write)
        clusters = attempt.clusters if attempt else list(filter(None, [disk.cluster_id()]))
        self.own_archive = OwnArchive(
            wanted.archive,
            settings.backup_url,
            settings.backup_key_file,
            settings.lease_s,
            clusters,
        )
        if attempt is None or attempt.asked != settings.asked:
            number, cluster_id = self.own_archive.next_number, str(uuid.uuid4())
            attempt = Attempt(
                settings.asked, wanted.moment.time_ms, number, [*clusters, cluster_id]
            )
        if not settings.backup_url:  # nothing is claimed, and the source may have a new timeline
            attempt.number = self.own_archive.next_number
        self.attempt = attempt
        self._tier = (
            OwnTier(settings.tier, wanted.archive, attempt.clusters) if settings.tier else None
        )
        self.wanted = dataclasses.replace(
            wanted, moment=Moment(attempt.at_ms), keeps_stored=bool(settings.tier)
        )
        self.lost: dict[bytes, str] = {}
        self._fetched: set[tuple[int, bytes]] = set()

    def fill(self, consent: Callable[[Report], None], advance: Advance) -> Report:
        disk, number, cluster_id = (
            self._settings.disk,
            self.attempt.number,
            self.attempt.clusters[-1],
        )
        with contextlib.ExitStack() as stack:
            plan = stack.enter_context(planned(self.wanted, number, disk.scratch))
            check_restorable(self._settings, report := self.report(plan))
            consent(report)
            disk.save(self.attempt)
            self._fetch(plan, advance)
            failpoint("restore.before_claim")
            self.own_archive.claim(plan, number, cluster_id, self._settings.say)
            if self.own_archive.supersedes:
                stack.close()
                stack.enter_context(_after_superseding())
                plan = stack.enter_context(planned(self.wanted, number, disk.scratch))
                self._fetch(plan, advance)
            sizes = {key: report[key] for key in ("needed_bytes", "free_bytes")}
            report = self.report(plan) | sizes
            self._install(plan, cluster_id)
            self.own_archive.refuse_later_timeline(number)
            return report

    def tier_of(self, plan: RestorePlan) -> OwnTier | None:
        """Returns the tier that the restored cluster will use, or None. Raises Rejected."""
        return self._tier if self._tier and self._tier.is_used_by(plan) else None

    def _scratch(self, group: int) -> GroupLayout:
        return GroupLayout(self._settings.disk.scratch, group)

    def _fetch(self, plan: RestorePlan, advance: Advance) -> None:
        self.lost = {}
        if tier := self.tier_of(plan):
            folder, copied = (
                self._settings.disk.scratch / "tier",
                functools.partial(advance, "storing"),
            )
            plan.fetch_from_archive(tier.fill(plan, self.own_archive.opened(), folder, copied))
        for group, all_sources in plan.sources.items():
            sources = [one for one in all_sources if (group, one.pack.digest) not in self._fetched]
            folder = self._scratch(group).quarantine
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            done, total = 0, sum(one.pack.pack_bytes for one in sources)
            for source, fault in fetch_packs(plan.groups[group].log, sources, folder):
                if fault:
                    self.lost[source.pack.digest] = fault
                else:
                    self._fetched.add((group, source.pack.digest))
                done += source.pack.pack_bytes
                advance("fetching packs", done, total)
                failpoint("restore.after_pack")
        check_restorable(self._settings, self.report(plan))

    def _install(self, plan: RestorePlan, cluster_id: str) -> None:
        disk = self._settings.disk
        founding = disk.bootstrap(cluster_id)
        is_encrypted = bool(self.wanted.archive.sealer.key_id)
        url = self._settings.backup_url
        location = url and StoreUrl.parse(url).location
        FenceRecord(cluster_id, location, is_encrypted=is_encrypted).save(disk.data_dir)
        for group, rebuilt in plan.groups.items():
            absent = {*self.lost, *plan.stored[group]}
            merge_smallest_packs(rebuilt.state, self._scratch(group), self._settings.limits, absent)
        if (tier := self.tier_of(plan)) and tier.tier_id:
            tier.refuse_forgotten()
            plan.enable_tier(tier.tier_id)
        for group, rebuilt in plan.groups.items():
            plan.draft.configure(group, founding)
            fetched = self._scratch(group).quarantine
            install_packs(disk.data_dir, rebuilt, fetched, self.lost, plan.stored[group])
            install_state(disk.data_dir, rebuilt)

    def report(self, plan: RestorePlan) -> Report:
        data_dir, directory = self._settings.disk.data_dir, plan.draft.directory
        is_whole = not plan.missing and not self.lost
        (repositories,) = directory.execute("SELECT count(*) FROM paths").fetchone()
        existing = next(path for path in (data_dir, *data_dir.parents) if exists(path))
        return {
            "dry_run": False,
            "cluster_id": self.attempt.clusters[-1],
            "at": None if self.wanted.moment == LATEST else time_text(self.attempt.at_ms),
            "timeline": plan.timeline,
            "new_timeline": self.attempt.number,
            "supersedes": self.own_archive.supersedes or None,
            "repositories": repositories,
            "users": directory.execute("SELECT count(*) FROM users").fetchone()[0],
            "voters": plan.voters,
            "whole": is_whole,
            "missing": plan.missing,
            "damaged": plan.damaged(self.lost),
            "last_whole_moment": None if is_whole else _time(plan.last_restorable_ms(self.lost)),
            "known_until": _time(plan.known_until_ms),
            "revocations_known_until": _time(plan.revocations_known_until_ms),
            "revoked": plan.revoked,
            "restricted": [one._asdict() for one in plan.restricted],
            "lost_rules": plan.lost_rules,
            "unread_revocations": plan.unread,
            "laxer_settings": laxer_settings(self._settings.safeguards, plan.safeguards),
            "purged": plan.purged,
            "mended": [one._asdict() for one in plan.repaired],
            "notes": [*plan.notes, *self._tier_notes(plan)],
            "needed_bytes": self._unfetched_bytes(plan)
            + repositories * _BLOCKS_PER_REPOSITORY * _BLOCK_BYTES,
            "free_bytes": shutil.disk_usage(existing).free,
        }

    def _tier_notes(self, plan: RestorePlan) -> list[str]:
        if (tier := self.tier_of(plan)) is None:
            whole = (
                "the cluster had a tier, and this node has no tier.url: all files go to its disk"
            )
            return [whole] if plan.tier_id else []
        if tier.is_new:
            return [f"{tier.location} was empty: it becomes a new tier, filled from the archive"]
        return [
            f"stored files stay in the tier {tier.location}; quorepo tier expire waits until the "
            "old cluster is forgotten"
        ]

    def _unfetched_bytes(self, plan: RestorePlan) -> int:
        # A stored file may have to pass through this disk.
        stored = (source for group in plan.stored.values() for source in group.values())
        total = max(map(disk_bytes, stored), default=0)
        for group, sources in plan.sources.items():
            folder = self._scratch(group).quarantine
            present = set(os.listdir(folder)) if exists(folder) else ()
            total += sum(
                disk_bytes(source)
                for source in sources
                if fetched_paths(folder, source.pack.digest)[0].name not in present
            )
        return total


def _time(time_ms: int | None) -> str | None:
    return None if time_ms is None else time_text(time_ms)


def _refs(plan: RestorePlan) -> dict[str, dict[str, str]]:
    paths = plan.draft.directory.execute(
        "SELECT path, repository_id, group_id FROM paths ORDER BY 1"
    )
    query = "SELECT name, oid FROM refs WHERE repository_id = ? ORDER BY name"
    return {
        path: {
            name.decode(errors="backslashreplace"): oid.hex()
            for name, oid in plan.draft.states[group].execute(query, (key,))
        }
        for path, key, group in paths
    }


def absent_packs(plan: RestorePlan, folder: Path) -> dict[bytes, str]:
    """Finds the needed packs that a restore could not get, by trying to download those missing from
    the archive's listing; returns their errors by digest.
    """
    lost = {}
    for group in plan.draft.storage:
        log = plan.groups[group].log
        listing = ArchiveListing(log)
        suspect = [source for source in plan.sources[group] if not listing.has(source)]
        for source, fault in fetch_packs(log, suspect, folder):
            for path in fetched_paths(folder, source.pack.digest):
                path.unlink(missing_ok=True)
            if fault:
                lost[source.pack.digest] = fault
    return lost


def fetch_seconds(plan: RestorePlan) -> float:
    """Estimates the restore's download time by timing a sample of the needed objects."""
    seconds = 0.0
    for group, sources in plan.sources.items():
        log, names = plan.groups[group].log, set()
        for source in sources:
            blob = Blob.of_pack(source.pack)
            seconds += blob.size_bytes / _WRITTEN_BYTES_PER_S + 1 / _PACKS_PER_S
            if source.segment:
                holder = dataclasses.replace(log, timeline=source.timeline)
                names.add(holder.segment_name(source.segment))
            else:
                names.update(blob.pieces(next(blob.copy_names())))
        if sample := sorted(names)[:: len(names) // _SAMPLE_OBJECTS + 1]:
            started = time.monotonic()
            read = sum(1 for _ in parallel_map(log.archive.bucket.get, sample))
            seconds += (time.monotonic() - started) * len(names) / read
    return seconds
