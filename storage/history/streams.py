"""The queries whose results are too large for one message, and are streamed: a diff, a patch, a
blame, an archive, a bundle.

They are written part by part. A part is one byte, `J` (a record in JSON) or `B` (bytes of content),
then four bytes of length and the body. Bytes belong to the record before them.
"""

import errno
import struct
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import IO, Any, ClassVar

from msgspec import Struct

from quorepo.storage.errors import LimitExceeded, StorageFull
from quorepo.storage.history.archives.archive import write_archive
from quorepo.storage.history.archives.archive_files import Export
from quorepo.storage.history.archives.archive_lfs import LfsContents
from quorepo.storage.history.archives.bundle import write_bundle
from quorepo.storage.history.blame.blame import BlamedLines, BlameState, blame, count_lines
from quorepo.storage.history.diff.changed_paths import Change
from quorepo.storage.history.diff.patches import FilePatch, expect_patches, file_patch
from quorepo.storage.history.history_jobs import cached_history
from quorepo.storage.history.history_source import History, UnstoredTree
from quorepo.storage.history.patch_files import (
    MAILS_WARNING,
    mail_head,
    mails_omit_changes,
    series,
    too_large,
    whole_diff,
)
from quorepo.storage.history.queries import Comparison, DiffTotals
from quorepo.storage.packs.read_budget import TooMuchWork
from quorepo.storage.workers.job_frames import decode, encode_in_child
from quorepo.storage.workers.jobs import Job, JobContext, result_too_large

CHUNK_BYTES = 256 * 1024
PART_HEADER = struct.Struct(">cL")
_RECORD_BYTES_MAX = 4 * 1024 * 1024  # no message of the API could hold its paths
_RECORD_BYTES = 300  # about as many as a change or a hunk takes


class ChangedFile(Struct, tag=True):
    """The record of one changed file in a streamed diff. Its patch follows as bytes."""

    change: Change
    additions: int = 0
    deletions: int = 0
    is_binary: bool = False
    is_left_out: bool = False


class BlameHeader(Struct, tag=True):
    """The first record of a streamed blame: the commit, the blob and its number of lines."""

    commit: bytes
    blob: bytes
    line_count: int


class BlameHunk(Struct, tag=True):
    """A record of a streamed blame after the header: a run of lines from one commit."""

    lines: BlamedLines


Record = ChangedFile | DiffTotals | BlameHeader | BlameHunk
Part = Record | bytes


class PartWriter:
    """Writes the records and bytes of a streamed response to a file, and reports its progress."""

    def __init__(self, file: IO[bytes], flushed: Callable[[int], None]) -> None:
        """Writes parts to `file`. Calls `flushed` with the readable size about once per chunk."""
        self._file = file
        self._flushed = flushed
        self._written = self._reported = 0
        self._pending = bytearray()

    def record(self, value: Record) -> None:
        """Writes one structured record of a streamed response, such as a diff's file header, as
        JSON.
        """
        body = encode_in_child(value)
        if len(body) > _RECORD_BYTES_MAX:
            raise result_too_large(len(body), _RECORD_BYTES_MAX)
        self._flush_bytes()
        self._part(b"J", body)

    def write(self, data: Any) -> int:
        """Appends raw content bytes to a streamed response. Archive writers call it like a file's
        `write`.
        """
        if len(self._pending) + len(data) < CHUNK_BYTES:
            self._pending += data
            return len(data)

        # Full chunks go to the file without a copy.
        rest = memoryview(data)
        while len(rest) >= (missing := CHUNK_BYTES - len(self._pending)):
            self._part(b"B", self._pending, rest[:missing])
            self._pending.clear()
            rest = rest[missing:]
        self._pending += rest
        return len(data)

    def flush(self) -> None:
        """Does nothing: the chunks of a streamed response are written when they are full."""

    def finish(self) -> None:
        """Writes the buffered rest of a streamed response to its file, and reports the file's final
        size.
        """
        self._flush_bytes()
        self._flush_and_report()

    def _flush_bytes(self) -> None:
        if self._pending:
            self._part(b"B", self._pending)
            self._pending.clear()

    def _part(self, kind: bytes, body: Any, more: bytes | memoryview = b"") -> None:
        size = len(body) + len(more)
        self._written += PART_HEADER.size + size
        self._file.writelines((PART_HEADER.pack(kind, size), body, more))
        if self._written - self._reported >= CHUNK_BYTES:
            self._flush_and_report()

    def _flush_and_report(self) -> None:
        self._file.flush()
        self._reported = self._written
        self._flushed(self._written)


class PartList:
    """Collects a streamed response in memory. Raises TooMuchWork beyond `bytes_max` bytes."""

    def __init__(self, bytes_max: int) -> None:
        self.parts: list[Part] = []
        self._left = bytes_max

    def record(self, value: Record) -> None:
        """Keeps one structured record of a streamed response, such as a diff's file header, in
        memory.
        """
        self._take(_RECORD_BYTES)
        self.parts.append(value)

    def write(self, data: Any) -> int:
        """Appends raw content bytes to a streamed response that is collected in memory."""
        content = bytes(data)
        self._take(len(content))
        starts = range(0, len(content), CHUNK_BYTES)
        self.parts += [content[start : start + CHUNK_BYTES] for start in starts]
        return len(content)

    def _take(self, size: int) -> None:
        self._left -= size
        if self._left < 0:
            raise TooMuchWork


def decode_part(kind: bytes, body: bytes) -> Part:
    """Decodes one frame of a streamed response: a JSON record if `kind` is `J`, and otherwise
    content bytes. Raises msgspec.DecodeError for a bad record.
    """
    part: Part = decode(body, Record) if kind == b"J" else body
    return part


class Diff(Struct, tag=True):
    """Streams a diff: each `ChangedFile`, with its patch if `format` is "patch"; then
    `DiffTotals`."""

    label: ClassVar[str] = "diff"
    comparison: Comparison
    format: str
    context_lines: int
    diff_bytes_max: int

    def write(self, history: History, out: PartWriter | PartList) -> None:
        """Streams a record for each changed file, with its patch if requested, then the totals."""
        changes, truncated_by = self.comparison.changes(history)
        additions = deletions = files = 0
        left, attributes = self.diff_bytes_max, self.comparison.attributes(history)
        reads_files = self.format in ("numstat", "patch")
        if reads_files:
            expect_patches(history, changes)

        for change in changes:
            patch = FilePatch(None)
            if reads_files:
                patch = file_patch(
                    history,
                    change,
                    self.context_lines,
                    self.comparison.diff_file_bytes_max,
                    with_text=self.format == "patch",
                    attributes=attributes,
                )
            additions += patch.additions
            deletions += patch.deletions
            left -= len(patch.text or b"")
            if left < 0:
                truncated_by = "api.diff_bytes_max"
                break
            files += 1
            out.record(
                ChangedFile(
                    change, patch.additions, patch.deletions, patch.is_binary, patch.is_left_out
                )
            )
            out.write(patch.text or b"")
        out.record(DiffTotals(files, additions, deletions, truncated_by))


class PatchFile(Struct, tag=True):
    """Streams the changes from `base` to `head` as one diff, or as one mail per commit.

    If `base` is empty, it streams only the changes of the commit `head`. Warnings stand where
    `git apply`, `git am` and patch(1) skip them.
    """

    label: ClassVar[str] = "diff"
    base: bytes
    head: bytes
    as_mails: bool
    diff_files_max: int
    diff_file_bytes_max: int
    diff_bytes_max: int
    merged: UnstoredTree | None = (
        None  # the result of merging `head` into `base`: a diff ends there
    )
    warning: str = ""  # why that result is unknown

    def write(self, history: History, out: PartWriter) -> None:
        """Streams the whole patch, or raises LimitExceeded before its first byte."""
        pieces, size = [], 0  # held back, so that a refusal comes before the first byte
        for piece in self._pieces(history):
            if (size := size + len(piece)) > self.diff_bytes_max:
                raise too_large("the patch", "api.diff_bytes_max")
            pieces.append(piece)
        for piece in pieces:
            out.write(piece)

    def _pieces(self, history: History) -> Iterator[bytes]:
        if self.base and not self.as_mails:
            if self.warning:
                yield f"# {self.warning}\n".encode()
            tree = self.merged.oid if self.merged else history.root_of(self.head)[1]
            yield from self._diff(history.including(self.merged), self.base, tree)
            return

        commits = series(history, self.base, self.head) if self.base else [self.head]
        warns = self.base and (
            self.warning or mails_omit_changes(history, self.base, self.head, self.merged)
        )
        if warns and not commits:
            yield MAILS_WARNING
        for number, commit in enumerate(commits, 1):
            if self.as_mails:
                yield mail_head(history, commit, number, len(commits))
            if warns and number == 1:
                yield MAILS_WARNING
            parent = next(iter(history.parents_of(commit)), b"")
            yield from self._diff(history, parent, history.root_of(commit)[1])

    def _diff(self, history: History, old: bytes, tree: bytes) -> Iterator[bytes]:
        comparison = Comparison(
            old and history.root_of(old)[1],
            tree,
            paths=(),
            renames=True,
            similarity=50,
            copies=False,
            diff_files_max=self.diff_files_max,
            diff_file_bytes_max=self.diff_file_bytes_max,
        )
        return whole_diff(history, comparison, with_binary=self.as_mails)


class Blame(Struct, tag=True):
    """Streams the blame of a file: a `BlameHeader`, then each `BlameHunk`."""

    label: ClassVar[str] = "blame"
    commit: bytes
    blob: bytes
    path: bytes
    first_line: int
    last_line: int
    blame_lines_max: int
    blame_file_bytes_max: int
    begun: BlameState | None = None
    ignored: Sequence[bytes] = ()  # commits

    def write(self, history: History, out: PartWriter | PartList) -> None:
        """Blames the requested lines of a file, and streams a header and then each run of lines."""
        bytes_max, lines_max = self.blame_file_bytes_max, self.blame_lines_max
        size = history.objects.object_size(self.blob)
        if size > bytes_max:
            raise LimitExceeded(
                f"the file has {size} bytes, api.blame_file_bytes_max is {bytes_max}",
                limit="api.blame_file_bytes_max",
            )
        history.require_commit_graph()
        history.spend(size // 4096)
        count = count_lines(history.blob(self.blob))
        first = max(1, self.first_line)
        last = min(count, self.last_line or count)
        if last - first + 1 > lines_max:
            raise LimitExceeded(
                f"{last - first + 1} lines to blame, api.blame_lines_max is {lines_max}",
                limit="api.blame_lines_max",
                next_step="ask for fewer lines with first_line and last_line",
            )
        hunks = blame(
            history,
            self.commit,
            self.path,
            first,
            last,
            bytes_max,
            lambda: history.spend(5),
            self.begun,
            self.ignored,
        )
        out.record(BlameHeader(self.commit, self.blob, count))
        for hunk in hunks:
            out.record(BlameHunk(hunk))


class Archive(Struct, tag=True):
    """Streams the files of a tree as a tar or zip archive."""

    label: ClassVar[str] = "archive"
    tree: bytes
    format: str
    prefix: bytes
    moment: int
    comment: str
    archive_bytes_max: int
    paths: Sequence[bytes]
    export: Export | None = None
    lfs: LfsContents | None = None

    def write(self, history: History, out: PartWriter) -> None:
        """Streams the files of a tree to `out` as a tar, tar.gz or zip file."""
        write_archive(
            history,
            self.tree,
            out,  # type: ignore[arg-type]  # only written to
            kind=self.format,
            prefix=self.prefix,
            moment=self.moment,
            comment=self.comment,
            bytes_max=self.archive_bytes_max,
            paths=self.paths,
            export=self.export,
            lfs=self.lfs,
        )


class Bundle(Struct, tag=True):
    """Streams a git bundle. `refs` are (name, id)."""

    label: ClassVar[str] = "bundle"
    refs: list[tuple[bytes, bytes]]
    exclusions: list[bytes]
    bundle_bytes_max: int

    def write(self, history: History, out: PartWriter, pack: Path) -> None:
        """Streams a git bundle to `out`, using `pack` as a temporary file."""
        write_bundle(
            history,
            self.refs,
            self.exclusions,
            out,  # type: ignore[arg-type]  # only written to
            pack,
            self.bundle_bytes_max,
        )


class Content(Struct, tag=True):
    """Streams the content of one object."""

    label: ClassVar[str] = "content"
    oid: bytes

    def write(self, history: History, out: PartWriter) -> None:
        """Streams the content of one git object to `out`."""
        out.write(history.read(self.oid)[1])


Stream = Diff | PatchFile | Blame | Archive | Bundle | Content


class WriteStream(Job[None]):
    """The job that writes a streamed response, such as a diff, to the new file `out`.

    Each progress message gives the number of bytes of `out` that are ready to be read.
    """

    name = "history_stream"
    stream: Stream
    out: Path

    def run(self, context: JobContext) -> None:
        """Writes a streamed response, such as a diff, to a file, and reports how much is ready."""
        history = cached_history(context.repository)
        try:
            with self.out.open("xb") as file:
                writer = PartWriter(file, lambda size: context.progress(str(size)))
                if isinstance(self.stream, Bundle):
                    self.stream.write(history, writer, self.out.with_suffix(".pack"))
                else:
                    self.stream.write(history, writer)
                writer.finish()
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise StorageFull(f"no disk space for the response: {error.strerror}") from error
            raise

    def abandoned_files(self) -> list[Path]:
        """Returns the files to delete if the job's worker is killed."""
        return [self.out, self.out.with_suffix(".pack")]

    def for_trial(self) -> None:
        """Returns None, so that the pool never starts this job on a spare worker that it may kill:
        the client reads the output while it grows, so the job cannot restart.
        """
