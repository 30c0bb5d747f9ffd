"""Parses the request stream of CommitFiles into a list of file actions and a stream of their
contents.

It checks the order of the messages, and enforces the limits of a stream.
"""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Sequence
from typing import Any

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.grpc.services.common.byte_streams import CHUNK_BYTES_MAX
from quorepo.rpc.edge.request.uploads import Upload
from quorepo.storage.errors import InvalidArgument, LimitExceeded
from quorepo.storage.history.revisions import shown
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.operations.files import PATH_BYTES_MAX, check_path
from quorepo.storage.operations.operation_jobs import CommitFiles, FileAction
from quorepo.storage.operations.patching import ApplyPatch
from quorepo.v1 import operation_pb2

_MODES = (0, 0o100644, 0o100755, 0o120000, 0o160000)
_PARENTS_MAX = 100
_PB = operation_pb2.CommitFilesRequest
_KINDS = {
    _PB.KIND_CREATE: "create",
    _PB.KIND_UPDATE: "update",
    _PB.KIND_WRITE: "write",
    _PB.KIND_DELETE: "delete",
    _PB.KIND_MOVE: "move",
    _PB.KIND_CHMOD: "chmod",
}
_WITH_CONTENT = ("create", "update", "write")


class CommitStream:
    """Parses the request stream of one CommitFiles call.

    Read `header` first, then `content` to its end. Only then is `actions` complete.
    """

    def __init__(self, messages: AsyncIterator[Any], limits: ApiSection) -> None:
        self._messages = messages
        self._limits = limits
        self._size = 0
        self._in_header: Sequence[Any] = ()
        self._allow_empty = False
        self._unambiguous = False
        self.actions: list[FileAction] = []
        self.apply_attributes = False
        self.parents: Sequence[bytes] | None = None  # revisions; None: the stream gives none
        self._is_patch = False  # then all content is the patch, and there are no actions

    async def header(self) -> operation_pb2.CommitFilesRequest.Header:
        """Reads the first message, and returns its header. Raises InvalidArgument without one."""
        first = await anext(self._messages, None)
        if first is None or first.WhichOneof("part") != "header":
            raise InvalidArgument("the first message of CommitFiles must be a header")
        header: operation_pb2.CommitFilesRequest.Header = first.header
        self._in_header, self._allow_empty = header.actions, header.allow_empty
        self._unambiguous = header.unambiguous
        return header

    def content(self, object_format: ObjectFormat) -> AsyncIterator[bytes]:
        """Returns an iterator over the bytes that a CommitFiles call streams: the new contents of
        all its files, or its patch.

        Raises:
            InvalidArgument: an action is invalid, or the stream is out of order or truncated.
            LimitExceeded: api.commit_files_max, api.commit_bytes_max.
        """
        if self._in_header:
            return self._content_of_header(object_format)
        return self._content_of_messages(object_format)

    async def _content_of_header(self, object_format: ObjectFormat) -> AsyncIterator[bytes]:
        """Yields the content of a header that holds all actions, and so is the only message."""
        pieces = []
        checked_bytes = 0
        for action in self._in_header:
            self._begin(action, object_format)

            # Checking all paths of a large header in one step would block the event loop.
            checked_bytes += len(action.path) + len(action.previous_path)
            if checked_bytes > PATH_BYTES_MAX:  # as much as one message of a stream may have
                checked_bytes = 0
                await asyncio.sleep(0)

            if content := action.content:
                self._add(content)
                pieces.append(content)

        if pieces:
            yield b"".join(pieces)  # the reader sets a timer for each piece

        if await anext(self._messages, None) is not None:
            raise InvalidArgument("nothing may follow a header that has the actions")

    async def _content_of_messages(self, object_format: ObjectFormat) -> AsyncIterator[bytes]:
        """Yields the content of the messages after the header. The last must be its checksum."""
        digest = hashlib.sha256()
        async for message in self._messages:
            if message.WhichOneof("part") == "sha256":
                if message.sha256 != digest.digest():
                    raise InvalidArgument("sha256 does not match the content that arrived")
                if await anext(self._messages, None) is not None:
                    raise InvalidArgument("sha256 must be the last message")
                return

            piece = self._accept(message, object_format)
            if piece:
                self._add(piece)
                digest.update(piece)
                yield piece

        raise InvalidArgument("the stream is truncated: its last message must be sha256")

    def _accept(
        self, message: operation_pb2.CommitFilesRequest, object_format: ObjectFormat
    ) -> bytes:
        """Records a message and returns its content, if any. Raises if it is out of place."""
        part = message.WhichOneof("part")
        if part == "action" and not self._is_patch:
            self._begin(message.action, object_format)
            return message.action.content

        if part == "chunk":
            return self._continue(message.chunk)

        is_before_content = not (self.actions or self._is_patch)
        if part == "options" and is_before_content:
            self.apply_attributes = message.options.apply_attributes
            return b""

        if part == "parents" and is_before_content and self.parents is None:
            self.parents = message.parents.revisions
            if len(message.parents.revisions) > _PARENTS_MAX:
                raise InvalidArgument(f"a commit takes at most {_PARENTS_MAX} parents")
            return b""

        if part == "patch" and is_before_content and not self.apply_attributes:
            self._is_patch = True
            return message.patch

        raise InvalidArgument(f"message {part or 'without a part'!r} is out of place")

    def operation(
        self, parents: list[bytes], spool: Upload, author: bytes, committer: bytes, message: bytes
    ) -> CommitFiles | ApplyPatch:
        """Builds the operation that commits the streamed file changes or applies the streamed
        patch, once their bytes are in `spool`.

        Raises InvalidArgument if a commit of files has no author.
        """
        file, limits = spool.path if spool.size_bytes else None, self._limits
        shared = file, spool.held, author, committer, message, self._allow_empty
        if self._is_patch:
            sizes = limits.rebase_commits_max, limits.commit_files_max, limits.commit_bytes_max
            return ApplyPatch(parents, *shared, *sizes, self._unambiguous)
        if not author:
            raise InvalidArgument("author needs a name and an email")
        base = parents[0] if parents else None
        return CommitFiles(base, self.actions, *shared, self.apply_attributes, parents[1:])

    def _add(self, piece: bytes) -> None:
        """Counts a piece of content towards the last action or the patch, and checks the limit."""
        self._size += len(piece)
        if self._size > self._limits.commit_bytes_max:
            raise LimitExceeded(
                f"the content exceeds api.commit_bytes_max ({self._limits.commit_bytes_max})",
                limit="api.commit_bytes_max",
            )
        if not self._is_patch:
            last = self.actions[-1]
            assert last.content is not None
            last.content = last.content[0], self._size

    def _begin(self, action: Any, object_format: ObjectFormat) -> None:
        """Validates an action, and appends it to `actions`."""
        if len(self.actions) >= self._limits.commit_files_max:
            raise LimitExceeded(
                f"more actions than api.commit_files_max ({self._limits.commit_files_max})",
                limit="api.commit_files_max",
                next_step="split them into several commits",
            )

        kind = _KINDS.get(action.kind)
        if kind is None:
            raise InvalidArgument(f"action {len(self.actions) + 1} has no kind")

        check_path(action.path)
        if (kind == "move") != bool(action.previous_path):
            raise InvalidArgument(f"{shown(action.path)}: previous_path belongs to a move")
        if action.previous_path:
            check_path(action.previous_path)

        if action.mode not in _MODES or (kind == "chmod" and not action.mode):
            raise InvalidArgument(
                f"{shown(action.path)}: mode {action.mode:o} is none of 100644, 100755, 120000, "
                "160000 (in octal; JSON needs 33188, 33261, 40960 or 57344)"
            )

        has_content = kind in _WITH_CONTENT or (kind == "move" and action.has_content)
        if not has_content and action.content:
            raise InvalidArgument(f"{shown(action.path)}: {kind} takes no content")

        # `content` is a byte range of the whole stream's content. `_add` moves its end.
        self.actions.append(
            FileAction(
                kind=kind,
                path=action.path,
                previous_path=action.previous_path,
                mode=action.mode,
                content=(self._size, self._size) if has_content else None,
                expected=_oid(action.expected_oid, object_format),
            )
        )

    def _continue(self, chunk: bytes) -> bytes:
        if not self._is_patch and (not self.actions or self.actions[-1].content is None):
            raise InvalidArgument("a chunk must follow an action that takes content")
        if len(chunk) > CHUNK_BYTES_MAX:
            raise InvalidArgument(f"a chunk has {len(chunk)} bytes, at most {CHUNK_BYTES_MAX}")
        return chunk


def _oid(text: str, object_format: ObjectFormat) -> bytes:
    try:
        raw = bytes.fromhex(text)
    except ValueError:
        raw = b"?"
    if raw and len(raw) != object_format.hash_bytes:
        raise InvalidArgument(f"expected_oid must be a full object id, got {text[:80]!r}")
    return raw
