"""Removes a deleted repository's packs and LFS files from the whole archive (`backup purge`).

It first records the purge, so that no restore brings the repository back. It then marks the objects
that hold its packs, so that no writer relies on them. Last, it deletes the large packs, and
rewrites the log segments that have small ones inside.

Invariant: a pack stays while any restore of another repository needs it, such as a fork's. Each run
also covers all earlier purges, so a shared pack goes when the last fork is purged.
"""

import contextlib
import dataclasses
from pathlib import Path

from quorepo.cluster.backup.archive.archive import Archive, parallel_map
from quorepo.cluster.backup.archive.archived_log import ArchivedLog, Hole
from quorepo.cluster.backup.archive.blob_copies import LFS, PACKS, Blob
from quorepo.cluster.backup.archive.bucket import Listed
from quorepo.cluster.backup.archive.faults import ArchiveDamaged
from quorepo.cluster.backup.archive.maintenance.base_intervals import all_logs
from quorepo.cluster.backup.archive.maintenance.marked_objects import delete_pieces, listed_copies
from quorepo.cluster.backup.archive.maintenance.read_once import ReadOnce, read_once
from quorepo.cluster.backup.archive.replay import rebuild, starts, timeline_at
from quorepo.cluster.backup.archive.rivals import refuse_rivals
from quorepo.cluster.state.machine.apply import load_position
from quorepo.internal.v1 import archive_pb2, log_pb2
from quorepo.storage.errors import InvalidArgument, NotFound, Rejected


@dataclasses.dataclass(frozen=True, slots=True)
class KnownRepositories:
    """The repositories of all timelines in the backup archive: live, deleted or purged."""

    paths: dict[str, str]  # the last path of each id
    living: set[str]  # at the end of the newest timeline that can be restored
    purged: set[str]
    newest_ms: int = 0  # the log time of the last entry

    def deleted(self, name: str) -> str:
        """Returns the id of the deleted repository with this id or last path.

        Raises NotFound, Rejected if it is not deleted, and InvalidArgument if several had the path.
        """
        named = {one for one, path in self.paths.items() if name in (one, path)}
        if not named and name not in self.purged:
            raise NotFound(
                f"the archive knows no repository {name!r}",
                next_step="give its last path or its id: quorepo backup list --repositories --at "
                "TIME shows them",
            )
        deleted = (named or {name}) - (self.living - self.purged)
        if not deleted:
            raise Rejected(
                f"repository {name!r} is not deleted, as far as the archive knows",
                next_step="run quorepo repo delete, then quorepo backup now",
            )
        if len(unpurged := sorted(deleted - self.purged)) > 1:
            raise InvalidArgument(
                f"{len(unpurged)} deleted repositories had the path {name!r}",
                next_step=f"give one of their ids: {', '.join(unpurged)}",
            )
        return min(unpurged or deleted)


@dataclasses.dataclass(slots=True)
class PurgePlan:
    """The plan for erasing purged repositories from the archive: what goes, and what must stay."""

    digests: set[bytes]  # of the packs and LFS files that only purged repositories have
    copies: dict[str, list[Listed]]  # their uploads, each with its pieces; to be deleted
    segments: list[tuple[ArchivedLog, int]]  # that have such a pack inside; to be rewritten
    sharing: set[str]  # ids of the repositories that keep some of its packs
    unreadable: list[str]  # errors of damaged objects, which may hide more of its packs

    def names(self) -> set[str]:
        """Returns the names of all objects that the purge deletes or rewrites."""
        return {*self.copies, *(log.segment_name(first) for log, first in self.segments)}


def known_repositories(archive: Archive, scratch: Path) -> KnownRepositories:
    """Lists the live, deleted and purged repositories in a backup archive, by replaying its logs.

    Raises NotFound for an empty archive.
    """
    archive.refuse_tier()
    refuse_rivals(archive)
    newest = timeline_at(archive)
    paths: dict[str, str] = {}
    present: dict[int, set[str]] = {}  # by group, in the last timeline that has its state
    deleted: dict[int, set[str]] = {}
    newest_ms = 0
    for log in filter(starts, all_logs(archive)):
        try:
            rebuilt = rebuild(log, scratch)
        except ArchiveDamaged:
            if log.timeline == newest:
                raise
            continue  # `PurgePlan.unreadable` reports it
        with contextlib.closing(rebuilt):
            named = dict(rebuilt.state.execute("SELECT repository_id, path FROM paths"))
            query = "SELECT repository_id, deleted_path, deleted_ms FROM repositories"
            rows = rebuilt.state.execute(query).fetchall()
            newest_ms = max(newest_ms, load_position(rebuilt.state).log_time_ms)
        paths.update(named)
        paths.update({one: path or paths.get(one, one) for one, path, _ in rows})

        # A path counts too. If the storage group cannot be replayed, or ends before a repository's
        # creation, the missing row would otherwise pass for a deletion.
        present[log.group] = {*named, *(one for one, _, _ in rows)}
        deleted[log.group] = {one for one, _, deleted_ms in rows if deleted_ms is not None}

    living = set().union(*present.values()).difference(*deleted.values())
    return KnownRepositories(paths, living, archive.purged(), newest_ms)


def plan_purge(archive: Archive, repository_id: str, scratch: Path) -> PurgePlan:
    """Returns what a purge of the repository would remove; changes nothing."""
    with read_once(archive, scratch) as once:
        return _plan(once, repository_id)


def _plan(archive: ReadOnce, repository_id: str) -> PurgePlan:
    purged, logs = archive.purged() | {repository_id}, all_logs(archive)
    held, unreadable = archive.holdings()  # `held` has pairs of repository id and digest

    # The replay misses the packs of refused pushes, and the segments before the oldest base. So
    # read all segments, and also note which of them have a small pack inside.
    inline: dict[bytes, list[tuple[ArchivedLog, int]]] = {}
    for log in logs:
        for segment in log.walk(0):
            if isinstance(segment, Hole):
                if segment.segment and archive.bucket.exists(log.segment_name(segment.segment)):
                    unreadable.append(segment.why)
                continue
            for one in segment.packs:
                if one.repository_id in purged:
                    held.add((one.repository_id, one.pack.digest))
                if one.pack.pack:
                    inline.setdefault(one.pack.digest, []).append((log, segment.first_index))

    own = {digest for holder, digest in held if holder == repository_id}
    digests = {digest for _, digest in held} - {d for holder, d in held if holder not in purged}
    return PurgePlan(
        digests,
        _copies_of(archive, digests),
        list(dict.fromkeys(place for digest in digests for place in inline.get(digest, ()))),
        {holder for holder, digest in held if digest in own} - purged,
        unreadable,
    )


def purge(archive: Archive, repository_id: str, scratch: Path) -> PurgePlan:
    """Removes a repository's data from the archive. May be interrupted and repeated. The marks stay
    until an expiry removes them."""
    archive.note_purge(repository_id)

    # Until a pack is marked, another repository that gets the same pack may reuse the stored one.
    # So plan again after marking, until a plan has only objects that were already marked.
    marked: set[str] = set()
    with read_once(archive, scratch) as once:
        while new := (plan := _plan(once, repository_id)).names() - marked:
            list(parallel_map(lambda name: archive.mark(name, "purged"), new))
            marked |= new

    # An expiry removes an old mark once its copy is gone, although a deletion may be under way.
    list(parallel_map(lambda copy: archive.renew_mark(copy, "purged"), plan.copies))
    list(parallel_map(lambda copy: delete_pieces(archive, *copy), plan.copies.items()))
    list(parallel_map(lambda place: _rewrite(once.whole, *place, plan.digests), plan.segments))
    return plan


def _copies_of(archive: Archive, digests: set[bytes]) -> dict[str, list[Listed]]:
    """Returns the copies of these files, with their pieces. A store's listing may be outdated, so
    it also asks for each file's first copy by name."""
    blobs = {Blob.of_pack(log_pb2.PackAddition(digest=digest)).name for digest in digests}
    listed = listed_copies(archive, PACKS, LFS)
    copies = {copy: pieces for copy, pieces in listed.items() if copy.partition(".")[0] in blobs}
    unlisted = [f"{blob}.0" for blob in blobs if f"{blob}.0" not in copies]
    found = parallel_map(lambda copy: archive.bucket.exists(f"{copy}.0"), unlisted)
    return copies | {copy: [] for copy, exists in zip(unlisted, found, strict=True) if exists}


def _rewrite(archive: Archive, log: ArchivedLog, first_index: int, digests: set[bytes]) -> None:
    """Replaces a segment by one without the bytes of these packs. Its log entries stay."""
    name = log.segment_name(first_index)
    if segment := archive.record(name, archive_pb2.Segment):
        for one in segment.packs:
            if one.pack.digest in digests:
                one.pack.pack = one.pack.index = b""
        sealed = archive.sealer.seal(name, segment.SerializeToString(), compress=True)
        archive.bucket.replace(name, sealed)
