"""Classifies a tree entry by its mode.

git reads only the type bits (tree-walk.h, S_ISDIR): `40755` and `040000` are folders like `40000`.
Code that compares modes as text would take such a folder for a file and miss its content.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE

_TYPE_BITS = 0o170000
_BY_TYPE = {0o040000: TREE, 0o100000: BLOB, 0o120000: BLOB}  # git takes all else for a submodule
_REMEMBERED_MAX = 10_000


class _Kinds(dict[bytes, int]):
    def __missing__(self, mode: bytes) -> int:
        kind = _BY_TYPE.get(int(mode, 8) & _TYPE_BITS, COMMIT)
        if len(self) < _REMEMBERED_MAX:
            self[mode] = kind
        return kind


# By the octal digits of the mode: TREE, BLOB, or COMMIT for a submodule, whose commit is in another
# repository. Trees have millions of entries: this is as fast as a comparison.
KIND_OF: Final[Mapping[bytes, int]] = _Kinds()
