"""Reads and writes the files of packs that are transferred between nodes.

An incoming pack is written under a temporary name, checked, synced and renamed.

Blocking code for the threads of `FileThreads`. Knows nothing of the network. Names of the
folders come from `storage.layout`; the temporary names `stage-<uuid>-*.tmp` are owned here.
"""

import contextlib
import hashlib
import itertools
import os
import sqlite3
import threading
import uuid
from collections.abc import Iterable, Iterator
from pathlib import Path

from quorepo.cluster.state.machine.lookups.pack_table import pack_holders
from quorepo.cluster.state.machine.lookups.tier import stored_among
from quorepo.cluster.state.reader import StateReader
from quorepo.internal.v1 import peer_pb2
from quorepo.storage.disk.growing_file import GrowingFile
from quorepo.storage.disk.inventory import pack_folder
from quorepo.storage.disk.layout import GroupLayout, fsync_dir, pack_copies, write_new
from quorepo.storage.disk.lfs_files import LfsWriter, describe_stored_file, lfs_file_exists, lfs_oid
from quorepo.storage.disk.presence import exists, is_dir, matching
from quorepo.storage.disk.syncing import fsync_paths, fsync_together
from quorepo.storage.errors import CorruptPack, InvalidArgument, NotFound, QuorepoError
from quorepo.storage.failpoints import failpoint

_DIGEST_BYTES = 32
_READ_BYTES = 1024 * 1024
_REHASH_BYTES = 32 * 1024 * 1024  # in one call, because a long call passes for a stalled disk
_HOLDERS_MAX = 100  # that are looked at for a pack which may be evicted


def check_header(header: peer_pb2.PackHeader, pack_bytes_max: int) -> None:
    """Raises InvalidArgument unless the header can be that of a pack or of an LFS file."""
    if lfs_oid(header.digest) is not None and not header.index_bytes:
        return  # the edge has limited its size, and the file may be empty
    if len(header.digest) != _DIGEST_BYTES or len(header.index_digest) != _DIGEST_BYTES:
        raise InvalidArgument("a pack and its index are named by 32 bytes each")
    for what, size in (("pack", header.pack_bytes), ("index", header.index_bytes)):
        if not 0 < size <= pack_bytes_max:
            raise InvalidArgument(f"{what} of {size} bytes; 1 to {pack_bytes_max} are accepted")


def writer_for(layout: GroupLayout, header: peer_pb2.PackHeader) -> PackWriter | LfsWriter:
    """Returns the writer for a pack or an LFS file that comes from another node."""
    if (oid := lfs_oid(header.digest)) is None:
        return PackWriter(layout, header)
    temporary = layout.quarantine / f"stage-{uuid.uuid4().hex}-lfs.tmp"
    return LfsWriter(layout, oid, header.pack_bytes, temporary)


class PackWriter:
    """Writes a pack that arrives from a peer to disk, and verifies its digests.

    Call `write` for each piece, then `finish` or `discard`. Any thread may call them.
    """

    def __init__(self, layout: GroupLayout, header: peer_pb2.PackHeader) -> None:
        self._layout = layout
        self._header = header
        self._lock = threading.Lock()  # a discard may overtake a write that is in progress
        self._closed = False
        stem = f"stage-{uuid.uuid4().hex}"
        parts = (("pack", header.pack_bytes, header.digest),
                 ("idx", header.index_bytes, header.index_digest))  # fmt: skip
        self._files = [
            _Arriving(layout.quarantine / f"{stem}-{kind}.tmp", size, digest)
            for kind, size, digest in parts
        ]

    @property
    def size_bytes(self) -> int:
        """The number of bytes written so far."""
        return sum(file.size_bytes for file in self._files)

    def name(self, header: peer_pb2.PackHeader) -> None:
        """Gives its true header to a pack that began to arrive without one.

        Raises InvalidArgument if more than that pack has arrived.
        """
        with self._lock:
            pack, index = self._files
            if self._closed or pack.size_bytes > header.pack_bytes:
                raise InvalidArgument("more bytes arrived than were announced")
            self._header = header
            pack.expect(header.pack_bytes, header.digest)
            index.expect(header.index_bytes, header.index_digest)
            pack.overwrite_start(header.first_bytes)

    @property
    def needs_rehash(self) -> bool:
        """Whether `name` has changed the pack's first bytes, and its hash has not caught up."""
        return not self._files[0].is_hashed

    def rehash(self) -> None:
        """Hashes the next part of such a pack."""
        with self._lock:
            self._files[0].rehash()

    def write(self, chunks: Iterable[bytes]) -> None:
        """Writes received bytes to the pack file and, once that is complete, to its index file.

        Raises InvalidArgument past the sizes.
        """
        with self._lock:
            self._write(chunks)

    def finish(self, chunks: Iterable[bytes] = ()) -> None:
        """Writes the last chunks, verifies sizes and digests, and returns once the pack and its
        index are durable.

        Raises InvalidArgument (too short, too long), CorruptPack (other bytes), OSError.
        """
        with self._lock:
            self._write(chunks)
            for file in self._files:
                file.check(self._header.digest)
            failpoint("peer.stage.before_fsync")
            fsync_together([file.descriptor for file in self._files])
            failpoint("peer.stage.before_rename")
            # The pack first: an index without its pack is never seen.
            targets = self._layout.quarantine_paths(self._header.digest)
            for file, target in zip(self._files, targets, strict=True):
                os.rename(file.path, target)
                failpoint("peer.stage.between_renames")
            failpoint("peer.stage.before_folder_fsync")
            fsync_dir(self._layout.quarantine)
            self._close()

    def restart(self) -> None:
        """Discards the bytes written so far, so that the transfer can start over."""
        with self._lock:
            for file in self._files:
                file.discard()

    def discard(self) -> None:
        """Removes the temporary files; harmless after `finish`."""
        with self._lock:
            self._close()

    def _write(self, chunks: Iterable[bytes]) -> None:
        if self._closed:
            raise InvalidArgument("the transfer was aborted")
        for chunk in chunks:
            rest = memoryview(chunk)
            for file in self._files:
                part = rest[: file.missing_bytes]
                if part:
                    file.take(part)
                    rest = rest[len(part) :]
            if rest:
                raise InvalidArgument("more bytes arrived than were announced")

    def _close(self) -> None:
        self._closed = True
        for file in self._files:
            file.discard()


class _Arriving(GrowingFile):
    """One temporary file, hashed while it is written."""

    def __init__(self, path: Path, size: int, digest: bytes) -> None:
        super().__init__(path)
        self.expect(size, digest)
        self._hash = hashlib.sha256()
        self._hashed_bytes = 0

    def expect(self, size: int, digest: bytes) -> None:
        self._size = size
        self._digest = digest

    @property
    def missing_bytes(self) -> int:
        return self._size - self.size_bytes

    @property
    def is_hashed(self) -> bool:
        return self._hashed_bytes == self.size_bytes

    def take(self, data: memoryview) -> None:
        if self.is_hashed:
            self._hash.update(data)
            self._hashed_bytes += len(data)
        self.write([data])

    def overwrite_start(self, data: bytes) -> None:
        data = data[: self.size_bytes]
        if data and os.pread(self.descriptor, len(data), 0) != data:
            os.pwrite(self.descriptor, data, 0)
            self._forget_hash()

    def rehash(self) -> None:
        stop = min(self.size_bytes, self._hashed_bytes + _REHASH_BYTES)
        for offset in range(self._hashed_bytes, stop, _READ_BYTES):
            self._hash.update(os.pread(self.descriptor, min(_READ_BYTES, stop - offset), offset))
        self._hashed_bytes = stop

    def check(self, pack_digest: bytes) -> None:
        name = pack_digest.hex()
        if self.missing_bytes:
            raise InvalidArgument(f"pack {name} ended {self.missing_bytes} bytes early")
        if self._hash.digest() != self._digest:
            raise CorruptPack(
                f"pack {name}: {self._size} bytes arrived with SHA-256 {self._hash.hexdigest()}, "
                f"announced was {self._digest.hex()}"
            )

    def discard(self) -> None:
        super().discard()
        self._forget_hash()

    def _forget_hash(self) -> None:
        self._hash = hashlib.sha256()
        self._hashed_bytes = 0


class PackReader:
    """Reads a local pack and then its index, from whichever folder has them.

    It is thread-safe, so `close` may be called while a read is pending. A read that runs after
    `close` returns no bytes.
    """

    def __init__(self, layout: GroupLayout, header: peer_pb2.PackHeader, offset: int = 0) -> None:
        self._layout = layout
        self._header = header
        self._sizes = (header.pack_bytes, header.index_bytes)
        self._offset = offset
        self._lock = threading.Lock()
        self._closed = False
        self._descriptors: list[int] = []

    def open(self) -> None:
        """Opens the pack and its index, or the LFS file.

        Raises NotFound when this node lacks the pack, or has other sizes under its name.
        """
        with self._lock:
            if not self._closed:
                for part in (0,) if lfs_oid(self._header.digest) else (0, 1):
                    self._descriptors.append(_open_part(self._layout, self._header, part))

    def read(self, size: int) -> bytes:
        """Reads up to `size` bytes, fewer only at the end; returns no bytes at the end, or when
        closed.
        """
        with self._lock:
            return self._read(size)

    def _read(self, size: int) -> bytes:
        pieces = []
        start = 0
        # No descriptors after a close: then nothing is read.
        for descriptor, length in zip(self._descriptors, self._sizes, strict=False):
            while size and self._offset < start + length:
                wanted = min(size, start + length - self._offset)
                piece = os.pread(descriptor, wanted, self._offset - start)
                if not piece:
                    raise OSError("a pack became shorter while it was read")
                pieces.append(piece)
                size -= len(piece)
                self._offset += len(piece)
            start += length
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    def close(self) -> None:
        """Closes the files; a second call does nothing."""
        with self._lock:
            self._closed = True
            for descriptor in self._descriptors:
                os.close(descriptor)
            self._descriptors.clear()


def read_small(layout: GroupLayout, header: peer_pb2.PackHeader) -> bytes:
    """Returns the bytes of a small pack followed by those of its index; empty unless its
    repository's folder has both.
    """
    for parent in (layout.repositories, layout.retired) if header.repository_id.isalnum() else ():
        stem = f"{pack_folder(parent, header.repository_id)}/pack-{header.digest.hex()}"
        with (
            contextlib.suppress(OSError),  # a fetch of this pack alone reports the cause
            open(f"{stem}.pack", "rb", buffering=0) as pack,
            open(f"{stem}.idx", "rb", buffering=0) as index,
        ):
            return pack.read(header.pack_bytes) + index.read(header.index_bytes)
    return b""


def stage_small(
    layout: GroupLayout, packs: Iterable[tuple[peer_pb2.PackHeader, bytes]]
) -> set[bytes]:
    """Verifies small packs, each given as its bytes followed by its index, writes the valid ones
    durably into quarantine, and returns their digests.

    Raises OSError.
    """
    stem, staged = f"{layout.quarantine}/stage-{uuid.uuid4().hex}", set()
    names: dict[str, str] = {}
    try:
        for header, data in packs:
            parts = data[: header.pack_bytes], data[header.pack_bytes :]
            if [hashlib.sha256(p).digest() for p in parts] != [header.digest, header.index_digest]:
                continue
            staged.add(header.digest)
            for ending, part in zip(("pack", "idx"), parts, strict=True):
                temporary = f"{stem}-{len(names)}.tmp"
                names[temporary] = f"{layout.quarantine}/{header.digest.hex()}.{ending}"
                write_new(temporary, part, 0o600, sync=False)
        failpoint("peer.stage.before_fsync")
        fsync_paths(names)
        for temporary, target in names.items():
            failpoint("peer.stage.before_rename")
            os.rename(temporary, target)
    except OSError:
        for temporary in names:
            Path(temporary).unlink(missing_ok=True)
        raise
    fsync_dir(layout.quarantine)
    return staged


def is_on_disk(layout: GroupLayout, header: peer_pb2.PackHeader) -> bool:
    """Returns whether a pack and its index, or an LFS file, really exist on this disk.

    `DurablePacks` does not notice lost files. A pack that apply is moving counts as missing, and is
    received again.
    """
    digest = header.digest
    if (oid := lfs_oid(digest)) is not None:
        return lfs_file_exists(layout, oid, header.pack_bytes)
    places = [layout.quarantine_paths(digest), layout.retired_pack_paths(digest)]
    if header.repository_id:
        places.append(layout.pack_paths(header.repository_id, digest))
    if any(_are_there(paths) for paths in places):
        return True
    try:
        with contextlib.closing(StateReader(layout)) as reader:
            holders = reader.read(lambda c: list(itertools.islice(pack_holders(c, digest), 10)))
    except QuorepoError:
        return False
    return any(_are_there(layout.pack_paths(holder, digest)) for holder in holders)


def _are_there(paths: tuple[Path, Path]) -> bool:
    return all(exists(path, on_error=False) for path in paths)


def _places(layout: GroupLayout, header: peer_pb2.PackHeader, part: int) -> Iterator[Path]:
    """Yields the paths where the pack (`part` 0) or its index (1) may be. A promotion moves them
    one after the other."""
    if (oid := lfs_oid(header.digest)) is not None:
        yield layout.lfs_path(oid)
        return
    yield layout.quarantine_paths(header.digest)[part]
    if header.repository_id:
        yield layout.pack_paths(header.repository_id, header.digest)[part]
        yield layout.deleted_pack_paths(header.repository_id, header.digest)[part]
    # Removed since, but a replica that catches up by the log needs it first.
    yield layout.retired_pack_paths(header.digest)[part]
    yield from (paths[part] for paths in _copies(layout, header.digest))


def _copies(layout: GroupLayout, digest: bytes) -> Iterable[tuple[Path, Path]]:
    """Returns a pack's paths in other repositories; for a pack in the tier, only in its holders."""

    def holders_if_stored(connection: sqlite3.Connection) -> list[str] | None:
        holders = itertools.islice(pack_holders(connection, digest), _HOLDERS_MAX)
        return list(holders) if stored_among(connection, [digest]) else None

    try:
        with contextlib.closing(StateReader(layout)) as reader:
            holders = reader.read(holders_if_stored)
    except QuorepoError:  # no state just now
        holders = None
    if holders is None:
        return pack_copies(layout, digest)
    places = layout.pack_paths, layout.deleted_pack_paths
    return (paths(holder, digest) for holder in holders for paths in places)


def _open_part(layout: GroupLayout, header: peer_pb2.PackHeader, part: int) -> int:
    name = describe_stored_file(header.digest)
    for path in _places(layout, header, part):
        with contextlib.suppress(FileNotFoundError):
            copy = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            break
    else:
        raise NotFound(f"{name} is not on this node")
    size = (header.pack_bytes, header.index_bytes)[part]
    found = os.fstat(copy).st_size
    if found != size:
        os.close(copy)
        raise NotFound(f"{name} has a file of {found} bytes here, {size} were expected")
    return copy


def sweep_temporary(layout: GroupLayout) -> int:
    """Removes partly received packs and unused, pre-created empty files from quarantine when a node
    starts. Returns the number of files removed.
    """
    removed = 0
    if is_dir(layout.quarantine):
        for kind in ("stage", "spare"):
            for path in matching(layout.quarantine, f"{kind}-*.tmp"):
                path.unlink(missing_ok=True)
                removed += 1
    return removed
