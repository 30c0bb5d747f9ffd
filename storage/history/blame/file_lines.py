"""Queries about some lines of a file: their text, and the lines that they replaced."""

import io
import itertools

from msgspec import Struct

from quorepo.storage.errors import NotFound
from quorepo.storage.history.blame.blame import blame, count_lines
from quorepo.storage.history.blame.similar_lines import similar_lines
from quorepo.storage.history.diff.charsets import as_utf8
from quorepo.storage.history.history_jobs import Query
from quorepo.storage.history.history_source import History


class LinesFrom(Query[bytes]):
    """The query for a file's text from `first_line` (from 1), converted from `charset` to UTF-8.

    Each line is truncated to `line_bytes_max`. The text ends with the line that passes `bytes_max`.
    """

    label = "file_lines"
    starts_in = "worker"
    blob: bytes
    charset: str
    first_line: int
    line_bytes_max: int
    bytes_max: int

    def answer(self, history: History) -> bytes:
        """Returns a file's text in UTF-8 from the requested line on, truncated to the limits."""
        file = io.BytesIO(as_utf8(history.blob(self.blob), self.charset))
        text = bytearray()
        for line in itertools.islice(file, self.first_line - 1, None):
            text += (
                line if len(line) <= self.line_bytes_max else line[: self.line_bytes_max] + b"\n"
            )
            if len(text) > self.bytes_max:
                break
        return bytes(text)


class Replaced(Struct):
    """The lines that a change removed from the file `path` of `commit`, counted from 1.

    If it only added lines, `line_count` is 0, and they follow `first_line`, which may be 0.
    """

    commit: bytes
    path: bytes
    first_line: int
    line_count: int
    closest_line: int  # the removed line that most resembles the new line


class ReplacedLines(Query[Replaced]):
    """The query for the old lines that one line of a file replaced, in the commit that wrote it.

    The file must exist, and have at most `bytes_max`. Raises NotFound if the line does not exist,
    or has no earlier version of the file.
    """

    label = "replaced_lines"
    commit: bytes
    path: bytes
    line: int
    bytes_max: int

    def answer(self, history: History) -> Replaced:
        """Blames one line of a file, and returns the old lines that its commit replaced."""
        from quorepo.storage.history.diff.hunks import hunks  # loads pygit2, which is slow

        if self.line > count_lines(_content(history, self.commit, self.path)):
            raise NotFound(f"the file has no line {self.line}")
        history.require_commit_graph()
        [origin] = blame(history, self.commit, self.path, self.line, self.line, self.bytes_max)
        if origin.previous is None:
            raise NotFound(f"the file has no version before line {self.line} was written")

        old = _content(history, *origin.previous)
        new = _content(history, origin.commit, origin.original_path)
        line = origin.original_first_line
        history.spend((len(old) + len(new)) // 4096)
        [hunk] = (one for one in hunks(old, new) if one[2] <= line < one[2] + one[3])

        old_start, old_count, _, new_count = hunk
        history.spend(old_count + new_count)
        closest = similar_lines(old, new, [hunk]).get(line - 1, old_start - 1) + 1
        return Replaced(*origin.previous, old_start, old_count, closest)


def _content(history: History, commit: bytes, path: bytes) -> bytes:
    entry = history.entry(history.commit(commit).tree, path.split(b"/"))
    assert entry is not None
    return history.blob(entry[1])
