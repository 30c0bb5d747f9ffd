"""Edits the entries of one tree, and encodes it in git's order."""

from collections.abc import Mapping

from quorepo.storage.git.objects.tree_modes import FOLDER

Entry = tuple[int, bytes]  # mode and id

_ROW = b"%o %b\0%b"


def encode_tree(entries: Mapping[bytes, Entry]) -> bytes:
    """Returns the content of a tree with these entries, by name."""
    return b"".join(_rows_of(entries).values())


def _rows_of(entries: Mapping[bytes, Entry]) -> dict[bytes, bytes]:
    """Returns each entry encoded, by name, in git's order."""
    ordered = sorted(
        entries.items(), key=lambda entry: entry[0] + b"/" if entry[1][0] == FOLDER else entry[0]
    )
    return {name: _ROW % (mode, name, oid) for name, (mode, oid) in ordered}


class EditedTree:
    """The entries of a tree, by name. They stay encoded until one is added, so that the commits of
    a rebase do not encode a wide tree again and again."""

    def __init__(self, entries: dict[bytes, Entry], oid: bytes | None = None) -> None:
        """Takes over `entries`, which are those of the tree `oid`."""
        self.oid = oid  # None after a change
        self._entries = entries
        self._rows: dict[bytes, bytes] = {}  # empty while their order is unknown

    def __len__(self) -> int:
        return len(self._entries)

    def subtree(self, name: bytes) -> bytes | None:
        """Returns the id of an entry that is a folder; else None."""
        mode, oid = self._entries.get(name, (0, b""))
        return oid if mode == FOLDER else None

    def has_file(self, name: bytes) -> bool:
        """Returns whether there is an entry of this name that is no folder."""
        return name in self._entries and self._entries[name][0] != FOLDER

    def put(self, name: bytes, entry: Entry | None) -> None:
        """Adds or replaces an entry. None removes it, if it is there."""
        if entry != self._entries.get(name):
            self.oid = None
        if entry is None:
            self._entries.pop(name, None)
            self._rows.pop(name, None)
            return

        mode, oid = entry
        if name in self._rows and (self._entries[name][0] == FOLDER) == (mode == FOLDER):
            self._rows[name] = _ROW % (mode, name, oid)
        else:
            self._rows.clear()
        self._entries[name] = entry

    def content(self) -> bytes:
        """Returns the content of the tree object."""
        if not self._rows:
            self._rows = _rows_of(self._entries)
        return b"".join(self._rows.values())
