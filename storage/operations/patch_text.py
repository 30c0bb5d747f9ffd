"""Reads the text of a diff: which files change, and how.

The formats are those of git-diff(1) and of `diff -u`. Git skips the lines that it does not
understand; this reader refuses those that may be a change. libgit2 and dulwich were no choice:
neither finds a hunk at an offset, and libgit2 reads neither `--no-prefix` nor SHA-256.
"""

import base64
import contextlib
import dataclasses
import datetime
import io
import re
import string
from collections.abc import Iterator

from quorepo.storage.errors import InvalidArgument
from quorepo.storage.git.objects.tree_modes import MODE_OF
from quorepo.storage.history.revisions import shown
from quorepo.storage.text_files import UndecodableText, as_utf8, bom_encoding

_MODE = re.compile(rb"100[0-7]{3}|120000|160000")
_NO_FILE = b"/dev/null"
_HEADER = re.compile(
    rb"(old mode|new mode|deleted file mode|new file mode|(?:rename|copy) (?:from|to|old|new)|index"
    rb"|(?:dis)?similarity index|---|\+\+\+) (.*)\n"
)
_KINDS = {
    b"new file mode": "create",
    b"deleted file mode": "delete",
    b"rename from": "rename",
    b"copy from": "copy",
}
_INDEX = re.compile(rb"([0-9a-f]+)\.\.([0-9a-f]+)(?: (\d+))?")
_HUNK = re.compile(rb"@@ -(\d{1,10})(?:,(\d{1,10}))? \+(\d{1,10})(?:,(\d{1,10}))? @@")
_BINARY = re.compile(rb"(literal|delta) (\d{1,18})\n")
_QUOTED = re.compile(rb'"((?:[^"\\]|\\[abfnrtv"\\]|\\[0-3][0-7]{2})*+)"')
_NO_PATCH = re.compile(
    rb"@@+ |diff --(?:cc|combined) |Binary files .* differ$|\* Unmerged path |Only in .*: "
    rb"|Submodule .* [0-9a-f]{4,64}\.\.\.?[0-9a-f]{4}"
    rb"|Binary file .* has changed$|Cannot display: file marked as a binary"  # hg, svn
    rb"|(?:Files|Symbolic links) .* differ$|File .* while file "  # diff -r
)
_SIGNATURES = (b"-- \n", b"--\n")
RULE = re.compile(rb"(?m)(?:--++|_++|===++|-=-=[-=]++|---.*---)[ \t\r]*+$")  # above a footer
_HUNK_LINE = re.compile(rb"[-+]| \s*\S")
_ADDED_LINE = re.compile(rb"\+(?!\d|--)")  # neither a phone number nor the frame of a table
_TIME = re.compile(rb"[ \t](\d{4}-\d\d-\d\d \d\d:\d\d:\d\d(?:\.\d{1,9})?)(?: ([+-]\d\d:?\d\d))?$")
_SUBVERSION = (b"\t(working copy)", b"\t(nonexistent)")
_SPACES_TRIED_MAX = 64
_NAMES_BYTES_MAX = 64 * 1024
_LENGTHS = (string.ascii_uppercase + string.ascii_lowercase).encode()  # of a line of base 85


@dataclasses.dataclass(slots=True)
class Hunk:
    """One hunk of a diff: its old and new lines, with their line ends. The starts count from 1."""

    old_start: int
    new_start: int
    old: list[bytes] = dataclasses.field(default_factory=list)
    new: list[bytes] = dataclasses.field(default_factory=list)
    has_context: bool = False
    ends_with_context: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class Binary:
    """The data of a git binary patch: the zlib-compressed new content or delta, which inflates to
    `size` bytes.
    """

    is_delta: bool
    size: int
    deflated: bytes


@dataclasses.dataclass(slots=True)
class FilePatch:
    """One file's change in a parsed diff. A mode is 0 and an id is empty if the diff omits it."""

    kind: str  # change, create, delete, rename, copy
    old_path: bytes
    path: bytes
    old_mode: int = 0
    mode: int = 0
    old_id: str = ""  # hex, perhaps abbreviated
    new_id: str = ""
    hunks: list[Hunk] = dataclasses.field(default_factory=list)
    binary: Binary | None = None
    span: tuple[int, int] = (0, 0)  # where it stands in the text
    # What a header without `diff --git` leaves open, and the tree must decide:
    prefix: bytes = b"b/"  # was taken off the path
    prefix_may_be_folder: bool = False
    may_be_new: bool = False


def undo_windows_encoding(text: bytes) -> tuple[bytes, bool]:
    """Converts a patch that was saved on Windows (UTF-16, byte order mark, CRLF) back to git's
    form. Also returns whether that may have lost bytes of the files.
    """
    is_converted = bom_encoding(text) is not None
    try:
        text = as_utf8(text)
    except UndecodableText as error:
        raise InvalidArgument(f"the patch {error}") from None

    # Git's own lines end with LF, also in the diff of a file with CRLF.
    if text.count(b"\r\n") == text.count(b"\n"):
        return text.replace(b"\r\n", b"\n"), True
    return text, is_converted


def file_patches(text: bytes) -> Iterator[FilePatch]:
    """Parses a patch, and yields the change of each file in order. Raises InvalidArgument."""
    lines = _Lines(text)
    _skip_text(lines, None)
    while lines.next:
        start, is_git = lines.position, lines.next.startswith(b"diff --git ")
        file = _git_header(lines) if is_git else _plain_header(lines)
        _read_content(lines, file)
        file.may_be_new = not is_git and len(file.hunks) == 1 and not file.hunks[0].old_start
        file.span = start, lines.position
        yield file
        _skip_text(lines, file)


def _skip_text(lines: _Lines, last: FilePatch | None) -> None:
    """Skips to the next file's header. A footer may have lists and indented lines, as a hunk
    has.
    """
    suspect: re.Pattern[bytes] | None = _HUNK_LINE
    follows_blank = False
    while lines.next and not lines.begins_file():
        line = lines.take()
        if line in _SIGNATURES:
            suspect = None
        elif _NO_PATCH.match(line):
            raise InvalidArgument(
                f"line {shown(line)} of the patch describes a change that can't be applied",
                next_step="make the patch with `git diff --binary --submodule=short`, or "
                "with another tool's option `--git`",
            )
        elif last and suspect:
            is_paragraph = follows_blank and line[:1] not in b"+- \n"
            if is_paragraph or RULE.match(line) or line == b"```\n":
                suspect = _ADDED_LINE
            elif suspect.match(line):
                problem = f"line {shown(line)} is outside of the lines that its hunk counts"
                raise _corrupt(last.path, problem, len(last.hunks))
        follows_blank = line == b"\n"


class _Lines:
    def __init__(self, text: bytes) -> None:
        self._file = io.BytesIO(text)
        self.next = self._file.readline()  # empty at the end

    def take(self) -> bytes:
        line, self.next = self.next, self._file.readline()
        return line

    @property
    def position(self) -> int:
        return self._file.tell() - len(self.next)

    def begins_file(self) -> bool:
        if not self.next.startswith(b"--- "):
            return self.next.startswith(b"diff --git ")
        second = self._file.readline()
        self._file.seek(-len(second), io.SEEK_CUR)
        return second.startswith(b"+++ ")


def _git_header(lines: _Lines) -> FilePatch:
    """Parses a `diff --git` line and the header lines after it. Raises InvalidArgument."""
    names = lines.take().removeprefix(b"diff --git ").removesuffix(b"\n")
    headers = _read_headers(lines)

    kinds = [kind for mark, kind in _KINDS.items() if mark in headers]
    file = _named_file(kinds[0] if kinds else "change", names, headers)
    if lines.next and not lines.next.endswith(b"\n"):
        problem = "its header is truncated, or the patch has lost its last newline"
        raise _corrupt(file.path or file.old_path or names, problem)
    if len(kinds) > 1:
        raise _corrupt(file.path, "its header contradicts itself")

    _check_labels(file, headers)
    _set_modes_and_ids(file, headers)
    if b"+++" in headers and not lines.next.startswith(b"@@"):
        raise _corrupt(file.path, "no hunk follows its header")
    return file


def _read_headers(lines: _Lines) -> dict[bytes, bytes]:
    """Reads header lines up to `+++`, and returns their values by keyword."""
    headers: dict[bytes, bytes] = {}
    while b"+++" not in headers and (found := _HEADER.fullmatch(lines.next)):
        # `rename old` and `rename new` mean the same as `rename from` and `rename to`.
        keyword = found[1].replace(b" old", b" from").replace(b" new", b" to")
        headers[keyword] = found[2]
        lines.take()
    return headers


def _named_file(kind: str, names: bytes, headers: dict[bytes, bytes]) -> FilePatch:
    """Returns a patch that has only its kind and paths. `names` are what follows `diff --git`."""
    if kind in ("rename", "copy"):
        old = _unquoted(headers.get(kind.encode() + b" from", b""))
        new = _unquoted(headers.get(kind.encode() + b" to", b""))
        return FilePatch(kind, old, new)

    path = _path_of_both(names)
    return FilePatch(kind, path, path)


def _check_labels(file: FilePatch, headers: dict[bytes, bytes]) -> None:
    """Raises InvalidArgument if `---` or `+++` names another path than the rest of the header."""
    for mark, path, is_absent in (
        (b"---", file.old_path, file.kind == "create"),
        (b"+++", file.path, file.kind == "delete"),
    ):
        if mark not in headers:
            continue
        name = _unquoted(headers[mark].partition(b"\t")[0])
        without_prefix = name.partition(b"/")[2]
        fits = name == _NO_FILE if is_absent else path in (name, without_prefix)
        if not fits:
            raise _corrupt(file.path, f"{shown(mark + b' ' + name)} does not fit its header")


def _set_modes_and_ids(file: FilePatch, headers: dict[bytes, bytes]) -> None:
    """Copies the header's modes and blob ids to `file`. Raises InvalidArgument for a bad mode."""
    old_mode = headers.get(b"old mode") or headers.get(b"deleted file mode")
    if index := _INDEX.fullmatch(headers.get(b"index", b"")):
        file.old_id, file.new_id = index[1].decode(), index[2].decode()
        old_mode = old_mode or index[3]  # an unchanged mode follows the ids

    file.old_mode = _mode(file, old_mode)
    file.mode = _mode(file, headers.get(b"new mode") or headers.get(b"new file mode"))
    if file.kind == "create" and not file.mode:
        raise _corrupt(file.path, "the new file has no mode")


def _plain_header(lines: _Lines) -> FilePatch:
    """Parses a header without `diff --git`, from `diff -u`, quilt, Mercurial or Subversion."""
    old_label = lines.take().removeprefix(b"--- ").removesuffix(b"\n")
    new_label = lines.take().removeprefix(b"+++ ").removesuffix(b"\n")
    only_adds = lines.next.startswith(b"@@ -0,0 ")
    old, seems_new = _side(old_label, only_adds)
    new, seems_gone = _side(new_label, only_adds)

    if not lines.next.startswith(b"@@"):
        raise _corrupt(new, "no hunk follows its header")
    if old == new == _NO_FILE:
        raise _corrupt(new, "its header names no file")

    # Files of a reproducible build have the time 0 too, so the hunk must agree.
    if old == _NO_FILE or (seems_new and only_adds):
        kind = "create"
    elif new == _NO_FILE or (seems_gone and b" +0,0 @@" in lines.next):
        kind = "delete"
    else:
        kind = "change"

    prefix, path, is_prefix = _split_prefix(old, new, is_subversion=new_label.endswith(_SUBVERSION))
    mode = 0o100644 if kind == "create" else 0
    return FilePatch(kind, path, path, mode=mode, prefix=prefix, prefix_may_be_folder=not is_prefix)


def _split_prefix(old: bytes, new: bytes, *, is_subversion: bool) -> tuple[bytes, bytes, bool]:
    """Splits the file name of a plain header into its first folder and the path after that.

    Also returns whether that folder is certainly a prefix like `b/`, and not part of the path.
    Subversion writes no prefix.
    """
    name = old if new == _NO_FILE else new
    prefix = b"" if is_subversion else name[: name.find(b"/") + 1]
    path = name.removeprefix(prefix)
    if _NO_FILE in (old, new):
        usual = b"a/" if new == _NO_FILE else b"b/"
        return prefix, path, prefix in (b"", b"./", usual)

    old_path = old[old.find(b"/") + 1 :] if prefix else old
    only_prefixes_differ = old != new and old_path == path
    if old_path and path.startswith(old_path):  # `diff -u file file.new`
        path = old_path
    return prefix, path, prefix in (b"", b"./") or only_prefixes_differ


def _side(label: bytes, only_adds: bool) -> tuple[bytes, bool]:
    """The name behind `---` or `+++`, and whether its remark says that there is no such file."""
    is_absent = label.endswith(b"\t(nonexistent)")
    is_whole = label.endswith(b"\r")
    if found := _TIME.search(label):
        # As in git, a new file's name may have tabs. For other files a remark is more likely.
        is_whole = only_adds and found[0].startswith(b"\t")
        label = label[: found.start()].rstrip(b" " if found[0].startswith(b" ") else b"\t")
        with contextlib.suppress(ValueError):  # `diff -N` gives a missing file the time 0
            time = datetime.datetime.fromisoformat((found[1] + (found[2] or b"Z")).decode())
            is_absent = not time.timestamp()
    name = _unquoted(label if is_whole else label.partition(b"\t")[0])
    return re.sub(rb"//+", b"/", name), is_absent


def _path_of_both(names: bytes) -> bytes:
    """Returns the path that a `diff --git` line names twice; it may contain spaces. Equal names
    have no prefix, because git's two prefixes differ."""
    spaces = [found.start() for found in re.finditer(b" ", names[:_NAMES_BYTES_MAX])]
    spaces.sort(key=lambda at: abs(at - len(names) // 2))
    for at in spaces[:_SPACES_TRIED_MAX]:
        if names.startswith(b'"') and not _QUOTED.fullmatch(names, 0, at):
            continue
        old, new = _unquoted(names[:at]), _unquoted(names[at + 1 :])
        if old != new:
            old, new = old.partition(b"/")[2], new.partition(b"/")[2]
        if new and old == new:
            return new
    raise InvalidArgument(f"`diff --git` names {shown(names)}, which is not one path twice")


def _unquoted(name: bytes) -> bytes:
    if not name.startswith(b'"'):
        if b"\r" in name:  # git would have quoted it
            raise _corrupt(name, "some lines of the patch end with CRLF, and others do not")
        return name
    if not (found := _QUOTED.fullmatch(name)):
        raise _corrupt(name, "its quotes are broken")
    return found[1].decode("unicode-escape").encode("latin-1")


def _mode(file: FilePatch, digits: bytes | None) -> int:
    if digits and not _MODE.fullmatch(digits):
        raise _corrupt(file.path, f"mode {shown(digits)} is none of 100644, 100755, 120000, 160000")
    return MODE_OF[digits] if digits else 0


def _read_content(lines: _Lines, file: FilePatch) -> None:
    if lines.next.startswith(b"Binary files "):
        raise InvalidArgument(
            f"the patch lacks the content of the binary file {shown(file.path)}",
            next_step="make it with `git diff --binary`",
        )
    if lines.next == b"GIT binary patch\n":
        lines.take()
        file.binary = _binary(lines, file)
        if _BINARY.fullmatch(lines.next):
            _binary(lines, file)  # the way back
        return
    while lines.next.startswith(b"@@"):
        try:
            file.hunks.append(_hunk(lines))
        except ValueError as error:
            raise _corrupt(file.path, str(error), len(file.hunks) + 1) from None
    if not file.hunks and file.kind == "change" and not file.mode:
        raise _corrupt(file.path, "no hunk follows its header")


def _hunk(lines: _Lines) -> Hunk:
    if not (found := _HUNK.match(lines.take())):
        raise ValueError("it does not begin with `@@ -LINE,COUNT +LINE,COUNT @@`")
    old_start, old_count, new_start, new_count = map(int, found.groups(b"1"))
    hunk = Hunk(old_start, new_start)
    while len(hunk.old) < old_count or len(hunk.new) < new_count:
        line = lines.take()
        sign, text = (b" ", line) if line == b"\n" else (line[:1], line[1:])
        if sign not in (b" ", b"-", b"+"):
            raise ValueError("it has fewer lines than it counts")
        if not text.endswith(b"\n"):
            raise ValueError("the patch is truncated, or lacks the newline at its end")
        if lines.next.startswith(b"\\ "):  # "No newline at end of file", in any language
            lines.take()
            text = text[:-1]
        if sign != b"+":
            hunk.old.append(text)
        if sign != b"-":
            hunk.new.append(text)
        hunk.ends_with_context = sign == b" "
        hunk.has_context |= hunk.ends_with_context
    if (len(hunk.old), len(hunk.new)) != (old_count, new_count):
        raise ValueError("its lines are not those that it counts")
    return hunk


def _binary(lines: _Lines, file: FilePatch) -> Binary:
    found, deflated = _BINARY.fullmatch(lines.take()), bytearray()
    try:
        while line := lines.take().removesuffix(b"\n"):
            deflated += base64.b85decode(line[1:])[: _LENGTHS.index(line[0]) + 1]
    except ValueError:
        found = None
    if not found:
        raise _corrupt(file.path, "its binary data is damaged")
    return Binary(found[1] == b"delta", int(found[2]), bytes(deflated))


def _corrupt(path: bytes, problem: str, hunk: int = 0) -> InvalidArgument:
    where = f"hunk {hunk}" if hunk else "the patch"
    return InvalidArgument(f"{where} of {shown(path)} is corrupt: {problem}")
