"""Converts a blame from `storage/history/streams.py` into the messages of the Blame stream.

Owns their order and what is put together.
"""

import contextlib
import hashlib
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence

from quorepo.rpc.edge.grpc.services.common.message_groups import Group
from quorepo.storage.history.blame.blame import BlamedLines
from quorepo.storage.history.streams import BlameHeader, BlameHunk, Part
from quorepo.v1 import commit_pb2, common_pb2

_COMMITS_PER_READ = 100  # read at a time
_PATH_BYTES_PER_READ = 1024 * 1024

_Response = commit_pb2.BlameResponse
# It returns at least the first commit.
ReadCommits = Callable[[Sequence[bytes]], Awaitable[Sequence[commit_pb2.Commit]]]


async def blame_messages(
    parts: AsyncGenerator[Part],
    revision: common_pb2.Revision,
    read_commits: ReadCommits,
    grouped: bool,
) -> AsyncIterator[_Response]:
    """Yields a blame's header, hunks and trailer. Each commit comes with its first hunk."""
    first_part = await anext(parts)
    assert isinstance(first_part, BlameHeader)
    header = _Response.Header(
        commit_oid=first_part.commit.hex(),
        blob_oid=first_part.blob.hex(),
        line_count=first_part.line_count,
        revision=revision,
    )
    stream = _Grouped(header) if grouped else _OneByOne(header)
    for message in stream.begin():
        yield message

    hunks = _Hunks(read_commits)
    async with contextlib.aclosing(_batches(parts)) as batches:
        async for batch in batches:
            while batch:
                made = await hunks.made_of(batch)
                del batch[: len(made)]
                for hunk in made:
                    for message in stream.hunk(hunk):
                        yield message
    yield stream.end(_Response.Trailer(sha256=hunks.digest.digest()))


async def _batches(parts: AsyncIterator[Part]) -> AsyncGenerator[list[BlamedLines]]:
    """Yields the hunks in groups whose commits are read together."""
    batch: list[BlamedLines] = []
    path_bytes = 0
    async for part in parts:
        assert isinstance(part, BlameHunk)
        batch.append(part.lines)
        path_bytes += part.lines.path_bytes
        if len(batch) == _COMMITS_PER_READ or path_bytes > _PATH_BYTES_PER_READ:
            yield batch
            batch, path_bytes = [], 0
    yield batch


class _Hunks:
    """Converts blame hunks to messages, and remembers which commits were sent already."""

    def __init__(self, read_commits: ReadCommits) -> None:
        self.digest = hashlib.sha256()
        self._read_commits = read_commits
        self._sent: set[bytes] = set()

    async def made_of(self, batch: Sequence[BlamedLines]) -> list[_Response.Hunk]:
        """Converts the hunks, or only the first ones if their commits are very long."""
        oids = dict.fromkeys(part.commit for part in batch)
        new = [oid for oid in oids if oid not in self._sent]
        commits = dict(zip(new, await self._read_commits(new), strict=False)) if new else {}
        self._sent.update(commits)
        hunks = []
        lines = []
        for part in batch:
            if part.commit not in self._sent:
                break
            commit, first, count = part.commit.hex(), part.first_line, part.line_count
            original = part.original_first_line
            lines.append(f"{commit} {first} {count} {original}\n")
            hunk = _Response.Hunk(
                commit_oid=commit,
                first_line=first,
                line_count=count,
                original_first_line=original,
                original_path=part.original_path,
                commit=commits.pop(part.commit, None),
                boundary=part.is_boundary,
            )
            hunks.append(hunk)
        self.digest.update("".join(lines).encode())
        return hunks


class _OneByOne:
    def __init__(self, header: _Response.Header) -> None:
        self._header = header

    def begin(self) -> list[_Response]:
        return [_Response(header=self._header)]

    def hunk(self, hunk: _Response.Hunk) -> list[_Response]:
        return [_Response(hunk=hunk)]

    def end(self, trailer: _Response.Trailer) -> _Response:
        return _Response(trailer=trailer)


class _Grouped:
    """Packs several blame hunks into each message.

    The first message also carries the response's header, and the last one its trailer.
    """

    def __init__(self, header: _Response.Header) -> None:
        self._header: _Response.Header | None = header
        self._group: Group[_Response.Hunk] = Group()

    def begin(self) -> list[_Response]:
        return []

    def hunk(self, hunk: _Response.Hunk) -> list[_Response]:
        return [self._take()] if self._group.add(hunk) else []

    def end(self, trailer: _Response.Trailer) -> _Response:
        last = self._take()
        last.group.trailer.CopyFrom(trailer)
        return last

    def _take(self) -> _Response:
        header, self._header = self._header, None
        message = _Response(group=_Response.HunkGroup(header=header))
        message.group.hunks.extend(self._group.take())  # in place, or they would be copied twice
        return message
