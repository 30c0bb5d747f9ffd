"""`client.diffs`: what changed between two commits."""

import hashlib
import logging
from collections.abc import AsyncIterator, Iterable, Sequence

from quorepo.rpc.client import codecs, content_codecs
from quorepo.rpc.client.asynchronous.calls import Calls
from quorepo.rpc.client.asynchronous.listing import Listing, PagedCall
from quorepo.rpc.client.content_types import DiffOptions, DiffStats, FileChange, FilePatch
from quorepo.rpc.client.errors import CutStream
from quorepo.rpc.client.literals import Consistency
from quorepo.rpc.client.warning_header import OnWarning
from quorepo.v1 import diff_pb2 as pb

log = logging.getLogger(__name__)


class Diffs:
    """The client's methods for comparing two commits.

    They call DiffService. All raise `quorepo.errors.ApiError`.

    `base` empty: the first parent of `head`, or nothing for a root commit. `from_merge_base`
    compares as `git diff BASE...HEAD`. `source_repository`: another repository, which has `head`.
    `on_warning` gets each warning, such as of several merge bases; by default it is logged.
    """

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def patches(
        self,
        repository: str,
        base: str | bytes,
        head: str | bytes,
        *,
        paths: Sequence[str | bytes] = (),
        options: DiffOptions | None = None,
        from_merge_base: bool = False,
        source_repository: str = "",
        consistency: Consistency | None = None,
        on_warning: OnWarning | None = None,
    ) -> AsyncIterator[FilePatch]:
        """Yields each changed file with its patch; together what `git diff` prints.

        Raises:
            CutStream: it arrived damaged or incomplete.
            LimitExceeded: the diff is larger than a limit; what came before is right.
        """
        request = pb.DiffRequest(
            repository=repository,
            range=content_codecs.diff_range(
                base, codecs.own(source_repository, head), from_merge_base
            ),
            foreign=codecs.foreign(source_repository, head),
            options=content_codecs.diff_options(options, paths),
            format=pb.DIFF_FORMAT_PATCH,
            grouped=True,
        )

        digest = hashlib.sha256()
        change: pb.FileChange | None = None  # whose chunks are on the way
        chunks: list[bytes] = []
        trailer: pb.DiffResponse.Trailer | None = None
        async for message in self._calls.stream(request, consistency=consistency):
            part = message.WhichOneof("part")
            if part == "header":
                _pass_on(message.header.warnings, on_warning)
            elif part == "chunk":
                digest.update(message.chunk)
                chunks.append(message.chunk)
                continue
            elif part == "trailer":
                trailer = message.trailer
            elif part == "group":
                trailer = _ends_of(message.group, on_warning)

            # Any message other than a chunk ends the previous file's patch.
            if change is not None:
                yield content_codecs.file_patch(change, b"".join(chunks))
            change = message.change if part == "change" else None
            chunks = []

            for whole in message.group.changes:
                digest.update(whole.patch)
                yield content_codecs.file_patch(whole, whole.patch)

        if trailer is None or trailer.sha256 != digest.digest():
            raise CutStream("the diff arrived damaged or incomplete", reason="CUT_STREAM")
        if trailer.truncated_by:
            raise codecs.truncation_error("the diff", trailer.truncated_by)

    async def counted_changes(
        self,
        repository: str,
        base: str | bytes,
        head: str | bytes,
        *,
        paths: Sequence[str | bytes] = (),
        options: DiffOptions | None = None,
        from_merge_base: bool = False,
        source_repository: str = "",
        consistency: Consistency | None = None,
        on_warning: OnWarning | None = None,
    ) -> AsyncIterator[FileChange]:
        """Yields each changed file with its added and deleted lines, like `git diff --numstat`.

        Raises:
            CutStream: it arrived incomplete.
            LimitExceeded: the diff is larger than a limit; what came before is right.
        """
        request = pb.DiffRequest(
            repository=repository,
            range=content_codecs.diff_range(
                base, codecs.own(source_repository, head), from_merge_base
            ),
            foreign=codecs.foreign(source_repository, head),
            options=content_codecs.diff_options(options, paths),
            format=pb.DIFF_FORMAT_NUMSTAT,
            grouped=True,
        )
        trailer: pb.DiffResponse.Trailer | None = None
        async for message in self._calls.stream(request, consistency=consistency):
            part = message.WhichOneof("part")
            if part == "header":
                _pass_on(message.header.warnings, on_warning)
            elif part == "trailer":
                trailer = message.trailer
            elif part == "group":
                trailer = _ends_of(message.group, on_warning)
            for change in [message.change] if part == "change" else message.group.changes:
                yield content_codecs.file_change(change)
        if trailer is None:
            raise CutStream("the diff arrived incomplete", reason="CUT_STREAM")
        if trailer.truncated_by:
            raise codecs.truncation_error("the diff", trailer.truncated_by)

    def changes(
        self,
        repository: str,
        base: str | bytes,
        head: str | bytes,
        *,
        paths: Sequence[str | bytes] = (),
        options: DiffOptions | None = None,
        from_merge_base: bool = False,
        source_repository: str = "",
        page_size: int = 1000,
        consistency: Consistency | None = None,
        on_warning: OnWarning | None = None,
    ) -> Listing[FileChange]:
        """Lists the changed paths, without counting lines."""

        def rows(answer: pb.ListChangedPathsResponse) -> Iterable[FileChange]:
            _pass_on(answer.warnings, on_warning)
            return map(content_codecs.file_change, answer.changes)

        call = PagedCall(
            self._calls,
            pb.ListChangedPathsResponse,
            lambda: pb.ListChangedPathsRequest(
                repository=repository,
                range=content_codecs.diff_range(
                    base, codecs.own(source_repository, head), from_merge_base
                ),
                foreign=codecs.foreign(source_repository, head),
                options=content_codecs.diff_options(options, paths),
                page_size=page_size,
            ),
            rows,
            consistency,
        )
        return Listing(call)

    async def stats(
        self,
        repository: str,
        base: str | bytes,
        head: str | bytes,
        *,
        paths: Sequence[str | bytes] = (),
        options: DiffOptions | None = None,
        from_merge_base: bool = False,
        source_repository: str = "",
        consistency: Consistency | None = None,
    ) -> DiffStats:
        """Counts the changed files and lines."""
        request = pb.GetDiffStatsRequest(
            repository=repository,
            range=content_codecs.diff_range(
                base, codecs.own(source_repository, head), from_merge_base
            ),
            foreign=codecs.foreign(source_repository, head),
            options=content_codecs.diff_options(options, paths),
        )
        answer: pb.GetDiffStatsResponse = await self._calls.unary(request, consistency=consistency)
        return DiffStats(
            base_oid=answer.base_oid,
            head_oid=answer.head_oid,
            files=answer.files,
            additions=answer.additions,
            deletions=answer.deletions,
            truncated_by=answer.truncated_by,
            warnings=tuple(answer.warnings),
        )


def _ends_of(
    group: pb.DiffResponse.ChangeGroup, on_warning: OnWarning | None
) -> pb.DiffResponse.Trailer | None:
    """Passes on the warnings of a group's header, and returns its trailer if it has one."""
    if group.HasField("header"):
        _pass_on(group.header.warnings, on_warning)
    return group.trailer if group.HasField("trailer") else None


def _pass_on(warnings: Iterable[str], on_warning: OnWarning | None) -> None:
    for warning in warnings:
        (on_warning or log.warning)(warning)
