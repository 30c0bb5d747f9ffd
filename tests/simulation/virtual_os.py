"""In place of `os` in the modules that write files: calls on virtual paths go to a virtual disk.

Owns virtual descriptors. Every other path and descriptor still goes to the real system. This is
the seam: `install` replaces the name `os` in the modules that write journal, vote files and packs,
so the product carries nothing for it.
"""

import contextlib
import itertools
import os
import random
import stat
import types
from collections.abc import Callable
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

from quorepo.cluster.backup.archive import blob_copies
from quorepo.cluster.raft import durable, journal, recovery
from quorepo.cluster.tier import loading
from quorepo.storage.disk import (
    cold_folders,
    inventory,
    layout,
    links,
    placing,
    presence,
    syncing,
    unsynced_packs,
)
from simulation.disk import Inode, OpenFile, VirtualDisk, VirtualPath

_MOUNTS = "/simulated/"
# `fsync_paths` opens these like files, and the virtual disk has no entries for folders.
_PACK_FOLDERS = ("pack", "quarantine")
_REAL_HAS_MODE = presence._has_mode


class VirtualOs:
    """In place of the module `os`: virtual paths and descriptors here, all others as ever."""

    def __init__(self) -> None:
        self._open: dict[int, tuple[VirtualDisk, str, Inode | None]] = {}
        self._descriptors = itertools.count(1 << 20)
        self.mounts: dict[str, VirtualDisk] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)

    def _mounted(self, path: Any) -> Any:
        """The product keeps some paths as text."""
        if isinstance(path, str) and path.startswith(_MOUNTS):
            return VirtualPath(self.mounts[path.split("/")[2]], path)
        return path

    def has_mode(self, path: Any, accepts: Callable[[int], bool], on_error: bool | None) -> bool:
        """In place of `presence._has_mode`. Any virtual name passes for a folder."""
        if not isinstance(path := self._mounted(path), VirtualPath):
            return _REAL_HAS_MODE(path, accepts, on_error)
        return accepts is stat.S_ISDIR or path.exists()

    def rmtree(self, folder: Any) -> None:
        """In place of the module `shutil`."""
        for path in folder.iterdir():
            path.unlink()

    def open(self, path: Any, flags: int, mode: int = 0o777) -> int:
        if not isinstance(path := self._mounted(path), VirtualPath):
            return os.open(path, flags, mode)
        name = str(path)
        inode: Inode | None = None
        if not flags & os.O_DIRECTORY and path.name not in _PACK_FOLDERS:
            exists = name in path.disk.names
            new = flags & os.O_CREAT and (not exists or flags & os.O_TRUNC)
            inode = path.disk.create(name) if new else path.disk.inode(name)
        descriptor = next(self._descriptors)
        self._open[descriptor] = (path.disk, name, inode)
        return descriptor

    def close(self, descriptor: int) -> None:
        if self._open.pop(descriptor, None) is None:
            os.close(descriptor)

    def _file(self, descriptor: int) -> tuple[VirtualDisk, Inode]:
        disk, _, inode = self._open[descriptor]
        assert inode is not None
        return disk, inode

    def write(self, descriptor: int, data: bytes | memoryview) -> int:
        if descriptor not in self._open:
            return os.write(descriptor, data)
        return self.pwrite(descriptor, data, len(self._file(descriptor)[1].data))

    def pwrite(self, descriptor: int, data: bytes | memoryview, offset: int) -> int:
        if descriptor not in self._open:
            return os.pwrite(descriptor, data, offset)
        disk, name, inode = self._open[descriptor]
        assert inode is not None
        return disk.write(name, inode, data, offset)

    def ftruncate(self, descriptor: int, size: int) -> None:
        if descriptor not in self._open:
            os.ftruncate(descriptor, size)
            return
        disk, name, inode = self._open[descriptor]
        assert inode is not None
        disk.truncate(name, inode, size)

    def pread(self, descriptor: int, size: int, offset: int) -> bytes:
        if isinstance(descriptor, OpenFile):
            return descriptor.getvalue()[offset : offset + size]
        if descriptor not in self._open:
            return os.pread(descriptor, size, offset)
        return bytes(self._file(descriptor)[1].data[offset : offset + size])

    def fdatasync(self, descriptor: int) -> None:
        if descriptor not in self._open:
            os.fdatasync(descriptor)
            return
        disk, inode = self._file(descriptor)
        disk.sync(inode)

    def fsync(self, descriptor: int) -> None:
        if descriptor not in self._open:
            os.fsync(descriptor)
            return
        disk, name, inode = self._open[descriptor]
        if inode is None:
            disk.sync_folder(name)
        else:
            disk.sync(inode)

    def rename(self, old: Any, new: Any) -> None:
        if isinstance(old := self._mounted(old), VirtualPath):
            old.disk.rename(str(old), str(new))
        else:
            os.rename(old, new)

    def unlink(self, path: Any) -> None:
        if isinstance(path := self._mounted(path), VirtualPath):
            path.disk.inode(str(path))  # raises FileNotFoundError
            path.disk.unlink(str(path))
        else:
            os.unlink(path)

    def link(self, path: Any, new: Any) -> None:
        if isinstance(path := self._mounted(path), VirtualPath):
            path.disk.link(str(path), str(new))
        else:
            os.link(path, new)

    def scandir(self, path: Any) -> Any:
        """The entries, of which only names are asked."""
        if isinstance(path := self._mounted(path), VirtualPath):
            return contextlib.nullcontext(sorted(path.glob("*")))
        return os.scandir(path)

    def file(self, descriptor: Any, *arguments: Any, **options: Any) -> Any:
        """In place of `open`."""
        if isinstance(descriptor, VirtualPath):
            descriptor = self.open(descriptor, os.O_CREAT | os.O_TRUNC)
        if descriptor in self._open:
            return contextlib.closing(_File(self, descriptor))
        return open(descriptor, *arguments, **options)

    def forget_all(self) -> None:
        """The processes that had virtual files open are gone."""
        self._open.clear()
        self.mounts.clear()


class _File:
    """A virtual file that is written to."""

    def __init__(self, virtual: VirtualOs, descriptor: int) -> None:
        self._virtual = virtual
        self._descriptor = descriptor

    def write(self, data: bytes) -> int:
        view = memoryview(data)
        while view:
            view = view[self._virtual.write(self._descriptor, view) :]
        return len(data)

    def close(self) -> None:
        self._virtual.close(self._descriptor)


class _AtOnce:
    """Replaces a pool of threads, whose order could not be repeated."""

    def submit(self, function: Callable[..., None], *arguments: Any) -> Future[None]:
        future: Future[None] = Future()
        try:
            function(*arguments)
            future.set_result(None)
        except OSError as error:
            future.set_exception(error)
        return future


class _NoLock:
    """In place of durable.DirectoryLock: a virtual disk has one user."""

    def __init__(self, path: Any, wait_s: float = 0.0) -> None:
        pass

    def release(self) -> None:
        pass


class _CountedSecrets:
    """In place of the module `secrets`: salts of segments, and names, that are the same in every
    run."""

    def __init__(self) -> None:
        self.rng = random.Random(0)

    def token_bytes(self, size: int) -> bytes:
        return self.rng.randbytes(size)

    def uuid4(self) -> Any:
        """In place of the module `uuid`."""
        return types.SimpleNamespace(hex=self.rng.randbytes(16).hex())


_os = VirtualOs()
_secrets = _CountedSecrets()


def _sync_file_system(folder: Any) -> None:
    if isinstance(folder, VirtualPath):
        folder.disk.sync_folders_in(str(folder.parent))  # all folders of the group
    else:
        syncing.sync_file_system(folder)


def _holds_data(folder: Any, real: Any = cold_folders._holds_data) -> bool:
    """A virtual folder never looks empty, because it cannot be moved."""
    return isinstance(folder, VirtualPath) or real(folder)


def mount(disk: VirtualDisk, name: str) -> str:
    """A folder on the disk whose paths may also be given as text."""
    _os.mounts[name] = disk
    return _MOUNTS + name


def install(seed: int) -> None:
    """Puts the virtual system under the modules that write files; once per schedule."""
    _os.forget_all()
    _secrets.rng.seed(seed)
    files = (layout, unsynced_packs, blob_copies)
    for module in (durable, journal, syncing, inventory, links, cold_folders, placing, *files):
        vars(module)["os"] = _os
    for module in files:
        vars(module)["open"] = _os.file
        vars(module)["uuid"] = _secrets
    vars(presence).update(os=_os, _has_mode=_os.has_mode)
    vars(placing)["sync_file_system"] = _sync_file_system
    vars(cold_folders)["_holds_data"] = _holds_data
    vars(loading).update(uuid=_secrets, shutil=_os)
    vars(syncing)["_threads"] = _AtOnce()
    # Real time must not decide the order of the syncs.
    vars(syncing)["_speed"] = SimpleNamespace(is_slow=lambda: seed % 2 == 1, note=lambda _: None)
    vars(recovery)["secrets"] = _secrets
    if not isinstance(vars(journal)["DirectoryLock"], _LockSwitch):
        vars(journal)["DirectoryLock"] = _LockSwitch(durable.DirectoryLock)


class _LockSwitch:
    """Locks real folders only."""

    def __init__(self, real: Any) -> None:
        self._real = real

    def __call__(self, path: Any, wait_s: float = 0.0) -> Any:
        return _NoLock(path) if isinstance(path, VirtualPath) else self._real(path, wait_s)
