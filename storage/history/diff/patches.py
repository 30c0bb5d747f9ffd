"""Computes the patch of one changed file, and how many lines it adds and deletes.

Owns the text around hunks, which is git's.
"""

from collections.abc import Sized

from msgspec import Struct

from quorepo.storage.history.diff.changed_paths import Change, Side
from quorepo.storage.history.files.attributes import Attributes
from quorepo.storage.history.history_source import History

_BINARY_CHECK_BYTES = 8000  # git's FIRST_FEW_BYTES
_BYTES_PER_STEP = 4096  # of a budget: about as much work as reading a small tree
_STEPS_PER_PATCH = 8  # for two versions of a source file of 12 KB
_PLAIN = bytes(range(32, 127)).translate(None, b'"\\')
_ESCAPES = {7: b"\\a", 8: b"\\b", 9: b"\\t", 10: b"\\n", 11: b"\\v", 12: b"\\f", 13: b"\\r"}


class FilePatch(Struct, frozen=True, gc=False):
    """The patch of one changed file, with its numbers of added and deleted lines.

    `text` is None if it was not requested. The lines of a binary file are not counted.
    """

    text: bytes | None
    additions: int = 0
    deletions: int = 0
    is_binary: bool = False
    is_left_out: bool = False  # a side is larger than allowed


def file_patch(
    history: History,
    change: Change,
    context_lines: int,
    bytes_max: int,
    *,
    with_text: bool,
    attributes: Attributes | None = None,
    ignores_space: bool = False,
) -> FilePatch:
    """Returns the patch of one file, as `git diff --full-index` writes it.

    A file of more than `bytes_max` bytes is not read, and neither is a patch kept that is longer.
    With `attributes`, `diff` and `-diff` override the guess whether a file is binary.
    With `ignores_space`, lines that differ only in white space are equal, as with `-w`.
    """
    if change.old and change.new and change.old.oid == change.new.oid:
        history.spend(2)
        return FilePatch(_head(change) if with_text else None)  # there is nothing to compare

    contents = []
    for side in (change.old, change.new):  # a read right after `size` needs no second lookup
        if side is not None and _is_blob(side) and history.size(side.oid) > bytes_max:
            return FilePatch(None, is_left_out=True)
        history.spend()
        contents.append(content_of(history, side))

    old, new = contents
    history.spend((len(old) + len(new)) // _BYTES_PER_STEP)

    head = _head(change) if with_text else b""
    if old == new:  # as for an empty file that is added or deleted
        return FilePatch(head + _index_line(change) if with_text else None)
    if change.status == "T":
        return _type_change(change, old, new, context_lines, with_text, attributes)
    if _is_binary_pair(change, old, new, attributes):
        text = None
        if with_text:
            one, other = _names(change)
            text = head + _index_line(change) + b"Binary files %s and %s differ\n" % (one, other)
        return FilePatch(text, is_binary=True)

    body, additions, deletions = _text_patch(old, new, context_lines, ignores_space=ignores_space)
    if not with_text:
        return FilePatch(None, additions, deletions)
    if len(body) > bytes_max:
        return FilePatch(None, additions, deletions, is_left_out=True)

    one, other = _names(change)
    lines = head + _index_line(change)
    if body:
        lines += b"--- %s\n+++ %s\n" % (_tabbed(one), _tabbed(other))
    return FilePatch(lines + body, additions, deletions)


def expect_patches(history: History, changes: Sized) -> None:
    """Raises TooMuchWork now if the patches of `changes` would most likely exceed the budget.

    All patches that were computed until then would be wasted.
    """
    history.require(_STEPS_PER_PATCH * len(changes))


def patch_as_text(
    change: Change,
    old: bytes,
    new: bytes,
    context_lines: int,
    bytes_max: int,
    *,
    ignores_space: bool,
) -> FilePatch:
    """Returns only the hunks between two versions of a file, even if git takes them for binary."""
    pairs = [(old, b""), (b"", new)] if change.status == "T" else [(old, new)]
    parts = [_text_patch(*pair, context_lines, ignores_space=ignores_space) for pair in pairs]
    bodies, additions, deletions = zip(*parts, strict=True)

    text = b"".join(bodies)
    is_left_out = len(text) > bytes_max
    return FilePatch(
        None if is_left_out else text, sum(additions), sum(deletions), is_left_out=is_left_out
    )


def _text_patch(
    old: bytes, new: bytes, context_lines: int, *, ignores_space: bool = False
) -> tuple[bytes, int, int]:
    from quorepo.storage.history.diff.hunks import patch  # loads pygit2, which is slow

    return patch(old, new, context_lines, ignores_space=ignores_space)


def _type_change(
    change: Change,
    old: bytes,
    new: bytes,
    context_lines: int,
    with_text: bool,
    attributes: Attributes | None,
) -> FilePatch:
    """Returns the patch for a change of file type, which git writes as a deletion and an
    addition."""
    text = b""
    additions = deletions = 0
    binary = False
    for half, one, other in (
        (Change(change.old, None), old, b""),
        (Change(None, change.new), b"", new),
    ):
        if _is_binary_pair(half, one, other, attributes):
            binary = True
            body = b"Binary files %s and %s differ\n" % _names(half)
        else:
            body, added, deleted = _text_patch(one, other, context_lines)
            additions += added
            deletions += deleted
            if body:
                body = b"--- %s\n+++ %s\n" % tuple(map(_tabbed, _names(half))) + body
        text += _head(half) + _index_line(half) + body
    return FilePatch(text if with_text else None, additions, deletions, binary)


def _is_binary_pair(change: Change, old: bytes, new: bytes, attributes: Attributes | None) -> bool:
    for side, content in ((change.old, old), (change.new, new)):
        marked = None
        if attributes and side and side.is_regular:
            marked = attributes.of(side.path).get(b"diff")
        if marked is False or (marked is not True and is_binary(content)):
            return True
    return False


def is_binary(content: bytes) -> bool:
    """Guesses as git does: a NUL near the start means binary."""
    return b"\0" in content[:_BINARY_CHECK_BYTES]


def quoted(path: bytes) -> bytes:
    """Quotes a path as git does: in double quotes and with escapes, if it has unusual bytes."""
    if not path.translate(None, _PLAIN):
        return path
    out = bytearray(b'"')
    for byte in path:
        if byte in _ESCAPES:
            out += _ESCAPES[byte]
        elif byte in b'"\\':
            out += b"\\%c" % byte
        elif 32 <= byte < 127:
            out.append(byte)
        else:
            out += b"\\%03o" % byte
    return bytes(out + b'"')


def content_of(history: History, side: Side | None) -> bytes:
    """Returns the text that a diff compares for the old or new side of a file: its blob, a
    `Subproject commit` line for a submodule, or nothing if it is absent.
    """
    if side is None:
        return b""
    if not _is_blob(side):
        return b"Subproject commit %s\n" % side.oid.hex().encode()
    return history.blob(side.oid)


def _is_blob(side: Side) -> bool:
    return side.mode != 0o160000


def _names(change: Change) -> tuple[bytes, bytes]:
    old = quoted(b"a/" + change.old.path) if change.old else b"/dev/null"
    new = quoted(b"b/" + change.new.path) if change.new else b"/dev/null"
    return old, new


def _tabbed(name: bytes) -> bytes:
    """Appends a tab to a name with a space, as git does for `patch`."""
    return name + b"\t" if b" " in name else name


def _head(change: Change) -> bytes:
    old, new = change.old or change.new, change.new or change.old
    assert old is not None
    assert new is not None
    lines = [b"diff --git %s %s" % (quoted(b"a/" + old.path), quoted(b"b/" + new.path))]
    if change.old is None:
        lines.append(b"new file mode %06o" % new.mode)
    elif change.new is None:
        lines.append(b"deleted file mode %06o" % old.mode)
    elif old.mode != new.mode:
        lines += [b"old mode %06o" % old.mode, b"new mode %06o" % new.mode]
    if change.status in "RC":
        word = b"copy" if change.status == "C" else b"rename"
        lines += [
            b"similarity index %d%%" % change.similarity,
            b"%s from %s" % (word, quoted(old.path)),
            b"%s to %s" % (word, quoted(new.path)),
        ]
    return b"\n".join(lines) + b"\n"


def _index_line(change: Change) -> bytes:
    side = change.new or change.old
    assert side is not None
    zero = b"0" * (2 * len(side.oid))
    old = change.old.oid.hex().encode() if change.old else zero
    new = change.new.oid.hex().encode() if change.new else zero
    if old == new:
        return b""
    same_mode = change.old and change.new and change.old.mode == change.new.mode
    return b"index %s..%s%s\n" % (old, new, b" %06o" % side.mode if same_mode else b"")
