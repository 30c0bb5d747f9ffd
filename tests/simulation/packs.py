"""The pack files of a simulated node, written and restored by the product's own code.

Folders, apply's actions, the look at a start, the set that the gate asks: all are the product's, on
the virtual disk of the node, which forgets what was not synced. Owns what is in every pack, and the
rule: a replica that has started holds each pack that its state names, byte for byte, and nothing
under the name of a pack that is not that pack. Not modelled: faults while a pack is copied ahead of
its entry (`stage`), and packs are no git packs.
"""

from __future__ import annotations

import hashlib
import random
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from support.state.state_log import pack_table

from quorepo.cluster.apply import ApplyThread, DiskActions
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.packs.inline_packs import restore_packs, sync_packs_now
from quorepo.cluster.packs.pack_files import sweep_temporary
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.layout import GroupLayout
from simulation.disk import VirtualDisk, VirtualPath
from simulation.events import Violation

if TYPE_CHECKING:
    from simulation.node import Node


_INDEX_BYTES_MIN = 1100  # a real one begins with 256 numbers


def make_pack(number: int, rng: random.Random) -> log_pb2.PackAddition:
    """A new pack, with its bytes."""
    data = b"pack %d " % number + rng.randbytes(rng.choice((0, 300, 1500)))
    index = b"index %d " % number + bytes(_INDEX_BYTES_MIN)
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

    def __init__(self, disk: VirtualDisk, group: int) -> None:
        super().__init__(Path(str(disk.root)), group)
        for name in GroupLayout.__slots__:
            if isinstance(value := getattr(self, name), Path):
                setattr(self, name, VirtualPath(disk, str(value)))


class PackFiles:
    """One life of a node: what opening.py and core.py make for packs."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._contents = node.world.packs
        self.layouts = {group: _VirtualLayout(node.disk, group) for group in node.states}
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
        self._apply = ApplyThread(self.stores, self.layouts, _never, cast(Any, self), self.held)
        for group in self.layouts:
            self._apply.resume(group)
            self.check(group)

    def actions(self, group: int) -> DiskActions:
        assert self._apply is not None
        return self._apply._actions[group]

    def pack_stored(self, size_bytes: int) -> None:
        """ApplyObserver: a pack came in its entry."""
        self._node.settle_files_later()

    def sync(self) -> None:
        """What the compactor does every second."""
        for group, layout in self.layouts.items():
            sync_packs_now(layout, self.stores[group])

    def pause(self, group: int) -> None:
        """The state is about to be exchanged."""
        assert self._apply is not None
        self._apply.pause(group)

    def resume(self, group: int, store: StateStore) -> None:
        assert self._apply is not None
        self.stores[group] = store
        self._apply.resume(group)
        self.check(group)

    def stage(self, group: int, digest: bytes) -> None:
        """Stores a pack durably, as a copy from a peer does."""
        if not self.held.has(group, digest):
            paths = self.layouts[group].quarantine_paths(digest)
            for path, data in zip(paths, self._contents[digest], strict=True):
                self._node.disk.put(str(path), data)
            self.held.add(group, digest)

    def check(self, group: int) -> None:
        """The rule of the module."""
        names, layout = self._node.disk.names, self.layouts[group]
        for digest, repositories in pack_table(self.stores[group]).items():
            for repository_id in repositories:
                paths = layout.pack_paths(repository_id, digest)
                for path, data in zip(paths, self._contents[digest], strict=True):
                    inode = names.get(str(path))
                    if inode is None or inode.data != data:
                        left = "nothing" if inode is None else "something else"
                        raise Violation(f"packs: {self._node} has {left} as {path}, of its state")
        folder = f"{layout.state_dir}/"
        for name, inode in names.items():
            if name.startswith(folder) and name.endswith((".pack", ".idx")):
                stem, _, suffix = name.rpartition("/")[2].removeprefix("pack-").partition(".")
                if inode.data != self._contents[bytes.fromhex(stem)][suffix == "idx"]:
                    raise Violation(f"packs: {self._node} has something else as {name}")


def _never(error: BaseException) -> None:
    raise AssertionError("no thread is started here") from error
