"""A disk in memory that forgets what was not synced, fails, fills up, and is slow.

Owns the files of one node as the page cache has them and as the disk has them. The journal and the
vote files of the product run on it unchanged: virtual_os.py stands where their modules say `os`,
and `VirtualPath` is a path on such a disk.

What a power cut leaves:

- of a file: all that an fsync covered. Of the rest nothing, all, a prefix, or any sectors of 512
  bytes with zeros for the others (the size may have reached the disk before the data did);
- of a folder: all that its fsync covered, then a prefix of the later creations, renames, removals
  (file systems journal these in order).

After a failed fsync the lost bytes still read well from the page cache, and further fsyncs of that
file succeed without writing them (Rebello et al., USENIX ATC 2020).

Files are only ever appended to, made new, or written over where they have zeros; anything else is
refused here. Folders are there as soon as somebody names them.
"""

import contextlib
import dataclasses
import errno
import fnmatch
import io
import os
import random
import types
from collections.abc import Iterator
from typing import Any

from simulation.events import SimulatedCrash

_SECTOR_BYTES = 512


@dataclasses.dataclass(slots=True, eq=False)
class Inode:
    """One file: what reads see, and how much of it is on the disk."""

    data: bytearray
    durable_bytes: int = 0  # length of the synced prefix that was not overwritten
    disk_bytes: int = 0  # its length on the disk; zeros, behind what is durable
    lost: bool = False  # an fsync failed: what it should have written never will be


@dataclasses.dataclass(slots=True, eq=False)
class _Change:
    """A change of a folder that its fsync makes durable; of two folders, when a file moves."""

    name: str
    inode: Inode | None  # None: removed
    old: str = ""  # the name that the file had, if it was renamed
    done: bool = False


class OpenFile(io.BytesIO):
    """A file that is open for reading. It is its own descriptor."""

    def fileno(self) -> Any:
        return self


class VirtualPath:
    """The part of pathlib.Path that journal, vote files and packs use."""

    __slots__ = ("_name", "disk")

    def __init__(self, disk: VirtualDisk, name: str) -> None:
        self.disk = disk
        self._name = name

    def __truediv__(self, name: str) -> VirtualPath:
        return VirtualPath(self.disk, f"{self._name}/{name}")

    def __str__(self) -> str:
        return self._name

    def __lt__(self, other: VirtualPath) -> bool:
        return self._name < other._name

    @property
    def name(self) -> str:
        return self._name.rpartition("/")[2]

    @property
    def parent(self) -> VirtualPath:
        return VirtualPath(self.disk, self._name.rpartition("/")[0])

    def with_name(self, name: str) -> VirtualPath:
        return self.parent / name

    @property
    def stem(self) -> str:
        return os.path.splitext(self.name)[0]

    def with_suffix(self, suffix: str) -> VirtualPath:
        return self.with_name(self.stem + suffix)

    def mkdir(self, **_: object) -> None:
        pass

    def stat(self) -> types.SimpleNamespace:
        return types.SimpleNamespace(st_size=len(self.disk.inode(self._name).data))

    def open(self, mode: str) -> OpenFile:
        assert mode == "rb"
        file = OpenFile(self.read_bytes())
        file.name = self._name
        return file

    def is_dir(self) -> bool:
        return True

    def exists(self) -> bool:
        return self._name in self.disk.names

    def read_bytes(self) -> bytes:
        return bytes(self.disk.inode(self._name).data)

    def iterdir(self) -> Iterator[VirtualPath]:
        folder = self._name + "/"
        return iter(
            [VirtualPath(self.disk, n) for n in sorted(self.disk.names) if n.startswith(folder)]
        )

    def glob(self, pattern: str) -> Iterator[VirtualPath]:
        """Files and folders, which are there by the files in them."""
        depth = pattern.count("/") + 1
        folder = self._name + "/"
        found: dict[str, None] = {}
        for name in self.disk.names:
            if name.startswith(folder):
                parts = name[len(folder) :].split("/")[:depth]
                if len(parts) == depth and fnmatch.fnmatchcase("/".join(parts), pattern):
                    found[folder + "/".join(parts)] = None
        return iter([VirtualPath(self.disk, name) for name in found])

    def rename(self, target: VirtualPath) -> None:
        self.disk.rename(self._name, str(target))

    replace = rename

    def unlink(self, missing_ok: bool = False) -> None:
        if not missing_ok or self.exists():
            self.disk.unlink(self._name)


class VirtualDisk:
    """The disk of one node."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.names: dict[str, Inode] = {}
        self._durable_names: dict[str, Inode] = {}
        self._unsynced: dict[str, list[_Change]] = {}  # by folder: its changes, in order
        self._dirty: dict[Inode, str] = {}  # by folder: files whose data is not all on the disk
        self.space_bytes: int | None = None  # left; None: enough
        self.fail_syncs = False  # every fsync fails
        self.sync_s = 0.0  # virtual seconds that an fsync takes, at most
        self.spent_s = 0.0  # virtual seconds spent in fsyncs; the node collects them
        self.syncs = 0
        self._crash_at = 0  # operations until a crash; 0: none
        self._crash_after = False
        self._crash_power = False

    @property
    def root(self) -> VirtualPath:
        return VirtualPath(self, "/data")

    # ---- faults

    def crash_soon(self, operations: int, *, power: bool) -> None:
        """The node ends before or after the nth operation that changes something."""
        self._crash_at = operations
        self._crash_after = self._rng.random() < 0.5
        self._crash_power = power

    @property
    def is_faulty(self) -> bool:
        """Whether an I/O error is to be expected."""
        return self.fail_syncs or self.space_bytes is not None

    def repair(self) -> None:
        """Nothing is wrong with it any more."""
        self.space_bytes = None
        self.fail_syncs = False
        self._crash_at = 0

    @contextlib.contextmanager
    def beside(self) -> Iterator[None]:
        """Work of another thread: the node does not wait for its fsyncs."""
        spent_s = self.spent_s
        try:
            yield
        finally:
            self.spent_s = spent_s

    def _operation(self) -> bool:
        """Counts one; returns whether to crash after it."""
        if self._crash_at:
            self._crash_at -= 1
            if self._crash_at == 0:
                if not self._crash_after:
                    raise SimulatedCrash(power=self._crash_power)
                return True
        return False

    def _done(self, crash: bool) -> None:
        if crash:
            raise SimulatedCrash(power=self._crash_power)

    def lose_power(self) -> None:
        """The page cache is gone."""
        for changes in self._unsynced.values():
            kept = self._rng.choice((0, len(changes), self._rng.randint(0, len(changes))))
            for change in changes[:kept]:
                self._replay(change)
        self._unsynced.clear()
        self._dirty.clear()
        self.names = dict(self._durable_names)
        for inode in dict.fromkeys(self.names.values()):
            if inode.durable_bytes < len(inode.data) or inode.disk_bytes != len(inode.data):
                was_cut = len(inode.data) < inode.disk_bytes
                inode.data = self._survivors(inode)
                if not was_cut or self._rng.random() < 0.5:
                    inode.data += bytes(max(0, inode.disk_bytes - len(inode.data)))
            inode.durable_bytes = inode.disk_bytes = len(inode.data)
            inode.lost = False

    def _survivors(self, inode: Inode) -> bytearray:
        data, durable = inode.data, inode.durable_bytes
        rng = self._rng
        kind = rng.choice(("nothing", "all", "prefix", "sectors", "sectors"))
        if inode.lost or kind == "nothing":
            return data[:durable]
        if kind == "all":
            return bytearray(data)
        size = rng.randint(durable, len(data))
        if size < inode.disk_bytes:  # where the disk has zeros, it has whole sectors of them
            size = max(durable, size - size % _SECTOR_BYTES)
        if kind == "prefix":
            return data[:size]
        if rng.random() < 0.7:
            size = len(data)
        result = data[:size]
        odds = rng.choice((0.1, 0.5, 0.9))
        sector = durable - durable % _SECTOR_BYTES
        while sector < size:
            if rng.random() > odds:
                begin, end = max(sector, durable), min(sector + _SECTOR_BYTES, size)
                result[begin:end] = bytes(end - begin)
            sector += _SECTOR_BYTES
        return result

    # ---- folders

    def inode(self, name: str) -> Inode:
        try:
            return self.names[name]
        except KeyError:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name) from None

    def _change(self, change: _Change) -> None:
        for folder in dict.fromkeys(_folder(name) for name in (change.name, change.old) if name):
            self._unsynced.setdefault(folder, []).append(change)

    def _replay(self, change: _Change) -> None:
        names = self._durable_names
        if change.old and names.get(change.old) is change.inode:
            del names[change.old]
        if change.done:
            return  # with the other folder of a move
        change.done = True
        pending = self._unsynced.get(_folder(change.name), []) if change.old else []
        for earlier in pending[: pending.index(change)] if change in pending else ():
            earlier.done |= earlier.name == change.name  # it cannot come after this move any more
        if change.inode is None:
            names.pop(change.name, None)
        else:
            names[change.name] = change.inode

    def create(self, name: str) -> Inode:
        crash = self._operation()
        self._forget(name)
        inode = self.names[name] = Inode(bytearray())
        self._change(_Change(name, inode))
        self._done(crash)
        return inode

    def link(self, name: str, new: str) -> None:
        """A second name for a file."""
        crash = self._operation()
        if new in self.names:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), new)
        inode = self.names[new] = self.inode(name)
        self._change(_Change(new, inode))
        self._done(crash)

    def put(self, name: str, data: bytes) -> None:
        """Creates a durable file, without any fault."""
        inode = Inode(bytearray(data), len(data), len(data))
        self.names[name] = self._durable_names[name] = inode

    def rename(self, old: str, new: str) -> None:
        crash = self._operation()
        inode = self.inode(old)
        if self.names.get(new) is not inode:  # else: two links of one file, and nothing happens
            self._forget(new)
            self.names[new] = inode
            del self.names[old]
            self._change(_Change(new, inode, old))
        self._done(crash)

    def _forget(self, name: str) -> None:
        """Whatever had this name is no part of the folder any more."""
        inode = self.names.get(name)
        if inode is not None:
            self._dirty.pop(inode, None)

    def unlink(self, name: str) -> None:
        crash = self._operation()
        self._forget(name)
        del self.names[name]
        self._change(_Change(name, None))
        self._done(crash)

    def sync_folder(self, name: str) -> None:
        crash = self._begin_sync()
        for change in self._unsynced.pop(name, ()):
            self._replay(change)
        self._done(crash)

    def sync_folders_in(self, parent: str) -> None:
        for name in [one for one in self._unsynced if one.startswith(parent)]:
            self.sync_folder(name)

    # ---- files

    def write(self, name: str, inode: Inode, data: bytes | memoryview, offset: int) -> int:
        crash = self._operation()
        size, zeros = len(data), len(inode.data) - offset
        assert zeros >= 0, "a gap"
        assert not any(inode.data[offset : offset + size]), "only zeros are written over"
        if self.space_bytes is not None:
            size = min(size, self.space_bytes + zeros)
            self.space_bytes -= max(0, size - zeros)
            if not size:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        elif crash:
            size = self._rng.randint(0, size)
            if size < zeros:  # the length does not tell where it ends: a page does
                size = max(0, size - (offset + size) % _SECTOR_BYTES)
        inode.data[offset : offset + size] = data[:size]
        inode.durable_bytes = min(inode.durable_bytes, offset)
        self._dirty[inode] = _folder(name)
        self._done(crash)
        return size

    def truncate(self, name: str, inode: Inode, size: int) -> None:
        crash = self._operation()
        assert not any(inode.data[size:]), "only zeros are cut"
        del inode.data[size:]
        inode.durable_bytes = min(inode.durable_bytes, size)
        self._dirty[inode] = _folder(name)
        self._done(crash)

    def sync(self, inode: Inode) -> None:
        try:
            crash = self._begin_sync()
        except OSError:
            inode.lost = True
            raise
        if not inode.lost:
            inode.durable_bytes = inode.disk_bytes = len(inode.data)
            self._dirty.pop(inode, None)
        self._done(crash)

    def _begin_sync(self) -> bool:
        crash = self._operation()
        if self.fail_syncs:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        self.syncs += 1
        if self.sync_s:
            self.spent_s += self._rng.uniform(0, self.sync_s)
        return crash

    # ---- for the rules

    def all_synced(self, folder: str) -> bool:
        """Whether everything, in the folder by name and in every file, survives a power cut."""
        return folder not in self._dirty.values() and not self._unsynced.get(folder)

    def durable_inode(self, name: str) -> Inode | None:
        """The file that a power cut leaves under a name, as far as it is `durable_bytes` long."""
        return self._durable_names.get(name)


def _folder(name: str) -> str:
    return name.rpartition("/")[0]
