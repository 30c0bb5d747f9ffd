"""DiffService of quorepo.v1: what changed between two commits."""

import contextlib
import dataclasses
from collections.abc import AsyncIterator
from typing import Any

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.services.common.conversions import PageKey, page_size, revision_message
from quorepo.rpc.edge.grpc.services.common.foreign_revisions import (
    ForeignRevisions,
    page_fields,
    page_start,
)
from quorepo.rpc.edge.grpc.services.common.read_messages import (
    decode_token_oids,
    decoded_page,
    encoded_page,
    fill_change,
    normal_paths,
    read_timeout_s,
    truncate_to_fit,
)
from quorepo.rpc.edge.grpc.services.common.views import Views
from quorepo.rpc.edge.grpc.services.content.diff_stream import diff_messages
from quorepo.rpc.edge.reads.history import HistoryReads, peeled
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.errors import InvalidArgument
from quorepo.storage.history import queries, streams
from quorepo.storage.history.diff.changed_paths import Change
from quorepo.storage.history.history_source import History
from quorepo.storage.history.queries import Page
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE
from quorepo.v1 import diff_pb2, diff_pb2_grpc

_PAGE_SIZE = 100
_CONTEXT_LINES, _CONTEXT_LINES_MAX = 3, 100
_SIMILARITY = 50
_FORMATS = {
    diff_pb2.DIFF_FORMAT_UNSPECIFIED: "raw",
    diff_pb2.DIFF_FORMAT_RAW: "raw",
    diff_pb2.DIFF_FORMAT_NAME_STATUS: "raw",
    diff_pb2.DIFF_FORMAT_NUMSTAT: "numstat",
    diff_pb2.DIFF_FORMAT_PATCH: "patch",
}


@dataclasses.dataclass(frozen=True)
class DiffSides:
    """The commit and tree ids of a diff's two sides. An id is empty if there is no such object."""

    base: bytes
    head: bytes
    base_tree: bytes
    head_tree: bytes


def comparison_of(
    history: History,
    view: RepositoryView,
    api: ApiSection,
    diff_range: diff_pb2.DiffRange,
    options: diff_pb2.DiffOptions,
) -> tuple[DiffSides, queries.Comparison]:
    """Returns the sides of a diff, and how to compare them.

    Raises:
        InvalidArgument, NotFound, LimitExceeded
    """
    ends = _ends(history, view, diff_range)
    comparison = _comparison(ends.base_tree, ends.head_tree, api, options)
    # In a preview, attributes would let a pusher hide a change from a callback.
    comparison.applies_attributes = options.apply_attributes and not view.is_preview
    return ends, comparison


def _check_trees(history: History, token: dict[str, Any]) -> None:
    """Checks that the caller may read a page token's trees. Raises InvalidArgument, NotFound.

    The token's commits and their parents vouch for them: a commit is cheaper to check than a tree,
    and a tree of another repository can't be checked at all.
    """
    try:
        commits = [bytes.fromhex(text) for text in token.get("commits", [])[:2]]
    except KeyError, TypeError, ValueError:
        raise InvalidArgument("page_token is not a token of this service") from None

    known = {"", history.empty_tree.hex()}
    for oid in history.readable_ids([oid for oid in commits if len(oid) == history.hash_bytes]):
        if history.objects.object_type(oid) == COMMIT:
            line = (oid, *history.parents_of(oid)[:1])
            known.update(history.root_of(each, COMMIT)[1].hex() for each in line)
    decode_token_oids(history, [token[name] for name in ("old", "new") if token[name] not in known])


@dataclasses.dataclass(eq=False, repr=False)
class DiffService(diff_pb2_grpc.DiffServiceServicer):
    """Serves diffs, changed paths and diff statistics. See protos/quorepo/v1/diff.proto."""

    foreign: ForeignRevisions
    guard: Guard
    history: HistoryReads
    views: Views
    api: ApiSection

    async def Diff(
        self, request: diff_pb2.DiffRequest, context: Context
    ) -> AsyncIterator[diff_pb2.DiffResponse]:
        """Streams the changed files of a diff."""
        await self.guard.authorize("read", request.repository)
        kind = _FORMATS.get(request.format)
        if kind is None:
            raise InvalidArgument(f"format {request.format} is unknown")
        api = self.api
        view = await self.views.open(context, request.repository, request.consistency)
        view = await self.foreign.join(context, view, request)
        diff_range, warnings = await self._plain(context, view, request.range)
        header = diff_pb2.DiffResponse.Header(revision=revision_message(view), warnings=warnings)

        def prepare(history: History) -> streams.Diff:
            ends, comparison = comparison_of(history, view, api, diff_range, request.options)
            header.base_oid, header.head_oid = ends.base.hex(), ends.head.hex()
            header.base_tree_oid, header.head_tree_oid = ends.base_tree.hex(), ends.head_tree.hex()
            if request.options.apply_attributes:
                header.attributes_applied = comparison.applies_attributes
            return streams.Diff(
                comparison,
                format=kind,
                context_lines=_context_lines(request.options),
                diff_bytes_max=api.diff_bytes_max,
            )

        timeout_s = read_timeout_s(self.api, context)
        async with contextlib.aclosing(
            self.history.stream(view, streams.Diff, prepare, timeout_s)
        ) as parts:
            async for message in diff_messages(parts, header, request.grouped):
                yield message

    async def ListChangedPaths(
        self, request: diff_pb2.ListChangedPathsRequest, context: Context
    ) -> diff_pb2.ListChangedPathsResponse:
        """Returns a page of the paths that a diff changes. The token pins the trees of the first
        page.
        """
        await self.guard.authorize("read", request.repository)
        api = self.api
        query = request.options.SerializeToString(deterministic=True)
        asked = request.range.SerializeToString(deterministic=True)
        asked += request.foreign.SerializeToString(deterministic=True)
        key = PageKey("changes", request.repository, asked, query)
        token = decoded_page(
            key, request.page_token, ("old", "new", *page_fields(request)), ("offset",)
        )
        size = page_size(request.page_size, _PAGE_SIZE, api.page_size_max)
        view = await self.views.open_page(context, request.repository, request.consistency, token)
        view = await self.foreign.join(context, view, request, token)
        diff_range = request.range
        warnings: list[str] = []
        if token is None:
            diff_range, warnings = await self._plain(context, view, request.range)
        start = page_start(view)
        changes: queries.Changes

        def prepare(history: History) -> queries.Changes:
            nonlocal changes
            if token is None:
                ends, comparison = comparison_of(history, view, api, diff_range, request.options)
                start["commits"] = [oid.hex() for oid in (ends.base, ends.head) if oid]
            else:
                start.update(offset=token["offset"], commits=token.get("commits", []))
                _check_trees(history, token)
                old, new = bytes.fromhex(token["old"]), bytes.fromhex(token["new"])
                comparison = _comparison(old, new, api, request.options)
            start.update(old=comparison.old.hex(), new=comparison.new.hex())
            changes = queries.Changes(comparison, offset=start["offset"], limit=size)
            return changes

        def finish(history: History, found: Page[Change]) -> diff_pb2.ListChangedPathsResponse:
            made = diff_pb2.ListChangedPathsResponse(
                truncated_by=found.truncated_by, revision=revision_message(view), warnings=warnings
            )
            for change in found.items[:size]:
                fill_change(made.changes.add(), change)
            count = truncate_to_fit(made.changes, sum(map(queries.path_bytes, found.items[:size])))

            if len(found.items) > size:
                changes.keep(history, found)
            if found.more or count < len(found.items):
                following = {**start, "offset": start["offset"] + count}
                made.next_page_token = encoded_page(key, following, view)
            return made

        timeout_s = read_timeout_s(self.api, context)
        return await self.history.ask(view, queries.Changes, prepare, finish, timeout_s)

    async def GetDiffStats(
        self, request: diff_pb2.GetDiffStatsRequest, context: Context
    ) -> diff_pb2.GetDiffStatsResponse:
        """Counts the changed files and the added and deleted lines."""
        await self.guard.authorize("read", request.repository)
        view = await self.views.open(context, request.repository, request.consistency)
        view = await self.foreign.join(context, view, request)
        diff_range, warnings = await self._plain(context, view, request.range)
        ends, comparison = await self.history.read(
            view, lambda it: comparison_of(it, view, self.api, diff_range, request.options)
        )
        applied = comparison.applies_attributes if request.options.apply_attributes else None

        def finish(history: History, found: queries.DiffTotals) -> diff_pb2.GetDiffStatsResponse:
            return diff_pb2.GetDiffStatsResponse(
                base_oid=ends.base.hex(),
                head_oid=ends.head.hex(),
                files=found.files,
                additions=found.additions,
                deletions=found.deletions,
                attributes_applied=applied,
                truncated_by=found.truncated_by,
                revision=revision_message(view),
                warnings=warnings,
            )

        timeout_s = read_timeout_s(self.api, context)
        return await self.history.ask(
            view, queries.Stats, lambda history: queries.Stats(comparison), finish, timeout_s
        )

    async def _plain(
        self, context: Context, view: RepositoryView, diff_range: diff_pb2.DiffRange
    ) -> tuple[diff_pb2.DiffRange, list[str]]:
        """Returns the range, from the merge base if `from_merge_base` is set, and its warnings."""
        if not diff_range.from_merge_base:
            return diff_range, []
        if not diff_range.base:
            raise InvalidArgument("from_merge_base needs a base")

        def prepare(history: History) -> queries.MergeBases:
            sides = [_side(history, view, text)[0] for text in (diff_range.base, diff_range.head)]
            if not all(sides):
                raise InvalidArgument("from_merge_base needs two commits, not trees")
            return queries.MergeBases(commits=sides)

        timeout_s = read_timeout_s(self.api, context)
        bases = await self.history.ask(
            view, queries.MergeBases, prepare, lambda _, found: found, timeout_s
        )
        if not bases:
            raise InvalidArgument("base and head have no common history")

        used = bases[0].hex()
        warning = (
            f"there are {len(bases)} merge bases, and this diff uses only {used}; a merge may "
            "change more, so review the merge's result"
        )
        plain = diff_pb2.DiffRange(base=used.encode(), head=diff_range.head)
        return plain, [warning] if len(bases) > 1 else []


def _ends(history: History, view: RepositoryView, diff_range: diff_pb2.DiffRange) -> DiffSides:
    head, head_tree = _side(history, view, diff_range.head)
    if diff_range.base:
        base, base_tree = _side(history, view, diff_range.base)
        return DiffSides(base, head, base_tree, head_tree)
    if not head:
        raise InvalidArgument("a tree needs a base to be compared with")
    parents = history.parents_of(head)
    if not parents:
        return DiffSides(b"", head, b"", head_tree)
    return DiffSides(parents[0], head, history.root_of(parents[0])[1], head_tree)


def _side(history: History, view: RepositoryView, revision: bytes) -> tuple[bytes, bytes]:
    """Resolves one side of a diff to (commit id, tree id); a bare tree has an empty commit id."""
    oid, kind = peeled(history, view, revision)
    if kind == BLOB:
        raise history.wrong_kind(oid, kind, COMMIT)
    return (b"", oid) if kind == TREE else (oid, history.root_of(oid)[1])


def _comparison(
    old: bytes, new: bytes, api: ApiSection, options: diff_pb2.DiffOptions
) -> queries.Comparison:
    if options.rename_similarity > 100:
        raise InvalidArgument(f"rename_similarity is {options.rename_similarity}, at most 100")
    _context_lines(options)
    return queries.Comparison(
        old,
        new,
        paths=normal_paths(api, options.paths),
        renames=not options.no_renames,
        similarity=options.rename_similarity or _SIMILARITY,
        copies=options.find_copies,
        diff_files_max=api.diff_files_max,
        diff_file_bytes_max=api.diff_file_bytes_max,
    )


def _context_lines(options: diff_pb2.DiffOptions) -> int:
    if not options.HasField("context_lines"):
        return _CONTEXT_LINES
    if options.context_lines > _CONTEXT_LINES_MAX:
        raise InvalidArgument(
            f"context_lines is {options.context_lines}, at most {_CONTEXT_LINES_MAX}"
        )
    return options.context_lines
