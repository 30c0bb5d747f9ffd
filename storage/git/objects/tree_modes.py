"""Reads the mode of a tree entry as git does (canon_mode()).

git reads only the type bits, and whether the owner may execute a file. Old tools wrote `040000` for
`40000`, and `100664` for `100644`. Code that compares modes as text would take that for a change.
"""

import functools
from collections.abc import Callable, Mapping
from typing import Final

from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE

FOLDER, FILE, EXECUTABLE, LINK, GITLINK = 0o040000, 0o100644, 0o100755, 0o120000, 0o160000
REGULAR = (FILE, EXECUTABLE)
TYPE_BITS = 0o170000
_REMEMBERED_MAX = 10_000

ModeAndId = tuple[int, bytes]  # a canonical mode and a raw id


@functools.lru_cache(maxsize=64)
def canonical_mode(mode: int) -> int:
    """Returns which of git's five modes a stored mode means."""
    kind = mode & TYPE_BITS
    if kind == FILE & TYPE_BITS:
        return EXECUTABLE if mode & 0o100 else FILE
    return kind if kind in (FOLDER, LINK) else GITLINK


class _BySpelling(dict[bytes, int]):
    """Maps the octal digits of a mode to `meaning` of its canonical mode. Trees have millions of
    entries: this is as fast as a comparison."""

    def __init__(self, meaning: Callable[[int], int]) -> None:
        self._meaning = meaning

    def __missing__(self, digits: bytes) -> int:
        found = self._meaning(canonical_mode(int(digits, 8)))
        if len(self) < _REMEMBERED_MAX:
            self[digits] = found
        return found


MODE_OF: Final[Mapping[bytes, int]] = _BySpelling(lambda mode: mode)
# TREE, BLOB, or COMMIT for a submodule, whose commit is in another repository.
KIND_OF: Final[Mapping[bytes, int]] = _BySpelling(
    lambda mode: {FOLDER: TREE, GITLINK: COMMIT}.get(mode, BLOB)
)
