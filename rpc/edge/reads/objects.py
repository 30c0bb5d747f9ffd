"""Looks up the commits, trees and blobs of one repository at one revision.

Everything here reads packs and blocks: call it off the event loop. storage/history/revisions.py
resolves the names of commits.
"""

import dataclasses

from dulwich.errors import ObjectFormatException
from dulwich.objects import parse_tree

from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.errors import InvalidArgument, NotFound, Rejected
from quorepo.storage.history.history_source import History
from quorepo.storage.history.text.commit_text import CommitText, commit_text
from quorepo.storage.history.text.excerpts import ShortCommit
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE, TYPE_NAMES
from quorepo.storage.packs.read_budget import ObjectTooLarge
from quorepo.storage.workers.excerpts import excerpt, whole

TREE_MODE = 0o040000
GITLINK_MODE = 0o160000
_PATH_BYTES_MAX = 65_536


class MalformedObject(Rejected):
    """Raised when a stored object cannot be parsed. Relaxed fsck settings admit such objects."""

    reason = "MALFORMED_OBJECT"


@dataclasses.dataclass(frozen=True, slots=True)
class Entry:
    """An entry of a git tree, with its full path; `name` is empty for the root."""

    name: bytes
    path: bytes
    mode: int
    oid: bytes  # raw

    @property
    def type(self) -> int:
        """The type of the object that this tree entry points to: COMMIT (a submodule), TREE or
        BLOB.
        """
        if self.mode == GITLINK_MODE:
            return COMMIT
        return TREE if self.mode == TREE_MODE else BLOB


def parse_oid(view: RepositoryView, text: str, what: str = "object id") -> bytes:
    """Parses a full hex object id of the repository's object format.

    Raises:
        InvalidArgument: wrong length or not hex.
    """
    expected = view.object_format.hex_bytes
    try:
        raw = bytes.fromhex(text) if text.isascii() and len(text) == expected else b""
    except ValueError:
        raw = b""
    if len(raw) != view.object_format.hash_bytes:
        raise InvalidArgument(f"{what} must have {expected} hex digits, got {text[:80]!r}")
    return raw


def normal_path(path: bytes) -> bytes:
    """Normalizes a path within a tree: no trailing slash, and empty for the root.

    Raises:
        InvalidArgument: absolute, too long, or with an empty, `.` or `..` component.
    """
    return b"/".join(_components(path))


def entry_at(history: History, root: bytes, path: bytes) -> Entry:
    """Returns the entry at `path` below the tree `root`; the root itself for an empty path.

    Raises:
        InvalidArgument: absolute, too long, or with an empty, `.` or `..` component.
        NotFound: nothing is there.
        MalformedObject
    """
    components = _components(path)
    mode, oid = TREE_MODE, root
    for depth, component in enumerate(components):
        if mode != TREE_MODE:
            folder = _shown(b"/".join(components[:depth]))
            message = f"path {_shown(path)} does not exist: {folder} is no folder"
            raise NotFound(message, missing="path")
        found = history.child(oid, component)
        if found is None:
            _check_tree(history, oid)
            raise NotFound(f"path {_shown(path)} does not exist", missing="path")
        mode, oid = found
    return Entry(components[-1] if components else b"", b"/".join(components), mode, oid)


def blob_size(history: History, view: RepositoryView, oid: bytes) -> int:
    """Returns a blob's size in bytes.

    Raises:
        NotFound: no such object, or the caller may not read it by its id.
        InvalidArgument: another kind of object.
    """
    kind = view.packs.object_type(oid) if history.readable_ids([oid]) else None
    if kind is None:
        message = f"object {oid.hex()} is not in {view.path!r}"
        raise NotFound(message, next_step=history.unreadable_step)
    if kind != BLOB:
        raise InvalidArgument(f"object {oid.hex()} is a {_type_name(kind)}, not a blob")
    return view.packs.object_size(oid)


def commit_fields(
    view: RepositoryView, oid: bytes, message_bytes_max: int, header_bytes_max: int
) -> tuple[CommitText, int, int]:
    """Returns a commit's fields, the size of its message, and its own size. A field that exceeds
    its limit may be incomplete, but still exceeds it.

    Raises:
        NotFound: no such object.
        InvalidArgument: another kind of object.
    """
    packs = view.packs
    located = packs.locate(oid)
    if located is None:
        raise NotFound(f"object {oid.hex()} is not in {view.path!r}")

    try:
        kind, content = packs.get_at(*located)
    except ObjectTooLarge:
        _require_commit(oid, packs.type_at(*located))
        job = ShortCommit(oid, message_bytes_max, header_bytes_max)
        return *excerpt(packs, job), packs.size_at(*located)

    _require_commit(oid, kind)
    text = commit_text(content, len(oid))
    return text, len(text.message), len(content)


def _require_commit(oid: bytes, kind: int) -> None:
    if kind != COMMIT:
        raise InvalidArgument(f"object {oid.hex()} is a {_type_name(kind)}, not a commit")


def read_blob(view: RepositoryView, oid: bytes) -> bytes:
    """Returns the content of a blob; check `blob_size` first."""
    return whole(view.packs, oid)[1]


def _check_tree(history: History, tree: bytes) -> None:
    """Raises MalformedObject for a tree of which `History.tree` read only a part."""
    if history.is_wide(tree):
        return

    content = history.read(tree)[1]
    history.charge_memory(len(content))
    try:
        list(parse_tree(content, history.hash_bytes))
    except (ObjectFormatException, ValueError) as error:
        raise MalformedObject(f"tree {tree.hex()} is malformed: {error}") from error


def _components(path: bytes) -> list[bytes]:
    if not path:
        return []
    if len(path) > _PATH_BYTES_MAX:
        raise InvalidArgument(f"path has {len(path)} bytes, at most {_PATH_BYTES_MAX} are allowed")
    components = path.removesuffix(b"/").split(b"/")
    if any(component in (b"", b".", b"..") for component in components):
        raise InvalidArgument(
            f"path {_shown(path)} must be relative to the root, without empty, '.' or '..' parts"
        )
    return components


def _type_name(kind: int) -> str:
    return TYPE_NAMES[kind].decode("ascii")


def _shown(name: bytes) -> str:
    return repr(name[:200].decode("utf-8", "backslashreplace"))
