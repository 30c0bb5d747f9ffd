"""Searches files for a text or a pattern, with limits on the bytes and the matches.

Owns the search. A regular expression of a client can take for ever (patterns.py): search in a
worker process, and with a budget.
"""

from collections.abc import Iterator, Sequence
from itertools import islice

from msgspec import Struct

from quorepo.storage.history.diff.changed_paths import PathFilter
from quorepo.storage.history.diff.patches import is_binary
from quorepo.storage.history.files.trees import list_tree
from quorepo.storage.history.history_source import History
from quorepo.storage.history.text.patterns import Match as Span
from quorepo.storage.history.text.patterns import Pattern
from quorepo.storage.packs.packfile import BLOB
from quorepo.storage.workers.cpu_time import CpuBudget

_LINE_BYTES_SHOWN = 1024
_CONTEXT_BYTES = 512  # on each side of a match
_FILE_MODES = (0o100644, 0o100755)
_BATCH_BYTES = 64 * 1024

_File = tuple[bytes, bytes, bytes]  # path, id and content
Position = tuple[bytes, int]  # a path and a line's number


class Match(Struct):
    """A matching line of the blob `oid`. Lines and columns count from 1.

    `line` may be truncated. `around` is the text before the match, the match, and the text after
    it, each truncated too. It is None unless the search asked for it.
    """

    path: bytes
    oid: bytes
    line_number: int
    column: int
    line: bytes
    around: tuple[bytes, bytes, bytes] | None = None


def search(
    history: History,
    tree: bytes,
    pattern: Pattern,
    paths: Sequence[bytes],
    matches_max: int,
    bytes_max: int,
    budget: CpuBudget,
    *,
    each_line: bool = False,
    after: Position = (b"", 0),
    with_context: bool = False,
) -> tuple[list[Match], str]:
    """Searches a tree's files for lines that match `pattern`, like `git grep`. Returns the matching
    lines in the order of their paths, and the limit that ended the search: "bytes", "matches" or
    "".

    `each_line`: a file without a match may still have a line that matches. `after`: the last
    match of the previous page. Raises CpuTimeSpent.
    """
    files = _TextFiles(history, tree, paths, bytes_max, after[0])
    found: list[Match] = []
    for batch in files.batches():
        at_most = matches_max + 1 - len(found)
        found += budget.call(_matches_in, batch, pattern, each_line, at_most, after, with_context)
        if len(found) > matches_max:
            return found[:matches_max], "matches"
    return found, "bytes" if files.bytes_left < 0 else ""


class _TextFiles:
    """Reads the text files of a tree, and stops before the file that exceeds `bytes_left`."""

    def __init__(
        self, history: History, tree: bytes, paths: Sequence[bytes], bytes_max: int, first: bytes
    ) -> None:
        self.bytes_left = bytes_max
        self._history = history
        self._entries = list_tree(history, tree, recursive=True)
        if first:
            self._entries = (entry for entry in self._entries if entry.path >= first)
        if paths:
            wanted = PathFilter(paths)
            self._entries = (entry for entry in self._entries if wanted.matches(entry.path))

    def batches(self) -> Iterator[list[_File]]:
        """Yields the files in order. Small ones come together, which saves a few calls for each."""
        objects = self._history.objects
        batch: list[_File] = []
        batch_bytes = 0
        for path, mode, oid in self._entries:
            if mode not in _FILE_MODES:
                continue

            pack, offset = objects.located(oid)
            size = objects.size_at(pack, offset)
            self.bytes_left -= size
            if self.bytes_left < 0:
                break

            # The matches in earlier files may end the search before a large file is read.
            if batch_bytes + size > _BATCH_BYTES:
                yield batch
                batch, batch_bytes = [], 0
            batch_bytes += size + len(path)

            kind, content = objects.get_at(pack, offset)
            if kind != BLOB:
                raise self._history.wrong_kind(oid, kind, BLOB)
            if not is_binary(content):
                batch.append((path, oid, content))
        yield batch


def _matches_in(
    files: list[_File],
    pattern: Pattern,
    each_line: bool,
    at_most: int,
    after: Position,
    with_context: bool,
) -> list[Match]:
    matches = (
        Match(
            path,
            oid,
            number,
            span.start() + 1,
            line[:_LINE_BYTES_SHOWN],
            _around(line, span) if with_context else None,
        )
        for path, oid, content in files
        if each_line or pattern.search(content) is not None
        for number, span, line in _matching_lines(content, pattern)
        if (path, number) > after
    )
    return list(islice(matches, at_most))


def _matching_lines(content: bytes, pattern: Pattern) -> Iterator[tuple[int, Span, bytes]]:
    """Yields (number from 1, first match, line) of each line with a match."""
    lines = content.split(b"\n")
    for number, line in enumerate(lines, 1):
        match = pattern.search(line)
        if match is not None and (line or number < len(lines)):
            yield number, match, line


def _around(line: bytes, span: Span) -> tuple[bytes, bytes, bytes]:
    start = span.start()
    end = min(span.end(), start + _CONTEXT_BYTES)
    before = line[max(0, start - _CONTEXT_BYTES) : start]
    return before, line[start:end], line[end : end + _CONTEXT_BYTES]
