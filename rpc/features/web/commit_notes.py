"""Finds the git notes of a commit in `refs/notes/commits`.

A note is a file that is named after its commit. In a large tree, git moves the name's first pairs
of digits into folders, and it shows the files of all depths.
"""

from collections.abc import Iterator
from typing import NamedTuple

from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.git.objects.tree_modes import FOLDER, REGULAR
from quorepo.storage.history import revisions
from quorepo.storage.history.history_source import History
from quorepo.storage.packs.packfile import COMMIT

NOTES_REF = b"refs/notes/commits"
_READ_BYTES_MAX = 1024 * 1024  # of all notes of a commit; a blob is inflated as a whole
_SHOWN_BYTES_MAX = 64 * 1024  # likewise of all


class Note(NamedTuple):
    """The text of a commit's git note, possibly truncated. `path` is its file in the notes'
    tree.
    """

    path: bytes
    text: bytes
    is_cut: bool


def notes_of(history: History, view: RepositoryView, commit: bytes) -> list[Note]:
    """Returns a commit's notes; none if their ref is hidden or is no commit. Reads packs."""
    if (tip := view.refs.get(NOTES_REF)) is None:
        return []
    tip, kind = revisions.peel(history, tip)
    if kind != COMMIT:
        return []

    notes, readable, showable = [], _READ_BYTES_MAX, _SHOWN_BYTES_MAX
    for path, oid in _files(history, history.root_of(tip)[1], commit.hex().encode()):
        size, text = history.size(oid), b""
        if size <= readable:
            text = history.blob(oid)[:showable]
            readable -= size
            showable -= len(text)
        notes.append(Note(path, text.rstrip(b"\n"), is_cut=len(text) < size))
    return notes


def _files(history: History, tree: bytes, name: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yields the path and id of each file whose path, without its slashes, is `name`."""
    folder = b""
    while name:
        mode, oid = history.child(tree, name) or (0, b"")
        if mode in REGULAR:
            yield folder + name, oid

        mode, tree = history.child(tree, name[:2]) or (0, b"")
        if mode != FOLDER:
            return
        folder += name[:2] + b"/"
        name = name[2:]
