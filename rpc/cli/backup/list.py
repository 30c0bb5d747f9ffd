"""`quorepo backup list`: shows the times and the repositories that can be restored."""

from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from quorepo.rpc.cli.backup.archive_options import ArchiveOptions, backup_options
from quorepo.rpc.cli.common.failures import ReadCommand
from quorepo.rpc.cli.common.moments import PointInTime, moment_line
from quorepo.rpc.cli.common.options import Settings
from quorepo.rpc.cli.common.output import emit, note, print_table, say

if TYPE_CHECKING:
    from quorepo.cluster.backup.archive.maintenance.overview import TimelineView


@click.command("list", cls=ReadCommand)
@click.option("--repositories", is_flag=True, help="List the repositories' paths instead.")
@click.option(
    "--at", type=PointInTime(), help="With --repositories: at this time, such as '2h ago'."
)
@backup_options
def command(
    source: ArchiveOptions, settings: Settings, repositories: bool, at: datetime | None
) -> None:
    """Shows the archive's timelines, restorable time ranges, gaps, bases and size.

    It relies on the archived log; only quorepo backup verify reads packs. Without --from and
    --config it asks the cluster where the archive is.

    \b
    Examples:
      quorepo backup list
      quorepo backup list --from file:///mnt/backup --repositories --at yesterday
    """
    from quorepo.cluster.backup.archive.maintenance.overview import overview

    if repositories:
        _list_repositories(source, at, settings.output)
        return
    if at is not None:
        raise click.UsageError("--at needs --repositories.")
    with source.opened() as archive:
        found = overview(archive)
    document = {
        "url": source.url,
        "size_bytes": found.size_bytes,
        "objects": found.objects,
        "marked": found.marked,
        "timelines": list(map(_timeline, found.timelines)),
    }
    emit(document, settings.output, lambda: _print(document))


def _list_repositories(source: ArchiveOptions, at: datetime | None, output: str) -> None:
    from quorepo.cluster.backup.archive.maintenance.overview import paths_at
    from quorepo.cluster.backup.archive.replay import LATEST, Moment

    moment = LATEST if at is None else Moment.at(at)
    with source.opened() as archive, source.scratch() as scratch:
        paths, missing = paths_at(archive, moment, scratch)
    if missing:
        note(f"warning: the list shows an earlier time, because {missing}")
    document = [{"path": path, "repository_id": found} for path, found in paths.items()]
    title = moment_line(at) if at else ""
    emit(document, output, lambda: print_table(title, ("path", "id"), list(paths.items())))


def _timeline(view: TimelineView) -> dict[str, Any]:
    from quorepo.cluster.backup.archive.replay import time_text

    return {
        "number": view.record.number,
        "cluster_id": view.record.cluster_id,
        "cause": view.record.cause,
        "restorable": [{"from": time_text(a), "until": time_text(b)} for a, b in view.spans],
        "gaps": view.gaps,
        "bases": [
            {"group": group, "index": stamp.log_index, "time": time_text(stamp.made_ms)}
            for group, stamp in view.bases
        ],
    }


def _print(document: dict[str, Any]) -> None:
    say("{url}: {size_bytes:,} bytes in {objects:,} objects, {marked:,} marked".format(**document))
    for timeline in document["timelines"]:
        origin = " ({cause}, cluster {cluster_id})" if timeline["cause"] else ""
        say(("timeline {number}" + origin).format(**timeline))
        for span in timeline["restorable"]:
            say(f"  can be restored from {span['from']} until {span['until']}")
        if not timeline["restorable"]:
            say("  no moment can be restored")
        for gap in timeline["gaps"]:
            say(f"  gap: {gap}")
        for group in sorted({base["group"] for base in timeline["bases"]}):
            times = [base["time"] for base in timeline["bases"] if base["group"] == group]
            say(f"  bases of group {group}: {len(times)}, the newest made at {times[-1]}")
