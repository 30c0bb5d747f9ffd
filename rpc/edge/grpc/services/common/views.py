"""Opens repositories for API reads, at the consistency level that a request asks for.

The first page of a listing is as fresh as it was asked to be. Each later page shows a state at
least as new as the page before, which its token names: a leader is asked only where this node is
behind that.
"""

import dataclasses
import re
from collections.abc import Mapping
from sqlite3 import Connection
from typing import Any

from quorepo.cluster.state.lookups.timelines import last_counters
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.callbacks.previews import PreviewReader
from quorepo.rpc.edge.grpc.calls.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.rpc.edge.reads.confirmations import READ_INDEX_TIMEOUT_S
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.stale_reads import StaleReads
from quorepo.rpc.edge.request.record import current_change
from quorepo.storage.errors import InvalidArgument, QuorepoError, Rejected
from quorepo.storage.moments import normalize_address
from quorepo.storage.names import AT
from quorepo.v1 import common_pb2

_SEEN = b"\0"  # before what was applied, in the token of a listing that spans repositories
_POSITIONS = re.compile(rb"[0-9]{1,9}:[0-9]{1,18}(,[0-9]{1,9}:[0-9]{1,18})*")


class RevisionNotReached(Rejected):
    """Raised when even a linearizable read does not reach the revision that `at_least` names."""

    reason = "REVISION_NOT_REACHED"


@dataclasses.dataclass(eq=False, repr=False)
class Views:
    """Opens read views of repositories for API calls, at the consistency that each asks for."""

    reads: Reads
    stale_reads: StaleReads
    visible_refs: VisibleRefs

    async def open(
        self, context: Context, path: str, consistency: common_pb2.Consistency
    ) -> RepositoryView:
        """Opens the repository at `path` with the requested consistency, without the refs that are
        hidden from the caller. `path` may name a moment.

        Raises:
            NotFound, InvalidArgument
            Unavailable: no leader within the deadline.
            RevisionNotReached: the repository never had the revision of `at_least`.
        """
        path = normalize_address(path)
        reader = caller().revalidator
        if isinstance(reader, PreviewReader):
            return self.visible_refs.shown_to(caller(), await reader.view(path))

        level = _level(consistency)
        if AT in path:  # a moment is the same at every level
            past = await self._open(context, path, is_local=level == "local")
            return self.visible_refs.shown_to(caller(), past)

        if level in ("local", "at_least"):
            self._report_age(context)

        # A node that already has the revision need not ask the leader.
        if level == "at_least":
            view = await self.reads.find(path, consistency="local")
            if view is not None and _reached(view, consistency.at_least):
                await self._check_ancestor(view, consistency.at_least)
                return await self.visible_refs.read_by(caller(), view)

        found = await self._open(context, path, is_local=level == "local")
        view = await self.visible_refs.read_by(caller(), found)
        if level == "at_least":
            # This read was linearizable, so waiting for replication would not bring the revision.
            wanted = consistency.at_least
            if not _reached(view, wanted):
                raise RevisionNotReached(
                    f"repository {path!r} has revision {view.row.incarnation}.{view.row.counter}, "
                    f"{wanted.incarnation}.{wanted.counter} was never reached"
                )
            await self._check_ancestor(view, wanted)
        return view

    async def _open(self, context: Context, path: str, *, is_local: bool) -> RepositoryView:
        if not is_local:
            timeout_s = time_left_s(context, READ_INDEX_TIMEOUT_S)
            if current_change() is None:
                return await self.reads.open_alone(path, timeout_s)
            await self.reads.states.confirm(timeout_s)  # quotas and kept answers span repositories
        return await self.reads.open(path, consistency="local")

    async def open_page(
        self,
        context: Context,
        path: str,
        consistency: common_pb2.Consistency,
        token: Mapping[str, Any] | None,
    ) -> RepositoryView:
        """Opens a repository for one page of a listing. `token` is the decoded page token."""
        seen = None if token is None else token["seen"]
        is_preview = isinstance(caller().revalidator, PreviewReader)
        if not seen or is_preview:
            return await self.open(context, path, consistency)
        if max(seen) >= 2**64:
            raise InvalidArgument("page_token is not a token of this service")
        view = None
        if _level(consistency) == "linearizable":
            view = await self.reads.find(normalize_address(path), consistency="local")
        if view is not None and [view.row.incarnation, view.row.counter] >= seen:
            view = await self.visible_refs.read_by(caller(), view)
        else:
            view = await self.open(context, path, consistency)
        await self._check_ancestor(view, common_pb2.Revision(incarnation=seen[0], counter=seen[1]))
        return view

    async def confirm(self, context: Context, consistency: common_pb2.Consistency) -> None:
        """Waits for a read index, if the requested consistency needs one, before a read that spans
        repositories.

        Raises:
            InvalidArgument: `at_least`, which names one repository's revision.
            Unavailable: no leader within the deadline.
        """
        level = _level(consistency)
        if level == "at_least":
            raise InvalidArgument("consistency.at_least needs one repository; use linearizable")
        if level != "local":
            await self.reads.states.confirm(time_left_s(context, READ_INDEX_TIMEOUT_S))
        else:
            self._report_age(context)

    async def confirm_page(
        self, context: Context, consistency: common_pb2.Consistency, key: bytes
    ) -> str:
        """Ensures the requested consistency for one page of a listing that spans repositories, and
        returns the sort key after which the page begins. `key` is the page token's key, made by
        `spanning_key`.
        """
        after, _, seen = key.partition(_SEEN)
        if (
            _level(consistency) != "linearizable"
            or not seen
            or not await self.reads.states.has_applied(_positions(seen))
        ):
            await self.confirm(context, consistency)
        return after.decode("utf-8", "replace")

    async def spanning_key(self, after: str) -> bytes:
        """Returns the payload of the next page token for a listing across repositories: the sort
        key of the last row listed (`after`), and this node's applied log indexes.

        A node that reads it as a plain key continues right after that row.
        """
        applied = await self.reads.states.applied()
        seen = ",".join(f"{group}:{index}" for group, index in sorted(applied.items()))
        return after.encode() + _SEEN + seen.encode("ascii")

    async def _check_ancestor(self, view: RepositoryView, wanted: common_pb2.Revision) -> None:
        """Raises RevisionNotReached if `wanted` is of an earlier incarnation and was lost."""
        if 0 < wanted.incarnation < view.row.incarnation:
            await self.reads.states.in_group(
                view.group,
                lambda state: refuse_lost_revision(state, view, wanted, RevisionNotReached),
            )

    def _report_age(self, context: Context) -> None:
        """Puts the age of a learner's state into the trailers of a read that no leader confirms."""
        if (behind_ms := self.stale_reads.behind_ms) is not None:
            context.set_trailing_metadata((("quorepo-state-age-ms", str(behind_ms)),))


def _level(consistency: common_pb2.Consistency) -> str:
    """Returns the name of the requested level. Raises InvalidArgument for an unknown one."""
    level = consistency.WhichOneof("level")
    if level is None and consistency.ByteSize():
        raise InvalidArgument("consistency is none of linearizable, at_least, local")
    return level or "linearizable"


def _positions(seen: bytes) -> dict[int, int]:
    if not _POSITIONS.fullmatch(seen):
        raise InvalidArgument("page_token is not a token of this service")
    pairs = (pair.split(b":") for pair in seen.split(b","))
    return {int(group): int(index) for group, index in pairs}


def refuse_lost_revision(
    state: Connection, view: RepositoryView, wanted: common_pb2.Revision, error: type[QuorepoError]
) -> None:
    """Raises `error` if the revision `wanted`, which dates from before a restore or recovery, was
    lost in it.
    """
    last = last_counters(state, view.repository_id).get(wanted.incarnation)
    if last is None or wanted.counter > last:
        kept = "" if last is None else f" after {wanted.incarnation}.{last}"
        raise error(
            f"revision {wanted.incarnation}.{wanted.counter} of {view.path!r} was lost: a restore "
            f"or recovery began another timeline{kept}",
            next_step="read the repository again from the start, and repeat the missing writes",
        )


def _reached(view: RepositoryView, wanted: common_pb2.Revision) -> bool:
    return (view.row.incarnation, view.row.counter) >= (wanted.incarnation, wanted.counter)
