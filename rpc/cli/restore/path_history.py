"""Follows a path through time: to find a revision, or to explain why a path was free."""

from __future__ import annotations

from collections.abc import Iterator

from quorepo.cluster.backup.archive.archived_log import Hole
from quorepo.cluster.backup.archive.replay import LATEST, Moment, Rebuilt, time_text
from quorepo.cluster.state.commands import DIRECTORY_GROUP, decode_command
from quorepo.cluster.state.machine_repositories import Repository, load
from quorepo.cluster.state.recovery_schema import FIRST_TIMELINE, has_recovery_tables
from quorepo.rpc.cli.restore.past import Former, Past
from quorepo.storage.errors import NotFound, Rejected
from quorepo.types import Revision

_IF_RECENT = "if it is recent, run quorepo backup now"


def before_revision(latest: Past, path: str, revision: Revision) -> Former:
    """The repository just before the change that made the revision."""
    query = "SELECT log_index, time_ms FROM transactions WHERE repository_id = ? AND counter = ?"
    found = [
        (group, row.repository_id, index, time_ms)
        for group, row in _holders(latest, path)
        for index, time_ms in group.state.execute(query, (row.repository_id, revision.counter))
    ]
    if not found:
        for group in latest.all_groups():
            latest.whole_group(group.log.group)
        raise NotFound(
            f"the archive has no revision {revision} of {path!r}",
            next_step=f"give a time instead; {_IF_RECENT}",
        )
    if len(found) > 1:
        raise Rejected(
            f"{len(found)} repositories had the path {path!r} and a revision {revision}",
            next_step="give " + " or ".join(f"--at {time_text(ms - 1)}" for *_, ms in found),
        )
    group, repository_id, index, time_ms = found[0]
    timeline = _timeline_of(group, index)
    group = latest.at(Moment(index=index - 1), timeline).whole_group(group.log.group)
    row = load(group.state, repository_id)
    if row is None or row.deleted_ms is not None:
        raise NotFound(
            f"{path!r} did not exist before revision {revision}", next_step="give a later revision"
        )
    return Former(path, row, group, latest.at(Moment(time_ms), timeline).group(DIRECTORY_GROUP))


def _timeline_of(group: Rebuilt, index: int) -> int:
    """The timeline whose log has the entry; a state also has the history of earlier timelines."""
    if not has_recovery_tables(group.state):
        return FIRST_TIMELINE
    query = "SELECT max(number) FROM timelines WHERE log_index < ?"
    return group.state.execute(query, (index,)).fetchone()[0] or FIRST_TIMELINE


def absence(past: Past, path: str) -> NotFound:
    """The error for a path without a repository: it says when there was one, or its name then."""
    latest, facts = past.at(LATEST), []
    step = f"check the path and --timeline; {_IF_RECENT}"
    for _, row in _holders(latest, path):
        name, _ = _named(past, row)
        if row.deleted_ms is not None and row.deleted_ms <= past.moment.time_ms:
            facts.append(f"it was deleted at {time_text(row.deleted_ms)}")
            step = f"give --at {time_text(row.deleted_ms - 1)}"
        elif name and name != path:
            facts.append(f"it was called {name!r} then")
            step = f"give --repository {name}"
        else:
            since_ms = max(row.created_ms, _named(latest, row)[1])
            until = f" until {time_text(row.deleted_ms)}" if row.deleted_ms else ""
            facts.append(f"it existed from {time_text(since_ms)}{until}")
            step = "give such a time with --at"
    when = "its latest moment" if past is latest else time_text(past.moment.time_ms)
    return NotFound(
        "; ".join([f"the archive has no repository {path!r} at {when}", *facts]), next_step=step
    )


def _named(past: Past, row: Repository) -> tuple[str, int]:
    """The repository's path, and the time of its creation or undeletion in the directory."""
    query = "SELECT path, created_ms FROM paths WHERE repository_id = ?"
    found = past.group(DIRECTORY_GROUP).state.execute(query, (row.repository_id,)).fetchone()
    return found or ("", 0)


def _holders(latest: Past, path: str) -> list[tuple[Rebuilt, Repository]]:
    """The repositories whose last path this is, or else those that left it; the oldest first."""
    groups = latest.all_groups()
    query = (
        "SELECT repository_id FROM paths WHERE path = :path"
        " UNION SELECT repository_id FROM repositories WHERE deleted_path = :path"
    )
    ids = {one for group in groups for (one,) in group.state.execute(query, {"path": path})}
    ids = ids or set(_renamed_from(latest.group(DIRECTORY_GROUP), path))
    found = [(group, row) for group in groups for one in ids if (row := load(group.state, one))]
    return sorted(found, key=lambda holder: holder[1].created_ms)


def _renamed_from(directory: Rebuilt, path: str) -> Iterator[str]:
    """Reads the whole log, because a state keeps no old names."""
    for segment in directory.log.walk(0):
        for entry in () if isinstance(segment, Hole) else segment.entries:
            if entry.kind == "command":
                rename = decode_command(entry.data).rename_path
                if rename.path == path:
                    yield rename.repository_id
