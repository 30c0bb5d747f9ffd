"""Applies the file writes, moves and deletions of a new commit (CommitFiles) to a tree, path by
path.

Folders are read when a path leads into them and written when something in them changed; one that
became empty goes, as in git. Refusals name the path and change nothing.
"""

import dataclasses
import functools
import hashlib
import re
from collections.abc import Callable, Sequence

from quorepo.storage.errors import AlreadyExists, InvalidArgument, NotFound, Rejected
from quorepo.storage.git.objects.tree_modes import FILE, FOLDER, GITLINK, LINK
from quorepo.storage.history.files.attributes import FILE_NAME, Attributes
from quorepo.storage.history.files.conversion import Conversion
from quorepo.storage.history.files.trees import list_tree
from quorepo.storage.history.revisions import shown
from quorepo.storage.lfs_pointer import Pointer, parse_pointer
from quorepo.storage.operations.clones import (
    check_checkout,
    check_pointers,
    dirty_files,
    pointers_moved_out,
    uses_own_lfs,
)
from quorepo.storage.operations.edited_tree import Entry, encode_tree
from quorepo.storage.operations.new_objects import NewObjects
from quorepo.storage.operations.rewriting import rewritten
from quorepo.storage.packs.packfile import BLOB, TREE
from quorepo.storage.verify.fsck_names import Name, classify_name

PATH_BYTES_MAX = 4096


@dataclasses.dataclass(frozen=True, slots=True)
class Action:
    """One change to a file in a new commit, such as a write, a move or a deletion.

    A `content` of None and a `mode` of 0 keep the old value. An empty `expected` accepts any blob.
    """

    kind: str  # create, update, write, delete, move, chmod
    path: bytes
    previous_path: bytes = b""
    mode: int = 0
    content: bytes | None = None
    expected: bytes = b""  # raw id of the blob


def check_path(path: bytes) -> None:
    """Raises InvalidArgument unless `path` is valid for a file in a commit: relative, not too long,
    and without components such as `..` or `.git`.
    """
    if not path or len(path) > PATH_BYTES_MAX:
        raise InvalidArgument(f"a path must have 1 to {PATH_BYTES_MAX} bytes, got {len(path)}")
    if path.startswith(b"/"):
        raise InvalidArgument(f"path {shown(path)} is absolute")
    for name in path.split(b"/"):
        if not name or b"\0" in name:
            raise InvalidArgument(f"path {shown(path)} has an empty part or a NUL")
        flags = classify_name(name)
        if flags and flags & (Name.DOT | Name.DOTDOT | Name.DOTGIT):  # `&` of flags is slow
            raise InvalidArgument(f"path {shown(path)}: {shown(name)} is not allowed")


def message_warnings(message: bytes) -> list[str]:
    """Returns a warning for a message that `git commit` and `git am` would refuse."""
    return [] if message.strip() else ["the commit message is empty"]


def submodule_commit(objects: NewObjects, path: bytes, text: bytes) -> bytes:
    """Parses a submodule's commit id.

    The commit is in another repository, so only its form can be checked.
    """
    digits = 2 * objects.packs.object_format.hash_bytes
    if not re.fullmatch(rb"[0-9a-fA-F]{%d}\n?" % digits, text) or not text.strip(b"0\n"):
        raise InvalidArgument(
            f"submodule {shown(path)} needs a commit id of {digits} hex digits, got {shown(text)}"
        )
    return bytes.fromhex(text.decode())


class _Folder:
    def __init__(self, objects: NewObjects, tree: bytes | None) -> None:
        self._objects = objects
        self._tree = tree
        self.entries: dict[bytes, tuple[int, bytes]] = {} if tree is None else objects.entries(tree)
        self._stored = dict(self.entries)
        self.folders: dict[bytes, _Folder] = {}

    def folder(self, name: bytes, path: bytes, *, create: bool) -> _Folder | None:
        if name not in self.folders:
            mode, oid = self.entries.get(name, (0, b""))
            if mode not in (0, FOLDER):
                if create:
                    raise Rejected(f"path {shown(path)}: a part of it is a file")
                return None
            if not mode and not create:
                return None
            self.folders[name] = _Folder(self._objects, oid or None)
        return self.folders[name]

    def opened(self) -> list[_Folder]:
        """Returns this folder and its loaded subfolders, parents first, without recursion."""
        found = [self]
        for folder in found:
            found += folder.folders.values()
        return found

    def write(self) -> bytes | None:
        """Writes the edited trees, and returns this folder's tree id; None if it is empty."""
        for folder in reversed(self.opened()):
            folder._tree = folder._written()
        return self._tree

    def _written(self) -> bytes | None:
        for name, folder in self.folders.items():
            self.entries.pop(name, None)
            if folder._tree is not None:
                self.entries[name] = (FOLDER, folder._tree)
        if not self.entries:
            return None
        if self.entries == self._stored:  # writing it would only respell an old tool's modes
            return self._tree
        return self._objects.add(TREE, encode_tree(self.entries))


def edit(
    objects: NewObjects,
    tree: bytes | None,
    actions: Sequence[Action],
    other_parents: Sequence[bytes] = (),
    *,
    converts: bool,
) -> tuple[bytes, list[str], dict[int, Pointer]]:
    """Applies a new commit's file writes, moves and deletions to a tree. Returns the new tree's id,
    warnings about clones, and the new LFS files by the index of their action.

    `converts` stores the contents as `git add` would, by the attributes of the new tree. If
    clones would ask another LFS server, no content becomes a pointer. `other_parents` are the
    commits that a merge adds.

    Raises:
        AlreadyExists, NotFound: a path is there, or is not.
        Rejected: a blob is not the expected one, a part of a path is a file, a clone would fail,
            or a content needs `converts` to become a pointer.
        InvalidArgument: a content is not in its working-tree-encoding.
    """
    root = _Folder(objects, tree)
    given = {_apply(objects, root, action): index for index, action in enumerate(actions)}
    new = root.write() or objects.add(TREE, b"")
    changed = _changed(objects, root, actions)
    check_checkout(objects, changed)
    meets_attributes = any(FILE_NAME in folder.entries for folder in root.opened())
    if not meets_attributes and not any(path.endswith(FILE_NAME) for path in changed):
        return new, [], {}

    files = {path: entry for path, entry in changed.items() if entry and entry[1] in given}
    pointers: dict[bytes, Pointer] = {}
    if converts:
        converted, pointers = _converted(objects, tree, new, files)
        new = rewritten(objects, new, converted)[0]
        changed.update(converted)

    old_path = _old_paths(actions)
    warnings = dirty_files(objects.history, new, changed)
    if warnings and not converts:
        merged = [objects.tree_of(commit) for commit in other_parents]
        check_pointers(
            objects, new, files, tree, merged, old_path,
            next_step="set apply_attributes, which stores the content in LFS",
            needs_field="apply_attributes",
        )  # fmt: skip
    warnings += pointers_moved_out(objects.history, new, {p: old_path(p) for p in changed}, tree)
    return new, warnings, {given[oid]: pointer for oid, pointer in pointers.items()}


def _changed(
    objects: NewObjects, root: _Folder, actions: Sequence[Action]
) -> dict[bytes, Entry | None]:
    """Returns the resulting entry at each path that the actions name; for a folder, all its
    files.
    """
    changed: dict[bytes, Entry | None] = {}
    for path in dict.fromkeys(p for action in actions for p in (action.path, action.previous_path)):
        found = _find(root, path)
        if found is None:
            changed[path] = None
        elif found[0] == FOLDER:
            files = list_tree(objects.history, found[1], path, recursive=True)
            changed.update((file.path, (file.mode, file.oid)) for file in files)
        else:
            changed[path] = found
    return changed


def _old_paths(actions: Sequence[Action]) -> Callable[[bytes], bytes]:
    """Returns a function that gives a file's path before the moves of it and of its folders."""
    sources: dict[bytes, bytes] = {}

    def old_path(path: bytes) -> bytes:
        moved = path
        while sources and moved and moved not in sources:
            moved = moved.rpartition(b"/")[0]
        return sources.get(moved, moved) + path[len(moved) :]

    for action in actions:
        if action.kind == "move":
            sources[action.path] = old_path(action.previous_path)
    return old_path


def _converted(
    objects: NewObjects, old: bytes | None, new: bytes, files: dict[bytes, Entry]
) -> tuple[dict[bytes, Entry], dict[bytes, Pointer]]:
    """Converts files as `git add` does. Returns the new entries by path, and the new LFS pointers
    by the id of the blob that each replaces."""
    pointers = {}
    history = objects.history
    attributes, converted = Attributes(history, new), {}
    has_lfs = functools.cache(lambda: uses_own_lfs(objects, new))
    for path, (mode, oid) in files.items():
        if mode in (LINK, GITLINK):
            continue
        values = attributes.of(path)
        if values.get(b"filter") == b"lfs" and has_lfs():
            # Git runs the filter first, so the file keeps its line ends.
            content = history.blob(oid)
            if content and not parse_pointer(content):
                pointers[oid] = Pointer(hashlib.sha256(content).digest(), len(content))
                converted[path] = mode, objects.add(BLOB, pointers[oid].blob())
                continue
        if (conversion := Conversion.of(values)) == Conversion():
            continue
        was = history.entry(old, path.split(b"/")) if conversion.is_auto else None
        is_file = was is not None and was[0] not in (FOLDER, GITLINK)
        before = history.blob(was[1]) if was and is_file else b""
        try:
            content = conversion.to_repository(history.blob(oid), before)
        except ValueError as error:
            raise InvalidArgument(
                f"path {shown(path)} can't be read in its working-tree-encoding "
                f"{shown(conversion.encoding)}: {error}"
            ) from None
        converted[path] = mode, objects.add(BLOB, content)
    return converted, pointers


def _apply(objects: NewObjects, root: _Folder, action: Action) -> bytes | None:
    """Applies one file action to `root`. Returns the id of the action's content, if it has any."""
    source = action.previous_path if action.kind == "move" else action.path
    found = _find(root, source)
    _expect(action, source, found)

    if action.kind == "delete":
        _remove(root, source)
        return None
    if action.kind == "move":
        _check_move(root, source, action.path)
        _remove(root, source)

    mode, oid = found or (FILE, b"")
    _check_edit(action, source, mode)
    if action.mode == GITLINK:
        oid = submodule_commit(objects, action.path, action.content or b"")
    elif action.content is not None:
        oid = objects.add(BLOB, action.content)

    folder, name = _parent(root, action.path)
    folder.folders.pop(name, None)
    folder.entries[name] = (action.mode or mode, oid)
    return None if action.content is None else oid


def _check_move(root: _Folder, source: bytes, target: bytes) -> None:
    """Raises unless `target` is free, and outside of `source`."""
    if target == source or target.startswith(source + b"/"):
        raise InvalidArgument(f"path {shown(source)} can't be moved into itself")
    if _find(root, target) is not None:
        raise AlreadyExists(f"path {shown(target)} already exists")


def _check_edit(action: Action, source: bytes, mode: int) -> None:
    """Raises Rejected if the action's content or mode does not suit an entry that has `mode`."""
    if action.content is None and not action.mode:
        return

    if mode == FOLDER:
        raise Rejected(f"path {shown(source)} is a folder")
    if mode == GITLINK and action.mode != GITLINK:
        raise Rejected(
            f"path {shown(source)} is a submodule",
            next_step="mode 160000 with a commit id as the content sets its commit",
            needs_field="mode",
        )
    if mode == LINK and not action.mode:
        raise Rejected(
            f"path {shown(source)} is a symbolic link, and the content would become its target",
            next_step="write to the file that it points to, or give a mode: 100644 (--mode file) "
            "replaces the link, and 120000 (--mode link) sets its target",
            needs_field="mode",
        )


def _expect(action: Action, source: bytes, found: tuple[int, bytes] | None) -> None:
    """Raises unless `source` is absent, present or has a certain id, as the action requires."""
    if found is None and action.kind in ("update", "delete", "move", "chmod"):
        raise NotFound(f"path {shown(source)} does not exist")
    if found is not None and action.kind == "create":
        raise AlreadyExists(f"path {shown(source)} already exists")
    if action.expected and (found is None or found[1] != action.expected):
        actual = "not there" if found is None else found[1].hex()
        raise Rejected(f"path {shown(source)} is {actual}, expected {action.expected.hex()}")


def _find(root: _Folder, path: bytes) -> tuple[int, bytes] | None:
    folder: _Folder | None = root
    *parents, name = path.split(b"/")
    for parent in parents:
        assert folder is not None
        folder = folder.folder(parent, path, create=False)
        if folder is None:
            return None
    assert folder is not None
    if name in folder.folders:
        oid = folder.folders[name].write()
        return None if oid is None else (FOLDER, oid)
    return folder.entries.get(name)


def _parent(root: _Folder, path: bytes) -> tuple[_Folder, bytes]:
    folder = root
    *parents, name = path.split(b"/")
    for parent in parents:
        below = folder.folder(parent, path, create=True)
        assert below is not None
        folder = below
    return folder, name


def _remove(root: _Folder, path: bytes) -> None:
    folder, name = _parent(root, path)
    folder.folders.pop(name, None)
    folder.entries.pop(name, None)
