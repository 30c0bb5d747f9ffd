"""Lists a repository's reflog, newest first, and finds the updates that were forced."""

import contextlib
from collections.abc import Collection, Sequence
from sqlite3 import Connection
from typing import NamedTuple

from quorepo.cluster.state.lookups.timelines import timeline_of_entry, timeline_starts
from quorepo.cluster.state.lookups.undo import changes_before
from quorepo.cluster.state.machine.actor_labels import label_at
from quorepo.rpc.config.git_settings import is_hidden
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.errors import DamagedPack, DeadlineExceeded, LimitExceeded, Unavailable
from quorepo.storage.history.queries import Forced

_SCANNED_MAX = 20_000  # rows for one page, because the history has no index by name

Start = tuple[int, int]  # a page has the changes before this (counter, position)


class LoggedChange(NamedTuple):
    """One entry of the ref log. `old` is None for a new ref, and `new` for a deleted ref."""

    counter: int
    position: int
    name: bytes
    old: bytes | None
    new: bytes | None
    time_ms: int
    actor: str
    log_index: int
    actor_label: str = ""
    incarnation: int = 0  # with `counter`, the change's revision

    @property
    def start(self) -> Start:
        """The cursor of the page that begins with this change."""
        return self.counter, self.position + 1


def logged_changes(
    connection: Connection,
    view: RepositoryView,
    start: Start,
    size: int,
    names: Collection[bytes],
    hidden: tuple[bytes, ...],
) -> tuple[list[LoggedChange], Start | None]:
    """Returns one page of the reflog, and the cursor of the next page.

    No `names` means all refs. A page can be short or empty although another page follows.
    """
    found: list[LoggedChange] = []
    timelines = timeline_starts(connection)
    with contextlib.closing(changes_before(connection, view.repository_id, *start)) as rows:
        for scanned, row in enumerate(LoggedChange(*values) for values in rows):
            is_wanted = not names or row.name in names
            is_shown = is_wanted and row.old != row.new and not is_hidden(row.name, hidden)
            if (is_shown and len(found) == size) or scanned == _SCANNED_MAX:
                return found, row.start
            if is_shown:
                label = label_at(connection, row.log_index, row.actor)
                incarnation = timeline_of_entry(timelines, row.log_index)
                found.append(row._replace(actor_label=label, incarnation=incarnation))
    return found, None


async def are_forced(
    history: HistoryReads, view: RepositoryView, changes: Sequence[LoggedChange], timeout_s: float
) -> list[bool | None]:
    """Returns whether each change moved its ref other than by a fast-forward. None: unknown."""
    marks: list[bool | None] = []
    moves: dict[int, tuple[bytes, bytes]] = {}
    for number, change in enumerate(changes):
        if not (change.old and change.new):
            marks.append(False)
        elif change.name.startswith(b"refs/tags/"):
            marks.append(True)  # as in git, even if the new commit contains the old
        else:
            marks.append(None)
            moves[number] = change.old, change.new
    if not moves:
        return marks
    query = Forced(list(moves.values()))
    # The log leads back from a mistake, so it must not fail for the sake of its marks.
    with contextlib.suppress(DamagedPack, DeadlineExceeded, LimitExceeded, Unavailable):
        found = await history.ask(view, Forced, lambda _: query, lambda _, it: it, timeout_s / 2)
        for number, is_forced in zip(moves, found, strict=True):
            marks[number] = is_forced
    return marks
