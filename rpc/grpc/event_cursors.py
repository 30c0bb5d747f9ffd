"""The form of a watcher's cursor, and whether this cluster's history continues it.

A cursor names the timeline that wrote its log entry, because another timeline may have used the
same index for another entry. Version 1 has no such field and means the first timeline.
"""

from __future__ import annotations

import struct
from sqlite3 import Connection

from quorepo.cluster.state.lookups import applied_index_in
from quorepo.cluster.state.recovery_schema import FIRST_TIMELINE, group_cut
from quorepo.cluster.state.timeline_lookups import timeline_of_entry, timeline_starts
from quorepo.rpc.reads.reads import GROUP_STORAGE
from quorepo.storage.errors import InvalidArgument, Rejected
from quorepo.v1.event_pb2 import WatchRequest

__all__ = ["WHOLE", "CursorOutOfRange", "check_kept", "cursor_at", "start_of"]

WHOLE = 0xFFFF_FFFF  # all of the entry's changes

_FIRST = struct.Struct(">BIQI")  # version, group, log index, ref changes of it that were handled
_SECOND = struct.Struct(">BIQII")  # the same, and the timeline
_START_AGAIN = "watch without a cursor, then read the repositories and refs that you follow again"


class CursorOutOfRange(Rejected):
    """The cursor is of another cluster, of a lost timeline, or of history that was cut."""

    grpc_code = "OUT_OF_RANGE"
    reason = "CURSOR_OUT_OF_RANGE"


def cursor_at(timeline: int, index: int, position: int) -> bytes:
    """In the first timeline, nodes of every release can continue the cursor."""
    if timeline == FIRST_TIMELINE:
        return _FIRST.pack(1, GROUP_STORAGE, index, position)
    return _SECOND.pack(2, GROUP_STORAGE, index, position, timeline)


def start_of(request: WatchRequest, state: Connection) -> tuple[int, int]:
    """(log index, position) after which a watch begins. Raises InvalidArgument too."""
    applied = applied_index_in(state)
    if not request.cursor:
        return (group_cut(state)[0] if request.from_beginning else applied), WHOLE
    timeline, index, position = _parsed(request.cursor)
    starts = timeline_starts(state)
    if timeline != timeline_of_entry(starts, index):
        raise CursorOutOfRange(
            f"the cursor is at log index {index} of timeline {timeline}, which does not lead to "
            f"this cluster's timeline {max(starts)}: a restore or recovery undid those events",
            next_step=_START_AGAIN,
        )
    if index > applied:
        raise CursorOutOfRange(
            f"the cursor is at log index {index}, the log ends at {applied}",
            next_step="it is another cluster's: begin without a cursor",
        )
    check_kept(index if position == WHOLE else index - 1, state)
    return index, position


def check_kept(after_index: int, state: Connection) -> None:
    """Raises CursorOutOfRange if an event after this log index was cut."""
    cut_index, _ = group_cut(state)
    if cut_index > max(after_index, 0):
        raise CursorOutOfRange(
            f"the cursor is at log index {after_index}, and the history was cut up to {cut_index}",
            next_step=_START_AGAIN,
        )


def _parsed(cursor: bytes) -> tuple[int, int, int]:
    form = {1: _FIRST, 2: _SECOND}.get(cursor[0])
    if form is not None and len(cursor) == form.size:
        _, group, index, position, *timeline = form.unpack(cursor)
        if group == GROUP_STORAGE:
            return (timeline[0] if timeline else FIRST_TIMELINE), index, position
    raise InvalidArgument("cursor is not one of this service")
