"""Finds the repositories that the options of a restore name.

Follows a path through time to find a revision, or to explain why the path was free.
"""

import dataclasses
import shlex
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.archived_log import Hole
from quorepo.cluster.backup.archive.replay import (
    LATEST,
    Moment,
    RebuiltState,
    apply_members,
    refuse_too_old,
    time_text,
    timeline_at,
)
from quorepo.cluster.backup.archive.timelines import timeline_numbers
from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.machine.commands import decode_command
from quorepo.cluster.state.machine.repositories import load
from quorepo.cluster.state.machine.repository_row import Repository
from quorepo.cluster.state.machine.schema.paths import is_temporary
from quorepo.cluster.state.machine.schema.recovery import FIRST_TIMELINE
from quorepo.rpc.cli.restore.archived_state import ArchivedRepository, ArchivedState
from quorepo.storage.errors import InvalidArgument, NotFound, Rejected
from quorepo.storage.names import normalize_path
from quorepo.types import Revision

_CLOCK_SKEW = timedelta(seconds=5)
_IF_RECENT = "if it is recent, run quorepo backup now"


@dataclasses.dataclass(slots=True)
class Selection:
    """Selects the archived repositories to restore, by path and point in time.

    Raises InvalidArgument for options that cannot work.
    """

    path: str  # with `is_below` it becomes a prefix, as `new_path` does
    new_path: str | None
    is_below: bool
    at: datetime | Revision | None
    timeline: int | None

    def __post_init__(self) -> None:
        normal = _prefix if self.is_below else normalize_path
        self.path = normal(self.path)
        self.new_path = None if self.new_path is None else normal(self.new_path)
        if isinstance(self.at, Revision):
            if self.is_below:
                raise InvalidArgument("a revision belongs to one repository; give --below a time")
            if self.timeline not in (None, self.at.incarnation):
                raise InvalidArgument(f"revision {self.at} is not in timeline {self.timeline}")
            self.timeline = self.at.incarnation

    def destination(self, former: ArchivedRepository) -> str | None:
        """Returns the new path of a restored repository; None if it keeps its own."""
        if self.new_path is None:
            return None
        return normalize_path(self.new_path + f"{former.path}/".removeprefix(self.path))

    def find(self, archive: Archive, scratch: Path, stack: ExitStack) -> list[ArchivedRepository]:
        """Returns the archived repositories that the restore's options select, at least one.

        They are readable until `stack` closes.
        """
        moment = Moment.at(self.at) if isinstance(self.at, datetime) else LATEST
        timeline = timeline_at(archive, moment) if self.timeline is None else self.timeline
        if timeline not in timeline_numbers(archive):
            raise NotFound(
                f"the archive has no timeline {timeline}", next_step="quorepo backup list"
            )
        refuse_too_old(archive, timeline, moment)
        archived = ArchivedState(archive, timeline, moment, scratch, stack)
        if isinstance(self.at, Revision):
            return [before_revision(archived, self.path, self.at)]
        # Log time follows the leader's clock, which may be ahead of this machine's.
        is_ahead = self.at is not None and self.at > datetime.now(UTC) + _CLOCK_SKEW
        if is_ahead and all(group.known_until_ms is not None for group in archived.all_groups()):
            raise InvalidArgument("that time is in the future", next_step="check the time zone")
        if self.is_below:
            return self._below(archived)
        if found := archived.repositories(self.path):
            return found
        raise not_found_error(archived, self.path)

    def latest(self, archive: Archive, scratch: Path, stack: ExitStack) -> ArchivedState | None:
        """Returns the cluster's newest state in the backup if the user restores from a chosen time
        or timeline; otherwise None, because the restore itself reads the newest state.
        """
        if self.at is None and self.timeline is None:
            return None
        return ArchivedState(archive, timeline_at(archive, LATEST), LATEST, scratch, stack)

    def _below(self, archived: ArchivedState) -> list[ArchivedRepository]:
        found = archived.repositories(self.path, is_prefix=True)
        # With a destination inside the folder, a retry must not copy the first run's copies.
        copies = {self.destination(one) for one in found if self.new_path != self.path}
        is_inside = (self.new_path or "").startswith(self.path)
        found = [
            one
            for one in found
            if not (is_temporary(one.path) or (is_inside and one.path in copies))
        ]
        if not found:
            raise NotFound(
                f"the archive has no repository below {self.path or '/'!r} at that moment",
                next_step="check the path, or give another time with --at",
            )
        return found


def _prefix(folder: str) -> str:
    return "" if folder == "/" else f"{normalize_path(folder)}/"


def before_revision(latest: ArchivedState, path: str, revision: Revision) -> ArchivedRepository:
    """Returns the archived repository as it was just before the change that made `revision`."""
    query = "SELECT log_index, time_ms FROM transactions WHERE repository_id = ? AND counter = ?"
    found = [
        (group, row.repository_id, index, time_ms)
        for group, row in _holders(latest, path)
        for index, time_ms in group.state.execute(query, (row.repository_id, revision.counter))
    ]
    if not found:
        for group in latest.all_groups():
            latest.complete_group(group.log.group)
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
    group = latest.at(Moment(index=index - 1), timeline).complete_group(group.log.group)

    def is_reached() -> bool:
        now = load(group.state, repository_id)
        return (now.counter if now else 0) >= revision.counter - 1

    if not is_reached():  # earlier changes share the revision's log entry
        apply_members(group, is_reached)
    row = load(group.state, repository_id)
    if row is None or row.deleted_ms is not None:
        raise NotFound(
            f"{path!r} did not exist before revision {revision}", next_step="give a later revision"
        )
    return ArchivedRepository(
        path, row, group, latest.at(Moment(time_ms), timeline).group(GROUP_DIRECTORY)
    )


def _timeline_of(group: RebuiltState, index: int) -> int:
    """The timeline whose log has the entry; a state also has the history of earlier timelines."""
    query = "SELECT max(number) FROM timelines WHERE log_index < ?"
    return group.state.execute(query, (index,)).fetchone()[0] or FIRST_TIMELINE


def not_found_error(archived: ArchivedState, path: str) -> NotFound:
    """Builds the error for a repository that the archive lacks at the chosen time.

    It says when the repository existed, or what it was called then.
    """
    latest, facts = archived.at(LATEST), []
    step = f"check the path and --timeline; {_IF_RECENT}"
    for _, row in _holders(latest, path):
        name, _ = _named(archived, row)
        if row.deleted_ms is not None and row.deleted_ms <= archived.moment.time_ms:
            facts.append(f"it was deleted at {time_text(row.deleted_ms)}")
            step = f"give --at {time_text(row.deleted_ms - 1)}"
        elif name and name != path:
            facts.append(f"it was called {name!r} then")
            step = f"give --repository {shlex.quote(name)}"
            if row.deleted_ms is None and _named(latest, row)[0] == path:
                step += f" --as {shlex.quote(path)} to roll back the renamed one"
                step += ", or --as a free path for a copy"
        else:
            since_ms = max(row.created_ms, _named(latest, row)[1])
            until = f" until {time_text(row.deleted_ms)}" if row.deleted_ms else ""
            facts.append(f"it existed from {time_text(since_ms)}{until}")
            step = "give such a time with --at"
    when = "its latest moment" if archived is latest else time_text(archived.moment.time_ms)
    return NotFound(
        "; ".join([f"the archive has no repository {path!r} at {when}", *facts]), next_step=step
    )


def _named(archived: ArchivedState, row: Repository) -> tuple[str, int]:
    """The repository's path, and the time of its creation or undeletion in the directory."""
    query = "SELECT path, created_ms FROM paths WHERE repository_id = ?"
    found = archived.group(GROUP_DIRECTORY).state.execute(query, (row.repository_id,)).fetchone()
    return found or ("", 0)


def _holders(latest: ArchivedState, path: str) -> list[tuple[RebuiltState, Repository]]:
    """Returns the repositories last at this path, or else those renamed from it; oldest first."""
    groups = latest.all_groups()
    query = (
        "SELECT repository_id FROM paths WHERE path = :path"
        " UNION SELECT repository_id FROM repositories WHERE deleted_path = :path"
    )
    ids = {one for group in groups for (one,) in group.state.execute(query, {"path": path})}
    ids = ids or set(_renamed_from(latest.group(GROUP_DIRECTORY), path))
    found = [(group, row) for group in groups for one in ids if (row := load(group.state, one))]
    return sorted(found, key=lambda holder: holder[1].created_ms)


def _renamed_from(directory: RebuiltState, path: str) -> Iterator[str]:
    """Yields the ids of repositories renamed from `path`.

    Reads the whole log, because a state keeps no old names.
    """
    for segment in directory.log.walk(0):
        for entry in () if isinstance(segment, Hole) else segment.entries:
            if entry.kind == "command":
                rename = decode_command(entry.data).rename_path
                if rename.path == path:
                    yield rename.repository_id
