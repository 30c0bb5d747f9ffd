"""Finds the repositories that the options of a restore name."""

from __future__ import annotations

import dataclasses
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path

from quorepo.cluster.backup.archive.replay import LATEST, Moment, refuse_too_old, timeline_at
from quorepo.cluster.backup.archive.timelines import timeline_numbers
from quorepo.cluster.backup.archive.vault import Archive
from quorepo.cluster.state.path_schema import is_temporary
from quorepo.rpc.cli.restore.past import Former, Past
from quorepo.rpc.cli.restore.path_history import absence, before_revision
from quorepo.storage.errors import InvalidArgument, NotFound
from quorepo.storage.names import normalize_path
from quorepo.types import Revision

_CLOCK_SKEW = timedelta(seconds=5)


@dataclasses.dataclass(slots=True)
class Wanted:
    """Raises InvalidArgument for options that cannot work."""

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

    def destination(self, former: Former) -> str | None:
        """None: its own path."""
        if self.new_path is None:
            return None
        return normalize_path(self.new_path + f"{former.path}/".removeprefix(self.path))

    def find(self, archive: Archive, scratch: Path, stack: ExitStack) -> list[Former]:
        """At least one repository. They are readable until `stack` closes."""
        moment = Moment.at(self.at) if isinstance(self.at, datetime) else LATEST
        timeline = timeline_at(archive, moment) if self.timeline is None else self.timeline
        if timeline not in timeline_numbers(archive):
            raise NotFound(
                f"the archive has no timeline {timeline}", next_step="quorepo backup list"
            )
        refuse_too_old(archive, timeline, moment)
        past = Past(archive, timeline, moment, scratch, stack)
        if isinstance(self.at, Revision):
            return [before_revision(past, self.path, self.at)]
        # Log time follows the leader's clock, which may be ahead of this machine's.
        is_ahead = self.at is not None and self.at > datetime.now(UTC) + _CLOCK_SKEW
        if is_ahead and all(group.known_until_ms is not None for group in past.all_groups()):
            raise InvalidArgument("that time is in the future", next_step="check the time zone")
        if self.is_below:
            return self._below(past)
        if found := past.repositories(self.path):
            return found
        raise absence(past, self.path)

    def _below(self, past: Past) -> list[Former]:
        found = past.repositories(self.path, is_prefix=True)
        # With a destination inside the folder, a repeat must not copy the first run's copies.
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
