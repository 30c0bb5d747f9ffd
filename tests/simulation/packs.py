"""The pack files of a simulated node, written and restored by the product's own code.

Folders, apply's actions, the look at a start, the set that the gate asks: all are the product's, on
the virtual disk of the node, which forgets what was not synced. Owns what is in every pack, and the
rules: a replica that has started holds each pack of its journal, each pack of its state that is not
stored, byte for byte, and nothing under the name of a pack that is not that pack. Not modelled:
faults while a pack is copied ahead of its entry (`stage`), and packs are no git packs.
"""

import hashlib
import random
import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from support.state.state_log import pack_table

from quorepo.cluster.apply import ApplyThread, DiskActions
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.packs.inline_packs import restore_packs, sync_packs_now
from quorepo.cluster.packs.pack_files import sweep_temporary
from quorepo.cluster.state.machine.lookups.tier import stored_names
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.layout import GroupLayout
from simulation.disk import VirtualDisk, VirtualPath
from simulation.events import Violation
from simulation.virtual_os import mount

if TYPE_CHECKING:
    from simulation.node import Node


_NAMED = "SELECT digest FROM packs WHERE repository_id = ?"
_INDEX_BYTES_MIN = 1100  # a real one begins with 256 numbers


def make_pack(number: int, rng: random.Random) -> log_pb2.PackAddition:
    """A new pack, with its bytes."""
    data = b"pack %d " % number + rng.randbytes(rng.choice((0, 300, 1500)))
    return pack_of(data, b"index %d " % number + bytes(_INDEX_BYTES_MIN))


def pack_of(data: bytes, index: bytes) -> log_pb2.PackAddition:
    return log_pb2.PackAddition(
        digest=hashlib.sha256(data).digest(),
        index_digest=hashlib.sha256(index).digest(),
        pack_bytes=len(data),
        index_bytes=len(index),
        object_count=1,
        encoding=log_pb2.PACK_ENCODING_INLINE,
        pack=data,
        index=index,
    )


def ahead(pack: log_pb2.PackAddition) -> log_pb2.PackAddition:
    """As an entry names a pack that was copied to the nodes before."""
    plain = log_pb2.PackAddition()
    plain.CopyFrom(pack)
    plain.encoding = log_pb2.PACK_ENCODING_FILE
    plain.ClearField("pack")
    plain.ClearField("index")
    return plain


class _VirtualLayout(GroupLayout):
    """The product's folders, on a virtual disk."""

    __slots__ = ()

    def __init__(self, disk: VirtualDisk, root: str, group: int) -> None:
        super().__init__(Path(root), group)
        for name in GroupLayout.__slots__:
            if isinstance(value := getattr(self, name), Path):
                setattr(self, name, VirtualPath(disk, str(value)))


class PackFiles:
    """One life of a node: what opening.py and core.py make for packs."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._contents = node.world.packs
        root = mount(node.disk, node.replica_id)
        self.layouts = {group: _VirtualLayout(node.disk, root, group) for group in node.states}
        self.stores = {group: state.store for group, state in node.states.items()}
        self.held = DurablePacks()
        self._apply: ApplyThread | None = None

    def restore(self) -> None:
        """In the order of opening.py."""
        coming = {}
        for group, layout in self.layouts.items():
            sweep_temporary(layout)
            coming[group] = restore_packs(layout, self.stores[group], self._node.journal)
        self.held = DurablePacks.scan(self.layouts)
        for group, digests in coming.items():
            for digest in digests:
                self.held.expect(group, digest)

    def begin(self) -> None:
        """Apply begins; its thread is never started."""
        self._apply = ApplyThread(
            self.stores,
            self.layouts,
            _never,
            cast(Any, self),
            self.held,
            on_change=lambda: None,
            on_difference=lambda *_: None,
        )
        for group in self.layouts:
            self._apply.resume(group)
            self.check(group)

    @property
    def apply(self) -> ApplyThread:
        assert self._apply is not None
        return self._apply

    def actions(self, group: int) -> DiskActions:
        return self.apply._actions[group]

    def pack_stored(self, size_bytes: int) -> None:
        """In place of the metrics: a pack came in its entry."""
        self._node.settle_files_later()

    def sync(self) -> None:
        """What the compactor does every second."""
        self._check_shared_files()
        for group, layout in self.layouts.items():
            sync_packs_now(layout, self.stores[group])

    def pause(self, group: int) -> None:
        """The state is about to be exchanged."""
        self.apply.pause(group)

    def resume(self, group: int, store: StateStore) -> None:
        self.stores[group] = store
        self.apply.resume(group)
        self.check(group)

    def stage(self, group: int, digest: bytes) -> None:
        """Stores a pack durably, as a copy from a peer does."""
        if not self.held.has(group, digest):
            paths = self.layouts[group].quarantine_paths(digest)
            for path, data in zip(paths, self._contents[digest], strict=True):
                self._node.disk.put(str(path), data)
            self.held.add(group, digest)

    def read[T](self, function: Callable[[sqlite3.Connection], T]) -> T:
        """From the state of the storage group, like the next three. A new connection is slow."""
        return function(self.stores[1]._connection)

    def named(self, repository_id: str) -> set[bytes]:
        return {row[0] for row in self.stores[1]._connection.execute(_NAMED, (repository_id,))}

    def in_folder(self, repository_id: str) -> set[bytes]:
        return self._whole(f"{self.layouts[1].repository(repository_id)}/")

    def has(self, digest: bytes) -> bool:
        return digest in self._whole(f"{self.layouts[1].repositories}/")

    def can_send(self, group: int, digest: bytes) -> bool:
        """Whether a search of the disk finds the pack, as for a peer or for a snapshot."""
        return self.held.has(group, digest) or (
            self.has(digest) and not self.held.is_discarded(group, digest)
        )

    def _whole(self, folder: str) -> set[bytes]:
        names = self._node.disk.names
        stems = (one[:-4] for one in names if one.startswith(folder) and one.endswith(".idx"))
        return {bytes.fromhex(stem[-64:]) for stem in stems if f"{stem}.pack" in names}

    def _check_shared_files(self) -> None:
        """Checks that repositories share only synced files.

        After a power cut, a start rewrites a torn pack only where its entry put it.
        """
        folder = f"{self.layouts[1].repositories}/"
        unsynced = set()
        for name, inode in self._node.disk.names.items():
            if inode.durable_bytes < len(inode.data) and name.startswith(folder):
                if inode in unsynced:
                    raise Violation(f"packs: {self._node} shares {name}, which is not synced")
                unsynced.add(inode)

    def _check_journal(self, group: int) -> None:
        """The first entry is never sent or applied again."""
        node = self._node
        first, last = node.journal.first_index(group), node.journal.last_index(group)
        # A power cut may have left a pack and its index in two folders.
        files = {name.rpartition("/")[2].removeprefix("pack-") for name in node.disk.names}
        entries = node.journal.read(group, first + 1, last + 1, 1 << 30) if last else ()
        for data, index, _ in entries:
            for need in node.world.pack_needs(data[9:]) if data[0] == 0 else ():
                if self.held.is_expected(group, need.digest):
                    continue  # an earlier entry has its bytes, and is applied again
                if not {f"{need.digest.hex()}.pack", f"{need.digest.hex()}.idx"} <= files:
                    raise Violation(f"packs: {node} lacks a pack of entry {index} of its journal")

    def check(self, group: int) -> None:
        """The rules of the module."""
        names, layout = self._node.disk.names, self.layouts[group]
        stored = stored_names(self.stores[group]._connection)
        if self._node.world.tier:  # otherwise nothing is ever unlinked
            self._check_journal(group)
        for digest, repositories in pack_table(self.stores[group]).items():
            for repository_id in repositories:
                paths = layout.pack_paths(repository_id, digest)
                for path, data in zip(paths, self._contents[digest], strict=True):
                    inode = names.get(str(path))
                    if inode is None and digest in stored:
                        continue
                    if inode is None or inode.data != data:
                        left = "nothing" if inode is None else "something else"
                        raise Violation(f"packs: {self._node} has {left} as {path}, of its state")
        folder = f"{layout.state_dir}/"
        for name, inode in names.items():
            is_loading = name.startswith(f"{layout.quarantine}/load-")  # a start removes these
            if name.startswith(folder) and name.endswith((".pack", ".idx")) and not is_loading:
                stem, _, suffix = name.rpartition("/")[2].removeprefix("pack-").partition(".")
                if inode.data != self._contents[bytes.fromhex(stem)][suffix == "idx"]:
                    raise Violation(f"packs: {self._node} has something else as {name}")


def _never(error: BaseException) -> None:
    raise AssertionError("no thread is started here") from error
