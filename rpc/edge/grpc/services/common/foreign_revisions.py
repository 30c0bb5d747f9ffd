"""Lets an API call on one repository use a commit of another, such as a fork, which the request
names in its field `foreign`.
"""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.services.common.views import Views
from quorepo.rpc.edge.reads.joined_view import JoinedView
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.visible_commits import VisibleCommits
from quorepo.rpc.edge.request.record import current_change
from quorepo.storage.errors import InvalidArgument, NotFound, Rejected
from quorepo.storage.names import AT
from quorepo.v1 import common_pb2

# The revisions of each request for which `foreign` may stand, and their names for people.
_REPLACED: dict[str, tuple[Callable[[Any], Sequence[bytes]], str]] = {
    **dict.fromkeys(("Merge", "MergeCheck"), (lambda r: [r.source], "source")),
    "CherryPick": (lambda r: [r.commit], "commit"),
    "Rebase": (lambda r: [r.onto, *_start(r.destination)], "onto or destination.start"),
    "FetchRef": (lambda r: [b""], ""),
    **dict.fromkeys(
        ("Diff", "ListChangedPaths", "GetDiffStats"), (lambda r: [r.range.head], "range.head")
    ),
    **dict.fromkeys(
        ("ListCommits", "CountCommits"),
        (lambda r: [*r.revisions, *r.exclusions], "one of revisions and exclusions"),
    ),
    "CountDivergingCommits": (lambda r: [r.left, r.right], "left or right"),
    "FindMergeBase": (lambda r: r.commits, "one of commits"),
}


def _start(destination: Any) -> list[bytes]:
    return [destination.start] if destination.HasField("start") else []


def page_fields(request: Any) -> tuple[str, ...]:
    """Returns the extra field names that a page token must have: `foreign` if the request names a
    commit in another repository, such as a fork; else none.
    """
    return ("foreign",) if request.HasField("foreign") else ()


def page_start(view: RepositoryView) -> dict[str, Any]:
    """Returns the initial fields of a page token: offset 0 and, if `view` includes a commit of
    another repository, such as a fork, that commit's id.
    """
    return {"offset": 0} | ({"foreign": view.foreign.oid.hex()} if view.foreign else {})


@dataclasses.dataclass(eq=False, repr=False)
class ForeignRevisions:
    """Makes a revision of another repository readable in a call, with the caller's rights."""

    commits: VisibleCommits
    guard: Guard
    views: Views

    async def join(
        self,
        context: Context,
        view: RepositoryView,
        request: Any,
        token: Mapping[str, Any] | None = None,
    ) -> RepositoryView:
        """Returns `view` extended with the commit of another repository, such as a fork, that
        `request.foreign` names; unchanged if it names none.

        An undecided repository is shown in the source's object format.

        Raises:
            NotFound: the caller sees no such source, or no such revision in it.
            InvalidArgument, Rejected, Unavailable
        """
        if not has_foreign(request):
            return view

        foreign = request.foreign
        revisions_of, names = _REPLACED[request.DESCRIPTOR.name.removesuffix("Request")]
        if b"" not in revisions_of(request):
            raise InvalidArgument(f"foreign takes the place of {names}, which must be empty")
        if not (foreign.repository and foreign.revision):
            raise InvalidArgument("foreign needs a repository and a revision")
        if AT in foreign.repository and current_change() is not None:
            raise InvalidArgument(
                "the source of a write cannot be a repository at a past moment",
                next_step="clone that moment, and push from the clone",
            )

        await self.guard.authorize("read", foreign.repository)
        consistency = getattr(request, "consistency", common_pb2.Consistency())
        if consistency.HasField("at_least"):  # that is a revision of the target
            consistency = common_pb2.Consistency()
        source = await self.views.open(context, foreign.repository, consistency)
        view = view.in_format(source.object_format)
        source = source.in_format(view.object_format)
        if source.object_format is not view.object_format:
            raise Rejected(
                f"{source.path!r} has {source.object_format.value} objects, and {view.path!r} has "
                f"{view.object_format.value} objects"
            )

        try:
            # Later pages use the id that the first page resolved, because branches move.
            name = foreign.revision if token is None else str(token["foreign"]).encode()
            revision = await self.commits.fetchable(source, name)
            return JoinedView(view, source, revision)
        except NotFound as error:
            message = f"in the source {source.path!r}: {error.message}"
            raise NotFound(message, unchanged=False, **error.metadata) from None


def has_foreign(request: Any) -> bool:
    """Returns whether the request names a revision of another repository."""
    return hasattr(request, "foreign") and request.HasField("foreign")
