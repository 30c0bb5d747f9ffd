"""An in-memory table of the packs that this node holds durably. The journal's gate consults it.

A pack counts once both its files are fsynced under their digest, in quarantine or in any repository
of the group (apply links it from there when the same bytes were pushed to two repositories), or
once apply has written them from an entry that the journal keeps until they are fsynced. An LFS
file counts under its `lfs_name`.

A start reads no repository's folder. A pack that was there before enters the table when a caller
first asks for it in that repository. Must do no other disk work then: the Raft thread asks.
"""

import threading
from collections.abc import Callable, Mapping

from cachetools import LRUCache

from quorepo.storage.disk.inventory import is_stored, unplaced_packs
from quorepo.storage.disk.layout import GroupLayout, fsync_dir
from quorepo.storage.disk.lfs_files import lfs_folders, lfs_name, lfs_oids_in
from quorepo.storage.disk.syncing import fsync_paths
from quorepo.storage.errors import Unavailable

_COMING_MAX = 100_000  # far more than a log has ahead of apply
_DISCARDED_MAX = 50_000  # far more than wait for their unlink at one time


class PackLost(Unavailable):
    """Raised when neither the peer that should have a pack nor any other reachable node has it."""


class DurablePacks:
    """The digests of the packs that this node holds durably, by group. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._digests: dict[int, set[bytes]] = {}
        self._layouts: Mapping[int, GroupLayout] = {}
        self._discarded: LRUCache[tuple[int, bytes], None] = LRUCache(_DISCARDED_MAX)
        # Bounded, because nothing reports which entries were refused, and their packs never come.
        self._coming: LRUCache[tuple[int, bytes], None] = LRUCache(_COMING_MAX)
        # Callback of the pack repair. Any thread may call it when a state names a pack that the
        # disk lost.
        self.on_lost: Callable[[], None] | None = None

    def has(self, group: int, digest: bytes, repository_id: str = "") -> bool:
        """Returns whether the pack is known to be durable anywhere in `group`, or is in that
        repository.
        """
        if digest in self._digests.get(group, ()):
            return True
        layout = self._layouts.get(group)
        if layout is None or not repository_id.isalnum():
            return False
        if not is_stored(layout.repositories, repository_id, digest):
            return False
        with self._lock:
            if self.is_discarded(group, digest):
                return False
            self._digests[group].add(digest)
            self._coming.pop((group, digest), None)
        return True

    def is_discarded(self, group: int, digest: bytes) -> bool:
        """Returns whether the pack's files must be ignored, because they are damaged or being
        deleted.
        """
        return (group, digest) in self._discarded

    def add(self, group: int, digest: bytes) -> None:
        """Records that a pack is durable on this node: pack, index and folder are fsynced."""
        with self._lock:
            self._digests.setdefault(group, set()).add(digest)
            self._discarded.pop((group, digest), None)
            self._coming.pop((group, digest), None)

    def expect(self, group: int, digest: bytes) -> None:
        """Records that a pack will arrive inside a log entry that is about to be appended.

        Apply calls `add` for it.
        """
        if not self.has(group, digest):
            with self._lock:
                self._coming[group, digest] = None

    def is_expected(self, group: int, digest: bytes) -> bool:
        """Returns whether the pack is embedded in a log entry that was appended but not yet
        applied, even if that entry was overwritten since.
        """
        return (group, digest) in self._coming

    def discard(self, group: int, digest: bytes) -> None:
        """Records that this node no longer holds a pack durably.

        Call this before the files of its last copy are unlinked.
        """
        with self._lock:
            self._digests.get(group, set()).discard(digest)
            self._discarded[group, digest] = None

    def digests(self, group: int) -> frozenset[bytes]:
        """Returns all digests known to be held in `group`, as of now."""
        with self._lock:
            return frozenset(self._digests.get(group, ()))

    @classmethod
    def scan(cls, layouts: Mapping[int, GroupLayout]) -> DurablePacks:
        """Builds the in-memory table of durably stored files at startup, by listing the LFS files
        and the packs outside the repositories' folders.

        Blocks.

        A name seen here may stem from a rename whose folder was not fsynced before a crash, so that
        is done first.
        """
        held = cls()
        held._layouts = layouts
        for group, layout in layouts.items():
            fsync_dir(layout.quarantine)
            folders = lfs_folders(layout)
            fsync_paths([*folders, layout.lfs] if folders else [])
            held._digests[group] = unplaced_packs(layout) | {
                lfs_name(oid) for folder in folders for oid in lfs_oids_in(folder)
            }
        return held
