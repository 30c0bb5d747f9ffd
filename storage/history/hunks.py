"""Where two versions of a file differ, without the text of it, as git's blame asks for it.

Owns what git and libgit2 do to texts before they compare them. Must not know where texts come from.
"""

from __future__ import annotations

import threading
from typing import Any

import pygit2
from pygit2.enums import DiffOption, Option

from quorepo.storage.common_bytes import common_end
from quorepo.storage.history.common_lines import needless_head
from quorepo.storage.history.history_source import Hunk

__all__ = ["hunks"]

_TRIMMED_BLOCK = 1024
_FLAGS = DiffOption.INDENT_HEURISTIC | DiffOption.FORCE_TEXT  # the former is git's default
_OLD, _NEW = (pygit2.Oid(raw=bytes(19) + number) for number in (b"\1", b"\2"))
_BLOB = 3


def hunks(old: bytes, new: bytes) -> list[Hunk]:
    """What differs, without context: in order."""
    old, new = _trimmed(old, new)
    start = needless_head(old, new)
    lines = 0
    if start:
        lines = old.count(b"\n", 0, start)
        old, new = old[start:], new[start:]
    texts = getattr(_of_thread, "texts", None)
    if texts is None:
        texts = _of_thread.texts = _Texts()
    return [
        (hunk.old_start + lines, hunk.old_lines, hunk.new_start + lines, hunk.new_lines)
        for hunk in texts.compared(old, new)
    ]


class _Texts(pygit2.OdbBackend):
    """Two texts as the blobs of a repository that has nothing else.

    Given as texts, libgit2 hashes them for a header that nobody reads, which takes longer than to
    compare them. It hashes what it reads from a repository, too, unless told not to: all that it
    ever reads in our processes is what we have just given it.
    """

    def __init__(self) -> None:
        super().__init__()
        self._texts: dict[pygit2.Oid, bytes] = {}
        pygit2.option(Option.ENABLE_STRICT_HASH_VERIFICATION, False)
        objects = pygit2.Odb()
        objects.add_backend(self, 1)
        self._repository: Any = pygit2.Repository()
        self._repository.set_odb(objects)

    def read_cb(self, oid: pygit2.Oid) -> tuple[int, bytes]:
        """What libgit2 asks for."""
        return _BLOB, self._texts[oid]

    def compared(self, old: bytes, new: bytes) -> Any:
        """libgit2's hunks."""
        self._texts = {_OLD: old, _NEW: new}
        one, other = self._repository[_OLD], self._repository[_NEW]
        return one.diff(other, flags=_FLAGS, context_lines=0, interhunk_lines=0).hunks


_of_thread = threading.local()


def _trimmed(old: bytes, new: bytes) -> tuple[bytes, bytes]:
    """Without a common end, in whole blocks and up to a line's end: git's trim_common_tail()."""
    blocks = common_end(old, new, min(len(old), len(new))) // _TRIMMED_BLOCK
    if not blocks:
        return old, new
    line_end = old.find(b"\n", len(old) - blocks * _TRIMMED_BLOCK)
    cut = 0 if line_end < 0 else len(old) - line_end - 1
    return old[: len(old) - cut], new[: len(new) - cut]
