"""Replaces files in a tree. Not recursive: trees may be thousands of folders deep."""

from collections.abc import Mapping

from quorepo.storage.git.objects.tree_modes import FOLDER
from quorepo.storage.operations.edited_tree import Entry
from quorepo.storage.operations.new_objects import NewObjects


def rewritten(
    objects: NewObjects, tree: bytes, files: Mapping[bytes, Entry | None]
) -> tuple[bytes, list[bytes]]:
    """Writes `files` into `tree` by path; None deletes a file, and emptied folders go too. Returns
    the new tree's id, and the paths where a file and a folder collide."""
    edits = _by_folder(files)

    # A folder is read after its parent, which has its id, and so is written before it.
    shortest_first = sorted(edits, key=len)
    trees = {b"": objects.edit_tree(tree)}
    for folder in shortest_first[1:]:
        above, name = _split(folder[:-1])
        trees[folder] = objects.edit_tree(trees[above].subtree(name))

    in_the_way: list[bytes] = []
    for folder in reversed(shortest_first):
        now = trees[folder]
        for name, entry in edits[folder].items():
            if now.subtree(name) is None:
                now.put(name, entry)
            elif entry is not None:
                in_the_way.append(folder + name)

        # Enter the folder in its parent, or remove it there if it is empty.
        if folder:
            above, name = _split(folder[:-1])
            is_file = trees[above].has_file(name)
            # If that file has an edit, the parent's turn decides whether the two collide.
            if is_file and now and name not in edits[above]:
                in_the_way.append(folder[:-1])
            if now:
                trees[above].put(name, (FOLDER, objects.add_tree(now)))
            elif not is_file:
                trees[above].put(name, None)

    return objects.add_tree(trees[b""]), in_the_way


def _by_folder(files: Mapping[bytes, Entry | None]) -> dict[bytes, dict[bytes, Entry | None]]:
    """Groups edits by folder and name, and includes all folders above an edit.

    A folder's path ends with a slash; that of the root is empty.
    """
    edits: dict[bytes, dict[bytes, Entry | None]] = {b"": {}}
    for path, entry in files.items():
        folder, name = _split(path)
        while folder not in edits:
            edits[folder] = {}
            folder = _split(folder[:-1])[0]
        edits[path.removesuffix(name)][name] = entry
    return edits


def _split(path: bytes) -> tuple[bytes, bytes]:
    """The folder, with a slash at its end, and the name."""
    folder, slash, name = path.rpartition(b"/")
    return folder + slash, name
