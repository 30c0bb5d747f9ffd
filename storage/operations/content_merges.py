"""Merges the content of files with libgit2.

libgit2 merges only stored blobs, so the three versions go into a private repository. libgit2 thus
needs neither the stored repository nor its object format.

pygit2 is slow to load, and the edge imports this module without merging: the functions import it.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

MARKER_SIZE = 7
_SNIFFED_BYTES = 8000
_TEXT_BYTES_MAX = 1023 * 1024 * 1024  # git and libgit2 take a larger file for binary


def is_binary(content: bytes) -> bool:
    """Whether git refuses to merge the lines."""
    return len(content) > _TEXT_BYTES_MAX or b"\0" in content[:_SNIFFED_BYTES]


class Contents:
    """Merges line by line."""

    def __init__(self, folder: Path) -> None:
        """`folder` is empty, and its owner removes it."""
        import pygit2

        _ignore_git_configuration()
        self._git: Any = pygit2.init_repository(str(folder), bare=True)

    def merge(
        self,
        versions: Sequence[bytes],
        labels: Sequence[bytes],
        marker_size: int,
        *,
        is_union: bool,
    ) -> tuple[bytes, bool]:
        """Merges the texts of the ancestor, ours and theirs. Returns the result and whether it is
        clean; if not, it has markers with the `labels` of ours and theirs. `is_union` keeps the
        lines of both sides in place of a conflict.
        """
        # pygit2's own method for this takes no options, and decodes the result.
        from pygit2 import IndexEntry
        from pygit2.enums import FileMode, MergeFavor, ObjectType
        from pygit2.errors import check_error
        from pygit2.ffi import C, ffi

        blobs = [self._git.odb.write(ObjectType.BLOB, content) for content in versions]
        entries = [IndexEntry("file", blob, FileMode.BLOB)._to_c() for blob in blobs]
        names = [ffi.new("char[]", label) for label in labels]
        options: Any = ffi.new("git_merge_file_options *")
        options.version, options.marker_size = 1, marker_size
        options.our_label, options.their_label = names
        options.favor = MergeFavor.UNION if is_union else MergeFavor.NORMAL
        result: Any = ffi.new("git_merge_file_result *")
        sides = (entry for entry, _ in entries)
        check_error(C.git_merge_file_from_index(result, self._git._repo, *sides, options))
        try:
            return bytes(ffi.buffer(result.ptr, result.len)), bool(result.automergeable)
        finally:
            C.git_merge_file_result_free(result)


def _ignore_git_configuration() -> None:
    """Keeps libgit2 from reading /etc/gitconfig, ~/.gitconfig and attributes in this process.

    Their settings would make a merge depend on the node, and their mistakes would make it fail.
    """
    import pygit2
    from pygit2.enums import ConfigLevel

    for level in (
        ConfigLevel.PROGRAMDATA,
        ConfigLevel.SYSTEM,
        ConfigLevel.XDG,
        ConfigLevel.GLOBAL,
    ):
        pygit2.settings.search_path[level] = ""
    pygit2.settings.template_path = ""
    # The folders are this node's own, whatever user it runs as; safe.directory can't say so.
    pygit2.settings.owner_validation = False
