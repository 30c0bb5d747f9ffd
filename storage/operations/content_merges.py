"""Merges large files with libgit2, which needs far less memory and time than `line_merges.py`.

libgit2 merges only trees, so each of the three versions goes into its own tree in a private
repository. libgit2 thus needs neither the stored repository nor its object format.

pygit2 is slow to load, and the edge imports this module without merging: the functions import it.
"""

import functools
from pathlib import Path
from typing import Any

from quorepo.storage.operations.edited_tree import encode_tree

_FILE = 0o100644


class ContentMerger:
    """Merges three versions of a file line by line, with libgit2."""

    def __init__(self, folder: Path) -> None:
        """Creates a file merger. The first merge creates the scratch `folder`, and the caller
        removes it."""
        self._folder = folder

    @functools.cached_property
    def _git(self) -> Any:
        from quorepo.storage.libgit2 import pygit2

        _ignore_git_configuration()
        self._folder.parent.mkdir(mode=0o700, exist_ok=True)
        self._folder.mkdir(mode=0o700, exist_ok=True)
        return pygit2.init_repository(str(self._folder), bare=True)

    def merge(
        self,
        ancestor: bytes | None,
        ours: bytes,
        theirs: bytes,
        *,
        with_markers: bool,
        is_union: bool,
    ) -> bytes | None:
        """Merges the three versions, and returns the content, or None if there is a conflict.
        `with_markers` writes conflicts into the file, as git does when it merges merge bases; then
        only binary files conflict. `is_union` keeps the lines of both sides in place of a conflict.
        """
        from quorepo.storage.libgit2 import pygit2

        enums = pygit2.enums
        flags = enums.MergeFlag.VIRTUAL_BASE if with_markers else enums.MergeFlag(0)
        trees = [self._tree(content) for content in (ancestor, ours, theirs)]
        favor = enums.MergeFavor.UNION if is_union else enums.MergeFavor.NORMAL
        index = self._git.merge_trees(*trees, favor=favor, flags=flags)
        if index.conflicts is not None:
            return None
        merged: bytes = self._git.get(index["file"].id).data
        return merged

    def _tree(self, content: bytes | None) -> Any:
        from quorepo.storage.libgit2 import pygit2

        write = self._git.odb.write
        entries = {}
        if content is not None:
            entries[b"file"] = (_FILE, write(pygit2.enums.ObjectType.BLOB, content).raw)
        return write(pygit2.enums.ObjectType.TREE, encode_tree(entries))


def _ignore_git_configuration() -> None:
    """Keeps libgit2 from reading /etc/gitconfig, ~/.gitconfig and attributes in this process.

    Their settings would make a merge depend on the node, and their mistakes would make it fail.
    """
    from quorepo.storage.libgit2 import pygit2

    levels = pygit2.enums.ConfigLevel
    for level in (levels.PROGRAMDATA, levels.SYSTEM, levels.XDG, levels.GLOBAL):
        pygit2.settings.search_path[level] = ""
    pygit2.settings.template_path = ""
    # The folders are this node's own, whatever user it runs as; safe.directory can't say so.
    pygit2.settings.owner_validation = False
