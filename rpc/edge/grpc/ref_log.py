"""`ListRefLog`: pages of the changes of a repository's refs, the newest first."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from sqlite3 import Connection

from quorepo.cluster.state.recovery_schema import repository_cut
from quorepo.cluster.state.timeline_lookups import timeline_of_entry, timeline_starts
from quorepo.cluster.state.undo_lookups import changes_before
from quorepo.rpc.config.git_settings import is_hidden
from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.grpc.conversions import (
    PageKey,
    page_size,
    ref_name,
    revision_message,
    timestamp,
)
from quorepo.rpc.edge.grpc.error_status import Context
from quorepo.rpc.edge.grpc.interceptor import caller
from quorepo.rpc.edge.grpc.read_messages import decoded_page, encoded_page, fitting, read_timeout_s
from quorepo.rpc.edge.grpc.views import Views
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.errors import (
    DamagedPack,
    DeadlineExceeded,
    InvalidArgument,
    LimitExceeded,
    Unavailable,
)
from quorepo.storage.history.questions import Forced
from quorepo.storage.limits import StorageLimits
from quorepo.v1.common_pb2 import Revision
from quorepo.v1.ref_pb2 import ListRefLogRequest, ListRefLogResponse, RefLogEntry

_PAGE_SIZE, _PAGE_SIZE_MAX = 100, 1000
_SCANNED_MAX = 20_000  # rows for one page, because the history has no index by name


def full_name(limits: StorageLimits, name: bytes) -> bytes:
    """A short name means a branch. Raises as `ref_name`."""
    prefix = b"refs/" if name.startswith(b"refs/") else b"refs/heads/"
    return ref_name(name, prefix, limits)


class RefLog:
    """See protos/quorepo/v1/ref.proto, ListRefLog."""

    def __init__(
        self,
        guard: Guard,
        history: HistoryReads,
        reads: Reads,
        views: Views,
        visible_refs: VisibleRefs,
        api: ApiSection,
        limits: StorageLimits,
    ) -> None:
        self._guard = guard
        self._history = history
        self._reads = reads
        self._views = views
        self._visible_refs = visible_refs
        self._api = api
        self._limits = limits

    async def page(self, request: ListRefLogRequest, context: Context) -> ListRefLogResponse:
        """Needs the right to write: an old value leads to what a force push took back."""
        await self._guard.authorize("write", request.repository)
        wanted = (
            request.name
            if request.name in (b"", b"HEAD")
            else full_name(self._limits, request.name)
        )
        key = PageKey("ref log", request.repository, wanted)
        token = decoded_page(key, request.page_token, numbers=("counter", "position"))
        size = page_size(request.page_size, _PAGE_SIZE, _PAGE_SIZE_MAX)
        view = await self._views.open_page(context, request.repository, request.consistency, token)
        start = (token["counter"], token["position"]) if token else (view.row.counter + 1, 0)
        if max(start) >= 2**63:
            raise InvalidArgument("page_token is not a token of this service")
        hidden = self._visible_refs.hidden_from(caller())

        def read(connection: Connection) -> ListRefLogResponse:
            page = ListRefLogResponse(revision=revision_message(view))
            if cut := repository_cut(connection, view.repository_id):
                page.cut_time.FromMilliseconds(cut.time_ms)
            timelines = timeline_starts(connection)
            starts = []  # of a page that begins with each entry, and with the row after them
            with contextlib.closing(changes_before(connection, view.repository_id, *start)) as rows:
                for scanned, row in enumerate(rows):
                    counter, position, name, old, new, time_ms, actor, index = row
                    is_shown = wanted in (b"", name) and old != new and not is_hidden(name, hidden)
                    is_over = (is_shown and len(page.entries) == size) or scanned == _SCANNED_MAX
                    if is_shown or is_over:
                        starts.append({"counter": counter, "position": position + 1})
                    if is_over:
                        break
                    if is_shown:
                        page.entries.add(
                            name=name,
                            old_oid=(old or b"").hex(),
                            new_oid=(new or b"").hex(),
                            revision=Revision(
                                incarnation=timeline_of_entry(timelines, index), counter=counter
                            ),
                            time=timestamp(time_ms),
                            actor=actor,
                        )
            count = fitting(page.entries)
            del page.entries[count:]
            if len(starts) > count:
                page.next_page_token = encoded_page(key, starts[count], view)
            return page

        page = await self._reads.in_group(view.group, read)
        if request.mark_forced:
            await _mark_forced(
                self._history, view, page.entries, read_timeout_s(self._api, context)
            )
        return page


async def _mark_forced(
    history: HistoryReads, view: RepositoryView, entries: Iterable[RefLogEntry], timeout_s: float
) -> None:
    moves = []
    for entry in entries:
        if not (entry.old_oid and entry.new_oid):
            entry.forced = False
        elif entry.name.startswith(b"refs/tags/"):
            entry.forced = True  # as in git, even if the new commit contains the old
        else:
            moves.append(entry)
    question = Forced([(bytes.fromhex(one.old_oid), bytes.fromhex(one.new_oid)) for one in moves])
    # The log leads back from a mistake, so it must not fail for the sake of its marks.
    with contextlib.suppress(DamagedPack, DeadlineExceeded, LimitExceeded, Unavailable):
        found = await history.ask(view, Forced, lambda _: question, lambda _, it: it, timeout_s / 2)
        for entry, is_forced in zip(moves, found, strict=True):
            if is_forced is not None:
                entry.forced = is_forced
