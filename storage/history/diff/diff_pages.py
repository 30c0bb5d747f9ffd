"""Builds one page of a diff for display: a few files with numbered lines, truncated if too long."""

import itertools
import re
from collections.abc import Iterator

from msgspec import Struct

from quorepo.storage.git.objects.tree_modes import FOLDER
from quorepo.storage.history.diff.changed_paths import Change, Side, changed_paths
from quorepo.storage.history.diff.charsets import as_utf8, readable_charset
from quorepo.storage.history.diff.long_lines import counterparts, shortened
from quorepo.storage.history.diff.patches import FilePatch, content_of, file_patch, patch_as_text
from quorepo.storage.history.diff.renames import RenameOptions, find_renames
from quorepo.storage.history.history_jobs import Query
from quorepo.storage.history.history_source import History, UnstoredTree
from quorepo.storage.lfs_pointer import POINTER_BYTES, parse_pointer

_LISTED_MAX = 3000
_LISTED_BYTES_MAX = 1024 * 1024  # of the listed paths
_BYTES_PER_LINE = 100  # a longer line counts as several lines
_RENAME_PAIRS_MAX = 100 * 100  # beyond it, only equal files and equal names are renames
_HUNK = re.compile(rb"@@ -(\d+)\S* \+(\d+)")

# (sign, number in the old file, number in the new file, text). The sign is " ", "+", "-", "@" for
# the head of a hunk, or "\\" for git's remark on a missing line end. A missing number is 0.
Line = tuple[str, int, int, bytes]


class Content(Struct):
    """The size of the old or the new version of a file on a page of a diff. For an LFS pointer it
    describes the LFS file.
    """

    size: int
    lfs_oid: bytes = b""


class FileDiff(Struct):
    """One changed file on a page of a diff. `number` is its position in the whole diff."""

    number: int
    change: Change
    additions: int
    deletions: int
    is_binary: bool
    is_left_out: bool  # too large to compare
    lines: list[Line] = []
    is_cut: bool = False  # more lines follow
    has_cut_lines: bool = False
    in_commit: bytes = b""  # the blob that the commit `new` has at this path; a merge's may differ
    charsets: list[str] = []  # of each side, if the lines are from a decoded or binary file
    contents: tuple[Content | None, Content | None] = (None, None)  # of changed regular files


class DiffPage(Struct):
    """One page of a diff. `count` is the number of changed files in the whole diff.

    `later` has the changes after this page, if the query asked for them.
    """

    files: list[FileDiff]
    count: int
    later: list[Change] = []
    skips_renames: bool = False  # there were too many files to search for edited renames


class PageOfDiff(Query[DiffPage]):
    """The query for one page of a diff: the files from `start` on, until the page has `files_max`
    files or `lines_max` lines. `old` and `new` are commits; an empty `old` stands for no files.
    The tree `merged`, if given, takes the place of `new`."""

    label = "diff_page"
    old: bytes
    new: bytes
    start: int
    files_max: int
    lines_max: int
    file_lines_max: int
    line_bytes_max: int
    diff_file_bytes_max: int
    context_lines: int
    ignores_space: bool  # as `git diff -w`
    merged: UnstoredTree | None = None
    lists_later: bool = False
    forces_text: bool = False  # as `git diff --text`

    def answer(self, history: History) -> DiffPage:
        """Compares two commits with rename detection, and returns one page of file diffs."""
        old = history.root_of(self.old)[1] if self.old else None
        new = history.root_of(self.new)[1]
        history = history.including(self.merged)
        changes = changed_paths(history, old, self.merged.oid if self.merged else new)
        bytes_max = self.diff_file_bytes_max
        options = RenameOptions(pairs_max=_RENAME_PAIRS_MAX, blob_bytes_max=bytes_max)
        changes, skips_renames = find_renames(history, changes, options)
        files, left = [], self.lines_max
        for number in range(self.start, min(len(changes), self.start + self.files_max)):
            if left <= 0:
                break
            change = changes[number]
            patch, charsets = self._patch(history, change)
            file = FileDiff(
                number, change, patch.additions, patch.deletions, patch.is_binary, patch.is_left_out
            )
            file.charsets = charsets
            if not (change.old and change.new and change.old.oid == change.new.oid):
                file.contents = _content(history, change.old), _content(history, change.new)
            entry = history.entry(new, change.path.split(b"/"))
            file.in_commit = entry[1] if change.new and entry and entry[0] != FOLDER else b""
            used = _fill(file, patch.text or b"", self.file_lines_max, self.line_bytes_max)
            history.spend(used // 10)
            left -= used
            files.append(file)

        later = changes[self.start + len(files) : _LISTED_MAX] if self.lists_later else []
        return DiffPage(files, len(changes), list(_listed(later)), skips_renames)

    def _patch(self, history: History, change: Change) -> tuple[FilePatch, list[str]]:
        """Returns a file's patch, and the value of `FileDiff.charsets`."""
        limits = self.context_lines, self.diff_file_bytes_max
        ignores_space = self.ignores_space
        patch = file_patch(history, change, *limits, with_text=True, ignores_space=ignores_space)
        if not patch.is_binary and (self.forces_text or not _may_be_utf16(patch)):
            return patch, []

        texts, charsets = [], []
        for side in (change.old, change.new):
            content = content_of(history, side)
            charset = "utf-8" if self.forces_text else readable_charset(content)
            if charset is None:
                return patch, []
            texts.append(as_utf8(content, charset))
            if side:
                charsets.append(charset)

        if not patch.is_binary and set(charsets) == {"utf-8"}:
            return patch, []

        old, new = texts
        return patch_as_text(change, old, new, *limits, ignores_space=ignores_space), charsets


def _may_be_utf16(patch: FilePatch) -> bool:
    """Returns whether a text's patch is not UTF-8. Only then is it worth reading the file again."""
    try:
        (patch.text or b"").decode()
    except UnicodeDecodeError:
        return True
    return False


def _content(history: History, side: Side | None) -> Content | None:
    if side is None or not side.is_regular:
        return None
    size = history.size(side.oid)
    pointer = parse_pointer(history.blob(side.oid)) if size in POINTER_BYTES else None
    return Content(pointer.size, pointer.oid) if pointer else Content(size)


def _listed(changes: list[Change]) -> Iterator[Change]:
    """Yields the changes until the total length of their paths exceeds the limit."""
    left = _LISTED_BYTES_MAX
    for change in changes:
        left -= sum(map(len, {side.path for side in (change.old, change.new) if side}))
        if left < 0:
            return
        yield change


def _fill(file: FileDiff, patch: bytes, lines_max: int, line_bytes_max: int) -> int:
    """Adds the first lines of `patch` to `file`, and returns their cost against `lines_max`; a long
    line counts as several.
    """
    used = 0
    lines = itertools.islice(_numbered(patch), lines_max + 1)
    for (sign, old, new, whole), other in _with_counterparts(lines, line_bytes_max):
        if used >= lines_max:
            file.is_cut = True
            break
        text = shortened(whole, other, line_bytes_max)
        file.has_cut_lines |= text != whole
        file.lines.append((sign, old, new, text))
        used += 1 + len(text) // _BYTES_PER_LINE
    return used


def _with_counterparts(lines: Iterator[Line], bytes_max: int) -> Iterator[tuple[Line, bytes]]:
    """Yields each line, and for a long one the line that it replaces or that replaces it."""
    for _, run in itertools.groupby(lines, lambda line: line[0] in "-+\\"):
        block = list(run)
        removed, added = (
            [text for sign, _, _, text in block if sign == side and 2 * len(text) > bytes_max]
            for side in "-+"
        )
        others = {"-": counterparts(removed, added), "+": counterparts(added, removed)}
        for line in block:
            yield line, others.get(line[0], {}).get(line[3], b"")


def _numbered(patch: bytes) -> Iterator[Line]:
    old = new = 0
    is_in_hunk = False
    for line in patch.split(b"\n"):
        sign = line[:1]
        if sign == b"@" and (hunk := _HUNK.match(line)):
            old, new, is_in_hunk = int(hunk[1]), int(hunk[2]), True
            yield "@", 0, 0, line
        elif not is_in_hunk or sign not in (b" ", b"+", b"-", b"\\"):
            is_in_hunk = False  # a change of type has a second header
        else:
            in_old, in_new = sign in b" -", sign in b" +"
            yield sign.decode(), old * in_old, new * in_new, line[1:]
            old += in_old
            new += in_new
