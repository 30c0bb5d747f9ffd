"""Reads the text of a diff: which files change, and how. Must not know the repository.

The format is that of git-diff(1), "Generating patch text". Git skips the lines that it does not
understand; this reader refuses those that may be a change. libgit2 and dulwich were no choice:
neither finds a hunk at an offset, and libgit2 reads neither `--no-prefix` nor SHA-256.
"""

from __future__ import annotations

import base64
import codecs
import dataclasses
import io
import re
import string
from collections.abc import Iterator

from quorepo.storage.errors import InvalidArgument
from quorepo.storage.history.revisions import shown

_MODES = {b"%o" % mode: mode for mode in (0o100644, 0o100755, 0o120000, 0o160000)}
_NO_FILE = b"/dev/null"
_HEADER = re.compile(
    rb"(old mode|new mode|deleted file mode|new file mode|(?:rename|copy) (?:from|to)|index"
    rb"|(?:dis)?similarity index|---|\+\+\+) (.*)\n"
)
_INDEX = re.compile(rb"([0-9a-f]+)\.\.([0-9a-f]+)(?: (\d+))?")
_HUNK = re.compile(rb"@@ -(\d{1,10})(?:,(\d{1,10}))? \+(\d{1,10})(?:,(\d{1,10}))? @@")
_BINARY = re.compile(rb"(literal|delta) (\d{1,18})\n")
_QUOTED = re.compile(rb'"((?:[^"\\]|\\[abfnrtv"\\]|\\[0-3][0-7]{2})*+)"')
_NO_PATCH = re.compile(
    rb"@@+ |diff --(?:cc|combined) |Binary files .* differ$|\* Unmerged path |Only in .*: "
    rb"|Submodule .* [0-9a-f]{4,64}\.\.\.?[0-9a-f]{4}"
)
_SIGNATURES = (b"-- \n", b"--\n")
_LENGTHS = (string.ascii_uppercase + string.ascii_lowercase).encode()  # of a line of base 85


@dataclasses.dataclass(slots=True)
class Hunk:
    """Lines with their line ends, before and after. The starts count from 1."""

    old_start: int
    new_start: int
    old: list[bytes] = dataclasses.field(default_factory=list)
    new: list[bytes] = dataclasses.field(default_factory=list)
    has_context: bool = False
    ends_with_context: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class Binary:
    """A deflated content, or delta, of `size` bytes."""

    is_delta: bool
    size: int
    deflated: bytes


@dataclasses.dataclass(slots=True)
class FilePatch:
    """The change of one file. A mode of 0 and an empty id: the diff does not tell."""

    kind: str  # change, create, delete, rename, copy
    old_path: bytes
    path: bytes
    old_mode: int = 0
    mode: int = 0
    old_id: str = ""  # hex, perhaps abbreviated
    new_id: str = ""
    hunks: list[Hunk] = dataclasses.field(default_factory=list)
    binary: Binary | None = None


def as_git_wrote(text: bytes) -> tuple[bytes, bool]:
    """Undoes what Windows does to a saved patch. Also tells whether bytes of files may be lost."""
    is_utf16 = text.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        text = text.decode("utf-16").encode() if is_utf16 else text.removeprefix(codecs.BOM_UTF8)
    except UnicodeError:
        raise InvalidArgument("the patch begins as UTF-16 and does not go on so") from None
    # Git's own lines end with LF, also in the diff of a file with CRLF.
    if text.count(b"\r\n") == text.count(b"\n"):
        return text.replace(b"\r\n", b"\n"), True
    return text, is_utf16


def file_patches(text: bytes) -> Iterator[FilePatch]:
    """The changes in their order. Raises InvalidArgument."""
    lines, last = _Lines(text), None
    while lines.next:
        if lines.next.startswith(b"diff --git "):
            last = _git_header(lines)
        elif lines.next.startswith(b"--- ") and lines.second().startswith(b"+++ "):
            last = _plain_header(lines)
        else:
            line = lines.take()
            if line in _SIGNATURES:
                last = None
            elif last is not None and line.strip() and line[:1] in b"+- ":
                problem = f"line {shown(line)} is outside of the lines that its hunk counts"
                raise _corrupt(last.path, problem, len(last.hunks))
            elif _NO_PATCH.match(line):
                raise InvalidArgument(
                    f"line {shown(line)} of the patch tells of a change that can't be applied",
                    next_step="make the patch with `git diff --binary --submodule=short`",
                )
            continue
        _read_content(lines, last)
        yield last


class _Lines:
    def __init__(self, text: bytes) -> None:
        self._file = io.BytesIO(text)
        self.next = self._file.readline()  # empty at the end

    def take(self) -> bytes:
        line, self.next = self.next, self._file.readline()
        return line

    def second(self) -> bytes:
        line = self._file.readline()
        self._file.seek(-len(line), io.SEEK_CUR)
        return line


def _git_header(lines: _Lines) -> FilePatch:
    names = lines.take().removeprefix(b"diff --git ").removesuffix(b"\n")
    told: dict[bytes, bytes] = {}
    while b"+++" not in told and (found := _HEADER.fullmatch(lines.next)):
        told[found[1]] = found[2]
        lines.take()
    marks = {b"new file mode": "create", b"deleted file mode": "delete"}
    marks |= {b"rename from": "rename", b"copy from": "copy"}
    kind, *others = [kind for mark, kind in marks.items() if mark in told] or ["change"]
    if kind in ("rename", "copy"):
        old, new = (_unquoted(told.get(kind.encode() + end, b"")) for end in (b" from", b" to"))
        file = FilePatch(kind, old, new)
    else:
        path = _path_of_both(names)
        file = FilePatch(kind, path, path)
    if lines.next and not lines.next.endswith(b"\n"):
        problem = "its header is cut, or the patch has lost its last newline"
        raise _corrupt(file.path or file.old_path or names, problem)
    if others:
        raise _corrupt(file.path, "its header contradicts itself")
    for mark, path, lacks in ((b"---", file.old_path, "create"), (b"+++", file.path, "delete")):
        name = _unquoted(told.get(mark, b"").removesuffix(b"\t"))
        fits = name == _NO_FILE if kind == lacks else path in (name, name.partition(b"/")[2])
        if mark in told and not fits:
            raise _corrupt(file.path, f"{shown(mark + b' ' + name)} does not fit its header")
    old_mode = told.get(b"old mode") or told.get(b"deleted file mode")
    if index := _INDEX.fullmatch(told.get(b"index", b"")):
        file.old_id, file.new_id = index[1].decode(), index[2].decode()
        old_mode = old_mode or index[3]
    file.old_mode = _mode(file, old_mode)
    file.mode = _mode(file, told.get(b"new mode") or told.get(b"new file mode"))
    if kind == "create" and not file.mode:
        raise _corrupt(file.path, "the new file has no mode")
    if b"+++" in told and not lines.next.startswith(b"@@"):
        raise _corrupt(file.path, "no hunk follows its header")
    return file


def _plain_header(lines: _Lines) -> FilePatch:
    """A header without `diff --git`, as people and programs write it by hand."""
    old, new = (_unquoted(lines.take()[4:].rstrip(b"\t\n")) for _ in range(2))
    path = (old if new == _NO_FILE else new)[2:]
    kinds = {
        (b"a/" + path, b"b/" + path): "change",
        (_NO_FILE, b"b/" + path): "create",
        (b"a/" + path, _NO_FILE): "delete",
    }
    if (old, new) not in kinds or b"\t" in path or not lines.next.startswith(b"@@"):
        raise _corrupt(new, "without `diff --git` it needs `--- a/PATH`, `+++ b/PATH` and a hunk")
    kind = kinds[old, new]
    return FilePatch(kind, path, path, mode=0o100644 if kind == "create" else 0)


def _path_of_both(names: bytes) -> bytes:
    """Names may hold spaces. Equal names have no prefix, because git's two prefixes differ."""
    at = names.index(b" ") if names.count(b" ") == 1 else len(names) // 2
    old, new = _unquoted(names[:at]), _unquoted(names[at + 1 :])
    if old != new:
        old, new = old.partition(b"/")[2], new.partition(b"/")[2]
    if old != new or not new or names[at : at + 1] != b" ":
        raise InvalidArgument(f"`diff --git` names {shown(names)}, which is not one path twice")
    return new


def _unquoted(name: bytes) -> bytes:
    if not name.startswith(b'"'):
        if b"\r" in name:  # git would have quoted it
            raise _corrupt(name, "some lines of the patch end with CRLF, and others do not")
        return name
    if not (found := _QUOTED.fullmatch(name)):
        raise _corrupt(name, "its quotes are broken")
    return found[1].decode("unicode-escape").encode("latin-1")


def _mode(file: FilePatch, digits: bytes | None) -> int:
    if digits and digits not in _MODES:
        raise _corrupt(file.path, f"mode {shown(digits)} is none of 100644, 100755, 120000, 160000")
    return _MODES[digits] if digits else 0


def _read_content(lines: _Lines, file: FilePatch) -> None:
    if lines.next.startswith(b"Binary files "):
        raise InvalidArgument(
            f"the patch lacks the content of the binary file {shown(file.path)}",
            next_step="make it with `git diff --binary`",
        )
    if lines.next == b"GIT binary patch\n":
        lines.take()
        file.binary = _binary(lines, file)  # the way back follows, and is skipped as text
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
            raise ValueError("the patch is cut, or lacks the newline at its end")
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
