"""Lists and creates an archive's timelines: the histories that each restore, recovery or takeover
begins.

Only one cluster can create a timeline, and that supersedes all timelines before it.
"""

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.faults import ArchiveDamaged, ArchiveUnusable
from quorepo.internal.v1 import archive_pb2


def timeline_name(number: int) -> str:
    """Returns the object name of a timeline's record in the archive."""
    return f"timelines/{number}"


def read_timeline(archive: Archive, number: int) -> archive_pb2.Timeline | None:
    """Reads the record of timeline `number` from the archive; None if it does not exist."""
    return archive.record(timeline_name(number), archive_pb2.Timeline)


def owner_of(archive: Archive, timeline: int) -> str | None:
    """Returns the id of the timeline's cluster; None if its record is lost or damaged."""
    try:
        record = read_timeline(archive, timeline)
    except ArchiveDamaged:
        return None
    return record.cluster_id if record else None


def timeline_numbers(archive: Archive) -> list[int]:
    """Returns all timelines, oldest first; also those that have a log but lost their record."""
    names = [one.name.rpartition("/")[2] for one in archive.bucket.listing("timelines")]
    numbers = {int(name) for name in (*names, *archive.bucket.folders("log")) if name.isdecimal()}
    # The listing may be out of date.
    while archive.bucket.exists(timeline_name(following := max(numbers, default=0) + 1)):
        numbers.add(following)
    return sorted(numbers)


def groups_of(archive: Archive, number: int) -> list[int]:
    """Returns the numbers of the Raft groups that a timeline's record names, or that have an
    archived log in that timeline.
    """
    groups = {int(name) for name in archive.bucket.folders(f"log/{number}") if name.isdecimal()}
    try:
        record = read_timeline(archive, number)
    except ArchiveDamaged:
        record = None  # the logs are enough for a restore
    return sorted(groups.union(record.groups if record else ()))


def claim(archive: Archive, timeline: archive_pb2.Timeline) -> None:
    """Creates the timeline's record in the archive; idempotent for the same cluster.

    Raises ArchiveUnusable if another cluster has created it.
    """
    archive.bucket.check_conditional_writes()
    archive.refuse_tier()
    if archive.create(timeline_name(timeline.number), timeline.SerializeToString()):
        return
    found = read_timeline(archive, timeline.number) or archive_pb2.Timeline()
    if found.cluster_id != timeline.cluster_id:
        raise ArchiveUnusable(
            f"timeline {timeline.number} of {archive.bucket.url.location} belongs to cluster "
            f"{found.cluster_id}",
            next_step="give each cluster a backup.url of its own",
        )
