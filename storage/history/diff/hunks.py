"""Finds the line ranges in which two versions of a file differ, for blame and patches.

libgit2 reads and hashes every line of both texts. Most versions differ in one place, so this module
first trims the common lines that cannot change the answer.
"""

import re
import threading
from typing import Any

from quorepo.storage.common_bytes import common_prefix_length, common_suffix_length
from quorepo.storage.history.history_source import Hunk
from quorepo.storage.libgit2 import pygit2

_TRIMMED_BLOCK = 1024
_TRIMMED_BYTES_MIN = 16 * 1024  # of a patch's old text; libgit2 is faster with all of a shorter one
_LOOKBEHIND_MAX = 50  # lines
_COMPARED_BYTES_MAX = 4096
_Flag = pygit2.enums.DiffOption
_FLAGS = _Flag.INDENT_HEURISTIC | _Flag.FORCE_TEXT  # the former is git's default
_OLD, _NEW = (pygit2.Oid(raw=bytes(19) + number) for number in (b"\1", b"\2"))
_BLOB = 3
_LOOKAHEAD_MAX = 22  # lines; xdiff's indent heuristic looks past 20 blank ones
_LAST_HEADING = re.compile(rb".*\n(?=[A-Za-z_$])", re.DOTALL)  # a line that a hunk's header quotes
_HUNK_HEADER = re.compile(rb"\n@@ -(\d+)(\S*) \+(\d+)")


def hunks(old: bytes, new: bytes) -> list[Hunk]:
    """Returns the hunks between two texts in order, without context lines."""
    old, new = _trimmed(old, new)
    start = skippable_prefix_bytes(old, new)
    lines = 0
    if start:
        lines = old.count(b"\n", 0, start)
        old, new = old[start:], new[start:]
    return [
        (hunk.old_start + lines, hunk.old_lines, hunk.new_start + lines, hunk.new_lines)
        for hunk in _compared(old, new, 0).hunks
    ]


def patch(
    old: bytes, new: bytes, context_lines: int, *, ignores_space: bool = False
) -> tuple[bytes, int, int]:
    """Returns the hunks of a patch as text, and the numbers of added and deleted lines."""
    lines = 0
    # The trimming compares lines byte by byte.
    if (
        len(old) >= _TRIMMED_BYTES_MIN
        and not ignores_space
        and (start := skippable_prefix_bytes(old, new))
    ):
        for _ in range(context_lines):
            start = old.rfind(b"\n", 0, max(0, start - 1)) + 1
        heading = _LAST_HEADING.match(old, 0, start)
        start = heading.end() if heading else 0
        lines = old.count(b"\n", 0, start)
        cut = _needless_tail(old, new, context_lines + _LOOKAHEAD_MAX)
        old, new = old[start : len(old) - cut], new[start : len(new) - cut]
    flags = _FLAGS | _Flag.IGNORE_WHITESPACE if ignores_space else _FLAGS
    found = _compared(old, new, context_lines, flags)
    text = found.data
    if lines:
        text = _HUNK_HEADER.sub(
            lambda at: b"\n@@ -%d%s +%d" % (int(at[1]) + lines, at[2], int(at[3]) + lines), text
        )
    first = text.find(b"\n@@ ")
    _, additions, deletions = found.line_stats
    return text[first + 1 :] if first >= 0 else b"", additions, deletions


def _needless_tail(old: bytes, new: bytes, lines_kept: int) -> int:
    """Returns how many trailing bytes a diff can skip, for texts with a skippable prefix."""
    start = old.rfind(b"\n", 0, common_prefix_length(old, new)) + 1
    old_end, new_end = _ends(old, new, start)
    following = old[old_end : old.find(b"\n", old_end) + 1]
    for text, end in ((old, old_end), (new, new_end)):
        if end > start and text.startswith(following, start):
            return 0  # git would move the change down
    kept = re.compile(rb"(?:.*\n){%d}" % lines_kept).match(old, old_end)
    return len(old) - kept.end() if kept else 0


def _compared(old: bytes, new: bytes, context_lines: int, flags: _Flag = _FLAGS) -> Any:
    """Returns libgit2's patch between two texts. The ids in its header mean nothing."""
    texts = getattr(_of_thread, "texts", None)
    if texts is None:
        texts = _of_thread.texts = _Texts()
    return texts.compared(old, new, context_lines, flags)


class _Texts(pygit2.OdbBackend):
    """An in-memory libgit2 object database that holds only the two texts to compare.

    If libgit2 gets the texts as buffers, it hashes them for a patch header that we do not use, and
    that takes longer than the diff. So it reads them as blobs from this database, with hash
    verification turned off for the whole process. That is safe because libgit2 only ever reads data
    that we have just given it.
    """

    def __init__(self) -> None:
        super().__init__()
        self._texts: dict[pygit2.Oid, bytes] = {}
        pygit2.option(pygit2.enums.Option.ENABLE_STRICT_HASH_VERIFICATION, False)
        objects = pygit2.Odb()
        objects.add_backend(self, 1)
        self._repository: Any = pygit2.Repository()
        self._repository.set_odb(objects)

    def read_cb(self, oid: pygit2.Oid) -> tuple[int, bytes]:
        """Gives libgit2 the type and content of a blob."""
        return _BLOB, self._texts[oid]

    def compared(self, old: bytes, new: bytes, context_lines: int, flags: _Flag) -> Any:
        """Diffs two texts with libgit2, and returns its patch."""
        self._texts = {_OLD: old, _NEW: new}
        one, other = self._repository[_OLD], self._repository[_NEW]
        self._texts = {}  # libgit2 has copied them
        # With a path, libgit2 would look for a diff driver in the machine's attribute files.
        return one.diff(other, flags, old_as_path="", new_as_path="", context_lines=context_lines)


_of_thread = threading.local()


def _trimmed(old: bytes, new: bytes) -> tuple[bytes, bytes]:
    """Cuts off the common suffix, in whole blocks and at a line's end: git's trim_common_tail()."""
    blocks = common_suffix_length(old, new, min(len(old), len(new))) // _TRIMMED_BLOCK
    if not blocks:
        return old, new
    line_end = old.find(b"\n", len(old) - blocks * _TRIMMED_BLOCK)
    cut = 0 if line_end < 0 else len(old) - line_end - 1
    return old[: len(old) - cut], new[: len(new) - cut]


def skippable_prefix_bytes(old: bytes, new: bytes) -> int:
    """Returns how many leading bytes a diff can skip without changing its result; 0 if that is not
    known.

    It is known when all lines between a common start and a common end are new or gone: then they
    are one change, whatever else there is. git moves a change up as long as the line before it is
    also its last one. It never passes a line that does not occur again up to the change's end, and
    if that one is not blank, it looks at none before it (xdiffi.c: xdl_change_compact()).
    """
    start = old.rfind(b"\n", 0, common_prefix_length(old, new)) + 1
    if not start:
        return 0
    old_end, new_end = _ends(old, new, start)
    gone_bytes, added_bytes = old_end - start, new_end - start
    if gone_bytes and added_bytes and gone_bytes + added_bytes > _COMPARED_BYTES_MAX:
        return 0  # mostly several changes with what they left alone in between
    gone, added = _lines(old[start:old_end]), _lines(new[start:new_end])
    if not gone.isdisjoint(added):
        return 0
    seen = gone | added
    for _ in range(_LOOKBEHIND_MAX):
        before = old.rfind(b"\n", 0, start - 1) + 1
        line = old[before : start - 1]
        if line not in seen and line.strip():
            return before
        seen.add(line)
        start = before
        if not start:
            break
    return 0


def _ends(old: bytes, new: bytes, start: int) -> tuple[int, int]:
    """Returns where the common trailing lines begin in `old` and in `new`, not before `start`."""
    common = common_suffix_length(old, new, min(len(old), len(new)) - start)
    old_end, new_end = len(old) - common, len(new) - common
    if old[old_end - 1 : old_end] == new[new_end - 1 : new_end] == b"\n":
        return old_end, new_end
    line_end = old.find(b"\n", old_end)
    if line_end < 0:
        return len(old), len(new)
    return line_end + 1, new_end + line_end + 1 - old_end


def _lines(text: bytes) -> set[bytes]:
    lines = text.split(b"\n")
    if not lines[-1]:
        lines.pop()
    return set(lines)
