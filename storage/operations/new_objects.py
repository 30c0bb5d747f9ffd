"""Holds new objects on top of a repository's packs, until they are written as one pack."""

import functools
import weakref
from binascii import unhexlify
from collections.abc import Mapping, Sequence, Sized
from typing import IO

from cachetools import LRUCache
from dulwich.errors import ObjectFormatException
from dulwich.objects import parse_tree

from quorepo.storage.errors import NotFound, Rejected
from quorepo.storage.git.objects.pack_entries import deflate, encode_header
from quorepo.storage.git.objects.tree_modes import canonical_mode
from quorepo.storage.git.tables.commit_graph import Commit, parse_commit
from quorepo.storage.history.diff.changed_paths import Change, changed_paths
from quorepo.storage.history.history_source import History
from quorepo.storage.history.rules.signed_commits import Signer
from quorepo.storage.operations.edited_tree import EditedTree
from quorepo.storage.packs.object_ids import detecting_hasher
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import COMMIT, TAG, TREE, TYPE_NAMES
from quorepo.storage.packs.read_budget import charge, is_on_event_loop

_BUDGET_AT_ONCE = 150  # on the event loop, as for queries
# What one operation remembers, because each commit of a rebase asks for the same several times.
_COMMITS_CACHED_MAX = 4096
_CHANGES_CACHED_MAX = 50_000  # about 400 bytes each
_EDITED_ENTRIES_CACHED_MAX = 100_000  # about 350 bytes each
_BASE_BYTES_MAX, _TREE_BYTES = 2 * 1024 * 1024, 200  # of all `base_trees`, and extra for each


class NewObjects:
    """Holds the git objects that an operation creates, in order, and reads stored objects too."""

    def __init__(
        self, packs: PackSet, signer: Signer | None = None, stored: History | None = None
    ) -> None:
        """`stored` is a reader of `packs` that has the caches of earlier jobs."""
        self.signer = signer
        self.own_urls: Sequence[str] | None = None  # of the cluster, which `.lfsconfig` may name
        self.stored = stored or History(packs)  # walks the commits that are not new
        self._packs = packs
        self._new: dict[bytes, tuple[int, bytes]] = {}
        self._commits: LRUCache[bytes, Commit] = LRUCache(_COMMITS_CACHED_MAX)
        self._changes: LRUCache[tuple[bytes | None, bytes], Sequence[Change]] = LRUCache(
            _CHANGES_CACHED_MAX, _weight
        )
        self._edited: LRUCache[bytes, EditedTree] = LRUCache(_EDITED_ENTRIES_CACHED_MAX, _weight)
        self._bases: dict[bytes, bytes] = {}
        self._base_bytes_left = _BASE_BYTES_MAX

    @property
    def packs(self) -> PackSet:
        """The repository's stored objects, without the new ones."""
        return self._packs

    @property
    def made(self) -> Mapping[bytes, tuple[int, bytes]]:
        """The type and content of each new object."""
        return self._new

    @functools.cached_property
    def history(self) -> History:
        """A reader of trees and blobs that sees both the stored and the newly created ones."""
        return _Sources(self)

    def base_trees(self) -> list[tuple[bytes, bytes]]:
        """Returns the id and content of the stored trees from which the new trees were edited, so
        that verification can skip their unchanged entries.
        """
        has_trees = any(kind == TREE for kind, _ in self._new.values())
        return list(self._bases.items()) if has_trees else []

    def keep_only(self, tip: bytes) -> None:
        """Drops the new objects that `tip` does not reach."""
        found: set[bytes] = set()
        pending = [tip]
        while pending:
            oid = pending.pop()
            if oid in found or oid not in self._new:
                continue
            found.add(oid)
            kind = self._new[oid][0]
            if kind == COMMIT:
                pending += [self.tree_of(oid), *self.parents_of(oid)]
            elif kind == TREE:
                pending += [entry for _, entry in self.entries(oid).values()]
        self._new = {oid: made for oid, made in self._new.items() if oid in found}

    def add(self, type_num: int, content: bytes) -> bytes:
        """Adds an object, unless the repository has it, and returns its id."""
        # Hashed here, then compressed, inflated, checked and hashed again: more than a read.
        charge(4 * len(content))
        oid = detecting_hasher(self._packs.object_format)(type_num, content)
        if oid not in self._packs:
            self._new.setdefault(oid, (type_num, content))
        return oid

    def is_new(self, oid: bytes) -> bool:
        """Returns whether the operation created the object, so that it is not stored yet."""
        return oid in self._new

    def get(self, oid: bytes) -> tuple[int, bytes]:
        """Returns an object's type number and content. Raises NotFound."""
        if oid in self._new:
            return self._new[oid]
        if oid not in self._packs:
            raise NotFound(f"object {oid.hex()} is not in the repository")
        return self._packs.get_checked(oid)

    def size(self, oid: bytes) -> int:
        """Returns the size of an object's content, in bytes. Raises NotFound."""
        return len(self._new[oid][1]) if oid in self._new else self._packs.object_size(oid)

    def tree_of(self, commit: bytes) -> bytes:
        """Returns the raw id of a commit's tree."""
        return self._commit(commit).tree

    def parents_of(self, commit: bytes) -> list[bytes]:
        """Returns the raw ids of a commit's parents."""
        return list(self._commit(commit).parents)

    def _commit(self, oid: bytes) -> Commit:
        if oid not in self._commits:
            type_num, content = self.get(oid)
            if type_num != COMMIT:
                raise NotFound(f"object {oid.hex()} is no commit")
            self._commits[oid] = parse_commit(content, oid, len(oid))
        return self._commits[oid]

    def changes(self, old: bytes | None, new: bytes) -> Sequence[Change]:
        """Returns the changed files between two trees, as `changed_paths` does."""
        found = self._changes.get((old, new))
        if found is None:
            found = changed_paths(self.history, old, new)
            if _weight(found) <= self._changes.maxsize:
                self._changes[old, new] = found
        return found

    def edit_tree(self, tree: bytes | None) -> EditedTree:
        """Returns an editable copy of a tree's entries; an empty one if `tree` is None. Raises
        NotFound.
        """
        if tree is None:
            return EditedTree({})
        if tree in self._edited:
            return self._edited.pop(tree)
        return EditedTree(self.entries(tree), tree)

    def add_tree(self, edited: EditedTree) -> bytes:
        """Adds a tree and returns its id. The caller must not use `edited` afterwards."""
        # Writing an unchanged tree would only respell an old tool's modes.
        tree = edited.oid or self.add(TREE, edited.content())
        if _weight(edited) <= self._edited.maxsize:
            self._edited[tree] = edited
        return tree

    def entries(self, tree: bytes) -> dict[bytes, tuple[int, bytes]]:
        """Returns a tree's entries as a map from name to (canonical mode, raw id).

        Raises NotFound, or Rejected for a malformed tree.
        """
        type_num, content = self.get(tree)
        if type_num != TREE:
            raise NotFound(f"object {tree.hex()} is no tree")
        if tree not in self._new and tree not in self._bases:
            self._base_bytes_left -= _TREE_BYTES + len(content)
            if self._base_bytes_left >= 0:
                self._bases[tree] = content

        try:
            return {
                name: (canonical_mode(mode), unhexlify(oid))
                for name, mode, oid in parse_tree(content, self._packs.object_format.hash_bytes)
            }
        except (ObjectFormatException, ValueError) as error:  # relaxed fsck settings admit it
            raise Rejected(f"tree {tree.hex()} is malformed: {error}") from error

    def add_commit(
        self,
        tree: bytes,
        parents: list[bytes],
        author: bytes,
        committer: bytes,
        message: bytes,
        encoding: bytes = b"",
        *,
        change_id: bytes = b"",
        copied: Sequence[bytes] = (),
        is_derived: bool = False,
    ) -> bytes:
        """Adds a commit and returns its id.

        `author` and `committer` are `Name <mail> seconds +hhmm`. All text is in UTF-8 or in
        `encoding`. `Signer.signed` explains the last two arguments.
        """
        lines = [b"tree " + tree.hex().encode()]
        lines += [b"parent " + parent.hex().encode() for parent in parents]
        lines += [b"author " + author, b"committer " + committer]
        lines += [b"encoding " + encoding] if encoding else []
        lines += [b"change-id " + change_id] if change_id else []
        content = b"\n".join(lines) + b"\n\n" + message
        if self.signer:
            content = self.signer.signed(self._packs, content, copied, is_derived)
        return self.add(COMMIT, content)

    def add_tag(self, target: bytes, name: bytes, tagger: bytes, message: bytes) -> bytes:
        """Adds an annotated tag of any object, and returns the tag's id."""
        kind = TYPE_NAMES[self.get(target)[0]]
        head = b"object %b\ntype %b\ntag %b\ntagger %b\n\n" % (
            target.hex().encode(), kind, name, tagger,
        )  # fmt: skip
        return self.add(TAG, head + message)

    def write_pack(self, file: IO[bytes]) -> int:
        """Writes the new objects as a pack without deltas. Returns how many."""
        hasher = self._packs.object_format.new_hash()
        header = b"PACK" + (2).to_bytes(4, "big") + len(self._new).to_bytes(4, "big")
        file.write(header)
        hasher.update(header)
        for type_num, content in self._new.values():
            entry = encode_header(type_num, len(content)) + deflate(content, may_vary=True)
            file.write(entry)
            hasher.update(entry)
        file.write(hasher.digest())
        return len(self._new)


def _weight(cached: Sized) -> int:
    return 1 + len(cached)


class _Sources(History):
    def __init__(self, objects: NewObjects) -> None:
        super().__init__(objects.packs, budget=_BUDGET_AT_ONCE if is_on_event_loop() else None)
        # No cycle: the new objects must be freed with their owner, not by a later collection.
        self._made = weakref.proxy(objects)

    def read(self, oid: bytes) -> tuple[int, bytes]:
        found: tuple[int, bytes] = self._made.get(oid)
        return found

    def size(self, oid: bytes) -> int:
        return int(self._made.size(oid))
