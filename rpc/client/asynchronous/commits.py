"""`client.commits`: commits and the trees under them. Revisions are named as git names them."""

import hashlib
from collections.abc import AsyncIterator, Sequence
from datetime import datetime
from typing import Any

from quorepo.rpc.client import codecs, content_codecs
from quorepo.rpc.client.asynchronous.calls import Calls
from quorepo.rpc.client.asynchronous.listing import Listing, PagedCall
from quorepo.rpc.client.by_name import from_message
from quorepo.rpc.client.choices import choice
from quorepo.rpc.client.content_types import (
    BlameHunk,
    Commit,
    CommitStats,
    DivergingCounts,
    FoundObject,
    SearchResult,
    SignedBytes,
    TreeEntry,
)
from quorepo.rpc.client.errors import CutStream
from quorepo.rpc.client.literals import CommitOrder, Consistency
from quorepo.v1 import commit_pb2 as pb

_ORDERS = {"date": pb.COMMIT_ORDER_DATE, "topological": pb.COMMIT_ORDER_TOPOLOGICAL}


class Commits:
    """The client's methods for reading commits, history and trees.

    They call CommitService. All raise `quorepo.errors.ApiError`.
    """

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def get(
        self,
        repository: str,
        commit: str | bytes = b"HEAD",
        *,
        consistency: Consistency | None = None,
    ) -> Commit:
        """Returns one commit.

        Raises:
            NotFound
        """
        request = pb.GetCommitRequest(repository=repository, commit=codecs.to_bytes(commit))
        answer: pb.GetCommitResponse = await self._calls.unary(request, consistency=consistency)
        return content_codecs.commit(answer.commit)

    async def signed_bytes(
        self,
        repository: str,
        commit: str | bytes = b"HEAD",
        *,
        consistency: Consistency | None = None,
    ) -> SignedBytes:
        """Returns a commit's signature and the bytes that it signs, without verifying them.

        Raises:
            NotFound, LimitExceeded
        """
        request = pb.GetSignedBytesRequest(repository=repository, commit=codecs.to_bytes(commit))
        answer: pb.GetSignedBytesResponse = await self._calls.unary(
            request, consistency=consistency
        )
        return SignedBytes(answer.oid, answer.payload, answer.signature)

    def list(
        self,
        repository: str,
        *revisions: str | bytes,
        exclusions: Sequence[str | bytes] = (),
        paths: Sequence[str | bytes] = (),
        follow: bool = False,
        author: str | bytes = b"",
        message: str | bytes = b"",
        ignore_case: bool = False,
        since: datetime | None = None,
        until: datetime | None = None,
        first_parent: bool = False,
        order: CommitOrder = "date",
        parents_max: int = 0,
        source_repository: str = "",
        page_size: int = 0,
        consistency: Consistency | None = None,
    ) -> Listing[Commit]:
        """Lists commits as `git log` does, fetching pages on demand.

        Args:
            revisions: where the walk begins; none: HEAD.
            exclusions: what these reach is left out.
            paths: only commits that changed one of these.
            follow: follows the one file in `paths` through its renames.
            author: only commits whose author, "Name <email>", has this text; `message` likewise.
            since: and `until`: of the committer, both included.
            order: "date", or "topological": no parent before its children.
            parents_max: 1: no merges; 0: any number.
            source_repository: another repository, which has the first of `revisions`.
            page_size: 0: 100; a loop over the rows asks for 1,000 after the first page.
        """
        call = PagedCall(
            self._calls,
            pb.ListCommitsResponse,
            lambda: pb.ListCommitsRequest(
                repository=repository,
                **_tips(source_repository, revisions),
                exclusions=[codecs.to_bytes(exclusion) for exclusion in exclusions],
                paths=[codecs.to_bytes(path) for path in paths],
                follow=follow,
                author=codecs.to_bytes(author),
                message_contains=codecs.to_bytes(message),
                ignore_case=ignore_case,
                since=codecs.timestamp(since),
                until=codecs.timestamp(until),
                first_parent=first_parent,
                order=choice("order", _ORDERS, order),
                parents_max=parents_max,
                page_size=page_size,
            ),
            lambda answer: map(content_codecs.commit, answer.commits),
            consistency,
        )
        return Listing(call)

    def pushed(self, repository: str) -> Listing[Commit]:
        """Lists the new commits of a push that a callback is being asked to approve.

        New means that no visible ref had them. It needs the token that the callback received.
        """
        return self.list(repository, "@{after}", exclusions=["@{before}"])

    async def count(
        self,
        repository: str,
        *revisions: str | bytes,
        exclusions: Sequence[str | bytes] = (),
        paths: Sequence[str | bytes] = (),
        since: datetime | None = None,
        until: datetime | None = None,
        first_parent: bool = False,
        count_max: int = 0,
        source_repository: str = "",
        consistency: Consistency | None = None,
    ) -> int:
        """Counts the commits that `commits.list` would return, as `git rev-list --count` does;
        stops at `count_max`, unless that is 0.
        """
        request = pb.CountCommitsRequest(
            repository=repository,
            **_tips(source_repository, revisions),
            exclusions=[codecs.to_bytes(exclusion) for exclusion in exclusions],
            paths=[codecs.to_bytes(path) for path in paths],
            since=codecs.timestamp(since),
            until=codecs.timestamp(until),
            first_parent=first_parent,
            count_max=count_max,
        )
        answer: pb.CountCommitsResponse = await self._calls.unary(request, consistency=consistency)
        return answer.count

    async def count_diverging(
        self,
        repository: str,
        left: str | bytes,
        right: str | bytes,
        *,
        count_max: int = 0,
        source_repository: str = "",
        consistency: Consistency | None = None,
    ) -> DivergingCounts:
        """Counts the commits that only one of two revisions reaches, for each side.

        Args:
            count_max: of both together; counting stops there; 0: no bound.
            source_repository: another repository, which has `right`.
        """
        request = pb.CountDivergingCommitsRequest(
            repository=repository,
            left=codecs.to_bytes(left),
            right=codecs.own(source_repository, right),
            foreign=codecs.foreign(source_repository, right),
            count_max=count_max,
        )
        answer: pb.CountDivergingCommitsResponse = await self._calls.unary(
            request, consistency=consistency
        )
        return DivergingCounts(answer.left_count, answer.right_count)

    async def last_for_path(
        self,
        repository: str,
        path: str | bytes,
        commit: str | bytes = b"HEAD",
        *,
        consistency: Consistency | None = None,
    ) -> Commit | None:
        """Returns the last commit that changed a file or folder; None if no commit ever had it."""
        request = pb.GetLastCommitForPathRequest(
            repository=repository, commit=codecs.to_bytes(commit), path=codecs.to_bytes(path)
        )
        answer: pb.GetLastCommitForPathResponse = await self._calls.unary(
            request, consistency=consistency
        )
        return content_codecs.commit(answer.commit) if answer.HasField("commit") else None

    async def stats(
        self,
        repository: str,
        commit: str | bytes = b"HEAD",
        *,
        consistency: Consistency | None = None,
    ) -> CommitStats:
        """Counts the files and lines that a commit changed against its first parent."""
        request = pb.GetCommitStatsRequest(repository=repository, commit=codecs.to_bytes(commit))
        answer: pb.GetCommitStatsResponse = await self._calls.unary(
            request, consistency=consistency
        )
        return from_message(CommitStats, answer)

    async def check_objects(
        self,
        repository: str,
        revisions: Sequence[str | bytes],
        *,
        consistency: Consistency | None = None,
    ) -> tuple[FoundObject, ...]:
        """Resolves each revision to its object, in order; an unknown revision is no error."""
        request = pb.CheckObjectsExistRequest(
            repository=repository, revisions=[codecs.to_bytes(revision) for revision in revisions]
        )
        answer: pb.CheckObjectsExistResponse = await self._calls.unary(
            request, consistency=consistency
        )
        return tuple(content_codecs.found_object(found) for found in answer.objects)

    async def is_ancestor(
        self,
        repository: str,
        ancestor: str | bytes,
        descendant: str | bytes,
        *,
        consistency: Consistency | None = None,
    ) -> bool:
        """Returns whether a commit is an ancestor of another, or the same commit."""
        request = pb.IsAncestorRequest(
            repository=repository,
            ancestor=codecs.to_bytes(ancestor),
            descendant=codecs.to_bytes(descendant),
        )
        answer: pb.IsAncestorResponse = await self._calls.unary(request, consistency=consistency)
        return answer.is_ancestor

    def tree(
        self,
        repository: str,
        commit: str | bytes = b"HEAD",
        path: str | bytes = b"",
        *,
        recursive: bool = False,
        with_folders: bool = False,
        with_last_commit: bool = False,
        page_size: int = 1000,
        consistency: Consistency | None = None,
    ) -> Listing[TreeEntry]:
        """Lists a folder's tree entries, or recursively all entries below it.

        Args:
            with_folders: with `recursive`: folders too, each before what is in it.
            with_last_commit: each entry with the last commit that changed it.
        """
        call = PagedCall(
            self._calls,
            pb.ListTreeResponse,
            lambda: pb.ListTreeRequest(
                repository=repository,
                commit=codecs.to_bytes(commit),
                path=codecs.to_bytes(path),
                recursive=recursive,
                with_folders=with_folders,
                with_last_commit=with_last_commit,
                page_size=page_size,
            ),
            lambda answer: map(content_codecs.tree_entry, answer.entries),
            consistency,
        )
        return Listing(call)

    async def entry(
        self,
        repository: str,
        path: str | bytes,
        commit: str | bytes = b"HEAD",
        *,
        consistency: Consistency | None = None,
    ) -> TreeEntry:
        """Returns the tree entry at one path of a commit.

        Raises:
            NotFound
        """
        request = pb.GetTreeEntryRequest(
            repository=repository, commit=codecs.to_bytes(commit), path=codecs.to_bytes(path)
        )
        answer: pb.GetTreeEntryResponse = await self._calls.unary(request, consistency=consistency)
        return content_codecs.tree_entry(answer.entry)

    def files(
        self,
        repository: str,
        commit: str | bytes = b"HEAD",
        path: str | bytes = b"",
        *,
        page_size: int = 1000,
        consistency: Consistency | None = None,
    ) -> Listing[bytes]:
        """Lists the paths of all files below a folder, in order, without submodules."""
        call = PagedCall(
            self._calls,
            pb.ListFilesResponse,
            lambda: pb.ListFilesRequest(
                repository=repository,
                commit=codecs.to_bytes(commit),
                path=codecs.to_bytes(path),
                page_size=page_size,
            ),
            lambda answer: answer.paths,
            consistency,
        )
        return Listing(call)

    async def search(
        self,
        repository: str,
        pattern: str | bytes,
        commit: str | bytes = b"HEAD",
        *,
        regular_expression: bool = False,
        ignore_case: bool = False,
        paths: Sequence[str | bytes] = (),
        matches_max: int = 100,
        consistency: Consistency | None = None,
    ) -> SearchResult:
        """Searches a commit's files for a text, or for a Python regular expression over UTF-8.

        The search is bounded by matches, bytes and time: check `truncated_by`.

        Args:
            paths: only files at or below these.
        """
        request = pb.SearchContentRequest(
            repository=repository,
            commit=codecs.to_bytes(commit),
            pattern=codecs.to_bytes(pattern),
            regular_expression=regular_expression,
            ignore_case=ignore_case,
            paths=[codecs.to_bytes(path) for path in paths],
            matches_max=matches_max,
        )
        answer: pb.SearchContentResponse = await self._calls.unary(request, consistency=consistency)
        return from_message(SearchResult, answer)

    async def blame(
        self,
        repository: str,
        path: str | bytes,
        commit: str | bytes = b"HEAD",
        *,
        first_line: int = 1,
        last_line: int = 0,
        consistency: Consistency | None = None,
    ) -> AsyncIterator[BlameHunk]:
        """Yields a file's hunks in order, each with the commit that its lines come from.

        Args:
            last_line: included; 0: to the end.

        Raises:
            NotFound
            CutStream: the stream was damaged or incomplete; the earlier items were correct.
        """
        request = pb.BlameRequest(
            repository=repository,
            commit=codecs.to_bytes(commit),
            path=codecs.to_bytes(path),
            first_line=first_line,
            last_line=last_line,
            grouped=True,
        )
        digest = hashlib.sha256()
        expected_digest: bytes | None = None
        commits: dict[str, Commit] = {}
        async for message in self._calls.stream(request, consistency=consistency):
            part = message.WhichOneof("part")
            for hunk in [message.hunk] if part == "hunk" else message.group.hunks:
                digest.update(
                    f"{hunk.commit_oid} {hunk.first_line} {hunk.line_count} "
                    f"{hunk.original_first_line}\n".encode()
                )
                if hunk.HasField("commit"):
                    commits[hunk.commit_oid] = content_codecs.commit(hunk.commit)
                yield content_codecs.blame_hunk(hunk, commits[hunk.commit_oid])
            if part == "trailer":
                expected_digest = message.trailer.sha256
            elif part == "group" and message.group.HasField("trailer"):
                expected_digest = message.group.trailer.sha256
        if expected_digest != digest.digest():
            raise CutStream("the blame arrived damaged or incomplete", reason="CUT_STREAM")


def _tips(source_repository: str, revisions: Sequence[str | bytes]) -> dict[str, Any]:
    """The fields of a request that say where a log begins."""
    names = [codecs.to_bytes(revision) for revision in revisions]
    if not source_repository:
        return {"revisions": names}
    first, *rest = names or [b"HEAD"]
    return {"revisions": [b"", *rest], "foreign": codecs.foreign(source_repository, first)}
