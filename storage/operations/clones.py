"""Checks the files of a new tree: refuses them if a checkout would fail or a new content belongs
in Git LFS, and warns if they would look modified in a fresh clone.

Checks only what an operation changes, so a tree that is already broken can be repaired. The
limits are those of Linux; `storage/operations/portability.py` warns of what only Windows or macOS
refuse.
"""

import functools
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from quorepo.storage.errors import Rejected
from quorepo.storage.git.objects.tree_modes import FOLDER, LINK, REGULAR
from quorepo.storage.history.files.attributes import FILE_NAME, Attributes, Values
from quorepo.storage.history.files.conversion import Conversion
from quorepo.storage.history.files.trees import lfs_pointer, list_tree
from quorepo.storage.history.history_source import History
from quorepo.storage.history.lfs.lfs_jobs import named_server, names_other_server
from quorepo.storage.history.revisions import shown
from quorepo.storage.operations.conflicts import named
from quorepo.storage.operations.edited_tree import Entry
from quorepo.storage.operations.new_objects import NewObjects
from quorepo.storage.packs.read_budget import TooMuchWork
from quorepo.storage.verify.fsck_names import Name, classify_name

Changed = Mapping[bytes, Entry | None]  # files by path; None: the file is gone

WRITE_LFS_FILE = "write its content with `quorepo file put`, MCP's commit, or apply_attributes"

_NAME_BYTES_MAX, _PATH_BYTES_MAX = 255, 4095  # NAME_MAX, and PATH_MAX without the NUL
_REFUSED_NAMES = Name.DOT | Name.DOTDOT | Name.DOTGIT
_WARNINGS_MAX = 5  # they are stored in the log
_SCANNED_FILES_MAX, _SCANNED_BYTES_MAX = 100_000, 64 * 1024 * 1024
_BYTES_PER_STEP = 4096
_INCOMPLETE = (
    "clones may show files as modified: too much changed to compare it all with .gitattributes"
)


def check_checkout(objects: NewObjects, changed: Changed) -> None:
    """Raises Rejected if git could not check out one of the files."""
    for path, entry in changed.items():
        if entry is not None and (problem := _problem(objects, path, *entry)):
            raise Rejected(f"path {shown(path)} would break every clone: {problem}")


def _problem(objects: NewObjects, path: bytes, mode: int, oid: bytes) -> str:
    names = path.split(b"/")
    if len(path) > _PATH_BYTES_MAX:
        return f"it has more than {_PATH_BYTES_MAX} bytes"
    if max(map(len, names)) > _NAME_BYTES_MAX:
        return f"a name in it has more than {_NAME_BYTES_MAX} bytes"
    for name in names:
        flags = classify_name(name)
        if flags and (flags & _REFUSED_NAMES or (mode == LINK and flags & Name.GITMODULES)):
            return f"git refuses the name {shown(name)}" + " for a link" * (mode == LINK)
    if mode == LINK and not (
        0 < objects.size(oid) <= _PATH_BYTES_MAX and b"\0" not in objects.get(oid)[1]
    ):
        return f"the target of a symbolic link needs 1 to {_PATH_BYTES_MAX} bytes, none of them NUL"
    return ""


def check_pointers(
    objects: NewObjects,
    tree: bytes,
    written: Iterable[bytes],
    edited: bytes | None,
    merged: Sequence[bytes],
    old_path: Callable[[bytes], bytes] = lambda path: path,
    *,
    next_step: str,
    **metadata: str,
) -> None:
    """Raises Rejected if `tree` has raw bytes at a `written` path where `git add` stores a pointer.

    Bytes that the tree `edited` has at the file's `old_path` are not new. A file that it or one of
    the `merged` trees stores so may be edited, because clones show it as modified already.
    """
    history = objects.history
    attributes = functools.cache(lambda root: Attributes(history, root, needed={b"filter"}))

    def is_raw(root: bytes, path: bytes) -> bool:
        is_lfs = attributes(root).of(path).get(b"filter") == b"lfs"
        oid = _file_at(history, root, path) if is_lfs else None
        return oid is not None and not _is_pointer(history, oid)

    def is_new(path: bytes) -> bool:
        old = old_path(path)
        if _file_at(history, edited, old) == _file_at(history, tree, path):
            return False
        return not any(is_raw(root, old) for root in (edited, *merged) if root)

    new = [path for path in written if is_raw(tree, path) and is_new(path)]
    if new and uses_own_lfs(objects, tree):
        raise Rejected(
            f"every clone would show {named(new)} as modified: .gitattributes asks for a Git LFS "
            "pointer, and the content is none",
            unchanged=True,
            next_step=next_step,
            **metadata,
        )


def has_pointer(history: History, tree: bytes, path: bytes) -> bool:
    """Returns whether `tree` has a file at `path` that git-lfs takes for a pointer."""
    oid = _file_at(history, tree, path)
    return oid is not None and _is_pointer(history, oid)


def pointers_moved_out(
    history: History, tree: bytes, old_paths: Mapping[bytes, bytes], *old_trees: bytes | None
) -> list[str]:
    """Returns a warning if pointers of `tree` have left `filter=lfs`.

    `old_paths` has, by the paths in `tree`, those that the files had in one of `old_trees`.
    """
    attributes = functools.cache(lambda root: Attributes(history, root, needed={b"filter"}))

    def is_lfs(root: bytes, path: bytes) -> bool:
        return attributes(root).of(path).get(b"filter") == b"lfs"

    def has_left(path: bytes, old: bytes) -> bool:
        if not any(is_lfs(root, old) for root in old_trees if root) or is_lfs(tree, path):
            return False
        oid = _file_at(history, tree, path)
        return oid is not None and lfs_pointer(history, oid, history.size(oid)) is not None

    left = [path for path, old in old_paths.items() if path != old and has_left(path, old)]
    if not left:
        return []
    return [f"clones will get the pointer's text for {named(left)}: no filter=lfs applies there"]


def uses_own_lfs(objects: NewObjects, tree: bytes) -> bool:
    """Returns whether clones of `tree` get their LFS files from this cluster.

    Raises TooMuchWork if that depends on the cluster's URLs, which only a worker's job brings.
    """
    if objects.own_urls is None and named_server(objects.history, tree):
        raise TooMuchWork
    return not names_other_server(objects.history, tree, objects.own_urls or ())


def dirty_files(
    history: History, tree: bytes, changed: Changed, branch: bytes | None = None
) -> list[str]:
    """Returns warnings about files of `tree` that would look modified in a fresh clone.

    A file is not read if the tree `branch` has it with the same content and attributes.
    The scan is limited in files and bytes; the last warning says if it was incomplete.
    Raises Rejected for an attribute that makes a checkout fail.
    """
    attributes = Attributes(history, tree)
    of_branch = functools.cache(lambda: Attributes(history, branch or tree))
    files = dict(itertools.islice(_affected(history, tree, changed), _SCANNED_FILES_MAX))
    is_whole = len(files) < _SCANNED_FILES_MAX
    bytes_left = _SCANNED_BYTES_MAX

    warnings = []
    for path, oid in files.items():
        values = attributes.of(path)
        if values.get(b"working-tree-encoding") is True:
            raise Rejected(
                f"path {shown(path)} would break every clone: .gitattributes gives it a "
                "working-tree-encoding without a value"
            )
        if not _may_be_dirty(values):
            continue
        if _file_at(history, branch, path) == oid and of_branch().of(path) == values:
            continue

        size = history.size(oid)
        if values.get(b"filter") == b"lfs":
            cause = "" if _is_pointer(history, oid) else "gives it to Git LFS, but it is no pointer"
        elif size > bytes_left:
            is_whole = False
            continue
        else:
            bytes_left -= size
            history.spend(size // _BYTES_PER_STEP)
            cause = _cause(Conversion.of(values), history.blob(oid), oid)
        if cause:
            warnings.append(f"clones will show {shown(path)} as modified: .gitattributes {cause}")

    more = len(warnings) - _WARNINGS_MAX
    if more > 0:
        warnings[_WARNINGS_MAX:] = [f"clones will show {more} more of the files as modified"]
    return warnings if is_whole else [*warnings, _INCOMPLETE]


def _affected(history: History, tree: bytes, changed: Changed) -> Iterator[tuple[bytes, bytes]]:
    """Path and blob of the changed files, then of all files below a changed `.gitattributes`."""
    yield from ((path, new[1]) for path, new in changed.items() if new and new[0] in REGULAR)
    folders = (path.removesuffix(FILE_NAME) for path in changed if path.endswith(FILE_NAME))
    listed: bytes | None = None
    for folder in sorted(folder for folder in folders if folder[-1:] in (b"", b"/")):
        entry = history.entry(tree, folder.split(b"/")[:-1])
        if entry and entry[0] == FOLDER and (listed is None or not folder.startswith(listed)):
            listed = folder
            below = list_tree(history, entry[1], folder[:-1], recursive=True)
            yield from ((file.path, file.oid) for file in below if file.mode in REGULAR)


def _file_at(history: History, tree: bytes | None, path: bytes) -> bytes | None:
    """Returns the blob at a path, if that is a regular file."""
    entry = history.entry(tree, path.split(b"/")) if tree else None
    return entry[1] if entry and entry[0] in REGULAR else None


def _is_pointer(history: History, oid: bytes) -> bool:
    """Returns whether git-lfs takes a blob for a pointer. An empty file is its own pointer."""
    size = history.size(oid)
    return not size or lfs_pointer(history, oid, size) is not None


def _may_be_dirty(values: Values) -> bool:
    """Whether these attributes can make a fresh checkout look modified. `text=auto` alone cannot:
    git keeps the line ends that the repository has."""
    if not values:
        return False
    conversion = Conversion.of(values)
    is_marked_text = conversion.is_text and not conversion.is_auto
    is_lfs = values.get(b"filter") == b"lfs"
    return is_marked_text or conversion.has_ident or bool(conversion.encoding) or is_lfs


def _cause(conversion: Conversion, content: bytes, oid: bytes) -> str:
    """Why `git add` after a checkout would store other content; empty if it would not."""
    if conversion.encoding and conversion.codec is None:
        return ""  # the iconv of a client may know the encoding
    try:
        stored = conversion.to_repository(conversion.to_work_tree(content, oid), content)
    except ValueError:
        stored = None
    if stored == content:
        return ""
    if stored is not None and stored.count(b"\r\n") < content.count(b"\r\n"):
        return "marks it as text, but it is stored with CRLF"
    if stored is not None and not conversion.encoding:
        return "marks it with ident, but it is stored with an expanded $Id$"
    return "gives it a working-tree-encoding, which needs it stored in UTF-8"
