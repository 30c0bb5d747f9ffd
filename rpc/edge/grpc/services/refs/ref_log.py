"""`ListRefLog`: pages of the changes of a repository's refs, the newest first."""

import dataclasses
from sqlite3 import Connection

from quorepo.cluster.state.machine.schema.recovery import repository_cut
from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.rpc.edge.grpc.services.common.conversions import (
    PageKey,
    page_size,
    ref_name,
    revision_message,
    timestamp,
)
from quorepo.rpc.edge.grpc.services.common.read_messages import (
    count_that_fit,
    decoded_page,
    encoded_page,
    read_timeout_s,
)
from quorepo.rpc.edge.grpc.services.common.views import Views
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.ref_changes import LoggedChange, are_forced, logged_changes
from quorepo.rpc.edge.reads.states import States
from quorepo.storage.errors import (
    InvalidArgument,
)
from quorepo.storage.limits import StorageLimits
from quorepo.v1.common_pb2 import Revision
from quorepo.v1.ref_pb2 import ListRefLogRequest, ListRefLogResponse

_PAGE_SIZE, _PAGE_SIZE_MAX = 100, 1000


def full_name(limits: StorageLimits, name: bytes) -> bytes:
    """Returns a ref's full name; a short name means a branch. Raises as `ref_name`."""
    prefix = b"refs/" if name.startswith(b"refs/") else b"refs/heads/"
    return ref_name(name, prefix, limits)


@dataclasses.dataclass(eq=False, repr=False)
class RefLog:
    """Lists the past changes of a repository's refs.

    See protos/quorepo/v1/ref.proto, ListRefLog.
    """

    guard: Guard
    history: HistoryReads
    states: States
    views: Views
    visible_refs: VisibleRefs
    api: ApiSection
    limits: StorageLimits

    async def page(self, request: ListRefLogRequest, context: Context) -> ListRefLogResponse:
        """Returns a page of the ref log.

        Needs the right to write: an old value leads to what a force push took back.
        """
        await self.guard.authorize("write", request.repository)

        wanted = request.name  # empty: all refs
        if wanted not in (b"", b"HEAD"):
            wanted = full_name(self.limits, wanted)
        key = PageKey("ref log", request.repository, wanted)
        token = decoded_page(key, request.page_token, numbers=("counter", "position"))
        size = page_size(request.page_size, _PAGE_SIZE, _PAGE_SIZE_MAX)

        view = await self.views.open_page(context, request.repository, request.consistency, token)
        start = (token["counter"], token["position"]) if token else (view.row.counter + 1, 0)
        if max(start) >= 2**63:  # too large for an SQLite integer
            raise InvalidArgument("page_token is not a token of this service")
        hidden = self.visible_refs.hidden_from(caller())
        names = [wanted] if wanted else []

        def read(connection: Connection) -> tuple[ListRefLogResponse, list[LoggedChange]]:
            page = ListRefLogResponse(revision=revision_message(view))
            if cut := repository_cut(connection, view.repository_id):
                page.cut_time.FromMilliseconds(cut.time_ms)

            changes, following = logged_changes(connection, view, start, size, names, hidden)
            for change in changes:
                page.entries.add(
                    name=change.name,
                    old_oid=(change.old or b"").hex(),
                    new_oid=(change.new or b"").hex(),
                    revision=Revision(incarnation=change.incarnation, counter=change.counter),
                    time=timestamp(change.time_ms),
                    actor=change.actor,
                    actor_label=change.actor_label,
                )

            # Entries that do not fit in the message begin the next page.
            count = count_that_fit(page.entries)
            del page.entries[count:]
            if count < len(changes):
                following = changes[count].start
            if following:
                numbers = {"counter": following[0], "position": following[1]}
                page.next_page_token = encoded_page(key, numbers, view)
            return page, changes[:count]

        page, changes = await self.states.in_group(view.group, read)
        if request.mark_forced:
            timeout_s = read_timeout_s(self.api, context)
            marks = await are_forced(self.history, view, changes, timeout_s)
            for entry, is_forced in zip(page.entries, marks, strict=True):
                if is_forced is not None:
                    entry.forced = is_forced
        return page
