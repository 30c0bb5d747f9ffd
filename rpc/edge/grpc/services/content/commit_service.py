"""CommitService of quorepo.v1: reads commits, their trees and their history."""

import contextlib
import dataclasses
from collections.abc import AsyncIterator, Sequence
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
    ANSWER_BYTES_MAX,
    TYPES,
    add_commits,
    add_tree_entries,
    check_count,
    commit_message,
    commit_messages,
    count_that_fit,
    decode_token_oids,
    decoded_page,
    encoded_page,
    normal_paths,
    read_timeout_s,
    short_commit_message,
    tag_message,
    tree_entry_message,
    tree_start,
    truncate_commit,
    truncate_to_fit,
)
from quorepo.rpc.edge.grpc.services.common.views import Views
from quorepo.rpc.edge.grpc.services.content.blame_stream import blame_messages
from quorepo.rpc.edge.grpc.services.content.diff_service import comparison_of
from quorepo.rpc.edge.reads import objects
from quorepo.rpc.edge.reads.forks import NeedsLongWalk
from quorepo.rpc.edge.reads.history import HistoryReads, resolve, resolve_commit, tree_of
from quorepo.rpc.edge.reads.preview_ends import AFTER, BEFORE, preview_ends
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import ReadTooLarge
from quorepo.storage.errors import InvalidArgument, LimitExceeded, NotFound
from quorepo.storage.git.signatures.commit_signatures import split_commit, split_tag
from quorepo.storage.history import queries, streams
from quorepo.storage.history.files.trees import Listed
from quorepo.storage.history.history_source import History
from quorepo.storage.history.log.folder_commits import LastCommitsOfEntries
from quorepo.storage.history.log.log_walk import LogQuery
from quorepo.storage.history.queries import Page
from quorepo.storage.history.search import Match
from quorepo.storage.packs.packfile import BLOB, TAG, TREE, TYPE_NAMES
from quorepo.storage.workers.excerpts import whole
from quorepo.v1 import commit_pb2, commit_pb2_grpc, diff_pb2

_PAGE_SIZE, _FILES_PAGE_SIZE = 100, 1000
_LAST_COMMITS_MAX = 100
# Each last commit is truncated to these sizes when the response would be too large.
_LAST_MESSAGE_BYTES_MAX, _LAST_HEADER_BYTES_MAX = 16 * 1024, 2048
_MATCHES = 100
_BLAMED_BYTES_MAX = 512 * 1024  # of the commits that a blame holds until they are sent
_COMMITS_AT_ONCE_MAX = 40  # more would use up the budget of the event loop, and be read twice
_CHECKED_AT_ONCE_MAX = 50  # names; more are looked up in a thread
# Commits that the names of one request may walk past (`~N`, `^`): enough for any single name,
# plus a few for each name that a request may hold. That takes a third of a second.
_PASSED_BY_ONE, _PASSED_BY_EACH = 10_000, 4


@dataclasses.dataclass(eq=False, repr=False)
class CommitService(commit_pb2_grpc.CommitServiceServicer):
    """Serves the calls that read commits, trees and history.

    Has the calls in the order of protos/quorepo/v1/commit.proto.
    """

    foreign: ForeignRevisions
    guard: Guard
    history: HistoryReads
    views: Views
    api: ApiSection

    async def GetCommit(
        self, request: commit_pb2.GetCommitRequest, context: Context
    ) -> commit_pb2.GetCommitResponse:
        """Returns one commit."""
        await self.guard.authorize("read", request.repository)
        view = await self.views.open(context, request.repository, request.consistency)

        def read(history: History) -> commit_pb2.GetCommitResponse:
            oid = resolve_commit(history, view, request.commit)
            commit = commit_message(view, oid)
            return commit_pb2.GetCommitResponse(commit=commit, revision=revision_message(view))

        return await self.history.read(view, read, small=True)

    async def GetTag(
        self, request: commit_pb2.GetTagRequest, context: Context
    ) -> commit_pb2.GetTagResponse:
        """Returns one annotated tag."""
        await self.guard.authorize("read", request.repository)
        view = await self.views.open(context, request.repository, request.consistency)

        def read(history: History) -> commit_pb2.GetTagResponse:
            tag = tag_message(history, _tag_named(history, view, request.tag))
            return commit_pb2.GetTagResponse(tag=tag, revision=revision_message(view))

        return await self.history.read(view, read, small=True)

    async def GetSignedBytes(
        self, request: commit_pb2.GetSignedBytesRequest, context: Context
    ) -> commit_pb2.GetSignedBytesResponse:
        """Returns the signature of a commit or tag and the payload that it signs, never truncated,
        because a part cannot be verified.
        """
        await self.guard.authorize("read", request.repository)
        view = await self.views.open(context, request.repository, request.consistency)
        at_most = self.api.unary_bytes_max

        def content(oid: bytes) -> bytes:
            size = view.packs.object_size(oid)
            if size > at_most:
                raise LimitExceeded(
                    f"object {oid.hex()} has {size} bytes, api.unary_bytes_max is {at_most}",
                    limit="api.unary_bytes_max",
                    next_step="fetch it and verify it with git",
                )
            return whole(view.packs, oid)[1]

        def read(history: History) -> commit_pb2.GetSignedBytesResponse:
            if request.HasField("tag"):
                oid = _tag_named(history, view, request.tag)
                payload, signature = split_tag(content(oid))
            else:
                oid = resolve_commit(history, view, request.commit)
                payload, signature = split_commit(content(oid), len(oid))
            return commit_pb2.GetSignedBytesResponse(
                oid=oid.hex(), payload=payload, signature=signature, revision=revision_message(view)
            )

        return await self.history.read(view, read, small=True)

    async def ListTree(
        self, request: commit_pb2.ListTreeRequest, context: Context
    ) -> commit_pb2.ListTreeResponse:
        """Returns a page of the entries of a git tree, like `git ls-tree`. The token names the
        tree, because the branch may move.
        """
        await self.guard.authorize("read", request.repository)
        folder = objects.normal_path(request.path)
        flags = f"{request.recursive}{request.with_folders}{request.with_last_commit}"
        key = PageKey("tree", request.repository, request.commit, folder, flags)
        token = decoded_page(key, request.page_token, ("tree", "after", "commit"))
        at_most = self.api.page_size_max
        if request.with_last_commit:
            at_most = min(at_most, _LAST_COMMITS_MAX)
        size = page_size(request.page_size, _PAGE_SIZE, at_most)
        view = await self.views.open_page(context, request.repository, request.consistency, token)
        start: dict[str, Any] = {}

        def prepare(history: History) -> queries.Tree:
            start.update(tree_start(history, view, request.commit, folder, token))
            if request.with_last_commit and not start["commit"]:
                raise InvalidArgument("with_last_commit needs a commit, not the id of a tree")
            return queries.Tree(
                tree=bytes.fromhex(start["tree"]),
                folder=folder,
                recursive=request.recursive,
                with_folders=request.with_folders,
                after=bytes.fromhex(start["after"]),
                limit=size,
            )

        def finish(history: History, found: Page[Listed]) -> commit_pb2.ListTreeResponse:
            made = commit_pb2.ListTreeResponse(
                tree_oid=start["tree"], revision=revision_message(view)
            )
            add_tree_entries(made.entries, found.items)
            count = truncate_to_fit(made.entries, sum(len(entry.path) for entry in found.items))
            if found.more or count < len(found.items):
                following = {**start, "after": found.items[count - 1].path.hex()}
                made.next_page_token = encoded_page(key, following, view)
            return made

        timeout_s = read_timeout_s(self.api, context)
        response = await self.history.ask(view, queries.Tree, prepare, finish, timeout_s)
        if request.with_last_commit and response.entries:
            await self._add_last_commits(view, start["commit"], response, timeout_s)
        return response

    async def GetTreeEntry(
        self, request: commit_pb2.GetTreeEntryRequest, context: Context
    ) -> commit_pb2.GetTreeEntryResponse:
        """Returns the entry at a path, with its content if that is small enough."""
        await self.guard.authorize("read", request.repository)
        if request.data_bytes_max > ANSWER_BYTES_MAX:
            raise InvalidArgument(
                f"data_bytes_max is {request.data_bytes_max}, at most {ANSWER_BYTES_MAX} is "
                "allowed",
                next_step="use BlobService.ReadBlob",
            )
        view = await self.views.open(context, request.repository, request.consistency)

        def read(history: History) -> commit_pb2.GetTreeEntryResponse:
            root = tree_of(history, view, request.commit, b"")[1]
            entry = objects.entry_at(history, root, request.path)
            response = commit_pb2.GetTreeEntryResponse(
                entry=tree_entry_message(entry.path, entry.mode, entry.oid),
                revision=revision_message(view),
            )
            if entry.type in (BLOB, TREE):
                response.size = history.size(entry.oid)
                self.history.note_reached(view, entry.oid)
            is_small = 0 < request.data_bytes_max >= response.size
            if entry.type == BLOB and is_small:
                response.data = objects.read_blob(view, entry.oid)
            return response

        return await self.history.read(view, read, small=True)

    async def ListCommits(
        self, request: commit_pb2.ListCommitsRequest, context: Context
    ) -> commit_pb2.ListCommitsResponse:
        """Returns a page of commits, like `git log`. The token holds the commits that the log began
        with.
        """
        await self.guard.authorize("read", request.repository)

        paths = self._log_paths(request)
        if request.order not in commit_pb2.CommitOrder.values():
            raise InvalidArgument(f"order {request.order} is unknown")
        if request.follow and len(paths) != 1:
            raise InvalidArgument("follow needs the path of exactly one file")

        # A page token is valid only with the filters of the request that it came from.
        filters = commit_pb2.ListCommitsRequest()
        filters.CopyFrom(request)
        for field in ("page_token", "page_size", "consistency"):
            filters.ClearField(field)
        key = PageKey("log", filters.SerializeToString(deterministic=True))
        token = decoded_page(
            key, request.page_token, ("tips", "exclusions", *page_fields(request)), ("offset",)
        )
        size = page_size(request.page_size, _PAGE_SIZE, self.api.page_size_max)

        view = await self.views.open_page(context, request.repository, request.consistency, token)
        view = await self.foreign.join(context, view, request, token)
        start = page_start(view)  # `prepare` completes it, and `finish` makes a token of it

        def prepare(history: History) -> queries.Log:
            if token is None:
                tips, exclusions = _log_ends(history, view, request)
            else:
                start.update(token)
                tips = decode_token_oids(history, token["tips"])
                exclusions = decode_token_oids(history, token["exclusions"])
            start["tips"] = [oid.hex() for oid in tips]
            start["exclusions"] = [oid.hex() for oid in exclusions]

            after, before = preview_ends(history, view, request.revisions, request.exclusions)
            query = LogQuery(
                (*tips, *after),
                (*exclusions, *before),
                tuple(paths),
                author=request.author,
                message=request.message_contains,
                ignore_case=request.ignore_case,
                since=request.since.seconds if request.HasField("since") else None,
                until=request.until.seconds if request.HasField("until") else None,
                first_parent=request.first_parent,
                topological=request.order == commit_pb2.COMMIT_ORDER_TOPOLOGICAL,
                parents_max=request.parents_max,
                follow=request.follow,
            )
            return queries.Log(query=query, offset=start["offset"], limit=size)

        def finish(history: History, found: Page[bytes]) -> commit_pb2.ListCommitsResponse:
            response = commit_pb2.ListCommitsResponse(revision=revision_message(view))
            count = add_commits(response.commits, view, found.items)
            if found.more or count < len(found.items):
                following = {**start, "offset": start["offset"] + count}
                response.next_page_token = encoded_page(key, following, view)
            return response

        timeout_s = read_timeout_s(self.api, context)
        searches = paths or request.author or request.message_contains
        is_short = not searches and start["offset"] + size <= _COMMITS_AT_ONCE_MAX
        return await self.history.ask(
            view, queries.Log, prepare, finish, timeout_s, is_short=is_short
        )

    async def CountCommits(
        self, request: commit_pb2.CountCommitsRequest, context: Context
    ) -> commit_pb2.CountCommitsResponse:
        """Counts the commits that match the request, like `git rev-list --count`."""
        await self.guard.authorize("read", request.repository)
        paths = self._log_paths(request)
        _check_count_max(request.count_max)
        view = await self.views.open(context, request.repository, request.consistency)
        view = await self.foreign.join(context, view, request)

        def prepare(history: History) -> queries.Count:
            tips, exclusions = _log_ends(history, view, request)
            after, before = preview_ends(history, view, request.revisions, request.exclusions)
            query = LogQuery(
                (*tips, *after),
                (*exclusions, *before),
                tuple(paths),
                since=request.since.seconds if request.HasField("since") else None,
                until=request.until.seconds if request.HasField("until") else None,
                first_parent=request.first_parent,
            )
            return queries.Count(query=query, at_most=request.count_max)

        def finish(history: History, found: int) -> commit_pb2.CountCommitsResponse:
            return commit_pb2.CountCommitsResponse(count=found, revision=revision_message(view))

        timeout_s = read_timeout_s(self.api, context)
        return await self.history.ask(view, queries.Count, prepare, finish, timeout_s)

    async def CountDivergingCommits(
        self, request: commit_pb2.CountDivergingCommitsRequest, context: Context
    ) -> commit_pb2.CountDivergingCommitsResponse:
        """Counts how many commits each of two git revisions is ahead of the other, like `git
        rev-list --left-right --count`.
        """
        await self.guard.authorize("read", request.repository)
        _check_count_max(request.count_max)
        view = await self.views.open(context, request.repository, request.consistency)
        view = await self.foreign.join(context, view, request)

        def prepare(history: History) -> queries.Diverging:
            return queries.Diverging(
                left=resolve_commit(history, view, request.left),
                right=resolve_commit(history, view, request.right),
                at_most=request.count_max,
            )

        def finish(
            history: History, found: tuple[int, int]
        ) -> commit_pb2.CountDivergingCommitsResponse:
            return commit_pb2.CountDivergingCommitsResponse(
                left_count=found[0], right_count=found[1], revision=revision_message(view)
            )

        timeout_s = read_timeout_s(self.api, context)
        return await self.history.ask(view, queries.Diverging, prepare, finish, timeout_s)

    async def IsAncestor(
        self, request: commit_pb2.IsAncestorRequest, context: Context
    ) -> commit_pb2.IsAncestorResponse:
        """Returns whether one commit is an ancestor of another."""
        await self.guard.authorize("read", request.repository)
        view = await self.views.open(context, request.repository, request.consistency)

        def prepare(history: History) -> queries.IsAncestor:
            return queries.IsAncestor(
                ancestor=resolve_commit(history, view, request.ancestor),
                descendant=resolve_commit(history, view, request.descendant),
            )

        def finish(history: History, found: bool) -> commit_pb2.IsAncestorResponse:
            return commit_pb2.IsAncestorResponse(is_ancestor=found, revision=revision_message(view))

        timeout_s = read_timeout_s(self.api, context)
        return await self.history.ask(view, queries.IsAncestor, prepare, finish, timeout_s)

    async def GetLastCommitForPath(
        self, request: commit_pb2.GetLastCommitForPathRequest, context: Context
    ) -> commit_pb2.GetLastCommitForPathResponse:
        """Returns the newest commit that changed a path."""
        await self.guard.authorize("read", request.repository)
        path = objects.normal_path(request.path)
        view = await self.views.open(context, request.repository, request.consistency)

        def prepare(history: History) -> queries.LastCommits:
            tip = resolve_commit(history, view, request.commit)
            return queries.LastCommits(tip, [path] if path else [])

        def finish(
            history: History, found: list[bytes | None]
        ) -> commit_pb2.GetLastCommitForPathResponse:
            oids = [oid for oid in found if oid]
            if not path:
                oids = [resolve_commit(history, view, request.commit)]
            commits = commit_messages(view, oids)
            return commit_pb2.GetLastCommitForPathResponse(
                commit=commits[0] if commits else None, revision=revision_message(view)
            )

        timeout_s = read_timeout_s(self.api, context)
        return await self.history.ask(view, queries.LastCommits, prepare, finish, timeout_s)

    async def Blame(
        self, request: commit_pb2.BlameRequest, context: Context
    ) -> AsyncIterator[commit_pb2.BlameResponse]:
        """Streams a file's blame: ranges of lines (hunks), each with the commit that last changed
        it. Each commit is sent once, with its first hunk.
        """
        await self.guard.authorize("read", request.repository)
        api = self.api
        path = objects.normal_path(request.path)
        if request.last_line and request.last_line < request.first_line:
            raise InvalidArgument(
                f"last_line {request.last_line} is before first_line {request.first_line}"
            )
        view = await self.views.open(context, request.repository, request.consistency)

        def prepare(history: History) -> streams.Blame:
            commit = resolve_commit(history, view, request.commit)
            entry = objects.entry_at(history, history.root_of(commit)[1], path)
            if entry.type != BLOB:
                raise InvalidArgument(f"path {entry.path!r} is not a file")
            return streams.Blame(
                commit=commit,
                blob=entry.oid,
                path=path,
                first_line=request.first_line,
                last_line=request.last_line,
                blame_lines_max=api.blame_lines_max,
                blame_file_bytes_max=api.blame_file_bytes_max,
            )

        timeout_s = read_timeout_s(self.api, context)

        async def read_commits(oids: Sequence[bytes]) -> Sequence[commit_pb2.Commit]:
            is_small = len(oids) <= _COMMITS_AT_ONCE_MAX
            return await self.history.read(
                view, lambda history: commit_messages(view, oids, _BLAMED_BYTES_MAX), small=is_small
            )

        async with contextlib.aclosing(
            self.history.stream(view, streams.Blame, prepare, timeout_s)
        ) as parts:
            revision = revision_message(view)
            async for message in blame_messages(parts, revision, read_commits, request.grouped):
                yield message

    async def GetCommitStats(
        self, request: commit_pb2.GetCommitStatsRequest, context: Context
    ) -> commit_pb2.GetCommitStatsResponse:
        """Counts the changes between a commit and its first parent."""
        await self.guard.authorize("read", request.repository)
        view = await self.views.open(context, request.repository, request.consistency)
        heads: list[str] = []

        def prepare(history: History) -> queries.Stats:
            diff_range = diff_pb2.DiffRange(head=request.commit)
            ends, comparison = comparison_of(
                history, view, self.api, diff_range, diff_pb2.DiffOptions()
            )
            heads.append(ends.head.hex())
            return queries.Stats(comparison)

        def finish(
            history: History, found: queries.DiffTotals
        ) -> commit_pb2.GetCommitStatsResponse:
            return commit_pb2.GetCommitStatsResponse(
                oid=heads[0],
                files=found.files,
                additions=found.additions,
                deletions=found.deletions,
                truncated=bool(found.truncated_by),
                revision=revision_message(view),
            )

        timeout_s = read_timeout_s(self.api, context)
        return await self.history.ask(view, queries.Stats, prepare, finish, timeout_s)

    async def CheckObjectsExist(
        self, request: commit_pb2.CheckObjectsExistRequest, context: Context
    ) -> commit_pb2.CheckObjectsExistResponse:
        """Reports for each git revision or object id in the request whether it names an object. A
        name that matches no object is not an error.
        """
        await self.guard.authorize("read", request.repository)
        at_most = self.api.batch_objects_max
        if len(request.revisions) > at_most:
            raise LimitExceeded(
                f"{len(request.revisions)} revisions, api.batch_objects_max is {at_most}",
                limit="api.batch_objects_max",
                next_step="split it into several requests",
            )
        view = await self.views.open(context, request.repository, request.consistency)

        def read(history: History) -> commit_pb2.CheckObjectsExistResponse:
            names = request.revisions
            found, undecided = {}, set[bytes]()
            for name in dict.fromkeys(names):
                try:
                    found[name] = _found(history, view, name)
                except NeedsLongWalk as need:  # one job of a worker decides all names
                    undecided.update(need.oids)
            if undecided:
                raise NeedsLongWalk(undecided)
            return commit_pb2.CheckObjectsExistResponse(
                objects=[found[name] for name in names], revision=revision_message(view)
            )

        small = len(request.revisions) <= _CHECKED_AT_ONCE_MAX
        passed_max = _PASSED_BY_ONE + _PASSED_BY_EACH * at_most
        try:
            return await self.history.read(view, read, small=small, budget=passed_max)
        except ReadTooLarge:
            raise LimitExceeded(
                f"the revisions lead past more than {passed_max} commits, which is the most where "
                f"api.batch_objects_max is {at_most}",
                limit="api.batch_objects_max",
                next_step="split it into several requests, or name objects by their ids",
            ) from None

    async def ListFiles(
        self, request: commit_pb2.ListFilesRequest, context: Context
    ) -> commit_pb2.ListFilesResponse:
        """Returns a page of the paths of all files below a folder of a commit."""
        await self.guard.authorize("read", request.repository)
        folder = objects.normal_path(request.path)
        key = PageKey("files", request.repository, request.commit, folder)
        token = decoded_page(key, request.page_token, ("tree", "after", "commit"))
        at_most = self.api.page_size_max
        size = page_size(request.page_size, min(_FILES_PAGE_SIZE, at_most), at_most)
        view = await self.views.open_page(context, request.repository, request.consistency, token)
        start: dict[str, Any] = {}

        def prepare(history: History) -> queries.Tree:
            start.update(tree_start(history, view, request.commit, folder, token))
            return queries.Tree(
                tree=bytes.fromhex(start["tree"]),
                folder=folder,
                recursive=True,
                after=bytes.fromhex(start["after"]),
                limit=size,
                blobs_only=True,
            )

        def finish(history: History, found: Page[Listed]) -> commit_pb2.ListFilesResponse:
            paths = [entry.path for entry in found.items]
            count = count_that_fit(paths)
            more = found.more or count < len(paths)
            following = {**start, "after": paths[count - 1].hex()} if more else {}
            return commit_pb2.ListFilesResponse(
                paths=paths[:count],
                next_page_token=encoded_page(key, following, view) if more else "",
                tree_oid=start["tree"],
                revision=revision_message(view),
            )

        timeout_s = read_timeout_s(self.api, context)
        return await self.history.ask(view, queries.Tree, prepare, finish, timeout_s)

    async def SearchContent(
        self, request: commit_pb2.SearchContentRequest, context: Context
    ) -> commit_pb2.SearchContentResponse:
        """Searches the files of a commit, like `git grep`. It runs in a worker, because a pattern
        can take very long.
        """
        await self.guard.authorize("read", request.repository)
        api = self.api
        paths = normal_paths(api, request.paths)
        if request.matches_max < 0:
            raise InvalidArgument(f"matches_max must not be negative, got {request.matches_max}")
        if request.matches_max > api.search_matches_max:
            raise LimitExceeded(
                f"matches_max is {request.matches_max}, api.search_matches_max is "
                f"{api.search_matches_max}",
                limit="api.search_matches_max",
            )
        view = await self.views.open(context, request.repository, request.consistency)
        commits: list[str] = []

        def prepare(history: History) -> queries.Search:
            commit, tree = tree_of(history, view, request.commit, b"")
            commits.append(commit.hex() if commit else "")
            return queries.Search(
                tree=tree,
                pattern=request.pattern,
                regular_expression=request.regular_expression,
                ignore_case=request.ignore_case,
                paths=paths,
                matches_max=request.matches_max or min(_MATCHES, api.search_matches_max),
                search_bytes_max=api.search_bytes_max,
                search_cpu_s=api.search_cpu_s,
            )

        def finish(history: History, found: Page[Match]) -> commit_pb2.SearchContentResponse:
            matches = [
                commit_pb2.SearchContentResponse.Match(
                    path=match.path,
                    line_number=match.line_number,
                    line=match.line,
                    column=match.column,
                    blob_oid=match.oid.hex(),
                )
                for match in found.items
            ]
            count = count_that_fit(matches)
            return commit_pb2.SearchContentResponse(
                matches=matches[:count],
                commit_oid=commits[0],
                truncated_by="matches_max" if count < len(matches) else found.truncated_by,
                revision=revision_message(view),
            )

        timeout_s = read_timeout_s(self.api, context)
        return await self.history.ask(view, queries.Search, prepare, finish, timeout_s)

    async def _add_last_commits(
        self,
        view: RepositoryView,
        commit: str,
        response: commit_pb2.ListTreeResponse,
        timeout_s: float,
    ) -> None:
        paths = [entry.path for entry in response.entries]

        query = LastCommitsOfEntries(bytes.fromhex(commit), paths)
        commits = await self.history.ask(
            view,
            LastCommitsOfEntries,
            lambda _: query,
            lambda _, found: _last_commits(view, found),
            timeout_s,
        )
        for entry, last in zip(response.entries, commits, strict=True):
            entry.last_commit.CopyFrom(last)
        if response.ByteSize() > ANSWER_BYTES_MAX:
            for entry in response.entries:
                truncate_commit(entry.last_commit, _LAST_MESSAGE_BYTES_MAX, _LAST_HEADER_BYTES_MAX)

    def _log_paths(
        self, request: commit_pb2.ListCommitsRequest | commit_pb2.CountCommitsRequest
    ) -> list[bytes]:
        """Checks the limits of a log request and returns its normalized paths."""
        api = self.api
        check_count(api, len(request.revisions), "revisions")
        check_count(api, len(request.exclusions), "exclusions")
        return normal_paths(api, request.paths)


def _last_commits(view: RepositoryView, oids: Sequence[bytes]) -> list[commit_pb2.Commit]:
    """Returns a commit for each id, all of them truncated if they would not fit into an answer."""
    wanted = list(dict.fromkeys(oids))
    by_oid = dict(zip(wanted, commit_messages(view, wanted), strict=False))

    sizes = (by_oid[oid].ByteSize() for oid in oids)
    if len(by_oid) < len(wanted) or sum(sizes) > ANSWER_BYTES_MAX:
        limits = _LAST_MESSAGE_BYTES_MAX, _LAST_HEADER_BYTES_MAX
        by_oid = {oid: short_commit_message(view, oid, *limits) for oid in wanted}
    return [by_oid[oid] for oid in oids]


def _tag_named(history: History, view: RepositoryView, revision: bytes) -> bytes:
    oid = resolve(history, view, revision)
    kind = history.objects.object_type(oid)
    if kind != TAG:
        raise InvalidArgument(
            f"object {oid.hex()} is a {TYPE_NAMES[kind].decode()}, not an annotated tag",
            next_step="ask for a tag whose ref has a peeled_oid",
        )
    return oid


def _found(
    history: History, view: RepositoryView, name: bytes
) -> commit_pb2.CheckObjectsExistResponse.Object:
    found = commit_pb2.CheckObjectsExistResponse.Object(name=name)
    with contextlib.suppress(NotFound):
        oid = resolve(history, view, name)
        found.oid, found.type = oid.hex(), TYPES[history.objects.object_type(oid)]
    return found


def _log_ends(
    history: History,
    view: RepositoryView,
    request: commit_pb2.ListCommitsRequest | commit_pb2.CountCommitsRequest,
) -> tuple[list[bytes], list[bytes]]:
    names = list(request.revisions) or [b"HEAD"]
    tips = [resolve_commit(history, view, name) for name in names if name != AFTER]
    exclusions = [name for name in request.exclusions if name != BEFORE]
    return tips, [resolve_commit(history, view, name) for name in exclusions]


def _check_count_max(count_max: int) -> None:
    if count_max < 0:
        raise InvalidArgument(f"count_max must not be negative, got {count_max}")
